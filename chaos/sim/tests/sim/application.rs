//! An application on a simulated cluster: no false alarm for any kind of limit, and a bug for each check.

use quorate_bugs::Bug;
use quorate_checks::application::Offer;
use quorate_checks::audit::{Audit, Blame, Finding, Harm, Topic};
use quorate_checks::invariants::{Measure, PassMarks};
use quorate_checks::ledger::{Customer, Ledger, Purchase};
use quorate_checks::oracle::Outcome;
use quorate_checks::prices::Price;
use quorate_quota::policy::Fraction;
use quorate_quota::verdict::Reason;
use quorate_sim::rehearsal::fault::Fault;
use quorate_sim::rehearsal::findings::Plan;
use quorate_sim::rehearsal::together::Business;
use quorate_sim::with_bug;

const EXAMPLE: &str = include_str!("../../../../clients/python/example/policies.yaml");
const MODES: [&str; 4] =
    ["mode: strict", "mode: approximate", "mode: approximate, on_fault: serve", "mode: split"];
const STRICT: &str = "mode: strict, usage: { keep: 40d }";
const SERVED: &str = "mode: approximate, on_fault: serve, usage: { keep: 40d }";
const BACKEND: &str = "match: [{ key: to, value: db }], limit: { rate: 100/s, burst: 1000 }, \
                       yield: [{ key: class, value: batch, leave: 50% }]";
const LIMITS: [&str; 9] = [
    "limit: { rate: 2/s, burst: 10 }",
    "cost: tokens, limit: { rate: 100000/m }",
    "limit: { quota: 30, per: 20s }",
    "cost: tokens, limit: { quota: 50000, per: minute }, charge: always",
    "cost: tokens, limit: { quota: 1000, per: month }, usage: { keep: 1d }",
    "limit: { quota: 1000, per: month }",
    "limit: { quota: 40, per: 30s, algorithm: sliding_window }",
    "limit: { quota: 15, per: 15m, algorithm: sliding_log }",
    "limit: { concurrent: 6 }",
];

fn play(yaml: &str, regions: usize, fault: Fault, seed: u64) -> Ledger {
    let policies = quorate_config::policies::parse("p".as_ref(), yaml, None).expect("policies");
    let business = Business {
        offer: Offer::new(&policies, &[]).expect("an offer"),
        regions: ["a", "b", "c"].into_iter().take(regions).map(Into::into).collect(),
        terms: Vec::new(),
    };
    let plan = Plan { faults: Vec::new(), fault_seconds: 30, regions, replicas: false, seed, threads: 1 };
    plan.ledger(&business, &policies, fault).expect("a run")
}

/// The policies of *Sell plans*.
fn guide() -> &'static str {
    let (_, rest) = include_str!("../../../../docs/plans.md").split_once("```yaml").expect("a block");
    rest.split_once("```").expect("its end").0
}

/// A quota with this window and one per month, which both name one credit. `settings` are those of the three.
fn two_quotas(per: &str, [short, month, credit]: [&str; 3]) -> String {
    let sold = "domain: d, match: [{ key: c }], customer_key: c, cost: tokens";
    format!(
        "policies:
  - {{ name: short, {sold}, limit: {{ quota: 20000, per: {per} }}, then: credit, {short} }}
  - {{ name: month, {sold}, limit: {{ quota: 90000, per: month }}, then: credit, {month} }}
  - {{ name: credit, {sold}, limit: {{ quota: 0, per: never }}, {credit} }}"
    )
}

/// Runs through every usual fault in one region and in three.
fn assert_no_alarm_in_any_fault(yaml: &str) {
    for regions in [1, 3] {
        for fault in Fault::usual(regions) {
            let audit = Audit::of(&play(yaml, regions, fault, 1));
            assert!(!audit.is_broken(), "{fault:?} in {regions}: {:#?}\n{yaml}", audit.findings);
            assert!(audit.count_judged(Topic::Balances) > 0 && audit.count_judged(Topic::Rows) > 0);
        }
    }
}

