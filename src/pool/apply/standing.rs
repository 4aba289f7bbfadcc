//! Opens the windows of short quotas, and sizes their [standing allotments](crate::pool::standing).

use crate::pool::Pool;
use crate::pool::allocate::allotments;
use crate::pool::entry::{OpenWindow, RegionId, StandingAsk};
use crate::pool::members::MemberPhase;
use crate::pool::standing::Circumstances;
use crate::pool::state::BUCKETS_MAX;

impl Pool {
    pub(super) fn open_short_window(&mut self, op: &OpenWindow) {
        if self.leases_stay() {
            self.open_ledger(op);
            // The window may have ended on the way, and the region still wants more of the next.
            op.ask.and_then(|ask| self.enlarge_standing(op, &ask));
        }
    }

    fn open_ledger(&mut self, &OpenWindow { policy, name, start, .. }: &OpenWindow) -> Option<()> {
        let slot = self.policies.slot(policy).filter(|slot| self.may_have_standing(slot))?;
        let window = self.open_window(slot, name, Some(start)).ok()??;
        let bucket = slot.policy()?.window_bucket(name, start)?;
        if self.buckets.contains_key(&bucket) {
            return None;
        }
        let with_epoch = |(region, tokens)| (region, self.members.epoch(region).0, tokens);
        let standing: Vec<_> = self.standing.counted(name, window).map(with_epoch).collect();
        self.with_any_ledger(policy, bucket, Some(window), |capacity, ledger, _| {
            for (region, epoch, tokens) in standing {
                allotments::allot_unasked(capacity, ledger, (region, epoch), tokens);
            }
        })
    }

    fn enlarge_standing(&mut self, op: &OpenWindow, ask: &StandingAsk) -> Option<()> {
        let is_member = self.members.phase(ask.region) == MemberPhase::Active;
        let slot = self.policies.slot(op.policy).filter(|_| is_member)?;
        let (policy, now) = (slot.policy()?, self.cluster_time(self.raft_time)?);
        let window = policy.window_at(now)?;
        let ledger = self.buckets.get(&policy.window_bucket(op.name, window.start)?);
        let records = ledger.into_iter().flat_map(|ledger| &ledger.records);
        let active: Vec<RegionId> = records.filter(|r| r.demand.is_positive()).map(|r| r.region).collect();
        let (revision, pool) = (self.standing_revision(slot, window)?, slot.capacity()?.burst);
        let ask =
            StandingAsk { saves_memory: ask.saves_memory || self.standing.len() >= BUCKETS_MAX, ..*ask };
        self.standing.enlarge(op.name, &ask, &Circumstances { revision, pool, now, window, active: &active });
        Some(())
    }
}
