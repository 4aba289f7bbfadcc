//! Determines each bucket's limit, and how it is divided between the regions' reserves and the pool. It knows
//! nothing of what is leased or spent.
//!
//! A *reserve* is the part of a bucket's limit that a region may spend without asking the pool. A *layout* is
//! the rule that divides a limit of any size into the regions' reserves and the pool. In a *correction*, an
//! operator sets how many tokens a bucket has left. A *give-back* returns tokens that a quota has *withheld*:
//! assumed spent after a data loss or a policy change. A policy change has *settled* once all regions have
//! acknowledged it and older leases have expired.

use super::books::{Books, PendingGiveBack};
use super::calendars::RegionsLateForZoneChange;
use super::capacity::{DivisionRule, KnownCapacity, PoolCapacity};
use super::cluster::Cluster;
use super::corrections::Corrections;
use super::customers::CustomerTable;
use super::entry::{LEVEL_LAYOUT_SCHEDULES, RegionId};
use super::former_ttls::FormerTtls;
use super::given_back::{GiveBackAmount, GivenBack};
use super::layouts::PolicyLayouts;
use super::legacy::caps::Caps;
use super::legacy::loans::Loans;
use super::policies::Policies;
use super::policies::slot::PolicySlot;
use super::retired::Retired;
use super::schedules::Schedules;
use super::standing::DivisionVersion;
use super::windows::WindowsUntil;
use super::{calendars, customers, windows};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Division, Holdings, Layouts, Policy, Share};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The policies, customers and adjustments that determine each bucket's limit. Regions may act on different
/// past versions of this state. Even so, the regions and the pool together have at most a bucket's largest
/// limit among those versions, plus what operators have added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub(super) policies: Policies,
    #[serde(with = "customers::with_credits")]
    pub(super) customers: CustomerTable,
    /// For each quota, which layout applies to which windows. A quota has a schedule or `caps`, never both.
    pub(super) schedules: Schedules,
    pub(super) layouts: PolicyLayouts,
    /// The regions that have missed a change of a quota's time zone.
    pub(super) late_regions: RegionsLateForZoneChange,
    pub(super) former_ttls: FormerTtls,
    /// The removed quotas whose windows have yet to end.
    pub(super) retired: Retired,
    /// Operators' corrections. They adjust only windows that have a ledger.
    pub(super) corrections: Corrections,
    pub(super) given_back: GivenBack,
    /// The caps that releases up to 0.3.0 put on a changed quota's shares.
    pub(super) caps: Caps,
    /// The rate that regions lent from their reserves, in earlier releases.
    pub(super) loans: Loans,
    /// The tokens that were added to buckets so that they agree with their usage. Serialized separately, near
    /// the end of a snapshot.
    #[serde(skip)]
    pub(super) books: Books,
}

/// A saved copy of everything that [`Limits::give_back`] changes.
pub(super) struct BeforeGiveBack {
    shares: (Caps, PolicyLayouts, Schedules, RegionsLateForZoneChange),
    give_backs: Vec<(u32, Option<GiveBackAmount>, Option<PendingGiveBack>)>,
}

impl Limits {
    /// What the pool and each region may spend of a bucket with this `limit`, and why that may be less than
    /// the limit. A quota's bucket is in the window that begins at `start`. `None` unless a layout divides
    /// the policy.
    pub(super) fn holdings(
        &self,
        slot: &PolicySlot,
        limit: &Limit,
        start: Option<Micros>,
    ) -> Option<Holdings> {
        let (scale, start) = (slot.policy()?.scale, slot.has_windows().then(|| start.unwrap_or_default()));
        match self.schedules.of(slot) {
            Some(schedule) => schedule.holdings(limit, scale, start?),
            None if slot.is_sized() => self.layouts().get(&slot.id)?.holdings(limit, scale, start),
            None => None,
        }
    }

    /// How a bucket's `limit` is divided if nothing is withheld. `None` unless a layout divides the policy.
    pub(super) fn entitled(
        &self,
        slot: &PolicySlot,
        limit: &Limit,
        start: Option<Micros>,
    ) -> Option<Division> {
        let scale = slot.policy()?.scale;
        match self.schedules.of(slot) {
            Some(schedule) => schedule.entitled(limit, scale, start?),
            None if slot.is_sized() => self.layouts().get(&slot.id)?.settled(limit, scale),
            None => None,
        }
    }

    /// The bucket's limit, with its top-ups.
    pub(super) fn limit(&self, policy: &Policy, bucket: BucketId) -> Limit {
        self.customers.customer_map().limit(policy, bucket).unwrap_or_else(|| policy.limit.clone())
    }

