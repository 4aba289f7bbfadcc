//! The entry point of the decision path.

use super::calls::{Answer, Call, CallError, IdConflict, Operation, Tab};
use super::charge::PendingCharge;
use super::deferred::{self, Deferral, recovery};
use super::matching::Intent;
use super::new_buckets::Caller;
use super::permits::{PermitError, PermitHandle};
use super::receipt::{self, ActualCosts, SettleError, Settlement};
use super::screen::Screening;
use super::shared::Core;
use super::take::TakeOutcome;
use super::wait::Unanswered;
use super::{answer, gateway, matching, overrides, permits, screen, shadow, slots, take, wait};
use crate::quota::amount::Micros;
use crate::quota::counted::PermitId;
use crate::quota::matching::{Request, RequestError};
use crate::quota::verdict::Verdict;
use crate::store::{Store, StoreError};
use futures::FutureExt as _;
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use tokio::time::Instant;

/// Decides requests. Each worker thread has its own instance (see [`crate::server::start`]).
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

    /// A clone that attributes new buckets to `caller`. The default implementation ignores the caller.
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

    /// Charges the store with what `on_store_failure: allow_and_count` admits. Each daemon that serves
    /// callers runs this once.
    pub async fn catch_up(self) -> Infallible {
        deferred::run(&self.core, &self.store).await
    }

    /// Decides a request with an id or named costs.
    async fn decide_once(
        &self,
        request: &Request<'_>,
        call: Call<'_>,
        deadline: Option<Instant>,
    ) -> Result<Answer, CallError> {
        let mut tab = Tab::new(&self.core, request, call);
        let intent = intent_of(call.operation, || tab.permit_id());
        let decided = self.decide(request, intent, deadline, Some(&mut tab)).await?;
        let is_repeat = tab.is_repeat();
        let mut answer = tab.answer(&self.core, decided.into())?;
        if let Some(handle) = answer.permits.as_mut().filter(|_| is_repeat) {
            // The caller counts their lifetime from this request.
            handle.expires = self.renew(&handle.token).await.map_err(|error| match error {
                PermitError::Unknown => IdConflict::Released.into(),
                error => CallError::Permits(error),
            })?;
        }
        Ok(answer)
    }

    /// Runs one request through the five steps: match, screen, take, wait, answer. It starts again if a
    /// quota's window ends while it waits.
    async fn decide(
        &self,
        request: &Request<'_>,
        intent: Intent,
        mut deadline: Option<Instant>,
        mut tab: Option<&mut Tab<'_>>,
    ) -> Result<(Verdict, Option<PermitHandle>), RequestError> {
        let (core, store) = (&*self.core, &self.store);
        // The names of the buckets that the request has waited for, in any window.
        let mut waited = Vec::new();
        loop {
            let active = core.active();

            let Some(mut charges) = matching::charges(core, &active, request, intent, tab.as_deref_mut())?
            else {
                return Ok((Verdict::undecided(request.descriptors()), None));
            };

            if active.takes_overrides {
                Box::pin(overrides::await_resizes(core, &charges, deadline)).await;
            }

            let Screening { mut refusal, store_error } =
                screen::buckets(core, store, self.caller, &active, &charges).await;
            let is_whole = refusal.is_none();
            let accepted = refusal.as_mut().map_or(&mut charges, |refusal| &mut refusal.accepted);

            let mut outcome = take::tokens(core, store, accepted, store_error).await;

            if let TakeOutcome::Store(taken) = &mut outcome
                && !taken.allowed
            {
                let mut in_next_window = wait::for_lease(core, store, accepted, taken, deadline).await;
                if matches!(in_next_window, Ok(None)) && accepted.iter().any(deferred::applies) {
                    let excused = Box::pin(recovery::after_wait(core, store, accepted, taken));
                    in_next_window = excused.await.map(|()| None);
                }
                if matches!(in_next_window, Ok(None)) && is_whole && gateway::applies(accepted) {
                    let waived = Box::pin(gateway::waive_exhausted(core, store, accepted, taken, deadline));
                    in_next_window = waived.await.map(|()| None);
                }
                waited.extend(accepted.iter().filter(|c| c.has_waited).map(|c| c.name));
                match in_next_window {
                    Ok(None) => {}
                    Ok(until) => {
                        deadline = until;
                        continue;
                    }
                    Err(Unanswered) => {
                        outcome = Box::pin(take::without_store(core, accepted, StoreError::Unknown)).await;
                    }
                }
            }

            if let TakeOutcome::Store(taken) = &mut outcome
                && shadow::applies(accepted, taken)
            {
                Box::pin(shadow::as_if_enforced(core, store, accepted, taken, deadline)).await;
            }

            if accepted.iter().any(PendingCharge::reads_balance) {
                Box::pin(core.pool().read_balances(accepted, deadline)).await;
            }

            if let TakeOutcome::Store(taken) = &outcome
                && accepted.iter().any(PendingCharge::slides)
            {
                Box::pin(slots::read_prospects(core, accepted, taken)).await;
            }

            let limits = answer::per_limit(core, accepted, &outcome);
            let mut verdict = answer::verdict(&active, request, &charges, refusal.as_deref(), limits);
            verdict.is_uncertain = matches!(outcome, TakeOutcome::StoreDown(StoreError::Unknown, _));
            if let Some(tab) = &mut tab {
                tab.note(&charges, &outcome, &verdict);
            }
            if charges.iter().any(deferred::applies) {
                let accepted = refusal.as_ref().map_or(&charges, |refusal| &refusal.accepted);
                let step = tab.as_deref().and_then(Tab::step);
                let deferral = deferred::count(core, accepted, &outcome, verdict.allowed, step);
                verdict.is_deferred = deferral != Deferral::None;
                if let (Some(tab), Deferral::Remembered(outcome)) = (&mut tab, deferral) {
                    tab.note_deferred(accepted, outcome);
                }
            }
            if !tab.is_some_and(|tab| tab.is_repeat()) {
                answer::record((core, &active), request, &charges, &verdict, &waited);
            }
            let handle = match intent {
                Intent::Acquire(id) if verdict.allowed => {
                    Some(permits::issue(core, id, &charges, &outcome, &verdict))
                }
                _ => None,
            };
            return Ok((verdict, handle));
        }
    }
}

impl<S: Store> Decide for Limiter<S> {
    /// Not `async`, which would keep `call` in the future of every request.
    fn call(
        &self,
        request: &Request<'_>,
        call: Call<'_>,
    ) -> impl Future<Output = Result<Answer, CallError>> + Send {
        let deadline = call.deadline.map(|within| Instant::now() + within);
        if call.id.is_some() || call.costs.is_some() {
            return Box::pin(self.decide_once(request, call, deadline)).left_future();
        }
        let intent = intent_of(call.operation, || PermitId(rand::random()));
        self.decide(request, intent, deadline, None).map(plain_answer).right_future()
    }

    async fn settle(&self, receipt: &str, actual: ActualCosts<'_>) -> Result<Settlement, SettleError> {
        receipt::settle(&self.core, &self.store, self.caller, receipt, actual).await
    }

    async fn renew(&self, token: &str) -> Result<Micros, PermitError> {
        permits::renew(&self.core, &self.store, token).await
    }

    async fn release(&self, token: &str) -> Result<(), PermitError> {
        permits::release(&self.core, &self.store, token).await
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
