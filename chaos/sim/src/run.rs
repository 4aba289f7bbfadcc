//! One run from start to end: starts the tasks, steps through the phases and collects the outcome.

use super::answers::Simulated;
use super::callers::buckets::{run_callers, spend_everywhere};
use super::callers::permits::spawn_holders;
use super::callers::quotas::run_quota_callers;
use super::checks::holding::Holding;
use super::customers;
use super::faults::corrections::correct_buckets;
use super::faults::failovers::inject_failovers;
use super::faults::inject::heal;
use super::faults::operator::{finish_upgrade, give_back};
use super::faults::profiles::inject_profile_faults;
use super::faults::replicas::inject_replica_faults;
use super::faults::schedule::{churn_members, churn_policy, inject_faults, isolate_regions, reset_buckets};
use super::keep::check_kept_parts;
use super::liveness::{
    MEASURE_FOR, check_dead_regions, check_demand, check_idle_leases, check_utilisation, taken_by_target,
    unsettled_reason, wait_until_settled,
};
use super::local::run_local;
use super::machine::sleep;
use super::options::Options;
use super::outcome::{Counts, Outcome};
use super::phase::{FAULTS_END, Phase};
use super::planting::with_bug;
use super::policies::base::Target;
use super::policies::{permits, quotas};
use super::profile::FaultProfile;
use super::region::{Region, UsableReserve};
use super::sliding;
use super::steady::run_steady;
use super::violation::Violation;
use super::world::{World, spendable};
use quorate_bugs::Bug;
use quorate_checks::invariants::{ApproximateBound, Invariant, SplitBound, StrictBound, Verdict};
use quorate_checks::oracle::WatchedLimit;
use quorate_checks::{judge, oracle};
use quorate_pool::Pool;
use quorate_quota::amount::{Micros, Rate, Tokens};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinHandle;

/// The invariants checked on the callers' history. The simulation has more precise checks of its own for
/// availability.
pub const CLIENT_INVARIANTS: [&dyn Invariant; 3] = [&StrictBound, &ApproximateBound, &SplitBound];

/// Runs one seed to its end or to the first violation.
///
/// # Errors
/// If the simulation cannot be set up.
pub fn run(seed: u64, options: Options) -> anyhow::Result<Outcome> {
    let runtime = super::replay::cluster::runtime()?;
    let run = async {
        if options.answers {
            let (world, history) = super::answers::run(seed, options).await?;
            return Ok(Outcome { answers: Some(history), ..collect_outcome(&world, world.violation()) });
        }
        if options.credit {
            let (world, violation) = super::credit::run(seed, options).await?;
            return Ok(collect_outcome(&world, violation));
        }
        if options.books {
            let (world, history) = super::books::run(seed, options).await?;
            return Ok(judged(&world, history, None));
        }
        let world = World::new(seed, options.for_seed(seed))?;
        if options.everyday {
            let cluster = Simulated::watch(Arc::clone(&world), world.committed_policies());
            start(&world);
            let (history, violation) = super::everyday::run(&cluster).await?;
            return Ok(judged(&world, history, violation));
        }
        let violation = drive(Arc::clone(&world)).await;
        Ok(collect_outcome(&world, violation))
    };
    let outcome = with_bug(options.bug, || runtime.block_on(run))?;
    runtime.shutdown_background();
    outcome
}

/// The outcome of a run in which no answer may be untrue.
fn judged(world: &World, history: judge::history::History, violation: Option<Violation>) -> Outcome {
    let violation = violation.or_else(|| world.violation()).or_else(|| Violation::in_answers(&history));
    let mut outcome = collect_outcome(world, violation);
    outcome.counts.answers = history.calls.len() as u64;
    Outcome { answers: Some(history), ..outcome }
}

/// Starts the regions and the periodic checks.
fn start(world: &Arc<World>) -> JoinHandle<()> {
    for region in &world.regions {
        region.start(&world.consensus);
        region.start_others(&world.consensus);
    }
    tokio::spawn(check_periodically(Arc::clone(world)))
}

