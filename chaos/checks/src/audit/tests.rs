//! Ledgers that are written by hand, each with one thing wrong.

use super::*;
use crate::judge::history::Span;
use crate::ledger::{Bucket, Call, Change, Costs, Customer, Entry, Purchase, Row, Settlement};
use crate::oracle::{FaultSpan, Outcome};
use quorate_quota::amount::Micros;
use quorate_quota::limit::Amount;
use quorate_quota::policy::OnStoreFailure;
use quorate_quota::verdict::Reason;

const QUOTA: usize = 0;
const CREDIT: usize = 1;
const SERVED: &str = "mode: approximate, on_fault: serve";

/// One customer with a plan of 1,000 and 500 of credit, which calls the first of three regions.
fn ledger(settings: &str) -> Ledger {
    let sold = "domain: d, match: [{ key: c }], customer_key: c, usage: { keep: 1d }";
    let text = format!(
        "policies:
  - {{ name: month, {sold}, limit: {{ quota: 1000, per: month }}, then: credit, {settings} }}
  - {{ name: credit, {sold}, limit: {{ quota: 0, per: never }}, mode: strict }}"
    );
    let bucket =
        |policy, credit| Bucket { policy, callers: vec![0], owner: Some(0), credit, ..Bucket::default() };
    let bought = Change { span: at(-3), what: Purchase::Credit { bucket: CREDIT, amount: 500 } };
    Ledger {
        policies: quorate_config::policies::parse("p".as_ref(), &text, None).unwrap(),
        regions: ["a", "b", "c"].map(Into::into).into(),
        wall_start: Micros::seconds(1_805_285_400),
        end: Micros::seconds(200),
        is_fresh: true,
        customers: vec![Customer { buckets: vec![QUOTA], changes: vec![bought], ..Customer::default() }],
        buckets: vec![bucket(0, Some(CREDIT)), bucket(1, None)],
        ..Ledger::default()
    }
}

fn at(second: i64) -> Span {
    Span { from: Micros::seconds(second), to: Micros::seconds(second) + Micros::millis(10) }
}

impl Ledger {
    fn admit(&mut self, second: i64, cost: i64) -> &mut Call {
        self.customers[0].calls.push(Call {
            region: 0,
            span: at(second),
            estimate: Costs { plain: cost, ..Costs::default() },
            outcome: Outcome::Allowed,
            entries: Vec::new(),
            doubts: 0,
            is_repeated: false,
            is_open: false,
            settlement: None,
            yields: false,
            finished: at(second).to,
            released: None,
        });
        self.customers[0].calls.last_mut().unwrap()
    }

    /// One request in each of these seconds.
    fn deny(&mut self, seconds: std::ops::Range<i64>, cost: i64, reason: Reason) {
        for second in seconds {
            let call = self.admit(second, cost);
            call.outcome = Outcome::Denied;
            call.entries.push(Entry {
                policy: "month".into(),
                allowed: false,
                reason,
                remaining: None,
                paid: None,
            });
        }
    }

    fn state(&mut self, bucket: usize, used: i64, remaining: i64) {
        let statement = &mut self.buckets[bucket].statement;
        (statement.row, statement.remaining) =
            (Some(Row { used, held: 0, is_marked: false }), Some(remaining));
    }

    /// From the tenth second to the twentieth.
    fn fault(&mut self, region: usize, disables: bool) -> &mut FaultSpan {
        let (from, to, regions) = (Micros::seconds(10), Some(Micros::seconds(20)), vec![region]);
        self.faults.push(FaultSpan {
            from,
            to,
            regions,
            disables,
            isolates: !disables,
            ..FaultSpan::default()
        });
        self.faults.last_mut().unwrap()
    }

    fn found(&self) -> Vec<(Harm, Blame, usize, i64)> {
        Audit::of(self)
            .findings
            .iter()
            .map(|found| (found.harm, found.blame, found.count, found.tokens))
            .collect()
    }
}

impl Call {
    fn settle(&mut self, second: i64, actual: i64) {
        let actual = Costs { plain: actual, ..Costs::default() };
        self.settlement =
            Some(Settlement { span: at(second), actual, is_confirmed: true, entries: Vec::new() });
    }
}

