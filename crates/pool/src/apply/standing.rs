//! Opens the windows of short quotas, and sizes their [standing allotments](crate::standing): the tokens that
//! a region gets in every window without asking. To *open* a window is to create its ledger, the record of
//! who holds how much of it.

use crate::Pool;
use crate::allocate::allotments;
use crate::entry::{
    AckKept, LEVEL_ON_PARTITION, LEVEL_RECOVERS_LOST_TOKENS, LEVEL_SHARED_KEPT_PARTS, OpenWindow, RegionId,
    StandingAllotmentRequest,
};
use crate::ledgers::BUCKETS_MAX;
use crate::members::MemberPhase;
use crate::query::keeping::Failovers;
use crate::standing::AllotmentSizing;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::WALL_MAX;

impl Pool {
    pub(super) fn open_short_window(&mut self, op: &OpenWindow) {
        if self.cluster.has_liveness_leases() {
            self.open_ledger(op);
            // Enlarge even if the window has ended while the request travelled: the region still wants more
            // in the next one.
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
        let mut standing: Vec<_> = self.ledgers.standing.counted(name, window).map(with_epoch).collect();
        if planted(Bug::KeptStandingUncounted) {
            standing.retain(|(region, ..)| self.cluster.liveness.incarnation(*region).is_some());
        }
        let (capacity, ledger) =
            self.ledgers.open((&self.limits, &self.cluster), (policy, bucket), Some(window))?;
        let is_lost = |region| {
            self.cluster.feature_level() >= LEVEL_RECOVERS_LOST_TOKENS
                && self.cluster.has_lost_window(region, start)
        };
        for (region, epoch, tokens) in standing {
            allotments::allot_standing(&capacity, ledger, (region, epoch), tokens);
            // The region has lost its data in this window. Its new data takes no standing allotment here, but
            // the lost data may have taken one.
            if let Some(record) = ledger.record_mut(region).filter(|_| is_lost(region)) {
                record.mark_lost_beyond_reserve(capacity.share_of(region).burst);
            }
        }
        Some(())
    }

    /// Opens the running windows whose standing allotment exceeds the quota, among the buckets whose quota
    /// `may_be_lowered`. The region then sees that they are overdrawn, and returns its tokens. Does nothing
    /// if several regions serve.
    pub(super) fn open_overdrawn_windows(&mut self, may_be_lowered: impl Fn(BucketId) -> bool) {
        if !self.cluster.has_one_serving_region() {
            return;
        }
        let standing = &self.ledgers.standing;
        let overdrawn =
            standing.names().filter(|(_, name)| may_be_lowered(*name)).filter_map(|(policy, name)| {
                let AllotmentSizing { pool, window, .. } = self.sizing(policy, name, None)?;
                let counted: Tokens = standing.counted(name, window).map(|(_, tokens)| tokens).sum();
                (counted > pool?).then_some(OpenWindow { policy, name, start: window.start, ask: None })
            });
        for op in Vec::from_iter(overdrawn) {
            self.open_ledger(&op);
        }
    }

    fn enlarge_standing(&mut self, op: &OpenWindow, ask: &StandingAllotmentRequest) -> Option<()> {
        if self.cluster.members.phase(ask.region) != MemberPhase::Active {
            return None;
        }
        let (slot, now) = (self.limits.policies.slot(op.policy)?, self.cluster.now()?);
        let (policy, sizing) = (slot.policy()?, self.sizing(op.policy, op.name, Some(op.start))?);
        self.limits.standing_revision(slot, sizing.window)?;
        let ledger = self.ledgers.buckets.get(&policy.window_bucket(op.name, sizing.window.start)?);
        let records = ledger.into_iter().flat_map(|ledger| &ledger.records);
        let active: Vec<RegionId> = records.filter(|r| r.demand.is_positive()).map(|r| r.region).collect();
        let saves_memory = ask.saves_memory || self.ledgers.standing.len() >= BUCKETS_MAX;
        self.ledgers.standing.enlarge(
            op.name,
            &StandingAllotmentRequest { saves_memory, ..*ask },
            (&sizing, &active),
            now,
        );
        if self.resizes_standing_allotments() {
            self.ledgers.standing.fit(op.name, Some(sizing), now);
        }
        Some(())
    }

    /// Whether the feature level is high enough for standing allotments to shrink with their bucket's limit,
    /// and to have parts that outlast a partition.
    fn resizes_standing_allotments(&self) -> bool {
        self.cluster.feature_level() >= LEVEL_ON_PARTITION
    }

    /// The inputs for sizing a bucket's standing allotments, or `None` if the policy has none. The size
    /// ignores top-ups, which later windows will not have. It includes a limit override of the window that a
    /// region has `asked_in`, which probably recurs.
    fn sizing(&self, id: u32, name: BucketId, asked_in: Option<Micros>) -> Option<AllotmentSizing> {
        let slot = self.limits.policies.slot(id).filter(|slot| slot.has_standing_allotments())?;
        let (policy, customer_map) = (slot.policy()?, self.customers());
        let window = customer_map.window_at(policy, name, self.cluster.now()?)?;
        let overridden =
            asked_in.and_then(|start| customer_map.adjustment(policy.window_bucket(name, start)?).quota);
        let pool = match customer_map.limit_with(policy, name, overridden) {
            Some(limit) => self.limits.holdings(slot, &limit, Some(window.start))?.pool.1,
            None => slot.pool.1,
        };
        Some(AllotmentSizing {
            revision: (id, slot.divided_since()),
            pool: (asked_in.is_some() || !policy.takes_overrides()).then_some(pool),
            scale: policy.scale,
            // A failover is harmless here: whatever it undoes or strands ends with the short window.
            kept_percent: self.kept_percent(policy, Failovers::Harmless).unwrap_or(0),
            divides_kept_parts_fairly: self.cluster.feature_level() >= LEVEL_SHARED_KEPT_PARTS,
            window,
        })
    }

    /// Continues the periodic sweep over buckets, as far as is due after the time `elapsed`. It ends idle
    /// standing allotments, and fits the others to their limits.
    pub(super) fn sweep_standing(&mut self, elapsed: Micros) {
        let Some(now) = self.cluster.now() else { return };
        let swept = self.ledgers.standing.sweep(elapsed, now);
        if !self.resizes_standing_allotments() {
            return;
        }
        for (policy, name) in swept {
            let sizing = self.sizing(policy, name, None);
            self.ledgers.standing.fit(name, sizing, now);
        }
        // Acknowledge for a removed region: it has acknowledged its departure, or is dead.
        let has_left = |&(region, _): &_| self.cluster.members.phase(region) == MemberPhase::Removed;
        let gone = self.ledgers.standing.awaited(now).find(has_left);
        if let Some((region, reductions)) = gone
            && let Some(reached) = self.cluster.latest_region_time()
        {
            let (epoch, _) = self.cluster.members.epoch(region);
            self.ack_kept(&AckKept { region, epoch, reductions, reached });
        }
    }

    /// Ends a leaving region's standing allotments. No later change waits for it, so it must keep nothing.
    pub(super) fn end_standing(&mut self, region: RegionId) {
        if self.resizes_standing_allotments() {
            self.ledgers.standing.end_all_of(region, self.cluster.now().unwrap_or_default());
        }
    }

    /// Records that a region has read reductions of its kept parts: the standing tokens that it may go on
    /// using in a partition.
    pub(super) fn ack_kept(&mut self, ack: &AckKept) {
        let Some(now) = self.cluster.now() else { return };
        if self.cluster.members.epoch(ack.region).0 == ack.epoch {
            let reached = ack.reached.max(now).min(WALL_MAX);
            self.ledgers.standing.ack(&AckKept { reached, ..*ack }, now);
        }
    }
}
