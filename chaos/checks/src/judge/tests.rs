//! Each rule has a history that breaks it, and one beside it that does not.

mod everyday;
mod money;
mod one_region;
mod sharing;

use super::history::*;
use super::{Rule, findings, resized};
use quorate_config::policies;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason::{self, NoLease, OverLimit, Withheld};
use std::path::Path;

const DAILY: &str = "limit: { quota: 100, per: day }, usage: { keep: 1d }, mode: strict";
const SLOW: &str = "limit: { rate: 1/m, burst: 100 }, reserve: 0%, mode: strict, on_partition: reserve";
const LOG: &str = "limit: { quota: 100, per: 15m, algorithm: sliding_log }, reserve: 30%, mode: strict";
const PERMITS: &str = "limit: { concurrent: 4 }, mode: strict";
/// The run begins this many seconds before midnight.
const DAY_LEFT: i64 = 43_200;

/// One tenant in three regions. Times are in seconds.
struct Story(History);

fn span(from: i64, to: i64) -> Span {
    Span { from: Micros::seconds(from), to: Micros::seconds(to) }
}

fn said(reason: Reason, remaining: i64, reset: i64) -> Said {
    let (allowed, reset) = (reason == Reason::Ok, Micros::seconds(reset));
    let (full, retry) = (Some(reset), (!allowed).then_some(reset));
    Said { allowed, reason, remaining, reset, full, retry, ..Said::NONE }
}

/// What a daily quota says `at` this time.
fn daily(at: i64, reason: Reason, remaining: i64) -> Said {
    said(reason, remaining, DAY_LEFT - at)
}

fn retry(seconds: Option<i64>, said: Said) -> Said {
    Said { retry: seconds.map(Micros::seconds), ..said }
}

fn full(seconds: i64, said: Said) -> Said {
    Said { full: Some(Micros::seconds(seconds)), ..said }
}

impl Story {
    fn of(keys: &str) -> Self {
        let text = format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], {keys} }}]");
        Self(History {
            regions: ["a", "b", "c"].map(Into::into).into(),
            round_trip: Micros::millis(80),
            wall_start: Micros::seconds(1_801_440_000 - DAY_LEFT),
            policies: policies::parse(Path::new("test"), &text, None).expect("a valid policy"),
            ..History::default()
        })
    }

    /// Region 0 has spent 60 of a daily 100 at first.
    fn daily() -> Self {
        Self::of(DAILY).check(0, 0, 60, daily(0, Reason::Ok, 40))
    }

    /// Region 0 has spent 40 of a slow 100 at first.
    fn slow() -> Self {
        Self::of(SLOW).check(0, 0, 40, full(2_400, said(Reason::Ok, 60, 60)))
    }

    /// Region 0 has spent 50 of a log of 100 at first.
    fn log() -> Self {
        Self::of(LOG).check(0, 0, 50, said(Reason::Ok, 30, 900))
    }

    fn call(mut self, at: i64, region: usize, request: Request, said: Said) -> Self {
        let answer = Some(Answer { allowed: said.allowed, limits: vec![said], expires: None });
        self.0.calls.push(Call {
            number: self.0.calls.len(),
            span: span(at, at),
            tenant: 0,
            region,
            daemon: 0,
            policies: vec![0],
            sender: Sender::default(),
            request,
            plain_cost: None,
            answer,
        });
        self
    }

    fn check(self, at: i64, region: usize, cost: i64, said: Said) -> Self {
        self.call(at, region, Request::Check(cost), said)
    }

    fn act(mut self, at: i64, change: Change) -> Self {
        self.0.actions.push(Action { span: span(at, at), tenant: None, policy: None, change });
        self
    }

    fn fault(mut self, from: i64, to: i64, trouble: Trouble) -> Self {
        self.0.faults.push(Fault { span: span(from, to), region: 0, trouble });
        self
    }

    fn bill(mut self, at: i64, used: i64) -> Self {
        self.0.bills.push(Bill { at: Micros::seconds(at), tenant: 0, policy: 0, used });
        self
    }

    fn broken(&self) -> Vec<Rule> {
        findings(&self.0).into_iter().map(|finding| finding.rule).collect()
    }
}

fn policy(keys: &str) -> Policy {
    Story::of(keys).0.policies.remove(0)
}

fn plan(limit: &str) -> Change {
    Change::Plan(Some(policy(&format!("limit: {{ {limit} }}, mode: strict")).limit))
}

/// The `story` is true with the first value, and breaks only this `rule` with the second.
#[track_caller]
fn assert_tells<T>(rule: Rule, [true_one, untrue]: [T; 2], story: impl Fn(T) -> Story) {
    assert_eq!(story(true_one).broken(), []);
    assert_eq!(story(untrue).broken(), [rule]);
}

