//! After the cluster is restored from a backup, searches the store for usage counts that the backup lacks,
//! and reports them again (the *recount*).
//!
//! These reports take the place of the usual ones, and declare no window's usage final.

use super::by_period;
use super::pace::{COUNTS_USUAL, keep_within_budget};
use quorate_clock as clock;
use quorate_pool::{Op, Recounted, UsageReport, UsageReportOrigin};
use quorate_quota::amount::Micros;
use quorate_quota::estimates::EstimateLabel;
use quorate_quota::usage::{AdvanceLabel, UsageLabel};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::PROPOSE_WITHIN;
use quorate_store::{CountPage, KeyCursor, RegionStore, StoredCount};

/// How long one search may hold up the lease loop.
const SEARCH_MAX: Micros = Micros::millis(100);

/// The progress of the search for counts that a restored pool lacks.
#[derive(Debug, Default)]
pub(super) struct Recount {
    epoch: u64,
    /// How far the search has come. The pool has every count before this cursor.
    position: RecountCursor,
    /// The store has already deleted usage counts of windows that are not final in the backup, so the recount
    /// is incomplete.
    lacks_counts: bool,
    sent: Option<SentRecount>,
}

/// How far the scan of the store's usage counts has come.
#[derive(Clone, Copy, Debug)]
enum RecountCursor {
    At(KeyCursor),
    /// The scan is over. `is_whole` is false if the store refused to be scanned.
    End {
        is_whole: bool,
    },
}

impl Default for RecountCursor {
    fn default() -> Self {
        Self::At(KeyCursor::default())
    }
}

/// A report of recounted usage that the pool has yet to apply.
#[derive(Clone, Copy, Debug)]
struct SentRecount {
    seq: u64,
    at: Micros,
    end_position: RecountCursor,
}

impl Recount {
    /// The next report, numbered `seq`, with its counts. At the end of the search it is `Op::Recounted`.
    pub(super) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        seq: u64,
    ) -> Option<(Op, Vec<StoredCount>)> {
        let ((me, epoch), now) = (region.joined()?, clock::now());
        if self.epoch != epoch {
            *self = Self { epoch, ..Self::default() };
        }
        let applied = region.pool().usage().last_report(me);
        match self.sent {
            Some(sent) if applied == (epoch, sent.seq) => self.position = sent.end_position,
            Some(sent) if now < sent.at + Micros::from_duration(PROPOSE_WITHIN) => return None,
            _ => {}
        }
        if let RecountCursor::End { is_whole } = self.position {
            let recounted = Recounted { region: me, is_whole: is_whole && !self.lacks_counts };
            return Some((Op::Recounted(recounted), Vec::new()));
        }
        let (mut counts, reached) = search(region, self.position, &mut self.lacks_counts).await?;
        let end_position = if keep_within_budget(&mut counts) { reached } else { self.position };
        self.sent = Some(SentRecount { seq, at: now, end_position });
        let periods = by_period(&region.pool(), &counts);
        let report = UsageReport { region: me, epoch, seq, periods, complete_until: Micros::ZERO };
        Some((Op::ReportUsage(Box::new(report), UsageReportOrigin::Store), counts))
    }
}

/// The next counts that the pool lacks, and the cursor after them.
async fn search(
    region: &Region<impl Log, impl RegionStore>,
    mut position: RecountCursor,
    lacks_counts: &mut bool,
) -> Option<(Vec<StoredCount>, RecountCursor)> {
    let (store, source) = (region.session_store(), (region.id()?, region.session()?.dataset_id));
    let (mut lacking, until) = (Vec::new(), clock::now() + SEARCH_MAX);
    while let RecountCursor::At(cursor) = position
        && lacking.len() < COUNTS_USUAL
        && clock::now() < until
    {
        let page = store.find_counts(cursor).await;
        let page =
            page.inspect_err(|error| quorate_logging::debug!(%error, "usage cannot be searched yet")).ok()?;
        let CountPage::Found { counts, next, dropped_until } = page else {
            quorate_logging::warn!(
                "Redis refuses SCAN, so usage since the snapshot is reported again only for buckets that are used again"
            );
            return Some((lacking, RecountCursor::End { is_whole: false }));
        };
        let pool = region.pool();
        *lacks_counts |= dropped_until > pool.usage().final_until();
        lacking.extend(counts.into_iter().filter(|count| {
            UsageLabel::decode(&count.label).is_some_and(|label| {
                pool.usage().lacks(source, label.bucket, label.period.window, count.total)
            }) || AdvanceLabel::decode(&count.label)
                .is_some_and(|of| pool.lacks_advance(source, &of, count.total))
                || EstimateLabel::marks(&count.label)
        }));
        position = next.map_or(RecountCursor::End { is_whole: true }, RecountCursor::At);
    }
    Some((lacking, position))
}
