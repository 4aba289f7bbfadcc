//! The state of a call that has an idempotency key or named costs. `Idempotency` sets the cost of each
//! matched limit, asks the store for a receipt, and collects what the answer needs.
//!
//! A *receipt* is the store's record of a request id, by which it recognizes a retry or a settlement. A
//! *settlement* replaces a request's estimated cost with its actual cost. An *open estimate* is a charge that
//! counts against its limits, but is not billed until it is settled.

use super::calls::{Answer, Call, IdConflict, Operation, REPEAT_WITHIN, ReceiptWanted};
use super::charge::{ChargeRule, LineCharge};
use super::line::Line;
use super::order::{EstimateStep, Order, OrderStep};
use super::policy::active::ActivePolicies;
use super::receipt::{
    Estimate, EstimateRole, Receipt, check_names, cost_of, digest, repair_roles, shares_cost,
};
use super::state::Core;
use super::state::backlog::Deferral;
use quorate_quota::amount::Micros;
use quorate_quota::counted::PermitId;
use quorate_quota::customers::CustomerId;
use quorate_quota::limit::Limit;
use quorate_quota::matching::{CHARGES_MAX, Matched, MatchedPrice, Request, RequestError, bucket_id};
use quorate_store::{
    FoundReceipt, ReceiptAction, ReceiptCustomer, ReceiptId, ReceiptOutcome, ReceiptRetention, ReceiptStep,
};
use std::sync::Arc;

/// The sentinel in `windows_at` for a short-lived receipt, which recognizes retries but cannot be settled. No
/// window starts at this time.
const NO_WINDOWS: Micros = Micros(1);

/// The state of one call that has an idempotency key, named costs, an open estimate or an age.
pub struct Idempotency<'a> {
    call: Call<'a>,
    /// The store's operation on the call's receipt. `None` for a report without an id.
    step: Option<ReceiptStep>,
    unknown_costs: Vec<String>,
    /// The entries of the policies' `prices` that the request has matched.
    prices: Vec<MatchedPrice>,
    /// What each limit was charged, for the receipt. `None` if the caller gets no receipt.
    estimates: Option<Vec<Estimate>>,
    /// Whether the store is asked to keep the cost as an open estimate.
    is_open: bool,
    needs_store: bool,
    is_store_down: bool,
    outcome: Option<ReceiptOutcome>,
}

impl<'a> Idempotency<'a> {
    pub fn new(core: &Core, request: &Request<'_>, call: Call<'a>) -> Self {
        let kind = match call.operation {
            Operation::Check => "check",
            Operation::Report => "report",
            Operation::Acquire => "acquire",
        };
        let named = call.id.map(|id| bucket_id(kind, [(request.domain, id)]).0);
        let id = named.or_else(|| (call.operation != Operation::Report).then(|| core.ids().draw()));
        let step = id.map(|id| ReceiptStep {
            id: ReceiptId(id),
            home: ReceiptCustomer::None,
            action: ReceiptAction::Issue,
            digest: digest(core, Some(request.subject), Some(request.cost), call.costs),
            windows_at: Micros::ZERO,
            kept: ReceiptRetention::AsUsual,
            limits: core.receipt_limits(),
        });
        let (unknown_costs, estimates, is_open, needs_store, is_store_down, outcome) = Default::default();
        Self {
            call,
            step,
            unknown_costs,
            prices: Vec::new(),
            estimates,
            is_open,
            needs_store,
            is_store_down,
            outcome,
        }
    }

    pub fn has_id(&self) -> bool {
        self.call.id.is_some()
    }

    pub fn is_estimate(&self) -> bool {
        self.call.receipt == ReceiptWanted::ForEstimate
    }

    /// For a usage report: how long ago the tokens were used. Zero for other calls. See [`Call::age`].
    pub fn age(&self) -> Micros {
        if self.call.operation == Operation::Report { self.call.age } else { Micros::ZERO }
    }

    /// The id of the request's permits (concurrency slots). Every retry gets the same id, and so finds the
    /// permits of the original request.
    pub fn permit_id(&self) -> PermitId {
        let mut id = PermitId([0; 16]);
        if let Some(step) = &self.step {
            blake3::Hasher::new().update(&step.id.0).update(&step.digest).finalize_xof().fill(&mut id.0);
        }
        id
    }

    /// Sets the charge of each policy with a named cost to the request's cost of that name, or to 0 if the
    /// request has none.
    ///
    /// # Errors
    /// A policy's cost is missing, and another name in the request seems to be a misspelling of it.
    pub fn price(
        &mut self,
        active: &ActivePolicies,
        domain: &str,
        matched: &mut Matched,
    ) -> Result<(), RequestError> {
        self.prices = std::mem::take(&mut matched.prices);
        let Some(costs) = self.call.costs else { return Ok(()) };
        let mut unknown: Vec<&str> = costs.iter().map(|(name, _)| *name).collect();
        for charge in &mut matched.charges {
            let Some(policy) = charge.policy().and_then(|id| active.policy(id)) else { continue };
            if let Some(name) = &policy.policy.cost {
                charge.cost = policy.policy.scale.tokens(cost_of(costs, name).unwrap_or_default());
                unknown.retain(|unknown| *unknown != &**name);
            } else if policy.policy.limit == Limit::Exempt {
                unknown.clear();
            }
        }
        if !unknown.is_empty() {
            let policies = matched.charges.iter().filter_map(|charge| active.policy(charge.policy()?));
            check_names(active, domain, policies.map(|policy| &*policy.policy), costs)?;
        }
        self.unknown_costs = unknown.into_iter().map(str::to_owned).collect();
        Ok(())
    }