#[test]
fn a_denial_counts_only_while_the_plan_and_the_credit_together_could_pay() {
    let mut ledger = ledger(SERVED);
    ledger.admit(0, 1_400);
    ledger.deny(1..10, 101, Reason::OverLimit);
    assert_eq!(ledger.found(), []);
    ledger.deny(10..20, 25, Reason::OverLimit);
    let found = (Harm::Denied(Reason::OverLimit), Blame::Broken, 4, 0);
    assert_eq!(ledger.found(), [found], "each had room, and four would have used it up");
    assert_eq!(Audit::of(&ledger).count_judged(Topic::Requests), 5);
}

#[test]
fn a_request_may_have_to_yield_unless_its_bucket_has_room_above_every_mark() {
    let wronged = |cost, reason| {
        let text = "policies: [{ name: month, domain: d, match: [{ key: c }], limit: { rate: 1/h, burst: 1000 }, \
                    mode: strict, yield: [{ key: batch, leave: 50% }] }]";
        let mut ledger = ledger(SERVED);
        ledger.policies = quorate_config::policies::parse("p".as_ref(), text, None).unwrap();
        ledger.buckets = vec![Bucket { callers: vec![0], owner: Some(0), ..Bucket::default() }];
        ledger.customers[0].changes.clear();
        ledger.admit(0, 200);
        ledger.deny(1..2, cost, reason);
        !ledger.found().is_empty()
    };
    let cases = [(350, Reason::OverLimit), (350, Reason::Yielded), (10, Reason::Yielded)];
    assert_eq!(cases.map(|(cost, reason)| wronged(cost, reason)), [true, false, true]);
}

#[test]
fn an_open_estimate_a_request_in_doubt_and_a_top_up_on_its_way_all_favour_the_cluster() {
    let mut ledger = ledger(SERVED);
    ledger.admit(0, 700).settle(20, 0);
    let lost = ledger.admit(0, 800);
    (lost.outcome, lost.doubts) = (Outcome::Unknown, 1);
    let what = Purchase::Credit { bucket: CREDIT, amount: 900 };
    ledger.customers[0].changes.push(Change { span: at(18), what });
    ledger.deny(1..21, 1, Reason::OverLimit);
    let denied = |ledger: &Ledger| ledger.found().into_iter().find(|found| found.0 != Harm::Unanswered);
    assert_eq!(denied(&ledger), None);
    ledger.deny(22..23, 1_600, Reason::OverLimit);
    assert_eq!(denied(&ledger), Some((Harm::Denied(Reason::OverLimit), Blame::Price, 1, 0)));
}

#[test]
fn a_lock_out_is_blamed_by_the_fault_the_region_and_the_policy() {
    let blame = |settings: &str, change: fn(&mut Ledger)| {
        let mut ledger = ledger(settings);
        ledger.deny(12..20, 1, Reason::NoLease);
        change(&mut ledger);
        ledger.found()[0].1
    };
    assert_eq!(blame("mode: strict", |_| ()), Blame::Broken);
    assert_eq!(blame("mode: strict, wait: 0s", |_| ()), Blame::Price);
    assert_eq!(blame("mode: strict", |ledger| _ = ledger.fault(0, false)), Blame::Price);
    assert_eq!(blame(SERVED, |ledger| _ = ledger.fault(0, false)), Blame::Broken);
    assert_eq!(blame(SERVED, |ledger| _ = ledger.fault(1, false)), Blame::Broken);
    let maintenance = |ledger: &mut Ledger| ledger.fault(0, true).is_maintenance = true;
    assert_eq!(blame("mode: strict", maintenance), Blame::Broken);
}

#[test]
fn a_retry_counts_once_through_routine_events() {
    for is_maintenance in [false, true] {
        let mut ledger = ledger(SERVED);
        ledger.fault(0, true).is_maintenance = is_maintenance;
        ledger.admit(15, 100).doubts = 1;
        ledger.state(QUOTA, 200, 800);
        ledger.state(CREDIT, 0, 500);
        assert_eq!(Audit::of(&ledger).is_broken(), is_maintenance);
    }
}

