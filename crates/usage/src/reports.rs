//! Reports the region's usage, for billing, to the Raft log. The store keeps a usage *count* for each bucket,
//! and a report carries the totals of those that have changed. One report is in flight at a time.
//!
//! While reports lag, unreported counts are saved on disk as *copies*. A *dataset* is the store's data since
//! it was last empty, a *gap* is a time for which usage may be missing, and a window is *final* once no more
//! usage can come for it.
//!
//! The store is called in the background, so that no lease waits for it. There is one such call at a time,
//! so each reads later totals than the one before.

mod copies;
mod ended;
mod erasure;
mod estimates;
mod gaps;
mod last_totals;
mod of_replicas;
mod pace;
mod recount;

pub(super) use self::gaps::GapReports;
pub use self::last_totals::ANSWERED_WITHIN;
pub use self::of_replicas::ReplicaUsage;

use self::copies::UnreportedCopies;
use self::ended::{EndedWindowsPass, FinalWindowKeyCleanup};
use self::erasure::Eraser;
use self::pace::{COUNTS_MAX, REPORT_GAP, ReportPace};
use self::recount::Recount;
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_pool::{
    AdvanceReport, Counted, LEVEL_OPEN_ESTIMATES, LEVEL_ROOM_FOR_CUSTOMERS, LEVEL_USAGE_RECONCILIATION, Op,
    Pool, RegionId, USAGE_ROWS_MAX, Usage, UsageCount, UsageReport, UsageReportOrigin,
};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::{OnStoreFailure, Policy};
use quorate_quota::usage::{AdvanceLabel, UsageLabel, UsagePeriod};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{LastOccurrence, PROPOSE_WITHIN, RETRY_INTERVAL, ROUND_GAP};
use quorate_store::{
    CountStatus, Listing, RegionStore, Session, StopNote, StoreError, StoredCount, Unreported,
};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The longest that a usage report waits until it is recorded in the on-disk copies of unreported counts.
/// After a crash, those copies are usable only if they know of every report that was sent.
const DISK_WAIT_MAX: Micros = Micros::millis(250);
/// The copies of unreported usage counts may take half as much memory as the pool's ledgers, and at least
/// this many bytes.
const COPY_BYTES_MIN: usize = 32 << 20;
/// The time between reading two pages of unreported usage counts to copy them to disk, if the store cannot
/// mark them as copied.
const PAGE_GAP: Micros = Micros::millis(100);
/// How long after a window's end its usage may still come, given requests in flight and the error of cluster
/// time.
const USAGE_DELAY_MAX: Micros = Micros::seconds(10);
/// The longest that a caller's request is in flight.
const REQUEST_MAX: Micros = Micros::seconds(2);
/// For this long after an outage of the store, the region's daemons may still charge what they admitted
/// during it.
const DEFERRED_WITHIN: Micros = Micros::seconds(60);
/// After even the shortest outage of the store, daemons may take this long to charge what they admitted
/// meanwhile, and to charge any use beyond a quota to prepaid credit.
const CREDIT_CHARGED_WITHIN: Micros = Micros::seconds(5);

/// The least time that a stopping daemon has for its last reports.
const LAST_REPORTS_MIN: Duration = Duration::from_secs(2);

/// Identifies a usage report: the region's epoch, and the report's sequence number in it.
type ReportId = (u64, u64);