    /// Builds the operation on the receipt, which makes the store take these charges only once. `None` if the
    /// call has no receipt.
    pub fn attach(&mut self, charges: &[LineCharge<'_>], core: &Core) -> Option<Box<OrderStep>> {
        let (is_brief, time) = (self.brief_receipt_suffices(charges), core.time());
        self.is_open = self.is_estimate()
            && core.estimates().are_held()
            && charges.iter().any(|charge| charge.policy.policy.holds_estimates() && charge.is_stored())
            && charges.iter().all(|charge| charge.cost().0 >= 0);
        let step = self.step.as_mut()?;
        // The latest of the windows' starts lies within all of them, so it identifies them all.
        let starts = charges.iter().filter_map(LineCharge::counted_window).map(|window| window.start);
        step.windows_at = starts.max().unwrap_or_default();
        let is_report = self.call.operation == Operation::Report;
        step.kept = if is_report { ReceiptRetention::ForADay } else { ReceiptRetention::AsUsual };
        step.home = receipt_shard_owner(charges);
        if is_brief {
            (step.kept, step.windows_at) = (ReceiptRetention::Briefly, NO_WINDOWS);
        } else if self.is_open || charges.iter().any(LineCharge::slides) {
            // Use the request's time. A settlement computes the request's age from it, and so finds its place
            // in a sliding window.
            let lasts =
                charges.iter().filter_map(LineCharge::counted_window).map(|window| window.end - Micros(1));
            step.windows_at = lasts.fold(time.now().unwrap_or_default(), Micros::min).max(step.windows_at);
        }
        let estimate = self.is_open.then(|| EstimateStep::Open(self.call.id.unwrap_or_default().into()));
        Some(Box::new(OrderStep { receipt: *step, estimate }))
    }

    fn needs_receipt<'c, 'p: 'c>(&self, mut charges: impl Iterator<Item = &'c LineCharge<'p>>) -> bool {
        match self.call.receipt {
            _ if self.call.operation == Operation::Report => false,
            ReceiptWanted::Always | ReceiptWanted::ForEstimate => true,
            ReceiptWanted::ForNamedCosts => charges.any(|charge| charge.policy.policy.cost.is_some()),
            ReceiptWanted::Never => false,
        }
    }

