use super::*;
use crate::testing::parse_policies;
use quorate_fixtures::cluster::{A, apply, live_cluster_of};
use quorate_pool::probes::take_work;
use quorate_pool::{FEATURE_LEVEL, Op, UsageCount, UsageReport, UsageReportOrigin};
use quorate_quota::customers::{Adjustment, Customer, CustomerTerms, EntryChange};
use quorate_quota::usage::{UsagePeriod, Values};
use std::ops::Range;

const NOW: Micros = Micros::seconds(1_800_000_000);
const DAY: Micros = Micros::seconds(86_400);

/// Quotas named `p0`, `p1` and so on, after the `edit` of their file. `p1` matches only some customers.
fn quotas(count: usize, edit: (&str, &str)) -> Vec<Arc<Policy>> {
    let quota = |n| {
        let names = if n == 1 { ", value: 'c1*'" } else { "" };
        format!(
            "- {{ name: p{n}, domain: d{n}, match: [{{ key: c{names} }}], customer_key: c, mode: strict, usage: \
             {{ keep: 40d }}, limit: {{ quota: 100, per: month }}, plans: {{ pro: {{ quota: 900 }} }} }}\n"
        )
    };
    let yaml = format!("policies:\n{}", String::from_iter((0..count).map(quota)));
    let all = Vec::from_iter(parse_policies(&yaml.replace(edit.0, edit.1)).into_iter().map(Arc::new));
    assert_eq!(all.len(), count, "{edit:?}");
    all
}

fn customer(n: u64) -> Customer {
    let own = n.is_multiple_of(7).then(|| (format!("p{}", n % 3).into(), Amount::Quota(40 * n)));
    let mut customer = Customer::unknown(&format!("c{n}"));
    customer.terms = (!n.is_multiple_of(17)).then(|| CustomerTerms {
        plan: n.is_multiple_of(2).then(|| "pro".into()),
        anchor: n.is_multiple_of(3).then(|| NOW - DAY.mul_div(n as i64 % 40, 1)),
        limits: own.into_iter().collect(),
        ..CustomerTerms::default()
    });
    customer
}

/// The customers with these `numbers`. Under one of the first three `policies`, some have usage or a top-up.
fn snapshot(numbers: Range<u64>, policies: &[Arc<Policy>]) -> CustomerSnapshot {
    let (mut customer_map, redaction, mut periods) = (Customers::default(), Redaction::default(), Vec::new());
    for n in numbers {
        let (customer, policy) = (customer(n), &policies[n as usize % 3]);
        let name = only_bucket(&redaction, policy, (&customer.name, CustomerId::of(&customer.name)));
        let window = customer.window_at(policy, NOW).unwrap();
        let values = Values::of([("c", &customer.name)].into_iter());
        customer_map.put(customer);
        let Some(bucket) = name.and_then(|name| policy.window_bucket(name, window.start)) else { continue };
        if n % 4 == 1 || n.is_multiple_of(11) {
            let added = if n.is_multiple_of(11) { policy.limit.size_max(policy.mode) - 70 } else { n };
            customer_map.change(EntryChange::Bucket(bucket, Some(Adjustment { quota: None, added })));
        }
        if n.is_multiple_of(5) {
            let period = UsagePeriod { policy: Arc::clone(&policy.name), window, keep: DAY };
            periods.push((period, vec![UsageCount { bucket, values, total: 9 * n as i64 }]));
        }
    }
    let mut pool = live_cluster_of(policies.iter().map(|of| Policy::clone(of)).collect(), FEATURE_LEVEL, NOW);
    let (rows, epoch) = (periods.len(), pool.epoch(A).0);
    let report = UsageReport { region: A, epoch, seq: 1, periods, complete_until: Micros::ZERO };
    apply(&mut pool, 1, vec![Op::ReportUsage(Box::new(report), UsageReportOrigin::Store)]);
    assert_eq!(pool.usage().size(), rows);
    CustomerSnapshot { customer_map, usage: pool.usage().clone(), redaction, now: NOW }
}

/// The amount and the number of customers, by policy and effect.
fn sums(money_at_stake: impl IntoIterator<Item = MoneyState>) -> BTreeMap<(String, String), (u64, u64)> {
    let mut all = BTreeMap::<_, (u64, u64)>::new();
    for item in money_at_stake.into_iter().filter(|item| item.amount > 0) {
        let sum = all.entry((item.policy, item.effect)).or_default();
        *sum = (sum.0 + item.amount, sum.1 + item.customers);
    }
    all
}

#[test]
fn what_is_at_stake_for_all_is_the_sum_for_each_alone() {
    let before = quotas(4, ("", ""));
    let (all, alone) =
        (snapshot(0..200, &before), Vec::from_iter((0..200).map(|n| snapshot(n..n + 1, &before))));
    let edits = [
        ("quota: 100", "quota: 50"),
        ("quota: 900", "quota: 300"),
        ("name: p", "name: q"),
        ("month", "week"),
    ];
    for next in edits.map(|edit| quotas(4, edit)).into_iter().chain([Vec::new()]) {
        let together = sums(at_stake(&all, &before, &next));
        assert!(!together.is_empty());
        assert_eq!(together, sums(alone.iter().flat_map(|one| at_stake(one, &before, &next))));
    }
    let remove = |of: &CustomerSnapshot| {
        of_removal(of, &before, &Vec::from_iter(of.customer_map.after(None).map(|(id, _)| id)))
    };
    assert_eq!(sums(remove(&all)), sums(alone.iter().flat_map(remove)));
}

#[test]
fn lowering_more_policies_reads_no_more_rows_and_few_more_customers() {
    let (before, next) = (quotas(100, ("", "")), quotas(100, ("quota: 900", "quota: 300")));
    let snapshot = snapshot(0..2_000, &before);
    let rows_read = |count: usize| {
        _ = take_work();
        assert_eq!(at_stake(&snapshot, &before[..count], &next[..count]).len(), count);
        take_work()
    };
    assert_eq!(rows_read(100), rows_read(3));

    let cohorts = Cohorts::new(&snapshot, None, &before);
    let sample = cohorts.sample(&[&before[50], &next[50]], TopUps::CancelOut);
    // Each of six cohorts has an example. Only a top-up that fills its bucket makes an exception.
    let has_filled = |id: &&CustomerId| {
        snapshot
            .customer_map
            .adjusted_buckets(**id)
            .any(|bucket| snapshot.customer_map.adjustment(bucket).added > 2_000)
    };
    assert_eq!(sample.customers.keys().filter(|id| !has_filled(id)).count(), 6);
    assert_eq!(sample.total(), 2_000);
}
