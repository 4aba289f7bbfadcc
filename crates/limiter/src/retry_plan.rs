//! Chooses the next step for an order that the store has not simply admitted: wait for a lease, try again on
//! other terms, or answer.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting. The *store* is the region's
//! Redis, or its in-memory substitute. A *view* is what the region knows of a bucket beyond the store's
//! answer, such as the pool's level. A region *decides alone* when it admits requests by the whole limit,
//! without leases.

use super::charge::ChargeKind;
use super::fallback::{alone, debts, gateway, overshoot, recovery, shadow};
use super::judge::View;
use super::line::{TakeTerms, Waited};
use super::look;
use super::order::{Order, OrderOutcome};
use super::policy::active::ActivePolicies;
use super::state::Core;
use super::state::recovery::ReservedCost;
use super::steps::restart;
use super::steps::take::Retake;
use super::steps::wait::Wait;
use super::uncharged::UnchargedWait;
use quorate_quota::bucket::BucketId;
use quorate_store::Store;
use tokio::time::Instant;
use tracing::Span;

/// A way to change an order's answer after the first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// Asks the store again, if tokens that covered a debt may have been counted both in the pool and in a
    /// new lease.
    Recount,
    /// Lets quotas and sliding limits go into debt while the region decides alone.
    DebtAlone,
    /// Relaxes the terms while the store is recovering from an outage.
    Recover,
    /// Waits for leases.
    Wait,
    /// Starts the request again, if a window has ended or a limit has changed during the wait.
    Restart,
    /// Decides without the pool, if the region was found to be cut off during the wait.
    GoAlone,
    /// Decides without the pool, if the memory for leases has had no room for the bucket.
    GoAloneWithoutMemory,
    /// Like `Recover`, but after the wait. By then quotas with long windows may count on the pool's tokens
    /// too.
    RecoverLate,
    /// Stops enforcing exhausted `quota_mode` limits. As long as this waives a limit, it is followed by a
    /// wait and tried again.
    Waive,
    /// Lets shadow limits owe the tokens that a lease would have brought.
    Shadow,
    /// Charges the shadow quotas that no lease would have served, since the request is billed.
    Bill,
}

/// The remedies in the order in which they are tried. `Shadow` comes twice, for a lease that was returned
/// between two store calls.
const REMEDIES: [Remedy; 12] = {
    use Remedy::*;
    [
        Recount,
        DebtAlone,
        Recover,
        Wait,
        Restart,
        GoAlone,
        GoAloneWithoutMemory,
        RecoverLate,
        Waive,
        Shadow,
        Shadow,
        Bill,
    ]
};

/// What an order does next.
pub enum NextAttempt<'c> {
    Take(Retake<'c>),
    /// A window has ended or a limit has changed meanwhile. The request starts again, and may wait until this
    /// time.
    Restart(Instant),
    Answer(Vec<View>),
}

/// The remedies that are left for one order, and the state of its wait for leases.
pub struct RetryPlan<'c> {
    core: &'c Core,
    /// The policies under which the order was made.
    active: &'c ActivePolicies,
    deadline: Option<Instant>,
    /// Whether the request has charged nothing while it is denied, so that a front end may drop it during a
    /// wait.
    is_uncharged: bool,
    /// The remedies that are left, the next one last.
    remedies: Vec<Remedy>,
    wait: Option<Wait<'c>>,
    has_waited: bool,
    /// Whether the last attempt has used all the overdraft that it may.
    has_overdrawn: bool,
    restart_until: Option<Instant>,
    /// The costs that [`recovery`] has reserved in the daemon's own count, for lines that it lets pass after
    /// a data loss.
    set_aside: Vec<ReservedCost<'c>>,
    /// The view of each line, or empty if the store has answered since the views were read.
    views: Vec<View>,
}

impl<'c> RetryPlan<'c> {
    pub fn new(
        core: &'c Core,
        active: &'c ActivePolicies,
        deadline: Option<Instant>,
        is_uncharged: bool,
    ) -> Self {
        let remedies = REMEDIES.into_iter().rev().collect();
        Self {
            core,
            active,
            deadline,
            is_uncharged,
            remedies,
            wait: None,
            has_waited: false,
            has_overdrawn: true,
            restart_until: None,
            set_aside: Vec::new(),
            views: Vec::new(),
        }
    }

    /// The tracing span that the next attempt belongs to.
    pub fn span(&self) -> Span {
        self.wait.as_ref().map_or_else(Span::none, |wait| wait.span.clone())
    }

