//! Repays *advances*: costs that prepaid credit has paid in place of a quota.
//!
//! A region lets credit pay whenever the quota cannot pay at once. When the quota proves to have had room,
//! the pool moves that cost from the credit to the quota, both in their pools and in the usage table. No
//! region's Redis learns of this. So a later refund may return the same tokens to credit a second time, and
//! the pool then moves them back.
//!
//! An ended window no longer has a pool. Its usage shows how much it can repay, which it does just before
//! that usage becomes final. The credit may have paid for several quotas at once, some with windows that go
//! on. The ended quota is then charged at once, and the others *carry* the advance until their tokens are
//! free.

use super::customers::quota_of;
use super::subscriptions::cut_short;
use crate::Pool;
use crate::advances::{QuotaWindowSpending, Repayment};
use crate::books::WindowAccount;
use crate::entry::{AdvanceReport, Applied, Op, RegionId};
use crate::usage::{REPAID, RowOwner, UsageSource};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::CustomerId;
use quorate_quota::usage::{AdvanceLabel, PaidQuotaWindow, Payer, UsageLabel, UsagePeriod, Values};
use std::collections::BTreeSet;

/// The most advances whose ended windows one log entry closes.
const ADVANCES_CLOSED_MAX: usize = 16_384;

impl Pool {
    pub(super) fn report_advances(&mut self, report: &AdvanceReport) {
        if !self.is_current_report(report.region, (report.epoch, report.seq)) {
            return;
        }
        for (label, total) in &report.counts {
            let Some(corrected) = self.corrections_of(label) else { continue };
            let label = AdvanceLabel { quotas: self.quotas_after_restart(label), ..label.clone() };
            if label.window().end > self.usage.final_until() {
                self.advances.count(label, ((report.region, report.dataset_id), *total), corrected);
            }
        }
    }

    /// Whether a usage report with this epoch and sequence number will be applied: it is from the region's
    /// current epoch, and newer than its last report.
    pub(super) fn is_current_report(&self, region: RegionId, id @ (epoch, _): (u64, u64)) -> bool {
        self.cluster.datasets.first_epoch_with_data(region, epoch).is_some()
            && epoch == self.cluster.members.epoch(region).0
            && id > self.usage.last_report(region)
    }

    /// The tokens that operators' corrections have added to each quota of an advance. `None` if a quota's
    /// policy is gone.
    pub(super) fn corrections_of(&self, label: &AdvanceLabel) -> Option<Vec<i64>> {
        let corrected = |PaidQuotaWindow { payer, .. }: &PaidQuotaWindow| {
            let (_, policy) = self.policy_named(&payer.policy)?;
            Some(policy.scale.count(self.limits.corrections.added(&payer.bucket)))
        };
        label.quotas.iter().map(corrected).collect()
    }

    /// Shortens the quota windows recorded in the customer's advances. Call this after a restart has ended
    /// the customer's windows early.
    pub(super) fn cut_advances_short(&mut self, customer: CustomerId) {
        let all =
            self.advances.of_customer(customer).map(|(id, of)| (id, self.quotas_after_restart(&of.label)));
        for (id, quotas) in Vec::from_iter(all) {
            self.advances.cut_short(id, quotas);
        }
    }

    /// The quotas of an advance, with the earlier end of any window that a restart of the customer has
    /// shortened.
    fn quotas_after_restart(&self, label: &AdvanceLabel) -> Vec<PaidQuotaWindow> {
        let as_left = |quota: &PaidQuotaWindow| {
            let policy = self.policy_named(&quota.payer.policy);
            let shorter = policy.and_then(|(_, policy)| {
                cut_short(self.customers(), policy, quota.payer.bucket, quota.window)
            });
            PaidQuotaWindow { window: shorter.unwrap_or(quota.window), ..quota.clone() }
        };
        label.quotas.iter().map(as_left).collect()
    }

