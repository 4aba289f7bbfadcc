//! Keeps 14 days of denied requests by customer in bounded memory, and tracks which of them are not saved
//! yet. A *count* is the requests of one customer that one policy denied for one reason. A *free user* is an
//! unregistered tenant.
//!
//! The hours that overlap the last 60 minutes are *open*: each of their minutes has its own limit on counts.
//! The older, *closed* hours share one limit. When they exceed it, the oldest hours first merge their
//! minutes, and only then do the largest hours drop counts. So a flood of denials damages only the hours in
//! which it lasts.

use super::hour::{
    CustomerDenialCount, DenialCountGroup, HourOfCustomerDenials, MINUTE_COUNTS_MAX, MINUTES, NAMES_MAX,
    minutes,
};
use quorate_limiter::denial_log::{Detail, Minute, Refused, Tally};
use quorate_quota::customers::{CustomerId, Customers, NAME_BYTES_MAX};
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

const HOUR: i64 = MINUTES as i64;
const DAY: i64 = 24 * HOUR;
pub const DENIALS_KEPT_MINUTES: i64 = 14 * DAY;
/// How far back the ranking of the most denied customers looks. Free users' names are kept only this long,
/// since only the ranking needs them.
pub const DENIALS_RANKED_MINUTES: i64 = DAY;
/// The most counts in all closed hours together: first the limit for registered customers, then that for free
/// users.
const CLOSED_COUNTS_MAX: [usize; 2] = [1_000_000, 250_000];
/// New counts are appended to an open hour's file until it has grown by a quarter plus this many bytes. Then
/// the file is rewritten.
const APPEND_BYTES: usize = 256 << 10;
/// The most disk space that the files take, as the manual promises.
const DISK_BYTES_MAX: usize = 128 << 20;
const _: () = {
    let (count_bytes, open) = (43, (MINUTE_COUNTS_MAX[0] + MINUTE_COUNTS_MAX[1]) * MINUTES as usize);
    // The most counts on disk: those of the closed hours, two open hours with their appended frames, the
    // first minute of a third, and a temporary file that replaces another.
    let counts = CLOSED_COUNTS_MAX[0] + CLOSED_COUNTS_MAX[1] + 2 * (open + open / 4) + open / 60 + open;
    // Names are kept for the 24 hours of the ranking and the next one. Three more allow for appended frames
    // and a temporary file.
    let names_bytes = 28 * NAMES_MAX * (NAME_BYTES_MAX + 10);
    // Each file also fills its last block.
    assert!(counts * count_bytes + names_bytes + 3 * APPEND_BYTES + 340 * 4_096 < DISK_BYTES_MAX);
};

/// Hours since the Unix epoch.
pub type HourNumber = i64;

/// The requests that one policy denied for one reason during some minutes. The fields are the first minute
/// with such a denial, the number of minutes through the last one, the policy's id, the reason, the number of
/// requests, and their detail. Peers send the detail separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DenialSpan(pub Minute, pub u32, pub u32, pub Reason, pub u64, #[serde(skip)] pub Detail);

/// One customer's totals, by which the most denied customers are ranked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerDenialTotal {
    /// The number of denials by this customer's own limits. One request may be denied by several.
    pub denials: u64,
    /// The number of this customer's requests that any limit has denied.
    pub requests: u64,
    /// A free user's name, if there was room for it.
    pub name: Option<Box<str>>,
}

/// One customer's denials in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DenialSpans {
    /// The counts of denied requests, newest first.
    pub counts: Vec<DenialSpan>,
    /// True if counts may be missing, because they exceeded the capacity or were in a damaged file.
    pub is_incomplete: bool,
}

/// What to do with an hour's file. The bytes are an encoded [`HourOfCustomerDenials`].
#[derive(Debug)]
pub enum HourFileChange {
    Append(Vec<u8>),
    Replace(Vec<u8>),
    Remove,
}

/// One region's denied requests of the last 14 days, by hour and customer.
#[derive(Debug, Default)]
pub struct DenialHistory {
    hours: BTreeMap<HourNumber, HourWithFileState>,
    /// The hours whose files are out of date.
    changed: BTreeSet<HourNumber>,
    pruned_at: Option<Minute>,
}

/// One hour's denials in memory, with the state of its file.
#[derive(Debug, Default)]
struct HourWithFileState {
    hour: HourOfCustomerDenials,
    /// The counts and names that were added since the file was last written.
    unsaved: HourOfCustomerDenials,
    /// How many more bytes may be appended to the file. With 0, the next change replaces it.
    room: usize,
    has_appended_frames: bool,
}

impl DenialHistory {
    /// Adds an hour that was read from its file. The file will be rewritten unless it `is_compact`.
    pub fn restore(&mut self, number: HourNumber, hour: HourOfCustomerDenials, is_compact: bool) {
        self.hours.insert(number, HourWithFileState { hour, ..HourWithFileState::default() });
        self.changed.extend((!is_compact).then_some(number));
    }

