//! A cost that the store has yet to be charged.

use crate::limiter::active::ActivePolicies;
use crate::limiter::charge::{PendingCharge, Usage};
use crate::limiter::matching;
use crate::limiter::shared::Core;
use crate::limiter::usage::Counter;
use crate::quota::amount::{Micros, Rate, Scale, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::matching::{Matched, MatchedCharge};

/// The memory of a cost without its label, with its place in the backlog.
const COST_BYTES: usize = 320;

#[derive(Clone, Debug)]
pub(super) struct DeferredCost {
    /// Its bucket has no window.
    charge: MatchedCharge,
    /// The bucket in the store. `None` if only the usage changes.
    bucket: Option<BucketId>,
    counter: Option<Box<Counter>>,
    scale: Scale,
    /// Set unless the limit is a fixed-window quota.
    refill: Option<Refill>,
}

/// How a limit makes up for a cost as time passes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refill {
    pub(super) rate: Rate,
    pub(super) cap: Tokens,
    /// On the daemon's clock.
    pub(super) since: Micros,
}

impl Refill {
    /// That of the whole limit. A window's bucket has no rate.
    pub(super) fn of(pending: &PendingCharge<'_>, now: Micros) -> Self {
        let (rate, cap) = pending.policy.bound().unwrap_or_default();
        let rate = match pending.count.map(|(_, span)| span).or(pending.policy.policy.slides_over()) {
            Some(span) => Rate(cap.0).mul_div(Micros::seconds(1).0, span.0),
            None if pending.policy.period.is_some() => Rate::ZERO,
            None => rate,
        };
        Self { rate, cap, since: now }
    }

    /// What a bucket still lacks at `now` of tokens that were `spent`.
    pub(super) fn leaves(self, spent: Tokens, now: Micros) -> Tokens {
        (spent.min(self.cap) - self.rate.during((now - self.since).or_zero())).or_zero()
    }
}

impl DeferredCost {
    pub(super) fn of(pending: &PendingCharge<'_>, now: Micros) -> Self {
        Self {
            charge: MatchedCharge { bucket: pending.name, cost: pending.cost_to_take(), ..pending.charge },
            bucket: pending.is_limited().then(|| pending.bucket()),
            counter: pending.counter.clone(),
            scale: pending.scale(),
            refill: pending.policy.period.is_none().then(|| Refill::of(pending, now)),
        }
    }

    /// Costs with the same key can be summed.
    pub(super) fn key(&self) -> BucketId {
        self.bucket.unwrap_or(self.charge.bucket)
    }

    pub(super) fn refills(&self) -> bool {
        self.refill.is_some()
    }

    pub(super) fn is_zero(&self) -> bool {
        self.charge.cost == Tokens::ZERO
    }

    pub(super) fn keep_refund_out_of_usage(&mut self) {
        if self.charge.cost < Tokens::ZERO {
            self.counter = None;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        COST_BYTES + self.counter.as_ref().map_or(0, |counter| counter.label_bytes())
    }

    pub(super) fn add(&mut self, later: &Self, now: Micros) {
        self.charge = MatchedCharge { cost: self.owed(now) + later.charge.cost, ..later.charge };
        self.refill = later.refill;
    }

    fn owed(&self, now: Micros) -> Tokens {
        match self.refill {
            Some(refill) if self.charge.cost.is_positive() => refill.leaves(self.charge.cost, now),
            _ => self.charge.cost,
        }
    }

    /// The report of this cost under the `active` policies, unless its own is gone. `None` while cluster
    /// time is unknown.
    pub(super) fn as_report<'a>(
        &self,
        core: &Core,
        active: &'a ActivePolicies,
        now: Micros,
    ) -> Option<Vec<PendingCharge<'a>>> {
        let matched = Matched { charges: [self.charge].into_iter().collect(), ..Matched::default() };
        let mut charges = matching::resolve(active, &matched, core.time())?;
        for pending in &mut charges {
            pending.charge.cost = match self.owed(now) {
                owed if pending.scale() == self.scale => owed,
                owed => pending.scale().tokens(self.scale.count(owed)),
            };
            if self.bucket != Some(pending.bucket()) {
                // The window has ended, so only its usage changes.
                (pending.limit, pending.count) = (None, None);
            }
            pending.counter.clone_from(&self.counter);
            (pending.usage, pending.standing) = (Usage::Reported, core.pool().standing(pending));
        }
        Some(charges)
    }
}