    /// Repays the advances that these operations may have made due.
    pub(super) fn repay_advances_after(&mut self, ops: &[Op], applied: &mut Applied) {
        if self.advances.is_empty() {
            return;
        }
        let mut touched = BTreeSet::new();
        let mut note = |buckets: &mut dyn Iterator<Item = BucketId>| {
            let advances = buckets.flat_map(|bucket| self.advances.concerning(bucket));
            touched.extend(advances.map(|(id, _)| id));
        };
        for op in ops {
            match op {
                Op::RequestAllotment(op) => note(&mut std::iter::once(op.request.bucket)),
                Op::ReportAdvances(op) => note(&mut op.counts.iter().map(|(label, _)| label.credit.bucket)),
                Op::ReportUsage(op, _) => {
                    note(&mut op.periods.iter().flat_map(|(_, counts)| counts).map(|count| count.bucket));
                }
                Op::Reconcile(op) => note(&mut op.buckets.iter().map(|found| found.bucket)),
                _ => {}
            }
        }
        self.repay_all(touched, applied);
    }

    pub(super) fn repay_all(&mut self, ids: impl IntoIterator<Item = BucketId>, applied: &mut Applied) {
        let due = ids.into_iter().filter(|_| !planted(Bug::CreditNotRepaid));
        due.for_each(|id| self.repay(id, applied).unwrap_or_default());
    }

    fn repay(&mut self, id: BucketId, applied: &mut Applied) -> Option<()> {
        let due = self.due_to_credit(self.advances.get(id)?)?;
        for (policy, awaited, window) in due.awaits {
            if self.ledger_mut(policy, awaited, Some(window)).is_some() {
                applied.records.extend(self.cluster.holders().map(|member| (member.id, awaited)));
            }
        }
        self.transfer(id, &due.now, applied)
    }

    /// Makes the last repayments from quota windows that end by `complete`, the cluster time until which all
    /// regions have reported their usage. Returns the time up to which that is done for all windows.
    pub(super) fn close_advances(&mut self, complete: Micros, applied: &mut Applied) -> Micros {
        let ended = |pool: &Self| {
            let all = pool.advances.ending_after(Micros::ZERO).take_while(|(end, _)| *end <= complete);
            all.filter(|(_, id)| !pool.awaits_estimates(*id, complete))
                .take(ADVANCES_CLOSED_MAX)
                .collect::<Vec<_>>()
        };
        for (_, id) in ended(self) {
            if self.close_advance(id, complete, applied).is_none() {
                self.advances.remove(id);
            }
        }
        ended(self).first().map_or(complete, |(end, _)| *end - Micros(1))
    }

    /// Whether an advance must stay open because each of its windows that end by `complete` has open
    /// estimates. Their final costs may yet leave room to repay it.
    fn awaits_estimates(&self, id: BucketId, complete: Micros) -> bool {
        let quotas = self.advances.get(id).into_iter().flat_map(|advance| &advance.label.quotas);
        let mut ended = quotas.filter(|quota| quota.window.end <= complete).peekable();
        ended.peek().is_some() && ended.all(|quota| self.usage.is_held(quota.payer.bucket))
    }

    /// Closes an advance's windows that end by `complete`, and repays what they can. Returns `None` unless
    /// quotas with open windows carry the advance on.
    fn close_advance(&mut self, id: BucketId, complete: Micros, applied: &mut Applied) -> Option<()> {
        let advance = self.advances.get(id).filter(|_| !planted(Bug::CreditNotRepaid))?;
        let label = advance.label.clone();
        let fill = |quota: &PaidQuotaWindow| {
            let (fill, others) = (self.window_fill(quota), self.advances.concerning(quota.payer.bucket));
            let carried = others.filter(|(other, of)| of.is_carried && *other != id).map(|(_, of)| of.owed());
            let is_open = quota.window.end > complete;
            QuotaWindowSpending {
                spent: carried.filter(|_| is_open).fold(fill.spent, i64::saturating_add),
                ..fill
            }
        };
        let due = advance.due(&Vec::from_iter(label.quotas.iter().map(fill)), i64::MAX);
        let open = Vec::from_iter(label.quotas.iter().map(|quota| quota.window.end > complete));
        if due.sum() <= 0 || !open.contains(&true) {
            self.transfer(id, &due, applied);
            return None;
        }
        for quota in label.quotas.iter().filter(|quota| quota.window.end <= complete) {
            self.charge_quota(&label, quota, due.sum(), applied);
        }
        self.advances.carry(id, &open, &due);
        self.repay(id, applied);
        Some(())
    }

