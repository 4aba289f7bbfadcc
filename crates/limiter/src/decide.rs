//! The limiter's entry point: the `Decide` trait that front ends call, and `Limiter`, which implements it.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute. A *permit* is one slot of a concurrency limit. An
//! *open estimate* is a charge that counts against its limits, but is not billed until it is settled. A
//! *plan* is the quotas whose `then` names one prepaid credit, which pays once they are used up.

use super::calls::{
    Answer, Call, CallBuckets, CallError, IdConflict, MatchError, Operation, PausedLimit, PermitError,
    PermitHandle,
};
use super::catch_up::{self, BacklogFile};
use super::charge::ChargeRule;
use super::credit::{self, Findings};
use super::fallback::{deferred, store_down, unsent_permits};
use super::fallback::{repayment, settled_before};
use super::idempotency::Idempotency;
use super::judge::View;
use super::order::{Order, OrderOutcome};
use super::policy::active::ActivePolicies;
use super::receipt::{ActualCosts, Receipt, SettleError, Settlement};
use super::retry_plan::{NextAttempt, RetryPlan};
use super::state::Core;
use super::state::backlog::Deferral;
use super::state::new_buckets::Caller;
use super::steps::matching::{self, Intent};
use super::steps::{answer, denial, record, resize, restart, screen, sources, take};
use super::{attempt, look, pause, permits, redivide, settle, take_over};
use futures::FutureExt as _;
use quorate_quota::amount::Micros;
use quorate_quota::boxed;
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::PermitId;
use quorate_quota::matching::{Audience, PolicyReason, Request, RequestError};
use quorate_quota::verdict::{LimitVerdict, Reason, Verdict};
use quorate_store::{Store, StoreError};
use std::future::Future;
use std::sync::Arc;
use tokio::time::Instant;
use tracing::Instrument as _;

/// Decides requests. Each worker thread has its own instance.
pub trait Decide: Clone + Send + Sync + 'static {
    /// Decides one request. Every front end makes this call.
    ///
    /// # Errors
    /// See [`CallError`]. Every other failure becomes a verdict.
    fn call(
        &self,
        request: &Request<'_>,
        call: Call<'_>,
    ) -> impl Future<Output = Result<Answer, CallError>> + Send;

    /// Replaces the estimate of an admitted [`Call`] with its actual costs, once.
    ///
    /// # Errors
    /// See [`SettleError`].
    fn settle(
        &self,
        receipt: &str,
        actual: ActualCosts<'_>,
    ) -> impl Future<Output = Result<Settlement, SettleError>> + Send {
        let _ = (receipt, actual);
        std::future::ready(Err(SettleError::Malformed))
    }

    /// Extends the life of an open estimate, and records its cost `so_far`. Returns the time until the
    /// estimate lapses.
    ///
    /// # Errors
    /// See [`SettleError`].
    fn keep_open(
        &self,
        receipt: &str,
        so_far: ActualCosts<'_>,
    ) -> impl Future<Output = Result<Micros, SettleError>> + Send {
        let _ = (receipt, so_far);
        std::future::ready(Err(SettleError::Malformed))
    }

    /// Renews the permits of a handle and returns their new lifetime.
    ///
    /// # Errors
    /// See [`PermitError`].
    fn renew(&self, token: &str) -> impl Future<Output = Result<Micros, PermitError>> + Send {
        let _ = token;
        std::future::ready(Err(PermitError::Unknown))
    }

    /// Releases the permits of a handle.
    ///
    /// # Errors
    /// See [`PermitError`].
    fn release(&self, token: &str) -> impl Future<Output = Result<(), PermitError>> + Send {
        let _ = token;
        std::future::ready(Err(PermitError::Unknown))
    }

    /// Makes the buckets that a `request` matches deny everything for this `length` of time, capped by each
    /// policy's `pause_max`.
    ///
    /// # Errors
    /// See [`MatchError`].
    fn pause(&self, request: &Request<'_>, length: Micros) -> Result<Vec<PausedLimit>, MatchError> {
        let _ = (request, length);
        Ok(Vec::new())
    }

    /// Says for each policy of the `request`'s domain why it applies, or why not. Nothing is charged.
    ///
    /// # Errors
    /// See [`MatchError`].
    fn explain(&self, request: &Request<'_>, audience: Audience) -> Result<Vec<PolicyReason>, MatchError> {
        let _ = (request, audience);
        Ok(Vec::new())
    }

    /// The buckets that the `request` matches. Calls that have no bucket in common can be decided in any
    /// order.
    fn buckets(&self, request: &Request<'_>) -> CallBuckets {
        let _ = request;
        CallBuckets::new()
    }

    /// Like [`Self::buckets`], for the settlement of a `receipt`.
    fn buckets_of_receipt(&self, receipt: &str) -> CallBuckets {
        let _ = receipt;
        CallBuckets::new()
    }

    /// A clone of this limiter that counts new buckets against the budget of this `caller`. The default
    /// implementation ignores the caller.
    #[must_use]
    fn on_behalf_of(&self, caller: Caller) -> Self {
        let _ = caller;
        self.clone()
    }
}

