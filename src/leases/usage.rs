//! Tells the log the region's counts of usage, one report at a time.

mod answers;
mod copies;
mod gaps;
mod last_totals;
mod of_replicas;
mod recount;
mod stop_note;

pub use self::answers::{AnswerLog, Answers, LoggedStore};
pub(super) use self::gaps::GapReports;
pub use self::last_totals::{ANSWERED_WITHIN, RecordFound};
pub use self::of_replicas::ReplicaUsage;

use self::copies::Copies;
use self::recount::Recount;
use self::stop_note::StopNote;
use super::pace::{Last, ROUND_GAP};
use super::region::Region;
use super::request::PROPOSE_WITHIN;
use crate::clock;
use crate::pool::{Op, RegionId, Usage, UsageCount, UsageReport};
use crate::quota::amount::Micros;
use crate::quota::policy::OnStoreFailure;
use crate::quota::usage::{Label, UsagePeriod};
use crate::raft::Log;
use crate::store::{RegionStore, StoredCount, Unreported};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time between two reports, and their most counts. Together they are the budget of usage in the log.
const REPORT_GAP: Micros = Micros::seconds(1);
const COUNTS_MAX: usize = 1_500;
/// The most bytes of labels in one report.
const LABEL_BYTES_MAX: usize = 384 * 1_024;
/// Covers requests in flight at a window's end, and the error of cluster time.
const LATE_MAX: Micros = Micros::seconds(10);
/// How long after an outage the region's daemons may still report what they have admitted during it.
const DEFERRED_WITHIN: Micros = Micros::seconds(60);

/// The least time that a stopping daemon has for its last reports.
const LAST_REPORTS_MIN: Duration = Duration::from_secs(2);

/// A report's epoch and number.
type ReportId = (u64, u64);

#[derive(Debug, Default)]
pub(super) struct UsageReports {
    seq: u64,
    read: Last,
    /// When the store last answered, and when it first did after an outage.
    answered: Last,
    resumed: Last,
    sent: Option<Sent>,
    /// Since when the pool has confirmed nothing that was sent.
    unconfirmed_since: Option<Micros>,
    copies: Copies,
    recount: Recount,
    stop_note: StopNote,
    /// Usage of past windows may still come, so none must become final.
    is_held: bool,
    /// No replica can charge the store before the next daemon.
    are_replicas_gone: bool,
    /// [`Usage::dropped`] at the last look.
    dropped: Option<u64>,
}

#[derive(Debug)]
struct Sent {
    id: ReportId,
    about: About,
    counts: Vec<StoredCount>,
    read_at: Micros,
}

/// What a report tells.
#[derive(Clone, Copy, Debug)]
enum About {
    /// The store's counts, and perhaps the gaps up to this number.
    Store { gap: Option<u64> },
    /// The copied counts of this dataset.
    LostData(u64),
}

impl UsageReports {
    /// Keeps in this folder what the log cannot take yet.
    pub(super) fn keep_in(&mut self, data_dir: &Path) {
        self.copies = Copies::open(data_dir);
        self.stop_note = StopNote::take(data_dir);
    }

    #[cfg(sim)]
    pub(super) fn keep_stop_note_in(&mut self, note: stop_note::Simulated) {
        self.stop_note = StopNote::take_simulated(note);
    }

    /// The epoch at whose end the last daemon had reported all usage, if no later data can have been lost.
    pub(super) fn reported_epoch(&self) -> Option<u64> {
        self.stop_note.epoch()
    }

    /// Call this once the daemon has had a session whose data may be lost.
    pub(super) fn forget_stop(&mut self) {
        self.stop_note.forget();
    }

    /// Reports the rest for a daemon that serves no more callers, and notes it if that is all.
    pub(super) async fn finish(&mut self, region: &Region<impl Log, impl RegionStore>, within: Duration) {
        let reported = match region.session() {
            Some(_) => timeout(within.max(LAST_REPORTS_MIN), self.report_rest(region)).await.ok().flatten(),
            None => self.stop_note.epoch(),
        };
        if let Some(epoch) = reported {
            self.stop_note.leave(epoch).await;
        }
    }

    /// Returns the epoch if the log has all usage, and nobody can charge the store before the next daemon.
    async fn report_rest(&mut self, region: &Region<impl Log, impl RegionStore>) -> Option<u64> {
        let core = region.core();
        let (me, epoch) =
            region.joined().filter(|_| core.active().keeps_usage && !core.pool().is_partitioned())?;
        let mut is_last = false;
        loop {
            // The backlog may still reach the store, so it is looked at first.
            let is_alone = !core.has_backlog() && (self.are_replicas_gone || !core.replicas().are_expected());
            let is_empty = region.session_store().unreported(1, 0).await.ok()?.counts.is_empty();
            let is_owed = core.gaps().unlogged().is_some() || self.copies.of_lost_data().is_some();
            let is_complete = is_empty && !is_owed && !region.pool().awaits_recount(me);
            if is_complete || is_last && !is_alone {
                return (is_complete && is_alone).then_some(epoch);
            }
            self.read = Last::default();
            match self.next(region, clock::now()).await {
                Some(report) => {
                    is_last = self.sent.as_ref().is_some_and(|sent| sent.counts.len() < COUNTS_MAX / 2);
                    region.raft().propose(vec![report], Instant::now() + PROPOSE_WITHIN).await.ok()?;
                }
                None => sleep(ROUND_GAP.to_duration()).await,
            }
        }
    }

