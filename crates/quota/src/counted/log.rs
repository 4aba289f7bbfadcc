//! Sliding logs record the time of every admission, so the limit holds exactly in any *span*: a period of the
//! window's length.
//!
//! Simultaneous admissions share an entry, and there are never more entries than the limit has tokens.
//! Entries carry running sums, so a binary search finds both the usage and the wait.

use crate::amount::Micros;
use crate::bucket::ClockInterval;
use std::collections::VecDeque;

/// One bucket's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlidingLog {
    /// The admissions, oldest first.
    entries: VecDeque<Admission>,
}

/// The tokens admitted at one time, as the running sum before and after them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Admission {
    at: Micros,
    before: i64,
    after: i64,
}

impl SlidingLog {
    pub(super) fn entries(&self) -> usize {
        self.entries.len()
    }

    /// The tokens admitted within the last span.
    pub(super) fn used(&self, span: Micros, now: Micros) -> i64 {
        let (oldest, newest) = (self.entries.get(self.first_live(span, now)), self.entries.back());
        oldest.zip(newest).map_or(0, |(oldest, newest)| newest.after.saturating_sub(oldest.before))
    }

    /// The time until `need` tokens of the usage have expired.
    pub(super) fn until_expired(&self, need: i64, span: Micros, now: Micros) -> Micros {
        let Some(oldest) = self.entries.get(self.first_live(span, now)) else { return Micros::ZERO };
        if need <= 0 {
            return Micros::ZERO;
        }
        let sum = oldest.before.saturating_add(need);
        let last = self.entries.partition_point(|entry| entry.after < sum);
        self.entries.get(last).map_or(span, |entry| entry.at + span - now)
    }

    /// Drops expired admissions, refunds all but the oldest `stored` tokens of the rest, and appends `added`
    /// tokens. Timestamps never decrease.
    pub(super) fn update(&mut self, stored: i64, added: i64, span: Micros, when: ClockInterval) {
        self.entries.drain(..self.first_live(span, when.now));
        let sum = self.entries.front().map_or(0, |oldest| oldest.before.saturating_add(stored));
        while self.entries.back().is_some_and(|newest| newest.before >= sum) {
            self.entries.pop_back();
        }
        if let Some(newest) = self.entries.back_mut() {
            newest.after = newest.after.min(sum);
        }
        if added <= 0 {
            return;
        }
        match self.entries.back_mut() {
            Some(newest) if newest.at >= when.late => newest.after = newest.after.saturating_add(added),
            newest => {
                let before = newest.map_or(0, |newest| newest.after);
                let after = before.saturating_add(added);
                self.entries.push_back(Admission { at: when.late, before, after });
            }
        }
    }

    /// The time at which all entries have expired, or `None` if the log is empty.
    pub(super) fn expires_at(&self, span: Micros) -> Option<Micros> {
        self.entries.back().map(|newest| newest.at + span)
    }

    /// The index of the oldest entry that has not expired.
    fn first_live(&self, span: Micros, now: Micros) -> usize {
        self.entries.partition_point(|entry| entry.at <= now - span)
    }
}
