//! Credit that expires.

use quorate_fixtures::books::{CREDIT, QUOTA, bucket_of, register, top_up, totals};
use quorate_fixtures::cluster::{A, B, apply, set};
use quorate_fixtures::gaps::{self, at, hour};
use quorate_pool::*;
use quorate_quota::amount::Micros;

/// A customer whose credit has counted one token, and that token's top-up.
struct Shop(Pool);

impl Shop {
    /// With these top-ups, each of which may expire at an hour.
    fn with(top_ups: &[(i64, Option<i64>)]) -> Self {
        let mut shop = Self(gaps::shop(FEATURE_LEVEL));
        at(&mut shop.0, 12, vec![register(), top_up("first", 1, None)]);
        for (number, (amount, expires)) in top_ups.iter().enumerate() {
            shop.add(&number.to_string(), *amount, *expires).unwrap();
        }
        shop
    }

    fn add(&mut self, id: &str, amount: i64, expires: Option<i64>) -> Result<(), CustomerRefusal> {
        match apply(&mut self.0, 1, vec![top_up(id, amount, expires.map(hour))]).policies {
            Some(PolicyOutcome::Customers(outcome)) => outcome.map(drop),
            Some(PolicyOutcome::Repeated(_)) => Ok(()),
            other => panic!("{other:?}"),
        }
    }

    /// A region reports that it has spent this `total`, and perhaps that this is all before an hour.
    fn report(&mut self, region: RegionId, total: i64, counted: Option<i64>) {
        let (epoch, seq) = (self.0.epoch(region).0, self.0.usage().last_report(region).1 + 1);
        let mut report = UsageReport { region, epoch, seq, ..*gaps::report(&self.0, 12, "acme") };
        report.periods.drain(..CREDIT as usize);
        report.periods[0].1[0].total = total + i64::from(region == A);
        let counted = counted.map(|until| Op::Counted(Counted { region, epoch, seq, until: hour(until) }));
        apply(
            &mut self.0,
            1,
            [Op::ReportUsage(Box::new(report), UsageReportOrigin::Store)]
                .into_iter()
                .chain(counted)
                .collect(),
        );
        assert_eq!(self.0.check(), Ok(()));
    }

    fn at(&mut self, hours: i64) {
        at(&mut self.0, hours, vec![]);
    }

    /// The balance, its dated parts, and what has expired.
    #[track_caller]
    fn has(&self, balance: i64, expiring: &[i64], expired: i64) {
        let (found, credit) = (self.0.statement(CREDIT, bucket_of(CREDIT)).unwrap(), self.credit());
        let parts = Vec::from_iter(credit.valid().map(|part| part.unspent));
        assert_eq!(((found.limit - found.used).0, &*parts, credit.expired()), (balance, expiring, expired));
        assert_eq!(found.difference.0, 0, "the books balance");
    }

    fn credit(&self) -> ExpiringCredit {
        self.0.dated_credit(bucket_of(CREDIT)).unwrap_or_default()
    }
}

#[test]
fn the_first_to_expire_is_spent_first_and_only_what_is_unspent_goes() {
    let mut shop = Shop::with(&[(1_000, None), (200, Some(16)), (100, Some(14)), (50, Some(16))]);
    shop.report(A, 130, None);
    shop.has(1_220, &[0, 220], 0);
    shop.at(15);
    shop.has(1_220, &[220], 0);
    shop.at(16);
    shop.has(1_000, &[], 220);
    assert_eq!(shop.0.free(CREDIT, bucket_of(CREDIT), shop.0.raft_time()).0, 1_131);
}

#[test]
fn a_promotion_pays_for_nothing_from_before_it_but_a_debt() {
    let mut shop = Shop::with(&[(100, None)]);
    shop.report(A, 130, None);
    shop.add("promotion", 100, Some(14)).unwrap();
    shop.has(70, &[70], 0);
    shop.add("bought", 500, None).unwrap();
    shop.at(14);
    shop.has(500, &[], 70);
}

#[test]
fn a_refund_returns_to_whatever_has_paid() {
    let mut shop = Shop::with(&[(1_000, None), (500, Some(20))]);
    shop.report(A, 100, None);
    shop.add("sooner", 100, Some(14)).unwrap();
    shop.report(A, 900, None);
    shop.has(700, &[0, 0], 0);
    shop.report(A, 160, None);
    shop.has(1_440, &[40, 400], 0);
}

#[test]
fn a_refund_just_after_the_date_expires_too_and_a_later_one_stays() {
    let mut shop = Shop::with(&[(1_000, None), (100, Some(14))]);
    shop.report(A, 300, None);
    shop.at(14);
    [(A, 300), (B, 0)].into_iter().for_each(|(region, total)| shop.report(region, total, Some(14)));
    shop.report(A, 60, None);
    shop.has(1_000, &[], 40);
    shop.at(15);
    shop.report(A, 0, None);
    shop.has(1_060, &[], 40);
}

#[test]
fn what_a_region_reports_late_is_paid_by_what_has_expired() {
    let mut shop = Shop::with(&[(1_000, None), (100, Some(14))]);
    shop.at(14);
    assert!(shop.0.expiry_awaits_report(A, hour(14)) && !shop.0.expiry_awaits_report(A, hour(13)));
    shop.report(A, 10, Some(14));
    assert!(!shop.0.expiry_awaits_report(A, hour(15)));
    shop.report(A, 90, None);
    shop.has(920, &[], 90);
    shop.at(20);
    shop.report(B, 50, Some(20));
    shop.has(920, &[], 40);
    // This refund is of a later request, which bought credit has paid.
    shop.report(A, 10, None);
    shop.report(B, 55, None);
    shop.has(995, &[], 40);
}

