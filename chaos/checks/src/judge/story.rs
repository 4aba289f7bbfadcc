//! A bucket's history as text.

use super::bucket::Bucket;
use super::history::{Call, Change, History, Request, Span};
use super::rules::Untrue;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Mode, Policy, Yield};
use std::fmt::Write as _;

/// Everything that has happened to the bucket up to an untrue answer, which comes last.
pub fn up_to(bucket: &Bucket<'_>, untrue: &Untrue) -> String {
    let Call { number, span, .. } = untrue.call;
    let is_earlier = |call: &&Call| call.number < number || call.number > number && call.span.from < span.to;
    let mut events = events(bucket, bucket.calls.iter().filter(is_earlier), span.to);
    let last = call_text(bucket.history, &untrue.call, bucket.number);
    events.push((span, format!("{last}\n  but {}", untrue.truth)));
    text(bucket, events)
}

/// Everything that has happened to the bucket, and then its untrue answers.
pub fn whole(bucket: &Bucket<'_>, untrue: &[Untrue]) -> String {
    let mut events = events(bucket, bucket.calls.iter(), Micros::MAX);
    events.extend(
        untrue.iter().map(|one| (one.call.span, format!("is untrue: {:?}, {}", one.rule, one.truth))),
    );
    text(bucket, events)
}

/// These calls, and the actions and faults that have begun by `now`, in order.
fn events<'a>(
    bucket: &Bucket<'_>,
    calls: impl Iterator<Item = &'a Call>,
    now: Micros,
) -> Vec<(Span, String)> {
    let calls = calls.map(|call| (call.span, call_text(bucket.history, call, bucket.number)));
    let actions = bucket.actions_by(now).map(|action| match &action.change {
        Change::Apply(policy) => (action.span, format!("Apply({})", policy_text(policy))),
        Change::Plan(Some(limit)) => (action.span, format!("Plan({limit})")),
        change => (action.span, format!("{change:?}")),
    });
    let faults = bucket.history.faults.iter().filter(|fault| fault.span.from <= now);
    let faults = faults.map(|fault| (fault.span, format!("r{} {:?}", fault.region, fault.trouble)));
    let pauses = bucket.pauses_by(now).map(|pause| {
        let doubt = if pause.is_confirmed { "" } else { ": no answer" };
        (
            pause.span,
            format!("{} pauses for {}{doubt}", place(pause.region, pause.daemon), time(Some(pause.length))),
        )
    });
    let mut events = Vec::from_iter(calls.chain(pauses).chain(actions).chain(faults));
    events.sort_by_key(|(span, _)| span.from);
    events
}

fn text(bucket: &Bucket<'_>, events: Vec<(Span, String)>) -> String {
    let History { regions, replicas, round_trip, .. } = bucket.history;
    let mut text = format!(
        "  t{}, {}; {} region{}{}, round trip {} ms",
        bucket.tenant,
        policy_text(bucket.policy),
        regions.len(),
        if regions.len() == 1 { "" } else { "s" },
        if *replicas > 0 { " with replicas" } else { "" },
        round_trip.ceil_millis()
    );
    for (Span { from, to }, event) in events {
        let took = (to < Micros::MAX).then(|| to - from);
        let _ = write!(text, "\n  {:>9} +{:<8} {event}", time(Some(from)), time(took));
    }
    text
}

pub fn time(time: Option<Micros>) -> String {
    time.map_or("-".into(), |time| format!("{:.3}s", time.0 as f64 / 1e6))
}

fn policy_text(policy: &Policy) -> String {
    let Policy { name, limit, mode, reserve, wait, on_store_failure, .. } = policy;
    let mut text = format!("{name}: {limit}, {}, on_store_failure {on_store_failure:?}", mode.name());
    if matches!(mode, Mode::Approximate { .. }) && *mode != Mode::APPROXIMATE {
        let _ = write!(text, ", overshoot {}%", mode.overshoot().0 / 10_000);
    }
    if *mode != Mode::Split {
        let (reserve, wait) = (reserve.burst.0 / 10_000, wait.ceil_millis());
        let _ =
            write!(text, ", reserve {reserve}%, wait {wait} ms, {}", policy.effective_on_partition().name());
    }
    if let Some(sharing) = &policy.sharing {
        for Yield { when, leave } in &sharing.yields {
            let _ = write!(text, ", {when} leaves {}%", leave.0 / 10_000);
        }
        text.extend(sharing.fair_by.iter().map(|key| format!(", fair by {key}")));
        text.extend(sharing.pause_max.map(|most| format!(", pause_max {}", time(Some(most)))));
    }
    let extras = [
        (policy.plans.is_some(), ", customers"),
        (policy.keeps_usage.is_some(), ", usage"),
        (policy.cost.is_some(), ", named cost"),
        (policy.shadow, ", shadow"),
    ];
    text + &String::from_iter(extras.into_iter().filter_map(|(has, name)| has.then_some(name)))
}

fn place(region: usize, daemon: usize) -> String {
    if daemon == 0 { format!("r{region}") } else { format!("r{region}.{daemon}") }
}

fn call_text(history: &History, call: &Call, policy: usize) -> String {
    let sent = |call: usize| time(Some(history.calls[call].span.from));
    let mut place = place(call.region, call.daemon);
    place.extend(call.sender.attributes().map(|(key, value)| format!(" {key}={value}")));
    let mut text = match call.request {
        _ if call.policies.is_empty() => return "the bill".into(),
        Request::Settle { call: of, cost } => format!("{place} settles {} at {cost}", sent(of)),
        Request::Release { call: of } => format!("{place} releases {}", sent(of)),
        request => format!("{place} {request:?}"),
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
