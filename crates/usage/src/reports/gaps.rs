//! Reports to the log what the region's main daemon (the *member*) learns about *gaps*, the times for which
//! usage may be missing. It reports what became of replicas that may have held usage (their *fates*), and
//! totals recovered after a data loss.

use super::last_totals::{LostUsageRecovery, RecoveredTotals};
use super::of_replicas::ReplicaUsage;
use super::pace::{COUNTS_MAX, keep_within_budget};
use super::{ReportId, UsageReports, by_period, ops_with_report};
use quorate_clock as clock;
use quorate_pool::{
    GAP_BUCKETS_MAX, GapCause, GapReport, Op, ReplicaUsageOutcome, UsageReport, UsageReportOrigin,
};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{LastOccurrence, PROPOSE_WITHIN};
use quorate_store::{Listing, RegionStore};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// One report says of at most this many replicas whether they have lost usage.
const FATES_MAX: usize = 256;
/// How long a member that stops waits to hear that its replicas have stopped too.
const REPLICAS_GONE_WITHIN: Duration = Duration::from_secs(2);
/// How long a region that is leaving must have had no usage to report before its usage counts as complete.
/// This outlasts a request in flight, and the time it takes to notice a silent replica.
const QUIET_FOR: Micros = Micros::seconds(5);

/// Builds the reports about times for which usage may be missing, and tracks the one in flight.
#[derive(Default)]
pub(crate) struct GapReports {
    pub(crate) replicas: Arc<ReplicaUsage>,
    totals: LostUsageRecovery,
    /// The id of lost store data whose recovered usage totals are on their way to the log, and the buckets
    /// whose usage may still be wrong.
    recovered: Option<(u64, Vec<BucketId>)>,
    seq: u64,
    sent: Option<SentGaps>,
    last_published: LastOccurrence,
    /// Since when a region that leaves has had nothing to report.
    quiet_since: Option<Micros>,
}

/// A report about missing usage that the pool has yet to apply.
struct SentGaps {
    id: ReportId,
    at: Micros,
    fates: Vec<(u64, ReplicaUsageOutcome)>,
    recovered: Option<u64>,
}