    /// Moves a cost from the credit to its quotas. `None` if there is nothing to move, or the credit is gone.
    fn transfer(&mut self, id: BucketId, repayment: &Repayment, applied: &mut Applied) -> Option<()> {
        let tokens = Some(repayment.sum()).filter(|tokens| *tokens != 0)?;
        let label = self.advances.get(id)?.label.clone();
        let (_, credit) =
            self.policy_named(&label.credit.policy).filter(|(_, credit)| credit.is_prepaid())?;
        let endless = credit.window_at(label.window().start)?;
        self.advances.record_repayment(id, repayment);
        let charged = if planted(Bug::OneQuotaRepays) { 1 } else { usize::MAX };
        label.quotas.iter().take(charged).for_each(|quota| self.charge_quota(&label, quota, tokens, applied));
        let returned = if planted(Bug::RepaymentLost) { 0 } else { tokens };
        self.charge((&label, &label.credit), (endless, None), returned.saturating_neg(), applied);
        self.update_credit(label.credit.bucket, None, applied);
        Some(())
    }

    fn charge_quota(
        &mut self,
        label: &AdvanceLabel,
        quota: &PaidQuotaWindow,
        tokens: i64,
        applied: &mut Applied,
    ) {
        self.charge((label, &quota.payer), (quota.window, quota.size.try_into().ok()), tokens, applied);
    }

    /// Charges the `payer` whole `tokens` in its usage row and, while the `window` runs, in its pool. `size`
    /// is the quota to show if the window has ended.
    fn charge(
        &mut self,
        (label, payer): (&AdvanceLabel, &Payer),
        (window, size): (Window, Option<u64>),
        tokens: i64,
        applied: &mut Applied,
    ) {
        let payers = label.quotas.iter().map(|quota| &quota.payer).chain([&label.credit]);
        let mut rows = payers.filter_map(|of| self.usage.row(of.bucket));
        let values = rows.next().map_or(&label.values, |row| row.values).clone();
        self.add_to_row((payer, &values), (window, size), (REPAID, tokens));
        if self.cluster.now() < Some(window.end) {
            self.take_from_pool(payer, window, tokens, applied);
        }
    }

    /// Adds whole tokens to the `payer`'s usage row, if its policy keeps usage. They count under one of the
    /// pool's own sources, such as repayments, rather than a region. A new row gets these `values`, and shows
    /// `size` as its quota if its `window` has ended.
    pub(super) fn add_to_row(
        &mut self,
        (payer, values): (&Payer, &Values),
        (window, size): (Window, Option<u64>),
        tokens: (UsageSource, i64),
    ) -> Option<()> {
        let ((_, policy), customer_map, bucket) =
            (self.policy_named(&payer.policy)?, self.customers(), payer.bucket);
        let period = UsagePeriod { policy: payer.policy.clone(), window, keep: policy.keeps_usage? };
        let owner =
            RowOwner { tenant: customer_map.tenant(policy, bucket), is_meter: policy.meter.is_some() };
        let is_running = self.cluster.now() < Some(window.end);
        let limit = if is_running || owner.is_meter { quota_of(customer_map, policy, bucket) } else { size };
        self.usage.add_from_pool(
            UsageLabel { period, bucket, values: values.clone() },
            (owner, limit),
            tokens,
        );
        Some(())
    }

    /// Takes whole `tokens` from the pool of the `payer`'s running `window`.
    pub(super) fn take_from_pool(
        &mut self,
        payer: &Payer,
        window: Window,
        tokens: i64,
        applied: &mut Applied,
    ) {
        if let Some((id, policy)) = self.policy_named(&payer.policy) {
            let account = WindowAccount { policy: id, bucket: payer.bucket, end: window.end };
            self.adjust(account, -policy.scale.tokens(tokens), applied);
        }
    }
}
