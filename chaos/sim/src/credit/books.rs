//! Judges one customer's answers by plain quotas with a plain balance behind them.
//!
//! - X1: what the two sources pay adds up to the cost, and all quotas pay the same.
//! - X2: without a fault, credit does not advance for a quota that has never been half full.
//! - X3: a refund goes to credit as far as credit has paid, and no further.
//! - X4: a retry is divided like its first attempt.
//! - X5: checks keep both sources within their bounds. Credit may pay again what the quota can have repaid.
//! - X6: a check that fits both together is not `over_limit`, and without a fault it is not denied twice.
//! - X14: credit takes over only what that region has charged the quota without asking for room: reports,
//!   settlements, and checks during an outage of the store.

use super::offer::Offer;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Reason;

/// Indices of the sources.
const QUOTA: usize = 0;
pub const CREDIT: usize = 1;
const OVERSHOOT_PERCENT: i64 = 5;
/// Cluster time is the simulation's within this.
pub const CLOCK_ERROR: Micros = Micros::millis(300);

/// A retry and a settlement have what their check has paid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Check,
    Retry([i64; 2]),
    Settlement([i64; 2]),
    Report,
    Refund,
    /// No answer, but a daemon's move of a debt from the quota to credit.
    MovedDebt,
}

/// One answer.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    pub at: Micros,
    /// When the call was sent, or the check that it settles.
    pub began: Micros,
    pub region: usize,
    pub kind: Kind,
    /// Without the part of a refund that was dropped.
    pub cost: i64,
    pub paid: [i64; 2],
    /// What the hourly quota has paid, if the answer tells.
    pub of_hour: Option<i64>,
    pub denial: Option<Reason>,
    pub is_without_store: bool,
    /// The region may not have heard of what others have done since this time.
    pub unknown_since: Micros,
    pub has_had_fault: bool,
    pub has_lost_data: bool,
    /// An operator has given back what may have been spent.
    pub is_after_gift: bool,
}

pub struct Books {
    pub offer: Offer,
    /// The credit's is all that it ever had.
    sizes: [i64; 2],
    is_strict: [bool; 2],
    serves: [bool; 2],
    entries: Vec<Entry>,
    /// What the answers have named as not refunded.
    dropped: i64,
    is_in_doubt: bool,
    broken: Option<&'static str>,
}

impl Books {
    pub fn new(offer: Offer, is_strict: [bool; 2], serves: [bool; 2]) -> Self {
        let sizes = [offer.quota, offer.credit_at(Micros::ZERO)];
        Self {
            offer,
            sizes,
            is_strict,
            serves,
            entries: Vec::new(),
            dropped: 0,
            is_in_doubt: false,
            broken: None,
        }
    }

    pub fn doubt(&mut self) {
        self.is_in_doubt = true;
    }

    pub fn has_used_credit(&self) -> bool {
        self.paid(CREDIT) > 0
    }

    pub fn credit(&self) -> i64 {
        self.sizes[CREDIT]
    }

    /// The most that credit has paid in these `hours`.
    pub fn credit_paid_in(&self, hours: [bool; 2]) -> i64 {
        self.most_paid_in(hours, CREDIT, |_| true)
    }

    /// What a `source` has paid in these `hours` at most, if only the refunds count that `is_known`.
    fn most_paid_in(&self, hours: [bool; 2], source: usize, is_known: impl Fn(&Entry) -> bool) -> i64 {
        let counts = |entry: &&Entry| {
            let own = self.offer.hours_at(entry.began);
            match entry.paid[source] {
                0.. => own[0] && hours[0] || own[1] && hours[1],
                _ => own == hours && hours != [true; 2] && is_known(entry),
            }
        };
        self.charges().filter(counts).map(|entry| entry.paid[source]).sum()
    }

    /// Whether a refund without a receipt may have gone to another hour than its charge.
    pub fn has_loose_refunds(&self) -> bool {
        self.charges().any(|entry| entry.kind == Kind::Refund)
    }

    pub fn note_dropped(&mut self, tokens: i64) {
        self.dropped += tokens;
    }

    /// What both sources have paid and what the meter has counted, unless that is in doubt. A meter takes all
    /// of a refund, even if a loss has left the sources no room for it.
    pub fn charged(&self) -> Option<[i64; 2]> {
        let paid = self.paid(QUOTA) + self.paid(CREDIT);
        (!self.is_in_doubt).then_some([paid, paid - self.dropped])
    }

    pub fn note(&mut self, entry: Entry) {
        if self.broken.is_none() {
            self.broken = self.judge(&entry).filter(|_| !self.is_in_doubt);
            self.entries.push(entry);
        }
    }

    /// The first rule that an answer has broken, or else the one of the `closing`, with the history.
    pub fn failure(&self, closing: Option<&str>) -> Option<String> {
        let rule = self.broken.or(closing)?;
        let line = |Entry { at, region, kind, cost, paid, denial, .. }: &Entry| {
            format!(
                "\n  {} ms, r{region}: {kind:?} of {cost} paid {paid:?}, denial {denial:?}",
                at.ceil_millis()
            )
        };
        Some(format!("{rule}, with {:?}{}", self.offer, self.entries.iter().map(line).collect::<String>()))
    }

