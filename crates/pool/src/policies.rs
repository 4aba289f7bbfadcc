//! The cluster's versioned policies, and the reserves that regions may use while they change.
//!
//! The *live* versions run from the last settled one to the one in force. For each policy and region:
//!
//! - The region may use the **smallest** reserve of all live versions.
//! - The pool counts the **largest** reserve from the region's last acknowledged version on.
//!
//! A version *settles* once every region has acknowledged it and the longest timed lease has passed since it
//! was set. A region acknowledges only after it has fitted its leases to the version. Whichever versions the
//! regions have read, reserves and leases together never exceed the largest live limit. All of this follows
//! from applied entries alone, so a restarted daemon reaches the same result.
//!
//! Adding or removing a region also creates a version, with the same policies divided differently. A new
//! region's share is empty in earlier versions, so it uses nothing until the change settles. A removed region
//! counts as having acknowledged every future version.
//!
//! A *reserve* is the part of a bucket's limit that a region may spend without asking the pool. A *ledger*
//! records which region holds how much of one bucket's pool. A *slot* is one policy with all its live
//! *revisions* (states), under one id. A *permit* is one slot of a concurrency limit.

mod counted;
pub(super) mod revision;
pub(super) mod slot;

use self::revision::{PolicyRevision, largest_reserve};
use self::slot::PolicySlot;
use super::cluster::Cluster;
use super::entry::RegionId;
use super::legacy::loans::LOAN_LENGTH;
use super::sole::SoleRegionChange;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Rate, Scale, TOKENS_MAX, Tokens};
use quorate_quota::bucket::InitialLevel;
use quorate_quota::lease_times::stored_ttl;
use quorate_quota::limit::{LENGTH_MAX_S, Limit, Period};
use quorate_quota::policy::{Division, Fraction, OVERSHOOT_MAX, Policy, share_counts};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The most policies that a cluster has.
pub const POLICIES_MAX: usize = 10_000;

/// The most unsettled versions, which pile up while a region is unreachable. The pool refuses further
/// changes.
pub const VERSIONS_MAX: usize = 64;

/// From this feature level on, a policy that is added again unchanged cancels its removal, if that has not
/// settled yet.
const LEVEL_CANCELS_REMOVALS: u32 = 5;

/// Stands in `Policies::acked` for witnesses and removed regions, whose acknowledgement no version waits for.
const NOT_AWAITED: u64 = u64::MAX;

/// A policy in force.
#[derive(Clone, Copy, Debug)]
pub struct PolicyView<'a> {
    /// Names the policy in lease requests. A cluster never reuses an id.
    pub id: u32,
    pub policy: &'a Arc<Policy>,
    /// How the limit is divided, or `None` if the policy is unlimited.
    pub division: Option<&'a Division>,
}

/// All policies, by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Policies {
    version: u64,
    /// The newest version that all regions have acknowledged, and whose predecessors' leases have expired.
    settled: u64,
    /// The versions after `settled`, oldest first.
    unsettled: VecDeque<Unsettled>,
    /// The last version that each member acknowledged, or [`NOT_AWAITED`].
    acked: Vec<u64>,
    /// Ids of the policies in force, in the order in which their author wrote them.
    order: Vec<u32>,
    /// The policies in force and the removed ones that still matter, sorted by id.
    slots: Vec<PolicySlot>,
    next_id: u32,
}

/// A policy version that still waits for acknowledgements, or for older leases to expire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Unsettled {
    version: u64,
    /// The Raft time by which all leases of older versions have expired.
    settles_at: Micros,
}

/// What happens to a removed policy that is added again unchanged before its removal has settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReturningPolicy {
    /// The policy works at once, as an operator expects of a rollback.
    Resumes,
    /// The policy's buckets start empty, and its reserves are unusable until the change settles. A restore
    /// from a backup needs this.
    StartsEmpty,
    /// No policy is added again. The policies in force are set anew, because a cluster of one region is about
    /// to get a second.
    Grows,
}

/// The cleanup that remains after versions settle.
#[derive(Clone, Debug, Default)]
pub(super) struct SettleCleanup {
    /// Some version has settled.
    pub(super) has_settled: bool,
    /// The sorted ids of policies whose ledgers must be dropped.
    pub(super) dropped: Vec<u32>,
    /// Policies whose permit lifetime shrank, each with its former lifetime.
    pub(super) former_lifetimes: Vec<(u32, Micros)>,
}

