//! Liveness checks of the healed cluster.
//!
//! - L1: the cluster settles in time.
//! - L2: callers can use most of each limit.
//! - L3: the leases of dead regions shrink to their kept parts with their liveness. Later the pool drops
//!   their records and ledgers.
//! - L4: regions with replicas do not overstate their demand.
//! - L5: idle leases shrink to half of the pool, and then cause no lease requests.

use super::policies::base::{Target, request_cost};
use super::violation::Violation;
use super::world::{World, spendable};
use quorate_pool::{Entry, LeaseRecord, LedgerView, Pool, RegionId, Stamp};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::guarantee::Guarantee;
use quorate_quota::lease_times::{LEASE_MAX, LIVENESS_DEFAULT};
use quorate_quota::policy::{RESERVE_BURST_DEFAULT, RESERVE_RATE_DEFAULT, Reserve};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// Time for a healed cluster to elect a leader, join and acknowledge policies, on top of the longest lease.
const SETTLE_TIMEOUT: Micros = Micros::seconds(20);
/// The longest wait for reserves whose refill a policy change has delayed. If one is still delayed, L2 is
/// skipped.
const REFILL_DELAY_MAX: Micros = Micros::seconds(200);
/// Utilisation is measured for this long, after a warm-up of the same length.
pub const MEASURE_FOR: Micros = Micros::seconds(8);
/// The least that callers must get of the expected rate. `benches/utilisation.rs` measures longer runs.
const UTILISATION_MIN_PERCENT: i64 = 60;
/// L4 allows a region to report this much of its callers' demand. Replicas get two thirds of the requests.
const DEMAND_MAX_PERCENT: i64 = 150;
/// A lease is idle after 5 s. An empty bucket gets 5 s more to refill, and a lost request is sent again.
const SHRUNK_AFTER: Micros = Micros::seconds(20);
/// L5 waits this long for debts to be paid, and skips the buckets that still have one.
const REPAYMENT_MAX: Micros = Micros::seconds(60);
/// An idle lease has at most this part of the pool's burst, unless one request needs more. It shrinks only by
/// more than a tenth.
const IDLE_LEASE_MAX_PERCENT: i64 = 56;
/// L3 leaves the pool idle for this long, which refills even the slowest limits.
const IDLE_FOR: Micros = Micros::seconds(10_000_000);

/// L1: waits until the healed cluster settles, or reports that it takes too long.
pub async fn wait_until_settled(world: &World) -> Option<Violation> {
    let healed = world.time.now();
    loop {
        // Leases of earlier epochs and earlier policies count until they expire.
        let clear = world.bound.leases_expired_at(healed);
        let unsettled = unsettled_reason(world);
        let now = world.time.now();
        if unsettled.is_none()
            && now >= clear
            && (!is_refill_delayed(world) || now > healed + REFILL_DELAY_MAX)
        {
            return None;
        }
        // Allow `LEASE_MAX` more: a policy replaced within its own entry may have granted the longest
        // possible lease.
        if now > clear + LEASE_MAX + SETTLE_TIMEOUT
            && let Some(unsettled) = unsettled
        {
            let message =
                format!("L1: the cluster did not settle: {unsettled}; {}", world.consensus.describe());
            return Some(Violation { at: now, message });
        }
        if let Some(violation) = world.run_until(now + Micros::seconds(1)).await {
            return Some(violation);
        }
    }
}

/// Whether a policy change, settled or not, still delays the refill of any reserve.
fn is_refill_delayed(world: &World) -> bool {
    world.regions.iter().any(|region| {
        if world.targets.iter().any(|target| region.store.is_refill_delayed(target.bucket)) {
            return true;
        }
        let parts = world.targets.iter().filter_map(|target| region.reserve(&target.policy));
        parts.filter_map(|(_, initial)| initial).any(|initial| initial.at > region.store.now())
    })
}

