//! Compiles the pool's policies for the limiter, and *acknowledges* each version through the log once this
//! region obeys it. A change is *settling* until the regions may use their new reserves in full.

use super::absent::{AbsentLevels, IN_FLIGHT_MAX};
use super::sweep::Sweep;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_limiter::active::{ActivePolicies, ActivePolicy, PastWindows};
use quorate_limiter::customers::ActiveCustomers;
use quorate_limiter::histories::Histories;
use quorate_pool::{Ack, AckKept, MemberPhase, OVERRIDES_MAX, Op, PolicyView, Pool, RegionId, WindowsUntil};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::InitialLevel;
use quorate_quota::counted::CountKind;
use quorate_quota::policy::{Layouts, Share};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::{RegionStore, Session};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The level assumed for buckets that have no key in the store, until the store's clock is known: empty and
/// not refilling.
const EMPTY: InitialLevel = InitialLevel { level: Tokens::ZERO, at: Micros(i64::MAX / 4) };

/// Keeps the limiter's policies in step with the pool's, and acknowledges each version.
#[derive(Debug, Default)]
pub(super) struct PolicyActivation {
    /// Requests that match no policy are admitted.
    unmatched_allowed: bool,
    version: u64,
    /// At the last check, a policy change had not yet taken full effect in all regions.
    was_settling: bool,
    /// Some of the region's shares are capped in all windows, because the pool does not yet know which
    /// windows a policy change affects.
    has_unsettled_share_caps: bool,
    /// When reading the pool's policies last changed the active ones.
    activated: LastOccurrence,
    acknowledged: LastOccurrence,
    /// When the region last acknowledged that it has reduced the parts of leases that it keeps in a
    /// partition.
    kept_parts_acknowledged: LastOccurrence,
    absent: AbsentLevels,
}

impl PolicyActivation {
    pub(super) fn new(unmatched_allowed: bool) -> Self {
        Self { unmatched_allowed, ..Self::default() }
    }

    /// The version in use, or 0 until the cluster is founded and its policies are read.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Activates the policies of the local pool.
    pub(super) fn read(&mut self, region: &Region<impl Log, impl RegionStore>) {
        if self.refresh(region) {
            self.activated.set(clock::now());
        }
    }

    /// Refreshes the active policies while a change is taking effect, and once more at the end. The reserve
    /// that the region may use grows with Raft time meanwhile.
    pub(super) fn follow_settling(&mut self, region: &Region<impl Log, impl RegionStore>) {
        let is_settling = self.version > 0 && (self.has_unsettled_share_caps || !region.pool().is_settled());
        if std::mem::replace(&mut self.was_settling, is_settling) || is_settling {
            self.refresh(region);
        }
    }

    /// Whether activating the policies still waits, in a region with replicas. It waits for the region's
    /// join, or to learn which policy version the store holds for the replicas.
    pub(super) fn await_replicas(&self, core: &Core) -> bool {
        (core.active().awaits_store || self.version == 0) && core.replicas().are_expected()
    }

    /// Drops all policies, because a removed region has no share of any limit.
    pub(super) fn leave(&mut self, core: &Core) {
        self.absent.forget_levels();
        self.activate(core, ActivePolicies::none(self.unmatched_allowed, core.metrics()));
    }

    pub(super) fn absent(&mut self) -> &mut AbsentLevels {
        &mut self.absent
    }

    /// Saves the level of buckets without a key in the store, for later daemons.
    pub(super) async fn write_note(&mut self, region: &Region<impl Log, impl RegionStore>) {
        let is_newest = || region.epoch().is_some() && self.version == region.pool().version();
        if self.absent.is_note_outdated_by(self.version) && is_newest() {
            self.absent.confirm_version(self.version);
        }
        self.absent.write_note(region.store()).await;
    }

