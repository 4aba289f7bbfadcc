//! Gauges that aggregate over all buckets of the pool and of this region.
//!
//! A background task walks the buckets in batches, so its load does not depend on their number. A scrape only
//! reads the result of the last complete walk.

use super::member::MemberDaemon;
use quorate_admin::{Admin, update_change_metrics, update_limit_metrics};
use quorate_clock as clock;
use quorate_limiter::active::{ActivePolicies, ActivePolicy};
use quorate_pool::{LedgerBalance, Pool};
use quorate_quota::amount::{Level, Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::{Division, RegionName};
use quorate_raft::RaftRole;
use quorate_store::RegionStore as _;
use quorate_telemetry::Metrics;
use quorate_telemetry::metrics::{
    InvariantCheck, PolicyDimensionLabels, PolicyHolderLabels, PolicyLabel, RegionLabel,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

const TICK: Duration = Duration::from_millis(250);
/// How many ticks pass between two updates of the slower gauges, such as the store's size.
const TICKS_PER_KEY_COUNT: u32 = 4;
/// How many buckets are scanned each time the pool is locked. That holds the lock for a few hundred
/// microseconds.
const BUCKETS_PER_LOCK: usize = 256;
/// How many batches of buckets are scanned per tick, which makes about 8,000 buckets per second.
const LOCKS_PER_TICK: usize = 8;
/// Each tick reads shards of the limiter's table of demand by bucket, until it has seen this many buckets.
const DEMANDS_PER_TICK: usize = 4_096;
const TICKS_PER_HOUR: u32 = 4 * 3_600;

/// Updates the gauges, and logs changes of the leader.
pub async fn run(daemon: Arc<MemberDaemon>, admin: Arc<Admin>) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut number, mut leader, mut version) = (0_u32, None, 0);
    let (mut pool, mut overdrafts) = (PoolWalk::begin(), OverdraftWalk::default());
    loop {
        ticks.tick().await;
        let active = daemon.core().active();
        pool.step(&daemon, &active).await;
        overdrafts.step(&daemon, &active);
        if number.is_multiple_of(TICKS_PER_KEY_COUNT) {
            daemon.store().report_size(&daemon.core().metrics().store);
            daemon.core().metrics().upgrade_unfinished.set(daemon.raft().pool().read().is_upgrading().into());
            update_limit_metrics(&admin);
        }
        if std::mem::replace(&mut version, active.version) != active.version
            || number.is_multiple_of(TICKS_PER_HOUR)
        {
            update_change_metrics(&admin);
        }
        number = number.wrapping_add(1);
        let now = daemon.raft().status().leader;
        if now.is_some() && now != leader {
            if leader.is_some() {
                daemon.core().metrics().raft_leader_changes.inc();
            }
            if let Some(leader) = &now {
                quorate_logging::info!(%leader, "a leader is known");
            }
            leader = now;
        }
    }
}

/// Copies Raft's status into its gauges.
pub fn update_raft(daemon: &MemberDaemon) {
    let (metrics, status) = (daemon.core().metrics(), daemon.raft().status());
    let age = (clock::now() - daemon.raft().applied_at().at).or_zero();
    metrics.raft_age.set(age.to_duration().as_secs_f64());
    let index = |index: Option<u64>| i64::try_from(index.unwrap_or(0)).unwrap_or(i64::MAX);
    let leads = status.role == RaftRole::Leader;
    metrics.raft_term.set(index(Some(status.term)));
    metrics.raft_leader.set(i64::from(leads && !status.is_partitioned()));
    metrics.raft_last.set(index(status.last_log));
    metrics.raft_committed.set(index(status.committed));
    metrics.raft_applied.set(index(status.applied));
    metrics.raft_snapshot.set(index(status.snapshot));
    metrics.raft_lag.set(index(status.committed).saturating_sub(index(status.applied)).max(0));
    let age = status.since_quorum_ack.filter(|_| leads);
    metrics.raft_quorum_age.set(age.map(|age| age.as_secs_f64()));
    let peer = |region: &RegionName| RegionLabel { peer: region.to_string() };
    let peers = || status.peers.iter();
    metrics
        .peers_reachable
        .set(peers().map(|p| (peer(&p.region), f64::from(u8::from(p.reachable)))).collect());
    metrics.peer_rtt.set(peers().filter_map(|p| Some((peer(&p.region), p.rtt?.as_secs_f64()))).collect());
    let last = status.last_log.unwrap_or(0);
    let behind = |matched: Option<u64>| last.saturating_sub(matched.unwrap_or(0)) as f64;
    let lags = peers().filter(|_| leads).map(|p| (peer(&p.region), behind(p.matched)));
    metrics.raft_follower_lag.set(lags.collect());
}

