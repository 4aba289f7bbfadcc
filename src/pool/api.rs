//! [`Pool`], the public face of the state machine. It delegates to [`apply`], [`query`](super::query) and the
//! components.

use super::cluster_time::ClockSample;
use super::corrections::Correction;
use super::entry::{Applied, Entry, GatewayConfig, RegionId};
use super::ledger::{Breach, Ledger};

use super::members::{Member, MemberPhase};
use super::policies::PolicyView;
use super::policies::slot::PolicySlot;
use super::query::allotments::Standing;
use super::query::balance::{LedgerBalance, LedgerView};
use super::query::debts::UncoveredDebt;
use super::query::leases::StayingLease;
use super::query::reach::Reach;
use super::query::views::{PermitsView, QuotaView, RateView};
use super::query::{allotments, balance, debts, leases, views};
use super::record::LeaseRecord;
use super::resets::Reset;
use super::restore::AssumeSpent;
use super::state::PoolState;
use super::trail::Trail;
use super::{apply, restore};
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{BucketId, InitialLevel, Liveness};
use crate::quota::calendar::Window;
use crate::quota::counted::CountKind;
use crate::quota::limit::Period;
use crate::quota::policy::{Division, RegionName, Share};
use serde::{Deserialize, Serialize};

/// Reads a pool at an estimated Raft time, on behalf of a region.
pub type PoolReader<'a> = dyn FnMut(&Pool, Micros, RegionId) + 'a;

/// One copy of the cluster's replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Pool {
    pub(super) state: PoolState,
}

impl Pool {
    /// Applies one committed log entry of Raft term `term`. Nothing else changes a running cluster's state.
    pub fn apply(&mut self, term: u64, entry: &Entry) -> Applied {
        apply::apply(&mut self.state, term, entry)
    }

    /// Turns a backup into the first state of a new cluster. `members` must be sorted and include the
    /// `witnesses`. The result is deterministic, so every member computes the same.
    ///
    /// Returns `None` if all members are witnesses or there are too many. It also does if the backup was
    /// never founded, or has too many unsettled versions.
    #[must_use]
    pub fn restored(
        self,
        members: &[RegionName],
        witnesses: &[RegionName],
        spent: AssumeSpent,
    ) -> Option<Self> {
        restore::restored(self.state, members, witnesses, spent).map(|state| Self { state })
    }

    /// Checks every ledger.
    ///
    /// # Errors
    /// Returns the first bucket whose ledger does not balance.
    pub fn check(&self) -> Result<(), (BucketId, Breach)> {
        balance::check(&self.state)
    }

    /// The Raft time of the newest accepted stamp.
    #[must_use]
    pub fn raft_time(&self) -> Micros {
        self.state.raft_time
    }

