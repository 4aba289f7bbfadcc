//! Counts each customer's recent denials, so that support can explain them. No decision depends on the
//! counts.
//!
//! The *member* is the region's Raft node, and *replicas* are the region's other daemons.
//!
//! The counts stay here for up to an hour. A replica sends them to its member, and a member moves them to its
//! long-term record of denials.
//!
//! Each minute has its own memory limit, so a flood loses counts only in the minutes in which it lasts.
//! Callers choose names freely, so unregistered names may take only half of that memory.

use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::customers::{CustomerId, Customers, NAME_BYTES_MAX};
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::iter::repeat;
use std::sync::{Mutex, MutexGuard, PoisonError};

const MINUTE: Micros = Micros::seconds(60);
/// How many past minutes of counts are kept, in addition to the current minute.
const MINUTES_KEPT: i64 = 60;
const SHARDS: usize = 16;
/// The most distinct causes (customer, policy and reason) in one shard and minute. A full log takes about 25
/// MiB, and at most 40 MiB more for names.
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

    /// Whether the log keeps this minute. That includes the next minute, since a replica's clock may be a
    /// little ahead.
    fn is_kept(self, now: Self) -> bool {
        (now.0 - MINUTES_KEPT..=now.0 + 1).contains(&self.0)
    }
}

/// The denied customer, the id of the denying policy, and the reason.
pub type CustomerDenialCause = (CustomerId, u32, Reason);

/// The names of unregistered tenants, which may be known nowhere else.
pub type Names = BTreeMap<CustomerId, Box<str>>;

/// Details of the denials for one customer, policy and reason. This type is stored and sent, so its encoding
/// must not change. Counts from releases before 0.7.0 have the default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Detail {
    /// How many of these requests were also denied by an earlier limit, and are therefore counted under that
    /// limit too.
    pub repeats: u32,
    /// Whether the denying limit is shared with others, and not the customer's own.
    pub is_shared: bool,
    /// The tokens that the latest denied request needed of the limit. `left` is what the limit had left then.
    pub cost: OptionalTokens,
    pub left: OptionalTokens,
}

impl Detail {
    /// Merges in the details of `later` denials with the same cause.
    pub fn absorb(&mut self, later: &Self) {
        self.repeats = self.repeats.saturating_add(later.repeats);
        self.is_shared |= later.is_shared;
        if later.cost.get().is_some() {
            (self.cost, self.left) = (later.cost, later.left);
        }
    }
}

/// An optional number of whole tokens, in half the memory of an `Option<u64>`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OptionalTokens(u64);

impl OptionalTokens {
    #[must_use]
    pub fn get(self) -> Option<u64> {
        self.0.checked_sub(1)
    }
}

impl From<Option<u64>> for OptionalTokens {
    fn from(tokens: Option<u64>) -> Self {
        Self(tokens.map_or(0, |tokens| tokens.saturating_add(1)))
    }
}

/// The denials that one shard has counted in one minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tally {
    pub minute: Minute,
    pub by_cause: BTreeMap<CustomerDenialCause, (u64, Detail)>,
    pub names: Names,
    pub refused: Refused,
}

/// Whose denials may be missing from a tally, because the log was full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refused {
    Nobody,
    /// Only denials of unregistered tenants may be missing.
    Strangers,
    Anybody,
}

/// Denial counts on their way from a replica to its member, each with its shard and minute.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DenialHandover(Vec<(usize, Minute, HandoverCounts)>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct HandoverCounts {
    by_cause: BTreeMap<CustomerDenialCause, u64>,
    has_overflowed: bool,
}

/// The details and names for each entry of a [`DenialHandover`], in the same order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HandoverDetails(Vec<(Vec<Detail>, Names)>);

#[derive(Debug, Default)]
struct MinuteCounts {
    /// The number and details of the denials of each cause. At most [`COUNTS_MAX`] entries.
    by_cause: BTreeMap<CustomerDenialCause, (u64, Detail)>,
    names: Names,
    has_overflowed: bool,
}

#[derive(Debug, Default)]
struct DenialLogShard(BTreeMap<Minute, MinuteCounts>);

/// The recent denials of each customer, by minute.
#[derive(Debug, Default)]
pub struct DenialLog([Mutex<DenialLogShard>; SHARDS]);

