//! Opens the windows of short quotas, and sizes their [standing allotments](crate::pool::standing).

use crate::pool::Pool;
use crate::pool::allocate::allotments;
use crate::pool::entry::{OpenWindow, RegionId, StandingAsk};
use crate::pool::ledgers::BUCKETS_MAX;
use crate::pool::members::MemberPhase;
use crate::pool::standing::Circumstances;

impl Pool {
    pub(super) fn open_short_window(&mut self, op: &OpenWindow) {
        if self.cluster.leases_stay() {
            self.open_ledger(op);
            // The window may have ended on the way, and the region still wants more of the next.
            op.ask.and_then(|ask| self.enlarge_standing(op, &ask));
        }
    }

    fn open_ledger(&mut self, &OpenWindow { policy, name, start, .. }: &OpenWindow) -> Option<()> {
        let slot = self.limits.policies.slot(policy).filter(|slot| self.limits.may_have_standing(slot))?;
        let window = self.limits.open_window(&self.cluster, policy, name, Some(start)).ok()??;
        let bucket = slot.policy()?.window_bucket(name, start)?;
        if self.ledgers.buckets.contains_key(&bucket) {
            return None;
        }
        let with_epoch = |(region, tokens)| (region, self.cluster.members.epoch(region).0, tokens);
        let standing: Vec<_> = self.ledgers.standing.counted(name, window).map(with_epoch).collect();
        let (capacity, ledger) =
            self.ledgers.open((&self.limits, &self.cluster), (policy, bucket), Some(window))?;
        for (region, epoch, tokens) in standing {
            allotments::allot_unasked(&capacity, ledger, (region, epoch), tokens);
        }
        Some(())
    }

    fn enlarge_standing(&mut self, op: &OpenWindow, ask: &StandingAsk) -> Option<()> {
        let is_member = self.cluster.members.phase(ask.region) == MemberPhase::Active;
        let slot = self.limits.policies.slot(op.policy).filter(|_| is_member)?;
        let (policy, now) = (slot.policy()?, self.cluster.now()?);
        let window = policy.window_at(now)?;
        let ledger = self.ledgers.buckets.get(&policy.window_bucket(op.name, window.start)?);
        let records = ledger.into_iter().flat_map(|ledger| &ledger.records);
        let active: Vec<RegionId> = records.filter(|r| r.demand.is_positive()).map(|r| r.region).collect();
        let (revision, pool) = (self.limits.standing_revision(slot, window)?, slot.pool.1);
        let ask = StandingAsk {
            saves_memory: ask.saves_memory || self.ledgers.standing.len() >= BUCKETS_MAX,
            ..*ask
        };
        self.ledgers.standing.enlarge(
            op.name,
            &ask,
            &Circumstances { revision, pool, now, window, active: &active },
        );
        Some(())
    }
}