impl Policies {
    /// Creates version 1, or returns `None` if the policies are invalid.
    pub(super) fn found(policies: &[Policy], cluster: &Cluster) -> Option<Self> {
        are_valid(policies).then_some(())?;
        // Witnesses have no reserve, so they need not acknowledge.
        let acked =
            cluster.members.all().map(|member| if member.witness { NOT_AWAITED } else { 1 }).collect();
        let mut new = Self { version: 1, settled: 1, acked, ..Self::default() };
        for policy in policies {
            new.add(cluster, policy)?;
        }
        Some(new)
    }

    /// The version in force; 0 before the cluster was founded.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// The newest version that has settled.
    pub(super) fn settled(&self) -> u64 {
        self.settled
    }

    /// Whether another unsettled version fits.
    pub(super) fn has_room(&self) -> bool {
        self.unsettled.len() < VERSIONS_MAX
    }

    /// Whether `policies` are valid and fit within the limits on versions and ids.
    pub(super) fn accepts(&self, policies: &[Policy]) -> bool {
        let ids_left = u32::MAX.saturating_sub(self.next_id);
        self.has_room()
            && are_valid(policies)
            && u32::try_from(policies.len()).is_ok_and(|new| new <= ids_left)
            && self.slots.len().saturating_add(policies.len()) <= POLICIES_MAX.saturating_mul(4)
    }

    /// Drops the removed quotas that `policies` adds again with other windows, so that they start as new
    /// ones. Below feature level 6, another limit or mode has that effect too. Returns the sorted ids of
    /// those dropped.
    pub(super) fn drop_replaced_quotas(&mut self, policies: &[Policy], cluster: &Cluster) -> Vec<u32> {
        let by_name: BTreeMap<&str, &Policy> = policies.iter().map(|p| (&*p.name, p)).collect();
        let acked_by_all = self.acked.iter().copied().min().unwrap_or(0);
        let is_replaced = |slot: &mut PolicySlot| {
            by_name.get(&*slot.name).is_some_and(|policy| {
                slot.is_replaced_by(policy, acked_by_all)
                    && !(cluster.has_liveness_leases() && slot.had_windows_of(policy))
            })
        };
        self.slots.extract_if(.., is_replaced).map(|slot| slot.id).collect()
    }

    /// Replaces the policies, which must pass [`Self::accepts`], with a new version. The caller must
    /// advance all ledgers before and after.
    pub(super) fn set(&mut self, policies: &[Policy], cluster: &Cluster, returning: ReturningPolicy) {
        self.advance(cluster.raft_time);
        self.version = self.version.saturating_add(1);
        self.order.clear();
        let next: BTreeMap<_, &Policy> = policies.iter().map(|p| (&*p.name, p)).collect();
        let mut kept: BTreeMap<Arc<str>, u32> = BTreeMap::new();
        let mut full = Vec::new();
        for slot in &mut self.slots {
            // A sliding limit's leases hold for one window length. A policy that changes the length, or stops
            // sliding, gets a new id. If one region serves, the former id keeps no earlier revision, and only
            // waits to be dropped.
            let window = slot.latest_policy().map(Policy::slides_over);
            let policy = next.get(&*slot.name).copied().filter(|policy| Some(policy.slides_over()) == window);
            // The removal has emptied the buckets without a ledger, so they start full as in a new policy.
            let resumes = returning == ReturningPolicy::Resumes
                && cluster.feature_level() >= LEVEL_CANCELS_REMOVALS
                && policy.is_some_and(|policy| slot.cancel_removal(policy, cluster));
            let continues = policy.filter(|policy| {
                returning == ReturningPolicy::Resumes
                    && cluster.has_liveness_leases()
                    && slot.had_windows_of(policy)
            });
            if let Some(policy) = continues {
                slot.continue_quota(policy, cluster, self.version);
            } else if resumes || slot.revise(policy, cluster, self.version) {
                full.push(slot.id);
            }
            kept.extend(policy.map(|_| (slot.name.clone(), slot.id)));
        }
        for policy in policies {
            match kept.get(&policy.name) {
                Some(id) => self.order.push(*id),
                None => _ = self.add(cluster, policy),
            }
        }
        self.await_settling(cluster.raft_time);
        self.recount(cluster);
        for slot in self.slots.iter_mut().filter(|slot| counted::restarts_counting(slot)) {
            slot.initial_levels.fill(None);
        }
        for slot in self.slots.iter_mut().filter(|slot| full.binary_search(&slot.id).is_ok()) {
            slot.fill();
        }
    }