    /// Adds new counts, and drops or merges old ones once a minute.
    pub fn add(&mut self, tallies: Vec<Tally>, customer_map: &Customers, now: Minute) {
        let mut additions = BTreeMap::<HourNumber, HourOfCustomerDenials>::new();
        for Tally { minute, by_cause, names, refused } in tallies {
            let (number, at) = hour_and_minute(minute);
            let more = additions.entry(number).or_default();
            more.revision = Some(customer_map.revision());
            more.names.extend(names);
            for ((customer, policy, reason), (requests, detail)) in by_cause {
                let requests = requests.try_into().unwrap_or(u32::MAX);
                let count =
                    CustomerDenialCount { customer, policy, reason, first: at, last: at, requests, detail };
                more.parts[usize::from(customer_map.get(customer).is_none())].push(count);
            }
            for (part, from) in more.parts.iter_mut().zip([Refused::Anybody, Refused::Strangers]) {
                part.mark_lost(if refused >= from { minutes(at, at) } else { 0 });
            }
        }
        for (number, mut more) in additions {
            let kept = self.hours.entry(number).or_default();
            // Sort only the counts. Sorting the whole hour would drop names before it is known how often each
            // was denied.
            more.parts.iter_mut().for_each(DenialCountGroup::sort);
            for ((part, more), room) in kept.hour.parts.iter().zip(&mut more.parts).zip(MINUTE_COUNTS_MAX) {
                part.drop_excess_of(more, room);
            }
            kept.hour.append(&more);
            kept.hour.sort();
            kept.unsaved.append(&more);
            kept.unsaved.names.retain(|id, _| kept.hour.names.contains_key(id));
            kept.unsaved.sort();
            self.changed.insert(number);
        }
        if self.pruned_at.replace(now) != Some(now) {
            self.prune(now, CLOSED_COUNTS_MAX);
        }
    }

    /// Drops the hours that are too old, and shrinks the closed hours to the capacities in `rooms`: the most
    /// counts of registered customers, and of free users.
    fn prune(&mut self, now: Minute, rooms: [usize; 2]) {
        let kept = self.hours.split_off(&hour_and_minute(now.plus(-DENIALS_KEPT_MINUTES)).0);
        self.changed.extend(std::mem::replace(&mut self.hours, kept).into_keys());
        // A replica's clock may be a little ahead.
        let open = hour_and_minute(now.plus(-HOUR)).0..=hour_and_minute(now.plus(1)).0;
        let mut closed: Vec<_> = self.hours.iter_mut().filter(|(number, _)| !open.contains(number)).collect();
        let ranked_from = hour_and_minute(now.plus(-DENIALS_RANKED_MINUTES)).0;
        for (number, kept) in &mut closed {
            if **number < ranked_from && !std::mem::take(&mut kept.hour.names).is_empty() {
                self.changed.insert(**number);
            }
            kept.hour.parts.iter_mut().for_each(DenialCountGroup::shrink);
            kept.room = 0;
            self.changed.extend(kept.has_appended_frames.then_some(**number));
        }
        for (index, room) in rooms.into_iter().enumerate() {
            let mut size: usize = closed.iter().map(|(_, kept)| kept.hour.parts[index].size()).sum();
            let mut unmerged = 0..closed.len();
            while size > room {
                let (oldest, size_of) =
                    (unmerged.next(), |at: &usize| closed[*at].1.hour.parts[index].size());
                let Some(at) = oldest.or_else(|| (0..closed.len()).max_by_key(size_of)) else { break };
                let (number, kept) = &mut closed[at];
                let part = &mut kept.hour.parts[index];
                let before = part.size();
                if oldest.is_some() {
                    part.merge_minutes()
                } else {
                    part.drop_smallest()
                }
                size -= before - part.size();
                self.changed.extend((part.size() < before).then_some(**number));
            }
        }
    }

    /// Drops the counts and names of the customers that `is_erased` selects.
    pub fn erase(&mut self, is_erased: impl Fn(CustomerId) -> bool) {
        for (number, kept) in &mut self.hours {
            kept.unsaved.erase(&is_erased);
            // A file's appended frames may still have a name that the hour in memory has dropped since.
            if kept.hour.erase(&is_erased) || kept.has_appended_frames {
                kept.room = 0;
                self.changed.insert(*number);
            }
        }
    }

    /// Whether all changes are saved, and old hours have already been pruned in this minute.
    pub fn is_saved(&self, now: Minute) -> bool {
        self.changed.is_empty() && self.pruned_at == Some(now)
    }

    /// Takes the changes that bring the files up to date.
    pub fn take_changes(&mut self) -> Vec<(HourNumber, HourFileChange)> {
        let change = |number| {
            (
                number,
                self.hours.get_mut(&number).map_or(HourFileChange::Remove, HourWithFileState::take_change),
            )
        };
        std::mem::take(&mut self.changed).into_iter().map(change).collect()
    }

