//! Charges a request, all or nothing, to its *counted* limits: sliding windows, sliding logs and limits on
//! permits (concurrency slots). An *unconditional* charge is counted even if it does not fit or the request
//! is denied.
//!
//! [`check`] and [`CheckedCharges::commit`] are separate steps, because a token bucket of the same request
//! may still deny it.

use super::action::CountAction;
use super::allowance::Allowance;
use super::kind::CountKind;
use super::state::CountState;
use crate::amount::{MICROS_PER_TOKEN, Micros, Tokens};
use crate::bucket::ClockInterval;

/// One charge of a request against a counted limit.
#[derive(Clone, Copy, Debug)]
pub struct CountedCharge {
    /// The index of the charged bucket among the request's `CountState`s.
    pub bucket: usize,
    /// The cost, in whole tokens.
    pub cost: i64,
    pub action: CountAction,
    /// True if the request is denied when this charge does not fit.
    pub enforce: bool,
    /// If set, the cost is counted even if it does not fit, up to this much over the limit. Not for permits.
    pub debt_max: Option<i64>,
}

/// The outcome of one charge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CountOutcome {
    /// True if the cost fits, or the renewal or release is accepted, regardless of the other charges.
    pub fits: bool,
    /// The tokens or permits left after the charge. A negative value is the debt, before any excess debt is
    /// forgiven.
    pub remaining: i64,
    /// The usage after the charge: the tokens in the window, or the permits in use.
    pub used: i64,
    /// For a charge that does not fit, the time until it does if nothing else is admitted. For a refused
    /// renewal, the permit's remaining lifetime. `None` if the cost never fits or the permit is unknown.
    pub wait: Option<Micros>,
    /// The time until `remaining` grows if nothing else is admitted. Zero if the whole allowance is
    /// available.
    pub reset: Micros,
    /// How long acquired or renewed permits last.
    pub lifetime: Micros,
    /// The part of a refund that found nothing to undo.
    pub not_refunded: i64,
}

/// A request's charges on counted limits, checked but not yet committed.
#[derive(Clone, Debug)]
pub struct CheckedCharges {
    /// True if every enforced charge fits.
    pub allowed: bool,
    /// For each charge, whether it fits and the time until it does.
    fits: Vec<(bool, Option<Micros>)>,
    not_refunded: Vec<i64>,
    /// Each bucket's usage if the request is allowed.
    drafts: Vec<DraftUsage>,
    /// Each bucket's usage if the request is denied, when only the unconditional charges count. `None` if
    /// there is no unconditional charge.
    denied: Option<Vec<DraftUsage>>,
}

/// A bucket's usage after the charges checked so far.
#[derive(Clone, Copy, Debug, Default)]
struct DraftUsage {
    /// Usage carried over from the previous window, which is not refundable.
    carried: i64,
    /// Refundable usage from earlier requests.
    stored: i64,
    /// Usage added by this request.
    added: i64,
    /// Whether any charge has changed this usage, so that it must be written.
    touched: bool,
    /// True if the commit must clear the carried usage.
    clears_carried: bool,
}

impl DraftUsage {
    fn used(&self) -> i64 {
        self.carried.saturating_add(self.stored).saturating_add(self.added)
    }

    /// Counts `cost` without checking the limit. A negative cost is a refund.
    fn count(&mut self, cost: i64) {
        self.touched = true;
        self.refund(cost.saturating_neg().max(0));
        self.added = self.added.saturating_add(cost.max(0));
    }

    /// What `charge` refunds beyond the refundable usage.
    fn refund_beyond_usage(&self, charge: &CountedCharge) -> i64 {
        let refund = if charge.action == CountAction::Count { charge.cost.saturating_neg() } else { 0 };
        refund.saturating_sub(self.added).saturating_sub(self.stored).max(0)
    }

    fn refund(&mut self, amount: i64) {
        let own = amount.min(self.added);
        self.added = self.added.saturating_sub(own);
        self.stored = self.stored.saturating_sub(amount.saturating_sub(own)).max(0);
    }

