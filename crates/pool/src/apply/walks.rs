//! Runs the steps of [walks](crate::walks): passes over many buckets that take several log entries. Most of
//! this file is the walk of a *give-back*, which returns tokens that were presumed spent after a data loss or
//! a change. A bucket's *books* compare its limit with what is used and what is left.
//!
//! Part of a give-back applies to a whole policy at once: it restores lost reserves and reduced shares. That
//! is safe only once each bucket's spending has been deducted, so the last step does it. Each earlier step
//! applies it on trial to its own buckets, and adds to their pools in advance what they will gain.

use crate::Pool;
use crate::books::WindowAccount;
use crate::entry::{Applied, GiveBackScope, LEVEL_USAGE_RECONCILIATION};
use crate::given_back::GiveBackAmount;
use crate::walks::{GiveBackBasis, GiveBackProgress, WALK_SCAN_MAX, WALK_STEP, WalkCursor, step};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use std::collections::BTreeMap;

/// The Raft time between two steps of a walk, so that the log has room for other work.
const STEP_GAP: Micros = Micros::millis(100);

/// One bucket that a step of a give-back visits.
struct GiveBackBucket {
    policy: u32,
    bucket: BucketId,
    /// The missing tokens that the bucket must not get back, because its counted usage may be too low.
    kept: Tokens,
    /// The size that the bucket's pool would need for its level to be what it was before this step.
    size: Option<Tokens>,
}

impl Pool {
    /// Whether the scan after a data loss, or a give-back, is still running. No other give-back begins
    /// meanwhile.
    #[must_use]
    pub fn is_scanning_buckets(&self) -> bool {
        self.ledgers.loss_scan.is_some() || self.walks.give_back_progress.is_some()
    }

    /// Whether a pass over all buckets is under way, or quotas have yet to repay prepaid credit from tokens
    /// that were given back to them.
    #[must_use]
    pub fn has_steps_left(&self) -> bool {
        self.is_scanning_buckets() || self.walks.repaying.is_some()
    }

    /// Runs the next step of each walk, if one is due.
    pub(super) fn step_walks(&mut self, applied: &mut Applied) {
        if self.cluster.raft_time < self.walks.next_at {
            return;
        }
        self.ledgers.continue_loss_scan((&self.limits, &self.cluster), WALK_SCAN_MAX);
        if let Some(give_back_progress) = self
            .walks
            .give_back_progress
            .take()
            .filter(|give_back_progress| give_back_progress.basis == self.give_back_basis())
        {
            self.continue_give_back(give_back_progress, applied);
        }
        if let Some(WalkCursor { after }) = self.walks.repaying {
            let page = Vec::from_iter(self.advances.after(after).take(WALK_STEP));
            let last = page.last().copied().filter(|_| page.len() == WALK_STEP);
            self.walks.repaying = last.map(|last| WalkCursor { after: Some(last) });
            self.repay_all(page, applied);
        }
        self.schedule_next_step();
    }

    /// Sets the time of the walks' next step. Call this after a step.
    pub(super) fn schedule_next_step(&mut self) {
        if self.is_scanning_buckets() || self.walks.repaying.is_some_and(|cursor| cursor.after.is_some()) {
            self.walks.next_at = self.cluster.raft_time + STEP_GAP;
        }
    }

    /// The state that a give-back depends on. A running give-back is abandoned if this changes.
    pub(super) fn give_back_basis(&self) -> GiveBackBasis {
        let dataset_id =
            self.cluster.members.all().map(|member| self.cluster.live_dataset_id(member.id)).collect();
        GiveBackBasis { version: self.version(), set_backs: self.set_backs.count(), dataset_id }
    }

    /// Runs the next step of a give-back. Returns its final progress if that was the last step.
    pub(super) fn continue_give_back(
        &mut self,
        mut give_back_progress: GiveBackProgress,
        applied: &mut Applied,
    ) -> Option<GiveBackProgress> {
        if let Some(now) = self.cluster.agreed_time() {
            let (page, is_last) = self.next_page(&mut give_back_progress, now);
            if is_last {
                self.finish_give_back(&mut give_back_progress, &page, now);
                applied.acknowledged |=
                    !give_back_progress.give_backs.is_empty() || !give_back_progress.rebalanced.is_empty();
                return Some(give_back_progress);
            }
            self.give_back_early(&mut give_back_progress, &page, now);
        }
        self.walks.give_back_progress = Some(give_back_progress);
        None
    }

