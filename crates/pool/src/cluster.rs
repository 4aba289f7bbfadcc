//! The pool's state that does not depend on any limit: the members, their stores' datasets, and time.
//!
//! A *member* is a region's Raft node, or a *witness*, which only votes. A *dataset* is the data of a
//! region's store (its Redis) since that was last empty. An *epoch* numbers one daemon's use of its region's
//! store, and grows when either of them restarts or loses state. *Cluster time* is the wall-clock time that a
//! majority of the regions' clocks has reached. *Raft time* is the monotonic time with which the leader
//! stamps log entries. A region's *liveness* is one deadline for all its leases, which the region keeps
//! renewing. An *incarnation* is one unbroken stretch of liveness. The *feature level* numbers the set of log
//! operations that all Raft nodes support.

mod wire;

use super::cluster_time::{ClockSample, RegionClocksAhead, WallClocks};
use super::datasets::{DatasetGapsAndOffers, Datasets};
use super::entry::{Applied, Gaps, Join, LeaseRequest, OfferDataset, RegionId, TakeOver};
use super::ledger::Ledger;
use super::liveness::{LeaseValidity, LivenessTable};
use super::members::{Member, MemberPhase, Members};
use super::record::{LeaseRecord, REQUEST_AGE_MAX};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{Liveness, RateAndBurst};
use quorate_quota::policy::{Division, Policy, RegionName};
use serde::{Deserialize, Serialize};

/// The cluster's members, time, feature level, liveness and datasets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Cluster {
    pub(super) members: Members,
    /// The Raft time of the newest accepted log entry. Never decreases.
    pub(super) raft_time: Micros,
    pub(super) term: u64,
    /// Never decreases, and is 0 until first raised. Read it through [`Self::feature_level()`].
    pub(super) feature_level: u32,
    pub(super) clocks: WallClocks,
    /// How far the regions' clocks may be ahead of cluster time.
    pub(super) lead: RegionClocksAhead,
    /// Each region's deadline for its leases. The leases end when the region's dataset in `datasets` is
    /// replaced.
    pub(super) liveness: LivenessTable,
    pub(super) datasets: Datasets,
    pub(super) dataset_notes: DatasetGapsAndOffers,
}

impl Cluster {
    /// The feature level that all members support, according to the log. A member below it cannot take part
    /// in the cluster. See [`FEATURE_LEVEL`](super::FEATURE_LEVEL).
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.feature_level.max(1)
    }

    /// Whether the log's feature level is high enough for this release to take leases.
    #[must_use]
    pub fn can_lease(&self) -> bool {
        self.feature_level() >= super::PEER_LEVEL_MIN
    }

    pub(super) fn has_member(&self, name: &str) -> bool {
        self.members.find(name).is_some_and(|region| self.members.phase(region) != MemberPhase::Removed)
    }

    /// The regions that may hold part of a limit: all members except witnesses and removed regions.
    pub(super) fn holders(&self) -> impl Iterator<Item = Member> {
        self.members.holders()
    }

    /// Divides a policy's limit among the regions that serve. All other members get empty shares.
    pub(super) fn divide(&self, policy: &Policy) -> Option<Division> {
        let serving: Vec<RegionName> = self.members.all().filter(Member::serves).map(|m| m.name).collect();
        let mut division = if self.has_liveness_leases() {
            policy.divide(&serving)
        } else {
            policy.divide_without_min_reserve(&serving)
        }?;
        let mut shares = std::mem::take(&mut division.shares).into_iter();
        let spread = self.members.all().map(|member| if member.serves() { shares.next() } else { None });
        division.shares = spread.map(Option::unwrap_or_default).collect();
        Some(division)
    }

    /// Whether the request comes from a member's current epoch, and is not too old.
    pub(super) fn is_current(&self, request: &LeaseRequest) -> bool {
        let sent = request.seen.raft_time + request.age.or_zero();
        let stale_epoch = request.epoch != self.members.epoch(request.region).0
            && !planted(Bug::NoEpoch)
            && !planted(Bug::TwoSessions);
        let too_late = self.raft_time - sent > REQUEST_AGE_MAX;
        self.members.phase(request.region) != MemberPhase::Removed && !stale_epoch && !too_late
    }
}

/// Time.
impl Cluster {
    /// The cluster time at `raft_time`, in microseconds since the Unix epoch. `None` until a majority of
    /// members has reported a wall clock.
    #[must_use]
    pub fn time(&self, raft_time: Micros) -> Option<Micros> {
        self.clocks.at(&self.members, raft_time.max(self.raft_time))
    }

    /// The cluster time at the last applied log entry.
    pub(super) fn now(&self) -> Option<Micros> {
        self.time(self.raft_time)
    }

    /// Like [`Self::time`], but it keeps advancing while cluster time pauses for wall clocks that have
    /// stepped back.
    #[must_use]
    pub fn unpaused_time(&self, raft_time: Micros) -> Option<Micros> {
        self.clocks.unpaused_at(&self.members, raft_time.max(self.raft_time))
    }