/// Decides requests against the region's store. Each worker thread has one, with its own connection.
#[derive(Clone, Debug)]
pub struct Limiter<S> {
    store: S,
    core: Arc<Core>,
    caller: Caller,
}

impl<S: Store> Limiter<S> {
    /// A limiter that uses this connection to the store.
    #[must_use]
    pub fn new(store: S, core: Arc<Core>) -> Self {
        Self { store, core, caller: Caller::ANYONE }
    }

    /// Runs the limiter's background tasks until `stop` is ready. They charge the store with what was
    /// admitted while it was down, and move quotas' debts to prepaid credit. Each daemon that serves callers
    /// runs this once.
    pub async fn catch_up(self, mut file: BacklogFile, stop: impl Future) {
        let (core, store, debts) = (&self.core, &self.store, std::mem::take(&mut file.debts));
        tokio::select! {
            biased;
            () = catch_up::run(core, store, file, stop) => {}
            never = repayment::run(core, store) => match never {},
            never = unsent_permits::run(core, store) => match never {},
            never = take_over::run(core, store) => match never {},
            never = settled_before::run(core, store) => match never {},
        }
        debts.close(core).await;
    }

    /// Decides a request with an id or named costs.
    async fn decide_with_idempotency(
        &self,
        request: &Request<'_>,
        call: Call<'_>,
        deadline: Option<Instant>,
    ) -> Result<Answer, CallError> {
        let mut idempotency = Idempotency::new(&self.core, request, call);
        let intent = intent_of(call.operation, || idempotency.permit_id());
        let decided = self.decide(request, intent, deadline, Some(&mut idempotency)).await?;
        let is_repeat = idempotency.is_repeat();
        let mut answer = idempotency.answer(&self.core, decided.into())?;
        if let Some(handle) = answer.permits.as_mut().filter(|_| is_repeat) {
            // Renew the permits, because the caller counts their lifetime from this retry.
            handle.expires = self.renew(&handle.token).await.map_err(|error| match error {
                PermitError::Unknown => IdConflict::Released.into(),
                error => CallError::Permits(error),
            })?;
        }
        Ok(answer)
    }

    /// Decides a request whose descriptors bring their own limits. Then counts its cost as usage of the
    /// policies that those limits replaced. The request is denied if that usage can be neither counted nor
    /// queued for later.
    async fn decide_with_overrides(
        &self,
        request: &Request<'_>,
        intent: Intent,
        deadline: Option<Instant>,
    ) -> Result<Answer, CallError> {
        let (verdict, handle) = self.decide(request, intent, deadline, None).await?;
        let is_admitted = verdict.allowed || matches!(intent, Intent::Report);
        let (counted, _) =
            self.decide(request, Intent::CountReplaced { is_admitted }, deadline, None).await?;
        let has_failed = |limit: &LimitVerdict| !limit.allowed && limit.reason == Reason::StoreUnavailable;
        let is_unbilled = verdict.allowed && (counted.undecided || counted.limits.iter().any(has_failed));
        Ok(if is_unbilled { counted.into() } else { (verdict, handle).into() })
    }