    /// Applies a running give-back to a bucket that has just been corrected. The walk may have passed the
    /// bucket before it had a ledger.
    pub(super) fn give_back_to_corrected_bucket(&mut self, policy: u32, bucket: BucketId) {
        let Some(mut give_back_progress) =
            self.walks.give_back_progress.take().filter(|of| of.basis == self.give_back_basis())
        else {
            return;
        };
        // Visit a bucket again only if its books can be checked. Otherwise the second visit would take back
        // tokens that the correction has counted on.
        let is_due =
            self.limits.books.pending(policy, bucket).is_none() || self.statement(policy, bucket).is_some();
        if let Some(now) =
            self.cluster.agreed_time().filter(|_| is_due && give_back_progress.concerns(policy))
        {
            self.give_back_early(&mut give_back_progress, &[(policy, bucket)], now);
        }
        self.walks.give_back_progress = Some(give_back_progress);
    }

    /// The buckets for a give-back's next step, each with its policy id, and whether that step is the last.
    /// Buckets without a usage row come first, so that none is missed by getting a row meanwhile.
    fn next_page(
        &self,
        give_back_progress: &mut GiveBackProgress,
        now: Micros,
    ) -> (Vec<(u32, BucketId)>, bool) {
        let policies = self.limits.policies.iter().filter(|(id, ..)| give_back_progress.concerns(*id));
        let ids: BTreeMap<&str, u32> = policies.map(|(id, policy, _)| (&*policy.name, id)).collect();
        let [most, mut looks] =
            [WALK_STEP, WALK_SCAN_MAX].map(|size| step(size, self.cluster.feature_level()));
        let mut page = Vec::new();
        if ids.is_empty() {
            return (page, true);
        }
        let mut is_full = |page: &Vec<_>| {
            looks = looks.saturating_sub(1);
            looks == 0 || page.len() >= most
        };
        if let Some(WalkCursor { after }) = give_back_progress.ledgers.take() {
            for (bucket, id) in self.ledgers.buckets_after(after) {
                let has_row =
                    || self.usage.row(bucket).is_some_and(|row| ids.get(&*row.period.policy) == Some(&id));
                page.extend((give_back_progress.concerns(id) && !has_row()).then_some((id, bucket)));
                if is_full(&page) {
                    give_back_progress.ledgers = Some(WalkCursor { after: Some(bucket) });
                    return (page, false);
                }
            }
        }
        for row in self.usage.rows(None, give_back_progress.rows.after) {
            let is_open = || now < row.period.window.end || self.ledgers.policy_of(row.bucket).is_some();
            page.extend(ids.get(&*row.period.policy).filter(|_| is_open()).map(|id| (*id, row.bucket)));
            if is_full(&page) {
                give_back_progress.rows.after = Some(row.bucket);
                return (page, false);
            }
        }
        (page, true)
    }

    fn finish_give_back(
        &mut self,
        give_back_progress: &mut GiveBackProgress,
        page: &[(u32, BucketId)],
        now: Micros,
    ) {
        let visits = self.free_lost_allotments_in_page(give_back_progress, page, now);
        for (&id, unused) in &mut give_back_progress.give_backs {
            let give_back = GiveBackAmount {
                at: now,
                reserves: self.lost_reserves(id, now),
                unused: std::mem::take(unused),
            };
            self.limits.give_back(id, give_back);
            self.ledgers.lost.give_back(id);
            if self.leases_slots(id) {
                self.give_back_slots(id);
            }
        }
        self.balance_page(give_back_progress, &visits);
        if !give_back_progress.give_backs.is_empty() {
            // Make regions check their buckets: a region must return a restored share if the pool has already
            // spent it.
            self.limits.customers.note_reduction();
        }
        if self.cluster.feature_level() < LEVEL_USAGE_RECONCILIATION {
            return;
        }
        let is_given = |id: &u32| {
            give_back_progress.give_backs.contains_key(id) || give_back_progress.rebalanced.contains(id)
        };
        if give_back_progress.scope == GiveBackScope::All {
            for id in Vec::from_iter(self.statements().policies().filter(is_given)) {
                self.limits.books.accept_gaps(id, give_back_progress.at);
            }
        }
        self.walks.repaying = Some(WalkCursor::default());
    }

