//! Runs on the region's main daemon (the *member*), and reads and answers the reports that its replicas send
//! through Redis. Their demand is added to the member's own, so the lease loop sees one region.

use super::messages::{BucketNews, Demand, LeaseOutcome, NewsBatch, ReplicaReport, decode, encode};
use super::roster::{self, Roster};
use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_leases::LoopProgress;
use quorate_limiter::Core;
use quorate_limiter::demand::{BucketDemand, Queue, RequestState, WaitGuard};
use quorate_limiter::denial_log::Minute;
use quorate_limiter::shares::ShareReport;
use quorate_pool::{KnownCapacity, Reach};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::limit::Limit;
use quorate_store::StoreError;
use quorate_store::accounts::{Accounts, OpenRequest};
use quorate_store::link::{Mailbox, ReplicaLink, SharedClock};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

/// A replica's report is dropped if it is older than this. The waiting requests that it mentions count as
/// waiting for this long.
const REPORT_LIFETIME: Micros = Micros::seconds(1);
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// The most writes for replicas that may be on their way to the store: replies, and opened accounts of
/// `split` quotas. Replicas ask again for any that are dropped.
const WRITES_MAX: usize = 4_096;
/// The most buckets, among those that an operator has corrected, whose level a replica is sent without
/// asking.
const CORRECTED_MAX: usize = 64;

/// A replica's id, and a bucket on which its requests wait for a lease.
type Waiter = (u64, BucketId);

/// The member's state while it reads and answers its replicas' reports.
struct Inbox<'a, S> {
    store: &'a S,
    core: &'a Core,
    roster: &'a Roster,
    accounts: Option<&'a Accounts>,
    progress: &'a watch::Receiver<LoopProgress>,
    /// Makes the tasks that wait for the region's join resume in a fixed order. `progress` would wake them in
    /// random order, so a simulation would not be reproducible from its seed.
    join_queue: &'a Mutex<()>,
    /// Counts each replica's waiting requests in the member's demand, until the given time.
    waiting: BTreeMap<Waiter, (WaitGuard, Micros)>,
    /// The replicas and buckets for which `outcomes` already has a future that awaits the lease.
    watched: BTreeSet<Waiter>,
    outcomes: FuturesUnordered<BoxFuture<'a, (Waiter, u32, Option<LeaseOutcome>)>>,
    /// The replies that have yet to be sent, by replica id.
    unsent: BTreeMap<u64, NewsBatch>,
    writes: FuturesUnordered<BoxFuture<'a, Result<(), StoreError>>>,
}

/// Waits for the next messages, and pauses after a failure.
pub(super) async fn receive(store: &impl ReplicaLink, mailbox: Mailbox) -> Vec<Bytes> {
    let messages = store.receive(mailbox).await;
    if messages.is_err() {
        // Without a dataset nothing was sent to the store, and the first messages are the most urgent.
        sleep(if store.dataset().is_none() { RETRY_AFTER / 10 } else { RETRY_AFTER }).await;
    }
    messages.unwrap_or_default()
}

pub(super) async fn run<S: ReplicaLink>(
    store: &S,
    core: &Core,
    roster: &Roster,
    accounts: Option<&Accounts>,
    progress: &watch::Receiver<LoopProgress>,
) -> Infallible {
    let (waiting, watched, outcomes, unsent, writes) = Default::default();
    let join_queue = &Mutex::new(());
    let mut inbox = Inbox {
        store,
        core,
        roster,
        accounts,
        progress,
        join_queue,
        waiting,
        watched,
        outcomes,
        unsent,
        writes,
    };
    let mut next = receive(store, Mailbox::Member).boxed();
    let mut sweeps = tokio::time::interval(RETRY_AFTER);
    sweeps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            Some(_) = inbox.writes.next() => {}
            Some(first) = inbox.outcomes.next() => {
                inbox.on_outcome(first);
                // The outcomes of one round share a message.
                while let Some(Some(next)) = inbox.outcomes.next().now_or_never() {
                    inbox.on_outcome(next);
                }
            }
            _ = sweeps.tick(), if !inbox.waiting.is_empty() => {
                let now = clock::now();
                inbox.waiting.retain(|_, (_, until)| now < *until);
            }
            Some(supplemented) = OptionFuture::from(accounts.map(Accounts::next_supplemented_buckets)) => {
                for request in &supplemented {
                    inbox.open(request);
                }
            }
            messages = &mut next => {
                messages.iter().for_each(|message| inbox.on_message(message));
                next = receive(store, Mailbox::Member).boxed();
            }
        }
        for (replica, news) in std::mem::take(&mut inbox.unsent) {
            inbox.write(store.send(Mailbox::Replica(replica), encode(&news)).boxed());
        }
    }
}

