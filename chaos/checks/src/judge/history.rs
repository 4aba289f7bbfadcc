//! What callers, operators and faults did to a cluster, and what it answered.
//!
//! Times are true time since the run began. Amounts are whole tokens. Regions, tenants and policies go by
//! their numbers, and a tenant has one bucket under each policy.

use quorate_quota::amount::Micros;
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Policy, RegionName};
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};

/// Each list is in the order in which its events began.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct History {
    pub regions: Vec<RegionName>,
    /// How many each region has beside its member.
    pub replicas: usize,
    pub tenants: usize,
    /// The longest between two regions.
    pub round_trip: Micros,
    /// The Unix time at which the run began.
    pub wall_start: Micros,
    /// What the first region's store had on its clock then.
    pub store_start: Micros,
    /// It has one region and no fault, and each tenant waits for its answers and actions.
    pub is_plain: bool,
    /// As they were at first.
    pub policies: Vec<Policy>,
    pub calls: Vec<Call>,
    #[serde(default)]
    pub pauses: Vec<Pause>,
    pub actions: Vec<Action>,
    pub faults: Vec<Fault>,
    pub bills: Vec<Bill>,
}

/// Something took effect between these times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub from: Micros,
    pub to: Micros,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Call {
    /// Its place in [`History::calls`].
    pub number: usize,
    pub span: Span,
    pub tenant: usize,
    pub region: usize,
    /// 0 is the region's member, and its replicas follow.
    pub daemon: usize,
    /// Those that it matches.
    pub policies: Vec<usize>,
    #[serde(default)]
    pub sender: Sender,
    pub request: Request,
    /// If the request's cost has a name: what it costs under the policies that name none.
    pub plain_cost: Option<i64>,
    /// `None` if the outcome is unknown.
    pub answer: Option<Answer>,
}

/// Which of those who share a tenant's buckets sends a request. It names no class or user that is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    pub class: usize,
    pub user: usize,
}

/// A caller asks a daemon to stop a tenant's buckets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pause {
    pub span: Span,
    pub tenant: usize,
    pub region: usize,
    pub daemon: usize,
    /// Those that it matches.
    pub policies: Vec<usize>,
    pub length: Micros,
    pub is_confirmed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// A cost of 0 reads, and a negative one refunds.
    Check(i64),
    Acquire(i64),
    Report(i64),
    /// Gives the call with this number its true cost.
    Settle {
        call: usize,
        cost: i64,
    },
    /// Releases the permits of the call with this number.
    Release {
        call: usize,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    /// The request was admitted, or the settlement or release was made.
    pub allowed: bool,
    pub limits: Vec<Said>,
    /// How long its permits last.
    pub expires: Option<Micros>,
}

/// What an answer says of one limit.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Said {
    pub policy: usize,
    pub is_split: bool,
    pub allowed: bool,
    pub reason: Reason,
    pub remaining: i64,
    pub used: Option<i64>,
    pub not_refunded: i64,
    pub reset: Micros,
    pub full: Option<Micros>,
    pub retry: Option<Micros>,
}

/// An operator repeats it until the cluster confirms it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Action {
    pub span: Span,
    /// `None` for all.
    pub tenant: Option<usize>,
    /// `None` for all.
    pub policy: Option<usize>,
    pub change: Change,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Sets what is left of a bucket. `None` resets it.
    Correct(Option<i64>),
    /// A negative amount takes one back.
    TopUp(i64),
    /// Gives a customer a limit of its own, or the policy's again.
    Plan(Option<Limit>),
    /// Suspends a customer, or ends that.
    Suspend(bool),
    Restart,
    Apply(Box<Policy>),
    GiveBack,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Fault {
    pub span: Span,
    pub region: usize,
    pub trouble: Trouble,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trouble {
    CutOff,
    /// The region's member has crashed, or restarts.
    DaemonDown,
    StoreDown,
    DataLoss,
    /// The region takes the lead.
    Election,
}

/// The sum of a bucket's rows of usage, once every region has reported.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Bill {
    pub at: Micros,
    pub tenant: usize,
    pub policy: usize,
    pub used: i64,
}

