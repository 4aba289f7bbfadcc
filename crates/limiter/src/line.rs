//! A *line* is the part of a request that concerns one limit. It holds the charge, the *terms* on which the
//! store is asked for it, and the store's answer.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *reserve* is the part of a limit that
//! a region may spend without a lease. The *overdraft* is the extra tokens that `approximate` mode lets a
//! region spend before it has leased them. A *slot* is the place that one admitted token occupies in a
//! sliding window. A *permit* is one slot of a concurrency limit.

use super::charge::{ChargeKind, ChargeRule, LineCharge};
use super::fair_share::{FairShare, Paused, RequestFloor, SharingState};
use super::state::demand::BucketDemand;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{EXACT_MAX, Overdraw};
use quorate_quota::counted::{COUNT_MAX, CountAction};
use quorate_store::ChargeOutcome;
use std::ops::Deref;
use std::sync::Arc;

/// One limit's part of an [`Order`](super::order::Order). It dereferences to its [`LineCharge`].
#[derive(Clone)]
pub struct Line<'a> {
    charge: LineCharge<'a>,
    pub terms: TakeTerms,
    /// The tokens that must stay in the store to cover other regions' debts.
    pub owed: Tokens,
    /// The tokens in the pool that can pay any debt that an unconditional charge leaves in the store.
    pub in_pool: Tokens,
    /// The usage that the store counted before it lost its data, and that a refund may still take back.
    pub lost_usage: i64,
    /// After a data loss: the amount by which a refund exceeds the bucket's usage. It would fit only because
    /// the lost reserve counts as spent, so it is not sent to the store.
    pub excess_refund: Tokens,
    /// The record through which the bucket's demand reaches the task that asks for leases. `None` if the
    /// bucket is not tracked.
    pub demand: Option<Arc<BucketDemand>>,
    pub waited: Waited,
    /// The line's sharing state, if its bucket is paused, or has `yield` or `fair_by`.
    pub sharing_state: Option<Box<SharingState>>,
    stored: Option<StoreAnswer>,
    /// Whether the store has taken an unconditional cost, so that a further attempt takes nothing.
    is_paid: bool,
}

/// The terms on which the store is asked for a charge: which tokens it may use, and whether it must fit.
/// Every exception to the usual rules is a change of terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TakeTerms {
    pub source: TokenSource,
    /// Set if the request may pass although this charge does not fit. The value is the reason.
    pub waiver: Option<Fallback>,
}

/// Where a charge finds its tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TokenSource {
    /// In the region's bucket, without using its overdraft.
    #[default]
    Own,
    /// In the region's bucket, and in this much of its overdraft.
    Overdraft(Overdraw),
    /// In the region's bucket, which may go into debt by `up_to`. A negative amount means that the bucket
    /// must keep enough to cover the pool's debt.
    Owing { up_to: Tokens, why: Fallback },
    /// In a second bucket in the store that has the whole limit, while the region decides a token bucket
    /// without the pool. Permits stay in their usual bucket, which then allows the whole limit.
    LocalBucket,
}

/// The exception under which a charge gets relaxed terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// The charge only asks whether the tenant is in debt, and the pool's tokens may cover a debt of the
    /// region.
    Pool,
    /// The region decides without the pool, under `on_partition: local`.
    Alone,
    /// The store is recovering from an outage, under `allow_and_count`.
    Recovery,
    /// A shadow policy does not wait for the lease that would have come.
    Shadow,
    /// A shadow policy would have got no lease, but the request is billed, so its cost must come off the
    /// balance.
    Billing,
    /// Another of the request's limits with `quota_mode` has room.
    Gateway,
}

/// What became of the wait for a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Waited {
    #[default]
    Not,
    /// The request could not wait long enough for the pool's answer.
    TooBriefly,
    /// The pool has answered, but has granted too few tokens.
    InVain,
    /// The tenant's other requests took the leased tokens, or already wait for all that can be leased.
    Outbid,
}