    /// The term of the last entry.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.state.term
    }

    /// The feature level that all members support, according to the log. A member below it cannot take part
    /// in the cluster. See [`FEATURE_LEVEL`](super::FEATURE_LEVEL).
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.state.feature_level()
    }

    /// Whether the pool allots quotas, which requires that all members support it.
    #[must_use]
    pub fn allots_quotas(&self) -> bool {
        self.state.allots_quotas()
    }

    /// The cluster time at `raft_time`, in microseconds since the Unix epoch. `None` until a majority of
    /// members has reported a wall clock.
    #[must_use]
    pub fn cluster_time(&self, raft_time: Micros) -> Option<Micros> {
        self.state.cluster_time(raft_time)
    }

    /// Like [`Self::cluster_time`], but as if it had never paused for clocks that were set back.
    #[must_use]
    pub fn unpaused_cluster_time(&self, raft_time: Micros) -> Option<Micros> {
        self.state.windows.clocks.unpaused_at(&self.state.members, raft_time.max(self.state.raft_time))
    }

    /// A region's latest wall clock report.
    #[must_use]
    pub fn clock_sample(&self, region: RegionId) -> Option<ClockSample> {
        self.state.windows.clocks.reading(region)
    }

    /// The names of all current and former members, indexed by [`RegionId`].
    #[must_use]
    pub fn regions(&self) -> &[RegionName] {
        self.state.members.names()
    }

    /// The id of a current or former member.
    #[must_use]
    pub fn region(&self, name: &str) -> Option<RegionId> {
        self.state.members.find(name)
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
        self.state.members.get(region)
    }

    /// All members: active, leaving and removed.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.state.members.all()
    }

    /// A region's epoch and the nonce of the [`Join`](super::Join) that began it. The nonce is 0 if no join
    /// began the epoch. Both are 0 before the first join.
    #[must_use]
    pub fn epoch(&self, region: RegionId) -> (u64, u64) {
        self.state.members.epoch(region)
    }

    /// A region's lease record for a bucket.
    #[must_use]
    pub fn record(&self, bucket: BucketId, region: RegionId) -> Option<&LeaseRecord> {
        self.state.record(bucket, region)
    }

    /// The version of the policies; 0 before the cluster was founded.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.state.policies.version()
    }

    /// The policies in force, in the order in which their author wrote them.
    pub fn policies(&self) -> impl Iterator<Item = PolicyView<'_>> {
        self.state.policies.iter().map(|(id, policy, division)| PolicyView { id, policy, division })
    }

    /// How a policy's limit is divided, or `None` if the policy is unlimited or unknown.
    #[must_use]
    pub fn division(&self, policy: u32) -> Option<&Division> {
        self.state.policies.slot(policy)?.capacity().map(|capacity| capacity.division)
    }

    /// The reserve that a region may use: its share, or less while a policy change settles. `None` for an
    /// unlimited policy, or an unknown policy or region.
    #[must_use]
    pub fn usable_reserve(&self, policy: u32, region: RegionId) -> Option<Share> {
        self.state.usable_reserve(policy, region)
    }

    /// The level of a bucket absent from the region's store, in Raft time and including the overdraft.
    ///
    /// `None` means full. After a reserve changes, absent buckets are not full for a while, so that the
    /// change creates no tokens (see [`InitialLevel::after_change`]).
    #[must_use]
    pub fn initial_level(&self, policy: u32, region: RegionId) -> Option<InitialLevel> {
        self.state.policies.slot(policy)?.initial_level(region, self.state.raft_time)
    }

    /// The period of a policy's quota, or `None` for other limits.
    #[must_use]
    pub fn period(&self, policy: u32) -> Option<Period> {
        self.state.policies.slot(policy)?.policy()?.period()
    }

    /// A cluster time, and the reserve that replaces [`Self::usable_reserve`] in windows that began before
    /// it, if a change caps it. `now` is the region's own cluster time, since its log may be behind.
    #[must_use]
    pub fn capped_reserve(&self, id: u32, me: RegionId, now: Option<Micros>) -> Option<(Micros, Share)> {
        self.state.capped_reserve(id, me, || now)
    }

    /// Whether the quota had no pool at any time in the windows that [`Self::capped_reserve`] applies to.
    #[must_use]
    pub fn was_never_pooled(&self, policy: u32) -> bool {
        self.state.never_pooled.contains(&policy)
    }

    /// The gateway configurations that current members follow.
    pub fn gateway_configs(&self) -> impl Iterator<Item = &GatewayConfig> {
        self.state.gateway_configs()
    }

    /// The last policy changes and resets.
    #[must_use]
    pub fn trail(&self) -> &Trail {
        &self.state.trail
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
        self.state.policies.unacked(version)
    }

    /// Whether all policy changes have settled. Until then, regions must keep proposing entries, even empty
    /// ones, so that Raft time advances.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.state.policies.is_settled()
    }

    /// The earliest Raft time at which the oldest pending change can settle, once all regions acknowledge it.
    #[must_use]
    pub fn settles_at(&self) -> Option<Micros> {
        self.state.policies.settles_at()
    }

    /// Whether the region has identified its store's data in its current epoch.
    #[must_use]
    pub fn knows_store_data(&self, region: RegionId) -> bool {
        self.state.stores.first_epoch_with_data(region, self.epoch(region).0).is_some()
    }

    /// The id of the store's data that the region reported last.
    #[must_use]
    pub fn store_data(&self, region: RegionId) -> Option<u64> {
        self.state.stores.data(region)
    }

    /// Whether leases of token buckets stay, which requires that all members support it.
    #[must_use]
    pub fn leases_stay(&self) -> bool {
        self.state.leases_stay()
    }

    /// The deadline that the region's store may use, if the region is live and has renewed in `epoch`.
    #[must_use]
    pub fn liveness(&self, region: RegionId, epoch: u64) -> Option<Liveness> {
        self.state.liveness.for_store(region, epoch)
    }

    /// The Raft time at which a record's lease ends, unless its region renews it or its liveness.
    #[must_use]
    pub fn lease_end(&self, record: &LeaseRecord) -> Micros {
        let live_until = record.stays_in().map(|own| self.state.liveness.deadline(record.region, own));
        record.expires.max(live_until.unwrap_or_default())
    }

    /// The lease of a token bucket or of permits that the region holds in its store's present data.
    #[must_use]
    pub fn lease(&self, bucket: BucketId, region: RegionId) -> Option<&LeaseRecord> {
        leases::held(&self.state, self.state.buckets.get(&bucket)?, region)
    }

    /// Whether the region's store may still use leases of an incarnation that has ended.
    #[must_use]
    pub fn has_former_leases(&self, region: RegionId) -> bool {
        self.state.liveness.former_until(region) > self.state.raft_time
    }

    /// The timed leases of the region's earlier epochs that its store still has, each with its policy.
    pub fn resumable_leases(&self, region: RegionId) -> impl Iterator<Item = (BucketId, u32)> {
        leases::resumable(&self.state, region)
    }

    /// The buckets with a ledger, starting after `after`, each with the region's lease of a token bucket.
    pub fn staying_leases(
        &self,
        region: RegionId,
        after: Option<BucketId>,
    ) -> impl Iterator<Item = (BucketId, Option<StayingLease>)> {
        leases::staying(&self.state, region, after)
    }

    /// The sorted ids of the policies whose leases a region must resize before it acknowledges.
    #[must_use]
    pub fn outdated_policies(&self) -> Vec<u32> {
        self.state.policies.outdated()
    }

    /// A token bucket as `region` sees it at `raft_time` if its demand is `demand`. `None` if the policy
    /// leases no rate.
    #[must_use]
    pub fn rate(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        region: RegionId,
        demand: Rate,
    ) -> Option<RateView> {
        views::rate(&self.state, (policy, bucket), raft_time, (region, demand))
    }

    /// The tokens that `region` could get at `raft_time`, as far as the pool knows.
    #[must_use]
    pub fn reach(&self, policy: u32, bucket: BucketId, raft_time: Micros, region: RegionId) -> Reach {
        Reach::of(self, (policy, bucket), raft_time, region).unwrap_or_default()
    }

    /// The window of a quota's bucket, if the bucket has a ledger.
    #[must_use]
    pub fn window_of(&self, bucket: BucketId) -> Option<Window> {
        self.state.windows.get(bucket).map(|open| open.window)
    }

    /// A quota's bucket as `region` sees it at `raft_time`, or `None` if the pool does not allot it.
    #[must_use]
    pub fn quota(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        region: RegionId,
    ) -> Option<QuotaView> {
        views::quota(&self.state, policy, bucket, raft_time, region)
    }

    /// The total allotted to the data that the region's store has in `epoch`, once it has identified that.
    /// Leaves out a [standing allotment](Self::standing) that the store may not have taken.
    #[must_use]
    pub fn allotment(&self, bucket: BucketId, region: RegionId, epoch: u64) -> Option<Tokens> {
        allotments::total(&self.state, bucket, region, epoch)
    }

    /// The region's standing allotment of `bucket`, which is the bucket `name` in this `window`.
    #[must_use]
    pub fn standing(
        &self,
        (policy, name): (u32, Option<BucketId>),
        (bucket, window): (BucketId, Window),
        region: RegionId,
    ) -> Standing {
        allotments::standing(&self.state, (policy, name), (bucket, window), region).unwrap_or_default()
    }

    /// The window of a quota's bucket, if the pool has allotted more of it than a lowered quota allows.
    #[must_use]
    pub fn overdrawn_window(&self, policy: u32, bucket: BucketId) -> Option<Window> {
        allotments::overdrawn_window(&self.state, policy, bucket)
    }

    /// Whether the policy is a pooled limit on permits.
    #[must_use]
    pub fn leases_permits(&self, policy: u32) -> bool {
        let slot = self.state.policies.slot(policy);
        slot.and_then(PolicySlot::capacity).is_some_and(|capacity| capacity.permits)
    }

    /// A bucket's permits as `region` sees them at `raft_time`, or `None` if the policy leases none.
    #[must_use]
    pub fn permits(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        region: RegionId,
    ) -> Option<PermitsView> {
        views::permits(&self.state, policy, bucket, raft_time, region)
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
        let now = self.state.policies.slot(policy).map_or(Micros::ZERO, PolicySlot::permit_lifetime);
        now.max(self.state.former_ttls.lifetime(policy, raft_time))
    }

    /// Whether a region of 0.2.0 may have lent part of a reserve of this policy.
    #[must_use]
    pub fn may_lend(&self, policy: u32) -> bool {
        self.state.policies.slot(policy).is_some_and(|slot| slot.may_lend(self.feature_level()))
    }

    /// Whether such a loan may be in use after `raft_time`.
    #[must_use]
    pub fn has_loans(&self, raft_time: Micros) -> bool {
        self.state.loans.is_any_running(raft_time)
    }

    /// The policy of a bucket that has a ledger.
    #[must_use]
    pub fn policy_of(&self, bucket: BucketId) -> Option<u32> {
        self.state.buckets.get(&bucket).map(|ledger| ledger.policy)
    }

    /// The part of a region's reported debt that remains at `raft_time`.
    #[must_use]
    pub fn debt_of(&self, region: RegionId, bucket: BucketId, raft_time: Micros) -> Tokens {
        debts::debt_of(&self.state, region, bucket, raft_time)
    }

    /// The debt of regions other than `me` that the pool cannot cover, if any.
    #[must_use]
    pub fn uncovered_debt(&self, me: RegionId, bucket: BucketId, raft_time: Micros) -> Option<UncoveredDebt> {
        debts::uncovered_debt(&self.state, me, bucket, raft_time)
    }

    /// For how long no region may give credit on the bucket, because they owe more than is left anywhere. If
    /// credit `is_closed`, it stays so while the demand exceeds the limit.
    #[must_use]
    pub fn closes_credit(&self, bucket: BucketId, raft_time: Micros, is_closed: bool) -> Option<Micros> {
        debts::closes_credit(&self.state, bucket, raft_time, is_closed)
    }

    /// The buckets with a reported debt. Scans every ledger.
    pub fn buckets_in_debt(&self) -> impl Iterator<Item = BucketId> {
        let in_debt = |ledger: &Ledger| ledger.records.iter().any(|record| record.need.is_debt());
        self.state.buckets.iter().filter(move |(_, ledger)| in_debt(ledger)).map(|(bucket, _)| *bucket)
    }

    /// The newest reset of each bucket, if it is pending or was recently taken.
    pub fn resets(&self) -> impl Iterator<Item = (BucketId, &Reset)> {
        self.state.resets.iter()
    }

    /// One bucket's entry in [`Self::resets`].
    #[must_use]
    pub fn reset(&self, bucket: &BucketId) -> Option<&Reset> {
        self.state.resets.get(bucket)
    }

    /// The details of a bucket's newest reset, if that is a correction.
    #[must_use]
    pub fn correction(&self, bucket: &BucketId) -> Option<&Correction> {
        self.state.correction(bucket)
    }

    /// The level of a bucket's pool at `raft_time`.
    #[must_use]
    pub fn free(&self, policy: u32, bucket: BucketId, raft_time: Micros) -> Tokens {
        balance::free(&self.state, policy, bucket, raft_time)
    }

    /// The number of buckets with a ledger.
    #[must_use]
    pub fn bucket_count(&self) -> usize {
        self.state.buckets.len()
    }

    /// An estimate of the memory that all ledgers take.
    #[must_use]
    pub fn ledger_bytes(&self) -> usize {
        apply::evict::ledger_bytes(&self.state)
    }

    /// Whether Raft time must advance even without operations, to settle a change or to evict ledgers.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.is_settled() || apply::evict::scans_by_time(&self.state) && !self.state.liveness.is_any_live()
    }

    /// All buckets with a ledger, at the pool's Raft time.
    pub fn buckets(&self) -> impl Iterator<Item = LedgerView> {
        self.state.buckets.iter().filter_map(|(id, _)| self.bucket(*id))
    }

    /// A bucket at the pool's Raft time, if it has a ledger.
    #[must_use]
    pub fn bucket(&self, bucket: BucketId) -> Option<LedgerView> {
        balance::bucket(&self.state, bucket)
    }

    /// A bucket's balance at `raft_time`, even if it has no ledger. `None` if the policy has no pool.
    #[must_use]
    pub fn balance(&self, policy: u32, bucket: BucketId, raft_time: Micros) -> Option<LedgerBalance> {
        balance::balance(&self.state, policy, bucket, raft_time)
    }

    /// The buckets with a ledger and their policy ids, starting after `after`, for incremental scans.
    pub fn buckets_after(&self, after: Option<BucketId>) -> impl Iterator<Item = (BucketId, u32)> {
        self.state.buckets.after(after).map(|(bucket, ledger)| (*bucket, ledger.policy))
    }

    /// The sum of a policy's reserves, as the pool counts them.
    #[must_use]
    pub fn reserved(&self, policy: u32) -> Option<(Rate, Tokens)> {
        self.state.policies.reserved(policy)
    }
}
