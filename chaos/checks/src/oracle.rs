//! The history of a run: the callers' requests, the limits in force and the injected faults. Invariants judge
//! it and the report draws it.
//!
//! The harness observes these from outside. Only [`PoolSample`]s, [`Usage`] and log lines are the cluster's
//! own account.
//!
//! All times are true time: microseconds since the run began, on the monotonic clock of the harness or the
//! simulation. Field names are the keys of `history.json`.

mod accounts;

pub use crate::observed::{FaultSpan, Outcome};
pub use accounts::{Account, EarlierCharge, Objection, Usage};

use crate::ledger::Ledger;
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::lease_times::{LEASE_MAX, LEASE_MIN};
use quorate_quota::policy::{self, Division, OnPartition, OnStoreFailure};
use quorate_quota::verdict::Reason;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Everything recorded about one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct History {
    pub run: RunInfo,
    /// Region names. Other fields refer to a region by its index here.
    pub regions: Vec<String>,
    /// One entry per tested bucket. Other fields refer to a limit by its index here.
    pub limits: Vec<WatchedLimit>,
    /// In no particular order.
    pub requests: Vec<Request>,
    /// Whether the callers judged their own answers, and did not record their requests.
    #[serde(default)]
    pub omits_requests: bool,
    pub faults: Vec<FaultSpan>,
    pub samples: Vec<PoolSample>,
    /// When the last fault ended. `None` if there was no fault, or one never ended.
    pub healed: Option<Micros>,
    /// When the run ended.
    pub end: Micros,
    #[serde(default)]
    pub params: Params,
    /// By region, how often each answer reason or connection error occurred.
    #[serde(default)]
    pub reasons: Vec<BTreeMap<String, u64>>,
    /// The daemons' warnings, errors and panics.
    #[serde(default)]
    pub logs: Vec<LogLine>,
    /// Remarks for the report, such as skipped faults and unexpected exits.
    #[serde(default)]
    pub notes: Vec<String>,
    /// Evidence of an overloaded machine. Zero in a simulation.
    #[serde(default)]
    pub wakes: LateWakeups,
    /// The buckets that the requests charge. Empty in a simulation, and in an attached run.
    #[serde(default)]
    pub accounts: Vec<Account>,
    /// By the request's index.
    #[serde(default)]
    pub objections: BTreeMap<usize, Vec<Objection>>,
    /// The indices of the requests that found no connection.
    #[serde(default)]
    pub undelivered: BTreeSet<usize>,
    /// The limits of tenants that ask only once.
    #[serde(default)]
    pub newcomers: BTreeSet<usize>,
    /// The regions that share the limits at first.
    #[serde(default)]
    pub serving: Vec<usize>,
    /// The longest between two regions without a fault, with the disks and processes on the way.
    #[serde(default)]
    pub round_trip: Micros,
    /// The Unix time at which the run began.
    #[serde(default)]
    pub wall_start: Micros,
    /// Faults before the run that may still have effects. Their times are negative.
    #[serde(default)]
    pub earlier_faults: Vec<FaultSpan>,
    /// A region, and a span in which its log says that a lease request was late.
    #[serde(default)]
    pub late_leases: Vec<(usize, (Micros, Micros))>,
    /// An application's record, if one has called.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ledger: Option<Ledger>,
}

impl History {
    /// The requests that charge a bucket, with their indices.
    pub fn requests_of(&self, account: &Account) -> impl Iterator<Item = (usize, &Request)> {
        self.requests.iter().enumerate().filter(|(_, request)| account.limits.contains(&request.limit))
    }

    /// The requests of a limit, without those that only other policies have denied, or that had to yield.
    pub fn demand(&self, limit: usize) -> impl Iterator<Item = &Request> + Clone {
        let own = self.limits.get(limit).map(WatchedLimit::policy);
        let is_demand = move |(number, request): &(usize, &Request)| {
            let mut denying = self.objections_to(*number).iter().filter(|said| !said.allowed).peekable();
            request.limit == limit
                && (denying.peek().is_none()
                    || denying.any(|said| Some(&*said.policy) == own && said.reason != Reason::Yielded))
        };
        self.requests.iter().enumerate().filter(is_demand).map(|(_, request)| request)
    }

    /// Those of the run, after the earlier ones.
    pub fn all_faults(&self) -> impl Iterator<Item = &FaultSpan> {
        self.earlier_faults.iter().chain(&self.faults)
    }

    /// Those in the answer to the request with this index.
    #[must_use]
    pub fn objections_to(&self, request: usize) -> &[Objection] {
        self.objections.get(&request).map_or(&[], Vec::as_slice)
    }
}