fn assert_no_alarm_without_a_fault(regions: usize, mode: &str) {
    let policy = |(number, limit)| {
        format!("  - {{ name: p{number}, domain: d{number}, match: [{{ key: c }}], {limit}, {mode} }}\n")
    };
    let prepaid = (!mode.contains("split"))
        .then_some("customer_key: c, limit: { quota: 0, per: never }, usage: { keep: 1d }");
    let policies: String = LIMITS.into_iter().chain(prepaid).enumerate().map(policy).collect();
    let ledger = play(&format!("policies:\n{policies}"), regions, Fault::None, 1);
    let audit = Audit::of(&ledger);
    assert!(audit.findings.iter().all(|finding| finding.blame == Blame::Price), "{:#?}", audit.findings);
    for policy in &ledger.policies {
        let mut entries =
            ledger.calls().filter(|call| call.outcome == Outcome::Denied).flat_map(|call| &call.entries);
        let is_used_up =
            entries.any(|entry| *entry.policy == *policy.name && entry.reason == Reason::OverLimit);
        assert!(is_used_up, "nobody has used up `{}`", policy.name);
    }
}

#[test]
#[ignore = "long"]
fn every_kind_of_limit_is_used_up_without_an_alarm_in_one_region() {
    MODES.iter().for_each(|mode| assert_no_alarm_without_a_fault(1, mode));
}

#[test]
#[ignore = "long"]
fn every_kind_of_limit_is_used_up_without_an_alarm_in_three_regions() {
    MODES.iter().for_each(|mode| assert_no_alarm_without_a_fault(3, mode));
}

#[test]
#[ignore = "long"]
fn the_guide_and_the_example_break_no_promise_in_any_fault() {
    for yaml in [guide(), EXAMPLE] {
        for (regions, fault) in
            [1, 3].into_iter().flat_map(|n| Fault::usual(n).into_iter().map(move |fault| (n, fault)))
        {
            let audit = Audit::of(&play(yaml, regions, fault, 1));
            assert!(!audit.is_broken(), "{fault:?} in {regions}: {:#?}", audit.findings);
            assert!(audit.count_judged(Topic::Credit) > 0 && audit.count_judged(Topic::Balances) > 0);
        }
    }
}

#[test]
#[ignore = "long"]
fn a_region_that_is_away_locks_nobody_out_of_the_others() {
    for (yaml, fault, seed) in
        [(guide(), Fault::Partition, 1), (EXAMPLE, Fault::LostRegion, 2), (EXAMPLE, Fault::LostRedis, 2)]
    {
        let audit = Audit::of(&play(yaml, 3, fault, seed));
        let is_locked_out =
            |found: &Finding| matches!(found.harm, Harm::Denied(_)) && found.blame != Blame::Price;
        assert!(!audit.findings.iter().any(is_locked_out), "{fault:?}: {:#?}", audit.findings);
    }
}

#[test]
fn the_advice_ends_the_denials_of_a_partition() {
    let denied = |mode: &str| {
        let yaml = format!(
            "policies: [{{ name: p, domain: d, match: [{{ key: c }}], limit: {{ rate: 5/s }}, {mode} }}]"
        );
        let audit = Audit::of(&play(&yaml, 3, Fault::Partition, 1));
        audit
            .findings
            .into_iter()
            .max_by_key(|finding| finding.count)
            .map(|worst| (worst.count, worst.advice))
    };
    let (before, advice) = denied("mode: strict, on_partition: reserve").expect("denials");
    assert!(
        before > 50 && advice.contains("`mode: approximate` with `on_fault: serve`"),
        "{before}: {advice}"
    );
    let after = denied(MODES[2]).map_or(0, |(count, _)| count);
    assert!(after * 10 < before, "{after} of {before} are left");
}

/// The price of one policy with these keys, in three regions.
fn price(keys: &str, fault: Fault) -> Price {
    let audit = Audit::of(&play(&format!("policies: [{{ name: p, domain: d, {keys} }}]"), 3, fault, 1));
    assert!(!audit.is_broken(), "{:#?}", audit.findings);
    audit.prices.0["p"].clone()
}

#[test]
fn a_tenant_that_calls_both_sides_of_a_partition_gets_a_served_quota_on_each() {
    let quota = |mode| format!("match: [{{ key: c }}], limit: {{ quota: 600, per: month }}, {mode}");
    let served = price(&quota(MODES[2]), Fault::Partition);
    let worst = served.worst.as_ref().expect("an excess");
    assert!(worst.allowed == 600 && (1_100..=1_260).contains(&worst.served), "{served}");
    let strict = price(&quota(MODES[0]), Fault::Partition);
    assert!(strict.is_reached && strict.oversold == 0 && strict.denied_in_fault.ratio() > 0.3, "{strict}");
}

