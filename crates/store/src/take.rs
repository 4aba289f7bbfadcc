//! A request as the store sees it (a [`Take`]), and the store's answer (a [`Taken`]).
//!
//! A request has one *charge* for each limit. An *unconditional* charge is taken even if the request is
//! denied. A *counted limit* is a sliding-window counter or log, or a concurrency limit (*permits*). A
//! bucket's *reserve* is the part of its limit that the region may spend without a lease. A *receipt* is the
//! store's record of a request's idempotency id.

use super::receipt::{ReceiptOutcome, ReceiptStep};
use super::usage::UsageCharge;
use quorate_quota::amount::{Micros, Rate, Scale, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, Bucket, BucketCharge, BucketId, ClockInterval, DebtRule, ReserveHistory, ReserveShape,
    SlotOutcome,
};
use quorate_quota::calendar::Window;
use quorate_quota::counted::{self, Allowance, CountAction, CountKind, CountOutcome};
use thin_vec::ThinVec;
use tokio::time::Instant;

/// The charges of one request. The store applies all of them or none.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Take {
    /// One for each limit that the request matched, in request order. At most
    /// [`CHARGES_MAX`](quorate_quota::matching::CHARGES_MAX).
    pub charges: Vec<Charge>,
    /// Details of the charges on `split` quotas, whose spending the region also records on disk (in
    /// accounts).
    pub accounts: AccountedCharges,
    /// On a replica daemon: the version (edition) of the policies that the charges follow. See
    /// [`ReplicaGate`](crate::link::ReplicaGate).
    pub edition: u64,
    /// The operation on the record of the request's idempotency id. The charges are taken only if it applies.
    pub receipt: Option<Box<ReceiptStep>>,
    /// The billable usage to count, atomically with the charges. A `ThinVec`, since a request's future has
    /// several copies.
    pub usage: ThinVec<UsageCharge>,
    /// For each token bucket that may have been idle through several changes of its limit: the reserves that
    /// applied in turn, so that it refills correctly. Nearly always empty.
    pub histories: ThinVec<(BucketId, ReserveHistory)>,
    /// Whether the charges are refunded if the store's answer comes after the caller got an error.
    pub if_late: LateAnswerRule,
}

/// What becomes of a request's charges if Redis turns out to have taken them after the caller got an error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum LateAnswerRule {
    /// The charges stay.
    #[default]
    Stands,
    /// The charges are refunded, except for unconditional ones.
    RefundFitting,
    RefundAll,
}

/// A token bucket that a request charges: its id, its reserve in this region, and its level if the store does
/// not hold it.
pub type ChargedBucket = (BucketId, ReserveShape, AbsentBucket);

/// A counted limit that a request charges: its bucket, its algorithm, and how much of it this region may use.
pub type ChargedCount = (BucketId, CountKind, Allowance);

impl Take {
    /// A request with these `charges`, and nothing else.
    #[must_use]
    pub fn of(charges: impl IntoIterator<Item = Charge>) -> Self {
        Self { charges: charges.into_iter().collect(), ..Self::default() }
    }

    /// The past reserves of this bucket, if the request carries them: see [`Self::histories`].
    #[must_use]
    pub fn history_of(&self, bucket: &BucketId) -> Option<&ReserveHistory> {
        self.histories.iter().find(|(id, _)| id == bucket).map(|(_, history)| history)
    }

    /// Lists each token bucket once, with charges that refer to it by index: the input of
    /// [`take`](quorate_quota::bucket::take).
    #[must_use]
    pub fn indexed(&self) -> (Vec<ChargedBucket>, Vec<BucketCharge>) {
        let mut buckets: Vec<ChargedBucket> = Vec::with_capacity(self.charges.len());
        let mut charges = Vec::with_capacity(self.charges.len());
        for charge in &self.charges {
            let Charge::Bucket(charge) = charge else { continue };
            let bucket = buckets.iter().position(|(id, ..)| *id == charge.bucket).unwrap_or_else(|| {
                buckets.push((charge.bucket, charge.shape, charge.initial));
                buckets.len() - 1
            });
            charges.push(BucketCharge {
                bucket,
                cost: charge.cost,
                enforce: charge.enforce,
                debt: charge.debt,
            });
        }
        (buckets, charges)
    }

