//! The [`Pool`]'s simple accessors. Queries that take more work are in [`query`](super::query).
//!
//! A *ledger* records which region holds how much of one bucket's pool. *Raft time* is the monotonic time
//! with which the leader stamps log entries. A *member* is a region's Raft node, or a *witness*, which only
//! votes. An *epoch* numbers one daemon's use of its region's store, and grows when either of them restarts
//! or loses state. A policy change has *settled* once all regions have acknowledged it and older leases have
//! expired. In a *correction*, an operator sets how many tokens a bucket has left. A *reset* is a correction
//! to the full limit.

use super::Pool;
use super::audit_trail::AuditTrail;
use super::cluster::Cluster;
use super::corrections::Correction;
use super::entry::{GatewayConfig, RegionId};
use super::ledgers::Ledgers;
use super::limits::Limits;
use super::members::{Member, MemberPhase};
use super::policies::PolicyView;
use super::query::balance::LedgerView;
use super::record::LeaseRecord;
use super::resets::Reset;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{BucketId, Incarnation, InitialLevel};
use quorate_quota::counted::CountKind;
use quorate_quota::policy::{Division, RegionName, Share};

impl Pool {
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    #[must_use]
    pub fn ledgers(&self) -> &Ledgers {
        &self.ledgers
    }

    /// Whether the cluster is founded, and has yet to reach this build's feature level.
    #[must_use]
    pub fn is_upgrading(&self) -> bool {
        self.limits.policies.version() > 0 && self.cluster.feature_level() < super::FEATURE_LEVEL
    }

    /// The gateway configurations that current members follow.
    pub fn gateway_configs(&self) -> impl Iterator<Item = &GatewayConfig> {
        self.gateways.iter().filter(|config| self.cluster.has_member(&config.region))
    }

    /// A region's lease record for a bucket.
    #[must_use]
    pub fn record(&self, bucket: BucketId, region: RegionId) -> Option<&LeaseRecord> {
        self.ledgers.buckets.get(&bucket)?.record(region)
    }

    /// The incarnation (unbroken stretch of the region's liveness) with which the lease in the region's
    /// [record](Self::record) ends. `None` if the lease is not tied to one.
    #[must_use]
    pub fn record_incarnation(&self, bucket: BucketId, region: RegionId) -> Option<Incarnation> {
        self.record(bucket, region)?.tied_incarnation()
    }

    /// The details of a bucket's newest reset, if that is a correction.
    #[must_use]
    pub fn correction(&self, bucket: &BucketId) -> Option<&Correction> {
        let reset = self.ledgers.resets.get(bucket)?;
        self.limits.corrections.get(bucket, reset)
    }

    /// The Raft time of the newest log entry that the pool has accepted.
    #[must_use]
    pub fn raft_time(&self) -> Micros {
        self.cluster.raft_time
    }