    /// What a bucket's pool may lease, in the window that begins at `start`. `None` if it has no limit.
    pub(super) fn capacity<'a>(
        &'a self,
        cluster: &'a Cluster,
        id: u32,
        bucket: BucketId,
        start: Option<Micros>,
    ) -> Option<PoolCapacity<'a>> {
        self.capacity_knowing(cluster, id, bucket, KnownCapacity { start, holdings: None })
    }

    pub(super) fn capacity_knowing<'a>(
        &'a self,
        cluster: &'a Cluster,
        id: u32,
        bucket: BucketId,
        KnownCapacity { start, holdings }: KnownCapacity<'a>,
    ) -> Option<PoolCapacity<'a>> {
        crate::probes::note_work();
        let slot = self.policies.slot(id)?;
        let (policy, usual) = (slot.policy(), slot.division()?);
        let is_newest = self.schedules.of(slot).zip(start).is_some_and(|(all, start)| all.is_newest(start));
        let at_once = || {
            let policy = policy.filter(|_| self.changes_at_once(cluster, slot))?;
            self.entitled(slot, &self.limit(policy, bucket), None).or_else(|| Some(usual.clone()))
        };
        let (divided, division, (rate, burst)) = if is_newest && !slot.is_sized() {
            (DivisionRule::ByLayout, Cow::Borrowed(usual), usual.pool())
        } else if let Some(own) = at_once() {
            let pool = own.pool();
            (DivisionRule::ByLayout, Cow::Owned(own), pool)
        } else if let Some((division, burst)) = holdings {
            (DivisionRule::ByLayout, Cow::Borrowed(division), (division.pool().0, burst))
        } else if let Some(own) = policy.and_then(|p| self.holdings(slot, &self.limit(p, bucket), start)) {
            (DivisionRule::ByLayout, Cow::Owned(own.division), own.pool)
        } else {
            let burst = start.map_or(slot.pool.1, |start| self.caps.pool_in(slot, start));
            (DivisionRule::ByVersions, Cow::Borrowed(usual), (slot.pool.0, burst))
        };
        // A ledger keeps its window even if its policy is removed.
        let windowed = slot.has_windows() || start.is_some() && divided == DivisionRule::ByVersions;
        let permits = policy.is_some_and(|policy| policy.leases_permits());
        let mut capacity = PoolCapacity {
            slot,
            divided,
            start,
            division,
            scale: policy.map(|policy| policy.scale).unwrap_or_default(),
            rate,
            burst: burst + self.added(id, bucket),
            windowed,
            permits,
            slides_over: policy.and_then(|policy| policy.slides_over()),
            loans: if windowed || permits {
                Default::default()
            } else {
                self.loans.of(bucket, id, cluster.term)
            },
            liveness: &cluster.liveness,
            members: &cluster.members,
            feature_level: cluster.feature_level(),
        };
        if let (Some(give_back), Some(start), true) =
            (self.given_back.of(id), start, capacity.division.pooled)
        {
            capacity.burst += give_back.tokens(bucket, start, |region| self.reserve(&capacity, region));
        }
        Some(capacity)
    }

    /// The tokens that operators' corrections and reconciliation with usage have added to a bucket's pool.
    /// May be negative.
    pub(super) fn added(&self, id: u32, bucket: BucketId) -> Tokens {
        let booked = self.books.added(bucket) + self.books.pending(id, bucket).unwrap_or_default();
        self.corrections.added(&bucket) + booked
    }

    /// The region's reserve of the bucket whose pool has this `capacity`.
    pub(super) fn reserve(&self, capacity: &PoolCapacity<'_>, region: RegionId) -> Share {
        match capacity.divided {
            DivisionRule::ByLayout => capacity.share_of(region),
            DivisionRule::ByVersions => {
                self.caps.share_in(capacity.slot, capacity.start.unwrap_or(Micros::MAX), region)
            }
        }
    }

    /// The reserve that a region may use: its share, or less while a policy change settles. `None` for an
    /// unlimited policy, or an unknown policy or region.
    #[must_use]
    pub fn usable_reserve(&self, policy: u32, region: RegionId) -> Option<Share> {
        let slot = self.policies.slot(policy)?;
        match slot.is_sized() || self.schedules.of(slot).is_some() {
            // The policy's layouts cap each bucket, so the region may use its whole share here.
            true => slot.division()?.shares.get(usize::from(region.0)).copied(),
            false => slot.usable(region),
        }
    }

    /// A lower reserve for the region in some quota windows, if there is one. Returns a cluster time, and the
    /// reserve that replaces [`Self::usable_reserve`] in windows that began before it. `now` is the region's
    /// own cluster time, since its log may be behind.
    #[must_use]
    pub fn capped_reserve(&self, id: u32, me: RegionId, now: Option<Micros>) -> Option<(Micros, Share)> {
        let slot = self.policies.slot(id)?;
        if slot.policy().is_some_and(|policy| calendars::is_late(&self.policies, policy, me, now)) {
            return Some((Micros::MAX, Share::default()));
        }
        let capped = self.caps.reserve(slot, me);
        let Some(until) = self.late_regions.until(id, me) else { return capped };
        Some((capped.map_or(until, |(before, _)| before.max(until)), Share::default()))
    }

    /// The bucket's window that begins at `start`, or `None` for a policy without windows. Fails if the
    /// window is not open, or if `start` does not suit the policy.
    pub(super) fn open_window(
        &self,
        cluster: &Cluster,
        id: u32,
        bucket: BucketId,
        start: Option<Micros>,
    ) -> Result<Option<Window>, ()> {
        match (self.policies.policy(id).filter(|policy| policy.period().is_some()), start) {
            (None, None) => Ok(None),
            (Some(policy), Some(start)) => {
                let window =
                    self.customers.customer_map().window_starting_at(policy, bucket, start).ok_or(())?;
                windows::is_open(window, cluster.now().ok_or(())?).then_some(Some(window)).ok_or(())
            }
            _ => Err(()),
        }
    }

    /// The policy revision whose *standing allotments* (tokens granted for every window in advance) regions
    /// may use in this window, if any. A change of the policy ends them all, because windows that have begun
    /// may then have a smaller pool.
    pub(super) fn standing_revision(&self, slot: &PolicySlot, window: Window) -> Option<DivisionVersion> {
        let is_capped = self.caps.capped_before(slot.id).is_some_and(|before| window.start < before);
        let is_newest =
            self.schedules.of(slot).map_or(!slot.is_sized(), |schedule| schedule.is_newest(window.start));
        let is_usable = is_newest && slot.has_standing_allotments() && slot.is_settled() && !is_capped;
        is_usable.then(|| (slot.id, slot.divided_since()))
    }

    /// How long callers may keep permits that a store has lost. This is the longest TTL of any policy version
    /// whose permits may still be held at `raft_time`.
    #[must_use]
    pub fn permit_lifetime(&self, policy: u32, raft_time: Micros) -> Micros {
        let now = self.policies.slot(policy).map_or(Micros::ZERO, PolicySlot::permit_lifetime);
        now.max(self.former_ttls.lifetime(policy, raft_time))
    }

    /// The cluster time of the policy's last give-back of withheld tokens.
    #[must_use]
    pub fn given_back_at(&self, policy: u32) -> Option<Micros> {
        self.given_back.of(policy).map(|give_back| give_back.at)
    }

    /// The largest reserve that the region has had under a quota's earlier sizes, and the windows to which
    /// that applies.
    #[must_use]
    pub fn largest_share(&self, policy: u32, region: RegionId) -> Option<(WindowsUntil, Tokens)> {
        let scheduled = self.schedules.largest_share(self.policies.slot(policy)?, region);
        scheduled.or_else(|| {
            self.caps.peaks.largest_share(policy, region).map(|(before, share)| (before.into(), share))
        })
    }

    /// Whether any customer's quota windows start at a time of its own instead of following the calendar.
    #[must_use]
    pub fn has_anchors(&self) -> bool {
        self.customers.has_anchors()
    }

    /// The layouts of the policies whose limit can differ between buckets, by policy id.
    #[must_use]
    pub fn layouts(&self) -> &BTreeMap<u32, Layouts> {
        self.layouts.all()
    }
}