/// Moves the counts of usage from the region's store to the log.
#[derive(Debug, Default)]
pub struct UsageReports {
    /// The sequence number of the last report.
    seq: u64,
    pace: ReportPace,
    /// The call to the store that is under way.
    call: JoinSet<Result<StoreCallResult, StoreError>>,
    /// The result of the last call to the store, until the next step handles it.
    call_result: Option<StoreCallResult>,
    /// A report that is built, and waits for the disk before it is proposed.
    unsent: Option<UnsentReport>,
    /// When the store last answered a read of counts.
    store_answered: LastOccurrence,
    /// When the store first answered after its last outage.
    store_resumed: LastOccurrence,
    /// When requests may last have been admitted without the store.
    last_outage: LastOccurrence,
    /// The store's [generation](RegionStore::generation) at the last check. A change shows that the store was
    /// away.
    generation: Option<u64>,
    /// The last report, until the pool has applied it.
    sent: Option<SentUsage>,
    /// Since when reports have been sent without the pool confirming any.
    unconfirmed_since: Option<Micros>,
    copies: UnreportedCopies,
    /// When to copy unreported counts to the disk next, and which page of them.
    copy_next: (Micros, usize),
    ended: FinalWindowKeyCleanup,
    eraser: Eraser,
    bookings: estimates::EstimateBookings,
    /// The cluster time up to which callers' reports of actual costs have all been read, for the report that
    /// is being made: see [`quorate_pool::EstimateReport::heard_until`].
    heard_until: Option<Micros>,
    recount: Recount,
    /// Tells the next daemon whether this one has reported all usage.
    pub stop_note: Arc<StopNote>,
    /// Usage of past windows may still come, so no window's usage may be declared final yet.
    holds_windows_open: bool,
    /// No replica can charge the store before the next daemon.
    are_replicas_gone: bool,
    /// The buckets, each with its policy's id, that were also used before a data loss, and so should be
    /// checked against their usage.
    settled_after_loss: Vec<(u32, BucketId)>,
    /// How much usage the pool's table had dropped ([`Usage::dropped`]) at the last check.
    dropped_seen: Option<u64>,
}

/// A report that has been made, and that the pool has yet to apply.
#[derive(Debug)]
struct SentUsage {
    id: ReportId,
    dataset: ReportedDataset,
    counts: Vec<StoredCount>,
    read_at: Micros,
    sent_at: Micros,
}

/// A usage report that is held back until change number `change` of the copies of unreported counts is on
/// disk, but no longer than `until`.
#[derive(Debug)]
struct UnsentReport {
    report: Vec<Op>,
    change: u64,
    until: Micros,
}

/// Where the counts in a usage report come from: the store's current data, or data that it has lost.
#[derive(Clone, Copy, Debug)]
enum ReportedDataset {
    /// The store's current data. With `gap`, the report also announces the region's losses of usage up to
    /// that number.
    Store { dataset_id: u64, gap: Option<u64> },
    /// Data with this id that the store has lost. The counts come from this daemon's copy.
    LostDataset(u64),
}

/// The result of a call to the store.
#[derive(Debug)]
enum StoreCallResult {
    /// The store has read counts for a report of this epoch, at this cluster time.
    Read { read: UsageReading, epoch: u64, cluster_time: Micros },
    /// The store has read counts to copy to disk, after the report `last_read`. Unless it `has_marked` them
    /// as copied, it lists them again.
    Copied { read: UsageReading, last_read: ReportId, has_marked: bool },
    /// The store has marked a report's counts as reported.
    Confirmed,
    /// The store has deleted a page of the keys of windows whose usage is final.
    Dropped(EndedWindowsPass),
}

/// Unreported counts that were read from the store in this `session`, `at` this time.
#[derive(Debug)]
struct UsageReading {
    session: Session,
    at: Micros,
    found: Unreported,
}

impl UsageReports {
    /// Saves in this folder the usage counts that the log cannot take yet.
    pub fn use_data_dir(&mut self, data_dir: &Path) {
        self.copies = UnreportedCopies::open(data_dir);
    }

    /// Reports the remaining usage as the daemon stops. If the log then has all of it, that is noted for the
    /// next daemon.
    pub(super) async fn finish(&mut self, region: &Region<impl Log, impl RegionStore>, within: Duration) {
        let reported = match region.session() {
            Some(_) => timeout(within.max(LAST_REPORTS_MIN), self.report_rest(region)).await.ok().flatten(),
            None => self.stop_note.reported_epoch(),
        };
        if let Some(epoch) = reported {
            self.stop_note.set_reported_epoch(epoch);
        }
    }