#[test]
#[ignore = "long"]
fn a_partition_denies_a_shared_backend_s_callers_or_else_overloads_it() {
    let backend = |mode| format!("{BACKEND}, {mode}");
    let strict = backend("mode: strict, on_partition: reserve");
    let (calm, cut) = (price(&strict, Fault::None), price(&strict, Fault::Partition));
    assert!(calm.is_reached && calm.oversold == 0 && calm.denied.ratio() < 0.02, "{calm}");
    assert!(cut.oversold == 0 && cut.denied_in_fault.ratio() > 0.15, "{cut}");
    let served = price(&backend(MODES[2]), Fault::Partition);
    assert!(served.oversold > 0 && served.denied.ratio() < 0.02, "{served}");
}

#[test]
#[ignore = "long"]
fn each_price_shows_its_bug_and_misses_a_pass_mark_only_then() {
    let backend = format!("policies: [{{ name: p, domain: d, {BACKEND}, mode: strict }}]");
    let plan = two_quotas("5h", [STRICT; 3]);
    for (bug, yaml, measure, most) in [
        (Bug::TopUpRepeated, &plan, Measure::Oversold, 0),
        (Bug::CreditNotAsked, &plan, Measure::Denied, 2),
        (Bug::NobodyYields, &backend, Measure::Denied, 2),
    ] {
        let marks = PassMarks([((measure, None), Fraction::percent(most))].into());
        for bug in [None, Some(bug)] {
            let ledger = with_bug(bug, || play(yaml, 3, Fault::None, 1)).expect("a build with hooks");
            let prices = Audit::of(&ledger).prices;
            let verdict = &marks.judge(&prices, ledger.end)[0].verdict;
            assert_eq!(verdict.is_broken(), bug.is_some(), "{bug:?}: {prices:#?}");
        }
    }
}

#[test]
#[ignore = "long"]
fn each_check_catches_its_bug() {
    for (bug, harms) in [
        (Bug::CreditNotAsked, &[Harm::Denied(Reason::OverLimit)][..]),
        (Bug::CreditNotRepaid, &[Harm::CreditMisspent]),
        (Bug::TopUpRepeated, &[Harm::BalanceOver, Harm::AbovePlan]),
        (Bug::UsageOfOneRegion, &[Harm::RowShort]),
        (Bug::RetryCountedAgain, &[Harm::RowOver]),
        (Bug::SettledEstimateLapses, &[Harm::RowOver]),
        (Bug::EveryRowMarked, &[Harm::RowMarked]),
    ] {
        assert_caught(bug, harms, guide(), Fault::None);
    }
}

#[test]
#[ignore = "long"]
fn each_quota_of_a_plan_ends_first_for_some_and_their_credit_is_bought_once() {
    let ledger = play(&two_quotas("5h", [STRICT; 3]), 3, Fault::None, 1);
    let audit = Audit::of(&ledger);
    assert!(!audit.is_broken() && audit.unjudged.is_empty(), "{audit:#?}");
    assert_eq!(audit.count_judged(Topic::Credit), ledger.customers.len());
    for customer in &ledger.customers {
        let first = customer.changes.iter().filter(|change| !change.span.to.is_positive());
        assert!(first.filter(|change| matches!(change.what, Purchase::Credit { .. })).count() <= 1);
    }
    for quota in [0, 1] {
        let is_first_to_end = |customer: &Customer| {
            let left = |of: usize| ledger.buckets[customer.buckets[of]].statement.remaining;
            left(quota) == Some(0) && left(1 - quota) > Some(0)
        };
        assert!(ledger.customers.iter().any(is_first_to_end), "{}", ledger.policies[quota].name);
    }
}

