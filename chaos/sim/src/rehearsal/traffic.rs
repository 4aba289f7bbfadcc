//! The tenants and requests with which every variant of one policy is rehearsed.

use super::customers::Customers;
use super::fault::HIT;
use super::generated::{self, Habit, Requests, size};
use crate::replay::trace::{Arrival, Trace};
use crate::rng::SimRng;
use anyhow::ensure;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::{CustomerTerms, limit_of};
use quorate_quota::policy::{Policy, RegionName, ValueMatch};
use std::cmp::Reverse;
use std::ops::Range;

/// Requests go on for this long after the fault.
const AFTERMATH: Micros = Micros::seconds(60);
/// A shorter trace repeats after this time.
const PERIOD_MIN: Micros = Micros::seconds(10);
/// The fault begins after one pass through the trace, or after this time.
const WARM_UP_MAX: Micros = Micros::seconds(600);
/// The greedy tenant begins this long into a fault, once leases have lapsed, and goes on for the second time.
const GREED: (Micros, Micros) = (Micros::seconds(15), Micros::seconds(60));
/// How long a caller pauses a bucket, unless `pause_max` is less.
const PAUSE: Micros = Micros::seconds(10);
/// The most requests of one run.
pub const REQUESTS_MAX: u32 = 5_000_000;

/// What the operator has chosen for the traffic of all policies.
pub struct Conditions {
    pub customers: Customers,
    pub fault_length: Micros,
    /// Tenants are sampled until a run has about so many requests.
    pub requests: usize,
    pub roam: f64,
    pub seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It has called before the fault.
    Returning,
    New,
    /// It asks every region for more than its limit. Only what it gets above the limit counts.
    Greedy,
}

pub struct Tenant {
    pub kind: Kind,
    pub terms: Option<CustomerTerms>,
}

pub struct Traffic {
    /// The first is the one that faults hit.
    pub regions: Vec<RegionName>,
    pub tenants: Vec<Tenant>,
    /// Each with its region, in the order of their times.
    pub requests: Vec<(Arrival, usize)>,
    pub fault: Range<Micros>,
    /// The place in `requests` of one whose caller first pauses its bucket, and for how long.
    pub pause: Option<(usize, Micros)>,
    /// What was assumed, for the operator.
    pub notes: Vec<String>,
}

/// One tenant of a trace, or a generated one.
struct Caller {
    terms: Option<CustomerTerms>,
    requests: Requests,
}

impl Traffic {
    pub fn new(
        policy: &Policy,
        regions: Vec<RegionName>,
        trace: Option<&Trace>,
        conditions: &Conditions,
    ) -> anyhow::Result<Self> {
        let (rng, mut notes) = (SimRng::new(!conditions.seed), Vec::new());
        let (mut callers, period) = match trace {
            Some(trace) => traced(policy, trace, &conditions.customers, &mut notes),
            None => (generate(policy, &conditions.customers, &rng, &mut notes), generated::PERIOD),
        };
        let start = period.min(WARM_UP_MAX);
        let fault = start..start + conditions.fault_length;
        let end = fault.end + AFTERMATH;
        callers.iter_mut().for_each(|caller| caller.requests.retain(|request| request.at < end));
        callers.retain(|caller| !caller.requests.is_empty());
        // Each caller is there twice: from the start, and as a new tenant from the fault on.
        let starts = if has_one_bucket(policy) { vec![Micros::ZERO] } else { vec![Micros::ZERO, start] };
        let passes = starts.iter().map(|from| (end - *from).0 as f64 / period.min(end).0 as f64).sum::<f64>();
        let callers = sample(callers, conditions.requests as f64 / passes, regions.len(), &mut notes);
        ensure!(
            requests_of(&callers) * passes <= f64::from(REQUESTS_MAX),
            "a run of `{}` would have over {REQUESTS_MAX} requests; shorten `--for`, or thin the trace out",
            policy.name
        );
        let mut homes = Homes(regions.iter().map(|region| (policy.weight(region), 0)).collect());
        let mut traffic =
            Self { regions, tenants: Vec::new(), requests: Vec::new(), fault, pause: None, notes };
        for caller in &callers {
            let home = (!has_one_bucket(policy)).then(|| homes.next(caller.requests.len()));
            for from in &starts {
                let count = traffic.regions.len();
                traffic.add(caller, period, *from..end, || match home {
                    Some(home) => roamed(home, count, conditions.roam, &rng),
                    None => homes.next(1),
                });
            }
        }
        traffic.add_greedy(policy);
        traffic.requests.sort_by_key(|(arrival, _)| arrival.at);
        policy.pause_max().into_iter().for_each(|most| traffic.add_pause(most.min(PAUSE)));
        Ok(traffic)
    }

