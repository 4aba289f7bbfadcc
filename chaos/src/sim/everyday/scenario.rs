//! Sends typical traffic, with rare faults and time to recover from each.
//!
//! - D1: a request that fits into the remaining limit passes within the policy's `wait`, in any region.
//! - D2: no request passes once every region can know that a quota is overdrawn.
//!
//! Only one caller or spike is active at a time, with at least a second between them.

use super::model::{Balance, Model, balance_of, division_of, reserves};
use crate::sim::faults::inject::{partition, propose_policies};
use crate::sim::liveness::unsettled_reason;
use crate::sim::machine::sleep;
use crate::sim::policies::everyday::{BUCKET, VALUES};
use crate::sim::policies::{permits, quotas};
use crate::sim::violation::Violation;
use crate::sim::world::World;
use quorate::quota::amount::{Micros, Rate, Tokens};
use quorate::quota::lease_times::LEASE_MAX;
use quorate::quota::limit::Limit;
use quorate::quota::verdict::Verdict;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;

const RUN_LENGTH: Micros = Micros::seconds(300);
/// Time for regions to reconnect after a fault or a change.
const RECOVERY_TIME: Micros = Micros::seconds(4);
/// Every region learns of a debt within this time.
const DEBT_SPREAD_TIME: Micros = Micros::seconds(2);
/// Refilled tokens reach the requesting region within this time.
const TRANSIT_TIME: Micros = Micros::seconds(1);
/// A region returns its unspent allotment within this time.
const ALLOTMENT_KEPT_FOR: Micros = Micros::seconds(8);
/// A caller that pauses at least this long between requests must get even the last tokens.
const SLOW_CALLER_GAP: Micros = Micros::millis(500);
/// The part of a used token bucket's balance that a spike must get.
const USED_BUCKET_PERCENT: i64 = 90;
/// The most requests in one spike.
const SPIKE_MAX: i64 = 120;

/// Alternates requests and faults until the run ends or a check fails.
pub async fn run_everyday(world: Arc<World>) -> Option<Violation> {
    let mut model = Model::default();
    let mut violation = recover(&world).await;
    while violation.is_none() && world.time.now() < RUN_LENGTH {
        violation = match world.rng.int(0, 9) {
            0 => disturb(&world, &mut model).await,
            _ => send_requests(&world, &mut model).await,
        };
        let rest = world.rng.pick(&[1_000, 1_500, 4_000, 15_000]);
        violation = match violation {
            None => world.run_until(world.time.now() + Micros::millis(rest)).await,
            violation => violation,
        };
    }
    violation
}

/// Waits until every region is up and uses the current policies.
async fn recover(world: &World) -> Option<Violation> {
    loop {
        let violation = world.run_until(world.time.now() + RECOVERY_TIME).await;
        if violation.is_some() || unsettled_reason(world).is_none() {
            return violation;
        }
    }
}

/// Picks a bucket and a region, and sends one pattern of requests.
async fn send_requests(world: &Arc<World>, model: &mut Model) -> Option<Violation> {
    // Prefer a few buckets, so that most requests meet a used one.
    let at = match world.rng.percent(60) {
        true => world.rng.index(3) * VALUES + world.rng.index(2),
        false => world.rng.index(world.targets.len()),
    };
    let balance = balance_of(world, model, at)?;
    let kept = match world.targets[at].policy.as_str() {
        // A slow rate stays leased to the last caller's region until its leases expire.
        BUCKET => LEASE_MAX + LEASE_MAX,
        // The last caller's region keeps a few seconds' worth of tokens.
        quotas::NAME => ALLOTMENT_KEPT_FOR,
        _ => Micros::ZERO,
    };
    let last = balance.last_caller.filter(|(_, until)| world.time.now() < *until + kept);
    let region = last.map_or_else(|| world.rng.index(world.regions.len()), |(region, _)| region);
    let balance = Balance { last_caller: Some((region, world.time.now())), ..balance };
    let left = balance.left.floor();
    if left < 1 {
        return None;
    }
    match (world.targets[at].policy.as_str(), world.rng.int(0, 9)) {
        (permits::NAME, _) => {
            model.by_target.insert(at, balance);
            hold_permits_once(world, model, region, at, left).await
        }
        (quotas::NAME, 0) => overuse(world, model, region, at, balance).await,
        (quotas::NAME, 1 | 2) => {
            let used = Tokens::whole(world.rng.int(1, left));
            model.record(world, format!("{} is reported in r{region} of {}", used.floor(), label(world, at)));
            let target = &world.targets[at];
            world.regions[region].report(&target.policy, &target.value, used).await;
            model.by_target.insert(at, Balance { left: balance.left - used, ..balance });
            None
        }
        (_, 3 | 4) => trickle(world, model, region, at).await,
        _ => spike(world, model, region, at, balance).await,
    }
}

