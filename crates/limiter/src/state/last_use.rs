//! Records when the store last admitted a request to each bucket of a sliding limit with `on_store_failure:
//! local`. Such a policy is *watched*.
//!
//! The *store* is the region's Redis, or its in-memory substitute. *Local buckets* are the in-memory buckets
//! of `on_store_failure: local`.
//!
//! One window after its last use, the region's share of such a bucket is free again. The local buckets can
//! then serve it from the very start of an outage. In doubt, a bucket counts as used.

use crate::lock;
use crate::policy::active::ActivePolicies;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Algorithm, Limit};
use quorate_quota::policy::{OnStoreFailure, Policy};
use quorate_store::memory::MemoryStore;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

/// The size of the hash table of last uses. Buckets that collide share a cell. The table takes at most 30 MB.
const CELLS: u32 = 400_000;
const NEVER: Micros = Micros(i64::MIN / 2);

/// The last use of each watched sliding limit's bucket. Times are on the clock of the local buckets' store.
pub struct LastUse {
    clock: MemoryStore,
    table: Mutex<LastUseTable>,
}

struct LastUseTable {
    cells: HashMap<u32, LastUseCell>,
    /// Any bucket may have been used until this time, without being recorded here.
    unwatched_until: Micros,
    watched: BTreeSet<u32>,
    /// The lowest policy id that has never been in force, so that no bucket of it has been used. `None` until
    /// that is known.
    first_new: Option<u32>,
}

#[derive(Clone, Copy)]
struct LastUseCell {
    /// The number of requests in flight to the store.
    in_flight: u32,
    /// When the store last admitted a request, or the local buckets did in an earlier outage.
    by_store: Micros,
    /// The last use by the local buckets, and the start of that outage.
    by_local_buckets: (Micros, Micros),
}

/// Counts a request as in flight to the store, until this guard is dropped.
pub struct InFlightGuard {
    last_use: Arc<LastUse>,
    cells: Vec<u32>,
    pub is_admitted: bool,
}

/// Whether the last use of this policy's buckets is recorded: it is a sliding limit with `on_store_failure:
/// local`.
pub fn is_watched(policy: &Policy) -> bool {
    policy.on_store_failure == OnStoreFailure::Local
        && matches!(policy.limit, Limit::Quota(quota) if quota.algorithm != Algorithm::FixedWindow)
}

impl LastUse {
    pub fn new(clock: MemoryStore) -> Self {
        let (cells, watched, unwatched_until) = (HashMap::new(), BTreeSet::new(), clock.now());
        Self { clock, table: Mutex::new(LastUseTable { cells, unwatched_until, watched, first_new: None }) }
    }

    /// Records that nothing was ever charged to the region's store.
    pub fn store_is_new(&self) {
        let mut table = lock(&self.table);
        table.unwatched_until = NEVER;
        table.first_new.get_or_insert(0);
    }

    /// Records that other daemons may have used any bucket until now.
    pub fn presume_all_used(&self) {
        lock(&self.table).unwatched_until = self.clock.now();
    }

    /// Updates the set of watched policies. Call this when the policies change.
    pub fn follow(&self, active: &ActivePolicies) {
        let Some(newest) = active.policies().map(|policy| policy.id).max() else { return };
        let watched = active.policies().filter(|policy| is_watched(&policy.policy));
        let (watched, mut table) = (BTreeSet::from_iter(watched.map(|policy| policy.id)), lock(&self.table));
        if watched.difference(&table.watched).any(|id| table.first_new.is_none_or(|new| *id < new)) {
            table.unwatched_until = self.clock.now();
        }
        (table.watched, table.first_new) = (watched, table.first_new.max(Some(newest.saturating_add(1))));
    }

    /// Counts a request to these `buckets` as in flight to the store.
    pub fn begin_request(self: &Arc<Self>, buckets: impl Iterator<Item = BucketId>) -> InFlightGuard {
        let (cells, mut table) = (Vec::from_iter(buckets.map(cell_of)), lock(&self.table));
        cells.iter().for_each(|cell| table.cell(*cell).in_flight += 1);
        InFlightGuard { last_use: Arc::clone(self), cells, is_admitted: false }
    }

    /// When a bucket was last used, not counting the local buckets' use of it in the outage that started at
    /// `began`.
    pub fn last_use_before(&self, bucket: BucketId, began: Micros) -> Micros {
        let table = lock(&self.table);
        let last = match table.cells.get(&cell_of(bucket)) {
            None => NEVER,
            Some(cell) if cell.in_flight > 0 => began,
            Some(LastUseCell { by_store, by_local_buckets: (_, outage), .. }) if *outage == began => {
                *by_store
            }
            Some(LastUseCell { by_store, by_local_buckets: (at, _), .. }) => *by_store.max(at),
        };
        last.max(table.unwatched_until).min(began)
    }

    /// Notes that the local buckets are about to use a bucket, in the outage that started at `began`.
    pub fn use_locally(&self, bucket: BucketId, began: Micros) {
        let mut table = lock(&self.table);
        let cell = table.cell(cell_of(bucket));
        if cell.by_local_buckets.1 != began {
            cell.by_store = cell.by_store.max(cell.by_local_buckets.0);
        }
        cell.by_local_buckets = (self.clock.now(), began);
    }
}

impl LastUseTable {
    fn cell(&mut self, cell: u32) -> &mut LastUseCell {
        self.cells.entry(cell).or_insert(LastUseCell {
            in_flight: 0,
            by_store: NEVER,
            by_local_buckets: (NEVER, NEVER),
        })
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let (now, mut table) = (self.last_use.clock.now(), lock(&self.last_use.table));
        for cell in &self.cells {
            let cell = table.cell(*cell);
            cell.in_flight -= 1;
            if self.is_admitted {
                cell.by_store = now;
            }
        }
    }
}

fn cell_of(bucket: BucketId) -> u32 {
    bucket.0.as_chunks().0.iter().fold(0, |hash, part| hash ^ u32::from_le_bytes(*part)) % CELLS
}
