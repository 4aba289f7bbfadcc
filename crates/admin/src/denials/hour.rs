//! One hour's denied requests by customer. Callers can make up any number of names, so *free users*
//! (unregistered tenants) have a capacity of their own, apart from that of registered customers.

use quorate_limiter::denial_log::{Detail, Names};
use quorate_quota::customers::CustomerId;
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;

pub const MINUTES: u8 = 60;
/// The most [`CustomerDenialCount`]s that begin in one minute: first the limit for registered customers, then
/// that for free users.
pub const MINUTE_COUNTS_MAX: [usize; 2] = [4_096, 2_048];
/// The most names of free users in one hour. Beyond that, only the half with the most denials is kept.
pub const NAMES_MAX: usize = 1_024;

/// The requests of one customer or free user that one policy denied for one reason. This is a stored format,
/// so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerDenialCount {
    pub customer: CustomerId,
    pub policy: u32,
    pub reason: Reason,
    /// The first and the last minute of the hour with such a denial. They differ only after
    /// [`DenialCountGroup::merge_minutes`].
    pub first: u8,
    pub last: u8,
    pub requests: u32,
    /// Further facts about the denials, such as the last cost. They are encoded separately, after the hour.
    #[serde(skip)]
    pub detail: Detail,
}

/// One hour's counts of denials, either of all registered customers or of all free users. This is a stored
/// format, so it must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenialCountGroup {
    /// The counts, sorted by [`CustomerDenialCount::key`], which is unique.
    counts: Vec<CustomerDenialCount>,
    /// A bit mask of the hour's minutes for which counts are missing.
    lost: u64,
}

/// An hour's denials, or an addition to them. This is a stored format, so it must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HourOfCustomerDenials {
    /// The denials of registered customers, and then those of free users.
    pub parts: [DenialCountGroup; 2],
    /// The lowest revision of the customer list that was used in this hour to tell registered customers from
    /// free users. A customer that has not changed since that revision has all its counts in `parts[0]`.
    pub revision: Option<u64>,
    /// The names of free users. They are encoded separately, after the hour.
    #[serde(skip)]
    pub names: Names,
}

impl CustomerDenialCount {
    fn cause(&self) -> (CustomerId, u32, Reason) {
        (self.customer, self.policy, self.reason)
    }

    fn key(&self) -> ((CustomerId, u32, Reason), u8) {
        (self.cause(), self.first)
    }

    fn absorb(&mut self, later: &Self) {
        (self.last, self.requests) =
            (self.last.max(later.last), self.requests.saturating_add(later.requests));
        self.detail.absorb(&later.detail);
    }

    /// The number of denied requests, less those that are also counted under another policy.
    pub fn distinct(&self) -> u64 {
        self.requests.saturating_sub(self.detail.repeats).into()
    }
}

/// A bit mask of the minutes from `first` to `last`.
pub fn minutes(first: u8, last: u8) -> u64 {
    (first..=last.min(MINUTES - 1)).fold(0, |bits, minute| bits | 1 << minute)
}

impl DenialCountGroup {
    pub fn size(&self) -> usize {
        self.counts.len()
    }

    pub fn counts(&self) -> &[CustomerDenialCount] {
        &self.counts
    }

    pub fn of(&self, customer: CustomerId) -> impl Iterator<Item = &CustomerDenialCount> {
        let from = self.counts.partition_point(|count| count.customer < customer);
        self.counts.iter().skip(from).take_while(move |count| count.customer == customer)
    }

    pub fn has_lost(&self, minutes: u64) -> bool {
        self.lost & minutes != 0
    }

    pub fn mark_lost(&mut self, minutes: u64) {
        self.lost |= minutes;
    }

    /// Appends a count. The group is unsorted until the next [`Self::sort`].
    pub fn push(&mut self, count: CustomerDenialCount) {
        self.counts.push(count);
    }

    pub fn sort(&mut self) {
        // This sort merges runs, so adding a few counts to many takes linear time.
        self.counts.sort_by_key(CustomerDenialCount::key);
        self.join(|count, later| count.key() == later.key());
    }

