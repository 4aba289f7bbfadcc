//! Callers of `split` limits. Each region has its share, whatever happens to the others.

use super::model::{Model, division_of, window_start};
use super::requests::{REFUND_PERCENT, hold_permits_once, pick_target, refund, spike};
use crate::policies::everyday::VALUES;
use crate::policies::permits;
use crate::violation::Violation;
use crate::world::World;
use quorate_checks::reference::Reference;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What each region has and has spent.
#[derive(Debug, Default)]
pub struct Shares {
    /// By policy and region: the rate, and the smallest and largest share ever in force.
    limits: BTreeMap<(usize, usize), (Rate, Tokens, Tokens)>,
    /// By target and region.
    spikes: BTreeMap<(usize, usize), Vec<Spike>>,
}

#[derive(Clone, Copy, Debug)]
struct Spike {
    ended: Micros,
    spent: Tokens,
    /// The part of that which was refunded at once.
    refunded: Tokens,
}

impl Shares {
    /// Notes the shares of the committed policies.
    pub fn read_limits(&mut self, world: &World) {
        for (policy, target) in world.targets.iter().step_by(VALUES).enumerate() {
            let Some(division) = division_of(world, target) else { continue };
            for (region, share) in division.shares.iter().enumerate() {
                let (_, least, most) =
                    self.limits.entry((policy, region)).or_insert((share.rate, share.burst, share.burst));
                (*least, *most) = (share.burst.min(*least), share.burst.max(*most));
            }
        }
    }

    /// Picks a bucket and a region, and requests some or all of what is left there.
    pub async fn send_requests(&mut self, world: &Arc<World>, model: &mut Model) -> Option<Violation> {
        let (at, region) = (pick_target(world), world.rng.index(world.regions.len()));
        let left = self.left(world, model, region, at)?.floor();
        if left < 1 {
            return None;
        }
        if world.targets[at].policy == permits::NAME {
            return hold_permits_once(world, model, region, at, left).await;
        }
        let spent = match spike(world, model, region, &[at], left).await {
            Ok(spent) => spent,
            Err(violation) => return Some(violation),
        };
        // A sliding window refunds only within its current window, which the model does not know.
        let refunds = world.rng.percent(REFUND_PERCENT) && !is_sliding_window(&limit_of(world, at));
        let refunded = if refunds { refund(world, model, region, at, spent).await } else { Tokens::ZERO };
        self.spikes.entry((at, region)).or_default().push(Spike { ended: world.time.now(), spent, refunded });
        None
    }

    /// A lower bound on what is left of a region's share; `None` if nothing is certain.
    fn left(&self, world: &World, model: &Model, region: usize, at: usize) -> Option<Tokens> {
        let (now, &(rate, share, share_max)) = (world.time.now(), self.limits.get(&(at / VALUES, region))?);
        let losses = model.data_lost_at.get(&region).map_or(&[][..], Vec::as_slice);
        let spikes = self.spikes.get(&(at, region)).map_or(&[][..], Vec::as_slice);
        let mut ideal = Reference::new(share, Rate::ZERO);
        let span = match limit_of(world, at) {
            // After a change, buckets that are not full yet pause until the worst of them has caught up.
            Limit::TokenBucket(_) if share != share_max && !losses.is_empty() => return None,
            Limit::TokenBucket(_) => {
                ideal.rate = rate.percent(97);
                None
            }
            Limit::Quota(Quota { algorithm: Algorithm::FixedWindow, .. }) => {
                let start = window_start(world, &world.targets[at])? - world.wall_start?;
                let losses = Vec::from_iter(losses.iter().filter(|at| **at >= start));
                losses.iter().for_each(|_| ideal.charge(share_max.percent(1), None));
                for spike in spikes.iter().filter(|spike| spike.ended >= start) {
                    // Accounts do not record refunds, so a later loss undoes them.
                    let is_undone = losses.iter().any(|at| **at > spike.ended);
                    ideal.charge(if is_undone { spike.spent } else { spike.spent - spike.refunded }, None);
                }
                return Some(ideal.left());
            }
            limit @ Limit::Quota(Quota { per: Period::Length { seconds }, .. }) => {
                Some(Micros::seconds(i64::from(seconds) * if is_sliding_window(&limit) { 2 } else { 1 }))
            }
            Limit::Concurrent(concurrent) => Some(concurrent.ttl),
            _ => return None,
        };
        // A loss counts as spending all that is left.
        let costs = spikes.iter().map(|spike| (spike.ended, Some(spike.spent - spike.refunded)));
        let mut events = Vec::from_iter(costs.chain(losses.iter().map(|at| (*at, None))));
        events.sort();
        for (at, cost) in events {
            let until = span.map(|span| at + span.percent(105));
            match (ideal.advance(at), cost) {
                (ideal, Some(cost)) => ideal.charge(cost, until),
                (ideal, None) => ideal.set_left(Tokens::ZERO, until),
            }
        }
        Some(ideal.advance(now).left())
    }
}

fn limit_of(world: &World, at: usize) -> Limit {
    world.committed_policies().swap_remove(at / VALUES).limit
}

fn is_sliding_window(limit: &Limit) -> bool {
    matches!(limit, Limit::Quota(quota) if quota.algorithm == Algorithm::SlidingWindow)
}