    /// The Raft term of the last applied log entry.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.cluster.term
    }

    /// The names of all current and former members, indexed by [`RegionId`].
    #[must_use]
    pub fn regions(&self) -> &[RegionName] {
        self.cluster.members.names()
    }

    /// The id of a current or former member.
    #[must_use]
    pub fn region(&self, name: &str) -> Option<RegionId> {
        self.cluster.members.find(name)
    }

    /// The region's id, but only while `node` is its current Raft node id and the region is not removed.
    ///
    /// A member that catches up replays log entries from before its region was removed and added again. It
    /// must not use the share of the limits that the region had then.
    #[must_use]
    pub fn region_of_node(&self, name: &str, node: u64) -> Option<RegionId> {
        let member = self.member(self.region(name)?)?;
        (member.node == node && member.phase != MemberPhase::Removed).then_some(member.id)
    }

    /// Looks up a current or former member.
    #[must_use]
    pub fn member(&self, region: RegionId) -> Option<Member> {
        self.cluster.members.get(region)
    }

    /// All members: active, leaving and removed.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.cluster.members.all()
    }

    /// A region's epoch and the nonce of the [`Join`](super::Join) that began it. The nonce is 0 if no join
    /// began the epoch. Both are 0 before the first join.
    #[must_use]
    pub fn epoch(&self, region: RegionId) -> (u64, u64) {
        self.cluster.members.epoch(region)
    }

    /// The version of the policies; 0 before the cluster was founded.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.limits.policies.version()
    }

    /// The policies in force, in the order in which their author wrote them.
    pub fn policies(&self) -> impl Iterator<Item = PolicyView<'_>> {
        self.limits.policies.iter().map(|(id, policy, division)| PolicyView { id, policy, division })
    }

    /// How a policy's limit is divided, or `None` if the policy is unlimited or unknown.
    #[must_use]
    pub fn division(&self, policy: u32) -> Option<&Division> {
        self.limits.policies.slot(policy)?.division()
    }

    /// The level of a bucket absent from the region's store, in Raft time and including the overdraft.
    ///
    /// `None` means full. After a reserve changes, absent buckets are not full for a while, so that the
    /// change creates no tokens (see [`InitialLevel::after_change`]).
    #[must_use]
    pub fn initial_level(&self, policy: u32, region: RegionId) -> Option<InitialLevel> {
        self.limits.policies.slot(policy)?.initial_level(region, self.cluster.raft_time)
    }

    /// The audit trail of the last policy changes and resets.
    #[must_use]
    pub fn trail(&self) -> &AuditTrail {
        &self.trail
    }

    /// Whether the region has no reserve of some limit yet, but gets one when the pending policy changes
    /// settle.
    #[must_use]
    pub fn awaits_reserve(&self, region: RegionId) -> bool {
        let later = |view: PolicyView<'_>| {
            view.division.is_some_and(|division| division.share(region.0.into()) != Share::default())
                && self.limits.usable_reserve(view.id, region).unwrap_or_default() == Share::default()
        };
        !self.is_settled() && self.policies().any(later)
    }

    /// Regions that have not acknowledged this version of the policies.
    pub fn unacked(&self, version: u64) -> impl Iterator<Item = RegionId> {
        self.limits.policies.unacked(version)
    }

    /// Whether all policy changes have settled. Until then, regions must keep proposing entries, even empty
    /// ones, so that Raft time advances.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.limits.policies.is_settled()
    }

    /// The earliest Raft time at which the oldest pending change can settle, once all regions acknowledge it.
    #[must_use]
    pub fn settles_at(&self) -> Option<Micros> {
        self.limits.policies.settles_at()
    }

    /// The region's lease of a token bucket or of permits (concurrency slots). `None` if the lease has ended,
    /// or the region's store has lost its data since.
    #[must_use]
    pub fn lease(&self, bucket: BucketId, region: RegionId) -> Option<&LeaseRecord> {
        self.cluster.lease_in(self.ledgers.buckets.get(&bucket)?, region)
    }

    /// The sorted ids of the policies whose leases a region must resize before it acknowledges the pending
    /// policy change.
    #[must_use]
    pub fn outdated_policies(&self) -> Vec<u32> {
        self.limits.policies.outdated()
    }

    /// Whether the policy is a concurrency limit whose permits regions lease from a pool.
    #[must_use]
    pub fn leases_permits(&self, policy: u32) -> bool {
        self.limits.policies.policy(policy).is_some_and(|policy| policy.leases_permits())
    }

    /// Whether a region's lease of this policy's permits ends as soon as its liveness deadline passes. See
    /// [`Policy::uses_all_permits_cut_off`](quorate_quota::policy::Policy::uses_all_permits_cut_off).
    #[must_use]
    pub fn ends_permits_with_liveness(&self, policy: u32) -> bool {
        self.limits.policies.policy(policy).is_some_and(|policy| policy.uses_all_permits_cut_off())
    }

    /// Whether the policy is a pooled token bucket.
    #[must_use]
    pub fn leases_rate(&self, policy: u32) -> bool {
        self.limits.policies.policy(policy).is_some_and(|policy| policy.leases_rate())
    }

    /// Whether the policy is a pooled sliding limit.
    #[must_use]
    pub fn leases_slots(&self, policy: u32) -> bool {
        self.limits.policies.policy(policy).is_some_and(|policy| policy.slides_over().is_some())
    }

    /// Maps a bucket to the key of its ledger, and back. Permits have separate keys so that they never mix
    /// with tokens.
    #[must_use]
    pub fn ledger_key(&self, policy: u32, bucket: BucketId) -> BucketId {
        if self.leases_permits(policy) { CountKind::Permits.bucket_id(bucket, Micros::ZERO) } else { bucket }
    }

    /// The newest reset of each bucket, while some region has yet to apply it and for a short time after.
    pub fn resets(&self) -> impl Iterator<Item = (BucketId, &Reset)> {
        self.ledgers.resets.iter()
    }

    /// The newest reset of one bucket, as [`Self::resets`] lists it.
    #[must_use]
    pub fn reset(&self, bucket: &BucketId) -> Option<&Reset> {
        self.ledgers.resets.get(bucket)
    }

    /// The number of buckets with a ledger.
    #[must_use]
    pub fn bucket_count(&self) -> usize {
        self.ledgers.buckets.len()
    }

    /// Whether Raft time must advance even without operations, to settle a change or to evict ledgers.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.is_settled()
            || self.has_steps_left()
            || self.limits.layouts.awaits_time()
            || self.ledgers.scans_by_time(&self.cluster) && !self.cluster.liveness.is_any_live()
    }

    /// All buckets with a ledger, at the pool's Raft time.
    pub fn buckets(&self) -> impl Iterator<Item = LedgerView> {
        self.ledgers.buckets.iter().filter_map(|(id, _)| self.bucket(*id))
    }
}
