//! What the [`Pool`] shows of its components. Questions that take more work are in [`query`](super::query).

use super::Pool;
use super::cluster_time::ClockSample;
use super::entry::RegionId;
use super::ledger::Ledger;
use super::members::{Member, MemberPhase};
use super::policies::PolicyView;
use super::policies::slot::PolicySlot;
use super::query::balance::LedgerView;
use super::record::LeaseRecord;
use super::resets::Reset;
use super::trail::Trail;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{BucketId, InitialLevel, Liveness};
use crate::quota::calendar::Window;
use crate::quota::counted::CountKind;
use crate::quota::limit::Period;
use crate::quota::policy::{Division, RegionName, Share};

impl Pool {
    /// The Raft time of the newest accepted stamp.
    #[must_use]
    pub fn raft_time(&self) -> Micros {
        self.raft_time
    }

    /// The term of the last entry.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Like [`Self::cluster_time`], but as if it had never paused for clocks that were set back.
    #[must_use]
    pub fn unpaused_cluster_time(&self, raft_time: Micros) -> Option<Micros> {
        self.windows.clocks.unpaused_at(&self.members, raft_time.max(self.raft_time))
    }

    /// A region's latest wall clock report.
    #[must_use]
    pub fn clock_sample(&self, region: RegionId) -> Option<ClockSample> {
        self.windows.clocks.reading(region)
    }

    /// The names of all current and former members, indexed by [`RegionId`].
    #[must_use]
    pub fn regions(&self) -> &[RegionName] {
        self.members.names()
    }

    /// The id of a current or former member.
    #[must_use]
    pub fn region(&self, name: &str) -> Option<RegionId> {
        self.members.find(name)
    }

    /// The region's id, but only while `node` is its current Raft node id and the region is not removed.
    ///
    /// A member that catches up replays entries in which an earlier incarnation of the region had a share.
    /// The current incarnation must not use that share.
    #[must_use]
    pub fn region_of_node(&self, name: &str, node: u64) -> Option<RegionId> {
        let member = self.member(self.region(name)?)?;
        (member.node == node && member.phase != MemberPhase::Removed).then_some(member.id)
    }

    /// Looks up a current or former member.
    #[must_use]
    pub fn member(&self, region: RegionId) -> Option<Member> {
        self.members.get(region)
    }

