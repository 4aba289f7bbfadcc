//! Sends requests that must pass, and describes those that do not.

use super::model::Model;
use crate::machine::sleep;
use crate::policies::everyday::VALUES;
use crate::violation::Violation;
use crate::world::World;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::verdict::Verdict;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;

/// The most requests in one spike.
const SPIKE_MAX: i64 = 120;
/// How often a refund follows a spike.
pub const REFUND_PERCENT: i64 = 25;

/// Prefers a few buckets of each policy, so that most requests meet a used one.
pub fn pick_target(world: &World) -> usize {
    match world.rng.percent(60) {
        true => world.rng.index(world.targets.len() / VALUES) * VALUES + world.rng.index(2),
        false => world.rng.index(world.targets.len()),
    }
}

/// D1 for simultaneous requests that match all `targets` and cost at most `left` in all. Returns their cost.
pub async fn spike(
    world: &Arc<World>,
    model: &mut Model,
    region: usize,
    targets: &[usize],
    left: i64,
) -> Result<Tokens, Violation> {
    let all = world.rng.percent(50);
    let count = if all { left } else { world.rng.int(1, left) }.min(SPIKE_MAX);
    let cost = if all { left / count } else { 1 };
    let within = Micros::millis(world.rng.pick(&[0, 5, 50]));
    let labels: Vec<String> = targets.iter().map(|at| label(world, *at)).collect();
    let what = format!("{count} requests for {cost} of {}", labels.join(" and "));
    model.record(world, format!("{what} at once in r{region}, where {left} are left"));
    let answers = request_at_once(world, region, targets, Tokens::whole(cost), count, within).await;
    let denied: Vec<&Option<Verdict>> = answers.iter().filter(|answer| !passes(answer)).collect();
    let Some(first) = denied.first() else { return Ok(Tokens::whole(count * cost)) };
    let denier = first.as_ref().and_then(|verdict| verdict.limits.iter().position(|limit| !limit.allowed));
    let at = targets[denier.unwrap_or(0)];
    Err(false_denial(world, model, &format!("{} of {what} in r{region}", denied.len()), first, at))
}

/// Refunds a part of the `spent` tokens, and returns that part.
pub async fn refund(world: &World, model: &mut Model, region: usize, at: usize, spent: Tokens) -> Tokens {
    let (target, tokens) = (&world.targets[at], Tokens::whole(world.rng.int(1, spent.floor())));
    model.record(world, format!("{} is refunded in r{region} to {}", tokens.floor(), label(world, at)));
    world.regions[region].check(&target.policy, &target.value, -tokens).await;
    tokens
}

pub async fn request_at_once(
    world: &Arc<World>,
    region: usize,
    targets: &[usize],
    cost: Tokens,
    count: i64,
    within: Micros,
) -> Vec<Option<Verdict>> {
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let (world, later) = (Arc::clone(world), world.rng.time(Micros::ZERO, within));
        let targets = targets.to_vec();
        requests.spawn(async move {
            sleep(later).await;
            let targets = targets.iter().map(|at| &world.targets[*at]);
            let attributes: Vec<_> = targets.map(|target| (&*target.policy, &*target.value)).collect();
            world.regions[region].check_all(&attributes, cost).await
        });
    }
    world.must_pass.fetch_add(count.unsigned_abs(), Ordering::Relaxed);
    requests.join_all().await
}

/// D1 for permits: acquires, holds and releases them.
pub async fn hold_permits_once(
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

pub fn label(world: &World, at: usize) -> String {
    let target = &world.targets[at];
    let policies = world.committed_policies();
    let policy = policies.iter().find(|policy| *policy.name == *target.policy);
    let limit = policy.map_or_else(String::new, |p| format!("{} ({})", p.limit, p.mode.name()));
    format!("`{limit}` {}", target.value)
}

pub fn false_denial(
    world: &World,
    model: &Model,
    what: &str,
    answer: &Option<Verdict>,
    at: usize,
) -> Violation {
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

pub fn passes(answer: &Option<Verdict>) -> bool {
    answer.as_ref().is_some_and(|verdict| verdict.allowed)
}