/// The wakeups of a harness task that came more than [`Self::LATE`] late.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateWakeups {
    /// How many there were.
    pub late: u64,
    /// The longest delay.
    pub worst: Micros,
    /// The sum of the delays.
    pub lost: Micros,
    /// The threads that were ready to run for each core, on average. The kernel wakes a sleeper on time even
    /// while those that compute have to queue.
    #[serde(default)]
    pub queue: u64,
}

impl LateWakeups {
    /// A longer delay is not scheduling noise but a sign of overload.
    pub const LATE: Micros = Micros::millis(250);
    pub const QUEUE_MAX: u64 = 5;
    const COUNT_MAX: u64 = 5;
    const LOST_MAX: Micros = Micros::seconds(2);

    /// Records the delay of one wakeup.
    pub fn add(&mut self, late: Micros) {
        if late > Self::LATE {
            self.late = self.late.saturating_add(1);
            self.worst = self.worst.max(late);
            self.lost += late;
        }
    }

    /// Whether the machine was too overloaded to judge timing-sensitive invariants.
    #[must_use]
    pub fn too_busy(&self) -> bool {
        self.late >= Self::COUNT_MAX || self.lost >= Self::LOST_MAX || self.queue >= Self::QUEUE_MAX
    }
}

/// A group of log lines that differ only in their numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    pub region: usize,
    pub level: LogLevel,
    /// The first line of the group, without its time and level.
    pub text: String,
    pub count: u64,
    /// Whether the scenario allows this error.
    #[serde(default)]
    pub expected: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    #[default]
    Warn,
    Error,
    Panic,
}

/// The tolerances of the invariants. The defaults match docs/guarantees.md for leases of 10 s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Params {
    /// How soon demand must be served after the start, the last fault or a policy change. `None` means two
    /// leases.
    pub recovery: Option<Micros>,
    /// After recovery the cluster must admit this part of what an ideal limiter would.
    pub served_percent: i64,
    /// After recovery each region must admit this part of what its fair share would.
    pub fair_percent: i64,
    /// How long a healthy cluster may take to move tokens to a region.
    pub move_time: Micros,
    /// How long a region may take to serve again after a disabling fault.
    pub restart: Micros,
    /// How far a store's clock may lag when it refills a bucket, on top of drift.
    pub slack: Micros,
    /// The largest error in a clock's speed.
    pub drift_ppm: i64,
    /// The part of a live region's requests that may get a 503 because the store is slow.
    pub unavailable_ppm: i64,
    /// A slower answer counts as missing. With `None`, only the caller's timeout applies.
    pub deadline: Option<Micros>,
}

impl Default for Params {
    fn default() -> Self {
        Self {
            recovery: None,
            served_percent: 95,
            fair_percent: 50,
            move_time: Micros::seconds(2),
            restart: Micros::seconds(3),
            slack: Micros::millis(250),
            drift_ppm: DRIFT_PPM,
            unavailable_ppm: 10_000,
            deadline: None,
        }
    }
}

impl Params {
    /// The stated recovery time, or else twice this limit's longest lease.
    #[must_use]
    pub fn recovery_of(&self, limit: &WatchedLimit) -> Micros {
        let lease = |version: &LimitVersion| {
            version.rate.time_for(version.burst).unwrap_or(LEASE_MAX).clamp(LEASE_MIN, LEASE_MAX)
        };
        let limited = limit.editions.iter().filter(|version| !version.is_unlimited());
        let leases = limited.map(lease).max().unwrap_or(LEASE_MIN);
        self.recovery.unwrap_or(leases + leases)
    }

    /// The lowest true refill rate: discounted once by the daemon, and once more for a slow clock.
    #[must_use]
    pub fn rate_min(&self, rate: Rate) -> Rate {
        rate.discount(DRIFT_PPM).discount(self.drift_ppm)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunInfo {
    /// `sim seed 17`, `cluster minority-cut-off`.
    pub title: String,
    /// A short description.
    pub about: String,
    /// The command line that repeats the run.
    pub replay: String,
}

/// One bucket and its limit over time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WatchedLimit {
    /// The policy and the bucket's values: `tenant-requests tenant=42`.
    pub name: String,
    /// The versions of the limit, sorted by `from`.
    pub editions: Vec<LimitVersion>,
}

impl WatchedLimit {
    /// The name of its policy.
    #[must_use]
    pub fn policy(&self) -> &str {
        self.name.split(' ').next().unwrap_or_default()
    }

