//! Erases a customer's name and data from the cluster, in three steps:
//!
//! 1. The pool drops all that it has of the customer, and lists a hash of the name.
//! 2. Each region deletes the customer's counts of usage from its store, and confirms that. Until then the
//!    pool ignores what the region reports under that name.
//! 3. After each of these entries, every member replaces its log and its snapshots.
//!
//! Buckets and the pool's ledgers hold no names, so they stay. But a bucket's *books* must still balance: its
//! limit must equal what is used plus what is left. So the deleted usage is recorded as *drift* (spending
//! that usage does not show), and its tokens are given back. A name that is registered again thus starts with
//! a full quota and without credit.

use crate::Pool;
use crate::entry::{
    AdvanceReport, Applied, ConfirmErasures, CustomerRefusal, Erase, Op, ResetNote, SetBucket, UsageReport,
};
use crate::erasures::{ERASED_BUCKETS_MAX, ErasedNames, Erasure};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::pauses::Pause;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Pool {
    /// Erases a customer, and returns the customers' new revision.
    pub(super) fn erase(&mut self, op: &Erase, applied: &mut Applied) -> Result<u64, CustomerRefusal> {
        let now = self.cluster.caught_up_time().ok_or(CustomerRefusal::NoTime)?;
        self.erasures.make_room()?;
        let erasure = Erasure { customer: op.customer, keys: op.keys.clone(), at: now };
        let names = ErasedNames::from_iter([&erasure]);
        let others = op.other_rows.iter().take(ERASED_BUCKETS_MAX).copied();
        let rows = Vec::from_iter(BTreeSet::from_iter(self.usage.buckets_of(op.customer).chain(others)));

        let with_books =
            BTreeSet::from_iter(rows.iter().filter(|row| self.refund_erased_usage(**row, applied)));
        self.erase_customer(op.customer, &names, &rows);
        self.open_overdrawn_windows(|name| CustomerId::in_bucket(name) == op.customer);
        let lacks_books = |set: &&SetBucket| !with_books.contains(&set.reset.bucket);
        for set in op.credits.iter().filter(lacks_books) {
            // Ignore a refusal: it leaves only a debt under the name's hash, and must not stop the erasure.
            let _ = self.set_bucket(set, applied);
        }

        self.erasures.add(erasure, &rows, self.cluster.holders().map(|member| member.id));
        let order = ResetNote::of_order("a customer was erased".into(), op.note.clone());
        self.trail.add_reset(self.ledgers.resets.next_number(), &order);
        Ok(self.customers().revision())
    }

    /// Drops the `customer` and the usage `rows` of these buckets. Every table that has a customer's name,
    /// notes or money needs a line here.
    fn erase_customer(&mut self, customer: CustomerId, names: &ErasedNames, rows: &[BucketId]) {
        self.erase_estimates(names, rows);
        self.credit_statements.erase(customer);
        for &bucket in rows {
            self.usage.erase_row(bucket);
            self.former_terms.forget_row(bucket);
            self.split_corrections.forget(bucket);
        }
        for id in Vec::from_iter(self.advances.of_customer(customer).map(|(id, _)| id)) {
            self.advances.remove(id);
        }
        self.expiries.erase(customer);
        self.limits.customers.erase(customer);
        self.histories.erase(customer);
        self.scheduled.erase(customer);
        self.former_terms.erase(customer);
        self.gaps.forget_customer(customer);
        let resets = self.trail.erase_resets(|reset| names.matches_values_text(reset.bucket, &reset.values));
        self.ledgers.resets.erase_notes(|of| resets.contains(&of) || CustomerId::in_bucket(of) == customer);
        self.erase_pauses(names);
    }

    /// Gives a bucket its used tokens back, so that limit, usage and remainder still add up once its usage is
    /// deleted. Returns false if the pool keeps no such books for the bucket.
    fn refund_erased_usage(&mut self, bucket: BucketId, applied: &mut Applied) -> bool {
        let Some(row) = self.usage.row(bucket) else { return false };
        let policy = self.policy_named(&row.period.policy);
        let Some(found) = policy.and_then(|(id, _)| self.statement(id, bucket)) else { return false };
        let totals = row.totals.to_vec();
        for member in self.cluster.holders() {
            let Some(source) =
                self.cluster.live_dataset_id(member.id).map(|dataset_id| (member.id, dataset_id))
            else {
                continue;
            };
            if let Some((_, total)) = totals.iter().find(|(of, _)| *of == source) {
                let drift = self.limits.books.drift(bucket, source) + Tokens(*total);
                self.limits.books.set_drift(found.account(), source, drift);
            }
        }
        self.limits.corrections.forget(&bucket);
        self.adjust(found.account(), found.used, applied);
        true
    }

    pub(super) fn confirm_erasures(&mut self, op: &ConfirmErasures) {
        if self.usage.last_report(op.region) == (op.epoch, op.seq) {
            self.erasures.confirm(op.region, op.number);
        }
    }

    pub(super) fn sweep_erasures(&mut self) {
        if let Some(now) = self.cluster.now().filter(|_| self.erasures.last() > 0) {
            self.erasures.sweep(now, |region| self.cluster.holders().any(|member| member.id == region));
        }
    }

    /// A copy of `op` without the names of erased customers, which its sender may not have deleted yet.
    /// `None` if `op` needs no change.
    pub(super) fn without_erased_names(&self, op: &Op) -> Option<Op> {
        (self.erasures.last() > 0).then_some(())?;
        let usage = |report: &UsageReport| {
            let (names, mut report) = (self.erasures.due_in(report.region)?, report.clone());
            for (_, counts) in &mut report.periods {
                counts.retain(|count| !names.matches_bucket_values(count.bucket, &count.values));
            }
            Some(Box::new(report))
        };
        Some(match op {
            Op::ReportUsage(report, source) => Op::ReportUsage(usage(report)?, *source),
            Op::ReportAdvances(report) => {
                let (names, mut report) =
                    (self.erasures.due_in(report.region)?, AdvanceReport::clone(report));
                report
                    .counts
                    .retain(|(label, _)| !names.matches_bucket_values(label.credit.bucket, &label.values));
                Op::ReportAdvances(Box::new(report))
            }
            Op::ReportEstimates(report) => {
                let (names, mut report) = (self.erasures.due_in(report.region)?, report.clone());
                report.opened.retain(|(_, estimate)| !names.matches_estimate(estimate));
                Op::ReportEstimates(report)
            }
            // A pause does not say which region sent it, and its sender repeats it until the pool has it. So
            // keep the pause, and drop only the name.
            Op::Pause(pauses) => {
                let due = self.cluster.holders().filter_map(|member| self.erasures.due_in(member.id));
                let due = Vec::from_iter(due);
                let nameless = |(bucket, pause): &(BucketId, Pause)| {
                    let is_erased = due.iter().any(|names| names.matches_values_text(*bucket, &pause.values));
                    let values = if is_erased { Arc::default() } else { Arc::clone(&pause.values) };
                    (*bucket, Pause { values, ..pause.clone() })
                };
                Op::Pause(pauses.iter().map(nameless).collect())
            }
            _ => return None,
        })
    }
}
