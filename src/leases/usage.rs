//! Tells the log the region's counts of usage, one report at a time.

mod recount;

use self::recount::Recount;
use super::pace::Last;
use super::region::Region;
use super::request::PROPOSE_WITHIN;
use crate::pool::{Op, Usage, UsageCount, UsageReport};
use crate::quota::amount::Micros;
use crate::quota::policy::OnStoreFailure;
use crate::quota::usage::{Label, UsagePeriod};
use crate::raft::Log;
use crate::store::{RegionStore, StoredCount, Unreported};

/// The time between two reports, and their most counts. Together they are the budget of usage in the log.
const REPORT_GAP: Micros = Micros::seconds(1);
const COUNTS_MAX: usize = 1_500;
/// The most bytes of labels in one report.
const LABEL_BYTES_MAX: usize = 384 * 1_024;
/// Covers requests in flight at a window's end, and the error of cluster time.
const LATE_MAX: Micros = Micros::seconds(10);
/// How long after an outage the region's daemons may still report what they have admitted during it.
const DEFERRED_WITHIN: Micros = Micros::seconds(60);

#[derive(Debug, Default)]
pub(super) struct UsageReports {
    seq: u64,
    read: Last,
    /// When the store last answered, and when it first did after an outage.
    answered: Last,
    resumed: Last,
    sent: Option<Sent>,
    recount: Recount,
    /// [`Usage::dropped`] at the last look.
    dropped: Option<u64>,
}

#[derive(Debug)]
struct Sent {
    /// The report's epoch and number.
    id: (u64, u64),
    counts: Vec<StoredCount>,
    read_at: Micros,
}

impl UsageReports {
    /// Shows the limiter what the pool has, confirms the last report to the store, and returns the next one.
    pub(super) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let (core, store) = (region.core(), region.session_store());
        let (me, epoch) = (region.id()?, region.epoch());
        let (last, is_named, is_counted) = {
            let pool = region.pool();
            core.pool().set_usage(pool.usage(), region.session().map(|session| (me, session.dataset_id)));
            self.show(region, pool.usage());
            let is_counted =
                core.active().keeps_usage || pool.usage().revision() > 0 || pool.awaits_recount(me);
            (pool.usage().last_report(me), pool.cluster().knows_dataset(me), is_counted)
        };
        if let Some(Sent { counts, read_at, .. }) = self.sent.take_if(|sent| sent.id == last)
            && let Err(error) = store.mark_reported(counts, now - read_at).await
        {
            tracing::debug!(%error, "reported usage cannot be marked, so it is reported again");
        }
        let is_awaited =
            self.sent.as_ref().is_some_and(|sent| now < sent.read_at + Micros::from_duration(PROPOSE_WITHIN));
        let epoch = epoch
            .filter(|_| is_counted && is_named && !is_awaited && !self.read.is_within(REPORT_GAP, now))?;
        self.read.set(now);
        if region.pool().awaits_recount(me) {
            self.seq += 1;
            return self.recount.next(region, self.seq).await;
        }
        let cluster_time = core.time().now().unwrap_or_default();
        let unreported = store.unreported(COUNTS_MAX).await;
        let Unreported { mut counts, backlog } =
            unreported.inspect_err(|error| tracing::debug!(%error, "usage cannot be read yet")).ok()?;
        core.metrics().usage_backlog.set(backlog.ceil_seconds());
        let awaits_deferred = self.awaits_deferred(region, now);
        let complete_until = match keep_within_budget(&mut counts) && !awaits_deferred {
            true => cluster_time - backlog - core.receipt_limits().lifetime - LATE_MAX,
            false => Micros::ZERO,
        };
        if counts.is_empty() && !region.pool().usage().awaits(me, complete_until) {
            return None;
        }
        self.seq += 1;
        let report =
            UsageReport { region: me, epoch, seq: self.seq, periods: by_period(&counts), complete_until };
        self.sent = Some(Sent { id: (epoch, self.seq), counts, read_at: now });
        Some(Op::ReportUsage(Box::new(report)))
    }

    /// Notes an answer of the store. Returns whether usage of past windows may still be on its way there.
    fn awaits_deferred(&mut self, region: &Region<impl Log, impl RegionStore>, now: Micros) -> bool {
        if !self.answered.is_within(LATE_MAX, now) {
            self.resumed.set(now);
        }
        self.answered.set(now);
        let active = region.core().active();
        self.resumed.is_within(DEFERRED_WITHIN, now)
            && active.policies().any(|p| p.policy.on_store_failure == OnStoreFailure::AllowAndCount)
    }

    fn show(&mut self, region: &Region<impl Log, impl RegionStore>, usage: &Usage) {
        let metrics = region.core().metrics();
        metrics.usage_rows.set(i64::try_from(usage.size()).unwrap_or(i64::MAX));
        let dropped = usage.dropped().saturating_sub(self.dropped.unwrap_or(u64::MAX));
        // A log that is replayed drops nothing anew.
        self.dropped = region.epoch().map(|_| usage.dropped());
        if dropped > 0 {
            metrics.usage_dropped.inc_by(dropped);
            tracing::error!(
                dropped,
                "usage is lost: its table is full, or a count came after its window was final"
            );
        }
    }
}

/// Drops the last counts if their labels are too long for one report. Returns whether all stay.
fn keep_within_budget(counts: &mut Vec<StoredCount>) -> bool {
    let (all, mut bytes) = (counts.len(), 0);
    counts.retain(|count| {
        bytes += count.label.len();
        bytes <= LABEL_BYTES_MAX
    });
    counts.len() == all
}

fn by_period(counts: &[StoredCount]) -> Vec<(UsagePeriod, Vec<UsageCount>)> {
    let mut labelled: Vec<(Label, i64)> =
        counts.iter().filter_map(|count| Some((Label::decode(&count.label)?, count.total))).collect();
    labelled.sort_by(|(a, _), (b, _)| {
        (a.period.window, &a.period.policy).cmp(&(b.period.window, &b.period.policy))
    });
    let mut periods: Vec<(UsagePeriod, Vec<UsageCount>)> = Vec::new();
    for (Label { period, bucket, values }, total) in labelled {
        let count = UsageCount { bucket, values, total };
        match periods.last_mut().filter(|(last, _)| *last == period) {
            Some((_, counts)) => counts.push(count),
            None => periods.push((period, vec![count])),
        }
    }
    periods
}
