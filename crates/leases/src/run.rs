//! The lease loop's task: waits for an event, then plans, requests and installs leases, and runs its
//! background jobs (its *parts*). The *member* is the region's main daemon, and a *standby* runs this loop in
//! its place after a takeover.

use super::borrowed::Borrowed;
use super::clock_reports::ClockReports;
use super::debts::DebtPublisher;
use super::demand::BatchPlanner;
use super::drain::{self, Drain};
use super::expiries::ExpiryReadings;
use super::give_back::AutomaticGiveBack;
use super::handover::{LastRenewals, LeaseResumption};
use super::install::{self, Installer};
use super::leader::LeaderDuties;
use super::liveness::LivenessRenewals;
use super::losses::{self, ShareChangeTimes};
use super::memory::LedgerMemory;
use super::offer::StandbyOffer;
use super::overuse::OveruseSearch;
use super::pauses::PauseExchange;
use super::policies::PolicyActivation;
use super::request::{FinishedProposal, ProposalBatch, Proposals};
use super::resets::Resets;
use super::session::{self, Joining};
use super::slowed::SlowedBuckets;
use super::sweep::Sweep;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_limiter::{Core, alone};
use quorate_pool::{Gaps, Op, RegionId};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::lease_times::LIVENESS_DEFAULT;
use quorate_quota::policy::RegionName;
use quorate_raft::{Log, PoolChanges};
use quorate_region::pace::{LastOccurrence, RETRY_INTERVAL, ROUND_GAP, STORE_BATCH_MAX};
use quorate_region::{Region, Takeover};
use quorate_store::link::REPLICA_GATE_LIFETIME_MAX;
use quorate_store::{RegionStore, Session};
use quorate_telemetry::metrics::InvariantCheck;
use quorate_usage::{Accounting, ReplicaUsage};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// For this long after the cluster's founding a partition is ignored, because the first election looks like
/// one.
const FOUNDING_GRACE: Micros = Micros::seconds(2);

/// The log message of a region whose lease requests begin to be answered late.
pub const LATE_LEASE_LOG_MESSAGE: &str =
    "a lease request is late, so policies with `on_partition: local`, if any, are decided alone";

/// The lease loop's condition, for readiness and health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoopProgress {
    /// The policy version in use, or 0 until the cluster is founded and its policies are read.
    pub policies: u64,
    /// The number under which the region leases (its epoch), once it has joined under the current store
    /// session.
    pub epoch: Option<u64>,
    /// The region has joined for the first time, and has yet to tell the store that unused buckets are full.
    pub is_filling: bool,
    /// The memory for leases is full, so further buckets get no lease.
    pub lacks_memory: bool,
    /// The log answers too late, so `on_partition: local` applies.
    pub is_slow: bool,
    /// Whether a standby may take over and go on with the region's Redis data. `None` until the member has
    /// caught up with the log.
    pub has_standby: Option<bool>,
    /// On a standby: until when it may let replicas spend, on its monotonic clock. The member can start using
    /// new Redis data only after that.
    pub replicas_may_spend_until: Option<Micros>,
}

/// The lease loop of one region. It owns the background jobs, and hands each what it needs of the others.
pub struct LeaseLoop<L, S> {
    region: Region<L, S>,
    borrowed: Borrowed,
    proposals: Proposals,
    expiries: ExpiryReadings,
    installer: Installer,
    joining: Joining,
    offer: StandbyOffer,
    /// This daemon, or an earlier one of the region, may already have used a store, and so spent from the
    /// reserves.
    had_session: bool,
    liveness: LivenessRenewals,
    policies: PolicyActivation,
    sweep: Sweep,
    slowed: SlowedBuckets,
    overuse: OveruseSearch,
    memory: LedgerMemory,
    resets: Resets,
    clock_reports: ClockReports,
    resumption: LeaseResumption,
    leader: LeaderDuties,
    give_back: AutomaticGiveBack,
    /// When the region last had no policies, because the cluster was not founded or had not added it.
    last_without_policies: LastOccurrence,
    last_losses_check: LastOccurrence,
    moves: ShareChangeTimes,
    debts: DebtPublisher,
    /// The windows whose spending the region does not know after a data loss, as the pool recorded them at
    /// the last check.
    gaps: Option<Gaps>,
    /// When the loop last settled with the pool the buckets that the region had decided without it, as in a
    /// partition.
    last_hand_back: LastOccurrence,
    accounting: Accounting,
    pauses: PauseExchange,
    progress: watch::Sender<LoopProgress>,
    drain_within: Duration,
}