    /// The version in force at `now`, or `None` before the first.
    #[must_use]
    pub fn version_at(&self, now: Micros) -> Option<&LimitVersion> {
        self.editions.iter().rev().find(|version| version.from <= now)
    }
}

/// A limit's guarantees from `from` until the next version begins.
///
/// The time from sending a policy change until it settles is a version of its own. It has the weaker
/// guarantee of both policies in each field.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LimitVersion {
    pub from: Micros,
    pub mode: Mode,
    /// The refill rate of all regions together.
    pub rate: Rate,
    pub burst: Tokens,
    /// How far all regions together may exceed the burst. Zero unless the mode is approximate.
    pub overshoot: Tokens,
    /// By region, the rate and burst that it may always spend. During a change, the smaller of old and new.
    pub reserves: Vec<(Rate, Tokens)>,
    /// By region, the most it may spend in split mode. During a change, the larger of old and new. If empty,
    /// [`Self::reserves`] applies.
    #[serde(default)]
    pub parts_max: Vec<(Rate, Tokens)>,
    /// Whether a change is under way. The pool may then have leased more than it has.
    #[serde(default)]
    pub changing: bool,
    #[serde(default)]
    pub on_partition: Option<OnPartition>,
    /// Set for a quota that may come back during the run.
    #[serde(default)]
    pub renewal: Option<Renewal>,
    #[serde(default)]
    pub on_store_failure: OnStoreFailure,
    /// The credit that pays once this quota is used up, and how much more its bound allows.
    #[serde(default)]
    pub credit: (Tokens, Tokens),
    /// The least that another quota with the same credit has left for the whole run.
    #[serde(default)]
    pub plan_left: Option<Tokens>,
    /// What a quota had spent before the run.
    #[serde(default)]
    pub spent: Tokens,
}

/// When a quota comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Renewal {
    /// All of it at `first`, and after each further `length`.
    Fixed { first: Micros, length: Micros },
    /// Each token `length` after it was spent.
    Sliding { length: Micros },
}

impl LimitVersion {
    /// The version for a settled policy.
    #[must_use]
    pub fn of(from: Micros, mode: policy::Mode, division: &Division) -> Self {
        let parts: Vec<_> = division.shares.iter().map(|part| (part.rate, part.burst)).collect();
        Self {
            from,
            mode: mode.into(),
            rate: division.rate,
            burst: division.burst,
            overshoot: division.overshoot(),
            reserves: parts.clone(),
            parts_max: parts,
            ..Self::default()
        }
    }

    /// The version for a policy that is unlimited or removed.
    #[must_use]
    pub fn unlimited(from: Micros) -> Self {
        Self { from, burst: Tokens::MAX, ..Self::default() }
    }

    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        self.burst == Tokens::MAX
    }

    /// The version that applies from sending a change to `next` until it settles. Chain calls for overlapping
    /// changes.
    #[must_use]
    pub fn changing_to(&self, from: Micros, next: &Self) -> Self {
        Self {
            from,
            mode: self.mode.during_change_to(next.mode),
            rate: self.rate.max(next.rate),
            burst: self.burst.max(next.burst),
            overshoot: self.overshoot.max(next.overshoot),
            reserves: zip_padded(&self.reserves, &next.reserves, |a, b| (a.0.min(b.0), a.1.min(b.1))),
            parts_max: zip_padded(self.largest_shares(), next.largest_shares(), |a, b| {
                (a.0.max(b.0), a.1.max(b.1))
            }),
            changing: true,
            on_partition: (self.is_local() || next.is_local()).then_some(OnPartition::Local),
            renewal: self.renewal.or(next.renewal),
            on_store_failure: if self.on_store_failure.allows() { self } else { next }.on_store_failure,
            credit: (self.credit.0.max(next.credit.0), self.credit.1.max(next.credit.1)),
            plan_left: self.plan_left.zip(next.plan_left).map(|(own, next)| own.max(next)),
            spent: self.spent,
        }
    }

    /// Whether a region that is cut off gives itself the whole limit.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.on_partition == Some(OnPartition::Local)
    }

    /// The most tokens that all regions together may hold.
    #[must_use]
    pub fn cap(&self) -> Tokens {
        self.burst + self.overshoot + self.credit.0 + self.credit.1
    }

    /// The rate and burst that this region may always spend.
    #[must_use]
    pub fn reserve(&self, region: usize) -> (Rate, Tokens) {
        self.reserves.get(region).copied().unwrap_or_default()
    }

    /// The most rate and burst that this region may spend in split mode.
    #[must_use]
    pub fn share_max(&self, region: usize) -> (Rate, Tokens) {
        self.largest_shares().get(region).copied().unwrap_or_default()
    }

    fn largest_shares(&self) -> &[(Rate, Tokens)] {
        if self.parts_max.is_empty() { &self.reserves } else { &self.parts_max }
    }
}

