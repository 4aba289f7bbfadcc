//! Expires prepaid credit that was bought with an expiry date (*dated* credit). A *part* is the credit of one
//! balance that expires at one date. An expiry takes back what is unspent of it, as an operator's negative
//! top-up would. So expiry adds no work to a request.
//!
//! The pool learns what is unspent only from the regions' usage reports. So the expired amount goes through
//! [stages](ExpiryStage) in which it can still shrink or grow, and the balance is adjusted to match.

use crate::Pool;
use crate::customers::CustomerEventKind;
use crate::dated::{ExpiringCredit, ExpiryStage};
use crate::entry::{Applied, ChangeNote, Counted, CustomerRefusal, RegionId, TopUp, TopUpKind};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{Adjustment, CustomerId};
use quorate_quota::policy::Policy;
use std::sync::Arc;

/// How long expired credit can still be adjusted after all regions have reported their usage. In that time it
/// takes refunds, and covers a debt left by final costs above their estimates. It pays the debt only once, at
/// the end, so that nobody can keep spending expired credit by reporting costs.
const SETTLED_WITHIN: Micros = Micros::seconds(900);
/// The most expiring parts of credit that one log entry moves on from each stage.
const STEP: usize = 1_024;

impl Pool {
    /// Checks that a top-up of the `policy`'s `bucket` may have the expiry date `expires` at cluster time
    /// `now`.
    pub(super) fn check_top_up_expiry(
        &self,
        (policy, bucket): (&Policy, BucketId),
        (amount, direction): (u64, TopUpKind),
        expires: Option<Micros>,
        now: Micros,
    ) -> Result<(), CustomerRefusal> {
        let credit = self.expiries.get(bucket);
        let valid = credit.into_iter().flat_map(ExpiringCredit::valid);
        let of_date = valid.filter(|part| expires.is_none_or(|expires| expires == part.expires));
        let dated = of_date.map(|part| part.amount.unsigned_abs()).fold(0, u64::saturating_add);
        let undated = self.customers().adjustment(bucket).added.saturating_sub(dated);
        Err(match (expires, direction) {
            (None, TopUpKind::TakeBack) if amount > undated => CustomerRefusal::NotUndated(undated),
            (None, _) => return Ok(()),
            (Some(_), _) if !policy.is_prepaid() => CustomerRefusal::NotPrepaid,
            (Some(expires), _) if expires <= now => CustomerRefusal::DatePassed,
            (Some(_), TopUpKind::TakeBack) if amount > dated => CustomerRefusal::NotDated(dated),
            (Some(_), TopUpKind::Add) if policy.keeps_usage.is_none() => CustomerRefusal::NoUsage,
            (Some(expires), TopUpKind::Add) if credit.is_some_and(|of| !of.has_room(expires)) => {
                CustomerRefusal::TooManyDates
            }
            _ => return Ok(()),
        })
    }

    /// Pays a `bucket`'s debt from credit that has just expired. Call this before a top-up, which would
    /// otherwise pay the debt.
    pub(super) fn cover_debt(&mut self, bucket: BucketId) {
        self.change_credit(bucket, |credit, size| size.into_iter().for_each(|size| credit.cover_debt(size)));
    }

    /// Updates the `bucket`'s dated credit for a top-up. Call this after the top-up, at cluster time `now`.
    pub(super) fn record_dated_top_up(
        &mut self,
        (top_up, direction): (&TopUp, TopUpKind),
        bucket: BucketId,
        expires: Option<Micros>,
        now: Micros,
    ) {
        let amount = i64::try_from(top_up.amount).unwrap_or(i64::MAX);
        if let Some(expires) = expires {
            let mut credit = self.credit_after_usage(bucket, None).unwrap_or_else(|| {
                let mut credit = ExpiringCredit::new(top_up.policy);
                credit.apply_usage(self.credit_used(bucket).unwrap_or(0), now);
                credit
            });
            match direction {
                TopUpKind::Add => credit.add(expires, amount, now),
                TopUpKind::TakeBack => credit.take_back(expires, amount),
            }
            self.expiries.put(bucket, credit);
        }
        self.change_credit(bucket, |_, _| {});
    }

    /// Updates a `bucket`'s expiring credit and its monthly statement. Call this when its usage has changed.
    /// `region` is the region that reported the change, if one did.
    pub(super) fn update_credit(
        &mut self,
        bucket: BucketId,
        region: Option<RegionId>,
        applied: &mut Applied,
    ) {
        if !self.expiries.is_idle() && self.expiries.get(bucket).is_some_and(ExpiringCredit::is_open) {
            let credit_after_usage = self.credit_after_usage(bucket, region);
            applied.acknowledged |=
                credit_after_usage.is_some_and(|credit| self.store_credit(bucket, credit));
        }
        self.update_statement_of_row(bucket);
    }

    /// Records that a region has reported all its spending up to a cluster time, which expiries wait for.
    pub(super) fn note_counted(&mut self, &Counted { region, epoch, seq, until }: &Counted) {
        if let Some(now) = self.cluster.now().filter(|_| self.usage.last_report(region) == (epoch, seq)) {
            self.expiries.note_counted(region, until.min(now));
        }
    }