#[test]
fn a_decision_is_that_of_the_reference() {
    assert_tells(Rule::AdmittedOverLimit, [40, 41], |cost| {
        Story::daily().check(1, 1, cost, daily(1, Reason::Ok, 0))
    });
    assert_tells(Rule::FalseOverLimit, [41, 40], |cost| {
        Story::daily().check(5, 1, cost, daily(5, OverLimit, 40))
    });
    // The reserves may be out of reach.
    assert_tells(Rule::FalseOverLimit, [21, 20], |cost| {
        Story::log().check(1, 1, cost, retry(Some(1), said(OverLimit, 19, 899)))
    });
}

#[test]
fn a_fault_explains_a_denial_until_five_seconds_after_healing() {
    assert_tells(Rule::UnexplainedDenial, [24, 26], |at| {
        Story::daily().fault(10, 20, Trouble::CutOff).check(at, 0, 10, retry(Some(1), daily(at, NoLease, 0)))
    });
    assert_tells(Rule::UnexplainedDenial, [Trouble::DataLoss, Trouble::Election], |trouble| {
        Story::daily().fault(10, 10, trouble).check(30, 0, 10, retry(Some(10), daily(30, Withheld, 40)))
    });
    assert_tells(Rule::UnexplainedDenial, ["100ms", "1s"], |wait| {
        Story::of(&format!("{DAILY}, wait: {wait}")).check(0, 0, 10, retry(Some(1), daily(0, NoLease, 0)))
    });
}

#[test]
fn the_last_tokens_of_a_quota_come_at_the_second_try() {
    assert_tells(Rule::UnexplainedDenial, [1, 2], |tries| {
        let spent = Story::of(DAILY).check(0, 0, 98, daily(0, Reason::Ok, 2));
        (1..=tries)
            .fold(spent, |story, region| story.check(1, region, 1, retry(Some(1), daily(1, NoLease, 0))))
    });
}

#[test]
fn a_cut_off_region_names_the_limit_if_it_knows_it_to_be_spent() {
    assert_tells(Rule::HiddenOverLimit, [1, 0], |region| {
        Story::daily().fault(1, 20, Trouble::CutOff).check(
            10,
            region,
            50,
            retry(Some(10), daily(10, NoLease, 0)),
        )
    });
}

#[test]
fn a_lone_caller_that_obeys_passes() {
    assert_tells(Rule::RetryDenied, [11, 12], |at| {
        let denial = |at| retry(Some(2), daily(at, NoLease, 0));
        Story::of(&format!("{DAILY}, wait: 0s")).check(10, 0, 10, denial(10)).check(at, 0, 10, denial(at))
    });
}

#[test]
fn a_retry_is_when_the_cost_fits() {
    let denied =
        |cost, time| Story::slow().check(10, 1, cost, retry(time, full(2_390, said(OverLimit, 60, 50))));
    assert_tells(Rule::RetryEarly, [590, 500], |time| denied(70, Some(time)));
    assert_tells(Rule::RetryLate, [590, 700], |time| denied(70, Some(time)));
    assert_tells(Rule::RetryMissing, [101, 100], |cost| denied(cost, None));
    assert_tells(Rule::RetryInVain, [80, 81], |cost| {
        Story::log().check(10, 1, cost, said(OverLimit, 30, 890))
    });
}

#[test]
fn regions_agree_five_seconds_after_a_call_or_an_action() {
    assert_tells(Rule::RemainingHigh, [4, 5], |at| {
        Story::daily().check(at, 1, 0, daily(at, Reason::Ok, 100))
    });
    let read = |story: Story, at| story.check(at, 1, 0, daily(at, Reason::Ok, 40));
    let plan = Change::Plan(Some(resized(&Story::daily().0.policies[0].limit, 101)));
    for change in [Change::Correct(None), Change::TopUp(1), plan] {
        assert_tells(Rule::RemainingLow, [14, 15], |at| read(Story::daily().act(10, change.clone()), at));
    }
    assert_tells(Rule::RemainingLow, [60, 59], |cost| {
        read(Story::daily().call(10, 0, Request::Settle { call: 0, cost }, daily(10, Reason::Ok, 40)), 15)
    });
    assert_tells(Rule::RemainingLow, [1, 0], |remaining| {
        Story::of(PERMITS).call(0, 0, Request::Acquire(3), said(Reason::Ok, 1, 60)).check(
            5,
            1,
            0,
            said(Reason::Ok, remaining, 55),
        )
    });
}

#[test]
fn what_is_given_back_is_no_longer_missing() {
    assert_tells(Rule::RemainingLow, [50, 20], |at| {
        let lost = Story::daily().fault(10, 10, Trouble::DataLoss).act(at, Change::GiveBack);
        lost.check(30, 1, 0, daily(30, Reason::Ok, 38))
    });
}

