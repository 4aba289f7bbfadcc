//! The *sweep*: a background scan of the pool's per-bucket ledgers, for idle leases that must shrink, be
//! returned or be renewed. To *fit* a lease is to shrink it to a lowered limit. A *kept part* is what a
//! region may go on using in a partition.
//!
//! | it finds | pace | the region then |
//! | --- | --- | --- |
//! | leases of a policy that has shrunk or gone | as fast as the loop keeps up | fits or returns them, before it acknowledges |
//! | leases above a customer's lowered limit | the same | fits them |
//! | leases and windows that have too much because a region is back | the same | fits or returns them |
//! | windows that a lowered quota has overdrawn | the same, once after each change | returns its allotment and reserve |
//! | the kept parts of a region that leaves | the same | gives them up, before it acknowledges |
//! | the oldest leases but customers' own, while ledgers take half of their memory or the store is nearly full | [`PAGE`] ledgers five times a second | returns them |
//! | leases without a request for [`IDLE_LEASE_MAX`] | [`PAGE`] ledgers a second | returns them |
//! | those of a long sliding window, a minute after it | the same | returns them |
//! | kept parts that their policy or demand wants larger or smaller | the same | renews them |
//! | a sole region's leases that lack rate, or have too many tokens | the same | renews them |
//!
//! The global limit depends on the table's first line: a lease stays at its old size until its region changes
//! it.

use super::borrowed::Borrowed;
use super::borrower::MaintenanceRequest;
use super::memory::{self, LedgerMemory};
use quorate_bugs::{Bug, planted};
use quorate_pool::{Failovers, MemberPhase, Pool, RateLease, RegionId};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::Tenant;
use quorate_quota::lease_times::IDLE_LEASE_MAX;
use quorate_quota::policy::{Policy, SHORT_WINDOW_MAX};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::RegionStore;
use quorate_usage::Leases as _;

/// The most ledgers that one step of the sweep reads.
const PAGE: usize = 512;
/// The sweep pauses while more proposals than this are in flight.
const PROPOSALS_MAX: usize = 32;
/// The time between two steps of the sweep while nothing is urgent.
const GAP_IDLE: Micros = Micros::seconds(1);
/// The time between two steps while memory is short.
const GAP_SHORT_OF_MEMORY: Micros = Micros::millis(200);
/// The time between two steps while leases must shrink to a lowered limit.
const STEP_GAP_WHILE_SHRINKING: Micros = Micros::millis(10);
/// When memory is short, the sweep returns one in this many leases of each page, the oldest first.
const LEASES_PER_RETURNED_LEASE: usize = 4;
/// A lease that was requested within this time is not returned to save memory.
const RETURNED_AGE_MIN: Micros = Micros::seconds(30);
/// How long an idle lease of a long sliding window stays after the window has passed.
const IDLE_AFTER_WINDOW: Micros = Micros::seconds(60);

/// The progress of the background scan for idle leases.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The next step begins after this bucket.
    after: Option<BucketId>,
    /// When the next step is due, on the daemon's clock.
    next_at: Micros,
    /// The newest policy version that the region uses.
    version: u64,
    /// The policies whose leases must shrink. `None` once all leases fit `version`.
    fitting: Option<ShrunkPolicies>,
    /// Set until a full scan has looked for quota windows and sliding limits in which regions hold more than
    /// this policy version allows.
    seeks_overdrawn: bool,
    /// The count of changes that may have lowered a customer's limit ([`Pool::customer_reductions`]) when the
    /// last scan for overdrawn buckets began.
    reductions: u64,
    /// How often a region had come back ([`Cluster::returns`](quorate_pool::Cluster::returns)) when the last
    /// scan for overdrawn buckets began.
    region_returns: u64,
}

/// A change of policies that requires the region's leases to shrink.
#[derive(Debug)]
struct ShrunkPolicies {
    /// The sorted ids of the policies that have shrunk or gone.
    policies: Vec<u32>,
    /// Leases requested up to this Raft time were sized for an earlier policy version. `None` if only
    /// customers have changed or a region has come back: no acknowledgement waits for the sweep then.
    changed_at: Option<Micros>,
    /// The region is leaving the cluster. It must give up the parts of leases that it keeps for a partition,
    /// since no later change would wait for it.
    is_leaving: bool,
    /// The current scan has found a lease that is still too large or outdated.
    has_found: bool,
}

