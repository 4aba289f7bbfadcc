//! Works out what quotas should repay to prepaid credit. Credit pays for a request when its quota cannot pay
//! at once, which is an *advance*. If the quota proves to have had room, the cost moves back to it.

use crate::Pool;
use crate::advances::{Advance, QuotaWindowSpending, Repayment};
use crate::allocate::allotments;
use crate::capacity::{KnownCapacity, PoolCapacity};
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::LeaseRecord;
use crate::usage::{REPAID, UsageSource};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::Policy;
use quorate_quota::usage::{AdvanceLabel, PaidQuotaWindow};

/// The repayment that quotas can make to their credit now, and what holds up the rest.
#[derive(Debug)]
pub(crate) struct DueRepayments {
    pub(crate) now: Repayment,
    /// The buckets whose tokens the regions must return before more can be repaid.
    pub(crate) awaits: Vec<BucketInWindow>,
}

/// A policy's id, one of its buckets, and the bucket's window.
pub type BucketInWindow = (u32, BucketId, Window);

impl Pool {
    /// The policy in force with this name, and its id.
    pub(crate) fn policy_named(&self, name: &str) -> Option<(u32, &Policy)> {
        let found = self.limits.policies.iter().find(|(_, policy, _)| *policy.name == *name);
        found.map(|(id, policy, _)| (id, &**policy))
    }

    /// What an advance's quotas should repay now, and which buckets they wait for. Only tokens that are free
    /// in a pool move, so that quotas and credit together keep their bound.
    pub(crate) fn due_to_credit(&self, advance: &Advance) -> Option<DueRepayments> {
        let (AdvanceLabel { quotas, credit, .. }, now) = (&advance.label, self.cluster.now()?);
        let has_ended = |quota: &PaidQuotaWindow| quota.window.end <= now;
        if quotas.iter().all(has_ended) {
            return Some(DueRepayments { now: advance.due(&[], i64::MAX), awaits: Vec::new() });
        }
        // Other regions may have yet to report an ended window, so it is not known to have room.
        let fill =
            |quota| if has_ended(quota) { QuotaWindowSpending::default() } else { self.window_fill(quota) };
        let fills = Vec::from_iter(quotas.iter().map(fill));
        // Leave with the credit what it has paid for open estimates, so that its usage row still shows them.
        let (owed, held) = (advance.owed(), self.usage.held(credit.bucket));
        let settled = if owed > 0 && held > 0 { owed.saturating_sub(held).max(0) } else { i64::MAX };
        let wanted = advance.due(&fills, settled).sum();
        let payers: Vec<BucketInWindow> = match wanted {
            0 => return None,
            1.. => quotas.iter().map(|quota| self.account_of(quota)).collect::<Option<_>>()?,
            _ => {
                let (id, policy) = self.policy_named(&credit.policy)?;
                vec![(id, credit.bucket, policy.window_at(now)?)]
            }
        };
        let (mut most, mut awaits) = (settled, Vec::new());
        for payer in payers.into_iter().filter(|_| wanted < 0 || !planted(Bug::RepaidFromNothing)) {
            let (capacity, ledger) = self.ledger_to_take_from(payer)?;
            let free =
                self.scale(payer.0).count(allotments::available_to(&capacity, &ledger, Some(REPAID.0)));
            most = most.min(free);
            awaits.extend((free < wanted.saturating_abs()).then_some(payer));
        }
        Some(DueRepayments { now: advance.due(&fills, most), awaits })
    }

    fn account_of(&self, quota: &PaidQuotaWindow) -> Option<BucketInWindow> {
        Some((self.policy_named(&quota.payer.policy)?.0, quota.payer.bucket, quota.window))
    }

    /// The limit and spending of a quota's window. An unknown window counts as having no room.
    pub(crate) fn window_fill(&self, quota: &PaidQuotaWindow) -> QuotaWindowSpending {
        self.known_window_fill(quota).unwrap_or_default()
    }

    /// The limit and spending of a quota's window, if known. For an ended window that requires counted usage,
    /// since its ledger is gone.
    pub(crate) fn known_window_fill(
        &self,
        PaidQuotaWindow { payer, window, .. }: &PaidQuotaWindow,
    ) -> Option<QuotaWindowSpending> {
        let ((id, policy), bucket) = (self.policy_named(&payer.policy)?, payer.bucket);
        let row = self.counts_usage(id, window.start).then(|| self.usage.row(bucket));
        if self.cluster.now() >= Some(window.end) {
            return Some(match row? {
                Some(row) => QuotaWindowSpending {
                    limit: i64::try_from(row.limit).unwrap_or(i64::MAX),
                    spent: row.used,
                },
                None => QuotaWindowSpending { limit: i64::MAX, spent: 0 },
            });
        }
        let limit = self.quota_size(policy, bucket) + self.limits.corrections.added(&bucket);
        let spent = row.map(|row| row.map_or(0, |row| row.used)).or_else(|| {
            let (capacity, ledger) = self.ledger_to_take_from((id, bucket, *window))?;
            Some(policy.scale.count(limit - ledger.level.tokens - self.in_regions(&capacity, &ledger)))
        })?;
        Some(QuotaWindowSpending { limit: policy.scale.count(limit), spent })
    }

