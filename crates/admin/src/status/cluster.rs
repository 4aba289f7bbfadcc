//! The cluster-wide part of `/v1/state`, merged from the regions' reports and the pool.

use super::bucket::parse_bucket_id;
use super::ledger::{PoolAtTime, ledger_state};
use super::text::standing;
use crate::Admin;
use crate::overview::{OverviewData, STALE_AFTER};
use quorate_limiter::meter::rank_hottest;
use quorate_pool::{Member, MemberPhase, PolicyView, Pool, RegionId};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::Share;
use quorate_raft::RaftStatus;
use quorate_server::state::{
    DaemonState, HotBucket, HotRegion, LeasedState, LedgerState, OwnLimit, PeerHotBucket, PeerReport,
    RegionReport, RegionView, ShareState, TrafficState,
};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The most buckets that are listed.
const HOTTEST_MAX: usize = 64;
/// This many of the hottest buckets are always listed. A further one is listed only if it is among the
/// `HOTTEST_PER_POLICY` hottest of its policy.
const HOTTEST_SHOWN: usize = 24;
const HOTTEST_PER_POLICY: usize = 3;
/// The most buckets of one policy whose ledgers are added up for its totals.
const LEDGERS_MAX: usize = 32;

/// Fills in the regions, the traffic and the hottest buckets of `state`.
pub fn describe_cluster(
    admin: &Admin,
    state: &mut DaemonState,
    own_report: RegionReport,
    status: &RaftStatus,
    pool_at: &PoolAtTime<'_>,
) {
    let overview = admin.overview.data();
    state.regions = region_views(admin, status, pool_at.pool, &overview);
    if let Some(me) = state.regions.get_mut(&*admin.config().region) {
        (me.said, me.age_ms) = (own_report, Some(0));
    }
    let reports = latest_reports(admin, &overview);
    let mut hottest = hottest(&reports);
    let policies: HashMap<&str, PolicyView<'_>> =
        pool_at.pool.policies().map(|view| (&*view.policy.name, view)).collect();
    hottest.retain(|hot| policies.contains_key(hot.policy.as_str()));
    for hot in &mut hottest {
        let Some(view) = policies.get(hot.policy.as_str()) else { continue };
        (hot.own, hot.shadow) = (own_limit(pool_at.pool, view, &hot.bucket), view.policy.shadow);
    }
    state.traffic = traffic(&reports, &hottest, &policies, pool_at);
    let mut of_policy: HashMap<String, usize> = HashMap::new();
    let mut shown = 0_usize;
    hottest.retain(|hot| {
        let of_policy = of_policy.entry(hot.policy.clone()).or_default();
        *of_policy = of_policy.saturating_add(1);
        shown = shown.saturating_add(1);
        shown <= HOTTEST_SHOWN || *of_policy <= HOTTEST_PER_POLICY
    });
    hottest.truncate(HOTTEST_MAX);
    for hot in &mut hottest {
        let (Some(view), Some(bucket)) = (policies.get(hot.policy.as_str()), parse_bucket_id(&hot.bucket))
        else {
            continue;
        };
        let bucket = pool_at.pool.ledger_key(view.id, bucket);
        let balance = pool_at.pool.balance(view.id, bucket, pool_at.raft_time);
        hot.books = balance.map(|balance| ledger_state(&balance, pool_at.pool.regions()));
        for Member { id, name, .. } in present(pool_at.pool) {
            let lease = pool_at.lease(bucket, id);
            if lease.is_some() || hot.regions.contains_key(&*name) {
                hot.regions.entry(name.to_string()).or_default().lease = lease;
            }
        }
    }
    state.hottest = hottest;
}

/// The limit that a bucket has through its customer, with its division among the regions.
fn own_limit(pool: &Pool, view: &PolicyView<'_>, bucket: &str) -> Option<OwnLimit> {
    let bucket = parse_bucket_id(bucket)?;
    Some(OwnLimit {
        limit: view.policy.text_of(&pool.customers().limit(view.policy, bucket)?),
        rate: pool.division_of(view.id, bucket)?.rate.0,
        parts: shares(pool, view.id, |region| Some(pool.reserve(view.id, bucket, region))),
    })
}