#[test]
fn a_restore_may_return_only_what_was_spent_after_its_snapshot() {
    for (remaining, is_broken) in [(900, false), (901, true)] {
        let mut ledger = ledger(SERVED);
        let fault = ledger.fault(0, true);
        (fault.is_maintenance, fault.restores) = (true, true);
        ledger.admit(5, 100);
        ledger.admit(11, 30);
        ledger.state(QUOTA, 130, remaining);
        ledger.state(CREDIT, 0, 500);
        assert_eq!(Audit::of(&ledger).is_broken(), is_broken);
    }
}

#[test]
fn denials_at_a_stated_price_do_not_make_a_few_others_a_lock_out() {
    for (until, is_broken) in [(24, false), (26, true)] {
        let mut ledger = ledger(SERVED);
        ledger.fault(0, false);
        ledger.deny(11..20, 1, Reason::NoLease);
        ledger.customers[0].calls.iter_mut().for_each(|call| call.entries[0].policy = "credit".into());
        ledger.deny(20..until, 1, Reason::NoLease);
        assert_eq!(Audit::of(&ledger).is_broken(), is_broken);
    }
}

#[test]
fn credit_that_pays_beside_a_plan_with_room_is_misspent_even_if_estimates_filled_the_plan() {
    for estimate in [1_200, 900] {
        let mut ledger = ledger(SERVED);
        ledger.admit(0, estimate).settle(5, 300);
        ledger.state(QUOTA, 200, 800);
        ledger.state(CREDIT, 100, 400);
        assert_eq!(ledger.found(), [(Harm::CreditMisspent, Blame::Broken, 1, 100)]);
    }
}

#[test]
fn what_giving_back_returns_was_withheld_and_the_rest_is_lost() {
    let mut ledger = ledger(SERVED);
    ledger.admit(0, 1_000);
    ledger.admit(9, 400).settle(25, 100);
    ledger.state(QUOTA, 1_000, 0);
    ledger.state(CREDIT, 100, 400);
    assert_eq!(ledger.found(), []);
    ledger.state(CREDIT, 100, 90);
    assert_eq!(ledger.found(), [(Harm::BalanceShort, Blame::Broken, 1, 310)]);
    ledger.fault(0, true);
    ledger.buckets[CREDIT].statement.remaining_after_give_back = Some(100);
    let lost = (Harm::BalanceShort, Blame::Broken, 1, 300);
    assert_eq!(ledger.found(), [lost, (Harm::Withheld, Blame::Price, 1, 10)]);
    ledger.buckets[CREDIT].statement.remaining_after_give_back = Some(99);
    assert_eq!(ledger.found()[0], (Harm::BalanceShort, Blame::Broken, 1, 301));
}

#[test]
fn a_row_may_be_short_only_with_a_mark_and_marked_only_after_a_loss() {
    let found = |used, is_marked, change: fn(&mut Ledger)| {
        let mut ledger = ledger(SERVED);
        ledger.admit(0, 300);
        ledger.state(QUOTA, used, 1_000 - used);
        ledger.state(CREDIT, 0, 500);
        ledger.buckets[QUOTA].statement.row = Some(Row { used, held: 0, is_marked });
        change(&mut ledger);
        ledger.found()
    };
    let loss = |ledger: &mut Ledger| _ = ledger.fault(0, true);
    assert_eq!(found(301, false, |_| ()), [(Harm::RowOver, Blame::Broken, 1, 1)]);
    assert_eq!(found(300, true, |_| ()), [(Harm::RowMarked, Blame::Broken, 1, 0)]);
    assert_eq!(found(290, false, loss), [(Harm::RowShort, Blame::Broken, 1, 10)]);
    assert_eq!(found(290, true, loss), [(Harm::RowShort, Blame::Price, 1, 10)]);
}

#[test]
fn the_estimate_of_a_dead_caller_is_held_or_given_back_and_never_billed() {
    let found = |used, held| {
        let mut ledger = ledger(SERVED);
        ledger.admit(0, 300).is_open = true;
        ledger.state(QUOTA, used, 1_000 - used);
        ledger.state(CREDIT, 0, 500);
        ledger.buckets[QUOTA].statement.row = Some(Row { used, held, is_marked: false });
        ledger.found()
    };
    assert!(found(300, 300).is_empty() && found(0, 0).is_empty());
    assert_eq!(found(300, 0), [(Harm::RowOver, Blame::Broken, 1, 300)]);
    assert_eq!(found(300, 301), [(Harm::RowOver, Blame::Broken, 1, 1)]);
}

