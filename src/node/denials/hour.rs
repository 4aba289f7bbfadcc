//! One hour's denials. Callers choose names freely, so strangers have their own room, apart from registered
//! customers.

use quorate_quota::customers::CustomerId;
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

pub const MINUTES: u8 = 60;
/// The most counts that begin in one minute, of customers and of strangers.
pub const MINUTE_COUNTS_MAX: [usize; 2] = [4_096, 2_048];

/// The requests of one name that one policy denied for one reason. It is stored, so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    pub customer: CustomerId,
    pub policy: u32,
    pub reason: Reason,
    /// The first and the last minute of the hour with such a denial. They differ only after [`Group::fold`].
    pub first: u8,
    pub last: u8,
    pub requests: u32,
}

/// The denials of the customers, or those of the strangers. It is stored, so it must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Sorted by [`Count::key`], which is unique.
    counts: Vec<Count>,
    /// A bit for each minute of which counts are missing.
    lost: u64,
}

/// An hour, or an addition to it. It is stored, so it must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hour {
    /// The customers, and the strangers.
    pub parts: [Group; 2],
    /// The lowest revision of the book by which names were sorted into the parts. A customer who has not
    /// changed since was no stranger in this hour.
    pub revision: Option<u64>,
}

impl Count {
    fn cause(&self) -> (CustomerId, u32, Reason) {
        (self.customer, self.policy, self.reason)
    }

    fn key(&self) -> ((CustomerId, u32, Reason), u8) {
        (self.cause(), self.first)
    }

    fn absorb(&mut self, later: &Self) {
        (self.last, self.requests) =
            (self.last.max(later.last), self.requests.saturating_add(later.requests));
    }
}

/// The bits of the minutes from `first` to `last`.
pub fn minutes(first: u8, last: u8) -> u64 {
    (first..=last.min(MINUTES - 1)).fold(0, |bits, minute| bits | 1 << minute)
}

impl Group {
    pub fn size(&self) -> usize {
        self.counts.len()
    }

    pub fn counts(&self) -> &[Count] {
        &self.counts
    }

    pub fn of(&self, customer: CustomerId) -> impl Iterator<Item = &Count> {
        let from = self.counts.partition_point(|count| count.customer < customer);
        self.counts.iter().skip(from).take_while(move |count| count.customer == customer)
    }

    pub fn has_lost(&self, minutes: u64) -> bool {
        self.lost & minutes != 0
    }

    pub fn lose(&mut self, minutes: u64) {
        self.lost |= minutes;
    }

    /// Adds a count in any place, until the next [`Self::sort`].
    pub fn push(&mut self, count: Count) {
        self.counts.push(count);
    }

    pub fn sort(&mut self) {
        // This sort merges runs, so adding a few counts to many takes linear time.
        self.counts.sort_by_key(Count::key);
        self.join(|count, later| count.key() == later.key());
    }

    /// Leaves out those of the counts in `more` for which their minute has no `room` here.
    pub fn make_fit(&self, more: &mut Self, room: usize) {
        let mut taken = [0_usize; 1 << u8::BITS];
        self.counts.iter().for_each(|count| taken[usize::from(count.first)] += 1);
        more.counts.retain(|count| {
            let is_new = self.counts.binary_search_by_key(&count.key(), Count::key).is_err();
            taken[usize::from(count.first)] += usize::from(is_new);
            let fits = !is_new || taken[usize::from(count.first)] <= room;
            more.lost |= if fits { 0 } else { minutes(count.first, count.last) };
            fits
        });
    }

    /// Joins the minutes of each cause, which keeps every sum.
    pub fn fold(&mut self) {
        self.join(|count, later| count.cause() == later.cause());
        self.shrink();
    }

    /// Drops a quarter of the counts, the smallest first: a made-up name is seldom denied twice.
    pub fn cut(&mut self) {
        self.counts.sort_by_key(|count| Reverse(count.requests));
        let dropped = self.counts.split_off(self.counts.len() * 3 / 4);
        self.lose(dropped.iter().fold(0, |lost, count| lost | minutes(count.first, count.last)));
        self.sort();
        self.shrink();
    }

    pub fn shrink(&mut self) {
        self.counts.shrink_to_fit();
    }

    fn join(&mut self, are_one: impl Fn(&Count, &Count) -> bool) {
        self.counts.dedup_by(|later, count| are_one(count, later).then(|| count.absorb(later)).is_some());
    }
}

impl Hour {
    /// Adds `more` in any place, until the next [`Self::sort`].
    pub fn append(&mut self, more: &Self) {
        for (part, more) in self.parts.iter_mut().zip(&more.parts) {
            part.counts.extend(&more.counts);
            part.lose(more.lost);
        }
        self.revision = self.revision.into_iter().chain(more.revision).min();
    }

    pub fn sort(&mut self) {
        self.parts.iter_mut().for_each(Group::sort);
    }
}
