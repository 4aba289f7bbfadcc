//! Whether a bucket surely had room for the requests that were not admitted.
//!
//! The room is what the cluster's own admissions have left, so a greedy customer is judged like any other. A
//! charge counts from its sending, and what comes back counts a moment after it was confirmed.
//!
//! Requests that yield are left out. The others then have the rate, and the burst that those leave.
//!
//! Each quota of a plan is taken with all of the credit. A request had room if it had under every one.

use crate::judge::history::Span;
use crate::ledger::{Bucket, Call, Ledger, paid_by};
use crate::marks;
use crate::oracle::Outcome;
use crate::reference::Reference;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::limit::{Algorithm, Limit};
use quorate_quota::policy::{Fraction, Mode, Policy, empty_burst_max};
use quorate_quota::verdict::Reason;
use std::collections::BTreeSet;

/// What a settlement or a release returns has reached the other regions after this time.
const RETURNED_AFTER: Micros = Micros::seconds(1);
/// Rates are enforced 1% low, and a clock may be as slow again.
const RATE_PERCENT: i64 = 97;

/// A customer's index, and that of one of its calls.
type CallId = (usize, usize);

/// What the buckets say of the calls that were not admitted.
#[derive(Default)]
pub(super) struct Room {
    /// A bucket and its credit may have lacked the room for them.
    pub lacking: BTreeSet<CallId>,
    /// They had room only because earlier calls with room were not admitted either.
    pub surplus: BTreeSet<CallId>,
}

enum Event {
    /// It counts until this time, or else until a rate has repaid it.
    Charge(i64, Option<Micros>),
    /// A request that was not admitted has been sent, or answered.
    Ask(CallId, i64),
    /// What it would have charged, and until when.
    Want(CallId, i64, Option<Micros>),
}

impl Room {
    pub fn of(ledger: &Ledger, buckets: &[&Bucket]) -> Self {
        let mut room = Self::default();
        buckets.iter().for_each(|bucket| room.add(ledger, bucket));
        // A call that lacks room under one limit uses up none under another, which only a second pass knows.
        room.surplus.clear();
        buckets.iter().for_each(|bucket| room.add(ledger, bucket));
        room
    }

    /// Whether a call was admitted, or should have been.
    pub fn is_within(&self, call: CallId) -> bool {
        !self.lacking.contains(&call) && !self.surplus.contains(&call)
    }

    fn add(&mut self, ledger: &Ledger, bucket: &Bucket) {
        let policy = ledger.policy_of(bucket);
        let leave = least_leave(policy).filter(|_| ledger.calls_to(bucket).any(|call| call.yields));
        let limits = Vec::from_iter(ledger.limits(bucket).into_iter().map(|(span, limit)| {
            (
                span,
                Vec::from_iter((0..ledger.regions.len()).map(|region| sure(ledger, policy, &limit, region))),
            )
        }));
        let promotion = ledger.promotion(ledger.credit_of(bucket).unwrap_or(bucket));
        let expiry = promotion.map(|own| (own.valid_until(), own.amount - own.least_paid()));
        // Beside each counter, what it would be if it had also admitted each call that fitted.
        let mut counters = vec![(Reference::default(), Reference::default()); ledger.regions.len()];
        for (at, region, event) in events(ledger, bucket) {
            let (counter, ideal) = &mut counters[if policy.mode == Mode::Split { region } else { 0 }];
            let in_force = || limits.iter().filter(|(span, _)| (span.from..=span.to).contains(&at));
            let sizes = in_force().map(|(_, by_region)| by_region[region].0);
            let expired = expiry.filter(|(from, _)| at >= *from).map_or(0, |(_, most)| most);
            let bought = bought(ledger, bucket, Span { from: at, to: at }) - expired;
            let size = leave.unwrap_or(Fraction::ALL).of_tokens(sizes.min().unwrap_or_default());
            counter.advance(at).size = size + Tokens::whole(bought);
            counter.rate = in_force().map(|(_, by_region)| by_region[region].1).min().unwrap_or_default();
            (ideal.advance(at).size, ideal.rate) = (counter.size, counter.rate);
            match event {
                Event::Charge(cost, until) => {
                    counter.charge(Tokens::whole(cost), until);
                    ideal.charge(Tokens::whole(cost), until);
                }
                Event::Ask(call, cost) => {
                    let cost = Tokens::whole(cost);
                    // A part of a lease's burst may stay empty.
                    let is_leased = policy.leases_rate() && ledger.regions.len() > 1;
                    let empty =
                        empty_burst_max(counter.size, cost).min((counter.size - cost).or_zero().percent(50));
                    let kept = match leave {
                        Some(_) => Tokens::ZERO,
                        None => {
                            most_kept(policy, &ledger.customers[call.0].calls[call.1], counter.size, cost)
                        }
                    };
                    let needed = cost + kept + if is_leased { empty } else { Tokens::ZERO };
                    self.lacking.extend((counter.left() < needed).then_some(call));
                }
                Event::Want(call, cost, until) if !self.lacking.contains(&call) => {
                    self.surplus.extend((!ideal.admit(Tokens::whole(cost), until)).then_some(call));
                }
                Event::Want(..) => {}
            }
        }
    }
}

/// The part of the burst that every request that yields must leave.
fn least_leave(policy: &Policy) -> Option<Fraction> {
    policy.floors()?.yields.iter().map(|rule| rule.leave).min()
}

