//! New denials of each customer, for whoever must explain them. No decision depends on them.
//!
//! They wait here for up to an hour, until a replica sends them to its member, or a member moves them to its
//! history.
//!
//! Each minute has its own room, so a flood costs only the minutes in which it lasts. Callers choose names
//! freely, so those that are not registered get half of it.

use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Book, CustomerId};
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

const MINUTE: Micros = Micros::seconds(60);
/// The past minutes that are kept beside the running one.
const MINUTES_KEPT: i64 = 60;
const SHARDS: usize = 16;
/// The most counts of one shard and minute. A full log takes about 12 MiB.
const COUNTS_MAX: usize = 256;

/// Minutes since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Minute(pub i64);

impl Minute {
    #[must_use]
    pub fn now() -> Self {
        Self::at(clock::wall())
    }

    #[must_use]
    pub fn at(wall: Micros) -> Self {
        Self(wall.0.div_euclid(MINUTE.0))
    }

    #[must_use]
    pub fn plus(self, minutes: i64) -> Self {
        Self(self.0.saturating_add(minutes))
    }

    #[must_use]
    pub fn start(self) -> Micros {
        Micros(self.0.saturating_mul(MINUTE.0))
    }

    /// A replica's clock may be a little ahead.
    fn is_kept(self, now: Self) -> bool {
        (now.0 - MINUTES_KEPT..=now.0 + 1).contains(&self.0)
    }
}

/// Who was denied, by the policy with which id, and why.
pub type Cause = (CustomerId, u32, Reason);

/// Some denials of one minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tally {
    pub minute: Minute,
    pub by_cause: BTreeMap<Cause, u64>,
    pub refused: Refused,
}

/// Whose denials may have found no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refused {
    Nobody,
    Strangers,
    Anybody,
}

/// Counts on their way from a replica to its member, each with its shard and minute.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Handover(Vec<(usize, Minute, Counts)>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Counts {
    /// At most [`COUNTS_MAX`].
    by_cause: BTreeMap<Cause, u64>,
    has_overflowed: bool,
}

#[derive(Debug, Default)]
struct Shard(BTreeMap<Minute, Counts>);

#[derive(Debug, Default)]
pub struct DenialLog([Mutex<Shard>; SHARDS]);

impl DenialLog {
    /// Counts one denied request.
    pub fn count(&self, cause: Cause, book: &Book, now: Minute) {
        self.shard(shard_of(cause.0)).counts(now, now).add(cause, 1, book);
    }

    /// Removes all counts.
    #[must_use]
    pub fn drain(&self) -> Vec<Tally> {
        let tally = |(minute, Counts { by_cause, has_overflowed })| {
            let refused = match has_overflowed {
                false => Refused::Nobody,
                true if by_cause.len() < COUNTS_MAX => Refused::Strangers,
                true => Refused::Anybody,
            };
            Tally { minute, by_cause, refused }
        };
        (0..SHARDS).flat_map(|index| std::mem::take(&mut self.shard(index).0)).map(tally).collect()
    }

    /// Removes the oldest minute of each shard, which bounds the message.
    #[must_use]
    pub fn take(&self) -> Handover {
        let oldest = |index| self.shard(index).0.pop_first().map(|(minute, counts)| (index, minute, counts));
        Handover((0..SHARDS).filter_map(oldest).collect())
    }

    /// Adds what was [taken](Self::take), here or in another daemon.
    pub fn merge(&self, handover: &Handover, book: &Book, now: Minute) {
        for (index, minute, more) in handover.0.iter().filter(|(_, minute, _)| minute.is_kept(now)) {
            let mut shard = self.shard(*index);
            let counts = shard.counts(*minute, now);
            counts.has_overflowed |= more.has_overflowed;
            more.by_cause.iter().for_each(|(cause, count)| counts.add(*cause, *count, book));
        }
    }