    /// Shows the limiter what the pool has, confirms the last report to the store, and returns the next one.
    pub(super) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let (core, me) = (region.core(), region.id()?);
        let data = region.session().map(|session| session.dataset_id);
        let (last, epoch, is_counted) = {
            let pool = region.pool();
            core.pool().set_usage(pool.usage(), data.map(|data| (me, data)));
            self.show(region, pool.usage());
            let is_counted =
                core.active().keeps_usage || pool.usage().revision() > 0 || pool.awaits_recount(me);
            let epoch = region.epoch().filter(|_| pool.cluster().knows_dataset(me));
            (pool.usage().last_report(me), epoch, is_counted)
        };
        if !is_counted {
            // Without an epoch the policies may not be known yet.
            epoch.inspect(|_| core.gaps().set_logged(core.gaps().found()));
            return None;
        }
        if let Some(sent) = self.sent.take_if(|sent| sent.id == last) {
            self.confirm(region, sent, now).await;
        }
        if epoch.is_some() {
            self.copies.review(last, data?);
        }
        self.copy_while_unheard(region, (me, epoch), data?, now).await;
        let is_awaited =
            self.sent.as_ref().is_some_and(|sent| now < sent.read_at + Micros::from_duration(PROPOSE_WITHIN));
        let epoch = epoch.filter(|_| !is_awaited && !self.read.is_within(REPORT_GAP, now))?;
        self.read.set(now);
        if region.pool().awaits_recount(me) {
            self.seq += 1;
            return self.recount.next(region, self.seq).await;
        }
        let (about, counts, complete_until) = self.read(region, me, now).await?;
        self.seq += 1;
        let periods = by_period(&counts);
        let report = Box::new(UsageReport { region: me, epoch, seq: self.seq, periods, complete_until });
        self.sent = Some(Sent { id: (epoch, self.seq), about, counts, read_at: now });
        self.unconfirmed_since.get_or_insert(now);
        Some(match about {
            About::Store { gap: None } => Op::ReportUsage(report),
            About::Store { gap: Some(_) } => Op::ReportGap(report),
            About::LostData(data) => Op::ReportFormerUsage(report, data),
        })
    }

    /// Copies the counts of the dataset `data` while the pool confirms no report.
    async fn copy_while_unheard(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (me, epoch): (RegionId, Option<u64>),
        data: u64,
        now: Micros,
    ) {
        if epoch.is_none() || self.unconfirmed_since.is_some_and(|since| now >= since + REPORT_GAP) {
            // An earlier daemon's reports may still be on their way, until this one has joined.
            let last_read = epoch.map_or((region.pool().epoch(me).0, u64::MAX), |epoch| (epoch, self.seq));
            self.copies.step(&region.session_store(), data, last_read, now).await;
        }
    }

    /// The next report's counts, and the time until which it makes the region's usage complete.
    async fn read(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        me: RegionId,
        now: Micros,
    ) -> Option<(About, Vec<StoredCount>, Micros)> {
        let core = region.core();
        if let Some((data, mut counts)) = self.copies.of_lost_data() {
            keep_within_budget(&mut counts);
            return Some((About::LostData(data), counts, Micros::ZERO));
        }
        let cluster_time = core.time().now().unwrap_or_default();
        let unreported = region.session_store().unreported(COUNTS_MAX, 0).await;
        let Unreported { mut counts, backlog } =
            unreported.inspect_err(|error| tracing::debug!(%error, "usage cannot be read yet")).ok()?;
        core.metrics().usage_backlog.set(backlog.ceil_seconds());
        let awaits_deferred = self.awaits_deferred(region, now) || self.is_held;
        let complete_until = match keep_within_budget(&mut counts) && !awaits_deferred {
            true => cluster_time - backlog - core.receipt_limits().lifetime - LATE_MAX,
            false => Micros::ZERO,
        };
        let gap = core.gaps().unlogged();
        let is_due = !counts.is_empty() || gap.is_some() || region.pool().usage().awaits(me, complete_until);
        is_due.then_some((About::Store { gap }, counts, complete_until))
    }

    /// The pool has applied this report.
    async fn confirm(&mut self, region: &Region<impl Log, impl RegionStore>, sent: Sent, now: Micros) {
        self.unconfirmed_since = None;
        match sent.about {
            About::LostData(data) => self.copies.confirm(data, sent.counts.len()),
            About::Store { gap } => {
                region.core().gaps().set_logged(gap.unwrap_or(0));
                if let Err(error) =
                    region.session_store().mark_reported(sent.counts, now - sent.read_at).await
                {
                    tracing::debug!(%error, "reported usage cannot be marked, so it is reported again");
                }
            }
        }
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
