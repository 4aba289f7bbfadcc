//! The pool's table of the regions' [estimates](quorate_quota::estimates).
//!
//! An *estimate* is a provisional charge for a request. It is *open* until the caller *settles* it with the
//! real cost, or until it *lapses* (times out).
//!
//! Most estimates are settled in their region's store, and are forgotten here at once. One that lapses, or is
//! settled after the store has forgotten it, stays for as long as its caller may still report its cost. In a
//! *booking*, the pool itself replaces an estimate's charges.

use crate::entry::RegionId;
use crate::usage::UsageSource;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, SharedMap};
use quorate_quota::estimates::{OpenEstimate, ReportedCost, SETTLE_WITHIN};
use quorate_quota::usage::Payer;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The most estimates that the pool keeps, open or ended. To make room, it forgets ended ones.
pub const ESTIMATES_MAX: usize = 1_000_000;
/// The most estimates that one log entry times out for a region, or forgets.
pub(super) const STEP: usize = 1_024;
/// The most [bookings](EstimateBooking) that are kept.
const BOOKINGS_KEPT: usize = 4 * STEP;
/// How long a region may take to report a settlement.
const REPORTED_WITHIN: Micros = Micros::seconds(86_400);
const FIRST: BucketId = BucketId([0; 16]);
const LAST: BucketId = BucketId([u8::MAX; 16]);

/// All estimates that the pool knows, open or ended. Empty below feature level 11. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Estimates {
    all: SharedMap<(CustomerId, BucketId), Arc<KnownEstimate>>,
    /// The open estimates, by their region and the time at which they lapse.
    open: SharedMap<(RegionId, Micros, BucketId), ()>,
    /// The ended estimates, by [`KnownEstimate::at`].
    ended: SharedMap<(Micros, BucketId), ()>,
    /// The latest [`KnownEstimate::at`] of any forgotten estimate.
    forgotten_until: Micros,
    /// The latest bookings, by number.
    bookings: SharedMap<u64, Arc<EstimateBooking>>,
    last_booking: u64,
    #[serde(skip)]
    pub(super) pending: PendingBookings,
}

/// The work on estimates that waits until a log entry's usage reports are applied. Empty between entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PendingBookings {
    /// The estimates whose callers have reported a real cost, which the pool has yet to charge.
    pub(super) reported: VecDeque<BucketId>,
    /// The regions that have reported all settlements received before a cluster time.
    pub(super) heard_until: Vec<(RegionId, Micros)>,
    /// For each bucket with estimates that have just ended: when the first of them was opened, and their
    /// tokens.
    pub(super) ended: BTreeMap<BucketId, (Micros, i64)>,
}

/// One estimate, as far as the pool has heard of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownEstimate {
    pub(super) source: UsageSource,
    /// The cluster time at which the estimate was opened, or else that of the first report about it.
    pub(super) at: Micros,
    /// `None` if the settlement was reported before the estimate.
    pub(super) estimate: Option<OpenEstimate>,
    /// The cost that the caller has reported last.
    pub(super) reported: Option<ReportedCost>,
    /// For each of the estimate's costs: the tokens charged so far, as `[limits, credit]`.
    pub(super) booked: Vec<[i64; 2]>,
    pub(super) stage: EstimateStage,
}

/// Whether an estimate is open, or how it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum EstimateStage {
    Open,
    /// The estimate was open in the backup from which the cluster was restored. The store may have settled it
    /// since.
    Restored,
    Lapsed,
    SettledInPool,
    SettledInStore,
}

/// A record that the pool has replaced an estimate's charges, after a lapse or a reported cost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EstimateBooking {
    pub region: RegionId,
    pub estimate: BucketId,
    /// The caller's id of the request. See [`OpenEstimate::request_id`].
    pub request_id: Box<str>,
    /// True if the estimate has just timed out, and false if its caller has reported a cost.
    pub is_lapse: bool,
    pub changes: Vec<BookedChange>,
}

/// The change that an [`EstimateBooking`] has made to one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BookedChange {
    pub payer: Payer,
    /// The bucket's id without a window.
    pub name: BucketId,
    /// Whole tokens. They are negative if they were given back.
    pub tokens: i64,
    /// The window is running and has no pool, so the region must apply the change to its own store.
    pub is_for_store: bool,
}

impl KnownEstimate {
    pub(super) fn is_open(&self) -> bool {
        matches!(self.stage, EstimateStage::Open | EstimateStage::Restored)
    }

    fn lapses_at(&self) -> Micros {
        let first = self.estimate.as_ref().map(|estimate| estimate.until);
        first.max(self.reported.as_ref().and_then(|reported| reported.until)).unwrap_or_default()
    }
}

fn key(id: BucketId) -> (CustomerId, BucketId) {
    (CustomerId::in_bucket(id), id)
}

impl Estimates {
    pub(super) fn is_empty(&self) -> bool {
        self.all.len() == 0
    }

    pub(super) fn get(&self, id: BucketId) -> Option<&KnownEstimate> {
        self.all.get(&key(id)).map(|known| &**known)
    }

    /// The customer's estimates, each with its id. A request of several customers belongs to one of them.
    pub(super) fn of_customer(
        &self,
        customer: CustomerId,
    ) -> impl Iterator<Item = (BucketId, &KnownEstimate)> {
        self.all.range((customer, FIRST)..=(customer, LAST)).map(|((_, id), known)| (*id, &**known))
    }

