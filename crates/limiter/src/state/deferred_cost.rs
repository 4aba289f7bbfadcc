//! A cost that was admitted while the store was down, and must be charged to it later.
//!
//! The *store* is the region's Redis, or its in-memory substitute. *Usage* is the count of tokens for
//! billing, which the store keeps beside the bucket and reports to the Raft log. A *plan* is the quotas whose
//! `then` names one prepaid credit, which pays once they are used up.

use super::counter::Counter;
use super::plan_debts::ChargedPlan;
use crate::policy::active::ActivePolicy;
use quorate_quota::amount::{Micros, Rate, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::estimates::EstimateLabel;
use quorate_quota::matching::MatchedCharge;

/// The memory that one deferred cost takes in the queue, not counting its usage label.
const COST_BYTES: usize = 320;

/// A cost on one bucket or usage count that the store has yet to be charged.
#[derive(Clone, Debug)]
pub struct DeferredCost {
    /// The limit, bucket and cost that the request matched. The bucket's id is the one without a window.
    pub charge: MatchedCharge,
    /// The bucket in the store. `None` if only the usage changes.
    pub bucket: Option<BucketId>,
    pub counter: Option<Box<Counter>>,
    pub scale: Scale,
    /// How the limit refills. `None` for a fixed-window quota.
    pub refill: Option<LimitRefill>,
    /// Set for an entry that charges nothing itself. It records what other entries charge a plan's quotas, so
    /// that credit can later pay any excess.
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
    /// The refill rate and capacity of the policy's whole limit. The rate is zero for a fixed-window quota.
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

    pub fn counts_open_estimate(&self) -> bool {
        self.counter.as_ref().is_some_and(|counter| counter.counts_open_estimate())
    }

    /// Whether this entry tells the pool the actual cost of an open estimate. It is sent instead of the
    /// settlement's other costs if the store has lost the receipt.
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

    /// Adds a `later` cost with the same key to this one, after deducting the refill up to `now`.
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
