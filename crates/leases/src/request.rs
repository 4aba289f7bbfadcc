//! The second step of a lease: shrinks the buckets in the store to what their plans keep, then proposes their
//! lease requests to the log.
//!
//! Safety depends on this order. The pool may grant returned capacity to another region at once, so this
//! region must have stopped using it.

use super::borrowed::Borrowed;
use super::borrower::{
    LeaseCeiling, LeaseKind, LeasePlan, MaintenanceRequest, PreparedBucket, RequestContext,
};
use super::contact::LogContact;
use super::resets::Resets;
use super::spec::{BucketSpec, BucketSpecs};
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_limiter::demand::RequestState;
use quorate_pool::{Applied, LastRequest, LeaseRetention, Op, Pool};
use quorate_quota::amount::{DRIFT_PPM, Micros, Tokens};
use quorate_quota::bucket::{BucketId, Incarnation, ShrinkTarget};
use quorate_quota::customers::Tenant;
use quorate_raft::{Log, ProposeError};
use quorate_region::Region;
use quorate_region::pace::{PROPOSE_WITHIN, RETRY_INTERVAL, RETRY_STORE};
use quorate_store::{KeptLease, Prepare, Prepared, RegionStore, StoreError};
use quorate_telemetry::trace;
use quorate_telemetry::trace::LINKED_SPANS_MAX;
use quorate_telemetry::trace_span;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::field::Empty;
use tracing::{Instrument as _, Span};

/// Log operations that are sent to Raft as one proposal.
#[derive(Default)]
pub(super) struct ProposalBatch {
    ops: Vec<Op>,
    /// The bucket and sequence number of each lease request.
    requests: Vec<(BucketId, u64)>,
    span: Option<Span>,
    /// The pool is short of room for ledgers. Only registered customers then get new standing allotments
    /// (quota tokens that a region gets in each window without asking).
    saves_memory: bool,
}

/// A bucket whose lease the store is shrinking, with what its lease request will need afterwards.
struct PreparingBucket {
    bucket: BucketId,
    plan: LeasePlan,
    spec: BucketSpec,
    /// The parts of their leases that regions keep in a partition.
    keeping: LeaseRetention,
    /// The stretch of the region's liveness with which its recorded lease ends. `None` if the lease is not
    /// tied to one.
    held_in: Option<Incarnation>,
    /// The last known level before the call, and its time.
    level_before: (Tokens, Micros),
    /// The lease request before this one.
    last: LastRequest,
}

impl PreparingBucket {
    /// Tells the limiter how many tokens a token bucket is about to return. Callers may see the smaller lease
    /// before the lease loop does, and would otherwise expect the missing tokens to be on their way to the
    /// store.
    fn announce_return(&self, borrowed: &Borrowed, store_now: Micros) {
        let (LeaseCeiling::Rate(ceiling), Some(tracked)) = (self.plan.ceiling, borrowed.get(&self.bucket))
        else {
            return;
        };
        let kept = (self.spec.shape.cap + ceiling.burst).min(ceiling.tokens + self.spec.overdraft);
        let returned = (tracked.level(&self.spec, store_now, clock::now()) - kept).or_zero();
        tracked.demand.set_last_request(tracked.borrower.next_request(returned, self.last));
    }
}

impl ProposalBatch {
    /// A batch of operations other than lease requests.
    pub(super) fn of(ops: Vec<Op>) -> Self {
        Self { ops, ..Self::default() }
    }

