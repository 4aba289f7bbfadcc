//! Applies a *give-back*. After a data loss or a change, a quota *withholds* the tokens that may have been
//! spent in its running windows. A give-back makes them available again. Below, a *store* is a region's
//! Redis, a *reserve* is what a region may spend without a lease, and an *allotment* is a lease of a quota. A
//! bucket's *books* compare its limit with what is used and what is left.
//!
//! - **Exhausted and capped shares** become whole. Each store still knows what it has spent.
//! - **A window that a region has left or joined** is divided among the regions that serve now.
//! - **A reserve that was lost with a store's data** stays empty there, and the pool gets as much instead.
//! - **Allotments and prepaid credit** that lost stores held at their last report return to their pools.
//! - **Where usage is kept**, a bucket's pool also gets what lost stores had been allotted, and loses what
//!   they had reported as used.
//! - **Where books are kept**, each bucket is then left without a difference.
//! - **A corrected bucket** gets nothing that its correction has made up for.
//! - **A `split` quota** has no pool. Its regions count the window as if it began now.
//! - **A token bucket whose shares have moved** gets what its pool lacks, and its absent reserves are full.
//!
//! For many buckets this takes [several log entries](super::walks).

use crate::Pool;
use crate::capacity::PoolCapacity;
use crate::entry::{
    Applied, GiveBack, GiveBackScope, LEVEL_ON_PARTITION, LEVEL_RECOVERS_LOST_TOKENS, PolicyOutcome,
    RegionId, ResetNote,
};
use crate::given_back::GiveBackAmount;
use crate::ledger::Ledger;
use crate::members::{Member, MemberPhase};
use crate::query::withheld::Withholding;
use crate::usage::REPAID;
use crate::walks::{GiveBackProgress, WalkCursor};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use std::collections::{BTreeMap, BTreeSet};

impl Pool {
    pub(super) fn give_back(
        &mut self,
        give: &GiveBack,
        scope: GiveBackScope,
        applied: &mut Applied,
    ) -> PolicyOutcome {
        if give.version != self.limits.policies.version() {
            return PolicyOutcome::Conflict(self.limits.policies.version());
        }
        let Some(now) = self.cluster.agreed_time() else { return PolicyOutcome::Refused };
        let named: BTreeSet<u32> = give.policies.iter().copied().collect();
        let mut due = self.withheld(now);
        let is_proven = |part: &Withholding| part.is_counted && self.may_reconcile(part.id);
        let is_selected =
            |part: &Withholding| named.contains(&part.id) && (scope == GiveBackScope::All || is_proven(part));
        due.retain(|part| is_selected(part) && part.can_be_given_back && part.in_doubt.is_none());
        let mut given = Vec::from_iter(due.iter().map(|part| part.id));
        let (buckets, counted): (Vec<u32>, Vec<u32>) = given
            .iter()
            .partition(|id| self.limits.policies.policy(**id).is_some_and(|policy| policy.is_token_bucket()));
        if counted.is_empty() && !buckets.is_empty() {
            self.limits.customers.note_reduction();
        }
        buckets.into_iter().for_each(|id| self.refill_moved_shares(id, now));
        let with_books = Vec::from_iter(self.statements().policies().filter(|_| scope == GiveBackScope::All));
        let is_books_only = |id: &u32| named.contains(id) && !given.contains(id) && self.may_reconcile(*id);
        let books_only = BTreeSet::from_iter(with_books.iter().copied().filter(is_books_only));
        if !counted.is_empty() || !books_only.is_empty() {
            let give_back_progress = GiveBackProgress {
                scope,
                at: now,
                basis: self.give_back_basis(),
                give_backs: counted.into_iter().map(|id| (id, BTreeMap::new())).collect(),
                books_only: books_only.clone(),
                rebalanced: BTreeSet::new(),
                policies_with_all_rows: self.policies_with_all_rows(with_books),
                ledgers: Some(WalkCursor::default()),
                rows: WalkCursor::default(),
            };
            // If the give-back needs further steps, it may yet adjust any of the `books_only` policies, so
            // name them all.
            given.extend(
                self.continue_give_back(give_back_progress, applied)
                    .map_or(books_only, |done| done.rebalanced),
            );
            self.schedule_next_step();
        }
        if given.is_empty() {
            return PolicyOutcome::Refused;
        }
        let number = self.ledgers.resets.next_number();
        let names = given.iter().filter_map(|id| Some(&*self.limits.policies.policy(*id)?.name));
        let note = ResetNote::of_give_back(names.collect::<Vec<_>>().join(", "), give.note.clone());
        self.trail.add_reset(number, &note);
        applied.acknowledged = true;
        PolicyOutcome::Reset(number)
    }