impl DenialLog {
    /// Counts one limit's denial of a request. `name` is called only to start the count of an unregistered
    /// tenant.
    pub fn count(
        &self,
        (cause, detail): (CustomerDenialCause, Detail),
        name: impl FnOnce() -> Option<Box<str>>,
        customer_map: &Customers,
        now: Minute,
    ) {
        self.shard(shard_of(cause.0)).counts(now, now).add(cause, (1, detail), name, customer_map);
    }

    /// Removes and returns all counts.
    #[must_use]
    pub fn drain(&self) -> Vec<Tally> {
        let tally = |(minute, MinuteCounts { by_cause, names, has_overflowed })| {
            let refused = match has_overflowed {
                false => Refused::Nobody,
                true if by_cause.len() < COUNTS_MAX => Refused::Strangers,
                true => Refused::Anybody,
            };
            Tally { minute, by_cause, names, refused }
        };
        (0..SHARDS).flat_map(|index| std::mem::take(&mut self.shard(index).0)).map(tally).collect()
    }

    /// Removes and returns the oldest minute of each shard, for the member. Taking only one minute bounds the
    /// message's size.
    #[must_use]
    pub fn take(&self) -> (DenialHandover, HandoverDetails) {
        let oldest = |index| {
            let (minute, MinuteCounts { by_cause, names, has_overflowed }) =
                self.shard(index).0.pop_first()?;
            let (by_cause, details) =
                by_cause.into_iter().map(|(cause, (count, detail))| ((cause, count), detail)).unzip();
            Some(((index, minute, HandoverCounts { by_cause, has_overflowed }), (details, names)))
        };
        let (sums, rest) = (0..SHARDS).filter_map(oldest).unzip();
        (DenialHandover(sums), HandoverDetails(rest))
    }

    /// Adds counts that were [taken](Self::take) in this daemon or in another.
    pub fn merge(
        &self,
        (handover, rest): (&DenialHandover, &HandoverDetails),
        customer_map: &Customers,
        now: Minute,
    ) {
        let none = Default::default();
        let all = handover.0.iter().zip(rest.0.iter().chain(repeat(&none)));
        for ((index, minute, more), (details, names)) in all.filter(|((_, minute, _), _)| minute.is_kept(now))
        {
            let mut shard = self.shard(*index);
            let counts = shard.counts(*minute, now);
            counts.has_overflowed |= more.has_overflowed;
            let details = details.iter().copied().chain(repeat(Detail::default()));
            for ((cause, count), detail) in more.by_cause.iter().zip(details) {
                counts.add(*cause, (*count, detail), || names.get(&cause.0).cloned(), customer_map);
            }
        }
    }