    /// Decides what to do next. Call this after each answer of the store. Adds the buckets that the request
    /// waits for to `waited`.
    pub async fn next(
        &mut self,
        store: &impl Store,
        order: &mut Order<'_>,
        waited: &mut Vec<BucketId>,
    ) -> NextAttempt<'c> {
        self.views.clear();
        if !std::mem::take(&mut self.has_overdrawn) && overshoot::applies(order) {
            self.read_fresh_views(order).await;
            if let Some(terms) = overshoot::terms(order, &self.views) {
                self.has_overdrawn = true;
                return NextAttempt::Take(Retake::On(terms));
            }
        }
        loop {
            if let Some(wait) = &mut self.wait {
                let _counted = self.is_uncharged.then(UnchargedWait::begin);
                if wait.pause(self.core, order).await {
                    return NextAttempt::Take(Retake::Same);
                }
                self.restart_until = self.wait.take().and_then(|wait| wait.end(self.core, order, waited));
            }
            let Some(remedy) = self.remedies.pop().filter(|_| order.is_answered()) else {
                return self.conclude(order).await;
            };
            if let Some(next) = self.try_remedy(remedy, store, order).await {
                return next;
            }
        }
    }

    async fn try_remedy(
        &mut self,
        remedy: Remedy,
        store: &impl Store,
        order: &mut Order<'_>,
    ) -> Option<NextAttempt<'c>> {
        let (core, deadline, is_denied) = (self.core, self.deadline, order.outcome == OrderOutcome::Denied);
        let retake = match remedy {
            Remedy::Recount => {
                let terms = debts::recount(core, order).await?;
                // The first attempt has stored the receipt, and a second would look like a retry.
                order.step = None;
                Retake::On(terms)
            }
            Remedy::DebtAlone if alone::has_debts(order) => {
                self.read_fresh_views(order).await;
                alone::allow_debts(core, order, &self.views).then_some(Retake::Same)?
            }
            Remedy::Recover | Remedy::RecoverLate if is_denied && recovery::applies(core, store, order) => {
                let is_late = remedy == Remedy::RecoverLate;
                if is_late {
                    // Wait for a reading of the pool, which would seem full without one.
                    self.read_fresh_views(order).await;
                }
                self.read_views(order);
                let retake = recovery::terms(core, order, &self.views, is_late, &mut self.set_aside)?;
                self.remedies.extend(matches!(retake, Retake::On(_)).then_some(remedy));
                retake
            }
            Remedy::Wait if order.outcome != OrderOutcome::Admitted => {
                self.read_views(order);
                self.wait = Wait::begin(core, order, &self.views, deadline);
                self.has_waited |= self.wait.is_some();
                return None;
            }
            Remedy::GoAlone if is_denied && self.has_waited && alone::may_apply(core) => {
                let terms = alone::terms(core, store, order, &[]).await.ok()?;
                order.lines.iter().zip(&terms).find(|(line, terms)| line.terms != **terms)?;
                self.remedies.push(Remedy::DebtAlone);
                Retake::On(terms)
            }
            Remedy::GoAloneWithoutMemory if is_denied && core.faults().lacks_memory() => {
                let without_lease_memory = alone::without_lease_memory(core, order, self.read_views(order));
                without_lease_memory.contains(&true).then_some(())?;
                let terms = alone::terms(core, store, order, &without_lease_memory).await.ok()?;
                self.remedies.push(Remedy::DebtAlone);
                Retake::On(terms)
            }
            Remedy::Restart if is_denied => return self.restart_until.map(NextAttempt::Restart),
            Remedy::Waive if is_denied && gateway::applies(order) && !has_refusal(order) => {
                let terms = gateway::terms(order, self.read_views(order))?;
                let has_time = order.lines.iter().all(|line| line.waited != Waited::TooBriefly);
                self.remedies.extend([Remedy::Waive].into_iter().chain(has_time.then_some(Remedy::Wait)));
                Retake::On(terms)
            }
            Remedy::Shadow if shadow::applies(order) => {
                self.read_fresh_views(order).await;
                let terms = shadow::terms(core, order, &self.views, deadline);
                retake_only(order, terms)?
            }
            Remedy::Bill if shadow::applies(order) => {
                let terms = shadow::billing(order, self.read_views(order));
                retake_only(order, terms)?
            }
            _ => return None,
        };
        Some(NextAttempt::Take(retake))
    }

    /// Answers the order, or restarts it if a limit has changed. Call this once no remedy is left.
    async fn conclude(&mut self, order: &Order<'_>) -> NextAttempt<'c> {
        let (core, deadline) = (self.core, self.deadline);
        self.read_fresh_views(order).await;
        if restart::is_due_after_change((core, self.active), (order, &self.views), deadline).await {
            return NextAttempt::Restart(restart::time_after_change(order, self.has_waited, deadline));
        }
        debts::await_repayment(core, order, &self.views, deadline).await;
        NextAttempt::Answer(std::mem::take(&mut self.views))
    }

    fn read_views(&mut self, order: &Order<'_>) -> &[View] {
        if self.views.is_empty() {
            self.views = look::views_of(self.core, order);
        }
        &self.views
    }

    async fn read_fresh_views(&mut self, order: &Order<'_>) {
        self.read_views(order);
        look::refresh_stale_views(self.core, order, &mut self.views, self.deadline).await;
    }
}

/// Whether the cap on new buckets has refused one of the order's buckets.
fn has_refusal(order: &Order<'_>) -> bool {
    order.lines.iter().any(|line| matches!(line.kind, ChargeKind::Refused(_)))
}

/// Applies at once those `terms` that only waive a line. Returns a store attempt for the remaining lines, if
/// there are any.
fn retake_only<'c>(order: &mut Order<'_>, terms: Vec<(usize, TakeTerms)>) -> Option<Retake<'c>> {
    let (waived, owing): (Vec<_>, Vec<_>) = terms.into_iter().partition(|(_, terms)| terms.waiver.is_some());
    waived.into_iter().for_each(|(index, terms)| order.lines[index].terms = terms);
    (!owing.is_empty()).then_some(Retake::OnlyLines(owing))
}
