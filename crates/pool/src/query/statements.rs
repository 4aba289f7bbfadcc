//! Compares what a bucket has left with its counted usage. This comparison is the bucket's *books*, and a
//! *statement* is its result. For a pooled quota or credit with `usage`:
//!
//! ```text
//! limit + corrected − used = remaining + difference
//! ```
//!
//! A region's store (its Redis) counts usage in the same script that charges the bucket. So what a store's
//! present data has used appears on both sides of the equation. The pool can therefore tell the difference
//! without asking the stores, even for a busy bucket. If a store's bucket and usage count disagree all the
//! same, its region reports that as *drift*. A *gap* is a period for which usage may have been lost.

use super::withheld::{WithheldBy, Withholding};
use crate::Pool;
use crate::books::WindowAccount;
use crate::capacity::{KnownCapacity, PoolCapacity};
use crate::entry::{LEVEL_USAGE_RECONCILIATION, RegionId};
use crate::gaps::{Gap, GapCause};
use crate::ledger::Ledger;
use crate::usage::UsageRow;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::Policy;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How long a store's lost data may still be in use after its new data has begun, since clocks differ.
pub(super) const CLOCK_SLACK: Micros = Micros::seconds(3);
/// The most buckets with possibly lost usage that are examined for one policy when listing withheld tokens.
const DOUBTED_BUCKETS_MAX: usize = 2_048;

/// One bucket's limit, usage and missing tokens in its running window, in whole tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Statement {
    /// See [`PolicyView::id`](crate::PolicyView::id).
    pub policy: u32,
    pub bucket: BucketId,
    pub window: Window,
    pub limit: Tokens,
    pub used: Tokens,
    /// The tokens that operators' corrections and resets have added.
    pub corrected: Tokens,
    /// The tokens that the tenant is missing according to the books. Negative if it has too many.
    pub difference: Tokens,
    /// The usage is exact: no loss of usage counts can have left it too low.
    pub is_complete: bool,
    /// The difference is certain enough to settle without an operator. A negative difference is certain even
    /// if usage was lost, since that usage would only make it more negative.
    pub is_proven: bool,
}

impl Statement {
    pub(crate) fn account(&self) -> WindowAccount {
        WindowAccount { policy: self.policy, bucket: self.bucket, end: self.window.end }
    }
}

/// Looks up the [`Statement`] for a row of the usage table.
pub struct Statements<'a> {
    pool: &'a Pool,
    ids: BTreeMap<&'a str, u32>,
}

impl Statements<'_> {
    /// The statement for a row of the usage table. `None` if its window is over, or its policy cannot be
    /// reconciled with usage.
    #[must_use]
    pub fn of(&self, row: &UsageRow<'_>) -> Option<Statement> {
        self.pool.statement_of(*self.ids.get(&*row.period.policy)?, row)
    }

    /// The ids of the policies whose buckets can be reconciled with their usage.
    pub fn policies(&self) -> impl Iterator<Item = u32> {
        self.ids.values().copied()
    }
}

/// Whether a policy's buckets can be reconciled with its usage. A shadow policy's cannot, since its usage
/// includes requests that it would have denied. Nor can those of a quota that counts in millionths, since it
/// was charged before it kept usage.
fn keeps_books(policy: &Policy) -> bool {
    policy.keeps_usage.is_some()
        && policy.period().is_some()
        && !policy.shadow
        && policy.scale == Scale::Whole
}