/// Why the cluster has not settled; `None` if it has.
pub fn unsettled_reason(world: &World) -> Option<String> {
    if world.members_changing.load(Ordering::Relaxed) {
        let members = world.bound.with_pool(|pool| pool.members().collect::<Vec<_>>());
        let voters = world.consensus.voters();
        return Some(format!("a region still joins or leaves: {members:?}, voters {voters:?}"));
    }
    let version = world.bound.with_pool(Pool::version);
    if !world.bound.with_pool(Pool::is_settled) {
        let late: Vec<_> = world.bound.with_pool(|pool| pool.unacked(version).collect());
        return Some(format!(
            "version {version} of the policies is not settled; not acknowledged by {late:?}"
        ));
    }
    let mut members = world.regions.iter().filter(|region| region.is_member());
    let late = members.find(|region| region.version() != Some(version));
    late.map(|region| {
        format!("{} has version {:?} of the policies, not {version}", region.name, region.version())
    })
}

/// What callers have taken from a target so far.
pub struct Taken {
    spent: Tokens,
    /// The part of it that came from overdrafts, and that refill has yet to pay.
    on_credit: Tokens,
}

/// L2: compares the tokens used since `before` with the expected rates. Refill that pays an overdraft is used
/// too: callers have had those tokens early.
pub fn check_utilisation(world: &World, before: &[Taken]) -> Option<Violation> {
    let after = taken_by_target(world);
    if is_refill_delayed(world) {
        return None;
    }
    for ((target, before), after) in world.targets.iter().zip(before).zip(after) {
        let Some((rate, expected)) = expected_rate(world, target) else { continue };
        let used = after.spent - before.spent + (before.on_credit - after.on_credit).or_zero();
        let least = expected.during(MEASURE_FOR).percent(UTILISATION_MIN_PERCENT);
        if used < least {
            let message = format!(
                "L2: {} ({}): {used:?} used in {} s, expected at least {least:?} (limit {rate:?}): {}",
                target.policy,
                target.value,
                MEASURE_FOR.0 / 1_000_000,
                world.describe(target)
            );
            return Some(Violation { at: world.time.now(), message });
        }
    }
    None
}