/// An incremental scan of all ledgers, the pool's records of who leases what of each bucket.
#[derive(Debug)]
struct PoolWalk {
    began: Micros,
    /// When the last complete scan began.
    previous_began: Micros,
    after: Option<BucketId>,
    sums: BTreeMap<u32, PolicySums>,
    /// When the scan first saw that no policy change is in progress. `None` during a change.
    settled: Option<Micros>,
}

/// Sums over the buckets of one policy. Pairs are (rate, burst).
#[derive(Clone, Debug, Default)]
struct PolicySums {
    buckets: u32,
    frozen: u32,
    level: f64,
    free: (f64, f64),
    /// The leased rate and burst, by region.
    leased: Vec<(f64, f64)>,
    /// The highest fraction of any bucket's limit that is reserved or leased.
    committed: (f64, f64),
}

impl PoolWalk {
    fn begin() -> Self {
        let began = clock::now();
        Self { began, previous_began: began, after: None, sums: BTreeMap::new(), settled: None }
    }

    async fn step(&mut self, daemon: &MemberDaemon, active: &ActivePolicies) {
        for _ in 0..LOCKS_PER_TICK {
            let ended = self.scan(daemon, active);
            if ended {
                self.previous_began = std::mem::replace(&mut self.began, clock::now());
                (self.after, self.sums) = (None, BTreeMap::new());
                break;
            }
            tokio::task::yield_now().await;
        }
        let age = (clock::now() - self.previous_began).or_zero();
        daemon.core().metrics().pool.scan_age.set(age.to_duration().as_secs_f64());
    }

    /// Scans the next batch. After the last one, publishes the sums and returns true.
    fn scan(&mut self, daemon: &MemberDaemon, active: &ActivePolicies) -> bool {
        let pool = daemon.raft().pool();
        let pool = pool.read();
        let (raft_time, now) = (pool.raft_time(), clock::now());
        self.settled = pool.is_settled().then(|| self.settled.unwrap_or(now));
        // After a policy change, a region's old lease counts until the region returns it or its next lease
        // expires.
        let change_is_over = |policy: u32| {
            let lease = pool.division(policy).map_or(Micros::ZERO, |division| division.lease);
            self.settled.is_some_and(|since| now - since > lease)
        };
        let mut scanned = 0;
        for (bucket, policy) in pool.ledgers().buckets_after(self.after).take(BUCKETS_PER_LOCK) {
            scanned += 1;
            self.after = Some(bucket);
            let Some(balance) = pool.balance(policy, bucket, raft_time) else { continue };
            let over = self.sums.entry(policy).or_default().add(&balance);
            if over && !balance.fits_later && change_is_over(policy) {
                daemon.core().metrics().breached(InvariantCheck::Committed);
                let policy = active.policy(policy).map_or("", |policy| &*policy.policy.name);
                quorate_logging::error!(policy, %bucket, "regions may hold more of a bucket than its limit");
            }
        }
        let ended = scanned < BUCKETS_PER_LOCK;
        if ended {
            publish(&self.sums, &pool, active, daemon.core().metrics());
        }
        ended
    }
}

impl PolicySums {
    /// Adds one bucket's ledger to the sums. Returns true if its reserves and leases exceed the limit.
    fn add(&mut self, balance: &LedgerBalance) -> bool {
        self.buckets = self.buckets.saturating_add(1);
        self.frozen = self.frozen.saturating_add(u32::from(balance.frozen));
        self.level += tokens(balance.level);
        self.free.0 += per_second(balance.free.0);
        self.free.1 += tokens(balance.free.1);
        self.leased.resize(self.leased.len().max(balance.leased.len()), (0.0, 0.0));
        let mut committed = balance.reserved;
        for (sum, (rate, burst)) in self.leased.iter_mut().zip(&balance.leased) {
            sum.0 += per_second(*rate);
            sum.1 += tokens(*burst);
            committed = (committed.0 + *rate, committed.1 + *burst);
        }
        let parts = ratios(committed, balance.whole);
        // Cap the fractions where an excess is expected: a customer may have used more than its lowered
        // limit, or the same tokens on both sides of a partition.
        let parts = if balance.fits_later { (parts.0.min(1.0), parts.1.min(1.0)) } else { parts };
        self.committed = (self.committed.0.max(parts.0), self.committed.1.max(parts.1));
        committed.0 > balance.whole.0 || committed.1 > balance.whole.1
    }
}