/// The methods that change the limits.
impl Limits {
    /// Creates a policy version with `change`, and updates the layouts and schedules to match. The caller
    /// must bring all ledgers up to date before and after.
    pub(super) fn change(&mut self, cluster: &Cluster, change: impl FnOnce(&mut Policies)) {
        let before = Caps::before_change(&self.policies, &self.schedules);
        change(&mut self.policies);
        self.caps.after_change(before, &self.policies, cluster);
        self.layouts.after_change(&self.policies, &cluster.members);
        self.start_schedules(cluster);
        self.schedules.after_change(&self.policies, &cluster.members, cluster.now().unwrap_or_default());
        self.follow_reserves(None);
    }

    /// Starts a schedule (a layout for each window) for each quota that has none, if all its running windows
    /// have had its present layout.
    pub(super) fn start_schedules(&mut self, cluster: &Cluster) {
        if cluster.feature_level() < LEVEL_LAYOUT_SCHEDULES || planted(Bug::WindowCapped) {
            return;
        }
        self.schedules.start(&self.policies, &cluster.members, |slot| {
            let policy = slot.policy()?;
            let running = policy.window_at(cluster.now().unwrap_or_default())?;
            let oldest = if self.customers.has_anchors() { Micros::ZERO } else { running.start };
            if self.layouts.all().get(&slot.id).is_some_and(|layouts| layouts.is_capped(Some(oldest))) {
                return None;
            }
            self.caps.hand_over(slot, &cluster.members.layout(policy))
        });
        debug_assert!(self.schedules().all(|(id, _)| self.caps.capped_before(id).is_none()));
    }