    pub fn charges(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| !matches!(entry.kind, Kind::Retry(_)))
    }

    pub fn paid(&self, source: usize) -> i64 {
        self.charges().map(|entry| entry.paid[source]).sum()
    }

    /// The earlier answers that the region of this one cannot know of.
    fn unknown_to(&self, entry: &Entry) -> impl Iterator<Item = &Entry> {
        let is_elsewhere =
            |other: &Entry| other.region != entry.region || other.is_without_store || entry.has_lost_data;
        self.charges().filter(move |other| other.at >= entry.unknown_since && is_elsewhere(other))
    }

    fn unknown_refunds(&self, entry: &Entry, source: usize) -> i64 {
        self.unknown_to(entry).map(|other| -other.paid[source].min(0)).sum()
    }

    fn judge(&self, entry: &Entry) -> Option<&'static str> {
        let left = |source: usize| self.sizes[source] - self.paid(source);
        let [in_quota, in_credit] = [QUOTA, CREDIT].map(|of| left(of) - self.unknown_refunds(entry, of));
        let is_known = |refund: &Entry| {
            refund.kind != Kind::Refund && self.unknown_to(entry).all(|other| !std::ptr::eq(other, refund))
        };
        let in_hour = |size| size - self.most_paid_in(self.offer.hours_at(entry.began), QUOTA, is_known);
        let in_plan = self.offer.hourly.map_or(in_quota, |size| in_hour(size).min(in_quota));
        let may_have_expired = self.sizes[CREDIT] - self.offer.credit_at(entry.at + CLOCK_ERROR);
        // What credit has paid beyond its size, the quota has repaid.
        let known_left = (in_plan.max(0) + in_credit - may_have_expired).max(0);
        let ever_charged: i64 = self.charges().map(|other| other.cost.max(0)).sum();
        let [of_quota, of_credit] = entry.paid;
        let rule = match entry.kind {
            Kind::Retry(first) => {
                return (entry.paid != first).then_some("X4: a retry is divided in another way");
            }
            _ if of_quota + of_credit != if entry.denial.is_some() { 0 } else { entry.cost } => {
                "X1: the parts do not add up"
            }
            _ if entry.cost >= 0 && entry.of_hour.is_some_and(|of_hour| of_hour != of_quota) => {
                "X1: the quotas pay different amounts"
            }
            _ if of_credit > 0
                && !entry.has_had_fault
                && 2 * (ever_charged + entry.cost) <= self.offer.hourly.unwrap_or(self.sizes[QUOTA]) =>
            {
                "X2: credit pays although the quota has tokens"
            }
            Kind::MovedDebt if of_credit > self.charged_unchecked(entry.region) => {
                "X14: credit takes over what no report has charged"
            }
            _ if entry.cost < 0 && self.due_to_credit(entry).is_some_and(|due| due != -of_credit) => {
                "X3: a refund goes to the wrong source"
            }
            Kind::Check if [QUOTA, CREDIT].into_iter().any(|source| self.exceeds_bound(entry, source)) => {
                "X5: a check exceeds a bound"
            }
            Kind::Check if self.exceeds_hourly(entry) => "X5: a check exceeds the hour's bound",
            Kind::Check if entry.cost <= known_left && self.is_untrue_denial(entry) => {
                "X6: a check that fits is denied"
            }
            _ => return None,
        };
        Some(rule)
    }

    /// What a `region` has charged the quota without asking for room, and credit has not taken over.
    fn charged_unchecked(&self, region: usize) -> i64 {
        let of = |entry: &Entry| match entry.kind {
            Kind::Report | Kind::Settlement(_) => entry.paid[QUOTA].max(0),
            Kind::Check if entry.is_without_store => entry.paid[QUOTA],
            Kind::MovedDebt => entry.paid[QUOTA],
            _ => 0,
        };
        self.charges().filter(|entry| entry.region == region).map(of).sum()
    }

    /// Whether the quota has `used` more than its bound, although the credit has always had enough for that.
    pub fn has_quota_overpaid(&self, used: i64) -> bool {
        let ever_paid: i64 = self.charges().map(|entry| entry.paid[CREDIT].max(0)).sum();
        used > self.sizes[QUOTA] + self.overshoot(QUOTA, self.sizes[QUOTA])
            && ever_paid + used - self.sizes[QUOTA] < self.offer.bought
    }

    fn overshoot(&self, source: usize, size: i64) -> i64 {
        if self.is_strict[source] { 0 } else { size * OVERSHOOT_PERCENT / 100 }
    }

    /// `None` if the region cannot know it.
    fn due_to_credit(&self, refund: &Entry) -> Option<i64> {
        let here = || self.charges().filter(|other| other.region == refund.region);
        let paid = match refund.kind {
            Kind::Settlement(estimate) => estimate[CREDIT],
            _ => {
                let hours = |entry: &Entry| self.offer.hours_at(entry.began);
                let is_uncounted = |other: &Entry| other.is_without_store || hours(other) == [true; 2];
                let is_unknown = here().any(|other| other.paid[CREDIT] != 0 && is_uncounted(other));
                let in_hour = here().filter(|other| hours(other) == hours(refund));
                let count = || in_hour.fold(0, |sum, other| (sum + other.paid[CREDIT]).max(0));
                (!is_unknown && hours(refund) != [true; 2]).then(count)?
            }
        };
        let room = here().map(|other| other.paid[CREDIT]).sum();
        (!refund.has_lost_data).then(|| paid.min(room).clamp(0, -refund.cost))
    }

    fn exceeds_hourly(&self, check: &Entry) -> bool {
        let (Some(size), hours) = (self.offer.hourly, self.offer.hours_at(check.began)) else { return false };
        let is_sure = |other: &Entry| {
            self.offer.hours_at(other.began) == hours && other.kind == Kind::Check && !other.is_without_store
        };
        let counted = self.charges().filter(|other| other.paid[QUOTA] < 0 || is_sure(other));
        let paid: i64 = counted.chain([check]).map(|other| other.paid[QUOTA]).sum();
        let overshoot = self.overshoot(QUOTA, size);
        let is_exempt =
            check.is_after_gift || check.has_had_fault && self.serves[QUOTA] || hours == [true; 2];
        check.paid[QUOTA] > 0 && !is_exempt && paid > size + overshoot
    }

    fn exceeds_bound(&self, check: &Entry, source: usize) -> bool {
        let is_debt = |other: &&Entry| other.kind != Kind::Check || other.is_without_store;
        let room = |source: usize| {
            let overshoot = self.overshoot(source, self.sizes[source]);
            // A debt counts once the region has heard of it.
            let unheard: i64 =
                self.unknown_to(check).filter(is_debt).map(|other| other.paid[source].max(0)).sum();
            self.sizes[source] + overshoot + unheard - self.paid(source) - check.paid[source]
        };
        // The quota may have run into debt since it has repaid.
        let debts: i64 = self.charges().filter(is_debt).map(|other| other.paid[QUOTA].max(0)).sum();
        let repaid = if source == CREDIT { (room(QUOTA) + debts).max(0) } else { 0 };
        let is_exempt = check.is_after_gift || check.has_had_fault && self.serves[..=source].contains(&true);
        check.paid[source] > 0 && !is_exempt && room(source) + repaid < 0
    }

    /// Across regions, one `no_lease` may rest on news that is a round trip old.
    fn is_untrue_denial(&self, check: &Entry) -> bool {
        let lacked_lease =
            |other: &Entry| other.denial == Some(Reason::NoLease) && other.region == check.region;
        match check.denial {
            Some(Reason::OverLimit) => !check.has_lost_data,
            Some(_) => {
                !check.has_had_fault
                    && self
                        .entries
                        .last()
                        .is_some_and(|last| lacked_lease(last) && last.at < check.unknown_since)
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rule that the last of these answers breaks, for a quota of 100 and a credit of 50.
    fn broken(answers: &[(Kind, i64, [i64; 2], Option<Reason>)]) -> Option<String> {
        let mut books =
            Books::new(Offer { quota: 100, bought: 50, ..Offer::default() }, [true; 2], [false; 2]);
        for &(kind, cost, paid, denial) in answers {
            let (at, unknown_since) = (Micros::ZERO, Micros::ZERO);
            let (is_without_store, has_had_fault, has_lost_data, is_after_gift) = Default::default();
            books.note(Entry {
                at,
                began: at,
                region: 0,
                kind,
                cost,
                paid,
                of_hour: None,
                denial,
                is_without_store,
                unknown_since,
                has_had_fault,
                has_lost_data,
                is_after_gift,
            });
        }
        books.failure(None).and_then(|failure| Some(failure.split_once(':')?.0.to_owned()))
    }

    #[test]
    fn each_rule_can_fail() {
        let divided = (Kind::Check, 120, [100, 20], None);
        assert_eq!(broken(&[divided, (Kind::Check, 31, [0, 0], Some(Reason::OverLimit))]), None);
        let wrong = [
            ("X1", vec![(Kind::Check, 120, [100, 19], None)]),
            ("X2", vec![(Kind::Check, 50, [49, 1], None)]),
            ("X3", vec![divided, (Kind::Settlement([100, 20]), -30, [-30, 0], None)]),
            ("X3", vec![divided, (Kind::Refund, -30, [0, -30], None)]),
            ("X4", vec![divided, (Kind::Retry([100, 20]), 120, [0, 120], None)]),
            ("X5", vec![divided, (Kind::Check, 31, [0, 31], None)]),
            (
                "X5",
                vec![
                    divided,
                    (Kind::Settlement([100, 0]), -9, [-9, 0], None),
                    (Kind::Check, 40, [0, 40], None),
                ],
            ),
            ("X14", vec![divided, (Kind::Report, 9, [9, 0], None), (Kind::MovedDebt, 0, [-10, 10], None)]),
            ("X6", vec![divided, (Kind::Check, 30, [0, 0], Some(Reason::OverLimit))]),
        ];
        for (rule, answers) in wrong {
            assert_eq!(broken(&answers).as_deref(), Some(rule));
        }
    }
}