    /// Reports until no usage is left. Returns the epoch if the log then has all usage, and nobody can charge
    /// the store before the next daemon.
    async fn report_rest(&mut self, region: &Region<impl Log, impl RegionStore>) -> Option<u64> {
        let core = region.core();
        let (me, epoch) = region.joined().filter(|_| is_counting(core) && !core.link().is_pool_stale())?;
        let mut is_last = false;
        loop {
            self.await_store_call().await;
            // Check the backlog before the store, since its charges may reach the store in between.
            let is_alone = !core.has_backlog() && (self.are_replicas_gone || !core.replicas().are_expected());
            let found = region.session_store().unreported(1, Listing::Oldest).await.ok()?;
            let (is_alone, is_empty) = (is_alone && !found.is_partial, found.counts.is_empty());
            let has_gap_or_lost_counts =
                core.gaps().unlogged().is_some() || self.copies.of_lost_dataset(1).is_some();
            let is_complete = is_empty && !has_gap_or_lost_counts && !region.pool().awaits_recount(me);
            if is_complete || is_last && !is_alone {
                return (is_complete && is_alone).then_some(epoch);
            }
            self.pace.hurry();
            match self.next(region, clock::now()).await {
                Some(report) => {
                    is_last = !self.pace.has_more();
                    region.raft().propose(report, Instant::now() + PROPOSE_WITHIN).await.ok()?;
                }
                None if self.call.is_empty() => sleep(ROUND_GAP.to_duration()).await,
                None => {}
            }
        }
    }

    /// Waits for the call to the store that is under way. `None` at once if there is none.
    pub async fn await_store_call(&mut self) -> Option<()> {
        let call_result = self.call.join_next().await?.ok()?;
        self.keep_result(call_result);
        Some(())
    }

    fn keep_result(&mut self, call_result: Result<StoreCallResult, StoreError>) {
        self.call_result = call_result
            .inspect_err(|error| quorate_logging::debug!(%error, "a call for usage has failed"))
            .ok();
    }

    /// When the next step is due, if no event prompts it sooner.
    #[must_use]
    pub fn next_at(&self, now: Micros) -> Micros {
        // No event signals that the disk has been written, or that the local pool has applied a report, so
        // poll.
        let expects = |sent: &SentUsage| self.pace.has_more() && now < sent.sent_at + REPORT_GAP;
        if self.unsent.is_some() || self.sent.as_ref().is_some_and(expects) {
            return now;
        }
        let report = self.pace.has_more().then(|| self.pace.due());
        let times = [report, Some(self.copy_next.0), self.ended.next_at()].into_iter().flatten();
        times.filter(|at| *at > now).min().unwrap_or(Micros::MAX)
    }