    /// Whether a short-lived receipt is enough, because only a prompt retry by the caller will look for the
    /// request's id.
    fn brief_receipt_suffices(&self, charges: &[LineCharge<'_>]) -> bool {
        // `allow_and_count` sends an unanswered request again once the outage is over.
        let may_repeat_later =
            self.call.operation == Operation::Report || charges.iter().any(LineCharge::is_deferrable);
        !self.needs_receipt(charges.iter()) && !may_repeat_later
    }

    /// Records the outcome of the `order`, and what each limit was charged, for the answer and its receipt.
    pub fn note(&mut self, order: &Order<'_>) {
        (self.needs_store, self.outcome) = (order.needs_store(), order.receipt);
        self.is_store_down = order.is_store_down();
        let role = |line: &Line<'_>| match &line.portion {
            None => EstimateRole::Alone,
            Some(portion) if portion.is_credit => EstimateRole::Credit,
            Some(_) => EstimateRole::Quota { size: line.scale().count(line.size()) },
        };
        let estimate = |line: &Line<'_>| Estimate {
            policy: line.policy.id,
            name: line.name,
            cost: line.scale().count(line.cost()),
            is_named: self.call.costs.is_some() && line.policy.policy.cost.is_some(),
            is_only_counted: line.policy.policy.shadow
                && line.rule == ChargeRule::Fitting
                && !line.fits()
                && !line.passes(),
            role: role(line),
            price: self.prices.iter().find_map(|price| price.of_charge(&line.matched)),
            window_start: line
                .counted_window()
                .filter(|_| line.policy.policy.plans.is_some())
                .map(|window| window.start),
        };
        let charged = order.lines.iter().filter(|line| line.is_limited() || line.is_meter());
        let estimates = charged.filter(|line| !line.is_permits()).map(estimate);
        self.estimates =
            self.needs_receipt(order.lines.iter().map(|line| &**line)).then(|| estimates.collect());
    }

    pub fn step(&self) -> Option<ReceiptStep> {
        self.step
    }

    /// Records that the store was down, and that the request's costs and receipt are queued for it. The
    /// receipt then lists only the charges that were queued.
    pub fn note_deferred(&mut self, order: &Order<'_>, deferral: Deferral) {
        let outcome = match deferral {
            Deferral::Remembered(outcome) => outcome,
            Deferral::Summed if self.is_open => ReceiptOutcome::NoRoom,
            Deferral::Summed | Deferral::None => return,
        };
        self.outcome = Some(outcome);
        let Some(estimates) = &mut self.estimates else { return };
        let waits = |of: &&Estimate| {
            order.lines.iter().any(|line| line.policy.id == of.policy && line.is_deferrable())
        };
        let mut kept = Vec::new();
        for shared in estimates.chunk_by(shares_cost) {
            let first = kept.len();
            kept.extend(shared.iter().filter(waits));
            // Credit that has paid nothing may still pay for what the settlement adds.
            let idle =
                shared.last().filter(|of| of.role == EstimateRole::Credit && of.cost == 0 && !waits(of));
            let has_quota = kept.len() > first;
            kept.extend(idle.filter(|_| has_quota));
            repair_roles(&mut kept[first..]);
        }
        *estimates = kept;
    }

    /// Whether the store has found the receipt of an earlier request.
    pub fn is_repeat(&self) -> bool {
        matches!(self.outcome, Some(ReceiptOutcome::Found(_)))
    }

    /// Completes the `answer` with the caller's receipt. Fails if the request's id is known and the request
    /// is no valid retry.
    pub fn answer(self, core: &Core, mut answer: Answer) -> Result<Answer, IdConflict> {
        core.metrics().unknown_costs(self.unknown_costs.len());
        answer.unknown_costs = self.unknown_costs;
        let is_report = self.call.operation == Operation::Report;
        // A late report to an ended window has no limit whose verdict would show that the store has failed,
        // so say that here.
        answer.verdict.undecided |=
            is_report && self.call.age.is_positive() && self.is_store_down && !answer.verdict.is_deferred;
        let is_charged = if is_report { self.outcome.is_some() } else { answer.verdict.allowed };
        let Some(step) = self.step.filter(|_| is_charged) else { return Ok(answer) };
        let windows_at = match self.outcome {
            Some(ReceiptOutcome::Found(found)) => {
                check_retry(found, is_report || found.windows_at == NO_WINDOWS)?;
                core.metrics().retries_deduplicated.inc();
                Some(found.windows_at)
            }
            Some(ReceiptOutcome::Applied) => Some(step.windows_at),
            _ if !self.needs_store => Some(step.windows_at),
            _ => {
                core.metrics().receipts_not_kept.inc();
                None
            }
        };
        answer.is_remembered = Some(windows_at.is_some());
        // An open estimate gets a receipt even if the store had no room to record it. The pool can settle
        // such an estimate. If a retry opens it a second time, the duplicate lapses.
        let is_open_anyway = self.is_open && matches!(self.outcome, Some(ReceiptOutcome::NoRoom));
        let windows_at = windows_at.or(is_open_anyway.then_some(step.windows_at));
        let windows_at = windows_at.filter(|at| *at != NO_WINDOWS);
        let (is_open, is_new) = (self.is_open, !matches!(self.outcome, Some(ReceiptOutcome::Found(_))));
        if let Some(estimates) = self.estimates.as_ref().filter(|_| is_open && is_new) {
            core.estimates().add(estimates.iter().map(|of| (of.name, of.cost)), Micros::ZERO);
        }
        answer.open_for = windows_at.filter(|_| is_open).map(|_| step.limits.lifetime);
        answer.receipt = windows_at.zip(self.estimates).map(|(windows_at, mut estimates)| {
            // `windows_at` lies in the original request's latest window. A retry may have fallen into a later
            // window, so drop such a start.
            for estimate in &mut estimates {
                estimate.window_start.take_if(|start| *start >= windows_at);
            }
            Receipt {
                is_open,
                id: step.id,
                home: step.home,
                region: Arc::clone(core.region()),
                windows_at,
                estimates,
            }
            .encode()
        });
        Ok(answer)
    }
}

/// The customer on whose Redis Cluster shard the receipt of these charges is stored. Naming the customer
/// takes one entry of the encoded receipt, so a request with `CHARGES_MAX` charges names none.
fn receipt_shard_owner(charges: &[LineCharge<'_>]) -> ReceiptCustomer {
    let stored = charges.iter().filter(|charge| charge.is_limited() || charge.counter.is_some());
    let customer = |charge: &LineCharge<'_>| {
        charge.policy.policy.plans.as_ref().map(|_| CustomerId::in_bucket(charge.name))
    };
    if charges.len() < CHARGES_MAX {
        ReceiptCustomer::of(stored.map(customer))
    } else {
        ReceiptCustomer::None
    }
}

/// Checks that a request whose id was `found` is a valid retry. `takes_any_age` skips the age check. It is
/// set for a usage report, which admits nothing, and for a short-lived receipt, which expires by itself.
fn check_retry(found: FoundReceipt, takes_any_age: bool) -> Result<(), IdConflict> {
    match found {
        FoundReceipt { is_settled: true, .. } => Err(IdConflict::Settled),
        FoundReceipt { is_same: false, .. } => Err(IdConflict::OtherContent),
        FoundReceipt { age, .. } if age > REPEAT_WITHIN && !takes_any_age => Err(IdConflict::TooLate),
        _ => Ok(()),
    }
}