    /// Adds to these buckets' pools now what the give-back's last step will add. Reductions wait for the last
    /// step.
    fn give_back_early(
        &mut self,
        give_back_progress: &mut GiveBackProgress,
        page: &[(u32, BucketId)],
        now: Micros,
    ) {
        let visits = self.free_lost_allotments_in_page(give_back_progress, page, now);
        let give_backs = Vec::from_iter(give_back_progress.give_backs.iter_mut().map(|(&id, unused)| {
            (
                id,
                GiveBackAmount {
                    at: now,
                    reserves: self.lost_reserves(id, now),
                    unused: std::mem::take(unused),
                },
            )
        }));
        let former = self.limits.try_give_back(give_backs);
        self.balance_page(give_back_progress, &visits);
        let sizes = Vec::from_iter(visits.iter().map(|visit| self.pool_size(visit.policy, visit.bucket)));
        give_back_progress.give_backs = self
            .limits
            .undo_give_back(former)
            .into_iter()
            .map(|(id, give_back)| (id, give_back.unused))
            .collect();
        for (GiveBackBucket { policy, bucket, size, .. }, last) in visits.into_iter().zip(sizes) {
            if give_back_progress.give_backs.contains_key(&policy)
                && let Some(window) = self.window_of(bucket)
                && let Some((due, present)) = size.max(last).zip(self.pool_size(policy, bucket))
            {
                self.limits
                    .books
                    .add_pending(WindowAccount { policy, bucket, end: window.end }, due - present);
            }
        }
    }

    /// Puts the buckets' lost allotments back into their pools, and records how much each bucket is to be
    /// given back.
    fn free_lost_allotments_in_page(
        &mut self,
        give_back_progress: &mut GiveBackProgress,
        page: &[(u32, BucketId)],
        now: Micros,
    ) -> Vec<GiveBackBucket> {
        let visit = |&(policy, bucket): &(u32, BucketId)| {
            let Some(unused) = give_back_progress.give_backs.get_mut(&policy) else {
                return GiveBackBucket { policy, bucket, kept: Tokens::ZERO, size: None };
            };
            let found = (give_back_progress.scope == GiveBackScope::Counted)
                .then(|| self.statement(policy, bucket))
                .flatten();
            let kept = found.filter(|found| !found.is_proven).map_or(Tokens::ZERO, |of| of.difference);
            let (size, is_prepaid) = (self.pool_size(policy, bucket), self.tracks_lost_credit(policy));
            let freed = self
                .ledgers
                .return_lost_allotments((policy, bucket), |of| is_prepaid && !self.cluster.can_spend(of));
            match self.tokens_to_give_back(policy, bucket, now) {
                Tokens::ZERO => unused.remove(&bucket),
                tokens => unused.insert(bucket, tokens),
            };
            GiveBackBucket { policy, bucket, kept, size: size.map(|size| size - freed) }
        };
        page.iter().map(visit).collect()
    }

    /// Adds to each bucket's pool the tokens that its books show as missing, except those that it must not
    /// get back.
    fn balance_page(&mut self, give_back_progress: &mut GiveBackProgress, visits: &[GiveBackBucket]) {
        if self.cluster.feature_level() < LEVEL_USAGE_RECONCILIATION {
            return;
        }
        for &GiveBackBucket { policy, bucket, kept, .. } in visits {
            let due = match self.statement(policy, bucket) {
                Some(found) => Some((found.account(), found.difference - kept)),
                None if give_back_progress.policies_with_all_rows.contains(&policy) => {
                    self.missing_tokens_without_usage(policy, bucket)
                }
                None => None,
            };
            if let Some((account, tokens)) = due.filter(|(_, tokens)| *tokens != Tokens::ZERO) {
                self.limits.books.add(account, tokens);
                give_back_progress.rebalanced.extend(give_back_progress.books_only.get(&policy));
            }
        }
    }

    fn window_of(&self, bucket: BucketId) -> Option<Window> {
        self.ledgers.window(bucket).or_else(|| Some(self.usage.row(bucket)?.period.window))
    }

    /// The size of a quota bucket's pool: the tokens that it holds when none are allotted to regions.
    fn pool_size(&self, policy: u32, bucket: BucketId) -> Option<Tokens> {
        let start = self.window_of(bucket)?.start;
        Some(self.limits.capacity(&self.cluster, policy, bucket, Some(start))?.burst)
    }
}
