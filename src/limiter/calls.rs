//! The call that decides a request, and its answer.
//!
//! With named costs or an id, a `Tab` goes along through the five steps: it prices the matched limits, asks
//! the store for a receipt, and collects what the answer needs.

use super::active::ActivePolicies;
use super::charge::{PendingCharge, Usage};
use super::cluster_time::ClusterTime;
use super::deferred;
use super::permits::{PermitError, PermitHandle};
use super::receipt::{Estimate, Receipt};
use super::shared::Core;
use super::take::TakeOutcome;
use crate::quota::amount::Micros;
use crate::quota::counted::PermitId;
use crate::quota::limit::Limit;
use crate::quota::matching::{Matched, Request, RequestError, Subject, bucket_id};
use crate::quota::verdict::{LimitVerdict, Reason, Verdict};
use crate::store::{FoundReceipt, ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep};
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;

/// A retry repeats an admission for this long. Later the id would be a free pass.
pub const REPEAT_WITHIN: Micros = ReceiptStep::BRIEF_LIFETIME;
/// The `windows_at` of a brief receipt, by which a retry knows it. No window starts then.
const NO_WINDOWS: Micros = Micros(1);

/// Whole tokens by the name that policies give in `cost`. Each name occurs once.
pub type Costs<'a> = &'a [(&'a str, i64)];

/// What a caller wants done with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Check,
    /// Charges past usage to every matching limit, even beyond what remains. The verdict says whether a
    /// request would pass afterwards.
    Report,
    /// Also takes permits of the `concurrent` limits. A denied request gets no handle, and one that matches
    /// no such limit an empty one.
    Acquire,
}

/// When the caller may settle an admission. Without a receipt, its id is kept only for retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptWanted {
    Always,
    /// If a matching policy names a cost.
    ForNamedCosts,
    Never,
}

/// What a request brings beside its subject and its plain cost.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    pub operation: Operation,
    /// Makes a retry safe.
    pub id: Option<&'a str>,
    pub costs: Option<Costs<'a>>,
    /// A report ignores it.
    pub receipt: ReceiptWanted,
    /// Waiting for a lease ends after this time, since the caller has no use for a later answer.
    pub deadline: Option<Duration>,
}

impl Call<'_> {
    pub const CHECK: Self = Self {
        operation: Operation::Check,
        id: None,
        costs: None,
        receipt: ReceiptWanted::Always,
        deadline: None,
    };
    pub const REPORT: Self = Self { operation: Operation::Report, ..Self::CHECK };
    pub const ACQUIRE: Self = Self { operation: Operation::Acquire, ..Self::CHECK };
}

/// The answer to a [`Call`].
#[derive(Clone, Debug, Default)]
pub struct Answer {
    pub verdict: Verdict,
    pub permits: Option<PermitHandle>,
    /// Whether a retry is safe, and an estimate can be settled. `None` if nothing was to be remembered.
    pub is_remembered: Option<bool>,
    /// Settles the estimate of an admitted request.
    pub receipt: Option<String>,
    /// The names in [`Call::costs`] that no matching policy charges.
    pub unknown_costs: Vec<String>,
}

impl From<Verdict> for Answer {
    fn from(verdict: Verdict) -> Self {
        (verdict, None).into()
    }
}

impl From<(Verdict, Option<PermitHandle>)> for Answer {
    fn from((verdict, permits): (Verdict, Option<PermitHandle>)) -> Self {
        Self { verdict, permits, is_remembered: None, receipt: None, unknown_costs: Vec::new() }
    }
}

/// Why a [`Call`] got no decision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{0}; give each request an id of its own")]
    Conflict(#[from] IdConflict),
    /// The permits of a repeated request could not be renewed.
    #[error(transparent)]
    Permits(PermitError),
}

/// Why a request with a known id is no retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdConflict {
    #[error("this id was used with other values or costs")]
    OtherContent,
    #[error("the request with this id is settled")]
    Settled,
    #[error("the request with this id was admitted over {} s ago", REPEAT_WITHIN.ceil_seconds())]
    TooLate,
    #[error("the permits of the request with this id have ended")]
    Released,
}