/// The store's answer to one charge, in the same form for every kind of limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreAnswer {
    /// Whether this charge fitted, regardless of the request's other charges.
    pub fits: bool,
    /// The tokens in the store's bucket after the call.
    pub level: Tokens,
    /// The bucket's refill rate, including its lease. `cap` is its capacity, also including the lease.
    pub rate: Rate,
    pub cap: Tokens,
    /// The part of a refund that was dropped because the bucket was full.
    pub overflow: Tokens,
    /// The part of an unconditional charge that was forgiven, because it exceeded the largest debt allowed.
    pub written_off: Tokens,
    /// If the charge did not fit: the unspent tokens that were lost with the store's data. See
    /// [`TakenCharge::withheld`](quorate_store::TakenCharge::withheld).
    pub withheld: Tokens,
    /// For sliding and concurrency limits: the time until the next slot or permit becomes free, or zero.
    pub next_free: Micros,
    /// For a sliding or concurrency limit that denied: the time until the cost fits, if that needs no further
    /// lease.
    pub until_fits: Option<Micros>,
    /// For a sliding limit that needs a further lease: the time until all its occupied slots are free.
    pub until_empty: Option<Micros>,
    /// The permits in use.
    pub in_use: Tokens,
    /// How long acquired permits last.
    pub lifetime: Micros,
}

impl TakeTerms {
    /// Terms that let the bucket go into debt by `up_to`.
    pub fn owing(up_to: Tokens, why: Fallback) -> Self {
        Self { source: TokenSource::Owing { up_to, why }, waiver: None }
    }

    /// Whether the region decides without the pool.
    pub fn is_alone(self) -> bool {
        matches!(self.source, TokenSource::LocalBucket | TokenSource::Owing { why: Fallback::Alone, .. })
    }

    /// Whether this `fallback` has set the terms.
    pub fn has(self, fallback: Fallback) -> bool {
        self.waiver == Some(fallback)
            || matches!(self.source, TokenSource::Owing { why, .. } if why == fallback)
    }
}

impl<'a> Deref for Line<'a> {
    type Target = LineCharge<'a>;

    fn deref(&self) -> &LineCharge<'a> {
        &self.charge
    }
}

impl<'a> Line<'a> {
    pub fn new(charge: LineCharge<'a>) -> Self {
        let (terms, owed, in_pool, demand, waited, sharing_state, stored, is_paid) = Default::default();
        let (lost_usage, excess_refund) = Default::default();
        Self {
            charge,
            terms,
            owed,
            in_pool,
            lost_usage,
            excess_refund,
            demand,
            waited,
            sharing_state,
            stored,
            is_paid,
        }
    }

    /// A copy of this line with another `charge`.
    pub fn with(&self, charge: LineCharge<'a>) -> Self {
        Self { charge, demand: self.demand.clone(), sharing_state: self.sharing_state.clone(), ..*self }
    }

    /// A copy of this line without its cost, which only reads the bucket.
    pub fn as_reading(&self) -> Self {
        let mut charge = self.charge.clone();
        (charge.matched.cost, charge.action) = (Tokens::ZERO, CountAction::Count);
        self.with(charge)
    }

    /// The store's last answer. `None` if it was not asked, or has failed and no local bucket serves.
    pub fn stored(&self) -> Option<&StoreAnswer> {
        self.stored.as_ref()
    }

    /// Records the store's answer, and marks an unconditional cost as taken.
    pub fn note(&mut self, outcome: Option<&ChargeOutcome>) {
        self.note_reading(outcome);
        self.is_paid |= self.stored.is_some() && self.rule != ChargeRule::Fitting;
    }

    /// Marks an unconditional cost as taken, for a line that gets no answer of its own from the store.
    pub fn note_paid(&mut self) {
        self.is_paid |= self.rule != ChargeRule::Fitting;
    }

    /// A copy of this line, as if the store had given this answer.
    pub fn with_answer(&self, stored: StoreAnswer) -> Self {
        Self { stored: Some(stored), ..self.clone() }
    }

    /// Like [`Self::note`], but leaves an unconditional cost marked as unpaid.
    pub fn note_reading(&mut self, outcome: Option<&ChargeOutcome>) {
        self.stored = outcome.map(|outcome| self.read(outcome));
    }