/// Starts the regions, callers and faults, and waits for the result.
async fn drive(world: Arc<World>) -> Option<Violation> {
    let checks = start(&world);
    let Options { steady, local, accidents, maintenance, .. } = world.options;
    if steady || local || accidents || maintenance {
        let violation = match world.options {
            Options { accidents: true, .. } => super::accidents::run(Arc::clone(&world)).await,
            Options { maintenance: true, .. } => super::maintenance::run(Arc::clone(&world)).await,
            Options { local: true, .. } => run_local(Arc::clone(&world)).await,
            _ => run_steady(Arc::clone(&world)).await,
        };
        world.enter(Phase::Over);
        checks.abort();
        return violation;
    }
    if world.options.customers {
        customers::prepare(&world).await;
    }
    let has_own_callers = world.options.customers || world.options.sliding;
    for region in (0..world.regions.len()).filter(|_| !has_own_callers) {
        tokio::spawn(run_callers(Arc::clone(&world), region));
        if world.options.permits {
            spawn_holders(&world, region);
        }
        if world.options.quotas {
            tokio::spawn(run_quota_callers(Arc::clone(&world), region));
        }
    }
    if world.options.permits || world.options.keep || world.options.sliding && world.rng.percent(40) {
        tokio::spawn(isolate_regions(Arc::clone(&world)));
    }
    if world.options.permits {
        tokio::spawn(churn_policy(Arc::clone(&world), permits::CHURN));
    }
    if world.options.quotas
        && !matches!(world.profile, FaultProfile::StandingAllotments | FaultProfile::LostReserves)
    {
        tokio::spawn(churn_policy(Arc::clone(&world), quotas::CHURN));
    }
    tokio::spawn(finish_upgrade(Arc::clone(&world)));
    if world.options.resets {
        tokio::spawn(reset_buckets(Arc::clone(&world)));
    }
    if world.options.corrections {
        // What a correction allows would hide an excess of giving back.
        if world.profile != FaultProfile::LostReserves {
            tokio::spawn(correct_buckets(Arc::clone(&world)));
        }
        tokio::spawn(give_back(Arc::clone(&world)));
    }
    if world.options.members {
        tokio::spawn(churn_members(Arc::clone(&world)));
    }
    if world.options.replicas && world.profile != FaultProfile::Failovers {
        tokio::spawn(inject_replica_faults(Arc::clone(&world)));
    }
    for region in (0..world.regions.len()).filter(|_| world.options.failovers) {
        tokio::spawn(inject_failovers(Arc::clone(&world), region));
    }
    if !has_own_callers {
        tokio::spawn(spend_everywhere(Arc::clone(&world)));
    }
    if !world.keeps_data {
        tokio::spawn(inject_profile_faults(Arc::clone(&world)));
    }
    let faults = tokio::spawn(inject_faults(Arc::clone(&world)));
    let violation = match world.options {
        Options { sliding: true, .. } => sliding::run(Arc::clone(&world)).await,
        Options { customers: true, .. } => customers::run(Arc::clone(&world)).await,
        _ => run_phases(Arc::clone(&world)).await,
    };
    world.enter(Phase::Over);
    checks.abort();
    faults.abort();
    violation
}

async fn run_phases(world: Arc<World>) -> Option<Violation> {
    if let Some(violation) = world.run_until(FAULTS_END).await {
        return Some(violation);
    }
    // The other bugs break safety, so the healed phases would only cost time.
    if world.options.bug.is_some_and(|bug| !matches!(bug, Bug::LeaderWallClock | Bug::DemandCountedTwice)) {
        return None;
    }
    heal(&world);
    world.history().healed = Some(world.time.now());
    world.enter(Phase::Quiet);
    loop {
        if let Some(violation) = wait_until_settled(&world).await {
            return Some(violation);
        }
        world.enter(Phase::Demand);
        if let Some(violation) = world.run_until(world.time.now() + MEASURE_FOR).await {
            return Some(violation);
        }
        let before = taken_by_target(&world);
        let measured = world.time.now();
        if let Some(violation) = world.run_until(measured + MEASURE_FOR).await {
            return Some(violation);
        }
        // A long-delayed policy change restarts the measurement. The loop ends because no new changes are
        // proposed.
        if unsettled_reason(&world).is_none() {
            let found = check_utilisation(&world, &before).or_else(|| check_demand(&world));
            if found.is_some() {
                return found;
            }
            world.enter(Phase::Quiet);
            let found = check_idle_leases(&world).await;
            // Dead regions acknowledge no change, and until it settles the pool must keep its ledgers.
            if found.is_none() && !world.bound.with_pool(Pool::is_settled) {
                continue;
            }
            let found = found.or_else(|| check_dead_regions(&world));
            return if found.is_none() && world.options.keep {
                check_kept_parts(&world).await
            } else {
                found
            };
        }
    }
}