impl Pool {
    #[must_use]
    pub fn statements(&self) -> Statements<'_> {
        let kept = self.limits.policies.iter().filter(|(_, policy, _)| keeps_books(policy));
        Statements { pool: self, ids: kept.map(|(id, policy, _)| (&*policy.name, id)).collect() }
    }

    /// A bucket's statement. `None` unless the bucket has a usage row in a running, pooled window, and usage
    /// was counted for that whole window.
    #[must_use]
    pub fn statement(&self, policy: u32, bucket: BucketId) -> Option<Statement> {
        let row = self.usage.row(bucket)?;
        (self.limits.policies.policy(policy)?.name == row.period.policy).then_some(())?;
        self.statement_of(policy, &row)
    }

    fn statement_of(&self, id: u32, row: &UsageRow<'_>) -> Option<Statement> {
        let policy = self.limits.policies.policy(id).filter(|policy| keeps_books(policy))?;
        let (bucket, window, now) = (row.bucket, row.period.window, self.cluster.now()?);
        let gaps = || self.gaps.marking(row, (Some(Micros::ZERO), None), now);
        let is_covered = gaps().all(|gap| gap.cause != GapCause::Uncounted)
            // Below this level, a correction includes what was withheld.
            && (self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION || !self.limits.corrections.has_adjusted(&bucket));
        (is_covered && self.runs_without_set_back(id, window)).then_some(())?;
        let (difference, is_frozen) = self.difference(id, bucket, window)?;
        let is_doubted = row.is_incomplete && self.limits.books.usage_gaps_accepted_at(id).is_none()
            || gaps().any(|gap| self.gap_leaves_usage_in_doubt(id, gap));
        Some(Statement {
            policy: id,
            bucket,
            window,
            limit: self.quota_size(policy, bucket),
            used: Tokens(row.used),
            corrected: self.limits.corrections.added(&bucket),
            difference,
            is_complete: !is_doubted && !is_frozen,
            is_proven: (!is_doubted || difference < Tokens::ZERO) && !is_frozen,
        })
    }

    /// Whether a policy's `window` is running, and was not affected by an operator setting cluster time back.
    pub(crate) fn runs_without_set_back(&self, id: u32, window: Window) -> bool {
        let is_prepaid = self.limits.policies.policy(id).is_some_and(|policy| policy.is_prepaid());
        self.cluster.now().is_some_and(|now| now < window.end)
            && (is_prepaid || self.set_backs.concerning(window).next().is_none())
    }

    /// The tokens that a bucket is missing ([`Statement::difference`]), and whether its ledger is frozen.
    /// Works for a bucket without a usage row too.
    pub(crate) fn difference(&self, id: u32, bucket: BucketId, window: Window) -> Option<(Tokens, bool)> {
        let policy = self.limits.policies.policy(id).filter(|policy| keeps_books(policy))?;
        let (capacity, ledger) = self.ledger_with_known_capacity(
            id,
            bucket,
            self.cluster.raft_time,
            KnownCapacity::only(Some(window)),
        )?;
        (capacity.division.pooled && self.limits.given_back.has_counted(id, window.start)).then_some(())?;
        let is_lost =
            |(region, dataset_id): (RegionId, u64)| self.cluster.live_dataset_id(region) != Some(dataset_id);
        let totals = self.usage.row(bucket).into_iter().flat_map(|row| row.totals);
        let used_in_lost = totals.filter(|(of, _)| is_lost(*of)).map(|(_, total)| Tokens(*total)).sum();
        let limit = self.quota_size(policy, bucket) + self.limits.corrections.added(&bucket);
        Some((limit - used_in_lost - self.held(&capacity, &ledger, bucket), ledger.frozen))
    }

    /// The tokens that a bucket is missing in its running `window`, even if it has no usage row. `None` if it
    /// cannot be reconciled with usage.
    #[must_use]
    pub fn lacking(&self, policy: u32, bucket: BucketId, window: Window) -> Option<Tokens> {
        let difference = match self.usage.row(bucket) {
            Some(_) => self.statement(policy, bucket)?.difference,
            None => self.difference(policy, bucket, window)?.0,
        };
        Some(difference.or_zero())
    }

    /// A quota's limit for this bucket, with its top-ups.
    pub(crate) fn quota_size(&self, policy: &Policy, bucket: BucketId) -> Tokens {
        let quota = crate::apply::quota_in(&self.limits.limit(policy, bucket)).unwrap_or(0);
        policy.scale.tokens(i64::try_from(quota).unwrap_or(i64::MAX))
    }

    /// The tokens in the pool, plus those that the regions' present datasets hold or have counted as used.
    fn held(&self, capacity: &PoolCapacity<'_>, ledger: &Ledger, bucket: BucketId) -> Tokens {
        let allotted = ledger.records.iter().filter(|record| self.cluster.can_spend(record));
        let drifts = self.cluster.holders().map(|member| self.stated_drift(bucket, member.id));
        ledger.level.tokens + allotted.map(|record| record.burst).sum() + self.intact_reserves(capacity)
            - drifts.sum()
    }

    /// The sum of the regions' reserves that their stores can use in the window of this `capacity`.
    pub(super) fn intact_reserves(&self, capacity: &PoolCapacity<'_>) -> Tokens {
        let start = capacity.start.unwrap_or_default();
        let is_late = |region| self.limits.late_regions.until(capacity.slot.id, region) > Some(start);
        let intact =
            self.cluster.holders().filter(|m| self.cluster.has_reserve(m.id, start) && !is_late(m.id));
        intact.map(|member| self.limits.reserve(capacity, member.id).burst).sum()
    }

    /// The tokens by which the region's bucket and its usage count disagree, as it has reported for its
    /// store's present data.
    #[must_use]
    pub fn stated_drift(&self, bucket: BucketId, region: RegionId) -> Tokens {
        let dataset_id = self.cluster.live_dataset_id(region);
        dataset_id.map_or(Tokens::ZERO, |dataset_id| self.limits.books.drift(bucket, (region, dataset_id)))
    }

    /// Whether this gap leaves the policy's usage in doubt. False once an operator has given tokens back
    /// since the gap. Also false for a policy that gives back automatically, which accepts that a token may
    /// be spent twice.
    pub(crate) fn gap_leaves_usage_in_doubt(&self, id: u32, gap: &Gap) -> bool {
        let is_accepted =
            gap.end().zip(self.limits.books.usage_gaps_accepted_at(id)).is_some_and(|(end, at)| end <= at);
        let policy = self.limits.policies.policy(id);
        !is_accepted
            && policy.is_some_and(|of| gap.policies.contains(&of.name) && !Withholding::ends_by_itself(of))
            && !planted(Bug::DoubtGivenBack)
    }

    /// Whether counted usage tells what each bucket of the policy has spent since `start`. Gaps that list the
    /// few buckets that they affect are allowed.
    pub(super) fn is_counted_since(&self, id: u32, start: Micros) -> bool {
        let marks_all = |gap: &&Gap| gap.buckets.is_none() && gap.end().is_none_or(|end| start <= end);
        self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION
            && self.limits.policies.policy(id).is_some_and(|policy| keeps_books(policy))
            && self.limits.given_back.has_counted(id, start)
            && self.set_backs.concerning(Window { start, end: Micros::MAX }).next().is_none()
            && !self.gaps.all().filter(marks_all).any(|gap| self.gap_leaves_usage_in_doubt(id, gap))
    }

    /// Whether the policy's statements are stable: no policy change, pass over all buckets or recount of
    /// usage is under way that could still alter them.
    pub(crate) fn is_quiescent(&self, id: u32, now: Micros) -> bool {
        let has_reported_gaps = |region| match self.cluster.gaps(region) {
            Some(gaps) => gaps.store.is_none_or(|until| until < now - CLOCK_SLACK),
            None => self.cluster.dataset_id(region).is_none(),
        };
        self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION
            && self.is_settled()
            && !self.is_scanning_buckets()
            && self.limits.schedule(id).is_none_or(|schedule| schedule.awaited_version().is_none())
            && self
                .cluster
                .holders()
                .all(|member| has_reported_gaps(member.id) && !self.awaits_recount(member.id))
    }

    /// Whether the policy's buckets may get their missing tokens back without an operator, where their usage
    /// is complete. Tokens withheld after a restore from backup always need an operator.
    #[must_use]
    pub fn may_reconcile(&self, id: u32) -> bool {
        let may_end =
            |part: Withholding| part.can_be_given_back && !part.causes.contains(&WithheldBy::Restore);
        let now = self.cluster.agreed_time();
        now.is_some_and(|now| self.is_quiescent(id, now) && self.withholding_of(id, now).is_none_or(may_end))
    }

    /// What the policy still withholds from the buckets that gaps in usage name, after all other buckets have
    /// got their tokens back.
    pub(super) fn withheld_in_doubt(&self, id: u32, now: Micros) -> Option<Withholding> {
        (self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION).then_some(())?;
        let policy = self.limits.policies.policy(id).filter(|policy| keeps_books(policy))?;
        let gaps = Vec::from_iter(self.gaps.all().filter(|gap| self.gap_leaves_usage_in_doubt(id, gap)));
        let named =
            gaps.iter().rev().flat_map(|gap| gap.buckets.iter().flatten().map(|of| (*of, &gap.region)));
        let (mut lacking, mut regions) = (BTreeMap::new(), BTreeSet::new());
        for (bucket, region) in named.take(DOUBTED_BUCKETS_MAX) {
            if let Some(found) = self.statement(id, bucket).filter(|found| found.difference.is_positive()) {
                lacking.insert(bucket, found);
                regions.insert(Arc::clone(region));
            }
        }
        let worst = lacking.values().max_by_key(|found| found.difference)?;
        Some(Withholding {
            id,
            policy: Arc::clone(&policy.name),
            tokens: Tokens::ZERO,
            allotted: worst.difference,
            whole: worst.limit.max(worst.difference),
            scale: policy.scale,
            until: lacking.values().map(|found| found.window.end).max()?,
            calendar_until: None,
            causes: regions.into_iter().map(WithheldBy::DataLoss).collect(),
            can_be_given_back: self.is_quiescent(id, now),
            can_ever_be_given_back: true,
            knows_usage: true,
            is_counted: false,
            in_doubt: Some((lacking.len(), lacking.values().map(|found| found.difference).sum())),
        })
    }
}