impl<L: Log, S: RegionStore> LeaseLoop<L, S> {
    /// A loop that does nothing until [`Self::run`]. `rtt_max` is the longest round trip between regions, by
    /// which the loop judges whether the log is slow.
    #[must_use]
    pub fn new(
        raft: L,
        store: S,
        core: Arc<Core>,
        region: RegionName,
        unmatched_allowed: bool,
        rtt_max: Duration,
    ) -> Self {
        Self {
            had_session: session::may_have_had_session(&raft),
            region: Region::new(raft, store, core, region),
            borrowed: Borrowed::default(),
            proposals: Proposals::new(Micros::from_duration(rtt_max)),
            expiries: ExpiryReadings::default(),
            installer: Installer::default(),
            joining: Joining::default(),
            offer: StandbyOffer::default(),
            liveness: LivenessRenewals::new(LIVENESS_DEFAULT),
            policies: PolicyActivation::new(unmatched_allowed),
            sweep: Sweep::default(),
            slowed: SlowedBuckets::default(),
            overuse: OveruseSearch::default(),
            memory: LedgerMemory::default(),
            resets: Resets::default(),
            clock_reports: ClockReports::default(),
            resumption: LeaseResumption::default(),
            leader: LeaderDuties::default(),
            give_back: AutomaticGiveBack::default(),
            last_without_policies: LastOccurrence::default(),
            last_losses_check: LastOccurrence::default(),
            moves: ShareChangeTimes::default(),
            debts: DebtPublisher::default(),
            gaps: None,
            last_hand_back: LastOccurrence::default(),
            accounting: Accounting::default(),
            pauses: PauseExchange::default(),
            progress: watch::Sender::default(),
            drain_within: drain::TIME_LIMIT_DEFAULT,
        }
    }

    /// Limits the time spent returning leases at shutdown.
    #[must_use]
    pub fn draining_within(self, drain_within: Duration) -> Self {
        Self { drain_within, ..self }
    }

    /// Sets how far one renewal extends the common deadline of the region's leases.
    #[must_use]
    pub fn live_for(self, length: Duration) -> Self {
        Self { liveness: LivenessRenewals::new(Micros::from_duration(length)), ..self }
    }

    /// Keeps usage that the log cannot take yet in this folder.
    #[must_use]
    pub fn with_data_dir(mut self, data_dir: &Path) -> Self {
        self.accounting.reports.use_data_dir(data_dir);
        self
    }

    /// The handle through which the task that serves the region's replicas tells the loop of their usage.
    #[must_use]
    pub fn replica_usage(&self) -> Arc<ReplicaUsage> {
        self.accounting.replica_usage()
    }

    /// Makes this the loop of a standby that replaces the member with Raft id `node`. The standby reports its
    /// wall clock under `own_id`. With `on_offer`, the takeover lasts only as long as the member's
    /// [offer](quorate_pool::OfferDataset) to go on with its data.
    #[must_use]
    pub fn standing_in_for(mut self, node: u64, own_id: RegionId, on_offer: bool) -> Self {
        self.region.take_over(Takeover::new(node, own_id, on_offer, clock::now()));
        self.had_session = true;
        self.publish_progress();
        self
    }

    /// Makes the loop assume a standby that the pool does not list, as in the simulation.
    #[must_use]
    pub fn presuming_standby(self, has_standby: bool) -> Self {
        Self { offer: StandbyOffer::presuming_standby(has_standby), ..self }
    }

    /// Sets the stop `note`, in which each daemon tells the next whether it has reported all usage.
    #[must_use]
    pub fn with_stop_note(mut self, note: Arc<quorate_store::StopNote>) -> Self {
        self.accounting.reports.stop_note = note;
        self
    }

