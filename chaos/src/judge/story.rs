//! A bucket's history as text.

use super::books::Books;
use super::history::{Call, Change, History, Request, Span};
use quorate::quota::amount::Micros;
use quorate::quota::policy::{Mode, Policy};
use std::fmt::Write as _;

/// Everything that has happened to the bucket up to this call, and then the `truth`.
pub fn of(books: &Books<'_>, truth: &str) -> String {
    let (bucket, history, now) = (books.bucket, books.bucket.history, books.call.span.to);
    let calls = books.earlier().map(|call| (call.span, call_text(history, call, bucket.number)));
    let actions = bucket.actions_by(now).map(|action| match &action.change {
        Change::Apply(policy) => (action.span, format!("Apply({})", policy_text(policy))),
        change => (action.span, format!("{change:?}")),
    });
    let faults = history.faults.iter().filter(|fault| fault.span.from <= now);
    let faults = faults.map(|fault| (fault.span, format!("r{} {:?}", fault.region, fault.trouble)));
    let mut events = Vec::from_iter(calls.chain(actions).chain(faults));
    events.sort_by_key(|(span, _)| span.from);
    events
        .push((books.call.span, format!("{}\n  but {truth}", call_text(history, books.call, bucket.number))));
    let (tenant, regions, round_trip) =
        (bucket.tenant, history.regions.len(), history.round_trip.ceil_millis());
    let mut text =
        format!("  t{tenant}, {}; {regions} regions, round trip {round_trip} ms", policy_text(bucket.policy));
    for (Span { from, to }, event) in events {
        let _ = write!(text, "\n  {:>9} +{:<8} {event}", time(Some(from)), time(Some(to - from)));
    }
    text
}

pub fn time(time: Option<Micros>) -> String {
    time.map_or("-".into(), |time| format!("{:.3}s", time.0 as f64 / 1e6))
}

fn policy_text(policy: &Policy) -> String {
    let Policy { name, limit, mode, reserve, wait, on_partition, on_store_failure, .. } = policy;
    let mut text = format!("{name}: {limit}, {}, on_store_failure {on_store_failure:?}", mode.name());
    if *mode != Mode::Split {
        let (reserve, wait) = (reserve.burst.0 / 10_000, wait.ceil_millis());
        let _ = write!(
            text,
            ", reserve {reserve}%, wait {wait} ms, {}",
            on_partition.map_or("reserve", |on| on.name())
        );
    }
    let extras = [(policy.plans.is_some(), ", customers"), (policy.keeps_usage.is_some(), ", usage")];
    text + &String::from_iter(extras.into_iter().filter_map(|(has, name)| has.then_some(name)))
}

fn call_text(history: &History, call: &Call, policy: usize) -> String {
    let sent = |call: usize| time(Some(history.calls[call].span.from));
    let mut text = match call.request {
        _ if call.policies.is_empty() => return "the bill".into(),
        Request::Settle { call: of, cost } => format!("r{} settles {} at {cost}", call.region, sent(of)),
        Request::Release { call: of } => format!("r{} releases {}", call.region, sent(of)),
        request => format!("r{} {request:?}", call.region),
    };
    for other in call.policies.iter().filter(|other| **other != policy) {
        let denial = call.said(*other).filter(|said| !said.allowed).map_or("", |said| said.reason.name());
        let _ = write!(text, " [{}] {denial}", history.policies[*other].limit);
    }
    let Some(said) = call.said(policy) else {
        return text
            + call.answer.as_ref().map_or(": no answer", |done| if done.allowed { "" } else { ": refused" });
    };
    let _ =
        write!(text, ": {}, {} remain, reset {}", said.reason.name(), said.remaining, time(Some(said.reset)));
    let extras = [
        ("full", said.full.map(|full| time(Some(full)))),
        ("retry", (!said.allowed).then(|| time(said.retry))),
        ("used", said.used.map(|used| used.to_string())),
        ("not refunded", (said.not_refunded > 0).then(|| said.not_refunded.to_string())),
    ];
    text + &String::from_iter(
        extras.into_iter().filter_map(|(name, value)| Some(format!(", {name} {}", value?))),
    )
}