#[test]
fn a_shared_bucket_of_a_cluster_in_use_is_said_to_be_unjudged() {
    let mut ledger = ledger(SERVED);
    ledger.deny(1..20, 1, Reason::OverLimit);
    (ledger.is_fresh, ledger.buckets[QUOTA].is_shared) = (false, true);
    let audit = Audit::of(&ledger);
    assert!(audit.findings.is_empty() && audit.unjudged.iter().any(|note| note.contains("`month`")));
}

const HOURS: usize = 2;

/// The same with a second quota of this `limit` that names the credit too.
fn with_two_quotas(limit: &str) -> Ledger {
    let text = format!(
        "policies:
  - {{ name: hours, domain: d, match: [{{ key: c }}], customer_key: c, limit: {limit}, mode: strict }}"
    );
    let (mut ledger, hours) = (ledger(SERVED), quorate_config::policies::parse("p".as_ref(), &text, None));
    ledger.policies.extend(hours.unwrap());
    ledger.policies[HOURS].then = ledger.policies[QUOTA].then.clone();
    ledger.buckets.push(Bucket { policy: HOURS, ..ledger.buckets[QUOTA].clone() });
    ledger.customers[0].buckets.push(HOURS);
    ledger
}

#[test]
fn a_plan_has_room_only_if_all_of_its_quotas_have() {
    let found = |by_plan: i64, denied| {
        let mut ledger = with_two_quotas("{ quota: 300, per: 5h }");
        ledger.admit(0, 700);
        ledger.deny(1..2, denied, Reason::OverLimit);
        ledger.state(QUOTA, by_plan, 1_000 - by_plan);
        ledger.state(HOURS, by_plan, 300 - by_plan);
        ledger.state(CREDIT, 700 - by_plan, by_plan - 200);
        ledger.found()
    };
    assert_eq!(found(300, 101), []);
    assert_eq!(found(300, 100), [(Harm::Denied(Reason::OverLimit), Blame::Price, 1, 0)]);
    assert_eq!(
        found(290, 101),
        [(Harm::CreditMisspent, Blame::Broken, 1, 10)],
        "once, and not for each quota"
    );
}

#[test]
fn each_quota_s_rows_add_up_with_the_credit_s_unless_one_carries_what_an_ended_window_has_repaid() {
    let found = |per: &str, cost: i64, (by_month, by_hours): (i64, i64)| {
        let mut ledger = with_two_quotas(&format!("{{ quota: 2000, per: {per} }}"));
        ledger.admit(0, cost);
        ledger.state(QUOTA, by_month, 1_000 - by_month);
        ledger.state(CREDIT, cost - by_month, 500 - cost + by_month);
        ledger.buckets[HOURS].statement.row = Some(Row { used: by_hours, held: 0, is_marked: false });
        ledger.found()
    };
    assert_eq!(found("5h", 1_200, (1_000, 990)), [(Harm::RowShort, Blame::Broken, 1, 10)]);
    assert_eq!(found("5h", 1_200, (1_000, 1_010)), [(Harm::RowOver, Blame::Broken, 1, 10)]);
    assert_eq!(found("minute", 1_200, (1_000, 1_010)), []);
    assert_eq!(
        found("minute", 900, (800, 810)),
        [(Harm::RowOver, Blame::Broken, 1, 10)],
        "the month has room"
    );
}

/// The customer has a plan of 0, and has used 200 of a promotion of 600 that expires in the 15th second.
fn promoted(settings: &str, bought: i64) -> Ledger {
    let mut ledger = ledger(settings);
    let given = [
        Purchase::Credit { bucket: CREDIT, amount: bought },
        Purchase::Promotion { bucket: CREDIT, amount: 600 },
    ];
    ledger.customers[0].changes = given.map(|what| Change { span: at(-4), what }).into();
    ledger.promotions_expire = Some(Micros::seconds(15));
    ledger.customers[0].terms.limits = [("month".into(), Amount::Quota(0))].into();
    ledger.admit(0, 200);
    ledger.state(QUOTA, 0, 0);
    ledger
}