impl<'a, S: ReplicaLink> Inbox<'a, S> {
    fn on_message(&mut self, message: &[u8]) {
        let Some(report) = decode::<ReplicaReport>(message) else {
            quorate_logging::warn!(
                "a replica's report cannot be read; run the same version on all daemons of a region"
            );
            return;
        };
        self.core.denial_log().merge(
            (&report.denials, &report.particulars),
            &self.core.active().customers.customer_map,
            Minute::now(),
        );
        roster::add_bucket_denials(self.core, report.bucket_denials);
        if let Some(status) = &report.status {
            self.roster.unbilled.note_status(
                self.store,
                (report.from, report.sent_at),
                report.usage,
                status.has_stopped,
            );
        }
        let Some(shared) = self.store.shared_clock() else { return };
        // Reports that piled up while the member was away would look like a spike.
        if shared.now() > report.sent_at + REPORT_LIFETIME {
            return;
        }
        if let Some(status) = report.status {
            self.roster.record(self.core, report.from, status);
            roster::add_outcomes(self.core, &report.outcomes);
            self.core.metrics().unmatched_requests.merge(report.unmatched);
            // Send corrected levels unasked: a request does not wait for the level of a short window, and the
            // store does not show the correction.
            for (policy, bucket) in self.core.pool().corrected_short_windows(CORRECTED_MAX) {
                self.reply((report.from, bucket), policy, None);
            }
        }
        for (bucket, pause) in report.pauses {
            self.core.pauses().add(bucket, pause);
            self.core.demand().wake();
        }
        // Add the counts by tenant before the total demand, whose sample they divide.
        for shares in &report.shares {
            self.add_shares(report.from, shares);
        }
        for (at, demand) in report.demand.iter().enumerate() {
            if !self.has_pool(demand) {
                // The replica is about to learn that, and its requests then start again.
                continue;
            }
            let name = report.names.get(at).copied().flatten();
            if self.add_demand(report.from, (demand, name), shared).is_none() && demand.awaits_outcome {
                self.reply((report.from, demand.bucket), demand.policy, Some(LeaseOutcome::Nothing));
            } else if demand.sample.denied.is_positive() {
                // If the replica knows what the region could still get, it denies a tenant above its limit
                // without a wait.
                self.reply((report.from, demand.bucket), demand.policy, None);
            }
        }
        let active = self.core.active();
        // Skip policies that have just lost their pool: a replica would read the missing level as spent
        // tokens.
        let has_news =
            |id: &u32| active.policy(*id).is_none_or(|of| of.pooled || of.policy.window_period().is_some());
        for (policy, bucket) in report.inquiries.into_iter().filter(|(policy, _)| has_news(policy)) {
            self.reply((report.from, bucket), policy, None);
        }
        for (at, request) in report.open.into_iter().enumerate() {
            let (scale, past) = report.windows.get(at).copied().unwrap_or_default();
            self.open(&OpenRequest { scale, past, ..request });
        }
        for resize in report.resizes {
            self.core.resizes().add(resize);
            self.core.demand().wake();
        }
    }

    /// Adds a replica's demand by tenant to the member's own, and tells the replica the totals of the region.
    fn add_shares(&mut self, replica: u64, report: &ShareReport) -> Option<()> {
        let (core, active) = (self.core, self.core.active());
        let policy = &active.policy_of(report.policy, report.bucket, None)?.policy;
        let (Some(sharing), &Limit::TokenBucket(limit)) = (policy.floors(), &policy.limit) else {
            return None;
        };
        let shared = core.shares().get_or_insert(report.policy, report.bucket, limit);
        shared.add_report(report);
        let totals = sharing.fair_by.as_ref().map(|_| shared.totals(core.replicas().alive() + 1))?;
        let unsent = self.unsent.entry(replica).or_default();
        unsent.overloads.push(totals.overloads.clone());
        unsent.totals.push((report.policy, report.bucket, totals));
        Some(())
    }

