//! Finds the requests that were not admitted although their customer could pay.
//!
//! One such denial breaks no promise, since tokens take time to move between regions. A *lock-out* does,
//! unless a fault explains it that the policy does not promise to serve through.

use super::finding::{Blame, Finding, Harm, Topic};
use super::room::Room;
use super::{Audit, advice};
use crate::figures::seconds;
use crate::judge::history::Span;
use crate::ledger::{Bucket, Call, Customer, Entry, Ledger, Purchase};
use crate::oracle::{FaultSpan, Outcome};
use crate::prices::{Price, is_in_fault, is_priced};
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::LIVENESS_DEFAULT;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason;
use std::collections::BTreeSet;

/// A customer is locked out if a region admits none of so many requests, for so long.
const LOCK_OUT: (usize, Micros) = (3, Micros::seconds(5));
/// A shorter `wait` may end before a lease from another region has come.
const WAIT_MIN: Micros = Micros::millis(500);
/// Tokens of a lease that a fault has ended may be lacking for this long after it.
const AFTERMATH: Micros = Micros::seconds(60);
/// Daemons must decide again this long after Redis is back from its maintenance.
const RECONNECT: Micros = Micros::seconds(2);

pub(super) fn judge(ledger: &Ledger, audit: &mut Audit) {
    let called = BTreeSet::from_iter(ledger.customers.iter().flat_map(|customer| &customer.buckets));
    let called = called.into_iter().map(|bucket| &ledger.buckets[*bucket]);
    let called = Vec::from_iter(called.filter(|bucket| is_priced(ledger.policy_of(bucket))));
    let (room, mut unknown) = (Room::of(ledger, &called), BTreeSet::new());
    for bucket in called {
        let name = &*ledger.policy_of(bucket).name;
        if ledger.knows(bucket) {
            price(ledger, bucket, &room, audit.prices.of(name));
        } else {
            unknown.insert(name);
            audit.unjudged.insert(format!("Others may use the bucket of `{name}` too, so it is not judged."));
        }
    }
    for (number, customer) in ledger.customers.iter().enumerate() {
        let is_unknown = |entry: &Entry| !entry.allowed && unknown.contains(&*entry.policy);
        let mut calls = Vec::from_iter(customer.calls.iter().enumerate().filter(|(_, call)| !call.yields));
        calls.sort_by_key(|(_, call)| (call.region, call.span.from));
        let could_pay = |(at, call): &(usize, &Call)| {
            !room.lacking.contains(&(number, *at)) && !call.entries.iter().any(is_unknown)
        };
        let counts = |at: usize| !room.surplus.contains(&(number, at));
        audit.count(Topic::Requests, calls.iter().filter(|own| could_pay(own) && counts(own.0)).count());
        let is_wronged = |own: &(usize, &Call)| could_pay(own) && own.1.outcome != Outcome::Allowed;
        let runs = calls.chunk_by(|a, b| (a.1.region, is_wronged(a)) == (b.1.region, is_wronged(b)));
        let mut own = Audit::default();
        for run in runs.filter(|run| is_wronged(&run[0])) {
            let findings = findings(ledger, customer, &Vec::from_iter(run.iter().map(|(_, call)| *call)));
            for ((at, _), finding) in run.iter().zip(findings) {
                own.add(Finding { count: counts(*at).into(), ..finding });
            }
        }
        // Each surplus request had room, so a lock-out of only such requests still breaks the promise.
        for finding in own.findings.into_iter().filter(|own| own.count > 0 || own.blame == Blame::Broken) {
            audit.count(Topic::Requests, usize::from(finding.count == 0));
            audit.add(Finding { customers: 1, count: finding.count.max(1), ..finding });
        }
    }
}

/// Counts a bucket's requests within the limit. One that got no answer counts against each of its policies.
fn price(ledger: &Ledger, bucket: &Bucket, room: &Room, price: &mut Price) {
    let policy = ledger.policy_of(bucket);
    let is_own =
        |entry: &Entry| *entry.policy == *policy.name || policy.then.as_deref() == Some(&*entry.policy);
    for customer in &bucket.callers {
        for (number, call) in ledger.customers[*customer].calls.iter().enumerate() {
            let denying = || call.entries.iter().filter(|entry| !entry.allowed);
            let is_denied =
                call.outcome != Outcome::Allowed && (denying().next().is_none() || denying().any(is_own));
            if call.yields || !room.is_within((*customer, number)) {
                price.is_reached |= denying().any(is_own);
                continue;
            }
            let is_hit = is_in_fault(&ledger.faults, call.region, call.span.from);
            price.count_within(is_hit);
            if is_denied {
                price.count_denied(call.outcome, is_hit);
            }
        }
    }
}

/// One for each of a customer's denials in a row. Those at a stated price do not make the others a lock-out.
fn findings(ledger: &Ledger, customer: &Customer, run: &[&Call]) -> Vec<Finding> {
    let span = |calls: &[&Call]| Span { from: calls[0].span.from, to: calls[calls.len() - 1].span.from };
    let is_long =
        |calls: &[&Call]| calls.len() >= LOCK_OUT.0 && span(calls).to - span(calls).from >= LOCK_OUT.1;
    let finding =
        |call, is_locked_out| Denial { ledger, customer, call, during: span(run), is_locked_out }.finding();
    let is_stated = |call| finding(call, true).blame == Blame::Price;
    let others = Vec::from_iter(run.iter().copied().filter(|call| !is_stated(call)));
    run.iter().map(|call| finding(call, is_long(if is_stated(call) { run } else { &others }))).collect()
}