    fn forget(&mut self, cost: i64) {
        self.touched |= cost > 0;
        let remaining = self.used().saturating_sub(cost).max(0);
        if remaining < self.carried {
            (self.carried, self.stored, self.added, self.clears_carried) = (0, remaining, 0, true);
        } else {
            self.refund(cost);
        }
    }
}

/// Checks a request's charges against `counts`, which must be advanced to the current time. Each charge sees
/// the usage that earlier charges leave. Nothing changes until [`CheckedCharges::commit`].
#[must_use]
pub fn check(
    counts: &[(CountState, Allowance)],
    charges: &[CountedCharge],
    when: ClockInterval,
) -> CheckedCharges {
    let draft = |(count, allowance): &(CountState, Allowance)| {
        let (carried, stored) = count.used(allowance.span, when.now);
        DraftUsage { carried, stored, ..DraftUsage::default() }
    };
    let mut drafts: Vec<DraftUsage> = counts.iter().map(draft).collect();
    let unconditional = charges.iter().filter(|charge| charge.debt_max.is_some() && charge.cost != 0);
    let denied = unconditional.clone().next().map(|_| {
        let mut drafts = drafts.clone();
        unconditional
            .for_each(|charge| drafts.get_mut(charge.bucket).into_iter().for_each(|d| d.count(charge.cost)));
        drafts
    });
    let (mut allowed, mut not_refunded) = (true, Vec::with_capacity(charges.len()));
    let fits = charges.iter().map(|charge| {
        let found = counts.get(charge.bucket).zip(drafts.get_mut(charge.bucket));
        not_refunded.push(found.as_ref().map_or(0, |(_, draft)| draft.refund_beyond_usage(charge)));
        let (fits, wait) = found.map_or((false, None), |((count, allowance), draft)| {
            check_one(count, allowance, draft, charge, when)
        });
        allowed &= fits || !charge.enforce;
        (fits, wait)
    });
    let fits = fits.collect();
    CheckedCharges { allowed, fits, not_refunded, drafts, denied }
}

fn check_one(
    count: &CountState,
    allowance: &Allowance,
    draft: &mut DraftUsage,
    charge: &CountedCharge,
    when: ClockInterval,
) -> (bool, Option<Micros>) {
    let (now, cost) = (when.now, charge.cost);
    if charge.action == CountAction::Forget {
        draft.forget(if count.kind() == CountKind::Permits { i64::MAX } else { cost.max(0) });
        return (true, None);
    }
    if let CountAction::Reinstate(..) = charge.action {
        return (true, None);
    }
    if let (CountState::Permits(permits), CountAction::Renew(id) | CountAction::Release(id)) =
        (count, charge.action)
    {
        let Some(remaining) = permits.time_left(&id, cost, now) else { return (false, None) };
        if matches!(charge.action, CountAction::Renew(_)) {
            // After a limit is lowered, refusing renewals brings usage down to it.
            let limit = allowance.limit_at(now).saturating_add(allowance.leased_now(when));
            return if draft.used() <= limit { (true, None) } else { (false, Some(remaining)) };
        }
        draft.stored = draft.stored.saturating_sub(cost).max(0);
        return (true, None);
    }
    let available =
        allowance.limit_at(now).saturating_add(allowance.leased_for_new(when)).saturating_sub(draft.used());
    let in_debt = available < 0 && !matches!(count, CountState::Permits(_));
    if cost > 0 && cost > available || cost == 0 && in_debt {
        let wanted = draft.added.saturating_add(cost);
        let until_at_most = |target| count.until_at_most(target, draft.stored, allowance.span, now);
        let wait = allowance.wait(wanted, when, until_at_most);
        if charge.debt_max.is_some() && cost > 0 {
            draft.count(cost);
        }
        return (false, wait);
    }
    let takes = !matches!((count, charge.action), (CountState::Permits(_), CountAction::Count));
    if takes && cost != 0 {
        draft.count(cost);
    }
    (true, None)
}