    /// Marks an hour whose file could not be written, so that the next save replaces the file whole.
    pub fn mark_for_rewrite(&mut self, number: HourNumber) {
        self.hours.entry(number).and_modify(|kept| kept.room = 0);
        self.changed.insert(number);
    }

    /// A customer's denials in these minutes. `revision` is the customer's revision, or `None` for a free
    /// user.
    pub fn of(&self, customer: CustomerId, revision: Option<u64>, within: &Range<Minute>) -> DenialSpans {
        let mut found = DenialSpans::default();
        for (start, wanted, hour) in self.hours_in(within) {
            let counts = hour.parts.iter().flat_map(|part| part.of(customer));
            found.counts.extend(counts.filter(|count| minutes(count.first, count.last) & wanted != 0).map(
                |&CustomerDenialCount { policy, reason, first, last, requests, detail, .. }| {
                    let length = u32::from(last.saturating_sub(first)) + 1;
                    DenialSpan(start.plus(first.into()), length, policy, reason, requests.into(), detail)
                },
            ));
            let was_customer = revision.is_some_and(|revision| Some(revision) <= hour.revision);
            let [customers, free_users] = hour.parts.each_ref().map(|part| part.has_lost(wanted));
            found.is_incomplete |= customers || free_users && !was_customer;
        }
        found.counts.sort_unstable_by(|a, b| b.cmp(a));
        found
    }

    /// The totals of each customer and free user in these minutes, by customer id.
    pub fn totals(&self, within: &Range<Minute>) -> HashMap<u64, CustomerDenialTotal> {
        let mut totals = HashMap::<u64, CustomerDenialTotal>::new();
        for (_, wanted, hour) in self.hours_in(within) {
            let counts = hour.parts.iter().flat_map(|part| part.counts());
            for count in counts.filter(|count| minutes(count.first, count.last) & wanted != 0) {
                let total = totals.entry(count.customer.0).or_default();
                total.denials += if count.detail.is_shared { 0 } else { count.requests.into() };
                total.requests += count.distinct();
            }
        }
        for (id, name) in self.hours_in(within).flat_map(|(.., hour)| &hour.names) {
            totals.entry(id.0).and_modify(|total| _ = total.name.get_or_insert_with(|| name.clone()));
        }
        totals
    }

    /// Each hour with its first minute, and a bit mask of its minutes that are `within` the range.
    fn hours_in(
        &self,
        within: &Range<Minute>,
    ) -> impl Iterator<Item = (Minute, u64, &HourOfCustomerDenials)> {
        self.hours.iter().filter_map(move |(number, kept)| {
            let start = Minute(number.saturating_mul(HOUR));
            let wanted = (0..MINUTES).filter(|at| within.contains(&start.plus((*at).into())));
            let wanted = wanted.fold(0, |bits, at| bits | minutes(at, at));
            (wanted != 0).then_some((start, wanted, &kept.hour))
        })
    }
}

impl HourWithFileState {
    fn take_change(&mut self) -> HourFileChange {
        let more = std::mem::take(&mut self.unsaved).encode();
        let left = self.room.checked_sub(more.len() + super::files::HEAD_BYTES);
        self.has_appended_frames = left.is_some();
        if let Some(left) = left {
            self.room = left;
            return HourFileChange::Append(more);
        }
        let whole = self.hour.encode();
        self.room = whole.len() / 4 + APPEND_BYTES;
        HourFileChange::Replace(whole)
    }
}

impl DenialSpans {
    /// Merges the counts by hour, and if need be by day, until there are at most `most`. If there are still
    /// too many, drops the oldest.
    pub fn coarsened(mut self, most: usize) -> Self {
        for width in [HOUR, DAY] {
            if self.counts.len() <= most {
                break;
            }
            let mut joined = BTreeMap::<_, DenialSpan>::new();
            for span @ DenialSpan(first, length, policy, reason, requests, detail) in
                self.counts.into_iter().rev()
            {
                let extend = |sum: &mut DenialSpan| {
                    let reach = u32::try_from(first.0 - sum.0.0).unwrap_or(0) + length;
                    (sum.1, sum.4) = (sum.1.max(reach), sum.4.saturating_add(requests));
                    sum.5.absorb(&detail);
                };
                joined.entry((first.0.div_euclid(width), policy, reason)).and_modify(extend).or_insert(span);
            }
            self.counts = joined.into_values().collect();
            self.counts.sort_unstable_by(|a, b| b.cmp(a));
        }
        self.newest(most)
    }

    pub fn newest(mut self, most: usize) -> Self {
        self.is_incomplete |= self.counts.len() > most;
        self.counts.truncate(most);
        self
    }
}

/// Splits a `minute` since the Unix epoch into its hour's number and the minute within that hour.
pub fn hour_and_minute(minute: Minute) -> (HourNumber, u8) {
    (minute.0.div_euclid(HOUR), minute.0.rem_euclid(HOUR).try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests;
