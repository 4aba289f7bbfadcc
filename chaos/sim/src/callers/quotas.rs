//! Callers of the quota: spikes, excess demand, reported usage and refunds.

use crate::machine::sleep;
use crate::phase::Phase;
use crate::policies::quotas;
use crate::rng::SimRng;
use crate::world::World;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::{Limit, Period};
use std::sync::Arc;

/// How a region's callers behave for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Idle,
    /// Send many requests at once, then pause for seconds.
    Spikes,
    /// Request twice the quota in each window.
    Greedy,
    /// Check that quota is left, and report the usage afterwards.
    Reporting,
}

impl Style {
    fn random(rng: &SimRng) -> Self {
        rng.pick(&[Self::Idle, Self::Spikes, Self::Greedy, Self::Greedy, Self::Reporting])
    }
}

/// Sends one region's quota requests during the fault phase.
pub async fn run_quota_callers(world: Arc<World>, region: usize) {
    let is_quota = |index: &usize| world.targets[*index].policy == quotas::NAME;
    let targets: Vec<usize> = (0..world.targets.len()).filter(is_quota).collect();
    let mut style = Style::random(&world.rng);
    while world.phase() != Phase::Over {
        if world.phase() != Phase::Faults || !world.regions[region].is_member() {
            sleep(Micros::millis(500)).await;
            continue;
        }
        if world.rng.percent(3) {
            style = Style::random(&world.rng);
        }
        let index = world.rng.pick(&targets);
        let (quota, length) = quota_and_length(&world);
        // About forty requests exhaust a window.
        let cost = Tokens::whole(quota.mul_div(1, 40).floor().max(1));
        let gap = match style {
            Style::Idle => Micros::seconds(1),
            Style::Spikes => {
                for _ in 0..world.rng.int(3, 50) {
                    use_one(&world, region, index, cost);
                }
                world.rng.time(Micros::millis(300), Micros::seconds(6))
            }
            Style::Greedy => {
                use_one(&world, region, index, cost);
                world.rng.time(Micros::ZERO, length.mul_div(1, 40))
            }
            Style::Reporting => {
                report_one(&world, region, index, Tokens(cost.0 * world.rng.int(1, 12)));
                world.rng.time(Micros::ZERO, length.mul_div(1, 10))
            }
        };
        sleep(gap.max(Micros::millis(5))).await;
    }
}

fn quota_and_length(world: &World) -> (Tokens, Micros) {
    let policies = world.committed_policies();
    match policies.iter().find(|policy| &*policy.name == quotas::NAME).map(|policy| &policy.limit) {
        Some(Limit::Quota(quota)) => {
            let Period::Length { seconds } = quota.per else { return Default::default() };
            (quota.tokens(), Micros::seconds(seconds.into()))
        }
        _ => (Tokens::ZERO, Micros::seconds(10)),
    }
}

/// Sends one request, and sometimes refunds it later.
fn use_one(world: &Arc<World>, region: usize, index: usize, cost: Tokens) {
    let world = Arc::clone(world);
    tokio::spawn(async move {
        let (daemon, target) = (&world.regions[region], &world.targets[index]);
        let answer = daemon.check(&target.policy, &target.value, cost).await;
        if answer.is_some_and(|verdict| verdict.allowed) && world.rng.percent(8) {
            sleep(world.rng.time(Micros::ZERO, Micros::seconds(2))).await;
            let _ = daemon.check(&target.policy, &target.value, -cost).await;
        }
    });
}

/// Sends a zero-cost request, which passes unless there is debt, and then reports `cost`.
fn report_one(world: &Arc<World>, region: usize, index: usize, cost: Tokens) {
    let world = Arc::clone(world);
    tokio::spawn(async move {
        let (daemon, target) = (&world.regions[region], &world.targets[index]);
        let answer = daemon.check(&target.policy, &target.value, Tokens::ZERO).await;
        if answer.is_some_and(|verdict| verdict.allowed) {
            sleep(world.rng.time(Micros::ZERO, Micros::millis(500))).await;
            daemon.report(&target.policy, &target.value, cost).await;
        }
    });
}
