//! Callers of `split` limits. Each region has its share, whatever happens to the others.

use super::model::{Model, division_of, window_start};
use super::requests::{REFUND_PERCENT, hold_permits_once, pick_target, refund, spike};
use crate::sim::policies::everyday::VALUES;
use crate::sim::policies::permits;
use crate::sim::violation::Violation;
use crate::sim::world::World;
use quorate::quota::amount::{Micros, Rate, Tokens};
use quorate::quota::limit::{Algorithm, Limit, Period, Quota};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What each region has and has spent.
#[derive(Debug, Default)]
pub struct Shares {
    /// By policy and region: the rate, and the smallest and largest share ever in force.
    limits: BTreeMap<(usize, usize), (Rate, Tokens, Tokens)>,
    /// By target and region: when spikes ended, and their cost net of refunds.
    spends: BTreeMap<(usize, usize), Vec<(Micros, Tokens)>>,
    /// The refunds alone.
    refunds: BTreeMap<(usize, usize), Vec<(Micros, Tokens)>>,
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
        let mut spent = match spike(world, model, region, &[at], left).await {
            Ok(spent) => spent,
            Err(violation) => return Some(violation),
        };
        // A sliding window refunds only within its current window, which the model does not know.
        if world.rng.percent(REFUND_PERCENT) && !is_sliding_window(&limit_of(world, at)) {
            let refunded = refund(world, model, region, at, spent).await;
            self.refunds.entry((at, region)).or_default().push((world.time.now(), refunded));
            spent -= refunded;
        }
        self.spends.entry((at, region)).or_default().push((world.time.now(), spent));
        None
    }

    /// A lower bound on what is left of a region's share; `None` if nothing is certain.
    fn left(&self, world: &World, model: &Model, region: usize, at: usize) -> Option<Tokens> {
        let (now, &(rate, share, share_max)) = (world.time.now(), self.limits.get(&(at / VALUES, region))?);
        let losses = model.data_lost_at.get(&region).map_or(&[][..], Vec::as_slice);
        let spends = self.spends.get(&(at, region)).map_or(&[][..], Vec::as_slice);
        let spent_since = |start: Micros| -> Tokens {
            spends.iter().filter(|(at, _)| *at >= start).map(|(_, cost)| *cost).sum()
        };
        // Spends and data losses count for one `span`.
        let trailing = |span: Micros| {
            let start = now - span.percent(105);
            losses.iter().all(|at| *at < start).then(|| share - spent_since(start))
        };
        match limit_of(world, at) {
            // After a change, buckets that are not full yet pause until the worst of them has caught up.
            Limit::TokenBucket(_) if share != share_max && !losses.is_empty() => None,
            Limit::TokenBucket(_) => {
                // The bucket was last full before some spend, or empty after a loss.
                let starts = spends.iter().map(|(at, _)| (*at, share));
                let starts = starts.chain(losses.iter().map(|at| (*at, Tokens::ZERO)));
                let refill = |start: Micros| rate.percent(97).during((now - start).or_zero());
                Some(starts.map(|(at, level)| level + refill(at) - spent_since(at)).fold(share, Tokens::min))
            }
            Limit::Quota(Quota { algorithm: Algorithm::FixedWindow, .. }) => {
                let start = window_start(world, &world.targets[at])? - world.wall_start?;
                let lost: Tokens =
                    losses.iter().filter(|at| **at >= start).map(|_| share_max.percent(1)).sum();
                // Accounts do not record refunds, so a later loss undoes them.
                let undone = start..losses.last().copied().unwrap_or(start);
                let refunds = self.refunds.get(&(at, region)).into_iter().flatten();
                let refunds: Tokens =
                    refunds.filter(|(at, _)| undone.contains(at)).map(|(_, tokens)| *tokens).sum();
                Some(share - spent_since(start) - lost - refunds)
            }
            limit @ Limit::Quota(Quota { per: Period::Length { seconds }, .. }) => {
                let windows = if is_sliding_window(&limit) { 2 } else { 1 };
                trailing(Micros::seconds(i64::from(seconds) * windows))
            }
            Limit::Concurrent(concurrent) => trailing(concurrent.ttl),
            _ => None,
        }
    }
}

fn limit_of(world: &World, at: usize) -> Limit {
    world.committed_policies().swap_remove(at / VALUES).limit
}

fn is_sliding_window(limit: &Limit) -> bool {
    matches!(limit, Limit::Quota(quota) if quota.algorithm == Algorithm::SlidingWindow)
}