    /// Decides one request. It starts again if a window ends or a limit changes meanwhile, or if its
    /// cost must be divided anew between a quota and credit.
    async fn decide(
        &self,
        request: &Request<'_>,
        intent: Intent,
        mut deadline: Option<Instant>,
        mut idempotency: Option<&mut Idempotency<'_>>,
    ) -> Result<(Verdict, Option<PermitHandle>), RequestError> {
        let (core, store) = (&*self.core, &self.store);
        // The buckets that the request has waited for, by their ids without a window.
        let mut waited = Vec::new();
        let (mut is_first_try, mut findings) = (true, None::<Box<Findings>>);
        loop {
            let active = core.active();
            let Some(mut order) =
                matching::order(core, &active, request, intent, idempotency.as_deref_mut())?
            else {
                return Ok((Verdict::undecided(request.descriptors()), None));
            };
            if active.takes_overrides {
                Box::pin(resize::await_pool(core, &order.lines, deadline)).await;
            }
            let mut taken = deferred::hold_back_early_refund(core, &order);
            if active.has_credits() && order.lines.iter().any(|line| line.is_credit()) {
                let findings = findings.get_or_insert_default();
                if taken.is_ok() {
                    taken = Box::pin(credit::prepare(core, store, &mut order, findings)).await;
                }
                sources::remove_empty_credits(&mut order);
            }
            if taken.is_ok() && order.needs_store() {
                taken = screen::buckets(core, store, self.caller, &active, &mut order).await;
            }
            if taken.is_ok() && order.needs_store() {
                taken = attempt::first(core, store, &mut order, deadline).await;
            }
            let mut views = Vec::new();
            if taken.is_err() || !is_plainly_admitted(core, &order) {
                let is_uncharged = order.lines.iter().all(|line| line.rule == ChargeRule::Fitting);
                // Boxed, because it would enlarge the future of every request.
                let pursued = Box::pin(self.run_retry_plan(
                    RetryPlan::new(core, &active, deadline, is_uncharged),
                    &mut order,
                    taken,
                    &mut waited,
                ));
                match pursued.await {
                    Ok(seen) => views = seen,
                    Err(until) => {
                        deadline = Some(match std::mem::take(&mut is_first_try) {
                            true => restart::prolonged(&order, until, deadline),
                            false => until,
                        });
                        continue;
                    }
                }
            }
            if let Some(findings) = &mut findings {
                if redivide::has_dropped_refund(&order) {
                    Box::pin(redivide::pass_refunds_on(core, store, &mut order)).await;
                }
                if order.outcome == OrderOutcome::Denied
                    && Box::pin(self.move_excesses((&active, &order), findings, &mut deadline, &mut waited))
                        .await
                {
                    continue;
                }
                sources::note_debts(core, &order);
                if Box::pin(credit::must_start_again((&mut order, &views), findings, &mut deadline)).await {
                    continue;
                }
            }
            let verdict = conclude((core, &active), request, (&order, &views), idempotency, &waited);
            let handle = match intent {
                Intent::Acquire(id) if verdict.allowed => Some(permits::issue(core, id, &order)),
                _ => None,
            };
            return Ok((verdict, handle));
        }
    }