    /// Gives a token bucket policy the tokens that it lacks since its shares moved between regions and pool.
    fn refill_moved_shares(&mut self, id: u32, now: Micros) {
        let lacked = self.limits.policies.fill(id, self.cluster.raft_time);
        self.ledgers.advance((&self.limits, &self.cluster), &|policy| policy == id, |capacity, ledger, _| {
            ledger.level.tokens += lacked;
            ledger.clip(capacity);
        });
        self.limits.given_back.set(id, GiveBackAmount { at: now, ..GiveBackAmount::default() });
    }

    /// The tokens that a give-back adds to this bucket's pool for lost data (see [`GiveBackAmount::unused`]).
    /// Call this after returning its lost allotments to the pool.
    pub(super) fn tokens_to_give_back(&self, id: u32, bucket: BucketId, now: Micros) -> Tokens {
        let unused = self.unused_in_lost_data(id, bucket, now).unwrap_or_default();
        self.tokens_not_to_give_back(id, bucket).map_or(unused, |tokens| unused.min(-tokens))
    }

    /// The withheld tokens that a bucket must not get back, although its usage does not show them as spent.
    /// Either an operator's correction has replaced them, or a lease record shows that the lost reserve was
    /// spent.
    fn tokens_not_to_give_back(&self, id: u32, bucket: BucketId) -> Option<Tokens> {
        let tokens = Some(self.ledgers.lost.accounted_for(bucket)).filter(|tokens| tokens.is_positive())?;
        let is_known = self.cluster.feature_level() >= LEVEL_RECOVERS_LOST_TOKENS
            && self.ledgers.policy_of(bucket) == Some(id);
        let goes_by_usage =
            self.limits.policies.policy(id)?.keeps_usage.is_some() && self.usage.row(bucket).is_some();
        (is_known && (!goes_by_usage || self.limits.corrections.has_adjusted(&bucket))).then_some(tokens)
    }

    /// The regions that have lost their reserve of this quota, which a give-back adds to the pool instead.
    /// Each comes with the cluster time until which its store lacks data.
    pub(super) fn lost_reserves(&self, policy: u32, now: Micros) -> Vec<(RegionId, Micros)> {
        let is_pooled = self.limits.may_be_pooled(policy);
        let lost = self.cluster.holders().filter(|_| is_pooled).filter_map(|member| {
            match self.cluster.gaps(member.id)?.store {
                _ if planted(Bug::EveryReserveGivenBack) => Some((member.id, now)),
                until => Some((member.id, until?)),
            }
        });
        lost.chain(self.removed_regions_with_credit(policy).map(|member| (member.id, now))).collect()
    }

    /// Whether the policy is prepaid credit whose lost tokens the pool remembers for a give-back.
    pub(crate) fn tracks_lost_credit(&self, policy: u32) -> bool {
        let policy = self.limits.policies.policy(policy);
        self.cluster.feature_level() >= LEVEL_ON_PARTITION && policy.is_some_and(|policy| policy.is_prepaid())
    }

    /// The removed regions that may still have held prepaid credit of this policy when they left.
    pub(crate) fn removed_regions_with_credit(&self, policy: u32) -> impl Iterator<Item = Member> {
        let is_kept = self.tracks_lost_credit(policy);
        self.cluster.members.all().filter(move |m| is_kept && m.phase == MemberPhase::Removed && !m.witness)
    }

    /// The tokens of a bucket that were allotted to stores that then lost their data, less what those stores
    /// had reported as used. `None` if the bucket has no counted usage.
    fn unused_in_lost_data(&self, id: u32, bucket: BucketId, now: Micros) -> Option<Tokens> {
        let policy = self.limits.policies.policy(id).filter(|policy| policy.keeps_usage.is_some())?;
        let row = self.usage.row(bucket).filter(|row| row.period.policy == policy.name)?;
        (self.limits.may_be_pooled(id) && now < row.period.window.end).then_some(())?;
        let lost = row
            .totals
            .iter()
            .filter(|(of, _)| of.0 != REPAID.0 && self.cluster.live_dataset_id(of.0) != Some(of.1));
        let used = self.scale(id).tokens(lost.map(|(_, total)| *total).fold(0, i64::saturating_add));
        let ledger = self.ledger_at(id, bucket, self.cluster.raft_time);
        let allotted = ledger.map(|(capacity, ledger)| self.allotted_to_lost_data(&capacity, &ledger));
        let unused = allotted.unwrap_or_default() - used.or_zero();
        // Usage is an incomplete measure if the window began before usage was counted, or an operator has
        // corrected the bucket.
        let is_whole = self.limits.given_back.has_counted(id, row.period.window.start)
            && !self.limits.corrections.has_adjusted(&bucket);
        Some(if is_whole { unused } else { unused.min(Tokens::ZERO) })
    }

    /// The tokens that a bucket's pool has allotted to stores that have since lost their data.
    pub(crate) fn allotted_to_lost_data(&self, capacity: &PoolCapacity<'_>, ledger: &Ledger) -> Tokens {
        let live = ledger.records.iter().filter(|record| self.cluster.can_spend(record));
        capacity.burst - ledger.level.tokens - live.map(|record| record.burst).sum()
    }
}