    /// Gives the limiter the pool's usage, begins the next call to the store, and returns a usage report if
    /// one is ready.
    pub(super) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Vec<Op>> {
        let (core, me) = (region.core(), region.id()?);
        let dataset_id = region.session().map(|session| session.dataset_id);
        let (last, epoch, is_counted) = {
            let pool = region.pool();
            core.pool().set_usage(pool.usage(), dataset_id.map(|dataset_id| (me, dataset_id)));
            self.publish_metrics(region, pool.usage());
            core.estimates().set_held(pool.cluster().feature_level() >= LEVEL_OPEN_ESTIMATES);
            self.bookings.follow(core, &pool, me, region.epoch().is_some());
            let is_counted = is_counting(core) || pool.usage().revision() > 0 || pool.awaits_recount(me);
            let is_counted = is_counted || pool.erasures().awaits(me);
            let epoch = region.epoch().filter(|_| pool.cluster().knows_dataset(me));
            (pool.usage().last_report(me), epoch, is_counted)
        };
        if !is_counted {
            // Without an epoch the policies may not be known yet.
            epoch.inspect(|_| core.gaps().set_logged(core.gaps().found()));
            return None;
        }
        let session = region.session()?;
        self.note_outage(region, session, now);
        if let Some((dataset_id, counts)) = region.store().salvaged() {
            self.copies.add_lost(dataset_id, &counts);
        }
        self.erase(region, me, session, now);
        // A loop that leases keep busy never gets to wait for the call.
        if let Some(Ok(call_result)) = self.call.try_join_next() {
            self.keep_result(call_result);
        }
        let read =
            self.call_result.take().and_then(|call_result| self.handle_call_result(region, call_result, now));
        if epoch.is_some() {
            self.copies.review(last, session);
        }
        if let Some((read, read_in, cluster_time)) = read.filter(|read| Some(read.1) == epoch) {
            self.report_read(region, (me, read_in), read, cluster_time, now);
        }
        if self.call.is_empty()
            && let Some(sent) = self.sent.take_if(|sent| sent.id == last)
        {
            self.confirm(region, sent, now);
        }
        let is_awaited =
            self.sent.as_ref().is_some_and(|sent| now < sent.sent_at + Micros::from_duration(PROPOSE_WITHIN));
        if let Some(epoch) = epoch.filter(|_| self.call.is_empty() && !is_awaited && self.pace.due() <= now) {
            self.begin_report(region, (me, epoch), session, now).await;
        }
        let is_unconfirmed = self.unconfirmed_since.is_some_and(|since| now >= since + REPORT_GAP);
        if self.call.is_empty() && (epoch.is_none() || is_unconfirmed || self.pace.is_behind(now)) {
            // An earlier daemon's reports may still be on their way, until this one has joined.
            let last_read = epoch.map_or((region.pool().epoch(me).0, u64::MAX), |epoch| (epoch, self.seq));
            self.copy(region, session, last_read, now);
        }
        if self.call.is_empty() && epoch.is_some() {
            self.drop_ended(region, (me, session.dataset_id), now);
        }
        self.ready_report(now)
    }

    /// Handles the result of a call to the store. If it read counts for a report, returns them with their
    /// epoch and cluster time.
    fn handle_call_result(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        call_result: StoreCallResult,
        now: Micros,
    ) -> Option<(UsageReading, u64, Micros)> {
        match call_result {
            StoreCallResult::Read { read, epoch, cluster_time } => return Some((read, epoch, cluster_time)),
            StoreCallResult::Copied { read: UsageReading { session, at, found }, last_read, has_marked } => {
                self.copies.add(session, last_read, &found.counts, has_marked || self.has_room(region));
                self.copy_next = match (found.backlog.is_positive(), has_marked) {
                    (false, _) => (at + RETRY_INTERVAL, 0),
                    (true, true) => (at - found.backlog + REPORT_GAP, 0),
                    (true, false) => (at + PAGE_GAP, self.copy_next.1 + 1),
                };
            }
            StoreCallResult::Dropped(pass) => self.ended.advance(pass, now),
            StoreCallResult::Confirmed => {}
        }
        None
    }

    /// Makes the next report, or has the store read its counts.
    async fn begin_report(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (me, epoch): (RegionId, u64),
        session: Session,
        now: Micros,
    ) {
        let (max, awaits_recount) = (self.pace.begin(now), region.pool().awaits_recount(me));
        if awaits_recount {
            self.seq += 1;
            if let Some((op, counts)) = self.recount.next(region, self.seq).await {
                self.hold_until_on_disk(region, (op, &counts), session, now);
            }
        } else if let Some(erased) = self.eraser.take_done(session) {
            self.confirm_erasures(region, (me, epoch), session, erased, now);
        } else if let Some((dataset_id, mut counts)) = self.copies.of_lost_dataset(max) {
            self.pace.fit(&mut counts, REPORT_GAP, now);
            self.report(
                region,
                (me, epoch),
                session,
                (ReportedDataset::LostDataset(dataset_id), counts, now),
                Micros::ZERO,
                now,
            );
        } else {
            let (store, cluster_time) =
                (region.session_store(), region.core().time().now().unwrap_or_default());
            self.call.spawn(async move {
                let found = store.unreported(max, Listing::Oldest).await?;
                Ok(StoreCallResult::Read {
                    read: UsageReading { session, at: now, found },
                    epoch,
                    cluster_time,
                })
            });
        }
    }