    fn read(&self, outcome: &ChargeOutcome) -> StoreAnswer {
        let mut stored = match *outcome {
            ChargeOutcome::Bucket(got) => StoreAnswer {
                fits: got.fits,
                level: got.stored_level(),
                withheld: got.withheld,
                rate: got.rate,
                cap: got.cap,
                overflow: got.level - got.stored_level() + got.slots.not_refunded,
                next_free: got.slots.next_free,
                until_fits: Some(got.slots.until_fits).filter(|time| time.is_positive()),
                until_empty: Some(got.slots.until_empty).filter(|time| time.is_positive()),
                ..StoreAnswer::default()
            },
            // The limit that the store was given included the debt that the line may make, so subtract that
            // debt again.
            ChargeOutcome::Count(got) => StoreAnswer {
                fits: got.fits,
                level: Tokens::whole(got.remaining.saturating_add(self.must_leave().floor().min(0))),
                next_free: got.reset,
                until_fits: got.wait,
                in_use: Tokens::whole(got.used),
                lifetime: got.lifetime,
                overflow: Tokens::whole(got.not_refunded),
                ..StoreAnswer::default()
            },
        };
        stored.fits |= self.cost_of_retry().is_some();
        if let Some(debt_max) = self.debt_max() {
            stored.written_off = (-debt_max - stored.level).or_zero().min(self.cost_to_take().or_zero());
            stored.level += stored.written_off;
        }
        stored
    }

    /// Whether the charge fitted. For a report: whether a check would pass afterwards.
    pub fn fits(&self) -> bool {
        self.stored.as_ref().is_none_or(|stored| match self.rule {
            ChargeRule::Reported if !self.is_permits() => {
                stored.level >= self.must_leave() + self.zero_cost_tokens_needed()
            }
            _ => stored.fits,
        })
    }

    /// Whether the caller is told that the charge fitted.
    pub fn passes(&self) -> bool {
        match self.terms.waiver {
            Some(Fallback::Recovery | Fallback::Shadow) => true,
            _ => self.fits() && !self.terms.has(Fallback::Billing) || self.is_idle(),
        }
    }

    /// Whether this line denies the request.
    pub fn denies(&self) -> bool {
        !self.fits() && self.is_enforced()
    }

    /// Whether the request is denied if this line does not fit.
    pub fn is_enforced(&self) -> bool {
        !self.policy.policy.shadow
            && self.rule != ChargeRule::Reported
            && self.terms.waiver.is_none()
            && !self.is_idle()
    }

    /// Whether the line charges a bucket that gets leases from the pool.
    pub fn is_pooled(&self) -> bool {
        self.policy.pooled && self.is_limited() && self.terms.source != TokenSource::LocalBucket
    }

    /// Whether the cost must be charged even if it does not fit, and the store has not taken it yet.
    pub fn charges_always(&self) -> bool {
        self.rule != ChargeRule::Fitting && !self.is_paid
    }

    /// The cost that the store has yet to take.
    pub fn cost_to_take(&self) -> Tokens {
        match self.rule {
            ChargeRule::Fitting => self.cost(),
            _ if self.is_paid => Tokens::ZERO,
            _ => self.cost().min(Tokens(EXACT_MAX)),
        }
    }

    /// The cost that the store has yet to take, without the [excess of a refund](Self::excess_refund).
    pub fn cost_for_bucket(&self) -> Tokens {
        let cost = self.cost_to_take();
        if cost < Tokens::ZERO { cost + self.excess_refund } else { cost }
    }

    /// The part of the stored level that is overdraft, and so not the region's own tokens.
    pub fn overdraft(&self) -> Tokens {
        let has_any = self.has_bucket() && self.terms.source != TokenSource::LocalBucket;
        if has_any { self.share().overdraft } else { Tokens::ZERO }
    }

    /// The level that must remain in the store's bucket after the charge. This ignores any [`Overdraw`], and
    /// the tokens to leave for other classes and tenants.
    pub fn must_leave(&self) -> Tokens {
        match self.terms.source {
            TokenSource::Owing { up_to, .. } if up_to != Tokens::ZERO => self.overdraft() - up_to,
            _ => self.overdraft() + self.owed,
        }
    }

    pub fn fair_share(&self) -> Option<&FairShare> {
        if let SharingState::Active(fair_share) = self.sharing_state.as_deref()? {
            Some(fair_share)
        } else {
            None
        }
    }