    /// Activates the pool's policies with the shares that the region may currently use. Returns whether
    /// anything changed.
    fn refresh(&mut self, region: &Region<impl Log, impl RegionStore>) -> bool {
        let Some(me) = region.id().filter(|_| !region.is_standby() || region.epoch().is_some()) else {
            return false;
        };
        let (core, before, pool) = (region.core(), region.core().active(), region.pool());
        let version = pool.version();
        if version < region.raft().acknowledged_version() && !planted(Bug::WordForgotten) {
            // An earlier daemon acknowledged a newer version, and this one has yet to catch up with it.
            return false;
        }
        // Another daemon may have used newer policies. Under those, keys may have expired long before these
        // policies would have refilled their buckets.
        let is_behind = |session: Session| {
            session.kept && region.epoch().is_none() && core.replicas().may_have_used_newer(version, session)
        };
        let awaits_store = region.session().is_none_or(is_behind) || !self.absent.is_note_read();
        let raft_time = region.raft_time(&pool, clock::now());
        let shares = RegionShares { pool: &pool, me, raft_time, cluster_time: core.time().now() };
        core.metrics().customers.set(i64::try_from(pool.customers().size()).unwrap_or(i64::MAX));
        let is_current = shares.are_in(&before) && !self.absent.has_unapplied_give_back(&pool, me);
        if (before.version, before.awaits_store) == (version, awaits_store) && is_current {
            if before.customers.customer_map.revision() != pool.customers().revision() {
                if before.customers.customer_map.adjusted() < OVERRIDES_MAX
                    && pool.customers().adjusted() >= OVERRIDES_MAX
                {
                    quorate_logging::error!(
                        "{OVERRIDES_MAX} buckets have an override or a top-up; further ones keep their policy's quota"
                    );
                }
                core.change_customers(|active| {
                    active.customers.customer_map = pool.customers().clone();
                    true
                });
            }
            return false;
        }
        if awaits_store {
            self.absent.forget_levels();
        } else {
            self.absent.update(&pool, me, raft_time, region.store());
        }
        let initial = |view: PolicyView<'_>| {
            if planted(Bug::FullAfterPolicyChange) || view.policy.period().is_some() {
                None
            } else if awaits_store {
                Some(EMPTY)
            } else if view.policy.is_sized()
                || pool.has_full_reserves(view.policy)
                || pool.changes_at_once(view.id)
            {
                None
            } else if CountKind::of(view.policy).is_some() {
                // Local counts are in the store, or presumed used after a loss. Only the usage of other
                // regions is missing.
                pool.initial_level(view.id, me).map(|level| level.on_clock(raft_time, region.store().now()))
            } else {
                self.absent.level(view.id)
            }
        };
        let mut policies =
            Vec::from_iter(pool.policies().map(|view| shares.compile(view, initial(view), core)));
        let store_ahead = region.store().now() - clock::now();
        let is_news = !awaits_store && (before.awaits_store || before.version != version);
        if let Some(noted) = self.absent.histories(version).filter(|_| is_news) {
            policies.iter_mut().for_each(|policy| noted.restore_versions_of(policy, store_ahead));
        }
        let (customer_map, layouts) =
            (pool.customers().clone(), Arc::new(pool.usable_layouts().into_owned()));
        let customers = ActiveCustomers {
            customer_map,
            layouts,
            schedules: Arc::new(
                pool.limits().schedules().map(|(id, schedule)| (id, schedule.clone())).collect(),
            ),
            region: usize::from(me.0),
            upgraded_at: self.absent.upgraded_at(),
            ..ActiveCustomers::default()
        };
        let is_leaving = pool.member(me).is_some_and(|member| member.phase != MemberPhase::Active);
        let has_counted = pool.usage().revision() > 0;
        drop(pool);
        let mut next = ActivePolicies::new(version, policies, self.unmatched_allowed, core.metrics());
        (next.awaits_store, next.customers) = (awaits_store, customers);
        next.is_closed = is_leaving && (next.holds_estimates || has_counted);
        self.activate(core, next);
        self.absent.note_histories(version, Histories::of(&core.active(), store_ahead));
        core.metrics().policies_version.set(i64::try_from(version).unwrap_or(i64::MAX));
        if before.version != version {
            // The pool may apply a version before the loop is told so.
            self.activated.set(clock::now());
            quorate_logging::info!(version, "policies are in use");
        }
        true
    }

    fn activate(&mut self, core: &Core, next: ActivePolicies) {
        let names: BTreeSet<&str> = next.policies().map(|active| &*active.policy.name).collect();
        for gone in core.active().policies().filter(|active| !names.contains(&*active.policy.name)) {
            core.metrics().remove_policy(&gone.policy.name);
        }
        let is_open = |active: &ActivePolicy| {
            active.previous_share.is_some_and(|(before, _)| before == Micros::MAX)
                || active.past.largest_share.is_some_and(|(until, _)| until == WindowsUntil::Unsettled)
        };
        self.has_unsettled_share_caps = next.policies().any(is_open)
            || next.customers.layouts.values().any(Layouts::is_changing)
            || next.customers.schedules.values().any(|schedule| schedule.awaited_version().is_some());
        self.version = next.version;
        core.activate(next);
    }

    /// Acknowledges the active version, once the region's leases fit it and no decision under an older one
    /// can be in flight.
    pub(super) async fn acknowledge(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        sweep: &Sweep,
        now: Micros,
    ) -> Option<Op> {
        let (me, version) = (region.id().filter(|_| !region.is_standby())?, self.version);
        let may_be_in_flight = self.activated.is_within(IN_FLIGHT_MAX, now) && !planted(Bug::AckAtOnce);
        let is_enforced = region.core().replicas().has_enforced_version(version, region.session())
            || planted(Bug::AckBeforeFence);
        let is_ready = !may_be_in_flight && is_enforced && sweep.have_leases_shrunk_to(version);
        let is_awaited =
            |pool: &Pool| pool.version() == version && pool.unacked(version).any(|late| late == me);
        if !is_ready || !is_awaited(&region.pool()) || !self.acknowledged.retry(now) {
            return None;
        }
        if let Err(error) = region.raft().acknowledge(version).await {
            quorate_logging::warn!(%error, version, "policies cannot be acknowledged until data_dir is writable");
            return None;
        }
        let (ack, reached) = (Ack { region: me, version }, region.core().time().reached());
        Some(Op::Ack { ack, reached: region.pool().cluster().has_liveness_leases().then_some(reached) })
    }

    /// Acknowledges that the region has reduced the parts of its leases that it may use in a partition. A
    /// standby never does so. A member waits until the store's current data has started, since a standby on a
    /// replaced Redis primary may still use the former parts.
    pub(super) fn acknowledge_kept_parts(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let (me, epoch) = region.joined()?;
        let reductions = region.pool().reductions_to_ack(me)?;
        if region.is_standby() || !region.has_dataset_started() || !self.kept_parts_acknowledged.retry(now) {
            return None;
        }
        Some(Op::AckKept(AckKept { region: me, epoch, reductions, reached: region.core().time().reached() }))
    }
}