    /// Makes a report of the counts that the store returned at this `cluster_time`, unless it would tell the
    /// pool nothing new.
    fn report_read(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (me, epoch): (RegionId, u64),
        UsageReading { session, at, found: Unreported { mut counts, backlog, is_partial } }: UsageReading,
        cluster_time: Micros,
        now: Micros,
    ) {
        let (core, dataset_id) = (region.core(), session.dataset_id);
        core.metrics().usage_backlog.set(backlog.ceil_seconds());
        let is_whole = self.pace.fit(&mut counts, backlog, at) && !is_partial && !self.holds_windows_open;
        if !is_partial {
            self.note_answer(now);
        }
        // The cluster time up to which the report has all usage of the selected policies.
        let spent_until = |is_selected: fn(&Policy) -> bool| {
            (is_whole && !self.awaits_outage_charges(core, is_selected, now))
                .then_some(cluster_time - backlog)
        };
        let complete_until = spent_until(|_| true)
            .map_or(Micros::ZERO, |until| until - core.receipt_limits().lifetime - USAGE_DELAY_MAX)
            .min(core.first_window_in_debt().map_or(Micros::MAX, |end| end - Micros(1)));
        let counted = spent_until(Policy::is_prepaid).filter(|_| !self.awaits_credit_charges(core, now));
        let counted = counted.filter(|until| region.pool().expiry_awaits_report(me, *until));
        let heard = spent_until(|_| true)
            .filter(|_| !self.store_resumed.is_within(estimates::ESTIMATE_GRACE_AFTER_OUTAGE, now));
        let heard = heard
            .map(|until| until - REQUEST_MAX)
            .filter(|until| region.pool().has_estimate_due_to_lapse(me, *until));
        if !self.pace.has_more() && !is_partial {
            self.copies.keep_only(dataset_id, &counts);
        }
        let gap = core.gaps().unlogged();
        self.heard_until = heard;
        let is_awaited = counted.or(heard).is_some() || region.pool().awaits_report(me, complete_until);
        if !counts.is_empty() || gap.is_some() || is_awaited {
            self.report(
                region,
                (me, epoch),
                session,
                (ReportedDataset::Store { dataset_id, gap }, counts, at),
                complete_until,
                now,
            );
            let counted =
                counted.map(|until| Op::Counted(Counted { region: me, epoch, seq: self.seq, until }));
            self.unsent.iter_mut().zip(counted).for_each(|(unsent, counted)| unsent.report.push(counted));
        }
    }

    /// Prepares a report of these `counts`. With it, the log has all of the region's usage up to the cluster
    /// time `until`.
    fn report(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (me, epoch): (RegionId, u64),
        session: Session,
        (dataset, counts, read_at): (ReportedDataset, Vec<StoredCount>, Micros),
        until: Micros,
        now: Micros,
    ) {
        self.seq += 1;
        let (seq, periods) = (self.seq, by_period(&region.pool(), &counts));
        let report = Box::new(UsageReport { region: me, epoch, seq, periods, complete_until: until });
        self.unconfirmed_since.get_or_insert(now);
        let source = match dataset {
            ReportedDataset::Store { gap: None, .. } => UsageReportOrigin::Store,
            ReportedDataset::Store { gap: Some(_), .. } => UsageReportOrigin::StoreWithGap,
            ReportedDataset::LostDataset(dataset_id) => UsageReportOrigin::LostDataset(dataset_id),
        };
        self.hold_until_on_disk(region, (Op::ReportUsage(report, source), &counts), session, now);
        self.sent = Some(SentUsage { id: (epoch, seq), dataset, counts, read_at, sent_at: now });
    }