impl Ledger {
    /// What is found if the credit's balance follows from this usage and this expiry.
    fn found_after_expiry(&mut self, used: i64, expired: i64) -> Vec<(Harm, i64)> {
        let size = self.size(&self.buckets[CREDIT], at(100)).most;
        self.state(CREDIT, used, (size - expired - used).max(0));
        self.buckets[CREDIT].statement.expired = Some(expired);
        self.found().into_iter().map(|(harm, _, _, tokens)| (harm, tokens)).collect()
    }
}

#[test]
fn exactly_what_is_unspent_of_a_promotion_expires() {
    let mut ledger = promoted("mode: strict", 500);
    ledger.admit(30, 100);
    assert_eq!(ledger.found_after_expiry(300, 400), []);
    assert_eq!(ledger.found_after_expiry(300, 401), [(Harm::BoughtExpired, 1)]);
    assert_eq!(ledger.found_after_expiry(300, 399), [(Harm::ExpiredSpent, 1)]);
    ledger.state(CREDIT, 300, 800);
    ledger.buckets[CREDIT].statement.expired = Some(400);
    assert_eq!(ledger.found(), [(Harm::BalanceOver, Blame::Broken, 1, 400)], "it only says so");

    let mut ledger = promoted("mode: strict", 50);
    assert_eq!(ledger.found_after_expiry(200, 600), [(Harm::BoughtExpired, 50), (Harm::DebtFromExpiry, 150)]);
    ledger.admit(30, 80);
    assert_eq!(ledger.found_after_expiry(280, 400), [(Harm::ExpiredSpent, 30)], "served without a balance");
}

#[test]
fn a_promotion_pays_later_only_in_a_region_that_is_late() {
    fn serve_credit(ledger: &mut Ledger) {
        ledger.policies.iter_mut().for_each(|of| of.on_store_failure = OnStoreFailure::AllowAndCount);
    }
    let is_found = |settings, second, change: fn(&mut Ledger)| {
        let mut ledger = promoted(settings, 500);
        ledger.admit(second, 100);
        change(&mut ledger);
        !ledger.found_after_expiry(300, 300).is_empty()
    };
    let cut_off = |ledger: &mut Ledger| _ = ledger.fault(0, false);
    assert_eq!([19, 21].map(|second| is_found("mode: strict", second, |_| ())), [false, true]);
    assert_eq!([29, 31].map(|second| is_found("mode: strict", second, cut_off)), [false, true]);
    assert_eq!([19, 21].map(|second| is_found(SERVED, second, |_| ())), [false, true]);
    assert_eq!([64, 66].map(|second| is_found(SERVED, second, serve_credit)), [false, true]);
    let both = |ledger: &mut Ledger| {
        serve_credit(ledger);
        ledger.fault(0, false);
    };
    assert_eq!([89, 91].map(|second| is_found(SERVED, second, both)), [false, true]);
}

#[test]
fn a_higher_settlement_may_be_owed_only_while_the_expiry_settles() {
    let mut ledger = promoted("mode: strict", 0);
    ledger.admit(10, 100).settle(40, 130);
    assert_eq!(ledger.found_after_expiry(330, 300), []);
    ledger.end = Micros::seconds(1_000);
    assert_eq!(ledger.found_after_expiry(330, 300), [(Harm::DebtFromExpiry, 30)]);
    assert_eq!(ledger.found_after_expiry(330, 270), []);
}

#[test]
fn a_promotion_gives_room_until_its_date_and_leaves_the_bought_credit() {
    let is_wronged = |second, cost| {
        let mut ledger = promoted(SERVED, 50);
        ledger.deny(second..second + 1, cost, Reason::OverLimit);
        !ledger.found_after_expiry(200, 400).is_empty()
    };
    assert_eq!([is_wronged(13, 450), is_wronged(16, 50), is_wronged(16, 51)], [true, true, false]);
}
