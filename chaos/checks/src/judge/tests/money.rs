//! The rules that hold where money is.

use super::*;

const LOOSE: &str = "limit: { quota: 100, per: day }, mode: approximate, max_overshoot: 30%, reserve: 6%";
const SERVED: &str = "limit: { quota: 100, per: day }, mode: approximate, on_fault: serve";

#[test]
fn in_a_calm_only_the_reserves_of_other_regions_pass_beyond_the_limit() {
    let spent = || Story::of(LOOSE).check(0, 0, 60, daily(0, Reason::Ok, 40));
    let admits = |at, cost| spent().check(at, 1, cost, daily(at, Reason::Ok, 0));
    assert_tells(Rule::NeedlessOvershoot, [44, 45], |cost| admits(10, cost));
    assert_tells(Rule::NeedlessOvershoot, [4, 5], |at| admits(at, 70));
    assert_tells(Rule::AdmittedOverLimit, [70, 71], |cost| admits(4, cost));
}

#[test]
fn only_a_suspended_customer_is_denied_as_such_and_always() {
    let customer = || Story::of(&format!("{DAILY}, customer_key: k")).act(0, Change::Suspend(true));
    assert_tells(Rule::AdmittedOverLimit, [4, 5], |at| {
        customer().check(at, 1, 10, daily(at, Reason::Ok, 90))
    });
    assert_tells(Rule::UnexplainedDenial, [14, 15], |at| {
        customer().act(10, Change::Suspend(false)).check(
            at,
            1,
            10,
            retry(None, daily(at, Reason::Suspended, 0)),
        )
    });
}

#[test]
fn an_upgrade_denies_nothing_that_would_have_passed() {
    assert_tells(Rule::DeniedByUpgrade, [55, 40], |cost| {
        Story::of("limit: { rate: 1/m, burst: 100 }, mode: approximate, customer_key: k")
            .check(0, 0, 40, full(2_400, said(Reason::Ok, 60, 60)))
            .act(10, plan("rate: 30/m, burst: 3000"))
            .check(11, 0, cost, said(OverLimit, 0, 2))
    });
}

#[test]
fn a_token_bucket_refills_at_the_rate_of_each_plan_in_turn() {
    let read = |remaining| {
        let time = (100 - remaining) * 6;
        Story::of(&format!("{SLOW}, customer_key: k"))
            .check(0, 0, 90, full(5_400, said(Reason::Ok, 10, 60)))
            .act(60, plan("rate: 10/m, burst: 100"))
            .check(180, 0, 0, full(time, said(Reason::Ok, remaining, 3)))
    };
    assert_tells(Rule::RemainingHigh, [30, 32], read);
    assert_tells(Rule::RemainingLow, [20, 13], read);
}

#[test]
fn a_cut_off_region_serves_what_is_left() {
    let denied = |keys: &str, at, region| {
        let spent = Story::of(keys).check(0, 0, 60, daily(0, Reason::Ok, 40)).fault(10, 40, Trouble::CutOff);
        spent.check(at, region, 10, retry(Some(1), daily(at, NoLease, 0)))
    };
    assert_tells(Rule::NotServed, [LOOSE, SERVED], |keys| denied(keys, 20, 0));
    // The last tokens may be in the region that is cut off.
    assert_tells(Rule::NotServed, [1, 0], |region| denied(SERVED, 20, region));
    // A request that does not wait is served once the region knows that it is cut off.
    assert_tells(Rule::NotServed, [11, 20], |at| denied(&format!("{SERVED}, wait: 0s"), at, 0));
}

#[test]
fn neither_an_outage_nor_a_loss_of_the_store_stops_the_service() {
    assert_tells(Rule::NotServed, [LOOSE, SERVED], |keys| {
        Story::of(keys).fault(0, 20, Trouble::StoreDown).check(10, 0, 1, said(Reason::StoreUnavailable, 0, 1))
    });
    assert_tells(Rule::NotServed, [LOOSE, SERVED], |keys| {
        let lost = Story::of(keys).check(0, 0, 60, daily(0, Reason::Ok, 40)).fault(10, 10, Trouble::DataLoss);
        lost.check(30, 0, 10, retry(Some(10), daily(30, Withheld, 0)))
    });
}

#[test]
fn a_refund_gets_back_what_its_region_has_charged_and_no_more_than_is_used() {
    let refund = |region, not_refunded| {
        Story::daily().check(10, region, -70, Said { not_refunded, ..daily(10, Reason::Ok, 40) })
    };
    assert_tells(Rule::WrongNotRefunded, [10, 9], |not_refunded| refund(0, not_refunded));
    assert_tells(Rule::WrongNotRefunded, [1, 0], |region| refund(region, 70));
    assert_tells(Rule::WrongNotRefunded, [30, 0], |not_refunded| {
        Story::slow().check(10, 0, -70, Said { not_refunded, ..said(Reason::Ok, 100, 0) })
    });
}