    /// Whether the regions share this window through a pool.
    pub(crate) fn has_pool(&self, (policy, bucket, window): BucketInWindow) -> bool {
        let found = self.ledger_with_known_capacity(
            policy,
            bucket,
            self.cluster.raft_time,
            KnownCapacity::only(Some(window)),
        );
        found.is_some_and(|(capacity, _)| capacity.division.pooled)
    }

    /// The ledger of a running window, if tokens can be taken from its pool.
    fn ledger_to_take_from(
        &self,
        (policy, bucket, window): BucketInWindow,
    ) -> Option<(PoolCapacity<'_>, Ledger)> {
        // Standing allotments come out of a short window only when its ledger opens.
        let is_open = window.is_budget() || self.ledgers.window(bucket).is_some();
        let found = self.ledger_with_known_capacity(
            policy,
            bucket,
            self.cluster.raft_time,
            KnownCapacity::only(Some(window)),
        );
        let is_running = self.cluster.now()? < window.end;
        found.filter(|(capacity, ledger)| is_running && is_open && capacity.division.pooled && !ledger.frozen)
    }

    /// Whether a repayment waits for the tokens that regions hold of this bucket.
    pub(crate) fn is_awaited_for_credit(&self, bucket: BucketId) -> bool {
        let mut due = self.advances.concerning(bucket).filter_map(|(_, of)| self.due_to_credit(of));
        !self.advances.is_empty()
            && due.any(|due| due.awaits.iter().any(|(_, awaited, _)| *awaited == bucket))
    }

    /// Whether the policy's usage covers all of the window that begins at `start`.
    pub(crate) fn counts_usage(&self, id: u32, start: Micros) -> bool {
        self.limits.policies.policy(id).is_some_and(|policy| policy.keeps_usage.is_some())
            && self.limits.given_back.has_counted(id, start)
    }

    /// The unspent tokens of a window that all regions hold, by their lease records. A region without a
    /// record counts with its whole reserve.
    fn in_regions(&self, capacity: &PoolCapacity<'_>, ledger: &Ledger) -> Tokens {
        let start = capacity.start.unwrap_or_default();
        let reserve = |region| match self.cluster.has_reserve(region, start) {
            true => self.limits.reserve(capacity, region).burst,
            false => Tokens::ZERO,
        };
        let of = |region| ledger.record(region).map_or_else(|| reserve(region), LeaseRecord::balance);
        self.cluster.holders().map(|member| of(member.id)).sum()
    }

    /// The [ids](AdvanceLabel::id) of the advances after the one `after`, for incremental scans.
    pub fn advance_ids_after(&self, after: Option<BucketId>) -> impl Iterator<Item = BucketId> {
        self.advances.after(after)
    }

    /// A bucket whose tokens the region `me` should return, so that the advance with this `id` can be repaid.
    /// `None` if it seems to hold no such tokens.
    #[must_use]
    pub fn must_return_for_credit(&self, id: BucketId, me: RegionId) -> Option<BucketInWindow> {
        let mut awaited = self.due_to_credit(self.advances.get(id)?)?.awaits.into_iter();
        awaited.find(|bucket| self.held_by(*bucket, me).is_some_and(Tokens::is_positive))
    }

    fn held_by(&self, (id, bucket, window): BucketInWindow, me: RegionId) -> Option<Tokens> {
        let (capacity, ledger) = self.ledger_to_take_from((id, bucket, window))?;
        let reserve = match self.cluster.has_reserve(me, window.start) {
            true => self.limits.reserve(&capacity, me).burst,
            false => Tokens::ZERO,
        };
        let record = ledger.record(me).filter(|record| self.cluster.can_spend(record));
        Some(match self.reported_use(id, (bucket, window.start), me) {
            Some(used) => reserve + record.map_or(Tokens::ZERO, |own| own.burst) - used,
            None => record.map_or(reserve, LeaseRecord::unspent),
        })
    }

    /// Whether the pool has yet to record this `total` of an advance, as counted by the store data `source`.
    #[must_use]
    pub fn lacks_advance(&self, source: UsageSource, label: &AdvanceLabel, total: i64) -> bool {
        self.advances.total(label, source) != total && label.window().end > self.usage.final_until()
    }

    /// Whether the pool needs a usage report of the region that is complete `until` this time, even an empty
    /// one.
    #[must_use]
    pub fn awaits_report(&self, region: RegionId, until: Micros) -> bool {
        let next = self.advances.ending_after(self.usage.complete_until(region)).next();
        self.usage.awaits(region, until) || next.is_some_and(|(end, _)| end <= until)
    }
}