    /// An empty batch for lease requests. If it `saves_memory`, only registered customers get quota tokens in
    /// later windows without asking.
    pub(super) fn new(saves_memory: bool) -> Self {
        Self { saves_memory, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub(super) fn into_ops(self) -> Vec<Op> {
        self.ops
    }

    /// Makes the store stop using what the plans give up, and only then adds their lease requests.
    pub(super) async fn prepare(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        resets: &Resets,
        plans: &[(BucketId, LeasePlan)],
    ) -> Result<(), StoreError> {
        let (away, plans): (Vec<_>, Vec<_>) =
            plans.iter().partition(|(bucket, _)| region.store().is_away(bucket));
        for (bucket, _) in away {
            borrowed.reschedule(bucket, clock::now() + RETRY_INTERVAL, clock::now());
        }
        let (prepares, preparing) = store_calls(region, borrowed, &plans);
        preparing.iter().for_each(|one| one.announce_return(borrowed, region.store().now()));
        let error = match region.session_store().prepare(prepares).await {
            Ok((store_now, prepared)) => {
                self.span.get_or_insert(proposal_span(borrowed, &preparing));
                self.add_requests(region, borrowed, resets, preparing.into_iter().zip(prepared), store_now);
                return Ok(());
            }
            Err(error) => error,
        };
        // Nothing was sent. Tokens that the store may have removed are never returned, which is safe.
        quorate_logging::debug!(%error, "buckets could not be prepared; trying again");
        let now = clock::now();
        let later = if error == StoreError::Fenced { now + RETRY_INTERVAL } else { now + RETRY_STORE };
        for PreparingBucket { bucket, last, .. } in preparing {
            let Some(tracked) = borrowed.get_mut(&bucket) else { continue };
            tracked.demand.set_last_request(last);
            if error == StoreError::Unknown {
                // The lease may have shrunk, and the pool must learn that even if the plan is dropped.
                tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew);
            }
            borrowed.reschedule(bucket, later, now);
        }
        Err(error)
    }

    /// Adds the lease requests of buckets that the store prepared at `store_now`.
    fn add_requests(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        resets: &Resets,
        prepared: impl Iterator<Item = (PreparingBucket, Prepared)>,
        store_now: Micros,
    ) {
        let Some((me, epoch)) = region.joined() else { return };
        let (now, seen, has_started) =
            (clock::now(), region.raft().applied_at(), region.has_dataset_started());
        let pool = region.pool();
        for (PreparingBucket { bucket, plan, spec, keeping, held_in, level_before, last }, prepared) in
            prepared
        {
            let Some(tracked) = borrowed.get_mut(&bucket) else { continue };
            // Requests that were served since the plan was made are already deducted from the level.
            let plan = LeasePlan { waiting: plan.waiting.min(tracked.demand.waiting()), ..plan };
            let mut store = PreparedBucket {
                level: prepared.level - spec.overdraft + resets.pending_fill(&pool, &bucket, me, epoch),
                returned: prepared.returned,
                burst: prepared.burst,
                rate: prepared.rate.undiscount(DRIFT_PPM),
                forecast: prepared.forecast,
                is_reserve_lost: spec.is_lost,
            };
            plant_bugs(&mut store, &plan, spec.kind, tracked.borrower.has_asked());
            let context = RequestContext {
                region: me,
                epoch,
                policy: tracked.demand.policy,
                bucket,
                window_start: tracked.demand.window.map_or(Micros::ZERO, |window| window.start),
                keeping,
                held_in,
                share: spec.reserve_if_started(has_started),
                overdraft: spec.overdraft,
                now,
                store_now,
                seen: seen.stamp,
                age: now - seen.at,
            };
            self.requests.push((bucket, tracked.borrower.next_seq()));
            let request = tracked.borrower.next_request(store.returned, last);
            tracked.demand.set_last_request(LastRequest { leased: store.burst, ..request });
            let saves_memory = self.saves_memory && pool.tenant(context.policy, bucket) != Tenant::Customer;
            self.ops.extend(tracked.open_window(&plan, me, saves_memory));
            self.ops.extend(tracked.borrower.request(&plan, &store, &context));
            tracked.note_level((prepared.level, store_now), level_before);
            if plan.serves_waiting {
                tracked.demand.set_request_state(RequestState::InFlight);
            }
            let timeout_at = tracked.borrower.timeout_at();
            borrowed.wake(bucket, timeout_at.unwrap_or(now));
            region.core().metrics().lease_requests.inc();
        }
    }
}

/// The store's `prepare` call for each plan, and what the lease request will need afterwards.
fn store_calls(
    region: &Region<impl Log, impl RegionStore>,
    borrowed: &Borrowed,
    plans: &[(BucketId, LeasePlan)],
) -> (Vec<Prepare>, Vec<PreparingBucket>) {
    let (specs, pool) = (BucketSpecs::new(region), region.pool());
    let call = |&(bucket, plan): &(BucketId, LeasePlan)| {
        let tracked = borrowed.get(&bucket)?;
        let spec = specs.of(&tracked.demand)?;
        let mut shape = spec.shape;
        let keeping =
            if region.core().link().is_cut_off() { Pool::lease_retention_max } else { Pool::lease_retention };
        let keeping = keeping(&pool, tracked.demand.policy, bucket, region.id()?, region.failovers());
        let keep = match if planted(Bug::StopAfterSending) { plan.ceiling.everything() } else { plan.ceiling }
        {
            LeaseCeiling::Rate(ceiling) | LeaseCeiling::Slots(ceiling) => KeptLease::Lease(ShrinkTarget {
                rate: ceiling.rate.discount(DRIFT_PPM),
                tokens: ceiling.tokens + spec.overdraft,
                kept: if planted(Bug::KeptShrunkInPoolFirst) {
                    ceiling.kept
                } else {
                    keeping.own.discounted()
                },
                ..ceiling
            }),
            // The store's total is never above this one: it installs only what this copy of the pool has
            // applied.
            LeaseCeiling::Quota(tokens) => {
                let (me, epoch) = region.joined()?;
                let standing = tracked.standing(&pool, &spec, me);
                shape = shape.with_standing(standing.usable);
                let lost = if spec.is_lost { standing.counted } else { Tokens::ZERO };
                KeptLease::Allotment {
                    tokens: tokens + spec.overdraft,
                    counted: pool.allotment(bucket, me, epoch)? + lost,
                }
            }
            LeaseCeiling::Permits(permits) => KeptLease::Permits { allowance: spec.permits?, permits },
        };
        let (initial, seq) = (spec.initial, tracked.borrower.next_seq());
        let held_in = pool.record_incarnation(bucket, region.id()?);
        let (level_before, last) = (tracked.demand.level(), tracked.demand.last_request());
        Some((
            Prepare { bucket, shape, initial, seq, keep },
            PreparingBucket { bucket, plan, spec, keeping, held_in, level_before, last },
        ))
    };
    plans.iter().filter_map(call).unzip()
}

/// Reports less than the store holds, if a test has switched on such a deliberate bug.
fn plant_bugs(store: &mut PreparedBucket, plan: &LeasePlan, kind: LeaseKind, is_own: bool) {
    if planted(Bug::InheritedLeaseUnreported) && kind == LeaseKind::Rate && !is_own {
        (store.burst, store.rate) = Default::default();
    }
    if planted(Bug::StopAfterSending)
        && let LeaseCeiling::Rate(ceiling) = plan.ceiling
    {
        (store.burst, store.rate) = (store.burst.min(ceiling.burst), store.rate.min(ceiling.rate));
    }
}

/// Opens the proposal's span within the traces of the waiting requests. The resulting installs join the
/// same traces.
fn proposal_span(borrowed: &mut Borrowed, preparing: &[PreparingBucket]) -> Span {
    if !trace::is_enabled() {
        return Span::none();
    }
    let (mut causes, mut traced) = (Vec::new(), Vec::new());
    for PreparingBucket { bucket, .. } in preparing {
        let Some(tracked) = borrowed.get_mut(bucket) else { continue };
        tracked.replace_cause(None);
        if let Some(cause) = tracked.demand.take_cause().filter(|_| causes.len() < LINKED_SPANS_MAX) {
            causes.push(cause);
            traced.push(*bucket);
        }
    }
    let span = trace::child_of_batch(&causes, || {
        trace_span!("propose", "otel.kind" = "client", asks = preparing.len(), outcome = Empty)
    });
    let cause = trace::span_link_of(&span);
    if causes.is_empty() {
        traced.extend(preparing.iter().take(LINKED_SPANS_MAX).map(|p| p.bucket));
    }
    for bucket in traced {
        if let Some(tracked) = borrowed.get_mut(&bucket) {
            tracked.replace_cause(cause.clone());
        }
    }
    span
}

/// The proposals in flight.
pub(super) struct Proposals {
    tasks: JoinSet<FinishedProposal>,
    /// Each proposal's task records its own answer here, so that a busy loop does not look like a silent log.
    contact: Arc<Mutex<LogContact>>,
}

impl Proposals {
    pub(super) fn new(rtt_max: Micros) -> Self {
        Self { tasks: JoinSet::new(), contact: Arc::new(Mutex::new(LogContact::new(rtt_max))) }
    }