/// If the `policy` has told a call to yield: the most that it may have had to leave of this `size`.
fn most_kept(policy: &Policy, call: &Call, size: Tokens, cost: Tokens) -> Tokens {
    let has_yielded =
        call.entries.iter().any(|of| *of.policy == *policy.name && of.reason == Reason::Yielded);
    let Some(sharing) = policy.floors().filter(|_| has_yielded) else { return Tokens::ZERO };
    let leave = sharing.yields.iter().map(|rule| rule.leave).max().unwrap_or(Fraction::NONE);
    marks::tokens(marks::part(sharing, leave, 1.0), size, cost)
}

/// What has happened to a bucket, in order, each with its time and its region.
fn events(ledger: &Ledger, bucket: &Bucket) -> Vec<(Micros, usize, Event)> {
    let (policy, mut events) = (ledger.policy_of(bucket), Vec::new());
    for customer in &bucket.callers {
        for (number, call) in ledger.customers[*customer].calls.iter().enumerate() {
            if call.yields && least_leave(policy).is_some() {
                continue;
            }
            let (id, cost, mut own) = ((*customer, number), call.estimate.under(policy), Vec::new());
            if call.outcome != Outcome::Allowed {
                own.extend([call.span.from, call.span.to].map(|at| (at, Event::Ask(id, cost))));
                // Nobody knows for how long it would have held its permits.
                let want = Event::Want(id, cost, counts_until(ledger, bucket, call));
                own.extend(policy.permits().is_none().then_some((call.span.to, want)));
            }
            own.extend(charges(ledger, bucket, call));
            events.extend(own.into_iter().map(|(at, event)| (at, call.region, event)));
        }
    }
    events.sort_by_key(|(at, ..)| *at);
    events
}

/// The top-ups of a bucket, and all of its credit.
fn bought(ledger: &Ledger, bucket: &Bucket, during: Span) -> i64 {
    let credit = ledger.credit_of(bucket).map_or(0, |credit| ledger.size(credit, during).least);
    ledger.added(bucket, during).least + credit
}

/// The size and the rate that one region can have of a limit.
fn sure(ledger: &Ledger, policy: &Policy, limit: &Limit, region: usize) -> (Tokens, Rate) {
    let Some(division) = Policy { limit: limit.clone(), ..policy.clone() }.divide(&ledger.regions) else {
        return (Tokens::MAX, Rate::ZERO);
    };
    let others =
        || division.shares.iter().enumerate().filter(|(other, _)| *other != region).map(|(_, own)| own);
    let gives_up_reserves = division.pooled && policy.period().is_some() && !policy.has_short_windows();
    let reserved = if gives_up_reserves { Tokens::ZERO } else { others().map(|share| share.burst).sum() };
    let rate = division.rate - others().map(|share| share.rate).sum();
    let rate = if policy.is_token_bucket() { rate.percent(RATE_PERCENT) } else { Rate::ZERO };
    (policy.scale.shown(division.burst - reserved), rate)
}

/// When a call's charge ends, unless a rate repays it.
fn counts_until(ledger: &Ledger, bucket: &Bucket, call: &Call) -> Option<Micros> {
    let (policy, last) = (ledger.policy_of(bucket), call.last_answer());
    match policy.limit {
        Limit::Concurrent(permits) => {
            let is_sure = ledger.cost(call, policy).most == call.estimate.under(policy);
            Some(call.released.filter(|_| is_sure).unwrap_or(call.span.to + permits.ttl) + RETURNED_AFTER)
        }
        Limit::Quota(quota) if quota.algorithm != Algorithm::FixedWindow => {
            // `split` estimates a sliding window from this one and the last.
            let is_estimate = policy.mode == Mode::Split && quota.algorithm == Algorithm::SlidingWindow;
            let window = Micros::seconds(quota.per.seconds());
            Some(last + window.percent(if is_estimate { 200 } else { 125 }) + RETURNED_AFTER)
        }
        _ => ledger.window_end(bucket, last),
    }
}

/// The most that a call has charged at any time, each with the time from which it counts.
fn charges(ledger: &Ledger, bucket: &Bucket, call: &Call) -> Vec<(Micros, Event)> {
    let policy = ledger.policy_of(bucket);
    let (cost, estimate) = (ledger.cost(call, policy), call.estimate.under(policy));
    let (is_admitted, until) = (call.outcome == Outcome::Allowed, counts_until(ledger, bucket, call));
    let peak = cost.most.max(if is_admitted { estimate } else { 0 });
    // What credit pays does not come back with the quota's next window.
    let by_credit = ledger.credit_of(bucket).map_or(0, |credit| match cost.least == cost.most {
        true => paid_by(&call.entries, ledger.policy_of(credit)) + (cost.most - estimate).max(0),
        false => peak,
    });
    let by_credit = by_credit.clamp(0, peak);
    let mut charges = vec![
        (call.span.from, Event::Charge(peak - by_credit, until)),
        (call.span.from, Event::Charge(by_credit, Some(Micros::MAX))),
    ];
    if policy.period().is_some() {
        let (refund, at) = (peak - cost.most, call.last_answer() + RETURNED_AFTER);
        charges.push((at, Event::Charge(-refund.min(by_credit), Some(Micros::MAX))));
        charges.push((at, Event::Charge(-(refund - by_credit).max(0), until)));
    }
    charges.retain(|(_, event)| !matches!(event, Event::Charge(0, _)));
    charges
}