fn publish(sums: &BTreeMap<u32, PolicySums>, pool: &Pool, active: &ActivePolicies, metrics: &Metrics) {
    let none = PolicySums::default();
    let (mut bound, mut bound_rate) = (Vec::new(), Vec::new());
    let (mut committed, mut frozen, mut buckets, mut level) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let (mut bursts, mut rates) = (Vec::new(), Vec::new());
    for policy in active.policies().filter(|p| metrics.exports(&p.metrics) || sums.contains_key(&p.id)) {
        let Some((rate, burst)) = policy.bound() else { continue };
        bound.push((label(policy), tokens_of(policy, burst)));
        bound_rate.push((label(policy), per_second(rate)));
        let unused = BucketId::default();
        let Some(balance) = pool.balance(policy.id, unused, pool.raft_time()) else { continue };
        let Some(running) = pool.division_of(policy.id, unused) else { continue };
        // Only registered customers have prepaid credit.
        let division = policy.division.as_ref().filter(|_| policy.policy.is_prepaid()).unwrap_or(&running);
        let sums = sums.get(&policy.id).unwrap_or(&none);
        // The regions' reserves count as committed even for a bucket without a ledger.
        let whole = policy.policy.scale.shown(division.burst + division.overshoot());
        let at_least = ratios(balance.reserved, (division.rate, whole));
        let of = |of| PolicyDimensionLabels { policy: policy.policy.name.to_string(), of };
        committed.push((of("rate"), sums.committed.0.max(at_least.0)));
        committed.push((of("burst"), sums.committed.1.max(at_least.1)));
        frozen.push((label(policy), f64::from(sums.frozen)));
        buckets.push((label(policy), f64::from(sums.buckets)));
        level.push((label(policy), sums.level));
        for (part, holder, (rate, burst)) in parts(sums, policy, division, pool.regions()) {
            let policy = policy.policy.name.to_string();
            bursts.push((PolicyHolderLabels { policy: policy.clone(), part, holder: holder.clone() }, burst));
            rates.push((PolicyHolderLabels { policy, part, holder }, rate));
        }
    }
    let shown = &metrics.pool;
    shown.bound.set(bound);
    shown.bound_rate.set(bound_rate);
    shown.committed.set(committed);
    shown.frozen.set(frozen);
    shown.buckets.set(buckets);
    shown.level.set(level);
    shown.tokens.set(bursts);
    shown.rates.set(rates);
    metrics.policies_settled.set(i64::from(pool.is_settled()));
}

/// Breaks a policy's rate and burst down by kind (free, reserve, leased) and region.
fn parts(
    sums: &PolicySums,
    policy: &ActivePolicy,
    division: &Division,
    regions: &[RegionName],
) -> Vec<(&'static str, String, (f64, f64))> {
    let mut parts = vec![("free", String::new(), sums.free)];
    for (index, region) in regions.iter().enumerate() {
        if let Some(part) = division.shares.get(index) {
            let n = f64::from(sums.buckets);
            let reserve = (per_second(part.rate) * n, tokens_of(policy, part.cap()) * n);
            parts.push(("reserve", region.to_string(), reserve));
        }
        parts.push(("leased", region.to_string(), sums.leased.get(index).copied().unwrap_or_default()));
    }
    parts
}

/// An incremental scan of this region's active buckets, which finds each policy's deepest *overdraft*: the
/// tokens that `approximate` mode has admitted ahead of a lease.
#[derive(Debug, Default)]
struct OverdraftWalk {
    shard: usize,
    most: BTreeMap<u32, Tokens>,
}