    /// Proposes in the background.
    pub(super) fn send(&mut self, region: &Region<impl Log, impl RegionStore>, round: ProposalBatch) {
        let (raft, time) = (region.raft().clone(), region.core().metrics().proposal_latency.clone());
        let (deadline, span) = (Instant::now() + PROPOSE_WITHIN, round.span.unwrap_or_else(Span::none));
        let contact = Arc::clone(&self.contact);
        let sent = clock::now();
        self.contact().sent(sent);
        self.tasks.spawn(async move {
            let began = Instant::now();
            let result = raft.propose(round.ops, deadline).instrument(span.clone()).await;
            time.observe(began.elapsed());
            let mut contact = contact.lock().unwrap_or_else(PoisonError::into_inner);
            match result {
                Err(ProposeError::NotSent { .. } | ProposeError::Unknown) => {
                    contact.failed(sent, !round.requests.is_empty())
                }
                _ => contact.answered(sent, Micros::from_duration(began.elapsed())),
            }
            span.record("outcome", outcome(&result));
            FinishedProposal { requests: round.requests, result }
        });
    }

    /// The next proposal to finish, or `None` at once if there is none.
    pub(super) async fn next(&mut self) -> Option<FinishedProposal> {
        self.tasks.join_next().await?.ok()
    }