    fn shard(&self, index: usize) -> MutexGuard<'_, Shard> {
        self.0[index % SHARDS].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn shard_of(customer: CustomerId) -> usize {
    usize::from(customer.0.to_le_bytes()[0])
}

impl Shard {
    fn counts(&mut self, minute: Minute, now: Minute) -> &mut Counts {
        if !self.0.contains_key(&minute) {
            self.0.retain(|minute, _| minute.is_kept(now));
        }
        self.0.entry(minute).or_default()
    }
}

impl Counts {
    fn add(&mut self, cause: Cause, more: u64, book: &Book) {
        let room = || if book.get(cause.0).is_some() { COUNTS_MAX } else { COUNTS_MAX / 2 };
        if let Some(count) = self.by_cause.get_mut(&cause) {
            *count = count.saturating_add(more);
        } else if self.by_cause.len() < room() {
            self.by_cause.insert(cause, more);
        } else {
            self.has_overflowed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::customers::Customer;

    #[test]
    fn a_flood_of_names_is_bounded_spares_customers_and_is_forgotten_after_an_hour() {
        let (log, mut book, acme) = (DenialLog::default(), Book::default(), CustomerId::of("acme"));
        book.put(Customer::unknown("acme"));
        let size = || -> usize {
            (0..SHARDS).map(|at| log.shard(at).0.values().map(|of| of.by_cause.len()).sum::<usize>()).sum()
        };
        (0..10_000).for_each(|n| log.count((CustomerId(n), 0, Reason::OverLimit), &book, Minute(0)));
        assert_eq!(size(), SHARDS * COUNTS_MAX / 2);
        for minute in [0, 0, 30] {
            log.count((acme, 7, Reason::NoLease), &book, Minute(minute));
        }
        let copy = DenialLog::default();
        (0..2).for_each(|_| copy.merge(&log.take(), &book, Minute(30)));
        assert_eq!(of(&copy, acme), [(Minute(0), 2, Refused::Strangers), (Minute(30), 1, Refused::Nobody)]);
        for minute in [0, 30, 61] {
            log.count((acme, 7, Reason::NoLease), &book, Minute(minute));
        }
        assert_eq!(of(&log, acme), [(Minute(30), 1, Refused::Nobody), (Minute(61), 1, Refused::Nobody)]);
        assert_eq!(size(), 0);
    }

    #[test]
    fn a_full_minute_says_that_customers_may_be_missing() {
        let (log, mut book, acme) = (DenialLog::default(), Book::default(), CustomerId::of("acme"));
        book.put(Customer::unknown("acme"));
        (0..300).for_each(|policy| log.count((acme, policy, Reason::OverLimit), &book, Minute(0)));
        assert_eq!(of(&log, acme), [(Minute(0), 256, Refused::Anybody)]);
    }

    #[test]
    fn a_member_gets_each_count_of_a_replica_once() {
        let (replica, member, book) = (DenialLog::default(), DenialLog::default(), Book::default());
        for (log, minute) in [(&replica, 1), (&replica, 2), (&member, 2)] {
            log.count((CustomerId(99), 0, Reason::Suspended), &book, Minute(minute));
        }
        (0..3).for_each(|_| member.merge(&replica.take(), &book, Minute(2)));
        let counts = [(Minute(1), 1, Refused::Nobody), (Minute(2), 2, Refused::Nobody)];
        assert_eq!(of(&member, CustomerId(99)), counts);
    }

    /// Drains the log, and returns a customer's sum in each minute.
    fn of(log: &DenialLog, customer: CustomerId) -> Vec<(Minute, u64, Refused)> {
        let sums = log.drain().into_iter().map(|Tally { minute, by_cause, refused }| {
            let own = by_cause.iter().filter(|(cause, _)| cause.0 == customer);
            (minute, own.map(|(_, count)| count).sum(), refused)
        });
        sums.filter(|(_, sum, _)| *sum > 0).collect()
    }
}