    fn has_pool(&self, &Demand { policy, bucket, window, .. }: &Demand) -> bool {
        let active = self.core.active();
        let policy = active.policy_of(policy, bucket, window.map(|window| window.start));
        !active.is_known() || policy.is_some_and(|policy| policy.pooled)
    }

    /// Adds a replica's demand on a bucket to the member's, as the limiter does for its own requests. `None`
    /// if the bucket gets no lease.
    fn add_demand(
        &mut self,
        replica: u64,
        (reported, name): (&Demand, Option<BucketId>),
        shared: SharedClock,
    ) -> Option<()> {
        let &Demand { bucket, window, sample, level: (level, seen_at), .. } = reported;
        let (core, waiter) = (self.core, (replica, bucket));
        let earlier = self.waiting.remove(&waiter);
        let active = core.active();
        let policy = &*active
            .policy_of(reported.policy, bucket, window.map(|window| window.start))
            .filter(|policy| policy.pooled)?;
        let lacks = sample.denied.is_positive() || sample.queued.is_positive();
        let (demand, is_new) = match core.demand().get(policy.id, &bucket) {
            Some(demand) => (demand, false),
            // Replicas report all use of permits, because they cannot tell which buckets have a lease.
            None if policy.count.is_some() && !lacks && level > policy.shape.cap.percent(50) => return None,
            None => (core.track_demand(policy, bucket, window)?, true),
        };
        if policy.count.is_some() {
            demand.mark_permits();
        }
        name.into_iter().for_each(|name| demand.set_name(name));
        demand.add_sample(&sample);
        if planted(Bug::DemandCountedTwice) {
            demand.add_sample(&sample);
        }
        let seen_at = seen_at - shared.ahead_of_store.0;
        // Of two levels of one moment, the lower is likely to be the later.
        let (known, known_at) = demand.level();
        let is_later = (seen_at, known) >= (known_at, level);
        // But a refund may have raised it, and a replica's time is an estimate.
        let is_doubted = !is_later && level > known;
        if is_later {
            demand.set_level(level, seen_at);
        } else if is_doubted {
            demand.doubt_level();
        }
        let before = demand.waiting();
        drop(earlier);
        if sample.queued.is_positive() {
            let guard = demand.queue(Queue::Reported, sample.queued);
            self.waiting.insert(waiter, (guard, clock::now() + REPORT_LIFETIME));
            if before <= sample.largest && demand.waiting() > sample.largest {
                core.demand().flag_again(&demand);
            }
        }
        let installs = demand.installs();
        // A report without a cost tells of a refund or a release.
        if is_new
            || is_doubted
            || lacks
            || demand.is_low(level)
            || sample.refunded.is_positive()
            || sample.cost == Tokens::ZERO
        {
            core.demand().flag(&demand);
        }
        // If a lease came between the replica's attempt and its report, no further install will wake the
        // requests, so answer now.
        let has_missed_lease = !is_later && known > level && known - policy.share.overdraft >= sample.queued;
        if reported.awaits_outcome && has_missed_lease {
            self.reply(waiter, policy.id, Some(LeaseOutcome::Installed));
        } else if reported.awaits_outcome && self.watched.insert(waiter) {
            let (mut progress, join_queue) = (self.progress.clone(), self.join_queue);
            self.outcomes.push(Box::pin(async move {
                let outcome = async {
                    // Before its join the lease loop gives up in every round, and each such answer would
                    // make all waiting requests retry.
                    if progress.borrow().epoch.is_none() {
                        let _first = join_queue.lock().await;
                        let _ = progress.wait_for(|progress| progress.epoch.is_some()).await;
                        core.demand().flag(&demand);
                    }
                    outcome(&demand, installs).await
                };
                let outcome = timeout(REPORT_LIFETIME.to_duration(), outcome).await;
                (waiter, demand.policy, outcome.ok())
            }));
        }
        Some(())
    }