    /// Records a `report` of these `counts` in the on-disk copies of unreported counts, and holds the report
    /// back until that is written.
    fn hold_until_on_disk(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (report, counts): (Op, &[StoredCount]),
        session: Session,
        now: Micros,
    ) {
        let former = if let Op::ReportUsage(_, UsageReportOrigin::LostDataset(dataset_id)) = report {
            Some(dataset_id)
        } else {
            None
        };
        if let Some(usage_report) = usage_in(&report) {
            let of_store = counts.iter().filter(|count| former.is_none() && !count.label.is_empty());
            let totals = of_store.map(|count| (count.bucket, count.total));
            self.copies.follow(session.dataset_id, (usage_report.epoch, usage_report.seq), totals);
        }
        let report = ops_with_report(
            region,
            report,
            (former.unwrap_or(session.dataset_id), counts),
            self.heard_until.take(),
        );
        self.unsent =
            Some(UnsentReport { report, change: self.copies.changes().0, until: now + DISK_WAIT_MAX });
    }

    fn ready_report(&mut self, now: Micros) -> Option<Vec<Op>> {
        let written = self.copies.changes().1;
        Some(self.unsent.take_if(|unsent| unsent.change <= written || unsent.until <= now)?.report)
    }

    /// Takes the buckets, each with its policy's id, whose balance may be wrong because a charge from before
    /// a data loss was settled after it.
    pub(super) fn take_settled_after_loss(&mut self) -> Vec<(u32, BucketId)> {
        std::mem::take(&mut self.settled_after_loss)
    }

    /// Handles a report that the pool has applied: drops the copies of its counts, and marks them in the
    /// store.
    fn confirm(&mut self, region: &Region<impl Log, impl RegionStore>, sent: SentUsage, now: Micros) {
        self.unconfirmed_since = None;
        self.pace.confirm(now - sent.sent_at);
        let (ReportedDataset::Store { dataset_id, .. } | ReportedDataset::LostDataset(dataset_id)) =
            sent.dataset;
        self.copies.confirm(dataset_id, &sent.counts);
        if let ReportedDataset::Store { gap, .. } = sent.dataset {
            region.core().gaps().set_logged(gap.unwrap_or(0));
            self.settled_after_loss = used_before_loss(region, &sent.counts);
            let (store, age) = (region.session_store(), age_of(sent.read_at));
            let obsolete = self.bookings.take_obsolete(&region.pool(), &sent.counts);
            // If this fails, the counts are reported again.
            self.call.spawn(async move {
                let mark = CountStatus::Reported { ago: age() };
                store.mark_counts(sent.counts, mark).await?;
                if !obsolete.is_empty() {
                    store.mark_counts(obsolete, CountStatus::Obsolete).await?;
                }
                Ok(StoreCallResult::Confirmed)
            });
        }
    }

    /// Reads the next unreported counts from the store in the background, to copy them to disk. `last_read`
    /// is the latest report so far.
    fn copy(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        session: Session,
        last_read: ReportId,
        now: Micros,
    ) {
        if now < self.copy_next.0 {
            return;
        }
        self.copy_next.0 = now + RETRY_INTERVAL;
        let marks = self.has_room(region);
        let (store, page) = (region.session_store(), if marks { 0 } else { self.copy_next.1 });
        let age = age_of(now);
        self.call.spawn(async move {
            let found = store.unreported(COUNTS_MAX, Listing::Uncopied { page }).await?;
            let mark = CountStatus::Copied { ago: age() };
            // The last page is cheaper to read again.
            let has_marked = marks
                && found.backlog.is_positive()
                && store.mark_counts(found.counts.clone(), mark).await.is_ok();
            Ok(StoreCallResult::Copied {
                read: UsageReading { session, at: now, found },
                last_read,
                has_marked,
            })
        });
    }

    /// Whether the copies of unreported counts may take more memory.
    fn has_room(&self, region: &Region<impl Log, impl RegionStore>) -> bool {
        self.copies.bytes() < (region.core().ledger_bytes_max() / 2).max(COPY_BYTES_MIN)
    }

