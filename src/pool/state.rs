//! The lookups and updates that span several components of the [`Pool`].

use super::Pool;
use super::calendars::{self};
use super::capacity::PoolCapacity;
use super::corrections::{Correction, Corrections};
use super::entry::{GatewayConfig, LEASES_STAY, NameDataset, RegionId};
use super::given_back::GivenBack;
use super::layouts::PolicyLayouts;
use super::ledger::Ledger;
use super::ledger_map::LedgerMap;
use super::legacy::loans::{BucketLoans, Loans};
use super::legacy::peaks::RECORDS_PEAKS;
use super::liveness::Lives;
use super::members::MemberPhase;
use super::policies::Policies;
use super::policies::slot::{KEEPS_UNSPENT, PolicySlot};
use super::record::LeaseRecord;
use super::resets::Reset;
use super::schedules::Schedules;
use super::standing::Revision;
use super::windows::{QuotaBeforeChange, Windows};
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::customers::Book;
use crate::quota::policy::{Policy, Share};
use std::sync::Arc;

/// The most buckets with a ledger. For further buckets the pool refuses lease requests, and regions use only
/// their reserves.
pub const BUCKETS_MAX: usize = 4_000_000;

impl Pool {
    /// The feature level that all members support, according to the log. A member below it cannot take part
    /// in the cluster. See [`FEATURE_LEVEL`](super::FEATURE_LEVEL).
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.feature_level.max(1)
    }

    pub(super) fn raise_feature_level(&mut self, level: u32) {
        if self.feature_level < RECORDS_PEAKS && level >= RECORDS_PEAKS {
            self.peaks.distrust(self.policies.changed_quotas());
        }
        if self.feature_level < LEASES_STAY && level >= LEASES_STAY && self.buckets.len() > 0 {
            // The last region of a running cluster may not have replaced its replicas yet.
            self.standing.pause(self.raft_time);
        }
        self.feature_level = self.feature_level.max(level);
    }

    /// Whether the cluster is founded, and has yet to reach this build's feature level.
    #[must_use]
    pub fn is_upgrading(&self) -> bool {
        self.policies.version() > 0 && self.feature_level() < super::FEATURE_LEVEL
    }

    /// Whether the pool allots quotas, which requires that all members support it.
    #[must_use]
    pub fn allots_quotas(&self) -> bool {
        self.feature_level() >= NameDataset::FEATURE_LEVEL
    }

    /// Whether leases of token buckets stay, which requires that all members support it.
    #[must_use]
    pub fn leases_stay(&self) -> bool {
        self.feature_level() >= LEASES_STAY
    }

    pub(super) fn has_member(&self, name: &str) -> bool {
        self.members.find(name).is_some_and(|region| self.members.phase(region) != MemberPhase::Removed)
    }

    /// The gateway configurations that current members follow.
    pub fn gateway_configs(&self) -> impl Iterator<Item = &GatewayConfig> {
        self.gateways.iter().filter(|config| self.has_member(&config.region))
    }

    /// A region's lease record for a bucket.
    #[must_use]
    pub fn record(&self, bucket: BucketId, region: RegionId) -> Option<&LeaseRecord> {
        self.buckets.get(&bucket)?.record(region)
    }

    /// The reserve that a region may use: its share, or less while a policy change settles. `None` for an
    /// unlimited policy, or an unknown policy or region.
    #[must_use]
    pub fn usable_reserve(&self, policy: u32, region: RegionId) -> Option<Share> {
        let slot = self.policies.slot(policy)?;
        match slot.is_sized() || self.schedules.of(slot).is_some() {
            // Its layouts guard the buckets.
            true => slot.division()?.shares.get(usize::from(region.0)).copied(),
            false => slot.usable(region),
        }
    }

    /// Call this after policies or members have changed.
    pub(super) fn cap_moved_shares(&mut self, mut before: Vec<QuotaBeforeChange>) {
        before.retain(|quota| !self.schedules.governs(quota.id));
        let moved = if self.feature_level() >= RECORDS_PEAKS {
            let now = self.caught_up_time();
            self.peaks.after_change(before, &mut self.windows, &self.policies, now)
        } else {
            before.into_iter().filter(|quota| quota.is_frozen_by(&self.policies)).collect()
        };
        self.windows.after_change(moved, &self.policies, &mut self.never_pooled);
        self.peaks.set_caps(&mut self.windows, &self.policies);
        self.layouts.after_change(&self.policies, &self.members);
        self.start_schedules();
        let now = self.cluster_time(self.raft_time).unwrap_or_default();
        self.schedules.after_change(&self.policies, &self.members, now);
        self.tighten_caps(None);
        if !self.allots_quotas() {
            // The snapshot formats of older members have no place for it.
            self.never_pooled.clear();
        }
    }

    /// Call this after reserves have changed. See [`Windows::tighten_caps`].
    pub(super) fn tighten_caps(&mut self, cluster_time: Option<Micros>) {
        self.windows.tighten_caps(&self.policies, cluster_time, |id| !self.peaks.is_recorded(id));
        self.peaks.note_settled(&self.policies, cluster_time);
        self.layouts.settle_windows(&self.policies, cluster_time);
    }

    pub(super) fn capped_reserve_now(&self, policy: u32, region: RegionId) -> Option<(Micros, Share)> {
        self.capped_reserve_at(policy, region, || self.cluster_time(self.raft_time))
    }

    pub(super) fn capped_reserve_at(
        &self,
        policy: u32,
        region: RegionId,
        now: impl FnOnce() -> Option<Micros>,
    ) -> Option<(Micros, Share)> {
        let in_force = self.policies.slot(policy)?.policy();
        let moved = in_force.filter(|policy| policy.zone_change().is_some());
        if moved.is_some_and(|moved| calendars::is_late(&self.policies, moved, region, now())) {
            return Some((Micros::MAX, Share::default()));
        }
        let has_layouts = in_force.is_some_and(|policy| policy.is_sized());
        let caps = self.windows.caps(policy, region).filter(|_| !has_layouts);
        if let Some(until) = self.late_regions.until(policy, region) {
            return Some((caps.map_or(until, |(before, _)| before.max(until)), Share::default()));
        }
        let (before, share) = caps?;
        Some((before, share.capped_by(&self.usable_reserve(policy, region).unwrap_or_default())))
    }

    /// The cluster time at `raft_time`, in microseconds since the Unix epoch. `None` until a majority of
    /// members has reported a wall clock.
    #[must_use]
    pub fn cluster_time(&self, raft_time: Micros) -> Option<Micros> {
        self.windows.clocks.at(&self.members, raft_time.max(self.raft_time))
    }

    /// The cluster time, if a current majority has reported clocks. After a restore, the stored cluster time
    /// comes from the old cluster.
    pub(super) fn agreed_cluster_time(&self) -> Option<Micros> {
        self.windows.clocks.agreed(&self.members, self.raft_time)?;
        self.cluster_time(self.raft_time)
    }

    /// Whether the pool notes how far regions may be ahead of cluster time, which all members must support.
    #[must_use]
    pub fn tracks_lead(&self) -> bool {
        self.feature_level() >= LEASES_STAY
    }

    /// Whether the pool needs this member's clock to make up for the last election.
    #[must_use]
    pub fn awaits_clock(&self, member: RegionId) -> bool {
        self.tracks_lead()
            && self.members.phase(member) == MemberPhase::Active
            && !self.lead.has_reported(member)
    }

    /// The cluster time, unless it may still lag by what an election has lost.
    pub(super) fn caught_up_time(&self) -> Option<Micros> {
        self.agreed_cluster_time().filter(|_| !self.tracks_lead() || self.lead.has_caught_up(&self.members))
    }

    /// The latest time at which a region may have used shares that it has given up, if that is known.
    pub(super) fn furthest_time(&self) -> Option<Micros> {
        Some(self.caught_up_time()?.max(self.lead.acknowledged()))
    }

    /// The details of a bucket's newest reset, if that is a correction.
    #[must_use]
    pub fn correction(&self, bucket: &BucketId) -> Option<&Correction> {
        let reset = self.resets.get(bucket)?;
        self.corrections.get(bucket, reset)
    }

    /// A bucket's current capacity.
    pub(super) fn capacity<'a>(&'a self, slot: &'a PolicySlot, bucket: BucketId) -> Option<PoolCapacity<'a>> {
        self.capacity_at(slot, bucket, self.raft_time)
    }

    /// Like [`Self::capacity`]. A quota's bucket without a ledger is in the window that runs at `raft_time`.
    pub(super) fn capacity_at<'a>(
        &'a self,
        slot: &'a PolicySlot,
        bucket: BucketId,
        raft_time: Micros,
    ) -> Option<PoolCapacity<'a>> {
        let Self { policies, corrections, given_back, loans, liveness, layouts, customers, term, .. } = self;
        let capacities = Capacities {
            policies,
            corrections,
            given_back,
            loans,
            liveness,
            layouts,
            schedules: &self.schedules,
            book: customers.book(),
            term: *term,
        };
        let base = self
            .own_capacity_at(slot.id, bucket, raft_time)
            .or_else(|| self.windows.capacity(slot, bucket))?;
        Some(capacities.completed(base, (slot, &self.windows), bucket))
    }

    /// For queries: applies the running window's caps, and what was given back, to the `capacity` of a bucket
    /// without a ledger.
    pub(super) fn as_if_opened<'a>(
        &self,
        slot: &PolicySlot,
        bucket: BucketId,
        capacity: PoolCapacity<'a>,
    ) -> PoolCapacity<'a> {
        let is_capped = !capacity.is_own() && self.windows.capped_before(slot.id).is_some();
        if !is_capped && self.given_back.of(slot.id).is_none() || self.windows.get(bucket).is_some() {
            return capacity;
        }
        let running = |(policy, now): (&Arc<Policy>, _)| self.customers().window_at(policy, bucket, now);
        let Some(window) = slot.policy().zip(self.cluster_time(self.raft_time)).and_then(running) else {
            return capacity;
        };
        let capacity = if is_capped { self.windows.capacity_in(slot.id, window, capacity) } else { capacity };
        self.given_back.added_to(capacity, (slot, &self.windows), (bucket, window.start))
    }

    /// The bucket's window that begins at `start`, or `None` for a policy without windows. Fails if the
    /// window is not open, or if `start` does not suit the policy.
    pub(super) fn open_window(
        &self,
        slot: &PolicySlot,
        bucket: BucketId,
        start: Option<Micros>,
    ) -> Result<Option<Window>, ()> {
        match (slot.policy().filter(|policy| policy.period().is_some()), start) {
            (None, None) => Ok(None),
            (Some(policy), Some(start)) => {
                let window = self.customers().window_starting_at(policy, bucket, start).ok_or(())?;
                let cluster_time = self.cluster_time(self.raft_time).ok_or(())?;
                if Windows::is_open(window, cluster_time) { Ok(Some(window)) } else { Err(()) }
            }
            _ => Err(()),
        }
    }

    /// The revision whose standing allotments regions may use in this window, if any. A change of the policy
    /// ends them all, and may leave the windows that have begun less than the pool's share.
    pub(super) fn standing_revision(&self, slot: &PolicySlot, window: Window) -> Option<Revision> {
        let is_capped = self.windows.capped_before(slot.id).is_some_and(|before| window.start < before);
        let is_newest = self.schedules.of(slot).is_none_or(|schedule| schedule.is_newest(window.start));
        let is_usable = is_newest && slot.has_standing_allotments() && slot.is_settled() && !is_capped;
        is_usable.then(|| (slot.id, slot.divided_since()))
    }

    /// A copy of a bucket's ledger, advanced to `raft_time`.
    pub(super) fn ledger_at(
        &self,
        slot: &PolicySlot,
        capacity: &PoolCapacity<'_>,
        bucket: BucketId,
        raft_time: Micros,
    ) -> Ledger {
        let kept =
            self.buckets.get(&bucket).filter(|ledger| self.policies.share_buckets(ledger.policy, slot.id));
        let mut ledger = kept.cloned().unwrap_or_else(|| slot.new_ledger(capacity));
        match self.windows.get(bucket) {
            Some(open) => Windows::rebase(Some(&mut open.clone()), capacity, &mut ledger),
            None if capacity.windowed => ledger.level.tokens = capacity.burst,
            None => {}
        }
        ledger.advance(capacity, raft_time);
        ledger
    }

    /// Runs `write` on a bucket's ledger, after creating it if needed and advancing it to the current Raft
    /// time.
    ///
    /// Returns `None` if the policy is unlimited, no ledger can be created, or the ledger belongs to another
    /// policy or window. Only [`OpenWindow`](super::OpenWindow) creates one that may have standing
    /// allotments.
    pub(super) fn with_ledger<R>(
        &mut self,
        policy: u32,
        bucket: BucketId,
        window: Option<Window>,
        write: impl FnOnce(&PoolCapacity<'_>, &mut Ledger, Option<&Reset>) -> R,
    ) -> Option<R> {
        let is_short = self.leases_stay() && self.may_have_standing(self.policies.slot(policy)?);
        if let Some(window) = window.filter(|_| is_short && !self.buckets.contains_key(&bucket)) {
            self.standing.pause(self.raft_time);
            if self.standing.may_apply_to(window) {
                return None;
            }
        }
        self.with_any_ledger(policy, bucket, window, write)
    }

    /// Like [`Self::with_ledger`], for a caller that takes the standing allotments out of a new ledger.
    pub(super) fn with_any_ledger<R>(
        &mut self,
        policy: u32,
        bucket: BucketId,
        window: Option<Window>,
        write: impl FnOnce(&PoolCapacity<'_>, &mut Ledger, Option<&Reset>) -> R,
    ) -> Option<R> {
        let slot = self.policies.slot(policy)?;
        let own = self.own_capacity_in(slot, bucket, || Some(window?.start));
        let capacity = own.or_else(|| slot.capacity())?;
        let capacity = match window {
            Some(window) => {
                let windows = &self.windows;
                let capped =
                    if capacity.is_own() { capacity } else { windows.capacity_in(slot.id, window, capacity) };
                let given = self.given_back.added_to(capped, (slot, windows), (bucket, window.start));
                self.corrections.correct(bucket, given)
            }
            None => PoolCapacity { loans: self.loans.of(bucket, slot.id, self.term), ..capacity },
        };
        let capacity =
            PoolCapacity { liveness: Some(&self.liveness), feature_level: self.feature_level(), ..capacity };
        let later = self.feature_level() >= KEEPS_UNSPENT && window.is_none() && slot.grants_after_settling();
        if (later || self.buckets.len() >= BUCKETS_MAX) && !self.buckets.contains_key(&bucket) {
            return None;
        }
        let windows = &mut self.windows;
        let ledger = self.buckets.get_or_insert_with(bucket, || match window {
            Some(window) => windows.open(bucket, window, &capacity, slot.initial_ledger.clone()),
            None => slot.new_ledger(&capacity),
        })?;
        let open = windows.get_mut(&bucket);
        if !self.policies.share_buckets(ledger.policy, policy)
            || open.as_ref().map(|open| open.window) != window
        {
            return None;
        }
        ledger.policy = policy;
        Windows::rebase(open, &capacity, ledger);
        ledger.advance(&capacity, self.raft_time);
        let reset = self.resets.get(&bucket).filter(|reset| self.corrections.get(&bucket, reset).is_none());
        Some(write(&capacity, ledger, reset))
    }

    /// Advances the ledgers of the selected policies to the current Raft time, under their current capacity.
    pub(super) fn advance(&mut self, selected: impl Fn(u32) -> bool) {
        self.loans.clamp_to_reserves(|loan| self.policies.reserved_of(loan.policy, loan.region).0);
        let now = self.raft_time;
        let (ledgers, windows, capacities) = self.ledgers_mut();
        for (id, ledger) in ledgers.of_policies_mut(&selected) {
            if let Some(capacity) = capacities.of(windows, ledger.policy, *id) {
                Windows::rebase(windows.get_mut(id), &capacity, ledger);
                ledger.advance(&capacity, now);
            }
        }
    }

    /// Advances one ledger to the current Raft time.
    pub(super) fn advance_one(&mut self, bucket: BucketId) {
        let now = self.raft_time;
        let (ledgers, windows, capacities) = self.ledgers_mut();
        let Some(ledger) = ledgers.get_mut(&bucket) else { return };
        if let Some(capacity) = capacities.of(windows, ledger.policy, bucket).filter(|found| !found.windowed)
        {
            ledger.advance(&capacity, now);
        }
    }

    /// The ledgers and their windows, beside the rest of what decides their capacity.
    pub(super) fn ledgers_mut(&mut self) -> (&mut LedgerMap, &mut Windows, Capacities<'_>) {
        let Self {
            buckets,
            windows,
            policies,
            corrections,
            given_back,
            loans,
            liveness,
            layouts,
            schedules,
            customers,
            term,
            ..
        } = self;
        let book = customers.book();
        (
            buckets,
            windows,
            Capacities {
                policies,
                corrections,
                given_back,
                loans,
                liveness,
                layouts,
                schedules,
                book,
                term: *term,
            },
        )
    }
}

/// What decides a bucket's capacity, apart from its window.
#[derive(Clone, Copy)]
pub(super) struct Capacities<'a> {
    pub(super) policies: &'a Policies,
    pub(super) corrections: &'a Corrections,
    given_back: &'a GivenBack,
    loans: &'a Loans,
    liveness: &'a Lives,
    layouts: &'a PolicyLayouts,
    schedules: &'a Schedules,
    book: &'a Book,
    term: u64,
}

