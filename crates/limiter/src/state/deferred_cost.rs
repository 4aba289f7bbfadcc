//! A cost that the store has yet to be charged.

use super::counter::Counter;
use super::plan_debts::ChargedPlan;
use crate::policy::active::ActivePolicy;
use quorate_quota::amount::{Micros, Rate, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::estimates::EstimateLabel;
use quorate_quota::matching::MatchedCharge;

/// The memory of a cost without its label, with its place in the backlog.
const COST_BYTES: usize = 320;

#[derive(Clone, Debug)]
pub struct DeferredCost {
    /// What the request had matched. Its bucket has no window.
    pub charge: MatchedCharge,
    /// The bucket in the store. `None` if only the usage changes.
    pub bucket: Option<BucketId>,
    pub counter: Option<Box<Counter>>,
    pub scale: Scale,
    /// How the limit refills. `None` for a fixed-window quota.
    pub refill: Option<LimitRefill>,
    /// Set for an entry that charges nothing. It records what other entries charge a plan with `then`, so
    /// that credit can take over any excess.
    pub plan: Option<Box<ChargedPlan>>,
}

/// How a limit refills, which reduces a deferred cost as time passes.
#[derive(Clone, Copy, Debug)]
pub struct LimitRefill {
    pub rate: Rate,
    pub cap: Tokens,
    /// The time from which the limit refills, on the daemon's clock.
    pub since: Micros,
}

impl LimitRefill {
    /// The refill of the policy's whole limit. A window's bucket has no rate.
    pub fn of(policy: &ActivePolicy, now: Micros) -> Self {
        let (rate, cap) = policy.bound().unwrap_or_default();
        let rate = match policy.count.map(|(_, span)| span).or(policy.policy.slides_over()) {
            Some(span) => Rate(cap.0).mul_div(Micros::seconds(1).0, span.0),
            None if policy.period.is_some() => Rate::ZERO,
            None => rate,
        };
        Self { rate, cap, since: now }
    }

    /// The part of the `spent` tokens that the refill has not made up for by `now`.
    pub fn leaves(self, spent: Tokens, now: Micros) -> Tokens {
        (spent.min(self.cap) - self.rate.during((now - self.since).or_zero())).or_zero()
    }
}

impl DeferredCost {
    /// The bucket or count that this cost goes to. Costs with the same key can be summed.
    pub fn key(&self) -> BucketId {
        let own = self.bucket.or(self.counter.as_ref().map(|counter| counter.bucket));
        own.or_else(|| self.plan.as_ref().map(|plan| plan.id())).unwrap_or(self.charge.bucket)
    }

    pub fn refills(&self) -> bool {
        self.refill.is_some()
    }

    pub fn is_of_estimate(&self) -> bool {
        self.counter.as_ref().is_some_and(|counter| counter.is_of_estimate())
    }

    /// Whether this cost tells the pool an open estimate's true cost, in place of the other costs of its
    /// settlement.
    pub fn is_for_pool(&self) -> bool {
        let label = self.counter.as_ref().and_then(|counter| EstimateLabel::decode(&counter.label));
        matches!(label, Some(EstimateLabel::CostReported(..)))
    }

    pub fn is_zero(&self) -> bool {
        self.charge.cost == Tokens::ZERO
    }

    pub fn bytes(&self) -> usize {
        let label = self.counter.as_ref().map_or(0, |counter| counter.label.len());
        COST_BYTES + label + self.plan.as_ref().map_or(0, |plan| plan.bytes())
    }

    pub fn add(&mut self, later: &Self, now: Micros) {
        self.charge = MatchedCharge { cost: self.owed(now) + later.charge.cost, ..later.charge };
        self.refill = later.refill;
        self.plan.iter_mut().zip(&later.plan).for_each(|(plan, later)| plan.join(later));
    }

    /// The part of the cost that the limit's refill has not offset by `now`.
    pub fn owed(&self, now: Micros) -> Tokens {
        match self.refill {
            Some(refill) if self.charge.cost.is_positive() => refill.leaves(self.charge.cost, now),
            _ => self.charge.cost,
        }
    }
}