    /// Makes room for another estimate, if necessary by forgetting the oldest ended one. Returns whether
    /// there is room.
    pub(super) fn make_room(&mut self) -> bool {
        self.all.len() < ESTIMATES_MAX || self.forget_oldest(Micros::MAX)
    }

    pub(super) fn put(&mut self, id: BucketId, known: KnownEstimate) {
        self.take(id);
        match known.is_open() {
            true => _ = self.open.insert_cow((known.source.0, known.lapses_at(), id), ()),
            false => _ = self.ended.insert_cow((known.at, id), ()),
        }
        self.all.insert_cow(key(id), Arc::new(known));
    }

    pub(super) fn take(&mut self, id: BucketId) -> Option<KnownEstimate> {
        let known = Arc::unwrap_or_clone(self.all.remove_cow(&key(id))?);
        match known.is_open() {
            true => self.open.remove_cow(&(known.source.0, known.lapses_at(), id)),
            false => self.ended.remove_cow(&(known.at, id)),
        };
        Some(known)
    }

    /// The ids of the region's open estimates that lapse by the cluster time `until`.
    pub(super) fn due(&self, region: RegionId, until: Micros) -> impl Iterator<Item = BucketId> {
        self.open.range((region, -Micros::MAX, FIRST)..=(region, until, LAST)).map(|((.., id), ())| *id)
    }

    pub(super) fn ended_count(&self) -> usize {
        self.ended.len()
    }

    /// Whether an estimate from this cluster time may have ended and been forgotten.
    pub(super) fn may_have_forgotten(&self, at: Micros) -> bool {
        at <= self.forgotten_until
    }

    /// Forgets some ended estimates whose cost can no longer be reported at cluster time `now`.
    pub(super) fn sweep(&mut self, now: Micros) {
        let until = now - SETTLE_WITHIN - REPORTED_WITHIN;
        (0..STEP).take_while(|_| self.forget_oldest(until)).for_each(drop);
    }

    fn forget_oldest(&mut self, until: Micros) -> bool {
        let oldest = self.ended.into_iter().next().map(|(key, ())| *key).filter(|(at, _)| *at <= until);
        let Some((at, id)) = oldest else { return false };
        self.forgotten_until = self.forgotten_until.max(at);
        self.take(id).is_some()
    }

    /// Removes the estimates that `is_erased` selects, with their bookings, and returns them.
    pub(super) fn erase(&mut self, is_erased: impl Fn(&OpenEstimate) -> bool) -> Vec<KnownEstimate> {
        let erased =
            self.all.into_iter().filter(|(_, known)| known.estimate.as_ref().is_some_and(&is_erased));
        let ids = BTreeSet::from_iter(erased.map(|((_, id), _)| *id));
        // A booking may outlast its estimate. Its customer is then unknown, so drop it too.
        let is_kept = |id| !ids.contains(&id) && self.get(id).is_some();
        let bookings = self.bookings_after(0).filter(|(_, booking)| !is_kept(booking.estimate));
        for number in Vec::from_iter(bookings.map(|(number, _)| number)) {
            self.bookings.remove_cow(&number);
        }
        ids.into_iter().filter_map(|id| self.take(id)).collect()
    }

    /// Marks the open estimates as restored, until their regions report them again.
    pub(super) fn restore(&mut self) {
        for id in Vec::from_iter(self.open.into_iter().map(|((.., id), ())| *id)) {
            self.change(id, |known| known.stage = EstimateStage::Restored);
        }
    }

    /// Handles a set-back of cluster time: open estimates that began after `now` time out as if they had
    /// begun at `now`.
    pub(super) fn set_back(&mut self, now: Micros) {
        self.forgotten_until = self.forgotten_until.min(now);
        for id in Vec::from_iter(self.open.into_iter().map(|((.., id), ())| *id)) {
            self.change(id, |known| {
                let ahead = (known.at - now).or_zero();
                known.at -= ahead;
                known.estimate.iter_mut().for_each(|estimate| estimate.until -= ahead);
                known
                    .reported
                    .iter_mut()
                    .flat_map(|reported| &mut reported.until)
                    .for_each(|until| *until -= ahead);
            });
        }
    }

    pub(super) fn change(&mut self, id: BucketId, change: impl FnOnce(&mut KnownEstimate)) {
        if let Some(mut known) = self.take(id) {
            change(&mut known);
            self.put(id, known);
        }
    }

    pub(super) fn record(&mut self, booking: EstimateBooking) {
        self.last_booking = self.last_booking.saturating_add(1);
        self.bookings.insert_cow(self.last_booking, Arc::new(booking));
        self.bookings.remove_cow(&self.last_booking.saturating_sub(BOOKINGS_KEPT.try_into().unwrap_or(0)));
    }

    pub(super) fn last_booking(&self) -> u64 {
        self.last_booking
    }

    pub(super) fn bookings_after(&self, number: u64) -> impl Iterator<Item = (u64, &EstimateBooking)> {
        self.bookings.range(number.saturating_add(1)..).map(|(number, booking)| (*number, &**booking))
    }
}