/// Combines two slices element by element, padding the shorter with defaults.
fn zip_padded<T: Copy + Default>(a: &[T], b: &[T], with: impl Fn(T, T) -> T) -> Vec<T> {
    let at = |parts: &[T], i: usize| parts.get(i).copied().unwrap_or_default();
    (0..a.len().max(b.len())).map(|i| with(at(a, i), at(b, i))).collect()
}

/// A policy's consistency mode, without its parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    #[default]
    Strict,
    Approximate,
    Split,
}

impl Mode {
    /// The mode whose bound holds throughout a change from `self` to `other`.
    fn during_change_to(self, other: Self) -> Self {
        match (self, other) {
            (Self::Approximate, _) | (_, Self::Approximate) => Self::Approximate,
            (Self::Split, Self::Split) => Self::Split,
            (Self::Strict | Self::Split, Self::Strict | Self::Split) => Self::Strict,
        }
    }
}

impl From<policy::Mode> for Mode {
    fn from(mode: policy::Mode) -> Self {
        match mode {
            policy::Mode::Strict => Self::Strict,
            policy::Mode::Approximate { .. } => Self::Approximate,
            policy::Mode::Split => Self::Split,
        }
    }
}

/// One request, as its caller saw it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    pub region: usize,
    pub limit: usize,
    pub cost: Tokens,
    pub sent: Micros,
    /// When the answer arrived or the caller gave up.
    pub answered: Micros,
    pub outcome: Outcome,
}

/// One replica's view of one limit's ledger.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PoolSample {
    pub at: Micros,
    pub limit: usize,
    /// The region that was sampled.
    pub by: usize,
    /// The bucket's level in that region's store, if known.
    pub level: Option<Tokens>,
    /// The pool's free rate, free burst and level. The first two may be negative while a policy shrinks.
    pub free: (Rate, Tokens, Tokens),
    /// By region, the leased rate and burst as the pool counts them.
    pub lent: Vec<(Rate, Tokens)>,
    /// The rate and burst of all reserves as the pool counts them.
    pub reserved: (Rate, Tokens),
    /// The limit's rate and burst, including overshoot.
    pub whole: (Rate, Tokens),
    /// Whether the ledger failed to balance, so that the pool grants nothing.
    pub frozen: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(mode: Mode, rate: i64, parts: &[(i64, i64)]) -> LimitVersion {
        let parts: Vec<_> = parts.iter().map(|(r, b)| (Rate(*r), Tokens(*b))).collect();
        LimitVersion {
            mode,
            rate: Rate(rate),
            reserves: parts.clone(),
            parts_max: parts,
            ..LimitVersion::default()
        }
    }

    #[test]
    fn a_change_guarantees_the_smaller_reserve_and_allows_the_larger_share() {
        let (old, new) = (version(Mode::Split, 10, &[(5, 1), (5, 9)]), version(Mode::Split, 8, &[(8, 8)]));
        let both = old.changing_to(Micros(7), &new);
        assert_eq!(
            (both.from, both.rate, both.mode, both.changing),
            (Micros(7), Rate(10), Mode::Split, true)
        );
        assert_eq!(both.reserves, [(Rate(5), Tokens(1)), (Rate(0), Tokens(0))]);
        assert_eq!(both.parts_max, [(Rate(8), Tokens(8)), (Rate(5), Tokens(9))]);
        assert_eq!(old.changing_to(Micros(0), &version(Mode::Strict, 1, &[])).mode, Mode::Strict);
        assert_eq!(version(Mode::Strict, 1, &[]).changing_to(Micros(0), &old).mode, Mode::Strict);
    }

    #[test]
    fn a_history_of_an_older_run_can_be_read() {
        let json = r#"{"run":{"title":"t","about":"","replay":""},"regions":[],"limits":[{"name":"n","editions":
            [{"from":0,"mode":"split","rate":1,"burst":2,"overshoot":0,"reserves":[[1,2]]}]}],"requests":[],
            "faults":[],"samples":[],"healed":null,"end":5}"#;
        let history: History = serde_json::from_str(json).unwrap();
        assert_eq!(history.params, Params::default());
        assert_eq!(history.limits[0].editions[0].share_max(0), (Rate(1), Tokens(2)));
    }
}