/// D1 for simultaneous requests.
async fn spike(
    world: &Arc<World>,
    model: &mut Model,
    region: usize,
    at: usize,
    balance: Balance,
) -> Option<Violation> {
    // Other regions release their reserves only after learning of the demand, which is too late for some
    // requests. A region that has used a bucket also keeps some burst that is not quite full.
    let is_used = world.targets[at].policy == BUCKET && model.by_target.contains_key(&at);
    let guaranteed_left = if is_used { balance.left.percent(USED_BUCKET_PERCENT) } else { balance.left };
    let left = (guaranteed_left - reserves(world, at)).floor();
    if left < 1 {
        return None;
    }
    let all = world.rng.percent(50);
    let count = if all { left } else { world.rng.int(1, left) }.min(SPIKE_MAX);
    let cost = if all { left / count } else { 1 };
    let within = Micros::millis(world.rng.pick(&[0, 5, 50]));
    let what = format!("{count} requests for {cost} of {}", label(world, at));
    model.record(world, format!("{what} at once in r{region}, where {left} are left"));
    let answers = request_at_once(world, region, at, Tokens::whole(cost), count, within).await;
    let denied: Vec<&Option<Verdict>> = answers.iter().filter(|answer| !passes(answer)).collect();
    let spent = Tokens::whole((count - i64::try_from(denied.len()).unwrap_or(0)) * cost);
    model.by_target.insert(at, Balance { left: balance.left - spent, ..balance });
    let first = denied.first()?;
    Some(false_denial(world, model, &format!("{} of {what} in r{region}", denied.len()), first, at))
}

async fn request_at_once(
    world: &Arc<World>,
    region: usize,
    at: usize,
    cost: Tokens,
    count: i64,
    within: Micros,
) -> Vec<Option<Verdict>> {
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let (world, later) = (Arc::clone(world), world.rng.time(Micros::ZERO, within));
        requests.spawn(async move {
            sleep(later).await;
            let target = &world.targets[at];
            world.regions[region].check(&target.policy, &target.value, cost).await
        });
    }
    world.must_pass.fetch_add(count.unsigned_abs(), Ordering::Relaxed);
    requests.join_all().await
}