/// Each serving region's reserve under a policy: the part of the limit that it may spend without asking.
/// `reserve` looks it up for one region.
pub fn shares(pool: &Pool, policy: u32, reserve: impl Fn(RegionId) -> Option<Share>) -> Vec<ShareState> {
    let share = |Member { id, name, .. }: Member| {
        let share = reserve(id)?;
        Some(ShareState {
            region: name.to_string(),
            rate: share.rate.0,
            burst: pool.scale(policy).shown(share.burst).0,
            overdraft: pool.scale(policy).shown(share.overdraft).0,
        })
    };
    present(pool).filter(|member| !member.witness).filter_map(share).collect()
}

fn region_views(
    admin: &Admin,
    status: &RaftStatus,
    pool: &Pool,
    overview: &OverviewData,
) -> BTreeMap<String, RegionView> {
    let members: BTreeMap<String, Member> = present(pool).map(|m| (m.name.to_string(), m)).collect();
    let mut names: BTreeSet<String> = members.keys().cloned().collect();
    names.extend(status.members.iter().map(|member| member.region.to_string()));
    names.extend(status.peers.iter().map(|peer| peer.region.to_string()));
    names.insert(admin.config().region.to_string());
    let view = |name: String| {
        let me = *name == *admin.config().region;
        let member = members.get(&name);
        let node = status.members.iter().find(|node| *node.region == *name);
        let peer = status.peers.iter().find(|peer| *peer.region == *name);
        let latest = overview.peer_reports.get(&name);
        // If this region is cut off from the majority, the others may have another leader by now.
        let leads = status.leader.as_deref() == Some(name.as_str()) && !status.is_partitioned();
        let view = RegionView {
            me,
            standing: member.map_or("", |member| standing(member.phase)).into(),
            role: match node {
                _ if leads => "leader",
                Some(node) if node.voter => "voter",
                Some(_) => "learner",
                None => "none",
            }
            .into(),
            reachable: me || peer.is_some_and(|peer| peer.reachable),
            rtt_us: peer.and_then(|p| p.rtt).map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
            witness: member.is_some_and(|member| member.witness),
            epoch: member.map_or(0, |member| pool.epoch(member.id).0),
            age_ms: latest.map(|(at, _)| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)),
            said: latest.map(|(_, report)| report.region.clone()).unwrap_or_default(),
            requests: if me {
                overview.own_report.requests
            } else {
                latest.and_then(|(_, report)| report.requests)
            },
        };
        (name, view)
    };
    names.into_iter().map(view).collect()
}

/// The latest report of every region, this region's first.
fn latest_reports<'s>(admin: &'s Admin, overview: &'s OverviewData) -> Vec<LatestReport<'s>> {
    let others = overview.peer_reports.iter().map(|(region, (at, report))| LatestReport {
        region,
        report,
        fresh: at.elapsed() < STALE_AFTER,
    });
    let own_report =
        LatestReport { region: &admin.config().region, report: &overview.own_report, fresh: true };
    std::iter::once(own_report).chain(others).collect()
}

struct LatestReport<'s> {
    region: &'s str,
    report: &'s PeerReport,
    /// Whether the report is younger than [`STALE_AFTER`].
    fresh: bool,
}

/// The regions and witnesses that are in the cluster, or still leaving it.
pub fn present(pool: &Pool) -> impl Iterator<Item = Member> {
    pool.members().filter(|member| member.phase != MemberPhase::Removed)
}