    /// A proposal that has finished already.
    pub(super) fn try_next(&mut self) -> Option<FinishedProposal> {
        self.tasks.try_join_next()?.ok()
    }

    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn contact(&self) -> MutexGuard<'_, LogContact> {
        self.contact.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A finished proposal.
pub(super) struct FinishedProposal {
    requests: Vec<(BucketId, u64)>,
    result: Result<Applied, ProposeError>,
}

impl FinishedProposal {
    /// Counts the outcome and, if the proposal has failed, wakes its waiting requests. Success needs no
    /// action: leases come only from the local pool.
    pub(super) fn report(&self, core: &Core, borrowed: &mut Borrowed) {
        let (now, outcome) = (clock::now(), outcome(&self.result));
        core.metrics().proposed(outcome);
        let Err(error) = &self.result else { return };
        quorate_logging::debug!(outcome, buckets = self.requests.len(), "a proposal had no effect");
        for &(bucket, seq) in &self.requests {
            let Some(tracked) = borrowed.get_mut(&bucket).filter(|t| !t.borrower.is_answered(seq)) else {
                continue;
            };
            tracked.demand.set_blocked(true);
            // A newer lease request may still succeed.
            if tracked.borrower.unanswered() == Some(seq) {
                tracked.demand.set_request_state(RequestState::Idle);
                if matches!(error, ProposeError::NotSent { .. } | ProposeError::Refused) {
                    tracked.borrower.void_request();
                }
            }
            // The bucket stays marked as blocked until it is considered again.
            borrowed.wake(bucket, now + RETRY_INTERVAL);
        }
    }
}

/// The result's label in metrics and spans.
pub(super) fn outcome(result: &Result<Applied, ProposeError>) -> &'static str {
    match result {
        Ok(_) => "applied",
        Err(ProposeError::NotSent { .. }) => "not_sent",
        Err(ProposeError::Unknown) => "unknown",
        Err(ProposeError::Refused) => "refused",
        Err(ProposeError::TooLarge) => "too_large",
        Err(ProposeError::TooNew { .. }) => "too_new",
    }
}
