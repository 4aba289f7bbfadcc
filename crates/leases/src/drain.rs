//! Returns the leases of recently used buckets to the pool at shutdown (the *drain*), so that other regions
//! need not wait for them to end.
//!
//! The pool presumes the tokens of an ended lease spent, and a slow limit takes long to refill them. The
//! leases of idle buckets are small or refill fast, and stay for a daemon that returns in time.
//!
//! As for any lease request, the store stops using a lease before the region returns it. The store prepares
//! the next buckets while earlier proposals are in flight.

use super::borrowed::{Borrowed, BorrowedBucket};
use super::borrower::LeasePlan;
use super::request::{self, ProposalBatch, Proposals};
use super::resets::Resets;
use super::spec::BucketSpecs;
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_pool::{Op, RegionId};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::Division;
use quorate_raft::{Log, ProposeError};
use quorate_region::Region;
use quorate_region::pace::{PROPOSE_WITHIN, STORE_BATCH_MAX};
use quorate_store::{RegionStore, StoreError};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

/// The default limit on the time spent returning leases at shutdown.
pub(super) const TIME_LIMIT_DEFAULT: Duration = Duration::from_secs(10);
/// A stopping daemon gives up returning leases after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The most buckets in one proposal.
const BUCKETS_PER_PROPOSAL: usize = 4_096;
/// The most proposals in flight, well below the leader's queue limit.
const PROPOSALS_MAX: usize = 8;
/// The retry interval for a failed store call or proposal.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The cost of losing a lease: the time to refill its tokens, and their part of the burst in millionths.
type LeaseLossCost = (Micros, i64);

fn loss_cost(division: &Division, leased: Tokens) -> LeaseLossCost {
    // A quota never refills.
    let refill = division.rate.time_for(leased).unwrap_or(Micros::MAX);
    (refill, Tokens(1_000_000).mul_div(leased.0, division.burst.0).0)
}

/// Returns a stopping daemon's leases to the pool.
pub(super) struct Drain<'a, L, S> {
    region: &'a Region<L, S>,
    borrowed: &'a mut Borrowed,
    resets: &'a Resets,
    began: Instant,
    until: Instant,
    /// When the drain last made progress.
    progress: Instant,
    /// The proposals in flight. Each yields the number of leases that it has returned.
    sent: JoinSet<usize>,
    returned: usize,
}

impl<'a, L: Log, S: RegionStore> Drain<'a, L, S> {
    pub(super) fn new(
        region: &'a Region<L, S>,
        borrowed: &'a mut Borrowed,
        resets: &'a Resets,
        within: Duration,
    ) -> Self {
        let (began, sent) = (Instant::now(), JoinSet::new());
        Self { region, borrowed, resets, began, until: began + within, progress: began, sent, returned: 0 }
    }

    /// Returns the leases that are not `kept`, until all are back, progress stalls, or the time is up. Then
    /// waits for the loop's `earlier` proposals.
    pub(super) async fn run(mut self, kept: &BTreeSet<BucketId>, earlier: &mut Proposals) {
        if self.region.core().link().is_pool_stale() {
            // A return would not arrive, and the next daemon would lack the tokens.
            return quorate_logging::info!("there is no quorum, so the leases stay in the store");
        }
        let mut leased = self.plans_by_loss();
        leased.retain(|(bucket, _)| !kept.contains(bucket));
        for chunk in leased.chunks(BUCKETS_PER_PROPOSAL) {
            let mut round = ProposalBatch::default();
            let continues = self.wait_for_slot().await && self.prepare(chunk, &mut round).await;
            if let Some(me) = self.region.id().filter(|_| !round.is_empty()) {
                let (raft, core) = (self.region.raft().clone(), Arc::clone(self.region.core()));
                self.sent.spawn(propose_returns(raft, core, me, round.into_ops(), self.until));
            }
            if !continues {
                break;
            }
        }
        while self.next().await {}
        self.log(leased.len());
        while let Ok(Some(_)) = timeout_at(self.deadline(), earlier.next()).await {}
    }

