//! Prepaid credit that expires. A *dated part* of a balance is all its top-ups with the same expiry date.
//! This module tracks which parts have paid for the balance's usage.
//!
//! The balance is one bucket, and regions know nothing of its parts. The pool derives them from the usage
//! whose cost is final: new usage is taken from the part that expires first, and refunds return to the parts
//! that paid last. All amounts are in whole tokens.

use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

/// The most future expiry dates of one balance. As many past dates are remembered.
pub const EXPIRY_DATES_MAX: usize = 16;
/// The most payments from parts that are remembered for refunds. A refund of an older one goes to the credit
/// that never expires.
const PAYMENTS_MAX: usize = 64;

/// The top-ups of a balance that share one expiry date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiringCreditPart {
    /// The expiry date, in cluster time.
    pub expires: Micros,
    /// The cluster time of the part's first top-up.
    pub(super) since: Micros,
    pub amount: i64,
    /// The tokens left. After the expiry date, the tokens that have expired.
    pub unspent: i64,
    pub stage: ExpiryStage,
}

/// The stages through which a part of the credit passes as it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExpiryStage {
    Valid,
    /// The part has expired, and still pays for earlier usage that regions have yet to report.
    Counting,
    /// The part has expired. Until this cluster time, it still pays the final cost of requests that were
    /// estimated before the expiry date.
    Settling(Micros),
    Final,
}

impl ExpiringCreditPart {
    /// Whether the part has expired, and the expired amount may still change.
    fn is_closing(&self) -> bool {
        matches!(self.stage, ExpiryStage::Counting | ExpiryStage::Settling(_))
    }
}

/// The expiring parts of one prepaid balance, and what each has paid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiringCredit {
    /// The [id](crate::PolicyView::id) of the credit's policy.
    pub policy: u32,
    /// The balance's usage that has been charged to the parts so far.
    used: i64,
    /// Sorted by expiry date.
    pub(super) parts: Vec<ExpiringCreditPart>,
    /// Which parts have paid, oldest payment first: each part's expiry date and the tokens. `None` stands for
    /// the credit that never expires.
    payments: Vec<(Option<Micros>, i64)>,
    /// The expired tokens of the old parts that have been dropped from `parts`.
    forgotten: i64,
}

fn unspent<'a>(parts: impl Iterator<Item = &'a ExpiringCreditPart>) -> i64 {
    parts.map(|part| part.unspent).fold(0, i64::saturating_add)
}

impl ExpiringCredit {
    pub(super) fn new(policy: u32) -> Self {
        Self { policy, ..Self::default() }
    }

    /// The parts that have not expired yet, the first to expire first.
    pub fn valid(&self) -> impl Iterator<Item = &ExpiringCreditPart> {
        self.parts.iter().filter(|part| part.stage == ExpiryStage::Valid)
    }

    /// The most recently expired parts, the oldest first.
    pub fn past(&self) -> impl DoubleEndedIterator<Item = &ExpiringCreditPart> {
        self.parts.iter().filter(|part| part.stage != ExpiryStage::Valid)
    }

    /// The total of all credit that has expired from this balance.
    #[must_use]
    pub fn expired(&self) -> i64 {
        self.forgotten.saturating_add(unspent(self.past()))
    }

    /// The unspent tokens of the parts whose expiry is not final yet. They still pay for a debt of the
    /// balance.
    #[must_use]
    pub fn cover(&self) -> i64 {
        unspent(self.parts.iter().filter(|part| part.is_closing()))
    }

    /// Whether usage can change any part.
    pub(super) fn is_open(&self) -> bool {
        self.parts.iter().any(|part| part.stage != ExpiryStage::Final)
    }

    pub(super) fn part_mut(&mut self, expires: Micros) -> Option<&mut ExpiringCreditPart> {
        self.parts.iter_mut().find(|part| part.expires == expires)
    }

    /// Charges or refunds the parts so that their total usage becomes `used`. Before this report, its region
    /// had reported all spending up to the cluster time `counted_until`.
    pub(super) fn apply_usage(&mut self, used: i64, counted_until: Micros) {
        let more = used.saturating_sub(std::mem::replace(&mut self.used, used));
        if !self.is_open() {
            self.payments.clear();
        } else if more < 0 {
            self.refund(more.saturating_neg());
        } else {
            let is_late = |part: &ExpiringCreditPart| {
                part.stage == ExpiryStage::Counting
                    && counted_until < part.expires
                    && !planted(Bug::LateUsageMissesPromotion)
            };
            let rest = self.spend(more, |part| part.stage == ExpiryStage::Valid || is_late(part));
            self.note_payment(None, rest);
        }
    }

    /// Charges the parts for the final cost of requests that were estimated at cluster time `at`: up to
    /// `tokens` of the increase to `used`. The parts that were valid at that time pay, even if they have
    /// expired since.
    pub(super) fn apply_estimates(&mut self, used: i64, (at, tokens): (Micros, i64)) {
        let more = used.saturating_sub(self.used).min(tokens);
        if more > 0 && self.is_open() {
            self.used = self.used.saturating_add(more);
            let rest = self.spend(more, |part| {
                part.stage == ExpiryStage::Valid || part.is_closing() && at < part.expires
            });
            self.note_payment(None, rest);
        }
    }