/// One call on its way through the steps.
pub(super) struct Tab<'a> {
    call: Call<'a>,
    /// `None` for a report without an id.
    step: Option<ReceiptStep>,
    unknown_costs: Vec<String>,
    /// `None` if the caller gets no receipt.
    estimates: Option<Vec<Estimate>>,
    needs_store: bool,
    outcome: Option<ReceiptOutcome>,
}

impl<'a> Tab<'a> {
    pub(super) fn new(core: &Core, request: &Request<'_>, call: Call<'a>) -> Self {
        let kind = match call.operation {
            Operation::Check => "check",
            Operation::Report => "report",
            Operation::Acquire => "acquire",
        };
        let named = call.id.map(|id| bucket_id(kind, [(request.domain, id)]).0);
        let id = named.or_else(|| (call.operation != Operation::Report).then(rand::random));
        let step = id.map(|id| ReceiptStep {
            id: ReceiptId(id),
            action: ReceiptAction::Issue,
            digest: digest(core, Some(request.subject), Some(request.cost), call.costs),
            windows_at: Micros::ZERO,
            is_brief: false,
            limits: core.receipt_limits(),
        });
        let (unknown_costs, estimates, needs_store, outcome) = Default::default();
        Self { call, step, unknown_costs, estimates, needs_store, outcome }
    }

    /// The same for every retry, so that it finds the permits of the first.
    pub(super) fn permit_id(&self) -> PermitId {
        let mut id = PermitId([0; 16]);
        if let Some(step) = &self.step {
            blake3::Hasher::new().update(&step.id.0).update(&step.digest).finalize_xof().fill(&mut id.0);
        }
        id
    }

    /// Gives each policy that names a cost that one, or none if the request leaves it out.
    pub(super) fn price(&mut self, active: &ActivePolicies, matched: &mut Matched) {
        let Some(costs) = self.call.costs else { return };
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
        self.unknown_costs = unknown.into_iter().map(str::to_owned).collect();
    }