    /// Plans for all buckets that may hold a lease, the costliest to lose first.
    fn plans_by_loss(&self) -> Vec<(BucketId, LeasePlan)> {
        let (now, store_now) = (clock::now(), self.region.store().now());
        let (specs, pool) = (BucketSpecs::new(self.region), self.region.pool());
        let plan = |tracked: &BorrowedBucket| {
            let may_hold =
                tracked.borrower.lease(now) != Default::default() || tracked.borrower.awaits_answer(now);
            let spec = specs.of(&tracked.demand).filter(|_| may_hold)?;
            let leased = (tracked.level(&spec, store_now, now) - spec.shape.cap).or_zero();
            // No permit is lost: it returns when its lease expires or its holder is done.
            let division = pool
                .division_of(tracked.demand.policy, tracked.demand.bucket)
                .filter(|_| spec.permits.is_none());
            let loss_cost = division.map(|division| loss_cost(&division, leased)).unwrap_or_default();
            Some((
                Reverse(loss_cost),
                tracked.demand.bucket,
                tracked.borrower.plan_return(spec.kind, spec.share.burst),
            ))
        };
        let mut plans: Vec<_> = self.borrowed.iter().filter_map(plan).collect();
        plans.sort_by_key(|(loss_cost, bucket, _)| (*loss_cost, *bucket));
        plans.into_iter().map(|(_, bucket, plan)| (bucket, plan)).collect()
    }

    /// Makes the store stop using the buckets' leases, and adds the requests that return them to `round`.
    /// Returns `false` if the drain must end.
    async fn prepare(&mut self, chunk: &[(BucketId, LeasePlan)], round: &mut ProposalBatch) -> bool {
        for batch in chunk.chunks(STORE_BATCH_MAX) {
            loop {
                let deadline = self.deadline();
                match timeout_at(deadline, round.prepare(self.region, self.borrowed, self.resets, batch))
                    .await
                {
                    Ok(Ok(())) => break,
                    // An unreachable store fails at once, so the timeout alone would never end this loop.
                    Ok(Err(StoreError::Unavailable | StoreError::Unknown)) if Instant::now() < deadline => {
                        sleep(RETRY_AFTER).await;
                    }
                    Ok(Err(_)) | Err(_) => return false,
                }
            }
            self.progress = Instant::now();
        }
        true
    }

    /// When the drain ends unless it makes progress.
    fn deadline(&self) -> Instant {
        (self.progress + STALL_TIMEOUT).min(self.until)
    }

    /// Waits until another proposal may be sent. Returns `false` if the drain must end.
    async fn wait_for_slot(&mut self) -> bool {
        while self.sent.len() >= PROPOSALS_MAX {
            if !self.next().await {
                return false;
            }
        }
        true
    }

    /// Waits for a proposal to finish. Returns `false` if there is none or the drain must end.
    async fn next(&mut self) -> bool {
        let Ok(Some(done)) = timeout_at(self.deadline(), self.sent.join_next()).await else { return false };
        let returned = done.unwrap_or_default();
        if returned > 0 {
            self.returned += returned;
            self.progress = Instant::now();
        }
        true
    }

    fn log(&self, leased: usize) {
        let after_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let (given_back, kept) = (self.returned, leased.saturating_sub(self.returned));
        if kept > 0 {
            quorate_logging::warn!(
                given_back,
                kept,
                after_ms,
                "not all leases were given back: what was left in the others counts as spent"
            );
        } else if leased > 0 {
            quorate_logging::info!(given_back, kept, after_ms, "gave leases back");
        }
    }
}

/// Proposes until the operations are applied, and returns the number of leases returned. Resending is safe,
/// because the pool applies each `seq` once.
async fn propose_returns<L: Log>(
    raft: L,
    core: Arc<Core>,
    me: RegionId,
    ops: Vec<Op>,
    until: Instant,
) -> usize {
    let mut may_have_counted = false;
    loop {
        let began = Instant::now();
        let result = raft.propose(ops.clone(), until.min(began + PROPOSE_WITHIN)).await;
        core.metrics().proposal_latency.observe(began.elapsed());
        core.metrics().proposed(request::outcome(&result));
        match result {
            Ok(_) if may_have_counted => return ops.len(),
            Ok(applied) => return applied.records.iter().filter(|(region, _)| *region == me).count(),
            Err(ProposeError::TooLarge | ProposeError::TooNew { .. }) => return 0,
            Err(ProposeError::Unknown) => may_have_counted = true,
            Err(ProposeError::NotSent { .. } | ProposeError::Refused) => {}
        }
        if Instant::now() + RETRY_AFTER >= until {
            return 0;
        }
        sleep(RETRY_AFTER).await;
    }
}
