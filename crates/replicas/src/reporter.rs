//! Sends a replica's demand to the region's main daemon (the *member*), which takes the leases. Wakes the
//! replica's waiting requests when the member answers.
//!
//! On a replica, any request *flags* an idle bucket for reporting, whatever its level. The reporter makes the
//! bucket idle again when the member answers, or when its requests have ceased.

use super::inbox::receive;
use super::messages::{BucketNews, Demand, LeaseOutcome, NewsBatch, ReplicaReport, decode, encode};
use futures::FutureExt as _;
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_limiter::demand::{BucketDemand, DemandSample, PoolCopy, RequestState};
use quorate_limiter::remote_pool::{RemotePool, UsageElsewhere};
use quorate_limiter::replica_state::ROUTINE_GAP_MIN;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_store::accounts::RemoteAccounts;
use quorate_store::link::{Mailbox, ReplicaLink, SharedClock};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The least time between two reports of unmet demand. It matches the gap between the member's batches of
/// lease planning.
const GAP_MIN: Micros = Micros::millis(10);
/// While requests wait for the next report, the gap between reports is this many times shorter.
const URGENT_DIVISOR: i64 = 5;
/// The reporter asks again if the member's answer is this late.
const ASK_AGAIN_AFTER: Micros = Micros::millis(200);
/// After the member reports that a lease request failed, the replica expects no lease for the bucket for this
/// long. A busy bucket gets a newer reply meanwhile.
const FAILURE_COUNTS_FOR: Micros = Micros::seconds(1);
/// A bucket without requests for this long is dropped.
const FORGET_AFTER: Micros = Micros::seconds(10);
/// The most buckets in one message.
const MESSAGE_BUCKETS_MAX: usize = 1_024;

/// A bucket whose demand the replica reports to its member.
struct ReportedBucket {
    demand: Arc<BucketDemand>,
    /// As of the last report: the cost of the waiting requests, and the time of the bucket's known level.
    reported: (Tokens, Micros),
    /// The largest cost among the waiting requests.
    largest: Tokens,
    /// When the reporter asked the member for a lease, while the answer is still to come.
    asked: Option<Micros>,
    used_at: Micros,
}

/// A replica's task that exchanges demand and news of leases with the member.
pub(super) struct Reporter<'a, S> {
    pub id: u64,
    pub store: &'a S,
    pub core: &'a Core,
    pub pool: &'a RemotePool,
    pub accounts: &'a RemoteAccounts,
    /// Notified when the member has published something new.
    pub published: &'a Notify,
}

/// The buckets that a replica has used lately, and how soon their demand must be reported.
#[derive(Default)]
struct ReportedBuckets {
    tracked: BTreeMap<BucketId, ReportedBucket>,
    /// The buckets to sample for the next report.
    due: BTreeSet<BucketId>,
    /// Requests wait for the next report.
    is_urgent: bool,
    /// A bucket has not been reported yet, or lacked tokens that the pool has, so the next report goes out
    /// sooner.
    is_short: bool,
    /// The policy version at the last check.
    version: u64,
}