    /// Drops from `more` the new counts whose minute already has `room` counts, and marks those minutes as
    /// lost.
    pub fn drop_excess_of(&self, more: &mut Self, room: usize) {
        let mut taken = [0_usize; 1 << u8::BITS];
        self.counts.iter().for_each(|count| taken[usize::from(count.first)] += 1);
        more.counts.retain(|count| {
            let is_new = self.counts.binary_search_by_key(&count.key(), CustomerDenialCount::key).is_err();
            taken[usize::from(count.first)] += usize::from(is_new);
            let fits = !is_new || taken[usize::from(count.first)] <= room;
            more.lost |= if fits { 0 } else { minutes(count.first, count.last) };
            fits
        });
    }

    /// Merges the per-minute counts of each customer, policy and reason into one. No total changes.
    pub fn merge_minutes(&mut self) {
        self.join(|count, later| count.cause() == later.cause());
        self.shrink();
    }

    /// Drops the smallest quarter of the counts. These are mostly names that a caller has made up, which are
    /// seldom denied twice.
    pub fn drop_smallest(&mut self) {
        self.counts.sort_by_key(|count| Reverse(count.requests));
        let dropped = self.counts.split_off(self.counts.len() * 3 / 4);
        self.mark_lost(dropped.iter().fold(0, |lost, count| lost | minutes(count.first, count.last)));
        self.sort();
        self.shrink();
    }

    pub fn shrink(&mut self) {
        self.counts.shrink_to_fit();
    }

    /// Merges adjacent counts for which `are_one` is true.
    fn join(&mut self, are_one: impl Fn(&CustomerDenialCount, &CustomerDenialCount) -> bool) {
        self.counts.dedup_by(|later, count| are_one(count, later).then(|| count.absorb(later)).is_some());
    }
}

impl HourOfCustomerDenials {
    /// Encodes the hour, followed by the details and names. The files of 0.6.0 lack those two.
    pub fn encode(&self) -> Vec<u8> {
        let details = self.parts.iter().flat_map(|part| &part.counts).map(|count| &count.detail);
        // Serializing these types to memory cannot fail.
        postcard::to_stdvec(&(self, Vec::from_iter(details), &self.names)).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut hour, rest): (Self, _) = postcard::take_from_bytes(bytes).ok()?;
        if !rest.is_empty() {
            let (details, names): (Vec<Detail>, _) = postcard::from_bytes(rest).ok()?;
            let counts = hour.parts.iter_mut().flat_map(|part| &mut part.counts);
            counts.zip(details).for_each(|(count, detail)| count.detail = detail);
            hour.names = names;
        }
        Some(hour)
    }

    /// Appends `more`. The hour is unsorted until the next [`Self::sort`].
    pub fn append(&mut self, more: &Self) {
        for (part, more) in self.parts.iter_mut().zip(&more.parts) {
            part.counts.extend(&more.counts);
            part.mark_lost(more.lost);
        }
        self.revision = self.revision.into_iter().chain(more.revision).min();
        self.names.extend(more.names.clone());
    }

    pub fn sort(&mut self) {
        self.parts.iter_mut().for_each(DenialCountGroup::sort);
        if self.names.len() > NAMES_MAX {
            self.keep_most_denied_names();
        }
    }

    /// Drops the counts and names of the customers that `is_erased` selects. Returns whether it had any.
    pub fn erase(&mut self, is_erased: impl Fn(CustomerId) -> bool) -> bool {
        let size =
            |hour: &Self| hour.names.len() + hour.parts.iter().map(DenialCountGroup::size).sum::<usize>();
        let before = size(self);
        self.parts.iter_mut().for_each(|part| part.counts.retain(|count| !is_erased(count.customer)));
        self.names.retain(|id, _| !is_erased(*id));
        size(self) < before
    }

    /// Keeps only the names of the most denied free users. A dropped name keeps its counts, and returns with
    /// its next denial.
    fn keep_most_denied_names(&mut self) {
        let [_, free_users] = &self.parts;
        let mut ids = Vec::from_iter(self.names.keys().copied());
        ids.sort_by_cached_key(|id| {
            Reverse(free_users.of(*id).map(CustomerDenialCount::distinct).sum::<u64>())
        });
        let kept = BTreeSet::from_iter(ids.into_iter().take(NAMES_MAX / 2));
        self.names.retain(|id, _| kept.contains(id));
    }
}
