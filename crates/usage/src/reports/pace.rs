//! When the region's next usage report is due, and how many of the store's per-bucket usage counts it takes.
//!
//! A changed count waits for a second, so that a busy bucket is reported only that often. Reports follow each
//! other as fast as counts reach that age, up to [`COUNTS_PER_SECOND`].

use quorate_quota::amount::Micros;
use quorate_store::StoredCount;

/// How long a changed usage count waits before it is reported.
pub(super) const REPORT_GAP: Micros = Micros::seconds(1);
/// The most usage counts that a region reports in a second.
const COUNTS_PER_SECOND: i64 = 30_000;
/// The usual cap on the usage counts in one report. Applying a report blocks the pool, so reports grow
/// towards `COUNTS_MAX` only if the log is slow to answer.
pub(super) const COUNTS_USUAL: usize = 1_500;
/// The most usage counts in one report.
pub(super) const COUNTS_MAX: usize = 4_500;
/// The most bytes of labels, which name each count's bucket and window, in one usage report.
const LABEL_BYTES_MAX: usize = 512 * 1_024;
/// Reports are behind if a count has waited for this long.
const BEHIND_AFTER: Micros = Micros::millis(1_500);

/// Schedules and sizes the usage reports.
#[derive(Debug)]
pub(super) struct ReportPace {
    /// When the next report is due.
    due: Micros,
    /// If the last report had no room for some counts: since when the oldest of them has been waiting.
    waiting_since: Option<Micros>,
    /// The most counts that the next report takes.
    counts: usize,
    /// How many counts fit into a report, if their labels are as long as in the last one.
    fitting: usize,
}

impl Default for ReportPace {
    fn default() -> Self {
        Self { due: Micros::ZERO, waiting_since: None, counts: COUNTS_USUAL, fitting: COUNTS_MAX }
    }
}

impl ReportPace {
    pub(super) fn due(&self) -> Micros {
        self.due
    }

    pub(super) fn hurry(&mut self) {
        self.due = Micros::ZERO;
    }

    /// Whether the last report has left counts for the next.
    pub(super) fn has_more(&self) -> bool {
        self.waiting_since.is_some()
    }

    pub(super) fn is_behind(&self, now: Micros) -> bool {
        self.waiting_since.is_some_and(|since| since + BEHIND_AFTER <= now)
    }

    /// Begins a report, and returns the most counts that it may take.
    pub(super) fn begin(&mut self, now: Micros) -> usize {
        self.due = now + REPORT_GAP;
        self.counts.min(self.fitting)
    }

    /// Drops the `counts` that do not fit into a report, returns whether all stay, and schedules the next
    /// report. They were read at `read_at`, when the oldest unread count had waited for `backlog`.
    pub(super) fn fit(&mut self, counts: &mut Vec<StoredCount>, backlog: Micros, read_at: Micros) -> bool {
        let bytes: usize = counts.iter().map(|count| count.label.len()).sum();
        // The next labels may be a little longer.
        let fitting = (LABEL_BYTES_MAX * 7 / 8 * counts.len()).checked_div(bytes);
        self.fitting = fitting.unwrap_or(COUNTS_MAX).max(1);
        let is_whole = keep_within_budget(counts);
        let backlog = if is_whole { backlog } else { backlog.max(REPORT_GAP) };
        self.waiting_since = backlog.is_positive().then(|| read_at - backlog);
        let budgeted = REPORT_GAP.mul_div(i64::try_from(counts.len()).unwrap_or(i64::MAX), COUNTS_PER_SECOND);
        self.due = (read_at - backlog + REPORT_GAP).max(read_at + budgeted);
        is_whole
    }

    /// Sizes the next report by how long the log `took` to apply the last one.
    pub(super) fn confirm(&mut self, took: Micros) {
        let meanwhile = usize::try_from(took.mul_div(COUNTS_PER_SECOND, REPORT_GAP.0).0).unwrap_or(0);
        self.counts = if self.has_more() { meanwhile.clamp(COUNTS_USUAL, COUNTS_MAX) } else { COUNTS_USUAL };
    }
}

/// Drops the last counts if their labels are too long for one report. Returns whether all stay.
pub(super) fn keep_within_budget(counts: &mut Vec<StoredCount>) -> bool {
    let (all, mut bytes) = (counts.len(), 0);
    counts.retain(|count| {
        bytes += count.label.len();
        bytes <= LABEL_BYTES_MAX
    });
    counts.len() == all
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::bucket::BucketId;

    /// The counts reported in ten seconds of an endless backlog, if the log `takes` this long for a report.
    /// Also returns how many reports had to leave counts out.
    fn reported(takes: Micros, label_bytes: usize) -> (usize, usize) {
        let count = StoredCount { bucket: BucketId::default(), total: 1, label: vec![0; label_bytes].into() };
        let (mut pace, mut now, mut all, mut cut) = (ReportPace::default(), Micros::ZERO, 0, 0);
        while now < Micros::seconds(10) {
            let mut counts = vec![count.clone(); pace.begin(now)];
            cut += usize::from(!pace.fit(&mut counts, Micros::seconds(5), now));
            pace.confirm(takes);
            (all, now) = (all + counts.len(), pace.due().max(now + takes));
        }
        (all, cut)
    }

    #[test]
    fn reports_follow_a_backlog_up_to_their_budget() {
        assert_eq!(reported(Micros::millis(5), 80), (300_000, 0));
        assert!(reported(Micros::millis(250), 80).0 >= 150_000);
    }

    #[test]
    fn long_labels_make_reports_smaller_so_that_windows_become_final() {
        let (all, cut) = reported(Micros::millis(5), 2_000);
        assert!(all > 250_000 && cut == 1, "{all}, {cut}");
    }

    #[test]
    fn young_counts_wait_for_their_second() {
        let (mut pace, now) = (ReportPace::default(), Micros::seconds(7));
        for (backlog, due) in [(0, 1_000), (300, 700), (2_000, 0)] {
            pace.fit(&mut Vec::new(), Micros::millis(backlog), now);
            assert_eq!((pace.due() - now, pace.is_behind(now)), (Micros::millis(due), due == 0));
        }
    }
}