impl GapReports {
    /// The next report about missing usage, if there is news. Call this before the next report of `usage`.
    pub(crate) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        usage: &mut UsageReports,
        now: Micros,
    ) -> Option<Op> {
        if let Some(RecoveredTotals { dataset_id, counts, doubted }) =
            self.totals.step(region, &self.replicas, now).await
        {
            quorate_logging::info!(
                counts = counts.len(),
                "the daemons remember the usage that Redis has lost"
            );
            usage.copies.add_lost(dataset_id, &counts);
            self.recovered = (doubted.len() <= GAP_BUCKETS_MAX).then_some((dataset_id, doubted));
        }
        self.confirm(region);
        usage.holds_windows_open = self.totals.are_awaited() || self.replicas.is_in_doubt();
        if self.last_published.retry(now) {
            self.publish_gaps(region);
        }
        let is_awaited = |sent: &SentGaps| now < sent.at + Micros::from_duration(PROPOSE_WITHIN);
        let (me, epoch) = region.joined().filter(|_| !self.sent.as_ref().is_some_and(is_awaited))?;
        let mut fates = self.replicas.unreported_fates();
        fates.truncate(FATES_MAX);
        let recovered = self.recovered.clone().filter(|_| usage.copies.of_lost_dataset(1).is_none());
        // The log of an older release cannot take the report yet. Until it can, the replicas stay on the
        // store's unbilled list.
        if fates.is_empty() && recovered.is_none() || !region.pool().cluster().can_lease() {
            return None;
        }
        self.seq += 1;
        let (id, dataset_id) = ((epoch, self.seq), recovered.as_ref().map(|(dataset_id, _)| *dataset_id));
        self.sent = Some(SentGaps { id, at: now, fates: fates.clone(), recovered: dataset_id });
        Some(Op::ReportGaps(Box::new(GapReport {
            region: me,
            epoch,
            seq: self.seq,
            replicas: fates,
            recovered,
        })))
    }

    fn confirm(&mut self, region: &Region<impl Log, impl RegionStore>) {
        let is_applied = |sent: &mut SentGaps| {
            region.id().is_some_and(|me| region.pool().usage_gaps().last_report(me) == sent.id)
        };
        if let Some(sent) = self.sent.take_if(is_applied) {
            self.recovered.take_if(|(dataset_id, _)| Some(*dataset_id) == sent.recovered);
            self.publish_gaps(region);
            self.replicas.confirm(&sent.fates);
        }
    }

    /// Tells the task that serves the replicas, and the metrics, for which times the log records missing
    /// usage.
    fn publish_gaps(&self, region: &Region<impl Log, impl RegionStore>) {
        let (core, pool) = (region.core(), region.pool());
        let own = pool.usage_gaps().all().filter(|gap| gap.region == *region.name());
        let of_replicas = own.filter_map(|gap| match gap.cause {
            GapCause::Replica(entry) => Some((entry, gap.is_open())),
            _ => None,
        });
        self.replicas.set_gaps_in_log(of_replicas.collect());
        let open = pool.usage_gaps().all().filter(|gap| gap.is_open()).count();
        core.metrics().usage_open_gaps.set(i64::try_from(open).unwrap_or(i64::MAX));
        // A gap that is about to be withdrawn raises no alert.
        if !self.totals.are_awaited() && self.recovered.is_none() {
            core.metrics().usage_gap.set(pool.last_gap_at().ceil_seconds());
        }
    }

    /// Whether a region that is leaving has reported all its usage to the log, or reported it as missing, and
    /// no more can come.
    pub(crate) async fn has_reported_all(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        usage: &UsageReports,
        now: Micros,
    ) -> bool {
        let (core, store) = (region.core(), region.session_store());
        let is_known =
            |(me, _)| region.pool().cluster().knows_dataset(me) && !region.pool().awaits_recount(me);
        let is_quiet = region.joined().is_some_and(is_known)
            && core.replicas().has_enforced_version(core.active().version, region.session())
            && !(core.has_backlog() || core.first_window_in_debt().is_some() || usage.holds_windows_open)
            && core.gaps().unlogged().is_none()
            && usage.copies.of_lost_dataset(1).is_none()
            && store
                .unreported(1, Listing::Oldest)
                .await
                .is_ok_and(|of| of.counts.is_empty() && !of.is_partial);
        self.quiet_since = self.quiet_since.or(Some(now)).filter(|_| is_quiet);
        self.quiet_since.is_some_and(|since| since + QUIET_FOR <= now)
    }

    /// Prepares the last reports of `usage`, for a daemon that serves no more callers.
    pub(crate) async fn finish(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        usage: &mut UsageReports,
    ) {
        let core = region.core();
        if !core.active().keeps_usage || core.link().is_pool_stale() {
            return;
        }
        if core.replicas().are_expected() && region.is_attached() {
            usage.are_replicas_gone =
                timeout(REPLICAS_GONE_WITHIN, self.replicas.are_gone()).await == Ok(true);
        }
        let mut ops = Vec::from_iter(self.next(region, usage, clock::now()).await);
        if region.session_store().unreported(0, Listing::Oldest).await.is_err() {
            ops.extend(self.last_report(region, usage).unwrap_or_default());
        }
        if !ops.is_empty() {
            let _ = region.raft().propose(ops, Instant::now() + PROPOSE_WITHIN).await;
        }
    }

    /// Builds a stopping daemon's last usage report from the totals that the store last answered, because the
    /// store is unreachable now.
    fn last_report(
        &self,
        region: &Region<impl Log, impl RegionStore>,
        usage: &mut UsageReports,
    ) -> Option<Vec<Op>> {
        let (me, epoch) = region.joined()?;
        let RecoveredTotals { dataset_id, mut counts, .. } =
            self.totals.of_present_dataset(region, &self.replicas)?;
        if counts.is_empty() {
            return None;
        }
        counts.truncate(COUNTS_MAX);
        keep_within_budget(&mut counts);
        usage.seq += 1;
        let (seq, periods) = (usage.seq, by_period(&region.pool(), &counts));
        let report = UsageReport { region: me, epoch, seq, periods, complete_until: Micros::ZERO };
        usage.copies.follow(dataset_id, (epoch, seq), counts.iter().map(|count| (count.bucket, count.total)));
        Some(ops_with_report(
            region,
            Op::ReportUsage(Box::new(report), UsageReportOrigin::LostDataset(dataset_id)),
            (dataset_id, &counts),
            None,
        ))
    }
}