impl History {
    /// Whether every number in it stands for something, as the judge assumes.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let is_whole = |(number, call): (usize, &Call)| {
            let first = call.first().unwrap_or(number);
            call.number == number
                && call.region < self.regions.len()
                && call.policies.iter().all(|policy| *policy < self.policies.len())
                && first <= number
                && (self.calls[first].tenant, &self.calls[first].policies) == (call.tenant, &call.policies)
        };
        self.calls.iter().enumerate().all(is_whole)
    }
}

impl Default for Request {
    fn default() -> Self {
        Self::Check(0)
    }
}

impl Said {
    /// An admission without numbers.
    pub const NONE: Self = Self {
        policy: 0,
        is_split: false,
        allowed: true,
        reason: Reason::Ok,
        remaining: 0,
        used: None,
        not_refunded: 0,
        reset: Micros::ZERO,
        full: None,
        retry: None,
    };
}

impl Span {
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.from <= other.to && other.from <= self.to
    }
}

impl Sender {
    /// The keys of its attributes.
    pub const CLASS: &str = "class";
    pub const USER: &str = "user";

    pub fn attributes(self) -> impl Iterator<Item = (&'static str, String)> {
        let named = [(Self::CLASS, self.class), (Self::USER, self.user)].into_iter();
        named.filter(|(_, number)| *number > 0).map(|(key, number)| (key, number.to_string()))
    }
}

impl Call {
    #[must_use]
    pub fn said(&self, policy: usize) -> Option<&Said> {
        self.answer.as_ref()?.limits.iter().find(|said| said.policy == policy)
    }

    /// Whether any limit of its answer has this reason.
    #[must_use]
    pub fn is_told(&self, reason: Reason) -> bool {
        self.answer.iter().flat_map(|answer| &answer.limits).any(|said| said.reason == reason)
    }

    /// With the cost that it has under the policy of this `number`. If another one has paused it, it only
    /// reads this one.
    #[must_use]
    pub fn under(&self, number: usize, policy: &Policy) -> Self {
        let only_reads = self.asked().is_some()
            && self.is_told(Reason::Paused)
            && self.said(number).is_some_and(|said| said.reason != Reason::Paused);
        let request = match (self.request, self.plain_cost.filter(|_| policy.cost.is_none())) {
            _ if only_reads => Request::Check(0),
            (Request::Check(_), Some(cost)) => Request::Check(cost),
            (Request::Acquire(_), Some(cost)) => Request::Acquire(cost),
            (Request::Report(_), Some(cost)) => Request::Report(cost),
            (Request::Settle { call, .. }, Some(cost)) => Request::Settle { call, cost },
            (request, _) => request,
        };
        Self { request, ..self.clone() }
    }

    /// The number of the call that it settles or releases.
    #[must_use]
    pub fn first(&self) -> Option<usize> {
        match self.request {
            Request::Settle { call, .. } | Request::Release { call } => Some(call),
            _ => None,
        }
    }

    /// The cost that must fit, if it asks for a decision.
    #[must_use]
    pub fn asked(&self) -> Option<i64> {
        match self.request {
            Request::Check(cost @ 0..) | Request::Acquire(cost) => Some(cost),
            _ => None,
        }
    }

    #[must_use]
    pub fn is_read(&self) -> bool {
        self.request == Request::Check(0)
    }

    #[must_use]
    pub fn is_allowed(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.allowed)
    }

    /// A denial's `Retry-After`, which has whole seconds.
    #[must_use]
    pub fn retry_header(&self) -> Option<Micros> {
        self.retry_after().map(|retry| Micros::seconds(retry.ceil_seconds()))
    }

    /// The `retry_after_ms` of the limit that denies for the longest time.
    #[must_use]
    pub fn retry_after(&self) -> Option<Micros> {
        let denials = self.answer.as_ref()?.limits.iter().filter(|said| !said.allowed);
        denials.map(|said| said.retry).collect::<Option<Vec<_>>>()?.into_iter().max()
    }
}