impl<S: ReplicaLink> Reporter<'_, S> {
    pub async fn run(self) -> Infallible {
        let mut buckets = ReportedBuckets::default();
        let mut next = receive(self.store, Mailbox::Replica(self.id)).boxed();
        let (mut sent_at, mut swept_at) = (clock::now(), clock::now());
        loop {
            let now = clock::now();
            buckets.track_flagged(self.core, now);
            buckets.follow_policies(self.core);
            if now >= swept_at + FORGET_AFTER {
                buckets.forget_unused(self.core, now);
                swept_at = now;
            }
            let gap = self.core.replicas().report_gap(GAP_MIN);
            let due_at = if buckets.is_urgent || self.pool.is_awaited() || self.core.resizes().are_due() {
                sent_at + gap.mul_div(1, URGENT_DIVISOR)
            } else if buckets.is_short {
                sent_at + gap
            } else if !buckets.due.is_empty()
                || self.pool.has_inquiries()
                || self.core.shares().has_unreported()
            {
                sent_at + gap.max(ROUTINE_GAP_MIN)
            } else {
                swept_at + FORGET_AFTER
            };
            let due_at = self.core.pauses().next_batch().map_or(due_at, |at| at.min(due_at));
            let is_due = async {
                if due_at > now {
                    sleep((due_at - now).to_duration()).await;
                }
            };
            tokio::select! {
                biased;
                messages = &mut next => {
                    for message in messages {
                        self.on_news(&mut buckets, &decode(&message).unwrap_or_default());
                    }
                    next = receive(self.store, Mailbox::Replica(self.id)).boxed();
                }
                () = is_due => {
                    if self.report(&mut buckets).await || !buckets.due.is_empty() {
                        sent_at = clock::now();
                    }
                }
                () = self.accounts.requested.notified() => buckets.is_urgent = true,
                () = self.pool.inquired.notified() => {}
                () = self.core.demand().flagged() => {}
            }
        }
    }

    /// Sends the member whatever is due. Returns whether there was anything to report.
    async fn report(&self, buckets: &mut ReportedBuckets) -> bool {
        let shared = self.store.shared_clock().unwrap_or_default();
        // Taken first, so that a request that begins to wait during the sample hurries the next report.
        let (mut inquiries, mut open) = (self.pool.take_inquiries(), self.accounts.take_requests());
        let mut demand = buckets.sample(self.core, self.pool, shared);
        let (mut resizes, mut has_reported) = (self.core.resizes().take(), false);
        let mut shares = self.core.shares().take_reports();
        let mut pauses = self.core.pauses().take_due(&self.core.active(), self.core.time().now());
        while demand.len() + inquiries.len() + open.len() + resizes.len() + shares.len() + pauses.len() > 0 {
            let demand = demand.split_off(demand.len().saturating_sub(MESSAGE_BUCKETS_MAX));
            let report = ReplicaReport {
                from: self.id,
                sent_at: shared.now(),
                names: demand.iter().map(|d| buckets.tracked.get(&d.bucket)?.demand.name()).collect(),
                demand,
                inquiries: std::mem::take(&mut inquiries),
                windows: open.iter().map(|request| (request.scale, request.past)).collect(),
                open: std::mem::take(&mut open),
                resizes: std::mem::take(&mut resizes),
                shares: std::mem::take(&mut shares),
                pauses: std::mem::take(&mut pauses),
                ..ReplicaReport::default()
            };
            has_reported = true;
            // Never sent twice, because its refunds would count twice.
            if self.store.send(Mailbox::Member, encode(&report)).await.is_err() {
                break;
            }
        }
        has_reported
    }

    fn on_news(&self, buckets: &mut ReportedBuckets, news: &NewsBatch) {
        if news.has_published || self.pool.member_is_away() {
            self.published.notify_one();
        }
        let mut overloads = news.overloads.iter().cloned();
        for (policy, bucket, totals) in &news.totals {
            let (shared, mut totals) = (self.core.shares().get(*policy, bucket), (**totals).clone());
            totals.overloads = overloads.next().unwrap_or_default();
            shared.inspect(|shared| shared.set_totals(&totals, self.core.replicas().alive() + 1));
        }
        let mut unleased = news.unleased.iter().copied();
        let (mut levels, mut reaches, mut turns) = (Vec::new(), news.reaches.iter(), news.turns.iter());
        let (mut details, mut unseen) = (news.details.iter().copied(), news.unseen_reserves.iter().copied());
        let (active, mut moves, mut ignored) =
            (self.core.active(), news.moves.iter().copied(), BTreeSet::new());
        for news in &news.buckets {
            let (turn, one) = (turns.next().copied().flatten(), one_token(self.core, news.policy));
            let mut details = details.next().unwrap_or_default();
            details.unseen_reserves = unseen.next().unwrap_or_default();
            details.unleased = unleased.next().unwrap_or_default();
            let reach = reaches.next().copied().flatten().map(|reach| reach.with(turn, details));
            let count = moves.next().flatten();
            let fits =
                !active.policy(news.policy).is_some_and(|policy| policy.differs_in_capacity_moves(|| count));
            if let Some(tracked) =
                buckets.tracked.get_mut(&news.bucket).filter(|t| t.demand.policy == news.policy)
            {
                self.core.denials().invalidate(&news.bucket);
                if fits {
                    tracked.demand.set_pool_copy(PoolCopy::of(news.pool_level, reach));
                }
                tracked.on_news(news, one);
            }
            let was_granted_nothing = news.outcome == Some(LeaseOutcome::Nothing) && news.pool_level < one;
            if fits {
                levels.push((news.bucket, news.pool_level, reach, was_granted_nothing));
            } else {
                ignored.insert(news.bucket);
            }
        }
        let usage = news.used_elsewhere.iter().zip(news.repaid.iter().chain(std::iter::repeat(&0)));
        let usage = usage.zip(news.estimated.iter().chain(std::iter::repeat(&(0, 0))));
        let usage =
            usage.map(|((&used, &repaid), &(held, settled))| UsageElsewhere { used, repaid, held, settled });
        self.pool.set_usage(news.buckets.iter().map(|of| of.bucket).zip(usage));
        self.pool.set_prospects(news.prospects.iter().filter(|(bucket, _)| !ignored.contains(bucket)));
        self.pool.set_levels(levels.into_iter());
    }
}