    pub fn is_greedy(&self, tenant: usize) -> bool {
        self.tenants[tenant].kind == Kind::Greedy
    }

    /// Whether one ideal limiter has paused this request's bucket.
    pub fn is_paused(&self, request: &Arrival) -> bool {
        self.pause.is_some_and(|(place, length)| {
            let (first, _) = self.requests[place];
            request.tenant == first.tenant && (first.at..first.at + length).contains(&request.at)
        })
    }

    /// It begins in the region that faults hit, once leases have lapsed.
    fn add_pause(&mut self, length: Micros) {
        let from = self.once_leases_have_lapsed();
        let is_first = |(arrival, region): &(Arrival, usize)| {
            arrival.at >= from && *region == HIT && !self.is_greedy(arrival.tenant)
        };
        self.pause = self.requests.iter().position(is_first).map(|place| (place, length));
        let (seconds, region) = (length.ceil_seconds(), &self.regions[HIT]);
        self.notes
            .extend(self.pause.map(|_| format!("One caller in {region} pauses its bucket for {seconds} s.")));
    }

    fn once_leases_have_lapsed(&self) -> Micros {
        self.fault.start + GREED.0.min((self.fault.end - self.fault.start).percent(50))
    }

    /// Adds a tenant that repeats the caller's requests `during` this time.
    fn add(
        &mut self,
        caller: &Caller,
        period: Micros,
        during: Range<Micros>,
        mut route: impl FnMut() -> usize,
    ) {
        let (tenant, mut kind) = (self.tenants.len(), Kind::New);
        for pass in (0..).map(|n| period.mul_div(n, 1)).take_while(|pass| *pass < during.end) {
            for request in caller.requests.iter().filter(|request| during.contains(&(pass + request.at))) {
                kind = if pass + request.at < self.fault.start { Kind::Returning } else { kind };
                self.requests.push((Arrival { at: pass + request.at, tenant, ..*request }, route()));
            }
        }
        self.tenants.push(Tenant { kind, terms: caller.terms.clone() });
    }

    /// It has the terms of the first tenant that may call, and has called every region before the fault.
    fn add_greedy(&mut self, policy: &Policy) {
        let Some(model) = self.tenants.iter().find(|tenant| tenant.may_call(policy)) else { return };
        let (tenant, terms, start) =
            (self.tenants.len(), model.terms.clone(), self.once_leases_have_lapsed());
        let greed = generated::greed(&limit_of(terms.as_ref(), policy), GREED.1.min(self.fault.end - start));
        let first = greed.first().copied();
        let greed = greed.into_iter().map(|request| Arrival { at: start + request.at, ..request });
        for request in first.into_iter().chain(greed) {
            self.requests
                .extend((0..self.regions.len()).map(|region| (Arrival { tenant, ..request }, region)));
        }
        self.tenants.push(Tenant { kind: Kind::Greedy, terms });
    }
}

impl Tenant {
    /// False if all of its requests are to be denied.
    pub fn may_call(&self, policy: &Policy) -> bool {
        let terms = self.terms.as_ref();
        size(&limit_of(terms, policy)).is_positive() && !terms.is_some_and(|terms| terms.is_suspended)
    }
}

/// Each region's weight, and the requests that it has got.
struct Homes(Vec<(u32, usize)>);

impl Homes {
    /// The region that is furthest below its weight gets these requests.
    fn next(&mut self, requests: usize) -> usize {
        let load = |&(weight, got): &(u32, usize)| (got * 1_000_000).checked_div(weight as usize);
        let home =
            (0..self.0.len()).min_by_key(|region| load(&self.0[*region]).unwrap_or(usize::MAX)).unwrap_or(0);
        self.0[home].1 += requests;
        home
    }
}