    /// Has the store delete the next keys of windows whose usage is final.
    fn drop_ended(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        source: (RegionId, u64),
        now: Micros,
    ) {
        let is_short = region.core().new_buckets().is_half_full();
        let step = {
            let pool = region.pool();
            // After a restore from a backup, keep the counts until they have been reported again: they have
            // what the restored pool lacks.
            let is_whole = !pool.awaits_recount(source.0);
            is_whole.then(|| self.ended.step(pool.usage(), source, is_short, now)).flatten()
        };
        let Some((counts, mark, pass)) = step else { return };
        let store = region.session_store();
        self.call.spawn(async move {
            store.mark_counts(counts, mark).await.map(|()| StoreCallResult::Dropped(pass))
        });
    }

    fn note_answer(&mut self, now: Micros) {
        if !self.store_answered.is_within(USAGE_DELAY_MAX, now) {
            self.store_resumed.set(now);
        }
        self.store_answered.set(now);
    }

    fn note_outage(&mut self, region: &Region<impl Log, impl RegionStore>, session: Session, now: Micros) {
        let generation = region.store().generation();
        let is_back = self.generation.replace(generation).map_or(session.kept, |last| last != generation);
        if is_back || !region.is_attached() || self.holds_windows_open || region.core().has_backlog() {
            self.last_outage.set(now);
        }
    }

    /// Whether prepaid credit may yet be charged for requests that were admitted while the store was
    /// unreachable. It may be charged directly, or for what they used beyond their quota.
    fn awaits_credit_charges(&self, core: &Core, now: Micros) -> bool {
        let within =
            if core.first_window_in_debt().is_some() { DEFERRED_WITHIN } else { CREDIT_CHARGED_WITHIN };
        let may_pass = |policy: &Policy| {
            policy.on_store_failure == OnStoreFailure::AllowAndCount
                && (policy.is_prepaid() || policy.then.is_some())
        };
        self.last_outage.is_within(within, now) && core.active().policies().any(|of| may_pass(&of.policy))
    }

    /// Whether usage that was admitted during an outage may still be on its way to the store, for any policy
    /// that `is_selected`.
    fn awaits_outage_charges(&self, core: &Core, is_selected: fn(&Policy) -> bool, now: Micros) -> bool {
        let defers = |policy: &Policy| policy.on_store_failure == OnStoreFailure::AllowAndCount;
        self.store_resumed.is_within(DEFERRED_WITHIN, now)
            && core.active().policies().any(|of| defers(&of.policy) && is_selected(&of.policy))
    }

    /// Updates the metrics of the pool's table of usage, and logs usage that it has dropped.
    fn publish_metrics(&mut self, region: &Region<impl Log, impl RegionStore>, usage: &Usage) {
        let metrics = region.core().metrics();
        metrics.usage_rows.set(i64::try_from(usage.size()).unwrap_or(i64::MAX));
        let dropped = usage.dropped().saturating_sub(self.dropped_seen.unwrap_or(u64::MAX));
        // Before the join the log is only replayed, so what it drops has been counted already.
        self.dropped_seen = region.epoch().map(|_| usage.dropped());
        if dropped > 0 {
            metrics.usage_dropped.inc_by(dropped);
            quorate_logging::error!(
                dropped,
                "usage is lost: its table is full, or a count came after its window was final"
            );
        }
    }
}

/// Returns a function that tells a spawned task how long ago this `time` was. Such a task must not read
/// [`clock`]: the simulation does not run it on the daemon's machine.
fn age_of(time: Micros) -> impl Fn() -> Micros {
    let (age, since) = (clock::now() - time, Instant::now());
    move || age + Micros::from_duration(since.elapsed())
}

/// Whether the stores keep any counts to report: of usage, of what prepaid credit has paid in a quota's
/// place, or of estimated costs that are not settled yet.
fn is_counting(core: &Core) -> bool {
    let active = core.active();
    active.holds_estimates
}

fn usage_in(report: &Op) -> Option<&UsageReport> {
    match report {
        Op::ReportUsage(usage_report, _) => Some(usage_report),
        _ => None,
    }
}

