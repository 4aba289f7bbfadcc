//! With one region and no fault, Quorate is a plain counter for a caller that waits for each answer.
//!
//! None of the [allowances](super::allowances) applies. An answer must lie between the least and the most
//! that a `Counter` has, and those differ only by clocks, a sliding window's steps, and the moments at
//! which a window turns and a change applies.

mod counter;
mod counters;
mod sharing;

use super::bucket::Bucket;
use super::history::{Call, Change, Request, Said};
use super::rules::{Rule, Untrue, bills, unanswered};
use counter::Outcome;
use counters::Counters;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Reason;
use sharing::Share;

/// The first breach of each rule.
pub fn check(bucket: &Bucket<'_>) -> Vec<Untrue> {
    let (mut counters, mut findings) = (Counters::new(bucket), Vec::<Untrue>::new());
    let mut note = |call: &Call, (rule, truth): (Rule, String)| {
        if findings.iter().all(|known| known.rule != rule) {
            let circumstance = circumstance(bucket, call.span.to);
            findings.push(Untrue { call: call.clone(), rule, circumstance, truth });
        }
    };
    for call in &bucket.calls {
        if let Some(lack) = unanswered(bucket, call) {
            // What the call has charged is unknown, so nothing after it can be judged.
            note(call, (Rule::Unanswered, lack.into()));
            return findings;
        }
        let outcomes = counters.answer(call);
        let breaches = call.said(bucket.number).map(|said| breaches(bucket, call, said, &outcomes));
        breaches.into_iter().flatten().for_each(|breach| note(call, breach));
    }
    for (call, used) in bills(bucket) {
        let billed = counters.billed(call.span.to);
        off("are used", used, billed)
            .into_iter()
            .for_each(|(_, truth)| note(&call, (Rule::WrongBill, truth)));
    }
    findings
}

fn breaches(bucket: &Bucket<'_>, call: &Call, said: &Said, outcomes: &[Outcome]) -> Vec<(Rule, String)> {
    let all = |number: fn(&Outcome) -> i64| outcomes.iter().map(number);
    let share = Share::new(bucket, call, outcomes);
    // A suspended customer has nothing left, and neither has a paused bucket.
    let is_stopped = said.reason == Reason::Paused || outcomes.iter().any(|outcome| outcome.is_suspended);
    let remaining =
        off("remain", said.remaining, share.remaining()).filter(|_| !(is_stopped && said.remaining == 0));
    let used = said.used.and_then(|used| off("are used", used, all(|outcome| outcome.used)));
    let not_refunded = off("are not refunded", said.not_refunded, all(|outcome| outcome.not_refunded));
    let numbers = [
        remaining.map(|(by, truth)| (if by > 0 { Rule::RemainingHigh } else { Rule::RemainingLow }, truth)),
        used.map(|(_, truth)| (Rule::WrongUsed, truth)),
        not_refunded.map(|(_, truth)| (Rule::WrongNotRefunded, truth)),
    ];
    let decisions = [
        decision(bucket, call, said, outcomes),
        bucket.pause_breach(call, said, share.must_pass().then_some(Micros::ZERO)),
        share.retry_time(said).filter(|_| !call.is_told(Reason::Suspended)),
    ];
    decisions.into_iter().chain(numbers).flatten().collect()
}

fn decision(bucket: &Bucket<'_>, call: &Call, said: &Said, outcomes: &[Outcome]) -> Option<(Rule, String)> {
    let is_shadow = bucket.policy.shadow;
    let may_be_suspended = outcomes.iter().any(|outcome| outcome.is_suspended);
    let most = outcomes.iter().filter(|outcome| !outcome.is_suspended).map(|outcome| outcome.left).max();
    let least = outcomes.iter().map(|outcome| outcome.left).min()?;
    // A suspended customer's request is denied, and only reads its other limits.
    let (is_void, share) = (call.is_told(Reason::Suspended), Share::new(bucket, call, outcomes));
    match (said.reason, call.asked().map(|cost| if is_void { 0 } else { cost })) {
        _ if is_shadow && !said.allowed => Some((Rule::ShadowDenied, "a shadow never denies".into())),
        (Reason::Suspended | Reason::Shadow, _) if may_be_suspended => None,
        (Reason::Paused, _) => None,
        (Reason::Yielded, Some(_)) => share.yielding(),
        (Reason::Shadow, Some(_)) if bucket.policy.floors().is_some() && !share.must_pass() => None,
        (Reason::Ok, Some(cost)) => match most {
            None => Some((Rule::AdmittedOverLimit, "the customer is suspended".into())),
            Some(most) => (cost > most)
                .then(|| (Rule::AdmittedOverLimit, format!("{most} are left, so it lacks {}", cost - most)))
                .or_else(|| share.admission()),
        },
        (Reason::OverLimit | Reason::Shadow, Some(cost)) => (cost <= least)
            .then(|| (Rule::FalseOverLimit, format!("{least} are left, with {} to spare", least - cost))),
        (Reason::OverLimit, None) if matches!(call.request, Request::Check(_)) => {
            Some((Rule::FalseOverLimit, "a refund always passes".into()))
        }
        // A report and a settlement count whatever their answer says of the next request.
        (Reason::Ok | Reason::OverLimit | Reason::Shadow, None) => None,
        (reason, _) => {
            let truth = format!("nothing explains {}, and {} are left", reason.name(), range(least, most?));
            Some((Rule::UnexplainedDenial, truth))
        }
    }
}

/// By how much a number is above the `possible` ones, or below them, and that in words.
fn off(what: &str, said: i64, possible: impl IntoIterator<Item = i64>) -> Option<(i64, String)> {
    let possible = Vec::from_iter(possible);
    let (least, most) = (*possible.iter().min()?, *possible.iter().max()?);
    let by = said - said.clamp(least, most);
    (by != 0).then(|| (by, format!("{} {what}, so {said} is off by {by:+}", range(least, most))))
}

fn range(least: i64, most: i64) -> String {
    if least == most { least.to_string() } else { format!("{least} to {most}") }
}

/// The policy's mode `at` this time, and the last change that the bucket has had.
fn circumstance(bucket: &Bucket<'_>, at: Micros) -> String {
    let mode = bucket.version_at(at).mode;
    let shadow = if bucket.policy.shadow { " shadow" } else { "" };
    let Some(action) = bucket.actions_by(at).next_back() else {
        return format!("{}{shadow} unchanged", mode.name());
    };
    let before = bucket.version_at(action.span.from - Micros(1));
    let change = match &action.change {
        Change::Correct(None) => "a reset",
        Change::Correct(Some(_)) => "a correction",
        Change::TopUp(_) => "a top-up",
        Change::Plan(_) => "a change of plan",
        Change::Suspend(_) => "a suspension",
        Change::Restart => "a restart",
        Change::GiveBack => "giving back",
        Change::Apply(next) if next.limit != before.limit => "a change of size",
        Change::Apply(next) if next.mode.name() != before.mode.name() => before.mode.name(),
        Change::Apply(next) if next.reserve != before.reserve => "a change of reserve",
        Change::Apply(next) if next.mode != before.mode => "a change of overshoot",
        Change::Apply(_) => "the same policy",
    };
    format!("{}{shadow} after {change}", mode.name())
}