    /// A region's latest wall clock report.
    #[must_use]
    pub fn clock_sample(&self, region: RegionId) -> Option<ClockSample> {
        self.clocks.reading(region)
    }

    /// The cluster time, if a current majority has reported clocks. After a restore, the stored cluster time
    /// comes from the old cluster.
    pub(super) fn agreed_time(&self) -> Option<Micros> {
        self.clocks.agreed(&self.members, self.raft_time)?;
        self.now()
    }

    /// Whether the pool still needs this member to report its wall clock after the last election. Cluster
    /// time stands still during an election, and these reports let it catch up.
    #[must_use]
    pub fn awaits_clock(&self, member: RegionId) -> bool {
        self.has_liveness_leases()
            && self.members.phase(member) == MemberPhase::Active
            && !self.lead.has_reported(member)
    }

    /// The cluster time, or `None` until it has caught up after standing still during the last election.
    pub(super) fn caught_up_time(&self) -> Option<Micros> {
        self.agreed_time().filter(|_| !self.has_liveness_leases() || self.lead.has_caught_up(&self.members))
    }

    /// Sets cluster time back to `now`, after which every member must report its clock again. A data loss
    /// that is dated after `now` is redated to `now`.
    pub(super) fn set_back(&mut self, now: Micros) {
        self.clocks.set_back(now, self.raft_time);
        self.lead = RegionClocksAhead::default();
        for (_, gaps) in self.dataset_notes.gaps.values_mut() {
            (gaps.store, gaps.accounts) = (gaps.store.map(|until| until.min(now)), gaps.accounts.min(now));
        }
    }

    /// The latest cluster time that any region's own clock may have reached while it still used an older
    /// policy version's shares. `None` until cluster time has caught up after an election.
    pub(super) fn latest_region_time(&self) -> Option<Micros> {
        Some(self.caught_up_time()?.max(self.lead.acknowledged()))
    }
}

/// The regions' epochs, and the datasets in their stores.
impl Cluster {
    /// Begins a new epoch for the region if `join` names the current one, and withdraws its offer to a
    /// standby.
    pub(super) fn join(&mut self, join: &Join, applied: &mut Applied) {
        if self.members.join(join.region, join.previous, join.nonce) {
            self.dataset_notes.offers.remove(&join.region);
            applied.joined.push(join.region);
        }
    }

    /// Begins a new epoch for a standby daemon, if the region's member has offered it this dataset.
    pub(super) fn take_over(&mut self, &TakeOver { join, dataset_id }: &TakeOver, applied: &mut Applied) {
        if self.offered_dataset(join.region) == Some(dataset_id)
            && self.members.join(join.region, join.previous, join.nonce)
        {
            applied.joined.push(join.region);
        }
    }

    /// Lets the region's standby daemon take over its present dataset.
    pub(super) fn offer_dataset(&mut self, &OfferDataset { region, nonce }: &OfferDataset) {
        if let Some((dataset_id, _)) = self.dataset_of(region, nonce) {
            self.dataset_notes.offers.insert(region, dataset_id);
        }
    }

    /// The id of the region's dataset and the first epoch with it, if `nonce` is that of the current epoch
    /// and the region has identified the dataset in that epoch.
    pub(super) fn dataset_of(&self, region: RegionId, nonce: u64) -> Option<(u64, u64)> {
        let named = self.datasets.dataset_id(region).zip(self.dataset_first_epoch(region))?;
        (self.members.epoch(region).1 == nonce).then_some(named)
    }

    /// The first epoch in which the region had its present dataset. `None` until the region has reported the
    /// dataset's id in its current epoch.
    pub(super) fn dataset_first_epoch(&self, region: RegionId) -> Option<u64> {
        self.datasets.first_epoch_with_data(region, self.members.epoch(region).0)
    }

    /// Whether the region has identified its store's data in its current epoch.
    #[must_use]
    pub fn knows_dataset(&self, region: RegionId) -> bool {
        self.dataset_first_epoch(region).is_some()
    }

    /// The id of the store's data that the region reported last.
    #[must_use]
    pub fn dataset_id(&self, region: RegionId) -> Option<u64> {
        self.datasets.dataset_id(region)
    }

    /// The id of the region's dataset, if its standby daemon may [take it over](super::TakeOver).
    #[must_use]
    pub fn offered_dataset(&self, region: RegionId) -> Option<u64> {
        self.dataset_id(region)
            .filter(|dataset_id| self.dataset_notes.offers.get(&region) == Some(dataset_id))
    }

    /// The quota windows whose spending the region's present dataset has lost, as the region has reported
    /// them.
    #[must_use]
    pub fn gaps(&self, region: RegionId) -> Option<Gaps> {
        let (dataset_id, gaps) = *self.dataset_notes.gaps.get(&region)?;
        (self.dataset_id(region) == Some(dataset_id)).then_some(gaps)
    }