struct Denial<'a> {
    ledger: &'a Ledger,
    customer: &'a Customer,
    call: &'a Call,
    /// For how long the region has admitted none of the customer's requests.
    during: Span,
    is_locked_out: bool,
}

impl Denial<'_> {
    fn finding(&self) -> Finding {
        // A quota that is used up says `over_limit` beside the credit that has denied.
        let denying = self.call.entries.iter().filter(|entry| !entry.allowed);
        let cause = denying.min_by_key(|entry| entry.reason == Reason::OverLimit);
        let policy =
            cause.and_then(|cause| self.ledger.policies.iter().find(|own| *own.name == *cause.policy));
        let (blame, advice) = self.blame(policy.zip(cause.map(|cause| cause.reason)));
        let region = &self.ledger.regions[self.call.region];
        Finding {
            policy: cause.map(|cause| cause.policy.clone()).unwrap_or_default(),
            harm: cause.map_or(Harm::Unanswered, |cause| Harm::Denied(cause.reason)),
            blame,
            count: 1,
            customers: 0,
            tokens: 0,
            longest: self.during.to - self.during.from,
            span: self.call.span,
            example: format!("{} in {region}, from {} on", self.customer.name, seconds(self.during.from)),
            advice,
        }
    }

    fn blame(&self, cause: Option<(&Policy, Reason)>) -> (Blame, String) {
        let faults = Vec::from_iter(self.ledger.faults.iter().filter(|fault| self.may_feel(fault)));
        let here = Vec::from_iter(faults.iter().filter(|fault| fault.regions.contains(&self.call.region)));
        let cannot_wait = self.ledger.regions.len() > 1
            && cause.is_some_and(|(policy, reason)| reason == Reason::NoLease && policy.wait < WAIT_MIN);
        let unless_brief = |blame, advice| match (cannot_wait, self.is_locked_out) {
            (true, _) => (Blame::Price, advice::WAIT.into()),
            (false, true) => (blame, advice),
            (false, false) => (Blame::Price, advice::RETRY.into()),
        };
        let Some((policy, reason)) = cause else {
            return match here.iter().any(|fault| fault.disables) {
                true => (Blame::Price, advice::REPLICAS.into()),
                false => unless_brief(Blame::Broken, String::new()),
            };
        };
        let payer = self.payer(policy, reason);
        let to_serve = advice::to_serve(payer, here.iter().all(|fault| !fault.disables));
        let to_serve = if payer == policy { to_serve } else { format!("For `{}`: {to_serve}", payer.name) };
        let is_open = |fault: &&&FaultSpan| fault.to.is_none_or(|to| self.call.span.from <= to + RECONNECT);
        // Once Redis is back from its maintenance, all must be as without a fault.
        let is_harmless = faults.iter().all(|fault| fault.is_maintenance && !fault.restores);
        // A region that is gone keeps its lease of a rate for a while, and the others take that for its use.
        let has_lease = |fault: &&FaultSpan| self.call.span.from <= fault.from + LIVENESS_DEFAULT + RECONNECT;
        let is_leased = reason == Reason::OverLimit && policy.leases_rate() && faults.iter().any(has_lease);
        let is_held = is_leased || matches!(reason, Reason::NoLease | Reason::Withheld);
        let serves = payer.serves_through_faults();
        match () {
            () if !serves && reason == Reason::StoreUnavailable && here.iter().any(is_open) => {
                (Blame::Price, to_serve)
            }
            () if is_harmless => unless_brief(Blame::Broken, String::new()),
            () if is_held && here.is_empty() && (serves || policy.then.is_some() && self.has_credit()) => {
                unless_brief(Blame::Broken, String::new())
            }
            () if (serves || reason == Reason::OverLimit)
                && here.iter().any(|fault| self.has_bought_in(fault)) =>
            {
                (Blame::Price, advice::CUT_OFF.into())
            }
            () if serves => unless_brief(Blame::Broken, String::new()),
            () if here.iter().any(is_open) => (Blame::Price, to_serve),
            () => unless_brief(Blame::Price, to_serve),
        }
    }

    /// A quota says `over_limit` also if its credit seems to be too little. Then the credit has denied.
    fn payer<'p>(&'p self, policy: &'p Policy, reason: Reason) -> &'p Policy {
        let credit = self.ledger.policies.iter().find(|credit| Some(&credit.name) == policy.then.as_ref());
        credit
            .filter(|credit| {
                self.has_credit() && reason == Reason::OverLimit && !credit.serves_through_faults()
            })
            .unwrap_or(policy)
    }

    fn has_credit(&self) -> bool {
        self.customer.changes.iter().any(|change| !matches!(change.what, Purchase::Plan(_)))
    }

    /// What data loss withholds stays so until somebody gives it back.
    fn may_feel(&self, fault: &FaultSpan) -> bool {
        let is_over =
            fault.to.is_some_and(|to| to + AFTERMATH < self.call.span.from) && !fault.may_lose_data();
        fault.from <= self.call.span.to && !is_over
    }

    /// Whether the customer has bought something during this fault, of which its region may not know yet.
    fn has_bought_in(&self, fault: &FaultSpan) -> bool {
        let heard = fault.to.map_or(Micros::MAX, |to| to + LOCK_OUT.1);
        let is_unheard = |bought: Span| bought.to >= fault.from && bought.from <= self.call.span.to;
        self.call.span.from <= heard && self.customer.changes.iter().any(|change| is_unheard(change.span))
    }
}