    /// Reduces the unexpired parts until they add up to no more than the balance. They thus pay for a debt,
    /// and for a take-back that exceeds the non-expiring credit. `size` is all credit given, before usage and
    /// expiry.
    pub(super) fn fit(&mut self, size: i64) {
        let excess = unspent(self.valid()).saturating_sub(self.balance(size).max(0));
        self.spend(excess, |part| part.stage == ExpiryStage::Valid);
    }

    /// Pays the balance's debt from the parts that have just expired. `size` is as for [`Self::fit`].
    pub(super) fn cover_debt(&mut self, size: i64) {
        self.spend(self.balance(size).saturating_neg(), ExpiringCreditPart::is_closing);
    }

    fn balance(&self, size: i64) -> i64 {
        size.saturating_sub(self.expired()).saturating_sub(self.used)
    }

    /// Whether a top-up with this expiry date stays within `EXPIRY_DATES_MAX` different dates.
    pub(super) fn has_room(&self, expires: Micros) -> bool {
        self.valid().count() < EXPIRY_DATES_MAX || self.valid().any(|part| part.expires == expires)
    }

    /// Adds a top-up at cluster time `now`, which is before it `expires`.
    pub(super) fn add(&mut self, expires: Micros, amount: i64, now: Micros) {
        if let Err(at) = self.parts.binary_search_by_key(&expires, |part| part.expires) {
            self.parts.insert(
                at,
                ExpiringCreditPart { expires, since: now, amount: 0, unspent: 0, stage: ExpiryStage::Valid },
            );
        }
        self.resize(expires, amount);
    }

    /// Takes `amount` back from the part with the date `expires`. If that part has already spent some of the
    /// amount, the other parts pay for it.
    pub(super) fn take_back(&mut self, expires: Micros, amount: i64) {
        let spent = self.resize(expires, amount.saturating_neg());
        self.spend(spent, |part| part.stage == ExpiryStage::Valid);
        self.parts.retain(|part| part.amount > 0);
    }

    /// Adds `more` to a part's amount. Returns what the part has then spent beyond its amount.
    fn resize(&mut self, expires: Micros, more: i64) -> i64 {
        let Some(part) = self.part_mut(expires) else { return 0 };
        let unspent = part.unspent.saturating_add(more);
        (part.amount, part.unspent) = (part.amount.saturating_add(more), unspent.max(0));
        unspent.min(0).saturating_neg()
    }

    /// Folds the oldest expired parts into one total, until at most `EXPIRY_DATES_MAX` are remembered. Parts
    /// that are not final yet stay.
    pub(super) fn forget_oldest(&mut self) {
        while self.past().count() > EXPIRY_DATES_MAX
            && self.parts.first().is_some_and(|of| of.stage == ExpiryStage::Final)
        {
            self.forgotten = self.forgotten.saturating_add(self.parts.remove(0).unspent);
        }
    }

    /// Takes `tokens` from the parts that `may_pay`. Returns the tokens that they could not cover.
    fn spend(&mut self, mut tokens: i64, may_pay: impl Fn(&ExpiringCreditPart) -> bool) -> i64 {
        let mut order = Vec::from_iter(self.parts.iter_mut().filter(|part| may_pay(part)));
        if planted(Bug::LatestExpirySpentFirst) {
            order.reverse();
        }
        let pay = |part: &mut ExpiringCreditPart| {
            let paid = part.unspent.min(tokens).max(0);
            (part.unspent, tokens) = (part.unspent.saturating_sub(paid), tokens.saturating_sub(paid));
            (*part, paid)
        };
        for (part, paid) in Vec::from_iter(order.into_iter().map(pay)) {
            match self.payments.iter_mut().rfind(|(of, _)| part.is_closing() && *of == Some(part.expires)) {
                Some((_, sum)) => *sum = sum.saturating_add(paid),
                None => self.note_payment(Some(part.expires), paid),
            }
        }
        tokens
    }

    /// Adds an empty payment for the part that `expires` now. Usage that is reported late adds to this
    /// payment, so the refund of a later request cannot undo it.
    pub(super) fn mark_expiry(&mut self, expires: Micros) {
        self.payments.push((Some(expires), 0));
    }

    fn note_payment(&mut self, payer: Option<Micros>, tokens: i64) {
        match self.payments.last_mut() {
            _ if tokens <= 0 => {}
            Some((last, sum)) if *last == payer => *sum = sum.saturating_add(tokens),
            _ => self.payments.push((payer, tokens)),
        }
        self.payments.drain(..self.payments.len().saturating_sub(PAYMENTS_MAX));
    }

    /// Returns `tokens` to the parts that paid last. Tokens that return to a part that has just expired,
    /// expire too. Once its expiry is final, the customer keeps them.
    fn refund(&mut self, mut tokens: i64) {
        while tokens > 0
            && let Some((payer, paid)) = self.payments.pop()
        {
            let returned = paid.min(tokens);
            tokens = tokens.saturating_sub(returned);
            self.note_payment(payer, paid.saturating_sub(returned));
            if let Some(part) =
                payer.and_then(|of| self.part_mut(of)).filter(|of| of.stage != ExpiryStage::Final)
            {
                part.unspent = part.unspent.saturating_add(returned).min(part.amount);
            }
        }
    }
}