    fn on_outcome(&mut self, (waiter, policy, outcome): (Waiter, u32, Option<LeaseOutcome>)) {
        self.watched.remove(&waiter);
        if outcome == Some(LeaseOutcome::Nothing) {
            // The replica's waiting requests give up or ask again.
            self.waiting.remove(&waiter);
        }
        self.reply(waiter, policy, outcome);
    }

    /// Queues a reply about a bucket for a replica: what the pool has, and whether a lease came for the
    /// replica's waiting requests (`outcome`), if that is known.
    fn reply(&mut self, (replica, bucket): Waiter, policy: u32, outcome: Option<LeaseOutcome>) {
        let demand = self.core.demand().get(policy, &bucket);
        let window =
            demand.as_ref().map_or_else(|| self.running_window(policy, bucket), |demand| demand.window);
        let mut reach = self.core.pool().reach(policy, bucket, KnownCapacity::only(window));
        if let Some(demand) = &demand {
            reach = reach.map(|reach| reach.claiming(demand.least_claim()).returning(demand.last_request()));
        }
        let pool_level = reach.map(Reach::level).or(demand.as_ref().map(|d| d.pool_level()));
        // A meter has no pool, but a replica may need its usage.
        let is_meter = || self.core.active().policy(policy).is_some_and(|of| of.policy.meter.is_some());
        let Some(pool_level) = pool_level.or_else(|| is_meter().then_some(Tokens::ZERO)) else { return };
        let (incoming, is_blocked) = demand.map(|d| (d.incoming(), d.is_blocked())).unwrap_or_default();
        let news = BucketNews { policy, bucket, pool_level, incoming, is_blocked, outcome };
        let unsent = self.unsent.entry(replica).or_default();
        unsent.buckets.push(news);
        unsent.reaches.push(reach);
        unsent.prospects.extend(self.core.pool().prospect(policy, bucket).map(|prospect| (bucket, prospect)));
        unsent.turns.push(reach.and_then(Reach::turn));
        let details = reach.map(Reach::details).unwrap_or_default();
        unsent.details.push(details);
        unsent.unseen_reserves.push(details.unseen_reserves);
        unsent.unleased.push(details.unleased);
        unsent.moves.push(self.core.pool().moves(policy));
        let usage = self.core.pool().usage_elsewhere(bucket).unwrap_or_default();
        unsent.used_elsewhere.push(usage.used);
        unsent.repaid.push(usage.repaid);
        unsent.estimated.push((usage.held, usage.settled));
    }

    /// The bucket's current window by cluster time. A replica's inquiry names no window, and the pool's clock
    /// may still be in the one before.
    fn running_window(&self, policy: u32, bucket: BucketId) -> Option<Window> {
        let active = self.core.active();
        active.window_at(
            active.policy(policy).filter(|of| of.period.is_some())?,
            bucket,
            self.core.time().now()?,
        )
    }

    /// Opens the member's account of a `split` quota's window, so that replicas can spend from it, and writes
    /// the result to the store.
    fn open(&mut self, request: &OpenRequest) -> Option<()> {
        let time =
            (self.core.time().now()?, self.core.time().for_store(request.past.counted(request.window))?);
        let opened = self.accounts?.open_tokens_for_replicas(request, time, &self.store.dataset()?);
        self.write(self.store.write_opened_account(request.bucket, encode(&opened), opened.lifetime).boxed());
        Some(())
    }

    fn write(&mut self, write: BoxFuture<'a, Result<(), StoreError>>) {
        if self.writes.len() < WRITES_MAX {
            self.writes.push(write);
        }
    }
}

/// Waits until the lease loop has installed another lease for the bucket, or has given up. `installs` is the
/// bucket's count of installs so far.
async fn outcome(demand: &Arc<BucketDemand>, installs: u64) -> LeaseOutcome {
    loop {
        let changed = demand.changed.notified();
        let is_idle = demand.request_state() == RequestState::Idle;
        if demand.installs() != installs {
            return LeaseOutcome::Installed;
        }
        if is_idle {
            return LeaseOutcome::Nothing;
        }
        changed.await;
        // Another request may have flagged the bucket again since it became idle.
        if demand.installs() == installs {
            return LeaseOutcome::Nothing;
        }
    }
}