    /// Completes [`Self::set`] in a cluster with one serving region. The policies in `moved` start with a new
    /// pool, and those in `resized` get their new shares at once. The version need not wait for leases that
    /// are tied to liveness, since the region resizes those before it acknowledges.
    pub(super) fn change_for_sole_region(
        &mut self,
        SoleRegionChange { moved, resized }: &SoleRegionChange,
        cluster: &Cluster,
    ) {
        for slot in &mut self.slots {
            if moved.binary_search(&slot.id).is_ok() {
                slot.revisions = Vec::from_iter(slot.revisions.pop());
                slot.recount(&self.acked, cluster.feature_level());
                slot.fill();
            } else if resized.binary_search(&slot.id).is_ok() {
                slot.grow_shares_at_once();
                slot.recount(&self.acked, cluster.feature_level());
            }
        }
        let changes_permits = self.slots.iter().any(|slot| !slot.is_settled() && slot.leases_permits());
        if let Some(newest) = self.unsettled.back_mut().filter(|_| !changes_permits) {
            newest.settles_at = cluster.raft_time;
        }
    }

    /// Divides the same policies among changed members, in a new version. The caller must advance
    /// all ledgers before and after.
    pub(super) fn redivide(&mut self, cluster: &Cluster) {
        self.advance(cluster.raft_time);
        self.version = self.version.saturating_add(1);
        for slot in &mut self.slots {
            slot.redivide(cluster, self.version);
        }
        self.await_settling(cluster.raft_time);
        self.recount(cluster);
    }

    /// Makes all later versions wait for this region's acknowledgement.
    pub(super) fn require_ack(&mut self, region: RegionId, cluster: &Cluster) {
        let version = self.version;
        if let Some(acked) = self.acked_mut(region) {
            *acked = (*acked).min(version);
        }
        self.recount(cluster);
    }

    /// Treats all sliding and concurrency limits that stores count as used up, for one window or permit
    /// lifetime from the Raft time `at`.
    pub(super) fn exhaust_counts(&mut self, at: Micros) {
        let counted =
            self.slots.iter_mut().filter(|s| s.revisions.last().is_some_and(|r| r.counts().is_some()));
        counted.for_each(|slot| slot.initial_levels.fill(Some(InitialLevel { level: Tokens::ZERO, at })));
    }

    /// Refills the buckets of a token bucket policy that have no ledger. Returns the tokens that each one's
    /// pool was missing.
    pub(super) fn fill(&mut self, id: u32, raft_time: Micros) -> Tokens {
        let Some(slot) = self.slots.iter_mut().find(|slot| slot.id == id) else { return Tokens::ZERO };
        let lacked = (slot.pool.1 - slot.unspent(raft_time).tokens).or_zero();
        slot.fill();
        lacked
    }

    /// Registers a witness, which has no share and need not acknowledge.
    pub(super) fn add_witness(&mut self, region: RegionId, cluster: &Cluster) {
        let known = self.acked.len();
        let _ = self.acked_mut(region);
        if self.acked.len() > known {
            self.recount(cluster);
        }
    }

    /// Stops waiting for acknowledgements from a region that no longer uses any reserve. The caller must
    /// bring the ledgers up to date before and after.
    pub(super) fn retire(&mut self, region: RegionId, cluster: &Cluster) {
        self.advance(cluster.raft_time);
        if let Some(acked) = self.acked.get_mut(usize::from(region.0)) {
            *acked = NOT_AWAITED;
        }
        self.await_old_permits_and_loans(NOT_AWAITED, cluster);
        self.recount(cluster);
    }

    /// Whether this acknowledgement would change anything.
    pub(super) fn awaits(&self, region: RegionId, version: u64) -> bool {
        version <= self.version && self.acked.get(usize::from(region.0)).is_some_and(|acked| *acked < version)
    }

    /// Whether the member must acknowledge new versions.
    pub(super) fn is_awaited(&self, region: RegionId) -> bool {
        self.acked.get(usize::from(region.0)).is_some_and(|acked| *acked != NOT_AWAITED)
    }