/// The operations to propose for a `report` of these `counts` from the dataset `dataset_id`: those that it
/// depends on, and then the report.
fn ops_with_report(
    region: &Region<impl Log, impl RegionStore>,
    report: Op,
    (dataset_id, counts): (u64, &[StoredCount]),
    heard_until: Option<Micros>,
) -> Vec<Op> {
    let advances =
        usage_in(&report).and_then(|usage_report| advances(region, usage_report, dataset_id, counts));
    let held = usage_in(&report).filter(|_| region.core().estimates().are_held());
    let estimates =
        held.and_then(|usage_report| estimates::report(usage_report, dataset_id, counts, heard_until));
    let estimates = estimates.map(|estimates| Op::ReportEstimates(Box::new(estimates)));
    estimates.into_iter().chain(advances).chain(row_limit(region)).chain([report]).collect()
}

/// The operation that sets the cap on usage rows to the region's setting, if that is not the default.
fn row_limit(region: &Region<impl Log, impl RegionStore>) -> Option<Op> {
    let rows = region.core().usage_rows_max();
    (usize::try_from(rows) != Ok(USAGE_ROWS_MAX) && can_limit_rows(region)).then_some(Op::LimitUsage(rows))
}

/// The operation that reports what credit has paid in a quota's place, from the `counts` of a usage report.
fn advances(
    region: &Region<impl Log, impl RegionStore>,
    &UsageReport { region: me, epoch, seq, .. }: &UsageReport,
    dataset_id: u64,
    counts: &[StoredCount],
) -> Option<Op> {
    let counts =
        Vec::from_iter(counts.iter().filter_map(|of| Some((AdvanceLabel::decode(&of.label)?, of.total))));
    let is_due = !counts.is_empty() && region.pool().cluster().feature_level() >= LEVEL_USAGE_RECONCILIATION;
    is_due.then(|| Op::ReportAdvances(Box::new(AdvanceReport { region: me, epoch, seq, dataset_id, counts })))
}

/// The buckets among `counts` that were also used before the store lost its data, each with its policy's id.
/// Empty once charges from before the loss can no longer be settled.
fn used_before_loss(
    region: &Region<impl Log, impl RegionStore>,
    counts: &[StoredCount],
) -> Vec<(u32, BucketId)> {
    let lifetime = region.core().receipt_limits().lifetime + USAGE_DELAY_MAX;
    if region.store().emptied_at().is_none_or(|at| at + lifetime < clock::now()) {
        return Vec::new();
    }
    let (pool, dataset_id) = (region.pool(), region.session().map(|session| session.dataset_id));
    let is_former =
        |((of, id), _): &((RegionId, u64), i64)| Some(*of) == region.id() && Some(*id) != dataset_id;
    let (statements, rows) = (pool.statements(), counts.iter().filter_map(|of| pool.usage().row(of.bucket)));
    let rows = rows.filter(|row| row.totals.iter().any(is_former));
    rows.filter_map(|row| statements.of(&row)).map(|found| (found.policy, found.bucket)).collect()
}

fn can_limit_rows(region: &Region<impl Log, impl RegionStore>) -> bool {
    region.pool().cluster().feature_level() >= LEVEL_ROOM_FOR_CUSTOMERS
}

/// Groups the `counts` by policy and window, as a report carries them.
fn by_period(pool: &Pool, counts: &[StoredCount]) -> Vec<(UsagePeriod, Vec<UsageCount>)> {
    let mut labelled: Vec<(UsageLabel, i64)> =
        counts.iter().filter_map(|count| Some((UsageLabel::decode(&count.label)?, count.total))).collect();
    labelled.sort_by(|(a, _), (b, _)| {
        (a.period.window, &a.period.policy).cmp(&(b.period.window, &b.period.policy))
    });
    let mut periods: Vec<(UsagePeriod, Vec<UsageCount>)> = Vec::new();
    for (label, total) in labelled {
        let (found, UsageLabel { period, bucket, values }) = (pool.missing_values(&label), label);
        let count = UsageCount { bucket, values: found.unwrap_or(values), total };
        match periods.last_mut().filter(|(last, _)| *last == period) {
            Some((_, counts)) => counts.push(count),
            None => periods.push((period, vec![count])),
        }
    }
    periods
}