impl OverdraftWalk {
    fn step(&mut self, daemon: &MemberDaemon, active: &ActivePolicies) {
        let now = daemon.store().now();
        let mut scanned = 0;
        while scanned < DEMANDS_PER_TICK {
            let Some(shard) = daemon.core().demand().shard_entries(self.shard) else {
                self.publish(active, daemon.core().metrics());
                *self = Self::default();
                return;
            };
            self.shard += 1;
            scanned += shard.len();
            for demand in shard {
                let start = demand.window.map(|window| window.start);
                let Some(policy) = active.policy_of(demand.policy, demand.bucket, start) else { continue };
                let (level, at) = demand.level();
                let used = overdraft(&policy, level, if at == Micros::ZERO { at } else { now - at });
                // A customer's bucket may allow a different overdraft than its policy does. Scale to the
                // policy's overdraft, since the gauge is compared with that.
                let usual =
                    active.policy(demand.policy).map_or(Tokens::ZERO, |shared| shared.share.overdraft);
                let used = used.mul_div(usual.0, policy.share.overdraft.0);
                let most = self.most.entry(demand.policy).or_default();
                *most = (*most).max(used);
            }
        }
    }

    fn publish(&self, active: &ActivePolicies, metrics: &Metrics) {
        let approximate =
            || active.policies().filter(|p| p.share.overdraft.is_positive() && metrics.exports(&p.metrics));
        let most = |policy: &ActivePolicy| self.most.get(&policy.id).copied().unwrap_or_default();
        metrics.pool.overdraft.set(approximate().map(|p| (label(p), tokens_of(p, most(p)))).collect());
        let bounds = approximate().map(|p| (label(p), tokens_of(p, p.share.overdraft)));
        metrics.pool.overdraft_bound.set(bounds.collect());
    }
}

/// The tokens of overdraft that a bucket uses now, if it had this `level` a time `ago`. Debt does not count.
/// A stored level includes the unused overdraft, so 0 means that all of it is used.
fn overdraft(policy: &ActivePolicy, level: Tokens, ago: Micros) -> Tokens {
    let mut level = Level::new(level);
    level.accrue(policy.shape.rate(), ago, Tokens::MAX);
    (policy.share.overdraft - level.tokens).or_zero().min(policy.share.overdraft)
}

fn label(policy: &ActivePolicy) -> PolicyLabel {
    PolicyLabel { policy: policy.policy.name.to_string() }
}

fn ratios(part: (Rate, Tokens), whole: (Rate, Tokens)) -> (f64, f64) {
    let of = |part: i64, whole: i64| if whole > 0 { part as f64 / whole as f64 } else { 0.0 };
    (of(part.0.0, whole.0.0), of(part.1.0, whole.1.0))
}

fn tokens(tokens: Tokens) -> f64 {
    tokens.0 as f64 / 1e6
}

fn tokens_of(policy: &ActivePolicy, tokens: Tokens) -> f64 {
    tokens.0 as f64 / policy.policy.scale.one().0 as f64
}

fn per_second(rate: Rate) -> f64 {
    rate.0 as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    fn balance(lent: i64) -> LedgerBalance {
        let amounts = |n: i64| (Rate::per_second(n), Tokens::whole(10 * n));
        LedgerBalance {
            whole: amounts(100),
            fits_later: false,
            reserved: amounts(10),
            leased: vec![amounts(lent), amounts(20)],
            free: amounts(70 - lent),
            level: Tokens::whole(5),
            added: Tokens::ZERO,
            frozen: lent > 70,
        }
    }

    #[test]
    fn sums_detect_an_overcommitted_ledger() {
        let mut sums = PolicySums::default();
        assert!(!sums.add(&balance(0)));
        assert!(!sums.add(&balance(70)), "exactly the limit is not overcommitted");
        assert_eq!(sums.committed, (1.0, 1.0));
        assert!(sums.add(&balance(71)));
        assert!(sums.committed.0 > 1.0 && sums.committed.1 > 1.0);
        assert_eq!((sums.buckets, sums.frozen, sums.level), (3, 1, 15.0));
        assert_eq!(sums.leased, [(141.0, 1_410.0), (60.0, 600.0)]);
    }

    #[test]
    fn ratios_of_a_zero_limit_are_zero() {
        assert_eq!(ratios((Rate::ZERO, Tokens::ZERO), (Rate::ZERO, Tokens::ZERO)), (0.0, 0.0));
    }
}