impl CheckedCharges {
    /// Commits the unconditional charges and, if `allowed`, the charges that fit. Returns each charge's
    /// outcome and which counts changed.
    pub fn commit(
        &self,
        allowed: bool,
        counts: &mut [(CountState, Allowance)],
        charges: &[CountedCharge],
        when: ClockInterval,
    ) -> (Vec<CountOutcome>, Vec<bool>) {
        let mut changed = vec![false; counts.len()];
        let mut lifetimes = vec![Micros::ZERO; charges.len()];
        if let Some(drafts) = if allowed { Some(&self.drafts) } else { self.denied.as_ref() } {
            let all = counts.iter_mut().zip(drafts).zip(&mut changed);
            for (((count, allowance), draft), changed) in all {
                *changed = draft.touched;
                match count {
                    CountState::Counters(counters) if draft.touched => {
                        if draft.clears_carried {
                            counters.forget_previous();
                        }
                        counters.set_current(draft.stored.saturating_add(draft.added));
                    }
                    CountState::Log(log) if draft.touched => {
                        log.update(draft.stored, draft.added, allowance.span, when);
                    }
                    CountState::Counters(_) | CountState::Log(_) | CountState::Permits(_) => {}
                }
            }
        }
        if allowed {
            for ((charge, (fits, _)), lifetime) in charges.iter().zip(&self.fits).zip(&mut lifetimes) {
                let Some((CountState::Permits(permits), allowance)) = counts.get_mut(charge.bucket) else {
                    continue;
                };
                let end =
                    if *fits { permits.apply(charge.action, charge.cost, allowance, when) } else { None };
                if let (Some(end), Some(changed)) = (end, changed.get_mut(charge.bucket)) {
                    *changed = true;
                    *lifetime = (end - when.late).or_zero();
                }
            }
        }
        let remaining = charges.iter().map(|charge| {
            counts.get(charge.bucket).map_or(0, |(count, allowance)| count.remaining(allowance, when))
        });
        let remaining: Vec<i64> = remaining.collect();
        for charge in charges {
            if let (Some((count, allowance)), Some(changed)) =
                (counts.get_mut(charge.bucket), changed.get_mut(charge.bucket))
            {
                *changed |= charge
                    .debt_max
                    .is_some_and(|debt_max| count.write_off(charge.cost, debt_max, allowance, when));
            }
        }
        let all = charges.iter().zip(&self.fits).zip(lifetimes).zip(remaining).zip(&self.not_refunded);
        let outcomes = all.map(|((((charge, (fits, wait)), lifetime), remaining), not_refunded)| {
            let Some((count, allowance)) = counts.get(charge.bucket) else { return CountOutcome::default() };
            let (carried, stored) = count.used(allowance.span, when.now);
            let used = carried.saturating_add(stored);
            let until_at_most = |target| count.until_at_most(target, stored, allowance.span, when.now);
            let reset = allowance.wait(remaining.max(0).saturating_add(1), when, until_at_most);
            // An unconditional charge was counted, so it delays the retry too.
            let counted = !fits && charge.debt_max.is_some();
            let wait = if counted { count.until_fits(charge.cost, allowance, when) } else { *wait };
            let is_refund = (allowed || charge.debt_max.is_some()) && count.kind() != CountKind::Permits;
            let (reset, not_refunded) =
                (reset.unwrap_or_default(), if is_refund { *not_refunded } else { 0 });
            CountOutcome { fits: *fits, remaining, used, wait, reset, lifetime, not_refunded }
        });
        (outcomes.collect(), changed)
    }
}

/// Rounds a cost up to whole tokens.
#[must_use]
pub fn whole_cost(cost: Tokens) -> i64 {
    cost.0.saturating_neg().div_euclid(MICROS_PER_TOKEN).saturating_neg()
}