    /// For a denied `check` under `charge: always`: moves to credit the tokens that its quotas were charged
    /// but did not have. Returns whether anything was moved, in which case the check must start again.
    async fn move_excesses(
        &self,
        (active, check): (&ActivePolicies, &Order<'_>),
        findings: &mut Findings,
        deadline: &mut Option<Instant>,
        waited: &mut Vec<BucketId>,
    ) -> bool {
        let excesses = redivide::excesses(check);
        if excesses.is_empty() {
            return false;
        }
        let mut order = redivide::order_to_move(check, &excesses);
        *deadline = Some(findings.end_of_waits(check, *deadline));
        let taken = attempt::first(&self.core, &self.store, &mut order, *deadline).await;
        if taken.is_ok() && order.outcome == OrderOutcome::Denied {
            // If a limit has changed meanwhile, nothing is moved, and the denial stands.
            let retry_plan = RetryPlan::new(&self.core, active, *deadline, false);
            let _ = self.run_retry_plan(retry_plan, &mut order, taken, waited).await;
        }
        let has_moved = order.outcome == OrderOutcome::Admitted;
        if has_moved {
            findings.note_excess_paid_by_credit(check, &excesses);
        }
        has_moved
    }

    /// The retry loop of an order. After each answer of the store, the `retry_plan` chooses to wait for a
    /// lease, to ask again under an exception, or to answer. Every attempt after the first is made here.
    ///
    /// # Errors
    /// The request must start again. The value is the time until which it may then wait.
    async fn run_retry_plan(
        &self,
        mut retry_plan: RetryPlan<'_>,
        order: &mut Order<'_>,
        mut taken: Result<(), StoreError>,
        waited: &mut Vec<BucketId>,
    ) -> Result<Vec<View>, Instant> {
        let (core, store) = (&*self.core, &self.store);
        loop {
            if let Err(error) = taken {
                store_down::decide(core, order, error).await;
            }
            taken = match retry_plan.next(store, order, waited).await {
                NextAttempt::Take(retake) => {
                    take::again(core, store, order, retake).instrument(retry_plan.span()).await
                }
                NextAttempt::Restart(until) => return Err(until),
                NextAttempt::Answer(views) => return Ok(views),
            };
        }
    }
}

/// Whether the store's first answer is final, and a cached view of the pool is enough for the verdict.
fn is_plainly_admitted(core: &Core, order: &Order<'_>) -> bool {
    order.outcome != OrderOutcome::Denied && !order.lines.iter().any(|line| look::needs_full_view(core, line))
}

/// Builds the verdict and records it: in the request's idempotency state, in the metrics and in the denial
/// log. If the store is down, also queues the costs for later.
fn conclude(
    (core, active): (&Core, &ActivePolicies),
    request: &Request<'_>,
    (order, views): (&Order<'_>, &[View]),
    mut idempotency: Option<&mut Idempotency<'_>>,
    waited: &[BucketId],
) -> Verdict {
    let limits = answer::limits(core, order, views);
    let allow_unmatched = active.unmatched_allowed || order.is_all_matched;
    let mut verdict = answer::verdict(order, limits, request.descriptors(), allow_unmatched);
    if let Some(idempotency) = &mut idempotency {
        idempotency.note(order);
    }
    if order.lines.iter().any(|line| line.is_deferrable()) {
        let deferral =
            deferred::count(core, order, verdict.allowed, idempotency.as_deref().and_then(Idempotency::step));
        verdict.is_deferred = deferral != Deferral::None;
        if let Some(idempotency) = &mut idempotency {
            idempotency.note_deferred(order, deferral);
        }
    }
    if !idempotency.as_ref().is_some_and(|idempotency| idempotency.is_repeat()) {
        record::verdict(core, request, order, &verdict, waited);
        if !verdict.allowed {
            if order.is_from_cache {
                core.metrics().denials_from_memory.inc();
            }
            if active.holds_estimates {
                let is_estimate = idempotency.is_some_and(|idempotency| idempotency.is_estimate());
                super::steps::estimates::shorten_retries(
                    core,
                    (order, views),
                    &mut verdict.limits,
                    is_estimate,
                );
            }
            denial::log((core, active), request, order, &verdict);
            verdict.explanation = denial::explanation(order, &verdict);
        }
    }
    verdict
}

impl<S: Store> Decide for Limiter<S> {
    fn explain(&self, request: &Request<'_>, audience: Audience) -> Result<Vec<PolicyReason>, MatchError> {
        let active = self.core.active();
        let policies = Vec::from_iter(active.in_order().map(|policy| (policy.id, &*policy.policy)));
        let reasons = active.matcher.explain(&policies, request, audience)?;
        if active.is_known() { Ok(reasons) } else { Err(MatchError::Undecided) }
    }

    /// Decides one request. This is no `async fn`, because that would keep `call` in the future of every
    /// request.
    fn call(
        &self,
        request: &Request<'_>,
        call: Call<'_>,
    ) -> impl Future<Output = Result<Answer, CallError>> + Send {
        let deadline = call.deadline.map(|within| Instant::now() + within);
        if !call.is_plain() {
            return boxed(|| self.decide_with_idempotency(request, call, deadline))
                .left_future()
                .left_future();
        }
        let intent = intent_of(call.operation, || PermitId(self.core.ids().draw()));
        if request.has_overrides() && self.core.active().keeps_usage {
            return boxed(|| self.decide_with_overrides(request, intent, deadline))
                .right_future()
                .left_future();
        }
        self.decide(request, intent, deadline, None).map(plain_answer).right_future()
    }

    async fn settle(&self, receipt: &str, actual: ActualCosts<'_>) -> Result<Settlement, SettleError> {
        settle::settle(&self.core, &self.store, self.caller, receipt, actual).await
    }

    async fn keep_open(&self, receipt: &str, so_far: ActualCosts<'_>) -> Result<Micros, SettleError> {
        super::open_estimates::keep_open(&self.core, &self.store, receipt, so_far).await
    }

    async fn renew(&self, token: &str) -> Result<Micros, PermitError> {
        permits::renew(&self.core, &self.store, token).await
    }

    async fn release(&self, token: &str) -> Result<(), PermitError> {
        permits::release(&self.core, &self.store, token).await
    }

    fn pause(&self, request: &Request<'_>, length: Micros) -> Result<Vec<PausedLimit>, MatchError> {
        pause::pause(&self.core, request, length)
    }

    fn buckets(&self, request: &Request<'_>) -> CallBuckets {
        let matched = self.core.active().matcher.charges(request).unwrap_or_default();
        matched.charges.iter().map(|charge| charge.bucket).collect()
    }

    fn buckets_of_receipt(&self, receipt: &str) -> CallBuckets {
        let estimates = Receipt::read(&self.core, receipt).map(|receipt| receipt.estimates);
        estimates.iter().flatten().map(|estimate| estimate.name).collect()
    }

    fn on_behalf_of(&self, caller: Caller) -> Self {
        Self { caller, ..self.clone() }
    }
}

fn intent_of(operation: Operation, permit_id: impl FnOnce() -> PermitId) -> Intent {
    match operation {
        Operation::Check => Intent::Check,
        Operation::Report => Intent::Report,
        Operation::Acquire => Intent::Acquire(permit_id()),
    }
}

fn plain_answer(decided: Result<(Verdict, Option<PermitHandle>), RequestError>) -> Result<Answer, CallError> {
    Ok(decided?.into())
}