#[test]
fn a_debt_from_a_settlement_after_the_date_is_paid_by_what_has_expired_once() {
    for buys in [false, true] {
        let mut shop = Shop::with(&[(100, Some(14))]);
        shop.report(A, 10, None);
        shop.at(14);
        [(A, 10), (B, 0)].into_iter().for_each(|(region, total)| shop.report(region, total, Some(14)));
        shop.report(A, 30, None);
        assert_eq!(shop.credit().cover(), 90);
        shop.has(-20, &[], 90);
        let bought = if buys { 500 } else { 0 };
        if buys {
            shop.add("bought", bought, None).unwrap();
        }
        shop.at(15);
        shop.has(bought, &[], 70);
        shop.report(A, 35, None);
        shop.at(16);
        shop.has(bought - 5, &[], 70);
    }
}

#[test]
fn credit_that_a_repayment_and_a_refund_have_both_returned_keeps_its_date() {
    let mut shop = Shop::with(&[(1_000, None), (500, Some(14))]);
    for (counted, unspent) in [([1_000, 301], 200), ([100, 301], 500), ([100, 1], 500)] {
        let mut ops = totals(&shop.0, counted, 1_000);
        let Op::ReportAdvances(advances) = &mut ops[0] else { unreachable!() };
        advances.counts[0].1 -= 1;
        apply(&mut shop.0, 1, ops);
        shop.has(1_000 + unspent, &[unspent], 0);
    }
    assert_eq!(shop.0.usage().row(bucket_of(QUOTA)).unwrap().used, 100);
}

#[test]
fn a_negative_top_up_takes_from_the_credit_with_its_date() {
    let mut shop = Shop::with(&[(1_000, None), (100, Some(14)), (100, Some(16))]);
    shop.report(A, 30, None);
    assert_eq!(shop.add("a", -1_002, None), Err(CustomerRefusal::NotUndated(1_001)));
    assert_eq!(shop.add("a", -101, Some(14)), Err(CustomerRefusal::NotDated(100)));
    assert_eq!(shop.add("a", -1, Some(15)), Err(CustomerRefusal::NotDated(0)));
    shop.add("a", -100, Some(14)).unwrap();
    shop.has(1_070, &[70], 0);
    shop.add("b", -1_001, None).unwrap();
    shop.has(69, &[69], 0);
    shop.at(16);
    shop.has(0, &[], 69);
}

#[test]
fn dates_are_checked_and_a_repeat_changes_nothing() {
    let mut shop = Shop::with(&Vec::from_iter((20..36).map(|hours| (10, Some(hours)))));
    assert_eq!(shop.add("a", 10, Some(11)), Err(CustomerRefusal::DatePassed));
    assert_eq!(shop.add("a", 10, Some(19)), Err(CustomerRefusal::TooManyDates));
    assert_eq!([shop.add("a", 10, Some(20)), shop.add("a", 10, Some(21))], [Ok(()); 2]);
    shop.at(20);
    assert_eq!(shop.add("a", 10, Some(20)), Ok(()));
    shop.has(150, &[10; 15], 20);

    let mut of_quota = top_up("b", 10, Some(hour(22)));
    let Op::TopUp { top_up, .. } = &mut of_quota else { unreachable!() };
    top_up.policy = QUOTA;
    let outcome = apply(&mut shop.0, 1, vec![of_quota]).policies;
    assert_eq!(outcome, Some(PolicyOutcome::Customers(Err(CustomerRefusal::NotPrepaid))));
}

#[test]
fn only_the_last_expiries_are_kept_in_detail() {
    let mut shop = Shop::with(&[]);
    for hours in 13..53 {
        shop.add(&hours.to_string(), 10, Some(hours)).unwrap();
        shop.at(hours);
        [A, B].into_iter().for_each(|region| shop.report(region, 0, Some(hours)));
    }
    shop.at(54);
    shop.has(0, &[], 400);
    assert_eq!(shop.credit().past().count(), EXPIRY_DATES_MAX);
}

#[test]
fn nothing_expires_if_nobody_has_counted() {
    let (mut shop, mut policies) = (Shop::with(&[(100, Some(14))]), gaps::policies());
    policies[CREDIT as usize].keeps_usage = None;
    at(&mut shop.0, 13, set(policies));
    assert_eq!(shop.add("a", 10, Some(15)), Err(CustomerRefusal::NoUsage));
    shop.at(14);
    assert_eq!(
        (shop.0.customers().adjustment(bucket_of(CREDIT)).added, shop.credit().valid().count()),
        (101, 0)
    );
}

#[test]
fn what_a_wrong_clock_has_expired_comes_back() {
    let mut shop = Shop::with(&[(100, Some(14)), (200, Some(30))]);
    shop.at(40);
    shop.has(0, &[], 300);
    let set_back = SetBack { by: hour(40) - hour(20) + Micros(1), set_backs: 0, note: ChangeNote::default() };
    apply(&mut shop.0, 1, vec![Op::SetBack(Box::new(set_back))]);
    shop.has(200, &[200], 100);
}