/// D1 for sequential requests, sent while tokens are left.
async fn trickle(world: &Arc<World>, model: &mut Model, region: usize, at: usize) -> Option<Violation> {
    let gap = Micros::millis(world.rng.pick(&[20, 100, 700]));
    let end = world.time.now() + Micros::seconds(world.rng.int(1, 12));
    model.record(world, format!("one each {} ms of {} in r{region}", gap.0 / 1_000, label(world, at)));
    let one = Tokens::whole(1);
    let last_caller = Some((region, world.time.now()));
    while world.time.now() < end {
        let balance = balance_of(world, model, at)?;
        // Recently refilled tokens are still in transit, and arrive as whole tokens.
        let in_transit = division_of(world, &world.targets[at])
            .map_or(Rate::ZERO, |division| division.rate)
            .during(TRANSIT_TIME);
        // The last tokens may be in other regions' reserves, which arrive in time only for a slow caller.
        let reserves = if gap < SLOW_CALLER_GAP { reserves(world, at) } else { Tokens::ZERO };
        if balance.left >= one + in_transit.ceil_to_whole() + reserves {
            let answer = request_at_once(world, region, at, one, 1, Micros::ZERO).await.pop().flatten();
            if !passes(&answer) {
                let what = format!("a request for 1 of {} in r{region}", label(world, at));
                return Some(false_denial(world, model, &what, &answer, at));
            }
            model.by_target.insert(at, Balance { left: balance.left - one, last_caller, ..balance });
        }
        if let Some(violation) = world.run_until(world.time.now() + gap).await {
            return Some(violation);
        }
    }
    None
}

/// D2: reports more usage than the quota allows, then expects a denial in every region.
async fn overuse(
    world: &Arc<World>,
    model: &mut Model,
    region: usize,
    at: usize,
    balance: Balance,
) -> Option<Violation> {
    let (target, beyond) = (&world.targets[at], Tokens::whole(world.rng.int(1, 20)));
    let used = balance.left
        + division_of(world, target).map_or(Tokens::ZERO, |division| division.overshoot())
        + beyond;
    model.record(world, format!("{} is reported in r{region} of {}", used.floor(), label(world, at)));
    world.regions[region].report(&target.policy, &target.value, used).await;
    // A later raise of the quota pays this debt first.
    model.by_target.insert(at, Balance { left: balance.left - used, ..balance });
    if let Some(violation) = world.run_until(world.time.now() + DEBT_SPREAD_TIME).await {
        return Some(violation);
    }
    for other in 0..world.regions.len() {
        // After a data loss the model underestimates the balance, so tokens may be left.
        let is_sure = model.data_lost_at.is_empty();
        let answer = world.regions[other].check(&target.policy, &target.value, Tokens::ZERO).await;
        if is_sure && passes(&answer) && balance_of(world, model, at).is_some() {
            let what = format!(
                "D2: a request passes in r{other} although more than all of {} is used; before: {}",
                label(world, at),
                model.events.join("; ")
            );
            return Some(Violation { at: world.time.now(), message: what });
        }
    }
    None
}

/// D1 for permits: acquires, holds and releases them.
async fn hold_permits_once(
    world: &Arc<World>,
    model: &mut Model,
    region: usize,
    at: usize,
    left: i64,
) -> Option<Violation> {
    let (target, count) =
        (&world.targets[at], if world.rng.percent(50) { left } else { world.rng.int(1, left) });
    model.record(world, format!("{count} of {} are taken in r{region}", label(world, at)));
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let (world, target) = (Arc::clone(world), target.clone());
        requests.spawn(async move { world.regions[region].acquire(&target.policy, &target.value, 1).await });
    }
    world.must_pass.fetch_add(count.unsigned_abs(), Ordering::Relaxed);
    let handles = requests.join_all().await;
    let denied = handles.iter().filter(|handle| handle.is_none()).count();
    sleep(world.rng.time(Micros::ZERO, Micros::seconds(5))).await;
    for (handle, _) in handles.iter().flatten() {
        world.regions[region].release(handle).await;
    }
    (denied > 0).then(|| {
        let what = format!("{denied} of {count} permits of {} in r{region}", label(world, at));
        false_denial(world, model, &what, &None, at)
    })
}