/// L5: watches the token buckets' leases for one liveness, once callers have stopped.
pub async fn check_idle_leases(world: &World) -> Option<Violation> {
    let leases = || -> Vec<(&Target, LeaseRecord)> {
        world.bound.with_pool(|pool| {
            let of = |target| pool.members().filter_map(move |member| staying_lease(pool, target, member.id));
            world.targets.iter().flat_map(of).collect()
        })
    };
    // A region in debt is not idle: it asks for the pool's refill until the debt is paid.
    let in_debt = || -> Vec<_> {
        let buckets = world.targets.iter().map(|target| target.bucket);
        world.bound.with_pool(|pool| {
            let owes = |bucket, region| pool.debt_of(region, bucket, pool.raft_time()).is_positive();
            let is_leased = |bucket| pool.ledgers().window(bucket).is_none();
            buckets
                .filter(|&bucket| is_leased(bucket) && pool.members().any(|member| owes(bucket, member.id)))
                .collect()
        })
    };
    let repaid_by = world.time.now() + REPAYMENT_MAX;
    while (!in_debt().is_empty() || has_booked_turns(world)) && world.time.now() < repaid_by {
        if let Some(violation) = world.run_until(world.time.now() + Micros::seconds(1)).await {
            return Some(violation);
        }
    }
    let (mut in_debt, waited_until) = (in_debt(), world.bound.with_pool(Pool::raft_time));
    if let Some(violation) = world.run_until(world.time.now() + SHRUNK_AFTER).await {
        return Some(violation);
    }
    let (version, before) = (world.bound.with_pool(Pool::version), leases());
    // Only the requests that take effect count. One that the log refuses is sent again under a new number.
    let (until, mut applied) = (world.time.now() + LIVENESS_DEFAULT, BTreeSet::new());
    while world.time.now() < until {
        if let Some(violation) = world.run_until(world.time.now() + Micros::millis(100)).await {
            return Some(violation);
        }
        applied.extend(leases().into_iter().map(|(target, lease)| (target.bucket, lease.region, lease.seq)));
    }
    // After data loss, refill restores the lost credit first. A debt then outlasts the pool's estimate of it.
    let still_owes = |lease: &LeaseRecord| lease.requested_at > waited_until && lease.debt().is_positive();
    in_debt.extend(before.iter().filter(|(_, lease)| still_owes(lease)).map(|(target, _)| target.bucket));
    // A long-delayed policy change makes the regions resize their leases.
    if world.bound.with_pool(|pool| pool.version() != version || !pool.is_settled()) {
        return None;
    }
    leases().into_iter().find_map(|(target, lease)| {
        let division =
            world.bound.with_pool(|pool| pool.division(pool.ledgers().policy_of(target.bucket)?).cloned())?;
        // The record's cost is that of the last lease request, and larger requests may have followed.
        let cost = lease.largest_cost.max(request_cost(division.rate));
        let most = division.pool().1.percent(IDLE_LEASE_MAX_PERCENT).max(cost.percent(110));
        let earlier =
            before.iter().find(|(of, old)| of.bucket == target.bucket && old.region == lease.region);
        // The last callers may have emptied a slow bucket, which then asks once when the pool has tokens
        // again. A lease that refills slowly shrinks late, and that request may have to be sent twice.
        let is_renewed = earlier.is_some_and(|(_, old)| {
            let [first, last] = [old.seq + 1, u64::MAX].map(|seq| (target.bucket, lease.region, seq));
            applied.range(first..=last).count() > if lease.burst < old.burst { 2 } else { 1 }
        });
        let what = match lease {
            _ if in_debt.contains(&target.bucket) => return None,
            _ if is_renewed => "causes lease requests",
            _ if lease.burst > most => "keeps more than half of the pool",
            _ => return None,
        };
        let message = format!("L5: the idle lease of {:?} {what}: {}", lease.region, world.describe(target));
        Some(Violation { at: world.time.now(), message })
    })
}

fn staying_lease<'t>(pool: &Pool, target: &'t Target, region: RegionId) -> Option<(&'t Target, LeaseRecord)> {
    let lease = pool.lease(target.bucket, region).filter(|lease| lease.tied_incarnation().is_some())?;
    Some((target, lease.clone()))
}

/// L3: lets time pass in a copy of the committed pool, in which no region renews its liveness. Looks for
/// leases that outlast it, and then for token buckets that the pool still remembers.
pub fn check_dead_regions(world: &World) -> Option<Violation> {
    let mut pool = world.bound.with_pool(Pool::clone);
    let term = pool.term() + 1;
    let stamp = Stamp { term, raft_time: pool.raft_time() + LIVENESS_DEFAULT };
    pool.apply(term, &Entry { stamp, ops: Vec::new() });
    let is_leased = |ledger: &LedgerView| ledger.records.iter().any(|record| record.held() != record.kept);
    if let Some(left) = world.targets.iter().filter_map(|target| pool.bucket(target.bucket)).find(is_leased) {
        let message = format!("L3: a lease outlasts its region's liveness: {left:?}");
        return Some(Violation { at: world.time.now(), message });
    }
    // Each entry evicts only some of the ledgers.
    for _ in 0..pool.buckets().count() + 2 {
        let stamp = Stamp { term, raft_time: pool.raft_time() + IDLE_FOR };
        pool.apply(term, &Entry { stamp, ops: Vec::new() });
    }
    let mut ledgers = world.targets.iter().filter_map(|target| pool.bucket(target.bucket));
    // A ledger without a free rate never refills, so the pool must keep it.
    let left = ledgers
        .find(|ledger| !ledger.records.is_empty() || ledger.free_rate.during(IDLE_FOR) > ledger.free_burst)?;
    Some(Violation { at: world.time.now(), message: format!("L3: an idle pool still holds {left:?}") })
}