    /// Like [`Self::indexed`], for counted limits: the input of [`counted::check`].
    #[must_use]
    pub fn indexed_counts(&self) -> (Vec<ChargedCount>, Vec<counted::CountedCharge>) {
        let (mut buckets, mut charges) = (Vec::<ChargedCount>::new(), Vec::new());
        for charge in &self.charges {
            let Charge::Count(charge) = charge else { continue };
            let bucket = buckets.iter().position(|(id, ..)| *id == charge.bucket).unwrap_or_else(|| {
                buckets.push((charge.bucket, charge.kind, charge.allowance));
                buckets.len() - 1
            });
            let CountCharge { cost, action, enforce, debt_max, .. } = *charge;
            let (cost, debt_max) = (counted::whole_cost(cost), debt_max.map(counted::whole_cost));
            charges.push(counted::CountedCharge { bucket, cost, action, enforce, debt_max });
        }
        (buckets, charges)
    }

    /// Merges the outcomes of [`Self::indexed`] and [`Self::indexed_counts`] into request order. A charge
    /// without an outcome does not fit.
    #[must_use]
    pub fn outcomes(
        &self,
        mut buckets: impl Iterator<Item = TakenCharge>,
        counts: &[CountOutcome],
    ) -> Vec<ChargeOutcome> {
        let mut counts = counts.iter();
        let outcome = |charge: &Charge| match charge {
            Charge::Bucket(_) => ChargeOutcome::Bucket(buckets.next().unwrap_or_default()),
            Charge::Count(_) => ChargeOutcome::Count(counts.next().copied().unwrap_or_default()),
        };
        self.charges.iter().map(outcome).collect()
    }

    /// Whether the request does nothing but release permits (concurrency slots).
    pub(super) fn only_releases(&self) -> bool {
        self.receipt.is_none()
            && self.usage.is_empty()
            && self.charges.iter().all(|charge| {
                matches!(charge, Charge::Count(CountCharge { action: CountAction::Release(_), .. }))
            })
    }

    /// Whether all of the request's charges are on token buckets.
    pub(super) fn is_plain(&self) -> bool {
        self.charges.iter().all(|charge| matches!(charge, Charge::Bucket(_)))
    }

    /// A copy of this request that only reads its limits, and has no receipt.
    #[must_use]
    pub fn as_reading(&self) -> Self {
        let (cost, enforce) = (Tokens::ZERO, false);
        let read = |charge: &Charge| match *charge {
            Charge::Bucket(charge) => {
                Charge::Bucket(TakeCharge { cost, enforce, debt: DebtRule::default(), ..charge })
            }
            Charge::Count(charge) => Charge::Count(CountCharge {
                cost,
                enforce,
                action: CountAction::Count,
                debt_max: None,
                ..charge
            }),
        };
        Self {
            charges: self.charges.iter().map(read).collect(),
            accounts: self.accounts.clone(),
            edition: self.edition,
            receipt: None,
            usage: self.usage.iter().map(UsageCharge::as_reading).collect(),
            histories: self.histories.clone(),
            if_late: LateAnswerRule::Stands,
        }
    }
}

/// A charge on one limit.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub enum Charge {
    Bucket(TakeCharge),
    Count(CountCharge),
}

impl Charge {
    /// Whether the store takes this charge even if the request is denied.
    pub(super) fn is_unconditional(&self) -> bool {
        match self {
            Self::Bucket(charge) => charge.debt.debt_max.is_some(),
            Self::Count(charge) => charge.debt_max.is_some(),
        }
    }

    /// Whether this charge can deny the request.
    pub(super) fn is_enforced(&self) -> bool {
        match self {
            Self::Bucket(charge) => charge.enforce,
            Self::Count(charge) => charge.enforce,
        }
    }

    #[must_use]
    pub fn bucket(&self) -> BucketId {
        match self {
            Self::Bucket(charge) => charge.bucket,
            Self::Count(charge) => charge.bucket,
        }
    }

    #[must_use]
    pub fn as_bucket(&self) -> Option<&TakeCharge> {
        if let Self::Bucket(charge) = self { Some(charge) } else { None }
    }
}