/// Injects one fault or change, and waits for the cluster to recover.
async fn disturb(world: &Arc<World>, model: &mut Model) -> Option<Violation> {
    let region = world.rng.index(world.regions.len());
    let duration = world.rng.time(Micros::millis(500), Micros::seconds(15));
    let what = match world.rng.int(0, 5) {
        0 => {
            world.regions[region].store.lose_data();
            model.data_lost_at.insert(region, world.time.now() + RECOVERY_TIME);
            // The balance of every used bucket is unknown after the loss.
            model.by_target.iter_mut().for_each(|(_, balance)| balance.left = balance.left.min(Tokens::ZERO));
            format!("r{region}'s store loses its data")
        }
        1 => {
            world.regions[region].drain(&world.consensus).await;
            world.regions[region].start(&world.consensus);
            format!("r{region}'s daemon is restarted")
        }
        2 => {
            world.regions[region].crash(&world.consensus);
            sleep(duration).await;
            world.regions[region].start(&world.consensus);
            format!("r{region}'s daemon crashes, and starts again")
        }
        3 => {
            partition(world, &[region], false, duration);
            sleep(duration).await;
            format!("r{region} was cut off for {} ms", duration.0 / 1_000)
        }
        4 => {
            world.consensus.force_election(region);
            format!("r{region} stands for election")
        }
        _ => change_limit(world, model, region).await,
    };
    // Leased tokens and permits may be unavailable until their leases expire.
    let is_leased = |at: &usize| world.targets[*at].policy != quotas::NAME;
    for (_, balance) in model.by_target.iter_mut().filter(|(at, _)| is_leased(at)) {
        (balance.left, balance.at) = (Tokens::ZERO, world.time.now() + LEASE_MAX);
    }
    model.record(world, what);
    recover(world).await
}

/// Scales one limit. Tokens that were spent stay spent.
async fn change_limit(world: &Arc<World>, model: &mut Model, region: usize) -> String {
    let (mut next, names) = (world.committed_policies(), world.member_names());
    let at = world.rng.index(2);
    let percent = u64::try_from(world.rng.pick(&[50, 80, 150, 300])).unwrap_or(100);
    let before = next[at].divide(&names).map_or(Tokens::ZERO, |division| division.burst);
    match &mut next[at].limit {
        Limit::TokenBucket(bucket) => bucket.burst = (bucket.burst * percent / 100).max(1),
        Limit::Quota(quota) => quota.quota = (quota.quota * percent / 100).max(1),
        _ => {}
    }
    let what = format!("{} becomes {}", next[at].name, next[at].limit);
    let after = next[at].divide(&names).map_or(Tokens::ZERO, |division| division.burst);
    if *next[at].name == *BUCKET {
        let least = before.min(after);
        model.burst_min = Some(model.burst_min.map_or(least, |known| known.min(least)));
    } else {
        let quotas = |at: &usize| world.targets[*at].policy == quotas::NAME;
        for (_, balance) in model.by_target.iter_mut().filter(|(at, _)| quotas(at)) {
            balance.left += after - before;
        }
    }
    propose_policies(world, region, next);
    what
}

fn label(world: &World, at: usize) -> String {
    let target = &world.targets[at];
    let policies = world.committed_policies();
    let policy = policies.iter().find(|policy| *policy.name == *target.policy);
    let limit = policy.map_or_else(String::new, |p| format!("{} ({})", p.limit, p.mode.name()));
    format!("`{limit}` {}", target.value)
}

fn false_denial(world: &World, model: &Model, what: &str, answer: &Option<Verdict>, at: usize) -> Violation {
    let why = answer.as_ref().map_or_else(
        || "no answer".to_owned(),
        |verdict| format!("{:?}", verdict.limits.iter().map(|limit| limit.reason).collect::<Vec<_>>()),
    );
    let events: Vec<&str> = model.events.iter().rev().take(8).rev().map(String::as_str).collect();
    let what = format!(
        "D1: denied although there is enough left: {what} ({why}); regions are {} ms apart; before: {}\n{}",
        world.delay.0 / 1_000,
        events.join("; "),
        world.describe(&world.targets[at])
    );
    Violation { at: world.time.now(), message: what }
}

fn passes(answer: &Option<Verdict>) -> bool {
    answer.as_ref().is_some_and(|verdict| verdict.allowed)
}