    /// Advances each expiring part of credit whose deadline has passed to its next stage.
    pub(super) fn expire_credit(&mut self, applied: &mut Applied) {
        let Some(now) = self.cluster.now().filter(|_| !self.expiries.is_idle()) else { return };
        let due = |pool: &Self, stage, until| {
            let due = pool.expiries.in_stage(stage, Micros::ZERO).take_while(|(date, _)| *date <= until);
            Vec::from_iter(due.take(STEP))
        };
        let revision = self.customers().revision();
        let mut expired = due(self, ExpiryStage::Valid, now);
        expired.retain(|(date, bucket)| self.expire(*bucket, *date));
        self.record_expiries(&expired, now);
        let counted = self.cluster.holders().map(|member| self.expiries.counted_until(member.id)).min();
        for (date, bucket) in due(self, ExpiryStage::Counting, counted.unwrap_or_default()) {
            self.change_credit(bucket, |credit, _| {
                set_stage(credit, date, ExpiryStage::Settling(now + SETTLED_WITHIN))
            });
        }
        for (date, bucket) in Vec::from_iter(self.expiries.settled_by(now).take(STEP)) {
            if self.has_open_estimate_before(bucket, date) {
                let stage = ExpiryStage::Settling(now + SETTLED_WITHIN);
                self.change_credit(bucket, |credit, _| set_stage(credit, date, stage));
                continue;
            }
            self.cover_debt(bucket);
            self.change_credit(bucket, |credit, _| {
                set_stage(credit, date, ExpiryStage::Final);
                credit.forget_oldest();
            });
        }
        applied.acknowledged |= self.customers().revision() != revision;
    }

    /// Expires the `bucket`'s credit of this `date`, and returns whether any was unspent. If the policy has
    /// not counted usage all along, the unspent amount is unknown, and the customer keeps the credit.
    fn expire(&mut self, bucket: BucketId, date: Micros) -> bool {
        let Some(mut credit) = self.dated_credit(bucket) else { return false };
        let policy = credit.policy;
        credit.mark_expiry(date);
        let Some(part) = credit.part_mut(date) else { return false };
        part.stage = ExpiryStage::Counting;
        if !self.counts_usage(policy, part.since) || planted(Bug::CreditOutlivesDate) {
            (part.unspent, part.stage) = (0, ExpiryStage::Final);
        } else if planted(Bug::SpentCreditExpires) {
            part.unspent = part.amount;
        }
        self.store_credit(bucket, credit)
    }

    /// Records all these expiries as one audit event, so that a promotion for every customer does not flush
    /// the audit trail.
    fn record_expiries(&mut self, expired: &[(Micros, BucketId)], now: Micros) -> Option<()> {
        let &(_, bucket) = expired.first()?;
        let customer = self.customers().get(CustomerId::in_bucket(bucket))?.name.clone();
        let policy = Arc::clone(&self.limits.policies.policy(self.expiries.get(bucket)?.policy)?.name);
        let (count, note) = (expired.len().try_into().ok()?, ChangeNote { at: now, ..ChangeNote::default() });
        self.limits.customers.record(&customer, count, CustomerEventKind::Expired { policy }, &note);
        Some(())
    }

    /// Makes credit that a wrong clock has expired valid again, when cluster time is set back to `now`.
    pub(super) fn set_expiries_back(&mut self, now: Micros) {
        self.expiries.set_back(now);
        for bucket in self.expiries.expired_after(now) {
            self.change_credit(bucket, |credit, _| {
                let early = credit.parts.iter_mut().filter(|part| part.expires > now);
                early.for_each(|part| part.stage = ExpiryStage::Valid);
            });
        }
    }

    /// Applies `change` to the `bucket`'s expiring credit and stores the result. `change` also gets the
    /// balance's [total had nothing expired](Self::size_without_expiries).
    fn change_credit(&mut self, bucket: BucketId, change: impl FnOnce(&mut ExpiringCredit, Option<i64>)) {
        let Some(mut credit) = self.credit_after_usage(bucket, None) else { return };
        let size = self.size_without_expiries(bucket);
        change(&mut credit, size);
        self.store_credit(bucket, credit);
    }

    /// Stores the `bucket`'s dated `credit`, and adjusts its top-ups by what has expired. Returns whether the
    /// top-ups changed.
    fn store_credit(&mut self, bucket: BucketId, mut credit: ExpiringCredit) -> bool {
        self.size_without_expiries(bucket).into_iter().for_each(|size| credit.fit(size));
        let returned =
            self.expiries.get(bucket).map_or(0, ExpiringCredit::expired).saturating_sub(credit.expired());
        let policy = self.limits.policies.policy(credit.policy).filter(|policy| policy.is_prepaid()).cloned();
        self.expiries.put(bucket, credit);
        let Some((policy, now)) = policy.zip(self.cluster.now()).filter(|_| returned != 0) else {
            return false;
        };
        let (Some(window), before) = (policy.window_at(now), self.customers().adjustment(bucket)) else {
            return false;
        };
        if returned < 0 {
            self.limits.customers.note_reduction();
        }
        let added = before.added.saturating_add_signed(returned);
        self.limits.customers.adjust(bucket, window, Adjustment { added, ..before });
        self.renew_usage_limits(CustomerId::in_bucket(bucket), std::slice::from_ref(&policy), now);
        self.update_statement(&policy, bucket, None);
        true
    }
}

fn set_stage(credit: &mut ExpiringCredit, date: Micros, stage: ExpiryStage) {
    credit.part_mut(date).into_iter().for_each(|part| part.stage = stage);
}
