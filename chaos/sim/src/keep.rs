//! A last partition of the healed cluster, which shows what `on_partition: keep` promises.
//!
//! - K1: the kept parts of a bucket are its leases, up to half of the pool.
//! - K2: a region that is cut off has its kept part, whatever its callers do, for an hour.

use super::faults::inject::heal;
use super::liveness::unsettled_reason;
use super::phase::Phase;
use super::policies::base::Target;
use super::region::Region;
use super::violation::Violation;
use super::world::World;
use quorate_pool::{Failovers, MemberPhase, Pool};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::RateAndBurst;
use quorate_quota::lease_times::KEPT_IN_POOL;
use std::sync::atomic::Ordering;

/// Callers exceed the limits for this long, which is beyond the liveness, and then pause as long.
const BUSY_FOR: Micros = Micros::seconds(15);
const HOUR: Micros = Micros::seconds(3_600);
/// An hour takes long to simulate.
const HOUR_PERCENT: i64 = 1;

/// What the pool has promised one region before the partition.
struct Promise<'w> {
    region: &'w Region,
    target: &'w Target,
    kept: RateAndBurst,
}

pub async fn check_kept_parts(world: &World) -> Option<Violation> {
    if unsettled_reason(world).is_some() {
        return None;
    }
    let failed = |message| Violation { at: world.time.now(), message };
    if let Some(target) =
        world.targets.iter().find(|t| world.bound.with_pool(|pool| has_wrong_kept_part(pool, t)))
    {
        return Some(failed(format!("K1: the kept parts are wrong: {}", world.describe(target))));
    }
    let (promises, began) = (cut_off(world), world.time.now());
    world.must_pass.fetch_add(promises.len() as u64, Ordering::Relaxed);
    let lasts = if world.rng.percent(HOUR_PERCENT) { HOUR } else { BUSY_FOR + BUSY_FOR };
    for (phase, until) in [(Phase::Demand, BUSY_FOR), (Phase::Quiet, lasts)] {
        world.enter(phase);
        let found = world.run_until(began + until).await;
        let found = found.or_else(|| promises.iter().find_map(|promise| promise.breach(world)).map(failed));
        if found.is_some() {
            return found;
        }
    }
    // S3 and S5 watch the kept parts end, and the first renewals afterwards.
    if lasts == HOUR {
        world.run_until(began + KEPT_IN_POOL.percent(103)).await;
    }
    heal(world);
    world.run_until(world.time.now() + BUSY_FOR).await
}

fn has_wrong_kept_part(pool: &Pool, target: &Target) -> bool {
    let Some(ledger) = pool.bucket(target.bucket).filter(|ledger| pool.plans_to_keep(ledger.policy)) else {
        return false;
    };
    let whole = pool.division(ledger.policy).map_or(Tokens::ZERO, |division| division.pool().1);
    let most = if pool.members().filter(|member| member.phase == MemberPhase::Active).count() > 1 {
        whole.percent(50)
    } else {
        whole
    };
    let held: Tokens = ledger.records.iter().map(|record| record.burst).sum();
    // The sweep has yet to see a ledger that has just changed.
    let is_fresh = ledger.records.iter().any(|r| pool.raft_time() < r.requested_at + Micros::seconds(10));
    !is_fresh && ledger.records.iter().map(|record| record.kept.burst).sum::<Tokens>() != held.min(most)
}

/// Cuts off one region or all.
fn cut_off(world: &World) -> Vec<Promise<'_>> {
    let only = world.rng.percent(50).then(|| world.rng.index(world.regions.len()));
    let nodes = world.regions.len() + world.regions.iter().flat_map(|region| &region.standby).count();
    let mut promises = Vec::new();
    for region in world.regions.iter().filter(|region| only.is_none_or(|only| only == region.number)) {
        for other in (0..nodes).filter(|other| *other != region.number) {
            world.net.change(region.number, other, |link| link.down = true);
            world.net.change(other, region.number, |link| link.down = true);
        }
        promises.extend(world.targets.iter().filter_map(|target| Promise::of(world, region, target)));
    }
    promises
}

impl<'w> Promise<'w> {
    fn of(world: &World, region: &'w Region, target: &'w Target) -> Option<Self> {
        let lease = world.bound.with_pool(|pool| {
            let (me, policy) = (pool.region(&region.name)?, pool.ledgers().policy_of(target.bucket)?);
            let mut lease = pool.lease(target.bucket, me)?.clone();
            // The region may be passing some of its part on to another.
            lease.kept =
                lease.kept.at_most(pool.lease_retention(policy, target.bucket, me, Failovers::Harmless).own);
            Some(lease)
        })?;
        // An answer or a return may be on its way.
        let is_installed = stored(region, target)?.burst == lease.burst;
        (is_installed && lease.kept.is_any()).then(|| Self { region, target, kept: lease.kept.discounted() })
    }

    fn breach(&self, world: &World) -> Option<String> {
        let Self { region, target, kept } = *self;
        let has = stored(region, target).unwrap_or_default();
        let is_short = has.burst < kept.burst || has.rate < kept.rate.percent(99);
        is_short.then(|| {
            format!("K2: {} has {has:?} instead of {kept:?}: {}", region.name, world.describe(target))
        })
    }
}

fn stored(region: &Region, target: &Target) -> Option<RateAndBurst> {
    let (shape, initial) = region.reserve(&target.policy)?;
    let (rate, burst) = region.store.lease(target.bucket, shape, initial.into());
    Some(RateAndBurst { rate, burst })
}