fn one_token(core: &Core, policy: u32) -> Tokens {
    core.active().policy(policy).map(|active| active.policy.scale).unwrap_or_default().one()
}

impl ReportedBuckets {
    fn track_flagged(&mut self, core: &Core, now: Micros) {
        for demand in core.demand().take_flagged() {
            let new = || ReportedBucket {
                demand: Arc::clone(&demand),
                reported: Default::default(),
                largest: Tokens::ZERO,
                asked: None,
                used_at: now,
            };
            let tracked = self.tracked.entry(demand.bucket).or_insert_with(new);
            if !Arc::ptr_eq(&tracked.demand, &demand) {
                *tracked = new();
            }
            tracked.used_at = now;
            self.is_short |= tracked.reported.1 == Micros::ZERO;
            self.is_urgent |= demand.waiting().is_positive();
            self.due.insert(demand.bucket);
        }
    }

    /// Wakes the requests that wait under former policies.
    fn follow_policies(&mut self, core: &Core) {
        let version = core.active().version;
        if std::mem::replace(&mut self.version, version) != version {
            let due = self.due.iter().filter_map(|bucket| self.tracked.get(bucket));
            due.for_each(|tracked| tracked.demand.notify_installed());
        }
    }

    fn forget_unused(&mut self, core: &Core, now: Micros) {
        self.tracked.retain(|bucket, tracked| {
            now < tracked.used_at + FORGET_AFTER || !core.demand().remove_unused(bucket)
        });
    }

    /// Takes the demand of the due buckets for the next report.
    fn sample(&mut self, core: &Core, pool: &RemotePool, shared: SharedClock) -> Vec<Demand> {
        let (mut all, now) = (Vec::new(), clock::now());
        (self.is_urgent, self.is_short) = (false, false);
        self.due.retain(|bucket| {
            let Some(tracked) = self.tracked.get_mut(bucket) else { return false };
            let sampled = tracked.sample(now, shared);
            let demand = &tracked.demand;
            // Reading the pool's level asks the member again if that level is old.
            pool.level(demand.policy, *bucket);
            let lacks = sampled.is_some_and(|d| (d.sample.denied + d.sample.queued).is_positive());
            self.is_short |=
                lacks && demand.pool_level() >= one_token(core, demand.policy) && !pool.member_is_away();
            let is_busy = sampled.is_some() || demand.waiting().is_positive();
            if !is_busy {
                // As after an install, a request that has just begun to wait flags the bucket again.
                demand.notify_installed();
                demand.set_request_state(RequestState::Idle);
            }
            all.extend(sampled);
            is_busy || demand.level().1 != tracked.reported.1
        });
        all
    }
}

impl ReportedBucket {
    /// Takes the bucket's demand for the next report. `None` if the member knows all of it already.
    fn sample(&mut self, now: Micros, shared: SharedClock) -> Option<Demand> {
        let demand = &self.demand;
        let (level, seen_at) = demand.level();
        let mut sample = demand.take_sample();
        let waits = sample.queued.is_positive();
        self.asked = self.asked.filter(|at| waits && now < *at + ASK_AGAIN_AFTER);
        let awaits_outcome = waits && self.asked.is_none();
        let is_known = (sample, seen_at)
            == (DemandSample { queued: self.reported.0, ..DemandSample::default() }, self.reported.1);
        if is_known && !awaits_outcome {
            return None;
        }
        self.largest =
            if waits { self.largest.max(sample.largest).min(sample.queued) } else { sample.largest };
        sample.largest = sample.largest.max(self.largest);
        if awaits_outcome {
            self.asked = Some(now);
        }
        (self.reported, self.used_at) = ((sample.queued, seen_at), now);
        let level = (level, seen_at + shared.ahead_of_store.0);
        Some(Demand {
            policy: demand.policy,
            bucket: demand.bucket,
            window: demand.window,
            sample,
            level,
            awaits_outcome,
        })
    }

    fn on_news(&mut self, news: &BucketNews, one_token: Tokens) {
        let demand = &self.demand;
        demand.set_incoming(news.incoming);
        demand.set_blocked_until(news.is_blocked.then(|| clock::now() + FAILURE_COUNTS_FOR));
        let Some(outcome) = news.outcome else { return };
        // The member judged by a level that other daemons have lowered since, and knew nothing of later
        // requests. While the pool has enough, waiting requests therefore retry and ask again.
        let pool_has_enough = demand.pool_can_supply(self.largest, one_token);
        self.asked = None;
        if outcome == LeaseOutcome::Installed || pool_has_enough {
            demand.notify_installed();
        }
        demand.set_request_state(RequestState::Idle);
    }
}