fn roamed(home: usize, regions: usize, roam: f64, rng: &SimRng) -> usize {
    let roams = (rng.int(0, 999_999) as f64) < roam * 1e6;
    if roams { (home + 1 + rng.index(regions - 1)) % regions } else { home }
}

/// Whether all matching requests share a bucket, which is then called from every region.
fn has_one_bucket(policy: &Policy) -> bool {
    policy
        .matches
        .iter()
        .all(|key| key.value.shared_as().is_some() || matches!(key.value, ValueMatch::Exact(_)))
}

fn generate(policy: &Policy, customers: &Customers, rng: &SimRng, notes: &mut Vec<String>) -> Vec<Caller> {
    let habits = match (has_one_bucket(policy), policy.floors()) {
        (true, None) => vec![Habit::CROWD],
        (true, Some(_)) => {
            notes.push(
                "Live callers ask for half of the limit, beside a flood that asks for all of it.".into(),
            );
            vec![Habit::FLOODED]
        }
        (false, _) => (0..generated::TENANTS).map(Habit::of).collect(),
    };
    let caller = |(terms, habit): (Option<CustomerTerms>, Habit)| {
        let mut requests = habit.visit(&limit_of(terms.as_ref(), policy), rng);
        if let Some(sharing) = policy.floors() {
            requests.iter_mut().for_each(|request| request.sender = generated::sender(sharing, rng));
        }
        Caller { requests, terms }
    };
    customers.terms(policy, habits.len(), &[], notes).into_iter().zip(habits).map(caller).collect()
}

/// The tenants of a trace, and the time after which it repeats.
fn traced(
    policy: &Policy,
    trace: &Trace,
    customers: &Customers,
    notes: &mut Vec<String>,
) -> (Vec<Caller>, Micros) {
    notes.extend_from_slice(trace.notes());
    let names = if has_one_bucket(policy) { &[][..] } else { trace.names() };
    let (arrivals, terms) = (trace.arrivals(), customers.terms(policy, names.len().max(1), names, notes));
    let largest = terms.iter().map(|terms| size(&limit_of(terms.as_ref(), policy))).max().unwrap_or_default();
    let mostly_fit = arrivals.iter().filter(|arrival| arrival.cost <= largest).count() * 2 >= arrivals.len();
    let counts_requests = policy.cost.is_none() && (policy.permits().is_some() || !mostly_fit);
    if counts_requests && !mostly_fit {
        notes.push(
            "Each request costs 1: the policy names no `cost`, and most of the trace's exceed its limit."
                .into(),
        );
    }
    let mut callers = Vec::from_iter(terms.into_iter().map(|terms| Caller { terms, requests: Vec::new() }));
    for arrival in arrivals {
        let caller = if names.is_empty() { 0 } else { arrival.tenant };
        let cost = if counts_requests { Tokens::whole(1) } else { arrival.cost };
        callers[caller].requests.push(Arrival { cost, ..*arrival });
    }
    let length = arrivals.last().map_or(Micros::ZERO, |last| last.at + Micros(1));
    (callers, Micros::seconds(length.ceil_seconds()).max(PERIOD_MIN))
}

/// Keeps callers with about so many `requests`, the busiest first. Tenants do not affect each other, and
/// evenly spaced ranks keep the mix of light and heavy ones.
fn sample(mut callers: Vec<Caller>, requests: f64, at_least: usize, notes: &mut Vec<String>) -> Vec<Caller> {
    let tokens = |caller: &Caller| caller.requests.iter().map(|request| request.cost).sum::<Tokens>();
    callers.sort_by_cached_key(|caller| Reverse((caller.requests.len(), tokens(caller))));
    let all = callers.len();
    let kept = ((all as f64 * requests / requests_of(&callers)) as usize).max(at_least);
    if kept >= all {
        return callers;
    }
    notes.push(format!("A sample of {kept} of the {all} tenants; --requests makes it larger."));
    let mut ranks = (0..kept).map(|n| (2 * n + 1) * all / (2 * kept)).peekable();
    callers
        .into_iter()
        .enumerate()
        .filter_map(|(rank, caller)| ranks.next_if_eq(&rank).map(|_| caller))
        .collect()
}

fn requests_of(callers: &[Caller]) -> f64 {
    callers.iter().map(|caller| caller.requests.len()).sum::<usize>() as f64
}
