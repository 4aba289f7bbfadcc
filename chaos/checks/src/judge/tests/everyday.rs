//! The rules for a cluster without a fault, for callers that stay in one region, and for a recovery.

use super::*;

const UNBILLED: &str = "limit: { quota: 100, per: day }, reserve: 30%, mode: strict";

fn no_lease(at: i64) -> Said {
    retry(Some(1), daily(at, NoLease, 0))
}

fn apply(keys: &str) -> Change {
    Change::Apply(policy(keys).into())
}

#[test]
fn a_spike_that_fits_is_served_unless_another_region_takes_part() {
    assert_tells(Rule::UnexplainedDenial, [1, 0], |region| {
        let mut story =
            Story::of(DAILY).check(0, region, 10, daily(0, Reason::Ok, 0)).check(0, 0, 10, no_lease(0));
        story.0.calls.iter_mut().for_each(|call| call.span.to = Micros::millis(100));
        story
    });
}

#[test]
fn a_slow_caller_gets_the_last_tokens_at_the_first_try() {
    assert_tells(Rule::UnexplainedDenial, [1, 0], |region| {
        Story::of(DAILY).check(0, 0, 98, daily(0, Reason::Ok, 2)).check(1, region, 1, no_lease(1))
    });
}

#[test]
fn a_debt_denies_even_a_read_in_every_region_after_two_seconds() {
    assert_tells(Rule::AdmittedOverLimit, [1, 2], |at| {
        let reported = Story::of(DAILY).call(0, 0, Request::Report(101), daily(0, Reason::Ok, 0));
        reported.check(at, 1, 0, daily(at, Reason::Ok, 0))
    });
}

#[test]
fn a_window_keeps_its_mode() {
    assert_tells(Rule::WrongMode, [false, true], |is_split| {
        let changed = Story::of(DAILY).act(0, apply(&DAILY.replace("strict", "split")));
        changed.check(10, 0, 1, Said { is_split, ..daily(10, Reason::Ok, 0) })
    });
}

#[test]
fn remaining_lacks_only_the_reserves_of_other_regions() {
    assert_tells(Rule::RemainingLow, [80, 79], |remaining| {
        Story::of(UNBILLED).check(0, 0, 0, daily(0, Reason::Ok, remaining))
    });
}

#[test]
fn a_lowered_quota_overlooks_no_reserve_once_every_region_has_had_a_request() {
    assert_tells(Rule::AdmittedOverLimit, [2, 3], |asked| {
        let spent = Story::of(UNBILLED).check(0, 0, 50, daily(0, Reason::Ok, 0));
        let lowered = spent.act(1, apply(&UNBILLED.replace("100", "60")));
        let read =
            (0..asked).fold(lowered, |story, region| story.check(10, region, 0, daily(10, Reason::Ok, 10)));
        read.check(20, 1, 11, daily(20, Reason::Ok, 0))
    });
}

#[test]
fn a_region_refunds_only_what_it_has_charged() {
    assert_tells(Rule::WrongNotRefunded, [10, 0], |not_refunded| {
        Story::daily().call(10, 1, Request::Check(-10), Said { not_refunded, ..daily(10, Reason::Ok, 40) })
    });
}

#[test]
fn a_token_bucket_refills_from_a_minute_after_data_loss() {
    assert_tells(Rule::UnexplainedDenial, [3, 2], |cost| {
        let withheld = retry(Some(60), full(6_000, said(Withheld, 0, 60)));
        Story::slow().fault(10, 10, Trouble::DataLoss).check(810, 0, cost, withheld)
    });
}

#[test]
fn a_call_fails_only_in_a_fault() {
    assert_tells(Rule::Unanswered, [0, 20], |fault_at| {
        let mut story = Story::daily().fault(fault_at, fault_at, Trouble::Election);
        story.0.calls[0].answer = None;
        story
    });
}

#[test]
fn a_bill_has_no_later_call() {
    assert_tells(Rule::WrongBill, [60, 70], |used| {
        Story::daily().bill(10, used).check(20, 0, 10, daily(20, Reason::Ok, 30))
    });
}