/// What one region may use of each policy at one moment.
struct RegionShares<'a> {
    pool: &'a Pool,
    me: RegionId,
    raft_time: Micros,
    cluster_time: Option<Micros>,
}

impl RegionShares<'_> {
    /// Whether `active` has the shares that [`Self::compile`] would give it.
    fn are_in(&self, active: &ActivePolicies) -> bool {
        let &Self { pool, me, raft_time, cluster_time } = self;
        *active.customers.layouts == *pool.usable_layouts()
            && active.customers.schedules.len() == pool.limits().schedules().count()
            && pool
                .limits()
                .schedules()
                .all(|(id, schedule)| active.customers.schedules.get(&id) == Some(schedule))
            && pool.policies().all(|view @ PolicyView { id, .. }| {
                active.policy(id).is_some_and(|active| {
                    active.share == self.share(view)
                        && active.previous_share == pool.limits().capped_reserve(id, me, cluster_time)
                        && active.was_never_pooled == pool.limits().was_never_pooled(id)
                        && (active.past, active.is_sole)
                            == (self.past(view), pool.cluster().has_one_serving_region())
                        && active.permit_lifetime == pool.limits().permit_lifetime(id, raft_time)
                })
            })
    }

    fn share(&self, view: PolicyView<'_>) -> Share {
        match view.division.filter(|_| self.pool.changes_at_once(view.id)) {
            Some(division) => division.share(usize::from(self.me.0)),
            None => self.pool.limits().usable_reserve(view.id, self.me).unwrap_or_default(),
        }
    }

    /// For a quota that may be `split`: what earlier changes mean for the region's share of running windows.
    fn past(&self, view: PolicyView<'_>) -> PastWindows {
        if !self.pool.limits().may_be_split(view.id) {
            return PastWindows::default();
        }
        // A customer's share does not follow from the policy's own.
        let largest_share =
            self.pool.limits().largest_share(view.id, self.me).filter(|_| !view.policy.is_sized());
        PastWindows { largest_share, given_back_at: self.pool.limits().given_back_at(view.id) }
    }

    fn compile(&self, view: PolicyView<'_>, initial: Option<InitialLevel>, core: &Core) -> ActivePolicy {
        let (&Self { pool, me, raft_time, cluster_time }, id) = (self, view.id);
        let share = self.share(view);
        let settled = view.division.and_then(|division| division.shares.get(usize::from(me.0)));
        let mut active =
            ActivePolicy::new(id, view.policy.clone(), view.division, share, initial, core.metrics());
        active.settled_share = settled.copied().unwrap_or(share);
        active.previous_share = pool.limits().capped_reserve(id, me, cluster_time);
        active.was_never_pooled = pool.limits().was_never_pooled(id);
        active.past = self.past(view);
        active.permit_lifetime = pool.limits().permit_lifetime(id, raft_time);
        active.with_sole_region(pool.cluster().has_one_serving_region())
    }
}