    pub fn fair_share_mut(&mut self) -> Option<&mut FairShare> {
        if let SharingState::Active(fair_share) = self.sharing_state.as_deref_mut()? {
            Some(fair_share)
        } else {
            None
        }
    }

    pub fn paused(&self) -> Option<Paused> {
        if let SharingState::Paused(pause) = self.sharing_state.as_deref()? { Some(*pause) } else { None }
    }

    /// On a paused sliding limit: the cost of the caller's retry. Only the store knows when that cost will
    /// fit. So the store is sent a zero-cost charge that must leave this many tokens.
    pub fn cost_of_retry(&self) -> Option<Tokens> {
        let (pause, is_counted) =
            (self.paused()?, matches!(self.kind, ChargeKind::Slots | ChargeKind::Count(..)));
        let is_dropped =
            self.cost() == Tokens::ZERO && pause.cost.is_positive() && pause.cost <= self.bound();
        (is_counted && is_dropped && !self.is_permits()).then_some(pause.cost)
    }

    /// The tokens that the charge must leave for other priority classes and tenants, under `yield` or
    /// `fair_by`.
    pub fn kept_back(&self) -> Option<&RequestFloor> {
        self.fair_share()?.kept_back.as_ref()
    }

    /// The tokens that the charge must leave in the region's store for other classes and tenants, going by
    /// the store's last answer.
    pub fn kept_in_store(&self) -> Tokens {
        let in_store =
            |kept: &RequestFloor| kept.in_store(self.stored.map_or(Tokens::ZERO, |stored| stored.cap));
        self.kept_back().map_or(Tokens::ZERO, in_store)
    }

    /// The largest debt that an unconditional charge may leave. `None` unless the store has yet to take such
    /// a charge.
    pub fn debt_max(&self) -> Option<Tokens> {
        if !self.charges_always() {
            return None;
        }
        match self.kind {
            ChargeKind::TokenBucket if self.policy.pooled => {
                Some((self.size() + self.in_pool.or_zero() - self.overdraft()).or_zero())
            }
            ChargeKind::TokenBucket => Some(self.bound()),
            // The debt ends with the window, so none of it need be forgiven.
            ChargeKind::Quota(_) | ChargeKind::Slots => Some(Tokens(EXACT_MAX)),
            ChargeKind::Count(..) if !self.is_permits() => {
                let limit = self.policy.share.burst.floor();
                Some(Tokens::whole(limit.min(COUNT_MAX.saturating_sub(limit)).max(0)))
            }
            ChargeKind::Count(..) | ChargeKind::Unlimited | ChargeKind::Refused(_) => None,
        }
    }

    /// Whether other regions have more debt on this bucket than the pool and their overdrafts cover.
    pub fn has_remote_debt(&self) -> bool {
        self.owed.is_positive()
    }

    /// The most that the region could hold now: a full reserve plus the whole pool. For a quota it is the
    /// whole limit, since the other regions return their reserves too.
    pub fn max_level(&self) -> Tokens {
        let with_pool = self.shape().cap + self.policy.pool_capacity;
        if self.window().is_some() && self.policy.pooled { with_pool.max(self.ceiling()) } else { with_pool }
    }

    /// Whether any lease could make this line fit. A sliding limit cannot add its overdraft to a lease, since
    /// the lease must cover the whole cost.
    pub fn may_lease(&self) -> bool {
        let unusable_overdraft = if self.slides() { self.share().overdraft } else { Tokens::ZERO };
        self.cost_to_judge() <= (self.max_level() - unusable_overdraft).min(self.ceiling())
            && !self.has_remote_debt()
    }

    /// Whether the cost exceeds the whole limit, and neither credit nor `quota_mode` can let it pass.
    pub fn can_never_pass(&self) -> bool {
        self.denies() && self.cost() > self.size() && self.portion.is_none() && self.gateway_rule().is_none()
    }

    /// Whether the line has waited for a lease, and the pool's answer has brought it too little.
    pub fn was_refused(&self) -> bool {
        matches!(self.waited, Waited::InVain | Waited::Outbid)
    }

    /// Whether the policy lets this line wait for a lease.
    pub fn may_wait(&self) -> bool {
        self.policy.wait().is_positive()
            && self.demand.is_some()
            && self.may_lease()
            && !self.terms.is_alone()
    }
}
