//! A fake limiter: exact token buckets in a map, a manual clock and injectable failures.

use quorate_limiter::Funds;
use quorate_limiter::calls::{Answer, Call, CallError};
use quorate_limiter::new_buckets::Caller;
use quorate_limiter::uncharged::UnchargedWait;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::matching::{ChargeLimit, Matched, MatchedCharge, Matcher, Request, RequestError};
use quorate_quota::policy::{KeyMatch, Mode, OnStoreFailure, Policy, ValueMatch};
use quorate_quota::verdict::{LimitVerdict, ReportedLimit, Verdict};
use quorate_server::Decide;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;

#[derive(Clone)]
pub struct Limiter(Arc<Inner>, Caller);

struct Inner {
    policies: Vec<Policy>,
    matcher: Matcher,
    unmatched: bool,
    state: Mutex<State>,
    /// Requests of domain `gated` wait for a permit (until their deadline).
    gate: Semaphore,
}

#[derive(Default)]
struct State {
    now: Micros,
    down: bool,
    buckets: HashMap<BucketId, (Tokens, Micros)>,
    deadlines: Vec<Option<Duration>>,
    callers: Vec<Caller>,
}

impl Limiter {
    pub fn new(policies: Vec<Policy>) -> Self {
        Self::with_unmatched(policies, true)
    }

    pub fn with_unmatched(policies: Vec<Policy>, unmatched: bool) -> Self {
        let matcher = Matcher::new((0..).zip(&policies));
        let (state, gate) = (Mutex::default(), Semaphore::new(0));
        Self(Arc::new(Inner { policies, matcher, unmatched, state, gate }), Caller::ANYONE)
    }

    /// Advances the clock.
    pub fn advance(&self, time: Micros) {
        self.0.state.lock().unwrap().now += time;
    }

    /// Starts or ends a simulated store outage.
    pub fn set_store_down(&self, down: bool) {
        self.0.state.lock().unwrap().down = down;
    }

    /// Releases this many gated requests.
    pub fn open_gate(&self, requests: usize) {
        self.0.gate.add_permits(requests);
    }

    /// The deadlines of all requests so far.
    pub fn deadlines(&self) -> Vec<Option<Duration>> {
        self.0.state.lock().unwrap().deadlines.clone()
    }

    /// The callers of all requests so far.
    pub fn callers(&self) -> Vec<Caller> {
        self.0.state.lock().unwrap().callers.clone()
    }

    fn decide(&self, request: &Request<'_>) -> Result<Verdict, RequestError> {
        let Inner { policies, matcher, unmatched, state, .. } = &*self.0;
        let Matched { charges, .. } = matcher.charges(request)?;
        let mut state = state.lock().unwrap();
        let State { now, down, buckets, .. } = &mut *state;
        // Refill and check every bucket.
        let mut seen = Vec::new();
        for charge in &charges {
            let Some(limit) = bucket(policies, charge) else { continue };
            let (level, at) = buckets.entry(charge.bucket).or_insert((limit.burst(), *now));
            *level = (*level + limit.rate().during(*now - *at)).min(limit.burst());
            *at = *now;
            seen.push(charge.cost <= *level);
        }
        // Charge all buckets or none.
        let all = seen.iter().all(|fits| *fits) && !*down;
        let mut seen = seen.into_iter();
        let answer = |charge: &MatchedCharge| {
            let (reported_limit, descriptor, cost) =
                (reported_limit(policies, charge), charge.descriptor, charge.cost);
            let Some(limit) = bucket(policies, charge) else {
                return LimitVerdict::unlimited(reported_limit, descriptor);
            };
            if *down {
                let policy = charge.policy().map(|id| &policies[id as usize]);
                let allow = policy.is_some_and(|p| p.on_store_failure == OnStoreFailure::Allow);
                return LimitVerdict::unavailable(reported_limit, descriptor, cost, allow);
            }
            let (level, _) = buckets.get_mut(&charge.bucket).unwrap();
            if all {
                *level = (*level - cost).min(limit.burst());
            }
            let fits = seen.next().unwrap();
            Funds::of_bucket(*level, limit.rate(), limit.burst()).verdict(
                reported_limit,
                descriptor,
                cost,
                fits,
            )
        };
        let limits = charges.iter().map(answer).collect();
        let descriptors = request.descriptors();
        Ok(Verdict::new(limits, descriptors, *unmatched))
    }
}

fn reported_limit<'a>(policies: &'a [Policy], charge: &MatchedCharge) -> ReportedLimit<'a> {
    match charge.limit {
        ChargeLimit::Policy(id) | ChargeLimit::Resized { policy: id, .. } => (&policies[id as usize]).into(),
        ChargeLimit::Override { limit, policy, .. } => {
            let policy = &policies[policy.expect("tests override policies") as usize];
            ReportedLimit { limit: Some(limit.into()), ..policy.into() }
        }
    }
}

fn bucket(policies: &[Policy], charge: &MatchedCharge) -> Option<TokenBucket> {
    match (charge.limit, charge.policy().map(|id| &policies[id as usize].limit)) {
        (ChargeLimit::Override { limit, .. }, _) => Some(limit),
        (_, Some(Limit::TokenBucket(bucket))) => Some(*bucket),
        _ => None,
    }
}

impl Decide for Limiter {
    async fn call(
        &self,
        request: &Request<'_>,
        Call { deadline, .. }: Call<'_>,
    ) -> Result<Answer, CallError> {
        {
            let mut state = self.0.state.lock().unwrap();
            state.deadlines.push(deadline);
            state.callers.push(self.1);
        }
        if request.domain == "gated" {
            let _counted = UnchargedWait::begin();
            let permit = self.0.gate.acquire();
            match deadline {
                // At the deadline, decide without the permit.
                Some(deadline) => drop(tokio::time::timeout(deadline, permit).await),
                None => permit.await.unwrap().forget(),
            }
        }
        Ok(self.decide(request)?.into())
    }

    fn on_behalf_of(&self, caller: Caller) -> Self {
        Self(Arc::clone(&self.0), caller)
    }
}

/// A split policy over any values of these keys.
pub fn policy(name: &str, keys: &[&str], amount: u64, per: Unit, burst: u64) -> Policy {
    let any = |key: &&str| KeyMatch { key: (*key).into(), value: ValueMatch::Any };
    Policy {
        name: name.into(),
        domain: "api".into(),
        matches: keys.iter().map(any).collect(),
        ..Policy::new(Limit::TokenBucket(TokenBucket { amount, per, burst }), Mode::Split)
    }
}