#[test]
fn a_denial_has_the_numbers_of_a_read() {
    assert_tells(Rule::DenialUnlikeRead, [30, 31], |remaining| {
        Story::log().check(10, 1, 60, said(OverLimit, remaining, 890)).check(
            10,
            1,
            0,
            said(Reason::Ok, 30, 890),
        )
    });
}

#[test]
fn the_other_times_are_true() {
    let read = |reset, time| Story::slow().check(10, 1, 0, full(time, said(Reason::Ok, 60, reset)));
    assert_tells(Rule::WrongFull, [2_390, 5_900], |time| read(50, time));
    assert_tells(Rule::WrongReset, [50, 120], |reset| read(reset, 2_390));
    assert_tells(Rule::WrongReset, [890, 0], |reset| {
        Story::log().check(10, 1, 0, said(Reason::Ok, 50, reset))
    });
}

#[test]
fn usage_and_bills_have_the_true_costs() {
    let settled =
        || Story::daily().call(1, 0, Request::Settle { call: 0, cost: 20 }, daily(1, Reason::Ok, 80));
    assert_tells(Rule::WrongUsed, [20, 60], |used| {
        settled().check(10, 1, 0, Said { used: Some(used), ..daily(10, Reason::Ok, 80) })
    });
    assert_tells(Rule::WrongBill, [20, 60], |used| settled().bill(10, used));
}

#[test]
fn a_policy_without_a_named_cost_charges_the_plain_one() {
    assert_tells(Rule::WrongBill, [("", 1), (", cost: tokens", 1)], |(keys, used)| {
        let mut story = Story::of(&format!("{DAILY}{keys}")).check(0, 0, 60, daily(0, Reason::Ok, 40));
        story.0.calls[0].plain_cost = Some(1);
        story.bill(10, used)
    });
}

#[test]
fn a_shadow_says_what_would_be_denied_and_denies_nothing() {
    let shadow = |cost, allowed| {
        let story = Story::of(&format!("{DAILY}, shadow: true")).check(0, 0, 60, daily(0, Reason::Ok, 40));
        story.check(
            10,
            0,
            cost,
            Said { allowed, ..daily(10, if allowed { Reason::Shadow } else { OverLimit }, 40) },
        )
    };
    assert_tells(Rule::FalseOverLimit, [41, 40], |cost| shadow(cost, true));
    assert_tells(Rule::ShadowDenied, [true, false], |allowed| shadow(41, allowed));
}

#[test]
fn a_token_bucket_under_local_keeps_the_largest_use_of_a_partition() {
    assert_tells(Rule::RemainingHigh, [62, 63], |remaining| {
        let ok = |remaining| full((100 - remaining) * 60, said(Reason::Ok, remaining, 60));
        Story::of("limit: { rate: 1/m, burst: 100 }, reserve: 0%, mode: approximate, on_partition: local")
            .fault(0, 3, Trouble::CutOff)
            .check(2, 0, 40, ok(60))
            .check(2, 1, 10, ok(90))
            .check(130, 2, 0, ok(remaining))
    });
}

#[test]
fn a_region_under_local_knows_its_own_use_however_busy_the_others_are() {
    assert_tells(Rule::HiddenOverLimit, [41, 42], |cost| {
        let ok = |remaining| full((100 - remaining) * 60, said(Reason::Ok, remaining, 60));
        let keys = "reserve: 0%, mode: approximate, max_overshoot: 1%, on_partition: local";
        Story::of(&format!("limit: {{ rate: 1/m, burst: 100 }}, {keys}"))
            .fault(0, 4, Trouble::CutOff)
            .check(2, 0, 70, ok(30))
            .check(2, 1, 60, ok(40))
            .check(3, 1, cost, retry(Some(1), said(Reason::Withheld, 40, 59)))
    });
}

#[test]
fn an_outage_of_a_store_forgives_nothing_under_local() {
    assert_tells(Rule::RemainingHigh, [52, 53], |remaining| {
        let ok = |remaining| full((100 - remaining) * 60, said(Reason::Ok, remaining, 60));
        Story::of("limit: { rate: 1/m, burst: 100 }, reserve: 0%, mode: approximate, on_partition: local")
            .fault(0, 3, Trouble::StoreDown)
            .check(10, 0, 40, ok(60))
            .check(10, 1, 10, ok(90))
            .check(138, 2, 0, ok(remaining))
    });
}

#[test]
fn a_changed_overshoot_adds_no_tokens() {
    let keys =
        |percent| format!("limit: {{ rate: 1/m, burst: 100 }}, mode: approximate, max_overshoot: {percent}%");
    assert_tells(Rule::RemainingHigh, [60, 61], |remaining| {
        let ok = |remaining| full((100 - remaining) * 60, said(Reason::Ok, remaining, 60));
        let lowered = Change::Apply(policy(&keys(3)).into());
        Story::of(&keys(9)).check(0, 0, 40, ok(60)).act(1, lowered).check(20, 0, 0, ok(remaining))
    });
}