/// Checks the whole cluster at random intervals and after every large spend.
async fn check_periodically(world: Arc<World>) {
    loop {
        tokio::select! {
            biased;
            () = world.check_now.notified() => {}
            () = sleep(world.rng.time(Micros::millis(20), Micros::millis(250))) => {}
        }
        check_all(&world);
        if world.rng.percent(10) {
            world.regions.iter().for_each(|region| region.store.expire());
        }
    }
}

fn check_all(world: &World) {
    if world.options.sliding {
        sliding::check_free_slots(world);
    }
    let now = world.time.now();
    let clocks = world.regions.iter().map(|r| (r.name.clone(), r.machine.clocks().wall.at(now)));
    world.quotas.clocks(now, clocks);
    world.bound.check(now, world.consensus.stamp(), |pool, bucket| {
        let Some(target) = world.targets.iter().find(|t| t.bucket == bucket) else { return Vec::new() };
        world.regions.iter().map(|region| holding(world, region, target, pool)).collect()
    });
}

fn collect_outcome(world: &World, violation: Option<Violation>) -> Outcome {
    let counts = Counts {
        windows: world.quotas.windows() + world.customers.windows(),
        bills: world.bills.load(Ordering::Relaxed),
        permits: world.permits.taken(),
        slots: world.sliding.admissions(),
        corrections: world.corrections.count(),
        judged: world.must_pass.load(Ordering::Relaxed),
        denied: world.denied.load(Ordering::Relaxed),
        member_changes: world.member_changes.load(Ordering::Relaxed),
        replica_spends: world.regions.iter().map(|region| region.store.replica_spends()).sum(),
        takeovers: world
            .regions
            .iter()
            .flat_map(|r| &r.standby)
            .map(|s| s.takeovers.load(Ordering::Relaxed))
            .sum(),
        recoveries: world.regions.iter().map(|region| region.store.recoveries_and_resent().0).sum(),
        resent: world.regions.iter().map(|region| region.store.recoveries_and_resent().1).sum(),
        ..world.bound.counts()
    };
    let mut history = std::mem::take(&mut *world.history());
    history.end = world.time.now();
    let fingerprint = [
        counts.commits,
        counts.records,
        counts.refused,
        counts.spent.0.unsigned_abs(),
        world.rng.int(0, i64::MAX - 1).unsigned_abs(),
    ];
    let fingerprint = fingerprint
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, n| (hash ^ n).wrapping_mul(0x0100_0000_01b3).rotate_left(23));
    history.limits = watched(world);
    let violation = violation.or_else(|| check_history(&history));
    let history = world.options.record.then_some(history);
    let raft = world.consensus.counts();
    Outcome { violation, counts, raft, fingerprint, history, answers: None, end: world.time.now() }
}

/// Checks the bounds again, using only the answers that callers received.
fn check_history(history: &oracle::History) -> Option<Violation> {
    CLIENT_INVARIANTS.into_iter().find_map(|invariant| match invariant.check(history) {
        Verdict::Broken { breaches } => {
            let worst = breaches.first()?;
            Some(Violation { at: worst.span.1, message: format!("{}: {}", invariant.name(), worst.detail) })
        }
        Verdict::Held { .. } | Verdict::NotApplicable { .. } => None,
    })
}

fn holding(world: &World, region: &Region, target: &Target, pool: &Pool) -> Holding {
    let (mut in_transit, mut lease) = (Tokens::ZERO, (Rate::ZERO, Tokens::ZERO));
    for reserves in region.usable_reserves(&target.policy) {
        let UsableReserve { server, shape, initial } = &reserves[0];
        if Arc::ptr_eq(server, &region.store) {
            in_transit = server.in_transit(target.bucket, *shape, *initial, pool, &region.name);
        }
        let (rate, burst) = server.lease(target.bucket, *shape, *initial);
        lease = (lease.0 + rate, lease.1 + burst);
    }
    Holding {
        region: region.name.clone(),
        spendable: spendable(region, target),
        in_transit,
        lease,
        // Only the everyday callers refund to token buckets, and that run has no resets.
        refunded: if world.options.everyday { Tokens::ZERO } else { region.store.refunded(target.bucket) },
    }
}

/// The limits that were in force, for the oracle.
fn watched(world: &World) -> Vec<WatchedLimit> {
    let watched = world.targets.iter().map(|target| WatchedLimit {
        name: format!("{} {}", target.policy, target.value),
        // The oracle models neither quotas nor resets. The simulation's own checkers cover those buckets.
        editions: if target.policy == quotas::NAME || world.bound.was_reset(target.bucket) {
            Vec::new()
        } else {
            world.bound.versions(&target.policy)
        },
    });
    watched.collect()
}
