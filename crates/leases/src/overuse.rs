//! After a quota is lowered, finds the buckets in which this region has already spent more than its new part.
//!
//! The pool's ledgers do not record what a region spends of its reserve, so the [sweep](super::sweep) misses
//! it. But the usage rows (the counts for billing, one per bucket and window) do. A lease request then
//! reports the debt, and the other regions stop spending.

use super::borrowed::Borrowed;
use super::borrower::MaintenanceRequest;
use super::memory;
use quorate_bugs::{Bug, planted};
use quorate_pool::{Pool, UsageRow};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CreditOwner, CustomerId, EntryChange};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::RegionStore;
use quorate_usage::Leases as _;
use std::collections::{BTreeMap, BTreeSet};

/// The most usage rows that one step of the search reads.
const PAGE: usize = 2_048;
/// The least time between two steps of the search.
const GAP: Micros = Micros::millis(50);
/// Beyond this many waiting searches, a single search of all usage rows replaces them.
const SEARCHES_MAX: usize = 4_096;
/// Usage from before a change may still be unreported, so each search is repeated after these times.
const REPEAT_AFTER: [Micros; 3] = [Micros::ZERO, Micros::seconds(2), Micros::seconds(30)];

/// Selects the rows of usage of one customer, or with `None` all rows.
type RowFilter = Option<CustomerId>;

/// Searches the rows of usage for buckets that have spent more than a lowered quota allows.
#[derive(Debug, Default)]
pub(super) struct OveruseSearch {
    /// The policy version, the customers' revision, and the count of changes that may have lowered a
    /// customer's limit, as of the last check.
    seen: (u64, u64, u64),
    /// The searches that have yet to begin, by the time at which they are due.
    waiting: BTreeSet<(Micros, RowFilter)>,
    /// The searches under way, each with the last bucket that it has read.
    running: BTreeMap<RowFilter, Option<BucketId>>,
    next_at: Micros,
}

impl OveruseSearch {
    /// Reads the next page of usage rows, and makes the overspent buckets send a lease request. Does nothing
    /// while the lease loop is busy.
    pub(super) fn run(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        now: Micros,
    ) {
        let (core, Some((me, _))) = (region.core(), region.joined()) else { return };
        if now < self.next_at || !core.active().keeps_usage || planted(Bug::SpentReserveOverlooked) {
            return;
        }
        let pool = region.pool();
        self.note_changes(&pool, now);
        if borrowed.is_behind(now) || !memory::has_room_for_maintenance(core.demand()) {
            return;
        }
        let page = self.next_page(&pool, now);
        if page.is_empty() {
            return;
        }
        self.next_at = now + GAP;
        let counted = pool.policies().filter(|view| view.policy.keeps_usage.is_some());
        let ids: BTreeMap<_, _> = counted.map(|view| (&view.policy.name, view.id)).collect();
        for UsageRow { bucket, period, .. } in page {
            if let Some(&id) = ids.get(&period.policy)
                && pool.has_unreported_debt(id, (bucket, period.window), me)
                && let Some(demand) =
                    core.demand().get_or_insert(id, bucket, Some(period.window), Tokens::ZERO)
            {
                borrowed.track(demand, now);
                borrowed
                    .get_mut(&bucket)
                    .into_iter()
                    .for_each(|tracked| tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew));
            }
        }
    }

    /// Schedules searches if the policies have changed or a customer's limit has been lowered.
    fn note_changes(&mut self, pool: &Pool, now: Micros) {
        let current = (pool.version(), pool.customers().revision(), pool.customer_reductions());
        let (version, revision, reductions) = std::mem::replace(&mut self.seen, current);
        if (version, reductions) == (pool.version(), pool.customer_reductions()) {
            return;
        }
        let changed: Vec<RowFilter> = match pool.customers().changes_since(revision) {
            Some(changes) if version == pool.version() && self.waiting.len() < SEARCHES_MAX => {
                changes.iter().map(rows_of).collect()
            }
            _ => {
                self.waiting.clear();
                vec![None]
            }
        };
        self.waiting
            .extend(changed.into_iter().flat_map(|rows| REPEAT_AFTER.map(|after| (now + after, rows))));
    }

    /// The next page of rows to check. Searches for single customers go before a search of all rows.
    fn next_page<'a>(&mut self, pool: &'a Pool, now: Micros) -> Vec<UsageRow<'a>> {
        self.waiting.retain(|&(at, rows)| {
            let begins = at <= now && !self.running.contains_key(&rows) && self.running.len() < SEARCHES_MAX;
            if begins {
                self.running.insert(rows, None);
            }
            !begins
        });
        let mut page: Vec<UsageRow<'a>> = Vec::new();
        while let Some((rows, after)) = self.running.pop_last() {
            page.extend(pool.usage().rows(rows, after).take(PAGE - page.len()));
            if let Some(last) = page.get(PAGE - 1) {
                self.running.insert(rows, Some(last.bucket));
                break;
            }
        }
        page
    }
}

/// The usage rows that a change of customers can affect.
fn rows_of(change: &EntryChange) -> RowFilter {
    match change {
        EntryChange::Customer(id, _) | EntryChange::Credit(_, CreditOwner::Customer(id), _) => Some(*id),
        EntryChange::Bucket(bucket, _) => Some(CustomerId::in_bucket(*bucket)),
        EntryChange::Credit(..) => None,
    }
}