    /// Like [`Self::gaps`], but only if `dataset_id` is the region's present dataset.
    #[must_use]
    pub fn gaps_of(&self, region: RegionId, dataset_id: u64) -> Option<Gaps> {
        self.gaps(region).filter(|_| self.dataset_id(region) == Some(dataset_id))
    }

    /// The id of the region's dataset, unless the region is removed.
    pub(super) fn live_dataset_id(&self, region: RegionId) -> Option<u64> {
        self.datasets.dataset_id(region).filter(|_| self.members.phase(region) != MemberPhase::Removed)
    }

    /// Whether the region can still spend the quota tokens in this lease record: it is not removed, and its
    /// store has lost no data since the grant.
    pub(super) fn can_spend(&self, record: &LeaseRecord) -> bool {
        let since = self.live_dataset_id(record.region).and(self.datasets.first_epoch(record.region));
        since.is_some_and(|since| record.is_allotment_since(since))
    }

    /// Whether the region can use its reserve in the quota window that begins at `start`: it is active, and
    /// its store has lost none of that window's counts.
    pub(super) fn has_reserve(&self, region: RegionId, start: Micros) -> bool {
        self.members.phase(region) == MemberPhase::Active && !self.has_lost_window(region, start)
    }

    /// Whether the region's store has lost counts of the quota window that begins at `start`.
    pub(super) fn has_lost_window(&self, region: RegionId, start: Micros) -> bool {
        self.lost_until(region, start).is_some()
    }

    /// The cluster time up to which the region's store has lost its counts. `None` if the quota window that
    /// begins at `start` is not affected.
    pub(super) fn lost_until(&self, region: RegionId, start: Micros) -> Option<Micros> {
        self.gaps(region).filter(|gaps| gaps.store_lacks(start))?.store
    }
}

/// How long leases last.
impl Cluster {
    /// The deadline until which the region's store may use its leases. `None` unless the region has renewed
    /// it in `epoch`, and it has not passed.
    #[must_use]
    pub fn liveness(&self, region: RegionId, epoch: u64) -> Option<Liveness> {
        self.liveness.for_store(region, epoch)
    }

    /// The Raft time at which a record's lease ends, unless its region renews the lease or its own liveness
    /// deadline.
    #[must_use]
    pub fn lease_end(&self, record: &LeaseRecord) -> Micros {
        let live_until = record.tied_incarnation().map(|own| self.liveness.deadline(record.region, own));
        record.expires.max(live_until.unwrap_or_default())
    }

    /// Whether the region's store may still use leases of an incarnation that has ended.
    #[must_use]
    pub fn has_former_leases(&self, region: RegionId) -> bool {
        self.liveness.former_until(region) > self.raft_time
    }

    /// The Raft time at which the lease's *kept part* ends: the part that a region may still use after its
    /// liveness deadline. `None` if the region has no such part.
    #[must_use]
    pub fn kept_end(&self, record: &LeaseRecord) -> Option<Micros> {
        if !record.kept.is_any() || !self.held(record).is_any() {
            return None;
        }
        self.liveness.run_end(record.region)
    }

    /// The rate and burst of the record's lease that its region still holds, and so can renew or return.
    #[must_use]
    pub fn held(&self, record: &LeaseRecord) -> RateAndBurst {
        match record.tied_incarnation().map(|incarnation| self.liveness.fate(record.region, incarnation)) {
            Some(LeaseValidity::Live) => record.held(),
            Some(LeaseValidity::Kept) => record.kept,
            None if record.expires > self.raft_time && !record.is_allotment() => record.held(),
            Some(LeaseValidity::Ended { .. }) | None => RateAndBurst::NONE,
        }
    }

    /// The lease of region `me` in this ledger, unless it has ended or belongs to a lost dataset.
    pub(super) fn lease_in<'a>(&self, ledger: &'a Ledger, me: RegionId) -> Option<&'a LeaseRecord> {
        let since = self.dataset_first_epoch(me).unwrap_or(self.members.epoch(me).0);
        ledger.record(me).filter(|record| record.epoch >= since && self.held(record).is_any())
    }

    /// The regions that are overdue at `raft_time` to renew their liveness, although another region still
    /// renews its own.
    pub fn away(&self, raft_time: Micros) -> impl Iterator<Item = RegionId> {
        let holders = self.holders().map(|member| member.id);
        holders.filter(move |region| self.liveness.presence.is_away(*region, raft_time))
    }

    /// How many times any region has renewed or made a request again after being overdue.
    #[must_use]
    pub fn returns(&self) -> u64 {
        self.liveness.presence.returns()
    }

    /// Whether the record's region has missed its liveness deadline, and holds only the lease's kept part.
    /// Such a region returns nothing when others ask.
    pub(super) fn is_silent(&self, record: &LeaseRecord) -> bool {
        record.kept.is_any() && self.liveness.incarnation(record.region).is_none()
    }
}