/// L4: compares the demand on record with the requests of the measurement. One estimate may be off, so it
/// fails only if that of every region is.
pub fn check_demand(world: &World) -> Option<Violation> {
    let now = world.time.now();
    let is_overstated = |(index, target): &(usize, &Target)| {
        let mut members = world.regions.iter().filter(|region| region.is_member());
        expected_rate(world, target).is_some()
            && members.all(|region| {
                let history = world.history();
                let recent = history.requests.iter().filter(|request| request.answered > now - MEASURE_FOR);
                let offered: Tokens =
                    recent.filter(|r| (r.region, r.limit) == (region.number, *index)).map(|r| r.cost).sum();
                let reported = world.bound.with_pool(|pool| {
                    let record = pool.record(target.bucket, pool.region(&region.name)?)?;
                    // An older report may date from the spike at the start of this phase.
                    (record.requested_at + MEASURE_FOR > pool.raft_time()).then_some(record.demand)
                });
                reported.is_some_and(|rate| rate.during(MEASURE_FOR) > offered.percent(DEMAND_MAX_PERCENT))
            })
    };
    let (_, target) =
        world.targets.iter().enumerate().filter(|_| world.options.replicas).find(is_overstated)?;
    Some(Violation {
        at: now,
        message: format!("L4: every region overstates its demand: {}", world.describe(target)),
    })
}

pub fn taken_by_target(world: &World) -> Vec<Taken> {
    let taken = |target: &Target| {
        let shares = guarantee_of(world, target).map(|(_, guarantee)| guarantee.shares).unwrap_or_default();
        let on_credit = shares.iter().filter_map(|(name, share)| {
            let region = world.regions.iter().find(|region| region.name == *name)?;
            Some((share.overdraft - spendable(region, target).or_zero()).or_zero())
        });
        Taken { spent: world.bound.spent_of(target.bucket), on_credit: on_credit.sum() }
    };
    world.targets.iter().map(taken).collect()
}

fn guarantee_of(world: &World, target: &Target) -> Option<(Reserve, Guarantee)> {
    let policies = world.committed_policies();
    let policy = policies.iter().find(|p| *p.name == *target.policy)?;
    Some((policy.reserve, Guarantee::of(policy, &world.member_names(), world.delay + world.delay)?))
}

/// The rate of a target's limit, and the rate expected under demand everywhere. `None` if the limit is
/// too small or slow to measure.
fn expected_rate(world: &World, target: &Target) -> Option<(Rate, Rate)> {
    let (reserve, guarantee) = guarantee_of(world, target)?;
    let measurable = guarantee.rate >= Rate::per_second(5)
        && guarantee.burst >= guarantee.rate.during(Micros::seconds(1))
        && guarantee.burst >= Tokens::whole(40)
        // Other reserves may hold more than their regions can use.
        && reserve == Reserve { rate: RESERVE_RATE_DEFAULT, burst: RESERVE_BURST_DEFAULT };
    let carried = match &guarantee.pool {
        Some(reach) => reach.moving_demand_rate_max,
        None => {
            // Count only shares that hold two requests.
            let unit = request_cost(guarantee.rate);
            let parts = guarantee.shares.iter().map(|(_, share)| share);
            parts.filter(|share| share.cap() >= unit + unit).map(|share| share.rate).sum::<Rate>()
        }
    };
    measurable.then_some((guarantee.rate, carried.min(guarantee.rate).percent(97)))
}

/// A region takes the turn that it has booked even if its callers have gone.
fn has_booked_turns(world: &World) -> bool {
    world.bound.with_pool(|pool| {
        let turn = |bucket, region| {
            pool.turns(pool.ledgers().policy_of(bucket)?, bucket, pool.raft_time(), (region, Tokens::ZERO))?
                .own
        };
        let of = |bucket| pool.members().filter_map(move |member| turn(bucket, member.id));
        world.targets.iter().flat_map(|target| of(target.bucket)).any(|turn| turn.ends.is_positive())
    })
}