    /// All members: active, leaving and removed.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.members.all()
    }

    /// A region's epoch and the nonce of the [`Join`](super::Join) that began it. The nonce is 0 if no join
    /// began the epoch. Both are 0 before the first join.
    #[must_use]
    pub fn epoch(&self, region: RegionId) -> (u64, u64) {
        self.members.epoch(region)
    }

    /// The version of the policies; 0 before the cluster was founded.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.policies.version()
    }

    /// The policies in force, in the order in which their author wrote them.
    pub fn policies(&self) -> impl Iterator<Item = PolicyView<'_>> {
        self.policies.iter().map(|(id, policy, division)| PolicyView { id, policy, division })
    }

    /// How a policy's limit is divided, or `None` if the policy is unlimited or unknown.
    #[must_use]
    pub fn division(&self, policy: u32) -> Option<&Division> {
        self.policies.slot(policy)?.division()
    }

    /// The level of a bucket absent from the region's store, in Raft time and including the overdraft.
    ///
    /// `None` means full. After a reserve changes, absent buckets are not full for a while, so that the
    /// change creates no tokens (see [`InitialLevel::after_change`]).
    #[must_use]
    pub fn initial_level(&self, policy: u32, region: RegionId) -> Option<InitialLevel> {
        self.policies.slot(policy)?.initial_level(region, self.raft_time)
    }

    /// The period of a policy's quota, or `None` for other limits.
    #[must_use]
    pub fn period(&self, policy: u32) -> Option<Period> {
        self.policies.slot(policy)?.policy()?.period()
    }

    /// A cluster time, and the reserve that replaces [`Self::usable_reserve`] in windows that began before
    /// it, if a change caps it. `now` is the region's own cluster time, since its log may be behind.
    #[must_use]
    pub fn capped_reserve(&self, id: u32, me: RegionId, now: Option<Micros>) -> Option<(Micros, Share)> {
        self.capped_reserve_at(id, me, || now)
    }

    /// Whether the quota had no pool at any time in the windows that [`Self::capped_reserve`] applies to.
    #[must_use]
    pub fn was_never_pooled(&self, policy: u32) -> bool {
        self.never_pooled.contains(&policy)
    }

    /// The last policy changes and resets.
    #[must_use]
    pub fn trail(&self) -> &Trail {
        &self.trail
    }

    /// Whether the region has no share of some limit yet, but gets one when pending changes settle.
    #[must_use]
    pub fn awaits_reserve(&self, region: RegionId) -> bool {
        let none = |share: Option<&Share>| share.is_none_or(|share| *share == Share::default());
        let later = |view: PolicyView<'_>| {
            let share = view.division.and_then(|division| division.shares.get(usize::from(region.0)));
            !none(share) && none(self.usable_reserve(view.id, region).as_ref())
        };
        !self.is_settled() && self.policies().any(later)
    }

    /// Regions that have not acknowledged this version of the policies.
    pub fn unacked(&self, version: u64) -> impl Iterator<Item = RegionId> {
        self.policies.unacked(version)
    }

    /// Whether all policy changes have settled. Until then, regions must keep proposing entries, even empty
    /// ones, so that Raft time advances.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.policies.is_settled()
    }

    /// The earliest Raft time at which the oldest pending change can settle, once all regions acknowledge it.
    #[must_use]
    pub fn settles_at(&self) -> Option<Micros> {
        self.policies.settles_at()
    }

    /// Whether the region has identified its store's data in its current epoch.
    #[must_use]
    pub fn knows_dataset(&self, region: RegionId) -> bool {
        self.datasets.first_epoch_with_data(region, self.epoch(region).0).is_some()
    }

    /// The id of the store's data that the region reported last.
    #[must_use]
    pub fn dataset_id(&self, region: RegionId) -> Option<u64> {
        self.datasets.data(region)
    }

    /// False if the cluster is known to have been founded after 0.1.0, whose regions named no data.
    #[must_use]
    pub fn may_be_of_first_release(&self) -> bool {
        self.members.all().all(|member| self.datasets.first_epoch(member.id) != Some(1))
    }

    /// The region's data, if its standby may [take it over](super::TakeOver).
    #[must_use]
    pub fn offered_dataset(&self, region: RegionId) -> Option<u64> {
        self.dataset_id(region).filter(|data| self.dataset_notes.is_offered(region, *data))
    }

    /// What the region has said that its data lacks.
    #[must_use]
    pub fn gaps(&self, region: RegionId) -> Option<super::Gaps> {
        self.dataset_notes.gaps(region, self.dataset_id(region)?)
    }

    /// The cluster time at which an operator last gave back what the quota withheld.
    #[must_use]
    pub fn given_back_at(&self, policy: u32) -> Option<Micros> {
        self.given_back.of(policy).map(|gift| gift.at)
    }

    /// The largest share that the region has had of a changed quota, in the windows that start before a
    /// cluster time.
    #[must_use]
    pub fn largest_share(&self, policy: u32, region: RegionId) -> Option<(Micros, Tokens)> {
        let scheduled = self.schedules.largest_share(self.policies.slot(policy)?, region);
        scheduled.or_else(|| self.peaks.largest_share(policy, region))
    }

    /// The deadline that the region's store may use, if the region is live and has renewed in `epoch`.
    #[must_use]
    pub fn liveness(&self, region: RegionId, epoch: u64) -> Option<Liveness> {
        self.liveness.for_store(region, epoch)
    }

    /// The Raft time at which a record's lease ends, unless its region renews it or its liveness.
    #[must_use]
    pub fn lease_end(&self, record: &LeaseRecord) -> Micros {
        let live_until = record.stays_in().map(|own| self.liveness.deadline(record.region, own));
        record.expires.max(live_until.unwrap_or_default())
    }

    /// The lease of a token bucket or of permits that the region holds in its store's present data.
    #[must_use]
    pub fn lease(&self, bucket: BucketId, region: RegionId) -> Option<&LeaseRecord> {
        self.lease_in(self.buckets.get(&bucket)?, region)
    }

    /// Whether the region's store may still use leases of an incarnation that has ended.
    #[must_use]
    pub fn has_former_leases(&self, region: RegionId) -> bool {
        self.liveness.former_until(region) > self.raft_time
    }

    /// The sorted ids of the policies whose leases a region must resize before it acknowledges.
    #[must_use]
    pub fn outdated_policies(&self) -> Vec<u32> {
        self.policies.outdated()
    }

    /// The window of a quota's bucket, if the bucket has a ledger.
    #[must_use]
    pub fn window_of(&self, bucket: BucketId) -> Option<Window> {
        self.windows.get(bucket).map(|open| open.window)
    }

    /// Whether the policy is a pooled limit on permits.
    #[must_use]
    pub fn leases_permits(&self, policy: u32) -> bool {
        let slot = self.policies.slot(policy);
        slot.and_then(PolicySlot::capacity).is_some_and(|capacity| capacity.permits)
    }

    /// Maps a bucket to the key of its ledger, and back. Permits have separate keys so that they never mix
    /// with tokens.
    #[must_use]
    pub fn ledger_key(&self, policy: u32, bucket: BucketId) -> BucketId {
        if self.leases_permits(policy) { CountKind::Permits.bucket_id(bucket, Micros::ZERO) } else { bucket }
    }

    /// How long callers may keep permits that a store has lost. This is the longest TTL of any policy version
    /// whose permits may still be held at `raft_time`.
    #[must_use]
    pub fn permit_lifetime(&self, policy: u32, raft_time: Micros) -> Micros {
        let now = self.policies.slot(policy).map_or(Micros::ZERO, PolicySlot::permit_lifetime);
        now.max(self.former_ttls.lifetime(policy, raft_time))
    }

    /// The policy of a bucket that has a ledger.
    #[must_use]
    pub fn policy_of(&self, bucket: BucketId) -> Option<u32> {
        self.buckets.get(&bucket).map(|ledger| ledger.policy)
    }

    /// The buckets with a reported debt. Scans every ledger.
    pub fn buckets_in_debt(&self) -> impl Iterator<Item = BucketId> {
        let in_debt = |ledger: &Ledger| ledger.records.iter().any(LeaseRecord::has_debt);
        self.buckets.iter().filter(move |(_, ledger)| in_debt(ledger)).map(|(bucket, _)| *bucket)
    }

    /// The newest reset of each bucket, if it is pending or was recently taken.
    pub fn resets(&self) -> impl Iterator<Item = (BucketId, &Reset)> {
        self.resets.iter()
    }

    /// One bucket's entry in [`Self::resets`].
    #[must_use]
    pub fn reset(&self, bucket: &BucketId) -> Option<&Reset> {
        self.resets.get(bucket)
    }

    /// The number of buckets with a ledger.
    #[must_use]
    pub fn bucket_count(&self) -> usize {
        self.buckets.len()
    }

    /// Whether Raft time must advance even without operations, to settle a change or to evict ledgers.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.is_settled()
            || self.layouts.awaits_time()
            || self.scans_by_time() && !self.liveness.is_any_live()
    }

    /// All buckets with a ledger, at the pool's Raft time.
    pub fn buckets(&self) -> impl Iterator<Item = LedgerView> {
        self.buckets.iter().filter_map(|(id, _)| self.bucket(*id))
    }

    /// The buckets with a ledger and their policy ids, starting after `after`, for incremental scans.
    pub fn buckets_after(&self, after: Option<BucketId>) -> impl Iterator<Item = (BucketId, u32)> {
        self.buckets.after(after).map(|(bucket, ledger)| (*bucket, ledger.policy))
    }

    /// The sum of a policy's reserves, as the pool counts them.
    #[must_use]
    pub fn reserved(&self, policy: u32) -> Option<(Rate, Tokens)> {
        self.policies.reserved(policy)
    }
}