impl Sweep {
    /// Assigns maintenance requests to the next buckets that need one, unless the loop has enough to do.
    pub(super) fn run(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        memory: &LedgerMemory,
        proposals: usize,
        now: Micros,
    ) {
        let (core, pool) = (region.core(), region.pool());
        if let Some(me) = region.id() {
            self.note_version(&pool, me, core.active().version);
        }
        let is_lowered = self.reductions != pool.customer_reductions() && !planted(Bug::ReductionNotSearched);
        let returns = pool.cluster().returns();
        if returns != self.region_returns
            && !pool.policies().any(|view| view.policy.reuses_away_regions_parts())
        {
            self.region_returns = returns;
        }
        let is_back = self.region_returns != returns;
        if (is_lowered || is_back) && !self.seeks_overdrawn && self.fitting.is_none() {
            (self.reductions, self.region_returns, self.seeks_overdrawn) =
                (pool.customer_reductions(), returns, true);
            let may_exceed = |policy: &Policy| policy.is_sized() || policy.reuses_away_regions_parts();
            let leased =
                pool.policies().filter(|view| may_exceed(view.policy) && view.policy.has_liveness_leases());
            let mut policies: Vec<u32> = leased.map(|view| view.id).collect();
            policies.sort_unstable();
            let fitting = ShrunkPolicies { policies, changed_at: None, is_leaving: false, has_found: false };
            self.fitting = Some(fitting).filter(|fitting| !fitting.policies.is_empty());
            (self.after, self.next_at) = (None, now);
        }
        if now < self.next_at {
            return;
        }
        let is_busy = borrowed.is_behind(now)
            || proposals > PROPOSALS_MAX
            || !memory::has_room_for_maintenance(core.demand());
        // Until the region has reported the id of its store's data, the pool does not know which of its lease
        // records the store holds.
        let Some((me, _)) = region.joined().filter(|(me, _)| pool.cluster().knows_dataset(*me) && !is_busy)
        else {
            self.next_at = now + GAP_SHORT_OF_MEMORY;
            return;
        };
        let is_short = memory.is_short() || core.new_buckets().is_nearly_full();
        for (bucket, policy, maintenance) in self.step(&pool, (me, region.failovers()), is_short, now) {
            let tracked = borrowed.track_without_local_demand(core, &pool, me, (policy, bucket), now);
            if let Some(tracked) = tracked.filter(|tracked| !tracked.borrower.awaits_answer(now)) {
                tracked.borrower.schedule_maintenance(maintenance);
            }
        }
    }

    /// Starts a scan if policy `version` requires leases to shrink, and the region has yet to acknowledge it.
    fn note_version(&mut self, pool: &Pool, me: RegionId, version: u64) {
        if version == self.version || version != pool.version() {
            return;
        }
        let is_awaited =
            pool.cluster().has_liveness_leases() && pool.unacked(version).any(|region| region == me);
        let policies = if is_awaited { pool.outdated_policies() } else { Vec::new() };
        let is_leaving = is_awaited && pool.members().any(|m| m.id == me && m.phase != MemberPhase::Active);
        let fitting =
            ShrunkPolicies { policies, changed_at: Some(pool.raft_time()), is_leaving, has_found: false };
        let fitting = Some(fitting).filter(|fitting| is_leaving || !fitting.policies.is_empty());
        let has_quotas =
            pool.policies().any(|view| view.policy.period().is_some() || view.policy.slides_over().is_some());
        let seeks_overdrawn = version > 1 && has_quotas && !planted(Bug::LoweringNotSearched);
        // A scan for customers' lowered limits may have been under way. This reset makes it run again.
        *self = Self { version, fitting, seeks_overdrawn, ..Self::default() };
    }

    /// Whether a whole pass has found that the region's leases fit `version`.
    pub(super) fn have_leases_shrunk_to(&self, version: u64) -> bool {
        self.version == version
            && (self.fitting.as_ref().is_none_or(|fitting| fitting.changed_at.is_none())
                || planted(Bug::AckBeforeShrinking))
    }

    pub(super) fn next_at(&self) -> Micros {
        self.next_at
    }

