//! Gives back what quotas withhold of their running windows, because it may have been spent.
//!
//! - **Shares that a change or a restore has capped** become whole. Each store still knows what it has spent.
//! - **A window that a region has left or joined** is divided among the regions that serve now.
//! - **A reserve that was lost with a store's data** stays empty there, and the pool gets as much instead.
//! - **Allotments and prepaid credit** that lost stores held at their last report return to their pools.
//! - **Where usage is kept**, a bucket's pool also gets what lost stores had been allotted, and loses what
//!   they had reported as used.
//! - **A `split` quota** has no pool. Its regions count the window as if it began now.

use crate::bugs::{Bug, planted};
use crate::pool::Pool;
use crate::pool::entry::{Applied, GiveBack, PolicyOutcome, RegionId, ResetNote};
use crate::pool::given_back::Gift;
use crate::pool::members::MemberPhase;
use crate::pool::policies::slot::PolicySlot;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use std::collections::{BTreeMap, BTreeSet};

impl Pool {
    pub(super) fn give_back(&mut self, give: &GiveBack, applied: &mut Applied) -> PolicyOutcome {
        if give.version != self.policies.version() {
            return PolicyOutcome::Conflict(self.policies.version());
        }
        let Some(now) = self.agreed_cluster_time() else { return PolicyOutcome::Refused };
        let named: BTreeSet<u32> = give.policies.iter().copied().collect();
        let mut due = self.withheld(now);
        due.retain(|withheld| named.contains(&withheld.id) && withheld.can_be_given_back);
        if due.is_empty() {
            return PolicyOutcome::Refused;
        }
        due.iter().for_each(|withheld| self.free_lost_credit(withheld.id));
        let mut unused = self.unused_in_lost_data(&due.iter().map(|withheld| withheld.id).collect(), now);
        for id in due.iter().map(|withheld| withheld.id) {
            let reserves = self.lost_reserves(id, now);
            self.given_back
                .set(id, Gift { at: now, reserves, unused: unused.remove(&id).unwrap_or_default() });
            self.peaks.give_back(id, &mut self.windows, &self.policies);
            self.layouts.give_back(id);
            self.schedules.give_back(id, now);
            self.late_regions.forget(id);
            self.retired.forget_restore(id);
        }
        // A region must return a share that has come back, if the bucket's pool has spent it.
        self.customers.note_reduction();
        let (number, names) = (self.resets.next_number(), due.iter().map(|withheld| &*withheld.policy));
        let note = ResetNote::of_give_back(names.collect::<Vec<_>>().join(", "), give.note.clone());
        self.trail.add_reset(number, &note);
        applied.acknowledged = true;
        PolicyOutcome::Reset(number)
    }

    /// The regions whose reserves the pool of a quota takes over, each with the end of its store's gap.
    fn lost_reserves(&self, policy: u32, now: Micros) -> Vec<(RegionId, Micros)> {
        let is_pooled = self.may_be_pooled(policy);
        let lost =
            self.holders().filter(|_| is_pooled).filter_map(|member| match self.gaps(member.id)?.store {
                _ if planted(Bug::EveryReserveGivenBack) => Some((member.id, now)),
                until => Some((member.id, until?)),
            });
        lost.chain(self.gone_with_credit(policy).map(|member| (member.id, now))).collect()
    }

    /// See [`Gift::unused`], for each of these policies.
    fn unused_in_lost_data(
        &self,
        policies: &BTreeSet<u32>,
        now: Micros,
    ) -> BTreeMap<u32, BTreeMap<BucketId, Tokens>> {
        let slots = policies.iter().filter_map(|id| self.policies.slot(*id));
        let counted: BTreeMap<&str, &PolicySlot> = slots
            .filter(|slot| self.may_be_pooled(slot.id))
            .filter_map(|slot| Some((&*slot.policy().filter(|p| p.keeps_usage.is_some())?.name, slot)))
            .collect();
        let mut all = BTreeMap::<u32, BTreeMap<BucketId, Tokens>>::new();
        let rows = (!counted.is_empty()).then(|| self.usage.rows(None, None)).into_iter().flatten();
        for row in rows.filter(|row| now < row.period.window.end) {
            let Some(slot) = counted.get(&*row.period.policy) else { continue };
            let lost = row.totals.iter().filter(|((region, data), _)| self.live_data(*region) != Some(*data));
            let used = self.scale(slot.id).tokens(lost.map(|(_, total)| *total).fold(0, i64::saturating_add));
            let unused = self.lost_allotments(slot, row.bucket) - used.or_zero();
            // Usage says too little of a window that began before it, or that an operator has corrected.
            let is_whole = self.given_back.has_counted(slot.id, row.period.window.start)
                && !self.corrections.has_adjusted(&row.bucket);
            let unused = if is_whole { unused } else { unused.min(Tokens::ZERO) };
            if unused != Tokens::ZERO {
                all.entry(slot.id).or_default().insert(row.bucket, unused);
            }
        }
        all
    }

    /// The data of a region that can still spend.
    fn live_data(&self, region: RegionId) -> Option<u64> {
        self.datasets.data(region).filter(|_| self.members.phase(region) != MemberPhase::Removed)
    }

    /// What has left a bucket's pool for stores that have since lost their data.
    fn lost_allotments(&self, slot: &PolicySlot, bucket: BucketId) -> Tokens {
        let Some(capacity) = self.capacity(slot, bucket).filter(|_| self.buckets.contains_key(&bucket))
        else {
            return Tokens::ZERO;
        };
        let ledger = self.ledger_at(slot, &capacity, bucket, self.raft_time);
        let live = ledger.records.iter().filter(|record| {
            let since = self.live_data(record.region).and(self.datasets.first_epoch(record.region));
            since.is_some_and(|since| record.is_allotment_since(since))
        });
        capacity.burst - ledger.level.tokens - live.map(|record| record.burst).sum()
    }
}