    fn shard(&self, index: usize) -> MutexGuard<'_, DenialLogShard> {
        self.0[index % SHARDS].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn shard_of(customer: CustomerId) -> usize {
    usize::from(customer.0.to_le_bytes()[0])
}

impl DenialLogShard {
    fn counts(&mut self, minute: Minute, now: Minute) -> &mut MinuteCounts {
        if !self.0.contains_key(&minute) {
            self.0.retain(|minute, _| minute.is_kept(now));
        }
        self.0.entry(minute).or_default()
    }
}

impl MinuteCounts {
    fn add(
        &mut self,
        cause: CustomerDenialCause,
        more: (u64, Detail),
        name: impl FnOnce() -> Option<Box<str>>,
        customer_map: &Customers,
    ) {
        if let Some((count, detail)) = self.by_cause.get_mut(&cause) {
            *count = count.saturating_add(more.0);
            return detail.absorb(&more.1);
        }
        let known = customer_map.get(cause.0);
        if self.by_cause.len() >= if known.is_some() { COUNTS_MAX } else { COUNTS_MAX / 2 } {
            self.has_overflowed = true;
            return;
        }
        self.by_cause.insert(cause, more);
        if known.is_none() {
            let fits = |name: &str| name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control);
            self.names.extend(name().filter(|name| fits(name)).map(|name| (cause.0, name)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::customers::Customer;

    #[test]
    fn a_flood_of_names_is_bounded_spares_customers_and_is_forgotten_after_an_hour() {
        let (log, mut customer_map, acme) =
            (DenialLog::default(), Customers::default(), CustomerId::of("acme"));
        customer_map.put(Customer::unknown("acme"));
        let size = || -> usize {
            (0..SHARDS).map(|at| log.shard(at).0.values().map(|of| of.by_cause.len()).sum::<usize>()).sum()
        };
        (0..10_000).for_each(|n| deny(&log, (CustomerId(n), 0, Reason::OverLimit), &customer_map, Minute(0)));
        assert_eq!(size(), SHARDS * COUNTS_MAX / 2);
        for minute in [0, 0, 30] {
            deny(&log, (acme, 7, Reason::NoLease), &customer_map, Minute(minute));
        }
        let copy = DenialLog::default();
        (0..2).for_each(|_| hand_over(&log, &copy, &customer_map, Minute(30)));
        assert_eq!(of(&copy, acme), [(Minute(0), 2, Refused::Strangers), (Minute(30), 1, Refused::Nobody)]);
        for minute in [0, 30, 61] {
            deny(&log, (acme, 7, Reason::NoLease), &customer_map, Minute(minute));
        }
        assert_eq!(of(&log, acme), [(Minute(30), 1, Refused::Nobody), (Minute(61), 1, Refused::Nobody)]);
        assert_eq!(size(), 0);
    }

    #[test]
    fn a_full_minute_says_that_customers_may_be_missing() {
        let (log, mut customer_map, acme) =
            (DenialLog::default(), Customers::default(), CustomerId::of("acme"));
        customer_map.put(Customer::unknown("acme"));
        (0..300).for_each(|policy| deny(&log, (acme, policy, Reason::OverLimit), &customer_map, Minute(0)));
        assert_eq!(of(&log, acme), [(Minute(0), 256, Refused::Anybody)]);
    }

    #[test]
    fn a_member_gets_each_count_of_a_replica_once() {
        let (replica, member, customer_map) =
            (DenialLog::default(), DenialLog::default(), Customers::default());
        for (log, minute) in [(&replica, 1), (&replica, 2), (&member, 2)] {
            deny(log, (CustomerId(99), 0, Reason::Suspended), &customer_map, Minute(minute));
        }
        (0..3).for_each(|_| hand_over(&replica, &member, &customer_map, Minute(2)));
        let counts = [(Minute(1), 1, Refused::Nobody), (Minute(2), 2, Refused::Nobody)];
        assert_eq!(of(&member, CustomerId(99)), counts);
    }

    #[test]
    fn a_member_gets_the_details_and_names_of_a_replica_unless_that_has_none() {
        let (replica, customer_map, cause) =
            (DenialLog::default(), Customers::default(), (CustomerId(9), 0, Reason::OverLimit));
        let detail =
            |cost| Detail { repeats: 1, is_shared: true, cost: Some(cost).into(), left: Some(0).into() };
        for cost in [5, 7] {
            replica.count((cause, detail(cost)), || Some("zoe".into()), &customer_map, Minute(0));
        }
        let (handover, rest) = replica.take();
        let received = |rest| {
            let member = DenialLog::default();
            member.merge((&handover, &rest), &customer_map, Minute(0));
            let Tally { by_cause, names, .. } = member.drain().remove(0);
            (by_cause[&cause], Vec::from_iter(names.into_values()))
        };
        assert_eq!(received(rest), ((2, Detail { repeats: 2, ..detail(7) }), vec!["zoe".into()]));
        assert_eq!(received(HandoverDetails::default()), ((2, Detail::default()), vec![]));
    }

    fn deny(log: &DenialLog, cause: CustomerDenialCause, customer_map: &Customers, now: Minute) {
        log.count((cause, Detail::default()), || None, customer_map, now);
    }

    fn hand_over(from: &DenialLog, to: &DenialLog, customer_map: &Customers, now: Minute) {
        let (handover, rest) = from.take();
        to.merge((&handover, &rest), customer_map, now);
    }

    /// Drains the log, and returns a customer's sum in each minute.
    fn of(log: &DenialLog, customer: CustomerId) -> Vec<(Minute, u64, Refused)> {
        let sums = log.drain().into_iter().map(|Tally { minute, by_cause, refused, .. }| {
            let own = by_cause.iter().filter(|(cause, _)| cause.0 == customer);
            (minute, own.map(|(_, (count, _))| count).sum(), refused)
        });
        sums.filter(|(_, sum, _)| *sum > 0).collect()
    }
}