    /// Updates caps and layouts after the usable reserves have changed. For `furthest`, see
    /// [`Cluster::latest_region_time`].
    pub(super) fn follow_reserves(&mut self, furthest: Option<Micros>) {
        self.caps.tighten(&self.policies, furthest);
        self.layouts.settle_windows(&self.policies, furthest);
    }

    /// Drops the state that concerns only windows that have ended by cluster time `now`.
    pub(super) fn drop_ended(&mut self, cluster: &Cluster, now: Micros) {
        self.caps.drop_ended(&self.policies, now);
        self.late_regions.sweep(&self.policies, now);
        self.layouts.drop_ended(&self.policies, now);
        self.customers.sweep(now);
        self.books.drop_ended(now);
        self.given_back.drop_ended(&self.policies, now, cluster.feature_level());
        self.schedules.drop_ended(&self.policies, now, cluster.latest_region_time());
        self.start_schedules(cluster);
        self.schedules.decide(&self.policies, &self.late_regions, cluster);
    }

    /// Handles a set-back of cluster time: lowers every stored time that is after `now` to `now`.
    pub(super) fn set_back(&mut self, now: Micros) {
        self.schedules.set_back(now);
        self.late_regions.set_back(now);
        self.given_back.set_back(now);
        self.books.set_back(now);
        self.customers.set_back(now);
    }

    /// Returns the tokens that a quota has assumed spent in its running windows.
    pub(super) fn give_back(&mut self, id: u32, give_back: GiveBackAmount) {
        self.caps.give_back(id, &self.policies);
        self.layouts.give_back(id);
        self.schedules.give_back(id, give_back.at);
        self.late_regions.forget(id);
        self.given_back.set(id, give_back);
        self.books.take_pending(id);
    }

    /// Applies these give-backs tentatively, until [`Self::undo_give_back`] undoes them.
    pub(super) fn try_give_back(&mut self, give_backs: Vec<(u32, GiveBackAmount)>) -> BeforeGiveBack {
        let Self { caps, layouts, schedules, late_regions, given_back, books, .. } = self;
        let before = BeforeGiveBack {
            shares: (caps.clone(), layouts.clone(), schedules.clone(), late_regions.clone()),
            give_backs: give_backs
                .iter()
                .map(|(id, _)| (*id, given_back.take(*id), books.take_pending(*id)))
                .collect(),
        };
        give_backs.into_iter().for_each(|(id, give_back)| self.give_back(id, give_back));
        before
    }

    /// Undoes `try_give_back`, and returns the give-backs that were tried.
    pub(super) fn undo_give_back(&mut self, before: BeforeGiveBack) -> Vec<(u32, GiveBackAmount)> {
        (self.caps, self.layouts, self.schedules, self.late_regions) = before.shares;
        let mut tried = Vec::new();
        for (id, give_back, pending) in before.give_backs {
            tried.extend(self.given_back.take(id).map(|give_back| (id, give_back)));
            give_back.into_iter().for_each(|give_back| self.given_back.set(id, give_back));
            pending.into_iter().for_each(|pending| self.books.put_pending(id, pending));
        }
        tried
    }

    /// Treats the quotas' running windows as spent, until all regions have acknowledged the next version. The
    /// `spared` policies keep their tokens.
    pub(super) fn exhaust(&mut self, cluster: &Cluster, spared: &BTreeSet<u32>) {
        self.caps = Caps::default();
        self.given_back.retain_policies(spared);
        self.schedules.start(&self.policies, &cluster.members, |_| Some(0));
        self.schedules.exhaust(|id| !spared.contains(&id));
        let is_prepaid = |id| self.policies.policy(id).is_some_and(|policy| policy.is_prepaid());
        self.books.retain(|id| is_prepaid(id) || spared.contains(&id));
        self.layouts.exhaust(|id| !is_prepaid(id) && !spared.contains(&id));
    }
}
