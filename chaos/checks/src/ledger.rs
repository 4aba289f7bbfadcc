//! An application's own record of a run: what its customers have bought, asked for and been told.
//!
//! Only a bucket's [`Statement`] is the cluster's account. Times are true time since the run began, and
//! amounts are whole tokens. Field names are keys of `history.json`.

mod charges;
mod promotions;

pub use charges::Between;
pub(crate) use charges::paid_by;
pub use promotions::Promotion;

use crate::judge::history::Span;
use crate::observed::{FaultSpan, Outcome};
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::policy::{Policy, RegionName};
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A daemon notices within this time that its store has lost its data.
const NOTICED_WITHIN: Micros = Micros::seconds(10);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ledger {
    pub policies: Vec<Policy>,
    /// The regions that share the limits. Calls and faults name them by their index here.
    pub regions: Vec<RegionName>,
    /// The Unix time at which the run began.
    pub wall_start: Micros,
    /// When the statements were read.
    pub end: Micros,
    /// The date of all promotions.
    pub promotions_expire: Option<Micros>,
    /// Whether the cluster was new, so that nobody else has used it.
    pub is_fresh: bool,
    pub customers: Vec<Customer>,
    pub buckets: Vec<Bucket>,
    pub faults: Vec<FaultSpan>,
    /// What the calls do not reach, for the operator.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Customer {
    pub name: String,
    /// Those that it was registered with.
    pub terms: CustomerTerms,
    /// The buckets that its requests match. Credit behind a quota is not among them.
    pub buckets: Vec<usize>,
    /// In the order of sending.
    pub calls: Vec<Call>,
    pub changes: Vec<Change>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Bucket {
    pub policy: usize,
    /// The keys and values that select it.
    pub values: Vec<(String, String)>,
    /// The customers whose requests charge it.
    pub callers: Vec<usize>,
    /// The customer whose terms set its limit.
    pub owner: Option<usize>,
    /// The bucket that pays once this one is used up. The quotas that have the same are a *plan*.
    pub credit: Option<usize>,
    /// Whether its values are the same for every caller, so that strangers may use it too.
    pub is_shared: bool,
    pub statement: Statement,
}

/// What the cluster says of a bucket after the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// `None` unless the policy keeps usage, and that was read.
    pub row: Option<Row>,
    pub remaining: Option<i64>,
    /// What remains once all that is withheld has been given back. `None` if nothing was.
    pub remaining_after_give_back: Option<i64>,
    /// What has expired of its promotion. `None` without one, or if the cluster does not show the bucket.
    pub expired: Option<i64>,
    /// Whether its policy still withholds tokens at the end.
    pub is_withholding: bool,
}

/// A bucket's usage in all windows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    pub used: i64,
    /// The part of `used` that open estimates have.
    pub held: i64,
    /// It names a region as `lost`. A bucket without usage is marked by any gap.
    pub is_marked: bool,
}

impl Row {
    /// With the row of another window.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            used: self.used + other.used,
            held: self.held + other.held,
            is_marked: self.is_marked || other.is_marked,
        }
    }
}

/// One request with its retries, its settlement and the release of its permits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    pub region: usize,
    /// From the first attempt to the last answer.
    pub span: Span,
    pub estimate: Costs,
    pub outcome: Outcome,
    /// The limits in the answer.
    pub entries: Vec<Entry>,
    /// How many attempts may have been charged without an answer that says so.
    pub doubts: i64,
    /// It was admitted, and sent again with the same id.
    pub is_repeated: bool,
    /// Its estimate was open, so it is no bill unless it is settled.
    pub is_open: bool,
    pub settlement: Option<Settlement>,
    /// It has the attribute of a class that yields to others.
    #[serde(default)]
    pub yields: bool,
    /// When its work ended.
    #[serde(default)]
    pub finished: Micros,
    /// When its permits were released. `None` if they were left to expire.
    pub released: Option<Micros>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settlement {
    pub span: Span,
    pub actual: Costs,
    pub is_confirmed: bool,
    pub entries: Vec<Entry>,
}

/// What an answer says of one limit. Field names are those of the HTTP API.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub policy: String,
    pub allowed: bool,
    pub reason: Reason,
    pub remaining: Option<i64>,
    pub paid: Option<i64>,
}

/// A request's `cost` and `costs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Costs {
    pub plain: i64,
    pub named: BTreeMap<String, i64>,
}

impl Costs {
    /// What this policy charges.
    #[must_use]
    pub fn under(&self, policy: &Policy) -> i64 {
        policy.cost.as_deref().and_then(|name| self.named.get(name)).copied().unwrap_or(self.plain)
    }
}

/// Something that the back office has done for a customer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    /// It has no end if nobody confirmed it, and is negative if it came before the run.
    pub span: Span,
    pub what: Purchase,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purchase {
    Plan(CustomerTerms),
    Credit {
        bucket: usize,
        amount: i64,
    },
    /// Credit that lasts until [`Ledger::promotions_expire`].
    Promotion {
        bucket: usize,
        amount: i64,
    },
}

impl Ledger {
    #[must_use]
    pub fn policy_of(&self, bucket: &Bucket) -> &Policy {
        &self.policies[bucket.policy]
    }

    #[must_use]
    pub fn credit_of(&self, bucket: &Bucket) -> Option<&Bucket> {
        bucket.credit.map(|credit| &self.buckets[credit])
    }

    /// That of its one customer, if it has only one.
    #[must_use]
    pub fn name_of(&self, bucket: &Bucket) -> &str {
        match bucket.callers[..] {
            [only] => &self.customers[only].name,
            _ => "the shared bucket",
        }
    }

    /// The quotas for which this bucket pays.
    pub fn plan_of<'a>(&'a self, credit: &'a Bucket) -> impl Iterator<Item = &'a Bucket> + Clone {
        let own = credit.callers.first().into_iter().flat_map(|caller| &self.customers[*caller].buckets);
        own.map(|quota| &self.buckets[*quota])
            .filter(move |quota| self.credit_of(quota).is_some_and(|of| std::ptr::eq(of, credit)))
    }

    /// Adds a note, unless it is there.
    pub fn note(&mut self, note: String) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// The calls that charge a bucket.
    pub fn calls_to<'a>(&'a self, bucket: &'a Bucket) -> impl Iterator<Item = &'a Call> {
        bucket.callers.iter().flat_map(|customer| &self.customers[*customer].calls)
    }

    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        self.customers.iter().flat_map(|customer| &customer.calls)
    }

    /// Whether all that has charged the bucket is in this ledger.
    #[must_use]
    pub fn knows(&self, bucket: &Bucket) -> bool {
        self.is_fresh || !bucket.is_shared
    }
}

impl Call {
    /// When it was answered, or its settlement.
    pub(crate) fn last_answer(&self) -> Micros {
        self.settlement.as_ref().map_or(self.span.to, |settled| settled.span.to)
    }

    /// Whether this fault has disabled its region at about the time of its answer.
    fn is_answered_in(&self, fault: &FaultSpan) -> bool {
        fault.disables
            && fault.regions.contains(&self.region)
            && fault.from <= self.span.to + NOTICED_WITHIN
            && fault.to.is_none_or(|to| self.span.from <= to + NOTICED_WITHIN)
    }
}