/// A charge on one token bucket.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct TakeCharge {
    pub bucket: BucketId,
    /// The bucket's reserve in this region.
    pub shape: ReserveShape,
    /// The bucket's level if the store does not hold it.
    pub initial: AbsentBucket,
    /// Tokens to take. Zero only reads the bucket. A negative cost is a refund, up to the bucket's capacity.
    pub cost: Tokens,
    /// Whether the request is denied if this charge does not fit. False for shadow policies: the store then
    /// skips only this charge.
    pub enforce: bool,
    /// How far the charge may take the bucket below zero, and what level it must leave.
    pub debt: DebtRule,
}

/// A charge on one bucket of a counted limit.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct CountCharge {
    /// See [`CountKind::bucket_id`].
    pub bucket: BucketId,
    pub kind: CountKind,
    /// How much of the limit this region may use.
    pub allowance: Allowance,
    /// Tokens, of which a fraction counts as a whole one. Zero only reads. A negative cost is a refund.
    pub cost: Tokens,
    pub action: CountAction,
    /// Whether the request is denied if this charge does not fit.
    pub enforce: bool,
    /// Makes the charge unconditional, with at most this debt, like [`DebtRule::debt_max`]. Concurrency
    /// limits do not support it.
    pub debt_max: Option<Tokens>,
}

/// The charges of a request on quotas with [accounts](crate::accounts). Only what the store's script
/// depends on is serialized.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct AccountedCharges {
    /// The window of each charge that has an account.
    #[serde(skip)]
    pub windows: ThinVec<ChargeWindow>,
    /// Set if the request is a refund that applies an operator's correction: the level that the bucket must
    /// be able to reach.
    #[serde(skip)]
    pub corrected_to: Option<Tokens>,
    /// The id of the only dataset (the store's data since it was last empty) that may serve the request. The
    /// accounts have set the buckets' capacities for that dataset.
    pub(super) dataset_id: Option<u64>,
    /// When the request's first attempt began, so that retries share its deadline.
    #[serde(skip)]
    pub(super) started_at: Option<Instant>,
}

impl AccountedCharges {
    #[must_use]
    pub fn new(windows: impl Iterator<Item = ChargeWindow>) -> Self {
        Self { windows: windows.collect(), ..Self::default() }
    }
}

/// The quota window of a charge that has an account, and what the account needs to know about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChargeWindow {
    /// The index in [`Take::charges`]. That charge's capacity is the region's share of the quota.
    pub charge: usize,
    pub window: Window,
    /// The cluster time of the request.
    pub now: Micros,
    /// The quota has been in `split` mode since the window began, so all spending went through the accounts.
    pub split_since_start: bool,
    /// The region's share is capped in this window, because the policies or the regions have changed.
    pub is_capped: bool,
    /// The region has not heard whether the window is `split` or pooled.
    pub may_be_pooled: bool,
    pub scale: Scale,
    pub past: WindowLossEvents,
}

impl ChargeWindow {
    /// How many of the tokens that were `lost` with the store's data an operator has given back: at most
    /// those presumed `unspent`.
    #[must_use]
    pub fn given_back(&self, lost: Tokens, unspent: Tokens) -> Tokens {
        if self.past.given_back_at.is_some() { lost.min(unspent) } else { Tokens::ZERO }
    }
}

/// The events in a `split` quota's window that change how many tokens count as spent after a loss of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WindowLossEvents {
    /// The region's share before it was reduced in this window. Zero if it was not.
    pub largest_share: Tokens,
    /// The cluster time at which an operator gave back the tokens that counted as spent after a loss of data.
    pub given_back_at: Option<Micros>,
}

impl WindowLossEvents {
    /// The part of the `window` whose spending the store's data must have recorded: from when tokens were
    /// given back, or else from its start.
    #[must_use]
    pub fn counted(self, window: Window) -> Window {
        Window { start: self.given_back_at.unwrap_or(window.start), ..window }
    }
}

/// The answer to a [`Take`].
#[derive(Clone, Debug, Default)]
pub struct Taken {
    /// Every enforced charge fitted, and the store applied each charge that fitted.
    pub allowed: bool,
    /// The store time of the decision.
    pub now: Micros,
    /// One for each of [`Take::charges`], in the same order and of the same variant.
    pub outcomes: Vec<ChargeOutcome>,
    /// Set if the request had a [`Take::receipt`] and was not denied.
    pub receipt: Option<ReceiptOutcome>,
    /// For each of [`Take::usage`], the total that the store has counted since it was last empty.
    pub used: ThinVec<i64>,
}