#[test]
#[ignore = "long"]
fn promotions_are_spent_in_part_and_expire_where_credit_has_usage() {
    let alone = |settings: &str| {
        let limit = "customer_key: c, limit: { quota: 0, per: never }";
        format!("policies: [{{ name: p, domain: d, match: [{{ key: c }}], {limit}, {settings} }}]")
    };
    for (yaml, count) in [(alone(STRICT), 4), (two_quotas("5h", [STRICT; 3]), 4), (alone("mode: strict"), 0)]
    {
        let ledger = play(&yaml, 3, Fault::None, 1);
        let promoted =
            Vec::from_iter(ledger.buckets.iter().filter_map(|of| Some((of, ledger.promotion(of)?))));
        assert!(promoted.len() == count && !Audit::of(&ledger).is_broken(), "{:#?}", Audit::of(&ledger));
        for (bucket, promotion) in promoted {
            let (least, most) = (promotion.least_paid(), promotion.most_paid());
            assert!(0 < least && most < least * 3 / 2, "the bounds {least} and {most} tell little");
            assert!(bucket.statement.expired > Some(0), "{bucket:?}");
        }
    }
}

#[test]
#[ignore = "long"]
fn strict_quotas_with_one_credit_break_no_promise_in_any_fault() {
    assert_no_alarm_in_any_fault(&two_quotas("5h", [STRICT; 3]));
}

#[test]
#[ignore = "long"]
fn served_quotas_with_one_credit_break_no_promise_in_any_fault() {
    assert_no_alarm_in_any_fault(&two_quotas("5h", [SERVED; 3]));
}

#[test]
#[ignore = "long"]
fn quotas_with_one_credit_without_usage_break_no_promise_in_any_fault() {
    assert_no_alarm_in_any_fault(&two_quotas("5h", [SERVED, STRICT, "mode: strict"]));
}

#[test]
#[ignore = "long"]
fn quotas_with_one_credit_and_a_window_that_ends_break_no_promise_in_any_fault() {
    let yaml = two_quotas("90s", ["mode: strict", SERVED, STRICT]);
    let unjudged = Audit::of(&play(&yaml, 1, Fault::None, 1)).unjudged;
    assert!(unjudged.iter().any(|note| note.starts_with("A window of `short` has ended")), "{unjudged:?}");
    assert_no_alarm_in_any_fault(&yaml);
}

fn assert_caught(bug: Bug, harms: &[Harm], yaml: &str, fault: Fault) {
    let ledger = with_bug(Some(bug), || play(yaml, 3, fault, 1)).expect("a build with hooks");
    let findings = Audit::of(&ledger).findings;
    let is_caught = |harm: &Harm| findings.iter().any(|of| (of.harm, of.blame) == (*harm, Blame::Broken));
    assert!(harms.iter().all(is_caught), "{bug}: {findings:#?}\n{yaml}");
}

#[test]
#[ignore = "long"]
fn credit_that_counts_against_a_plan_is_caught() {
    // With this bug, a check that can be tried again never ends once the month is used up.
    let settings = format!("{STRICT}, charge: always");
    assert_caught(
        Bug::CreditCountsAgainstPlan,
        &[Harm::RowOver],
        &two_quotas("5h", [&settings; 3]),
        Fault::None,
    );
}

#[test]
#[ignore = "long"]
fn a_repayment_by_one_quota_is_caught_also_if_credit_has_no_rows() {
    assert_caught(Bug::OneQuotaRepays, &[Harm::RowShort], &two_quotas("5h", [STRICT; 3]), Fault::None);
    assert_caught(
        Bug::OneQuotaRepays,
        &[Harm::RowShort],
        &two_quotas("5h", [STRICT, STRICT, "mode: strict"]),
        Fault::None,
    );
}

#[test]
#[ignore = "long"]
fn credit_that_outlives_its_date_is_caught() {
    assert_caught(
        Bug::CreditOutlivesDate,
        &[Harm::ExpiredSpent],
        &two_quotas("5h", [SERVED, SERVED, STRICT]),
        Fault::None,
    );
}

#[test]
#[ignore = "long"]
fn spent_credit_that_expires_is_caught() {
    assert_caught(
        Bug::SpentCreditExpires,
        &[Harm::BoughtExpired, Harm::DebtFromExpiry],
        &two_quotas("5h", [STRICT; 3]),
        Fault::None,
    );
}

#[test]
#[ignore = "long"]
fn a_promotion_must_pay_for_what_a_region_reports_late() {
    let yaml = two_quotas("5h", [SERVED; 3]);
    assert_caught(Bug::LateUsageMissesPromotion, &[Harm::BoughtExpired], &yaml, Fault::Partition);
}