    /// Records an acknowledgement. The caller must advance the ledgers before and after.
    pub(super) fn ack(&mut self, region: RegionId, version: u64, cluster: &Cluster) {
        self.advance(cluster.raft_time);
        if let Some(acked) = self.acked.get_mut(usize::from(region.0)) {
            *acked = (*acked).max(version.min(self.version));
        }
        self.await_old_permits_and_loans(version, cluster);
        self.recount(cluster);
    }

    /// Delays settling of the versions up to `acked` until the permits that the acknowledging region issued
    /// earlier have expired, and its loans of reserve have ended.
    ///
    /// Callers keep permits for their full TTL, and [`largest_reserve`] counts
    /// them meanwhile. A loan also runs to its end, even if the new policy allows none.
    fn await_old_permits_and_loans(&mut self, acked: u64, cluster: &Cluster) {
        let changed = || self.slots.iter().filter(|slot| slot.revisions.len() > 1);
        let holders = changed().filter(|slot| slot.leases_permits());
        let permits = holders.map(PolicySlot::permit_lifetime).max();
        let lent = changed().any(|slot| slot.stopped_lending(cluster.feature_level())).then_some(LOAN_LENGTH);
        let Some(longest) = permits.max(lent) else { return };
        for unsettled in self.unsettled.iter_mut().filter(|unsettled| unsettled.version <= acked) {
            unsettled.settles_at = unsettled.settles_at.max(cluster.raft_time + stored_ttl(longest));
        }
    }

    /// Settles all versions that are ready, which may raise the usable reserves.
    pub(super) fn settle(&mut self, cluster: &Cluster) -> SettleCleanup {
        let mut cleanup = SettleCleanup::default();
        let mut acked_by_all = self.acked.iter().copied().min().unwrap_or(0);
        if planted(Bug::RaiseUnacknowledged) {
            acked_by_all = u64::MAX;
        }
        let is_ready = |v: &&Unsettled| v.version <= acked_by_all && v.settles_at <= cluster.raft_time;
        let ready = self.unsettled.iter().take_while(is_ready).count();
        let Some(last) = self.unsettled.drain(..ready).next_back() else { return cleanup };
        self.advance(cluster.raft_time);
        (self.settled, cleanup.has_settled) = (last.version, true);
        let settled = self.settled;
        let counts =
            self.slots.iter().filter_map(|slot| Some((slot.id, counted::counted_change(slot, settled)?)));
        let counts: Vec<_> = counts.collect();
        self.slots.retain_mut(|slot| {
            let lifetime = slot.permit_lifetime();
            let (alive, bucketless) = slot.forget_before(settled, cluster.has_liveness_leases());
            if lifetime > slot.permit_lifetime() {
                cleanup.former_lifetimes.push((slot.id, lifetime));
            }
            if bucketless {
                cleanup.dropped.push(slot.id);
            }
            alive
        });
        self.recount(cluster);
        for (id, change) in counts {
            if let Some(slot) = self.slots.iter_mut().find(|slot| slot.id == id) {
                slot.initial_levels = change.caps(std::mem::take(&mut slot.initial_levels));
            }
        }
        cleanup
    }

    /// Whether all policy changes have settled.
    pub(super) fn is_settled(&self) -> bool {
        self.unsettled.is_empty()
    }

    pub(super) fn has_settled(&self, version: u64) -> bool {
        version <= self.settled
    }

    /// Lets all pending versions stop waiting for older leases by `raft_time`.
    pub(super) fn settle_by(&mut self, raft_time: Micros) {
        for unsettled in &mut self.unsettled {
            unsettled.settles_at = unsettled.settles_at.min(raft_time);
        }
    }

    /// The earliest Raft time at which the next version can settle.
    pub(super) fn settles_at(&self) -> Option<Micros> {
        self.unsettled.front().map(|next| next.settles_at)
    }

    /// Regions that have not acknowledged `version`.
    pub(super) fn unacked(&self, version: u64) -> impl Iterator<Item = RegionId> {
        let late = self.acked.iter().zip(0_u16..).filter(move |(acked, _)| **acked < version);
        late.map(|(_, i)| RegionId(i))
    }