/// Merges the reported buckets, in the order of [`rank_hottest`].
fn hottest(reports: &[LatestReport<'_>]) -> Vec<HotBucket> {
    let mut all: HashMap<&str, HotBucket> = HashMap::new();
    for LatestReport { region, report, fresh } in reports {
        for peer in &report.buckets {
            let hot = all.entry(&peer.bucket).or_insert_with(|| HotBucket {
                policy: peer.policy.clone(),
                bucket: peer.bucket.clone(),
                what: peer.what.clone(),
                ..HotBucket::default()
            });
            if *fresh {
                hot.admitted = hot.admitted.saturating_add(peer.admitted);
                hot.denied = hot.denied.saturating_add(peer.denied);
            }
            hot.regions.insert((*region).to_owned(), hot_region(peer));
        }
    }
    let mut all: Vec<HotBucket> = all.into_values().collect();
    all.sort_unstable_by(|a, b| a.bucket.cmp(&b.bucket));
    rank_hottest(&mut all, |hot| (hot.policy.clone(), [hot.admitted, hot.denied]));
    all
}

fn hot_region(peer: &PeerHotBucket) -> HotRegion {
    HotRegion {
        admitted: peer.admitted,
        denied: peer.denied,
        remaining: Some(peer.remaining),
        level: peer.holds.map(|holds| holds.level),
        rate: peer.holds.map(|holds| holds.rate),
        lease: None,
    }
}

/// Each policy's traffic by region, and the sum of its hot buckets' ledgers.
fn traffic(
    reports: &[LatestReport<'_>],
    hottest: &[HotBucket],
    policies: &HashMap<&str, PolicyView<'_>>,
    pool_at: &PoolAtTime<'_>,
) -> BTreeMap<String, TrafficState> {
    let mut traffic: BTreeMap<String, TrafficState> = BTreeMap::new();
    for LatestReport { region, report, .. } in reports {
        for (policy, rate) in
            report.policies.iter().filter(|(policy, _)| policies.contains_key(policy.as_str()))
        {
            let state = traffic.entry(policy.clone()).or_default();
            state.regions.insert((*region).to_owned(), *rate);
        }
    }
    for (name, state) in &mut traffic {
        let Some(view) = policies.get(name.as_str()) else { continue };
        let complete = reports.iter().all(|LatestReport { report, .. }| {
            !report.policies.contains_key(name) || report.complete.iter().any(|complete| complete == name)
        });
        let hot = hottest.iter().filter(|hot| hot.policy == *name);
        state.buckets = complete.then(|| u64::try_from(hot.clone().count()).unwrap_or(u64::MAX));
        state.own_rates =
            hot.clone().filter_map(|hot| Some(hot.own.as_ref()?.rate)).reduce(i64::saturating_add);
        let ids = hot.filter_map(|hot| parse_bucket_id(&hot.bucket)).take(LEDGERS_MAX);
        let all: Vec<LedgerState> = ids.filter_map(|id| ledger_of(pool_at, view.id, id)).collect();
        state.books =
            all.into_iter().reduce(sum).or_else(|| ledger_of(pool_at, view.id, BucketId::default()));
    }
    traffic
}

fn ledger_of(pool_at: &PoolAtTime<'_>, policy: u32, bucket: BucketId) -> Option<LedgerState> {
    let balance = pool_at.pool.balance(policy, pool_at.pool.ledger_key(policy, bucket), pool_at.raft_time)?;
    Some(ledger_state(&balance, pool_at.pool.regions()))
}

fn sum(a: LedgerState, b: LedgerState) -> LedgerState {
    let lent = a.lent.into_iter().zip(b.lent).map(|(a, b)| LeasedState {
        region: a.region,
        rate: a.rate.saturating_add(b.rate),
        burst: a.burst.saturating_add(b.burst),
    });
    LedgerState {
        whole_rate: a.whole_rate.saturating_add(b.whole_rate),
        whole_burst: a.whole_burst.saturating_add(b.whole_burst),
        reserved_rate: a.reserved_rate.saturating_add(b.reserved_rate),
        reserved_burst: a.reserved_burst.saturating_add(b.reserved_burst),
        free_rate: a.free_rate.saturating_add(b.free_rate),
        free_burst: a.free_burst.saturating_add(b.free_burst),
        lent: lent.collect(),
        frozen: a.frozen || b.frozen,
        added: a.added.saturating_add(b.added),
    }
}
