//! Reconciles quota buckets with their counted usage. A bucket's *books* balance if its limit equals what is
//! used plus what is left. Its [statement](crate::Statement) shows the difference, which is added to its
//! pool.
//!
//! *Drift* is the amount by which a region's bucket and its usage count disagree. A *gap* is a period for
//! which usage may have been lost.

use crate::Pool;
use crate::allocate::allotments;
use crate::books::WindowAccount;
use crate::entry::{Applied, BucketToReconcile, Reconcile};
use crate::gaps::GapCause;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use std::collections::{BTreeMap, BTreeSet};

impl Pool {
    pub(super) fn reconcile(&mut self, op: &Reconcile, applied: &mut Applied) {
        let is_live = self.cluster.live_dataset_id(op.region) == Some(op.dataset_id);
        let mut may_reconcile = BTreeMap::new();
        for &BucketToReconcile { policy, bucket, drift, former_drift } in &op.buckets {
            let Some(found) = self.statement(policy, bucket) else { continue };
            let mut tokens = Tokens::ZERO;
            // A drift applies even if usage has a gap, because the store's own count proves it.
            if is_live && drift != former_drift && former_drift == self.stated_drift(bucket, op.region) {
                self.limits.books.set_drift(found.account(), (op.region, op.dataset_id), drift);
                tokens += if planted(Bug::DriftGivenTwice) { drift + drift } else { drift } - former_drift;
            }
            if found.is_proven && *may_reconcile.entry(policy).or_insert_with(|| self.may_reconcile(policy)) {
                tokens += found.difference;
            }
            self.adjust(found.account(), tokens, applied);
        }
    }

    /// Adds `tokens` to a bucket's pool, serves waiting regions, and notifies the regions that have a record.
    pub(super) fn adjust(&mut self, account: WindowAccount, tokens: Tokens, applied: &mut Applied) {
        self.limits.books.add(account, tokens);
        let WindowAccount { policy, bucket, .. } = account;
        let Some(window) = self.ledgers.window(bucket).filter(|_| tokens != Tokens::ZERO) else { return };
        let Some((capacity, ledger)) = self.ledger_mut(policy, bucket, Some(window)) else { return };
        allotments::distribute(&capacity, ledger, None);
        applied.records.extend(ledger.records.iter().map(|record| (record.region, bucket)));
    }

    /// Those of the `policies` in which every used bucket has a usage row, except buckets whose whole usage
    /// was lost in a gap.
    pub(super) fn policies_with_all_rows(&self, policies: Vec<u32>) -> BTreeSet<u32> {
        let crowded = if policies.is_empty() { BTreeSet::new() } else { self.usage.incomplete_policies() };
        let is_uncounted =
            |name| self.gaps.all().any(|gap| gap.cause == GapCause::Uncounted && gap.policies.contains(name));
        let has_all_rows = |id: &u32| {
            let name = self.limits.policies.policy(*id).map(|policy| &policy.name);
            name.is_some_and(|name| !crowded.contains(&**name) && !is_uncounted(name))
        };
        policies.into_iter().filter(has_all_rows).collect()
    }

    /// The tokens missing from a bucket that has a ledger but no usage row, with the account to add them to.
    pub(super) fn missing_tokens_without_usage(
        &self,
        policy: u32,
        bucket: BucketId,
    ) -> Option<(WindowAccount, Tokens)> {
        self.usage.row(bucket).is_none().then_some(())?;
        let window =
            self.ledgers.window(bucket).filter(|window| self.runs_without_set_back(policy, *window))?;
        Some((WindowAccount { policy, bucket, end: window.end }, self.lacking(policy, bucket, window)?))
    }

    /// Splits an operator's correction in two. The tokens that the bucket was missing anyway count as given
    /// back, since the correction replaces them. Only the rest counts as added to the limit.
    pub(crate) fn book_correction(&mut self, policy: u32, bucket: BucketId) {
        let Some(window) = self.ledgers.window(bucket) else { return };
        let Some((difference, _)) = self.difference(policy, bucket, window) else { return };
        self.limits.books.add(WindowAccount { policy, bucket, end: window.end }, difference);
        self.limits.corrections.add(bucket, -difference);
    }
}