    /// The policies in force, in the order in which their author wrote them.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Arc<Policy>, Option<&Division>)> {
        self.order.iter().filter_map(|id| {
            let revision = self.slot(*id)?.revisions.last()?;
            Some((*id, revision.policy.as_ref()?, revision.division.as_ref()))
        })
    }

    /// The quotas whose removal has settled, but which are kept until their windows end: see
    /// [`retired`](super::retired).
    pub(super) fn retired(&self) -> impl Iterator<Item = (u32, &Policy)> {
        let retired = self.slots.iter().filter(|slot| slot.is_retired(self.settled));
        retired.filter_map(|slot| Some((slot.id, slot.latest_policy()?)))
    }

    /// Drops the policies with these sorted ids, none of which is in force.
    pub(super) fn drop_slots(&mut self, ids: &[u32]) {
        self.slots.retain(|slot| ids.binary_search(&slot.id).is_err());
    }

    /// The ids of the quotas that keep no usage.
    pub(super) fn without_usage(&self) -> BTreeSet<u32> {
        let lacks = |policy: &Policy| policy.period().is_some() && policy.keeps_usage.is_none();
        self.slots.iter().filter(|slot| slot.latest_policy().is_some_and(lacks)).map(|slot| slot.id).collect()
    }

    /// The policies in force, and those whose removal has not settled or that are [retired](Self::retired).
    pub(super) fn latest(&self) -> impl Iterator<Item = &Policy> {
        self.slots.iter().filter_map(PolicySlot::latest_policy)
    }

    /// The total of all regions' reserves that the pool deducts from a policy's limit: rate, and burst
    /// including overdrafts.
    pub(super) fn reserved(&self, id: u32) -> Option<(Rate, Tokens)> {
        Some(slot::reserved(&self.slot(id)?.revisions, &self.acked))
    }

    /// The reserve that the pool deducts from a policy's limit for one region: rate, and burst including the
    /// overdraft.
    pub(super) fn reserved_of(&self, id: u32, region: RegionId) -> (Rate, Tokens) {
        let acked = self.acked.get(usize::from(region.0));
        let counted =
            |slot: &PolicySlot| Some(largest_reserve(&slot.revisions, *acked?, usize::from(region.0)));
        self.slot(id).and_then(counted).unwrap_or_default()
    }

    /// The policies in force, and the removed ones that still matter.
    pub(super) fn slots(&self) -> impl Iterator<Item = &PolicySlot> {
        self.slots.iter()
    }

    /// The policy in force with this id.
    pub(super) fn policy(&self, id: u32) -> Option<&Arc<Policy>> {
        self.slot(id)?.policy()
    }

    pub(super) fn slot(&self, id: u32) -> Option<&PolicySlot> {
        let at = self.slots.binary_search_by_key(&id, |slot| slot.id).ok()?;
        self.slots.get(at)
    }

    /// Whether a policy has, or once had, this id.
    pub(super) fn has_issued(&self, id: u32) -> bool {
        id < self.next_id
    }

    /// Whether two policy ids use the same buckets: they are equal, or belong to quotas that [share their
    /// counts](share_counts).
    pub(super) fn share_buckets(&self, one: u32, other: u32) -> bool {
        let name = |id| self.slot(id)?.latest_policy().map(Policy::bucket_name);
        one == other || name(one).is_some_and(|own| Some(own) == name(other))
    }

    /// The policies `next`, each with what it inherits from the policy in force of the same name.
    pub(super) fn continued(&self, next: Vec<Policy>) -> Vec<Policy> {
        let unslotted = self.latest().filter(|policy| policy.slides_over().is_none());
        let in_force: BTreeMap<&str, &Policy> = unslotted.map(|policy| (&*policy.name, policy)).collect();
        let continued = |policy: Policy| match in_force.get(&*policy.name) {
            Some(before) => policy.continuing(before),
            None => policy,
        };
        let mut next: Vec<Policy> = next.into_iter().map(continued).collect();
        share_counts(&mut next, |name| Some(in_force.get(name)?.counted_as.clone()));
        next
    }

    /// Maps the id of each removed policy to the id of the policy in force that goes on using its buckets, if
    /// there is one.
    pub(super) fn successor_policy_ids(&self) -> BTreeMap<u32, u32> {
        let by_name: BTreeMap<_, _> = self.iter().map(|(id, policy, _)| (policy.bucket_name(), id)).collect();
        let removed = self.slots.iter().filter(|slot| slot.policy().is_none());
        removed
            .filter_map(|slot| Some((slot.id, *by_name.get(&slot.latest_policy()?.bucket_name())?)))
            .collect()
    }

    /// The sorted ids of the policies whose leases regions must resize because of an unsettled change.
    pub(super) fn outdated(&self) -> Vec<u32> {
        self.slots.iter().filter(|slot| slot.outdates_leases()).map(|slot| slot.id).collect()
    }

    /// A predicate for the ids of policies with an unsettled change.
    pub(super) fn changing(&self) -> impl Fn(u32) -> bool + use<> {
        let ids: Vec<u32> = self.slots.iter().filter(|s| s.revisions.len() > 1).map(|s| s.id).collect();
        move |id| ids.binary_search(&id).is_ok()
    }

    /// Queues the newest version to settle after all older leases have expired.
    fn await_settling(&mut self, raft_time: Micros) {
        // Permit leases can be long, so wait for them only if their policy changed.
        let relevant = |slot: &&PolicySlot| slot.revisions.len() > 1 || !slot.leases_permits();
        let slots = self.slots.iter().filter(|slot| relevant(slot) && !slot.is_retired(self.settled));
        let longest = slots
            .flat_map(PolicySlot::pooled_divisions)
            .map(|division| division.lease)
            .max()
            .unwrap_or_default();
        self.unsettled.push_back(Unsettled { version: self.version, settles_at: raft_time + longest });
    }

    /// A member's last acknowledged version. A new member starts as [`NOT_AWAITED`].
    fn acked_mut(&mut self, region: RegionId) -> Option<&mut u64> {
        let at = usize::from(region.0);
        if at >= self.acked.len() {
            self.acked.resize(at.saturating_add(1), NOT_AWAITED);
        }
        self.acked.get_mut(at)
    }

    fn advance(&mut self, raft_time: Micros) {
        for slot in &mut self.slots {
            slot.advance(raft_time);
        }
    }

    /// Recomputes every policy's usable reserves and pool capacity.
    fn recount(&mut self, cluster: &Cluster) {
        for slot in &mut self.slots {
            slot.recount(&self.acked, cluster.feature_level());
        }
    }

    fn add(&mut self, cluster: &Cluster, policy: &Policy) -> Option<()> {
        let id = self.next_id;
        self.next_id = self.next_id.checked_add(1)?;
        let revision = PolicyRevision::of(policy, cluster, self.version);
        let slot = PolicySlot::new(id, policy.name.clone(), revision, &self.acked, cluster.raft_time);
        self.slots.push(slot);
        self.order.push(id);
        Some(())
    }
}

