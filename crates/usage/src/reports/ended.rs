//! Finds the store's keys of ended windows whose usage is *final* (no more can come), so that they can be
//! deleted before they expire.
//!
//! Those windows' buckets are always deleted. Their usage counts are needed to bill again after a
//! [restore](super::recount), so they are deleted only while the store is short of room.

use bytes::Bytes;
use quorate_pool::{RegionId, Usage};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::usage::REPORT_WITHIN;
use quorate_store::{CountStatus, StoredCount};

/// The most usage rows that one step of the search reads.
const ROWS_PER_STEP: usize = 4_096;
/// The time between two steps of the search.
const STEP_GAP: Micros = Micros::millis(50);
const RETRY_GAP: Micros = Micros::seconds(1);
/// After a pass over the usage rows, the next waits this many times [`STEP_GAP`] for each step that it took.
/// Without that pause passes would never stop, since customers' windows have their own start dates and so end
/// all the time.
const REST_FACTOR: i64 = 10;

/// The progress in deleting the store's keys of windows whose usage is final.
#[derive(Debug, Default)]
pub(super) struct FinalWindowKeyCleanup {
    /// Windows that ended by this cluster time have had their buckets deleted.
    buckets_until: Micros,
    /// Windows that ended by this cluster time have had their usage counts deleted too.
    counts_until: Micros,
    pass: Option<EndedWindowsPass>,
    next_at: Micros,
}

/// A walk over the table of usage, for the windows that end after `from` and by `until`.
#[derive(Clone, Copy, Debug)]
pub(super) struct EndedWindowsPass {
    from: Micros,
    until: Micros,
    drops_counts: bool,
    /// The next step begins after this bucket.
    after: Option<BucketId>,
    steps: i64,
}

impl FinalWindowKeyCleanup {
    pub(super) fn next_at(&self) -> Option<Micros> {
        self.pass.map(|_| self.next_at)
    }

    /// The next usage counts to mark as final in the store, the status to give them, and the state of the
    /// pass afterwards. `source` is the region and the id of its store's data.
    pub(super) fn step(
        &mut self,
        usage: &Usage,
        source: (RegionId, u64),
        is_short_of_room: bool,
        now: Micros,
    ) -> Option<(Vec<StoredCount>, CountStatus, EndedWindowsPass)> {
        if now < self.next_at {
            return None;
        }
        self.next_at = now + RETRY_GAP;
        self.pass = self.pass.or_else(|| self.begin(usage, is_short_of_room));
        let (pass, mut counts, mut after) = (self.pass?, Vec::new(), None);
        for (row, number) in usage.rows(None, pass.after).zip(1..=ROWS_PER_STEP) {
            let has_ended = pass.from < row.period.window.end && row.period.window.end <= pass.until;
            if let Some(&(_, total)) = row.totals.iter().find(|(of, _)| has_ended && *of == source) {
                counts.push(StoredCount { bucket: row.bucket, total, label: Bytes::new() });
            }
            after = (number == ROWS_PER_STEP).then_some(row.bucket);
        }
        let mark = CountStatus::Final { drops_until: pass.drops_counts.then_some(pass.until) };
        Some((counts, mark, EndedWindowsPass { after, steps: pass.steps + 1, ..pass }))
    }

    fn begin(&self, usage: &Usage, drops_counts: bool) -> Option<EndedWindowsPass> {
        let until = usage.final_until();
        let from = if drops_counts { self.counts_until } else { self.buckets_until };
        // The keys of earlier windows have expired.
        let from = from.max(until - REPORT_WITHIN);
        usage.has_final_after(from).then_some(EndedWindowsPass {
            from,
            until,
            drops_counts,
            after: None,
            steps: 0,
        })
    }

    /// Notes that the store has done a step.
    pub(super) fn advance(&mut self, pass: EndedWindowsPass, now: Micros) {
        self.pass = pass.after.map(|_| pass);
        self.next_at = now + STEP_GAP;
        if self.pass.is_none() {
            self.buckets_until = pass.until;
            self.counts_until = if pass.drops_counts { pass.until } else { self.counts_until };
            self.next_at = now + STEP_GAP.mul_div(pass.steps * REST_FACTOR, 1);
        }
    }
}