    /// Reads the next page. Returns the buckets that need a lease request, each with its policy.
    fn step(
        &mut self,
        pool: &Pool,
        (me, failovers): (RegionId, Failovers),
        is_short_of_memory: bool,
        now: Micros,
    ) -> Vec<(BucketId, u32, MaintenanceRequest)> {
        if self.fitting.is_none() && self.seeks_overdrawn {
            let page: Vec<_> = pool.ledgers().buckets_after(self.after).take(PAGE).collect();
            self.after = page.get(PAGE - 1).map(|(bucket, _)| *bucket);
            (self.seeks_overdrawn, self.next_at) = (self.after.is_some(), now + STEP_GAP_WHILE_SHRINKING);
            let overdrawn = page.into_iter().filter(|&(bucket, policy)| {
                pool.overdrawn_window(policy, bucket).is_some() || pool.has_overdrawn_slots(policy, bucket)
            });
            return overdrawn.map(|(bucket, policy)| (bucket, policy, MaintenanceRequest::Renew)).collect();
        }
        let page: Vec<_> = pool.rate_leases(me, failovers, self.after).take(PAGE).collect();
        self.after = page.get(PAGE - 1).map(|(bucket, _)| *bucket);
        let mut leases: Vec<(BucketId, RateLease)> =
            page.into_iter().filter_map(|(b, lease)| Some((b, lease?))).collect();
        let (maintenance, gap) = if let Some(fitting) = &mut self.fitting {
            leases.retain(|(_, lease)| fitting.is_outdated(lease) && !planted(Bug::AckBeforeShrinking));
            // Leases from before a gap in the region's liveness cannot be shrunk by any request, so they must
            // run out.
            fitting.has_found |= !leases.is_empty() || pool.cluster().has_former_leases(me);
            if self.after.is_none() && !std::mem::take(&mut fitting.has_found) {
                self.fitting = None;
            }
            // Pause longer between passes, so that one pass's answers are in before the next.
            (
                MaintenanceRequest::Renew,
                if self.after.is_some() { STEP_GAP_WHILE_SHRINKING } else { GAP_SHORT_OF_MEMORY },
            )
        } else if is_short_of_memory {
            // A customer's own lease is returned only if it would be without the lack of memory too.
            leases.retain(|(bucket, lease)| {
                pool.tenant(lease.policy, *bucket) != Tenant::Customer
                    || routine_maintenance(lease, pool.raft_time()) == Some(MaintenanceRequest::Return)
            });
            leases.sort_unstable_by_key(|(bucket, lease)| (lease.requested_at, *bucket));
            leases.truncate(leases.len().div_ceil(LEASES_PER_RETURNED_LEASE));
            leases.retain(|(_, lease)| lease.requested_at + RETURNED_AGE_MIN < pool.raft_time());
            (MaintenanceRequest::Return, GAP_SHORT_OF_MEMORY)
        } else {
            self.next_at = now + GAP_IDLE;
            let due = |(bucket, lease): (_, RateLease)| {
                Some((bucket, lease.policy, routine_maintenance(&lease, pool.raft_time())?))
            };
            return leases.into_iter().filter_map(due).collect();
        };
        self.next_at = now + gap;
        leases.into_iter().map(|(bucket, lease)| (bucket, lease.policy, maintenance)).collect()
    }
}

/// What a lease needs while no policy changes.
fn routine_maintenance(lease: &RateLease, raft_time: Micros) -> Option<MaintenanceRequest> {
    let long_window = lease.unkept_window.filter(|window| *window > SHORT_WINDOW_MAX);
    let lasts = long_window.map_or(IDLE_LEASE_MAX, |window| (window + IDLE_AFTER_WINDOW).min(IDLE_LEASE_MAX));
    if lease.requested_at + lasts < raft_time {
        return Some(MaintenanceRequest::Return);
    }
    (lease.has_wrong_kept_part || lease.needs_stock_adjustment).then_some(MaintenanceRequest::Renew)
}

impl ShrunkPolicies {
    /// Whether a lease must be requested anew before the change is acknowledged. That holds even for one that
    /// is small enough: its stored bucket may hold the tokens of a larger reserve, and would still hold them
    /// if that reserve came back.
    fn is_outdated(&self, lease: &RateLease) -> bool {
        if self.is_leaving && lease.has_wrong_kept_part {
            return true;
        }
        (lease.is_oversized || Some(lease.requested_at) <= self.changed_at)
            && self.policies.binary_search(&lease.policy).is_ok()
    }
}

#[cfg(test)]
mod tests;