impl Taken {
    /// Whether the store skipped the charges because of the request's receipt, as for a retry.
    #[must_use]
    pub fn is_skipped(&self) -> bool {
        self.receipt.is_some_and(ReceiptOutcome::skips_charges)
    }

    /// Adds the outcome of the request's receipt. Charges that were left out count as fitting.
    pub(super) fn with_receipt(mut self, receipt: Option<ReceiptOutcome>) -> Self {
        self.receipt = receipt;
        let is_skipped = self.is_skipped();
        for outcome in &mut self.outcomes {
            match outcome {
                ChargeOutcome::Bucket(outcome) => outcome.fits |= is_skipped,
                ChargeOutcome::Count(outcome) => outcome.fits |= is_skipped,
            }
        }
        self
    }
}

/// The outcome of one [`Charge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChargeOutcome {
    Bucket(TakenCharge),
    Count(CountOutcome),
}

impl ChargeOutcome {
    /// Whether this charge fitted, regardless of the others.
    #[must_use]
    pub fn fits(&self) -> bool {
        match self {
            Self::Bucket(outcome) => outcome.fits,
            Self::Count(outcome) => outcome.fits,
        }
    }

    /// The token bucket's level, or what remains of the counted limit.
    #[must_use]
    pub fn level(&self) -> Tokens {
        match self {
            Self::Bucket(outcome) => outcome.level,
            Self::Count(outcome) => Tokens::whole(outcome.remaining),
        }
    }

    #[must_use]
    pub fn as_bucket(&self) -> Option<TakenCharge> {
        if let Self::Bucket(outcome) = self { Some(*outcome) } else { None }
    }

    #[must_use]
    pub fn as_count(&self) -> Option<CountOutcome> {
        if let Self::Count(outcome) = self { Some(*outcome) } else { None }
    }
}

/// The outcome of one [`TakeCharge`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TakenCharge {
    /// Whether this charge fitted, regardless of the others.
    pub fits: bool,
    /// The level after the request, before the store clamps it.
    ///
    /// After an unconditional charge it may be below the debt limit: the store writes the excess off. After a
    /// refund it may exceed [`Self::cap`]: the store drops the excess.
    pub level: Tokens,
    /// The current refill rate: the reserve's plus that of a live lease.
    pub rate: Rate,
    /// The bucket's current capacity.
    pub cap: Tokens,
    /// If the charge did not fit: the unspent tokens that count as spent because the store lost its data. See
    /// [accounts](super::accounts).
    pub withheld: Tokens,
    /// For a pooled sliding-window limit: when used tokens become available again. Empty for other limits.
    pub slots: SlotOutcome,
}

impl TakenCharge {
    /// Builds the outcome of each charge once its request is decided, and logs the charges on sliding-window
    /// limits. [`take`](quorate_quota::bucket::take) must have checked the `charges`.
    pub fn commit(
        buckets: &mut [Bucket],
        charges: &[BucketCharge],
        (allowed, fits): (bool, &[bool]),
        when: ClockInterval,
    ) -> Vec<Self> {
        let log = |(charge, &fits): (&BucketCharge, _)| {
            let is_taken = allowed && fits || charge.debt.debt_max.is_some();
            let taken = if is_taken { charge.cost } else { Tokens::ZERO };
            let not_refunded = buckets[charge.bucket].log(taken, charge.debt.refund_age, when);
            let wanted = || charge.cost - taken + charge.debt.floor(&buckets[charge.bucket]);
            (charge.bucket, (!fits).then(wanted), not_refunded)
        };
        let logged: Vec<_> = charges.iter().zip(fits).map(log).collect();
        let answer = |(at, wanted, not_refunded): (usize, Option<Tokens>, _)| {
            let bucket = &buckets[at];
            let slots = SlotOutcome { not_refunded, ..bucket.sliding_wait_times(wanted, when.now) };
            Self {
                fits: wanted.is_none(),
                level: bucket.level(),
                rate: bucket.rate(),
                cap: bucket.cap(),
                withheld: Tokens::ZERO,
                slots,
            }
        };
        logged.into_iter().map(answer).collect()
    }

    /// The level without the part of a refund that exceeded the capacity.
    #[must_use]
    pub fn stored_level(&self) -> Tokens {
        self.level.min(self.cap)
    }
}
