//! Which limit and windows a customer has.

use quorate_config::customers::time;
use quorate_config::policies;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::*;
use quorate_quota::limit::{Amount, Period, Unit};
use quorate_quota::policy::Policy;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

const DAY: Micros = Micros::seconds(86_400);

fn sold(limit: &str) -> Policy {
    let yaml = format!(
        "policies: [{{ name: p, domain: d, match: [{{ key: c }}], customer_key: c, mode: strict, {limit} }}]"
    );
    policies::parse("p.yaml".as_ref(), &yaml, None).unwrap().remove(0)
}

fn monthly() -> Policy {
    sold("limit: { quota: 100, per: month }, plans: { pro: { quota: 500 } }")
}

fn at(text: &str) -> Micros {
    time(text).unwrap()
}

fn anchored(anchor: Option<Micros>) -> Option<CustomerTerms> {
    Some(CustomerTerms { anchor, ..CustomerTerms::default() })
}

fn registered(name: &str, terms: Option<CustomerTerms>) -> Customer {
    let mut customer = Customer::unknown(name);
    customer.terms = terms;
    customer
}

fn window(customer: &Customer, policy: &Policy, wall: &str) -> [Micros; 2] {
    let window = customer.window_at(policy, at(wall)).unwrap();
    [window.start, window.end]
}

#[test]
fn a_limit_is_the_customer_s_own_else_its_plan_s_else_the_policy_s() {
    let quota = |plan: Option<&str>, limits: &[(&str, Amount)]| {
        let limits = limits.iter().map(|(policy, amount)| ((*policy).into(), *amount)).collect();
        let terms = CustomerTerms { plan: plan.map(Into::into), limits, ..CustomerTerms::default() };
        limit_of(Some(&terms), &monthly()).amount().unwrap()
    };
    assert_eq!(quota(Some("pro"), &[("p", Amount::Quota(7))]), Amount::Quota(7));
    assert_eq!(quota(Some("pro"), &[("other", Amount::Quota(7))]), Amount::Quota(500));
    // The policy was of another kind when the customer got its limit.
    assert_eq!(quota(Some("pro"), &[("p", Amount::Permits(7))]), Amount::Quota(500));
    assert_eq!(quota(Some("of another policy"), &[]), Amount::Quota(100));
}

#[test]
fn only_registered_customers_have_prepaid_credit() {
    let prepaid = sold("limit: { quota: 100, per: never }");
    assert_eq!(limit_of(None, &prepaid).amount(), Some(Amount::Quota(0)));
    assert_eq!(limit_of(Some(&CustomerTerms::default()), &prepaid).amount(), Some(Amount::Quota(100)));
}

#[test]
fn an_anchor_s_day_is_the_last_of_shorter_months() {
    let customer = registered("c", anchored(Some(at("2026-01-31T09:00Z"))));
    for (wall, start, end) in [
        ("2026-02-10", "2026-01-31T09:00Z", "2026-02-28T09:00Z"),
        ("2026-03-30", "2026-02-28T09:00Z", "2026-03-31T09:00Z"),
        ("2028-02-29T09:00Z", "2028-02-29T09:00Z", "2028-03-31T09:00Z"),
        ("2025-12-01", "2025-11-30T09:00Z", "2025-12-31T09:00Z"),
    ] {
        assert_eq!(window(&customer, &monthly(), wall), [at(start), at(end)], "{wall}");
    }
    let quarterly = sold("limit: { quota: 100, per: quarter }");
    assert_eq!(
        window(&customer, &quarterly, "2026-05-01"),
        [at("2026-04-30T09:00Z"), at("2026-07-31T09:00Z")]
    );
}

#[test]
fn an_anchor_keeps_its_hour_in_the_policy_s_time_zone() {
    let policy = sold("limit: { quota: 100, per: month, time_zone: Europe/Berlin }");
    let customer = registered("c", anchored(Some(at("2027-03-01T00:00+01:00"))));
    assert_eq!(
        window(&customer, &policy, "2027-03-20"),
        [at("2027-03-01T00:00+01:00"), at("2027-04-01T00:00+02:00")]
    );
}

#[test]
fn a_new_anchor_keeps_the_running_window_and_lengthens_the_next() {
    let (policy, terms) = (monthly(), anchored(Some(at("2026-03-17"))));
    let moved = Customer::unknown("c").changed(terms, [&policy].into_iter(), at("2026-03-10"));
    assert_eq!(window(&moved, &policy, "2026-03-20"), [at("2026-03-01"), at("2026-04-01")]);
    assert_eq!(window(&moved, &policy, "2026-04-20"), [at("2026-04-01"), at("2026-05-17")]);
    assert_eq!(window(&moved, &policy, "2026-05-20"), [at("2026-05-17"), at("2026-06-17")]);
}

#[test]
fn no_series_of_anchors_gives_a_short_window_or_moves_a_running_one() {
    let (policy, shortest) = (monthly(), Period::Calendar(Unit::Month).shortest());
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut customer, mut now) = (Customer::unknown("c"), at("2026-01-01"));
        let mut running = customer.window_at(&policy, now).unwrap();
        for _ in 0..400 {
            now += Micros::seconds(rng.random_range(0..2 * 86_400));
            if rng.random_bool(0.1) {
                let anchor = rng.random_bool(0.8).then(|| Micros::seconds(rng.random_range(0..1 << 31)));
                let terms = anchored(anchor).filter(|_| rng.random_bool(0.9));
                customer = customer.changed(terms, [&policy].into_iter(), now);
            }
            let window = customer.window_at(&policy, now).unwrap();
            assert!(window == running || window.start == running.end, "{seed}: {running:?} {window:?}");
            assert!((shortest..=DAY.percent(6_600)).contains(&window.length()), "{seed}: {window:?}");
            running = window;
        }
    }
}

#[test]
fn a_copy_of_the_book_catches_up_from_its_last_changes() {
    let named = |number: u64| registered(&number.to_string(), anchored(None));
    let mut customer_map = Customers::default();
    (0..10).for_each(|number| customer_map.put(named(number)));
    let mut copy = customer_map.clone();
    customer_map.change(EntryChange::Customer(CustomerId::of("3"), None));
    customer_map.change(EntryChange::Bucket(BucketId([1; 16]), Some(Adjustment { quota: None, added: 5 })));
    (2..JOURNAL_MAX).for_each(|number| customer_map.put(named(100 + number)));
    customer_map.changes_since(10).unwrap().into_iter().for_each(|change| copy.change(change));
    assert_eq!(copy, customer_map);
    assert_eq!(
        [customer_map.changes_since(9), customer_map.changes_since(customer_map.revision() + 1)],
        [None, None]
    );
}

/// Stored buckets end in it.
#[test]
fn a_customer_s_id_is_in_its_buckets() {
    let id = CustomerId::of("acme");
    assert_eq!(id.0, 12_587_981_416_717_787_885);
    let bucket = monthly().window_bucket(id.mark(BucketId([1; 16])), at("2026-03-01")).unwrap();
    assert_eq!(CustomerId::in_bucket(bucket), id);
}