    /// Makes the store take these charges only once.
    pub(super) fn attach(&mut self, charges: &mut [PendingCharge<'_>], time: &ClusterTime) {
        let is_brief = self.may_be_brief(charges);
        let Some(step) = &mut self.step else { return };
        // The latest start lies in all windows.
        let starts = charges.iter().filter_map(PendingCharge::window).map(|window| window.start);
        step.windows_at = starts.max().unwrap_or_default();
        step.is_brief = is_brief;
        if is_brief {
            step.windows_at = NO_WINDOWS;
        } else if charges.iter().any(PendingCharge::slides) {
            // A settlement finds the request's slots by their age.
            let lasts = charges.iter().filter_map(PendingCharge::window).map(|window| window.end - Micros(1));
            step.windows_at = lasts.fold(time.now().unwrap_or_default(), Micros::min).max(step.windows_at);
        }
        let step = Arc::new(*step);
        charges.iter_mut().for_each(|pending| pending.receipt = Some(Arc::clone(&step)));
    }

    fn needs_receipt(&self, charges: &[PendingCharge<'_>]) -> bool {
        match self.call.receipt {
            _ if self.call.operation == Operation::Report => false,
            ReceiptWanted::Always => true,
            ReceiptWanted::ForNamedCosts => {
                charges.iter().any(|pending| pending.policy.policy.cost.is_some())
            }
            ReceiptWanted::Never => false,
        }
    }

    /// Whether nothing but the caller's retry will look for the id.
    fn may_be_brief(&self, charges: &[PendingCharge<'_>]) -> bool {
        // `allow_and_count` sends an unanswered request again once the outage is over.
        let may_repeat_later =
            self.call.operation == Operation::Report || charges.iter().any(deferred::applies);
        !self.needs_receipt(charges) && !may_repeat_later
    }

    /// Notes how the request was decided. `charges` parallel the verdict's limits.
    pub(super) fn note(&mut self, charges: &[PendingCharge<'_>], outcome: &TakeOutcome, verdict: &Verdict) {
        self.needs_store = charges.iter().any(PendingCharge::is_limited);
        self.outcome = if let TakeOutcome::Store(taken) = outcome { taken.receipt } else { None };
        let estimate = |(pending, limit): (&PendingCharge<'_>, &LimitVerdict)| {
            (pending.is_limited() && pending.policy.policy.permits().is_none()).then(|| Estimate {
                policy: pending.policy.id,
                name: pending.name,
                cost: pending.scale().count(pending.charge.cost),
                is_named: self.call.costs.is_some() && pending.policy.policy.cost.is_some(),
                is_only_counted: limit.reason == Reason::Shadow && pending.usage == Usage::Fitting,
            })
        };
        let estimates = charges.iter().zip(&verdict.limits).filter_map(estimate);
        self.estimates = self.needs_receipt(charges).then(|| estimates.collect());
    }

    pub(super) fn step(&self) -> Option<ReceiptStep> {
        self.step
    }

    /// Notes that the receipt waits for the store. It covers only the charges that wait with it.
    pub(super) fn note_deferred(&mut self, charges: &[PendingCharge<'_>], outcome: ReceiptOutcome) {
        self.outcome = Some(outcome);
        let Some(estimates) = &mut self.estimates else { return };
        estimates.retain(|estimate| {
            charges.iter().any(|c| c.policy.id == estimate.policy && deferred::applies(c))
        });
    }

    /// Whether the store has found the receipt of an earlier request.
    pub(super) fn is_repeat(&self) -> bool {
        matches!(self.outcome, Some(ReceiptOutcome::Found(_)))
    }

    pub(super) fn answer(self, core: &Core, mut answer: Answer) -> Result<Answer, IdConflict> {
        core.metrics().unknown_costs(self.unknown_costs.len());
        answer.unknown_costs = self.unknown_costs;
        let is_report = self.call.operation == Operation::Report;
        let is_charged = if is_report { self.outcome.is_some() } else { answer.verdict.allowed };
        let Some(step) = self.step.filter(|_| is_charged) else { return Ok(answer) };
        let windows_at = match self.outcome {
            Some(ReceiptOutcome::Found(found)) => {
                check_retry(found, is_report || found.windows_at == NO_WINDOWS)?;
                core.metrics().retries_repeated.inc();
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
        let windows_at = windows_at.filter(|at| *at != NO_WINDOWS);
        answer.receipt = windows_at.zip(self.estimates).map(|(windows_at, estimates)| {
            Receipt { id: step.id, region: Arc::clone(core.region()), windows_at, estimates }.encode()
        });
        Ok(answer)
    }
}

/// Any age will do for a report, which admits nothing, and for a brief receipt, which expires in time.
fn check_retry(found: FoundReceipt, takes_any_age: bool) -> Result<(), IdConflict> {
    match found {
        FoundReceipt { is_settled: true, .. } => Err(IdConflict::Settled),
        FoundReceipt { is_same: false, .. } => Err(IdConflict::OtherContent),
        FoundReceipt { age, .. } if age > REPEAT_WITHIN && !takes_any_age => Err(IdConflict::TooLate),
        _ => Ok(()),
    }
}

pub(super) fn cost_of(costs: Costs<'_>, name: &str) -> Option<i64> {
    costs.iter().find(|(of, _)| *of == name).map(|(_, cost)| *cost)
}

/// Identifies a request's content, whatever the order of its attributes and costs.
pub(super) fn digest(
    core: &Core,
    subject: Option<Subject<'_>>,
    cost: Option<i64>,
    costs: Option<Costs<'_>>,
) -> [u8; 16] {
    let of = |entries: &[(&str, &str)]| core.redaction().bucket_id("", entries.iter().copied()).0;
    let sorted = |attributes: &[(&str, &str)]| {
        let mut attributes = attributes.to_vec();
        attributes.sort_unstable();
        of(&attributes)
    };
    let parts: Vec<[u8; 16]> = match subject {
        Some(Subject::Attributes(attributes)) => vec![sorted(attributes)],
        Some(Subject::Descriptors(all)) => all.iter().map(|descriptor| of(descriptor.entries)).collect(),
        Some(Subject::Readings(all)) => all.iter().map(|reading| sorted(reading)).collect(),
        None => Vec::new(),
    };
    let mut costs = costs.map(<[_]>::to_vec);
    costs.iter_mut().for_each(|costs| costs.sort_unstable());
    short_hash(&to_bytes(&(parts, cost, costs)))
}

pub(super) fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    // Serializing to memory cannot fail.
    postcard::to_extend(value, Vec::with_capacity(256)).unwrap_or_default()
}

pub(super) fn short_hash(bytes: &[u8]) -> [u8; 16] {
    blake3::hash(bytes).as_bytes().first_chunk().copied().unwrap_or_default()
}