/// Rejects policies that would break the pool's accounting. Full validation happens in `config`.
fn are_valid(policies: &[Policy]) -> bool {
    let mut names: Vec<&str> = policies.iter().map(|p| &*p.name).collect();
    names.sort_unstable();
    names.dedup();
    let fits = |fraction: Fraction| fraction <= Fraction::ALL;
    let amounts = |p: &Policy| match &p.limit {
        Limit::TokenBucket(b) => {
            b.rate() <= Rate::per_second(TOKENS_MAX) && b.burst() <= Tokens::whole(TOKENS_MAX)
        }
        Limit::Quota(quota) => {
            let length = match quota.per {
                Period::Calendar(_) | Period::Never => true,
                Period::Length { seconds } => (1..=LENGTH_MAX_S).contains(&seconds),
            };
            length
                && (p.slides_over().is_none() || p.is_sized())
                && p.calendar.as_ref().is_none_or(|calendar| calendar.zone.is_valid())
                && quota.quota
                    <= if p.scale == Scale::Whole {
                        p.limit.size_max(p.mode)
                    } else {
                        TOKENS_MAX.unsigned_abs()
                    }
        }
        Limit::Concurrent(concurrent) => concurrent.tokens() <= Tokens::whole(TOKENS_MAX),
        Limit::Unlimited | Limit::Exempt => true,
    };
    let overshoot = |p: &Policy| p.mode.overshoot() <= OVERSHOOT_MAX;
    policies.len() <= POLICIES_MAX
        && names.len() == policies.len()
        && policies
            .iter()
            .all(|p| amounts(p) && overshoot(p) && fits(p.reserve.rate) && fits(p.reserve.burst))
}