    /// Subscribes to the loop's progress.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<LoopProgress> {
        self.progress.subscribe()
    }

    /// Runs until `stop` is set, then renews or returns the region's leases, and reports the rest of its
    /// usage. A standby's loop also ends with its takeover.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let (mut pool_changes, mut sessions) = (self.region.raft().changes(), self.region.store().session());
        self.on_applied(&PoolChanges { everything: true, policies: true, ..PoolChanges::default() });
        self.on_session(sessions.borrow_and_update().session());
        let (mut is_stopping, mut renewals) = (*stop.borrow(), None);
        loop {
            if is_stopping {
                let last_renewals = renewals.get_or_insert_with(|| {
                    let joined = self.joining.joined();
                    LastRenewals::begin(
                        &self.region,
                        &mut self.borrowed,
                        &mut self.liveness,
                        joined,
                        self.drain_within,
                    )
                });
                if last_renewals.are_over(&self.borrowed, &self.liveness) {
                    let drain =
                        Drain::new(&self.region, &mut self.borrowed, &self.resets, last_renewals.time_left());
                    drain.run(last_renewals.kept(), &mut self.proposals).await;
                    return self.accounting.finish(&self.region, || last_renewals.time_left()).await;
                }
            }
            if self.region.session().is_some() {
                session::remember_session(self.region.raft()).await;
                if self.policies.absent().read_note(self.region.store()).await {
                    self.read_policies();
                }
            }
            let pause = self.sleep_time();
            // Biased, so that simulations are reproducible. All parts run after every event anyway.
            tokio::select! {
                biased;
                _ = stop.changed(), if !is_stopping => {
                    is_stopping = true;
                    continue;
                }
                Ok(()) = sessions.changed() => self.on_session(sessions.borrow_and_update().session()),
                changes = pool_changes.next() => self.on_applied(&changes),
                () = self.region.core().demand().flagged() => {}
                Some(done) = self.proposals.next() => self.on_proposed(&done),
                Some(reading) = self.expiries.next() => reading.note(&mut self.borrowed),
                Some(()) = self.accounting.reports.await_store_call() => {}
                () = sleep(pause) => {}
            }
            // Under a flood the earlier branches win every time, so collect these results here.
            while let Some(done) = self.proposals.try_next() {
                self.on_proposed(&done);
            }
            while let Some(reading) = self.expiries.try_next() {
                reading.note(&mut self.borrowed);
            }
            let current = sessions.borrow().session();
            if let Some(why) = self.region.takeover_end(current) {
                quorate_logging::info!(why, "the standby is no longer in charge");
                return;
            }
            self.run_parts().await;
            self.watch_faults().await;
            if self.progress.borrow().is_filling {
                self.publish_progress();
            }
            // Leases from earlier rounds go in first, so that this round plans with their tokens.
            install::write_queued(&self.region, &mut self.borrowed).await;
            self.run_round().await;
        }
    }

    fn on_proposed(&mut self, done: &FinishedProposal) {
        // First update whether the log is reachable, so that requests which wake to a failure may be decided
        // without the pool.
        self.watch_contact(clock::now());
        done.report(self.region.core(), &mut self.borrowed);
    }

    /// How long the loop may sleep if no event wakes it.
    fn sleep_time(&self) -> Duration {
        let now = clock::now();
        let pauses_at = self.region.core().pauses().next_batch().unwrap_or(Micros::MAX);
        let report_at = self.accounting.reports.next_at(now);
        let at = self.sweep.next_at().min(report_at).min(self.slowed.next_at()).min(pauses_at);
        let at = at.clamp(now + ROUND_GAP, now + RETRY_INTERVAL);
        let at = self.proposals.contact().next_deadline(now).map_or(at, |deadline| deadline.min(at));
        (self.borrowed.next_work().map_or(at, |work| work.min(at)) - now).or_zero().to_duration()
    }

    /// Plans the due buckets and proposes their lease requests.
    async fn run_round(&mut self) {
        let (region, now, mut round) =
            (&self.region, clock::now(), ProposalBatch::new(self.memory.is_short()));
        let mut due = self.borrowed.take_due(region.core().demand(), now);
        self.expiries.start_readings(region, &mut self.borrowed, &mut due, now);
        if due.is_empty() {
            return;
        }
        for batch in due.chunks(STORE_BATCH_MAX) {
            // If the pool has newer policies, a plan would return burst that the store still needs under the
            // active ones.
            if region.pool().version() != self.policies.version() {
                self.policies.read(region);
            }
            let plans = {
                let (pool, rtt, leases_doubted_before) =
                    (region.pool(), self.installer.rtt(), self.liveness.leases_doubted_before());
                let planner = BatchPlanner::new(
                    region,
                    &pool,
                    &self.resets,
                    &self.memory,
                    rtt,
                    leases_doubted_before,
                    now,
                );
                planner.plan(&mut self.borrowed, batch)
            };
            if !plans.is_empty() {
                // On an error, `prepare` has already rescheduled the buckets.
                let _ = round.prepare(region, &mut self.borrowed, &self.resets, &plans).await;
            }
        }
        if !round.is_empty() {
            self.proposals.send(region, round);
        }
        region.core().metrics().buckets.set(i64::try_from(self.borrowed.len()).unwrap_or(i64::MAX));
    }

    /// Whether the region is cut off: its proposals get no answer, or its copy of the pool is stale.
    fn finds_outage(&self, now: Micros) -> bool {
        let is_silent = self.proposals.contact().cut_off_at().is_some_and(|at| at <= now);
        let is_partitioned = self.region.core().link().is_pool_stale()
            && !self.last_without_policies.is_within(FOUNDING_GRACE, now);
        self.policies.version() > 0 && (is_silent || is_partitioned)
    }

    /// Tells the limiter when the log is silent or slow.
    fn watch_contact(&mut self, now: Micros) {
        let faults = self.region.core().faults();
        self.proposals.contact().follow_term(self.region.raft().term(), faults.link().is_cut_off(), now);
        if self.policies.version() == 0 {
            self.last_without_policies.set(now);
            self.proposals.contact().forget_slowness();
        }
        let is_cut_off = self.finds_outage(now);
        if faults.link().is_cut_off() && !is_cut_off {
            self.borrowed.wake_unreported(now);
        }
        faults.set_cut_off(is_cut_off);
        if self.proposals.contact().finds_late_proposal(now) {
            faults.note_slowness();
        }
        let is_slow = self.proposals.contact().is_slow(now);
        if self.progress.borrow().is_slow != is_slow {
            if is_slow {
                quorate_logging::info!("{LATE_LEASE_LOG_MESSAGE}");
            }
            self.publish_progress();
        }
    }

    /// Tells the limiter of outages and data losses, and tells the pool what the region has admitted without
    /// it.
    async fn watch_faults(&mut self) {
        let now = clock::now();
        self.watch_contact(now);
        let core = self.region.core();
        // A new region marks its first data as complete right after its join.
        let is_stale = core.faults().has_lost_data() == self.region.store().dataset_origin().full;
        // The pool knows what a loss withholds only once the region has described its new data.
        let gaps = self.region.id().and_then(|me| self.region.pool().cluster().gaps(me));
        let is_stale = std::mem::replace(&mut self.gaps, gaps) != gaps || is_stale;
        if is_stale || !self.last_losses_check.is_within(losses::interval(core), now) {
            self.last_losses_check.set(now);
            let withheld = losses::read_withheld(&self.region);
            losses::publish(&self.region, withheld.as_ref(), &mut self.moves, now);
            if let Some(op) = self.give_back.next(&self.region, withheld.as_ref(), now) {
                self.proposals.send(&self.region, ProposalBatch::of(vec![op]));
            }
        }
        if self.last_hand_back.retry(now) {
            alone::hand_back(core, self.region.store()).await;
        }
    }

    /// Runs the loop's background parts: follows the policies, proposes the operations that are due, and
    /// updates the store.
    async fn run_parts(&mut self) {
        let now = clock::now();
        if self.region.has_node_id_changed() || self.policies.await_replicas(self.region.core()) {
            self.read_policies();
        }
        self.policies.follow_settling(&self.region);
        self.memory.check(&self.region, &mut self.borrowed, now);
        self.publish_progress();
        let (region, borrowed) = (&self.region, &mut self.borrowed);
        self.resumption.run(region, borrowed);
        if self.liveness.store(region, now).await {
            quorate_logging::info!(
                "the region could not renew its liveness in time, so its buckets ask for new leases"
            );
            borrowed.forget_leases(now);
        }
        self.sweep.run(region, borrowed, &self.memory, self.proposals.len(), now);
        self.overuse.run(region, borrowed, now);
        self.debts.renew(region, now);
        region.core().shares().rank(region.core().replicas().alive() + 1);
        // Raise the feature level first, so that the rest of the log entry applies at the new level.
        let mut ops = Vec::from_iter(self.leader.raise_level(region, now));
        ops.extend(self.joining.join(region, now));
        let reported_epoch = self.accounting.reports.stop_note.reported_epoch();
        ops.extend(self.joining.name_dataset(region, reported_epoch, now));
        ops.extend(self.joining.describe_dataset(region, now));
        ops.extend(self.offer.next(region, now));
        ops.extend(self.liveness.next(region, now).await);
        ops.extend(self.clock_reports.sync(region, self.installer.rtt(), now));
        if !region.core().active().is_closed || self.accounting.has_reported_all(region, now).await {
            ops.extend(self.policies.acknowledge(region, &self.sweep, now).await);
        }
        ops.extend(self.policies.acknowledge_kept_parts(region, now));
        ops.extend(self.resets.confirm(region, borrowed, &mut self.installer, now).await);
        ops.extend(Some(region.core().resizes().take()).filter(|due| !due.is_empty()).map(Op::Resize));
        ops.extend(self.pauses.next(region));
        ops.extend(self.leader.make_due_changes(region, now));
        let probes = self.proposals.contact().needs_probe(now);
        if self.leader.needs_tick(region, now) || probes || !ops.is_empty() {
            self.proposals.send(region, ProposalBatch::of(ops));
        }
        self.joining.mark_full(region).await;
        self.resets.fill(region, borrowed).await;
        self.policies.write_note(region).await;
        self.slowed.run(region).await;
        let propose = |ops| self.proposals.send(region, ProposalBatch::of(ops));
        self.accounting.step(region, borrowed, now, propose).await;
    }

    /// Handles entries that the local pool has applied.
    fn on_applied(&mut self, changes: &PoolChanges) {
        let has_joined = self.region.id().is_some_and(|me| changes.joined.contains(&me));
        if changes.policies || changes.acknowledged || changes.everything || has_joined {
            self.read_policies();
        }
        if changes.everything || has_joined {
            self.region.read_epoch();
            self.publish_progress();
        }
        for bucket in &changes.breached {
            quorate_logging::error!(%bucket, "a bucket's ledger does not balance, so it is frozen and grants no leases");
            self.region.core().metrics().breached(InvariantCheck::Ledger);
        }
        for (_, policy, bucket, tokens) in changes.refunds.iter().filter(|r| Some(r.0) != self.region.id()) {
            self.region.core().meter().refund(*policy, bucket, *tokens);
        }
        let buckets: BTreeSet<BucketId> = if changes.everything {
            self.borrowed.buckets().collect()
        } else {
            changes.records.iter().map(|(_, bucket)| *bucket).collect()
        };
        self.debts.follow(&self.region, changes);
        self.borrowed.track_needed_elsewhere(&self.region, &buckets);
        self.installer.read_records(&self.region, &mut self.borrowed, buckets);
    }

    /// Handles the store's session. In a new one the loop forgets its leases, and resumes those that the
    /// store kept.
    fn on_session(&mut self, session: Option<Session>) {
        let before = self.region.session();
        let Some(session) = session.filter(|new| before.is_none_or(|old| old.nonce != new.nonce)) else {
            return;
        };
        quorate_logging::info!(kept = session.kept, "a new session with the store");
        self.region.core().metrics().store_sessions.inc();
        self.region.core().denials().invalidate_all();
        self.region.set_session(session);
        let withheld = losses::read_withheld(&self.region);
        losses::publish(&self.region, withheld.as_ref(), &mut self.moves, clock::now());
        self.joining = Joining::new(std::mem::replace(&mut self.had_session, true));
        self.liveness.restart();
        if before.is_some() || session.kept {
            self.accounting.reports.stop_note.forget_reported_epoch();
        }
        // Another daemon has used the store since this one's last session, so this one knows no more of it
        // than after a restart.
        let is_regained = before.is_some() && session.kept;
        if is_regained {
            self.policies.absent().forget_note();
        } else if !session.kept {
            self.policies.absent().clear_note();
        }
        // Policies that were read before the store's clock was known lack their initial levels.
        if is_regained || self.region.core().active().awaits_store {
            self.read_policies();
        }
        self.publish_progress();
    }

    /// Reads the region's membership and the policies from the local pool.
    fn read_policies(&mut self) {
        if self.region.read_id() {
            // Clock reports belong to one membership.
            self.clock_reports = ClockReports::default();
            if self.region.id().is_none() {
                self.region.core().time().set_anchor(None);
                self.policies.leave(self.region.core());
            }
        }
        self.policies.read(&self.region);
        self.publish_progress();
    }

    /// Publishes the loop's progress. If the epoch is new, the buckets first forget their leases.
    fn publish_progress(&mut self) {
        let (policies, epoch) = (self.policies.version(), self.region.epoch());
        if self.progress.borrow().epoch != epoch {
            self.borrowed.restart(clock::now());
        }
        let spend_until =
            self.liveness.renewed_at().map_or(Micros::ZERO, |at| at + REPLICA_GATE_LIFETIME_MAX);
        let is_slow = self.proposals.contact().is_slow(clock::now());
        let next = LoopProgress {
            policies,
            epoch,
            is_filling: self.joining.awaits_marking_buckets_full(&self.region),
            lacks_memory: self.memory.is_lacking(),
            is_slow,
            has_standby: self.offer.has_standby(&self.region),
            replicas_may_spend_until: Some(spend_until)
                .filter(|_| self.region.is_on_offer() && !planted(Bug::GateWithoutLiveness)),
        };
        self.progress.send_if_modified(|progress| std::mem::replace(progress, next.clone()) != next);
    }
}
