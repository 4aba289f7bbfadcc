//! Callers of `strict` and `approximate` limits, who may spend the model's balance in any region.

use super::model::{Balance, Model, balance_of, division_of, reserves};
use super::requests::{
    self, REFUND_PERCENT, false_denial, hold_permits_once, label, passes, pick_target, refund,
    request_at_once,
};
use crate::machine::sleep;
use crate::policies::everyday::{BUCKET, VALUES};
use crate::policies::{permits, quotas};
use crate::violation::Violation;
use crate::world::World;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::lease_times::LEASE_MAX;
use std::sync::Arc;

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

/// Picks a bucket and a region, and sends one pattern of requests.
pub async fn send_requests(world: &Arc<World>, model: &mut Model) -> Option<Violation> {
    let at = pick_target(world);
    let balance = balance_of(world, model, at)?;
    let region = recent_region(world, at, &balance).unwrap_or_else(|| world.rng.index(world.regions.len()));
    let balance = balance.called(Some((region, world.time.now())));
    let left = balance.left().floor();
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
            model.by_target.insert(at, balance.charged(used));
            None
        }
        (_, 3 | 4) => trickle(world, model, region, at).await,
        (BUCKET, 5 | 6) => spike_on_both(world, model, region, at, balance).await,
        _ => spike(world, model, region, at, balance).await,
    }
}

/// The region that may still hold a bucket's tokens for its last caller.
fn recent_region(world: &World, at: usize, balance: &Balance) -> Option<usize> {
    let kept = match world.targets[at].policy.as_str() {
        // A slow rate stays leased to the last caller's region until its leases expire.
        BUCKET => LEASE_MAX + LEASE_MAX,
        // The last caller's region keeps a few seconds' worth of tokens.
        quotas::NAME => ALLOTMENT_KEPT_FOR,
        _ => Micros::ZERO,
    };
    balance.last_caller.filter(|(_, until)| world.time.now() < *until + kept).map(|(region, _)| region)
}

/// The whole tokens that simultaneous requests must get.
fn left_for_spike(world: &World, model: &Model, at: usize, balance: &Balance) -> i64 {
    // Other regions release their reserves only after learning of the demand, which is too late for some
    // requests. A region that has used a bucket also keeps some burst that is not quite full.
    let is_used = world.targets[at].policy == BUCKET && model.by_target.contains_key(&at);
    let guaranteed_left = if is_used { balance.left().percent(USED_BUCKET_PERCENT) } else { balance.left() };
    (guaranteed_left - reserves(world, at)).floor()
}

/// D1 for simultaneous requests that match a token bucket and the quota with the same value.
async fn spike_on_both(
    world: &Arc<World>,
    model: &mut Model,
    region: usize,
    bucket: usize,
    balance: Balance,
) -> Option<Violation> {
    let quota = bucket + VALUES;
    let of_quota = balance_of(world, model, quota)?;
    let left =
        left_for_spike(world, model, bucket, &balance).min(left_for_spike(world, model, quota, &of_quota));
    if left < 1 || recent_region(world, quota, &of_quota).is_some_and(|recent| recent != region) {
        return None;
    }
    let spent = match requests::spike(world, model, region, &[bucket, quota], left).await {
        Ok(spent) => spent,
        Err(violation) => return Some(violation),
    };
    let last_caller = balance.last_caller;
    for (at, balance) in [(bucket, balance), (quota, of_quota)] {
        model.by_target.insert(at, balance.charged(spent).called(last_caller));
    }
    None
}

/// D1 for simultaneous requests. Some of them are refunded a few seconds later.
async fn spike(
    world: &Arc<World>,
    model: &mut Model,
    region: usize,
    at: usize,
    balance: Balance,
) -> Option<Violation> {
    let left = left_for_spike(world, model, at, &balance);
    if left < 1 {
        return None;
    }
    let spent = match requests::spike(world, model, region, &[at], left).await {
        Ok(spent) => spent,
        Err(violation) => return Some(violation),
    };
    let window_start = balance.window_start;
    model.by_target.insert(at, balance.charged(spent));
    if world.rng.percent(REFUND_PERCENT) {
        sleep(world.rng.time(Micros::ZERO, Micros::seconds(4))).await;
        let later = balance_of(world, model, at).filter(|later| later.window_start == window_start)?;
        let refunded = refund(world, model, region, at, spent).await;
        model.by_target.insert(at, later.charged(-refunded).called(Some((region, world.time.now()))));
    }
    None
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
        if balance.left() >= one + in_transit.ceil_to_whole() + reserves {
            let answer = request_at_once(world, region, &[at], one, 1, Micros::ZERO).await.pop().flatten();
            if !passes(&answer) {
                let what = format!("a request for 1 of {} in r{region}", label(world, at));
                return Some(false_denial(world, model, &what, &answer, at));
            }
            model.by_target.insert(at, balance.charged(one).called(last_caller));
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
    let used = balance.left()
        + division_of(world, target).map_or(Tokens::ZERO, |division| division.overshoot())
        + beyond;
    model.record(world, format!("{} is reported in r{region} of {}", used.floor(), label(world, at)));
    world.regions[region].report(&target.policy, &target.value, used).await;

    // A later raise of the quota pays this debt first.
    model.by_target.insert(at, balance.charged(used));
    if let Some(violation) = world.run_until(world.time.now() + DEBT_SPREAD_TIME).await {
        return Some(violation);
    }
    expect_denials(world, model, at, Tokens::ZERO).await
}

/// D2 for strict quotas that a reduction has overdrawn. An approximate one still admits its overshoot.
pub async fn check_overdrawn(world: &World, model: &Model) -> Option<Violation> {
    let one = Tokens::whole(1);
    // After a data loss a request may pass, and would spend a token behind the model's back.
    if !model.data_lost_at.is_empty() {
        return None;
    }
    let is_judged = |at: &&usize| world.targets[**at].policy == quotas::NAME;
    for &at in model.by_target.keys().filter(is_judged) {
        let (target, left) = (&world.targets[at], balance_of(world, model, at)?.left());
        if division_of(world, target)?.overshoot() > Tokens::ZERO || left > -one {
            continue;
        }
        if left + model.former_reserves > -one {
            // Only a request makes a region report what it has spent of its reserve.
            for region in &world.regions {
                region.check(&target.policy, &target.value, Tokens::ZERO).await;
            }
            if let Some(violation) = world.run_until(world.time.now() + DEBT_SPREAD_TIME).await {
                return Some(violation);
            }
        }
        // The window may have ended meanwhile.
        if balance_of(world, model, at)?.left() == left
            && let Some(violation) = expect_denials(world, model, at, one).await
        {
            return Some(violation);
        }
    }
    None
}

async fn expect_denials(world: &World, model: &Model, at: usize, cost: Tokens) -> Option<Violation> {
    let target = &world.targets[at];
    for other in 0..world.regions.len() {
        // After a data loss the model underestimates the balance, so tokens may be left.
        let is_sure = model.data_lost_at.is_empty();
        let answer = world.regions[other].check(&target.policy, &target.value, cost).await;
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