impl<'a> Capacities<'a> {
    /// A bucket's capacity with its window's caps and corrections, or its loans.
    pub(super) fn of(self, windows: &Windows, policy: u32, bucket: BucketId) -> Option<PoolCapacity<'a>> {
        self.under(windows, self.policies.slot(policy)?, bucket)
    }

    pub(super) fn under(
        self,
        windows: &Windows,
        slot: &'a PolicySlot,
        bucket: BucketId,
    ) -> Option<PoolCapacity<'a>> {
        let start = || Some(windows.get(bucket)?.window.start);
        let scheduled = self.schedules.capacity(self.book, slot, bucket, start);
        let own = scheduled.or_else(|| self.layouts.capacity(self.book, slot, bucket, start));
        Some(self.completed(own.or_else(|| windows.capacity(slot, bucket))?, (slot, windows), bucket))
    }

    fn completed(
        self,
        base: PoolCapacity<'a>,
        (slot, windows): (&PolicySlot, &Windows),
        bucket: BucketId,
    ) -> PoolCapacity<'a> {
        let base = match self.given_back.of(slot.id).and_then(|_| windows.get(bucket)) {
            Some(open) => self.given_back.added_to(base, (slot, windows), (bucket, open.window.start)),
            None => base,
        };
        let capacity = self.corrections.correct(bucket, base);
        let has_no_rate = capacity.windowed || capacity.permits;
        let loans =
            if has_no_rate { BucketLoans::default() } else { self.loans.of(bucket, slot.id, self.term) };
        PoolCapacity { loans, liveness: Some(self.liveness), ..capacity }
    }
}
