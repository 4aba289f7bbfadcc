//! Usage reported afterwards. A caller that checks with cost 0 and reports its usage is denied in all regions
//! at the limit.

use crate::support::client::{Answer, Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::{HANG, eventually, hold};
use std::time::Duration;

const POLICIES: &str = "
policies:
  - { name: quota, domain: quota, match: [ { key: tenant } ], limit: { quota: 1000, per: year }, mode: strict }
  - { name: rate, domain: rate, match: [ { key: tenant } ], limit: { rate: 100/s, burst: 1000 }, mode: strict }
  - { name: slow, domain: slow, match: [ { key: tenant } ], limit: { rate: 1/m, burst: 1000 }, mode: strict }
  - { name: daily, domain: daily, match: [ { key: tenant } ], limit: { rate: 3/d, burst: 6 }, mode: strict, charge: always }
  - { name: window, domain: window, match: [ { key: tenant } ], limit: { quota: 6, per: year }, mode: strict, charge: always }
";
/// All regions hear of a debt within a round trip or two, also on a busy machine.
const HEARD_WITHIN: Duration = Duration::from_secs(15);
/// 800 tokens take 8 s, and twice that if two regions share the rate.
const REFILLED_WITHIN: Duration = Duration::from_secs(60);

async fn report(api: &Api, domain: &str, tenant: &str, cost: i64) -> Answer {
    let body = check_body(domain, &[("tenant", tenant)], cost);
    let answer = api.post("/v1/report", &body).await.expect("an answer");
    assert_eq!(answer.status, 200, "{answer:?}");
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn reported_usage_denies_requests_in_every_region() {
    let rtt = Duration::from_millis(80);
    let cluster = Cluster::start(Plan { policies: POLICIES.to_owned(), rtt, ..Plan::default() }).await;
    let apis = cluster.apis();

    // One after the other in one region: 700 used, then 1,400.
    let mut passed = 0;
    for _ in 0..8 {
        if apis[1].check("quota", &[("tenant", "one")], 0).await.status == 200 {
            passed += 1;
            report(&apis[1], "quota", "one", 700).await;
        }
    }
    assert_eq!(passed, 2);

    for domain in ["quota", "rate"] {
        // In two regions: the third has used nothing, and denies all the same.
        report(&apis[0], domain, "all", 900).await;
        report(&apis[2], domain, "all", 900).await;
        for api in &apis {
            eventually("a region hears what is owed", HEARD_WITHIN, || async {
                let answer = api.check(domain, &[("tenant", "all")], 0).await;
                hold(answer.status == 429, || format!("{domain}: {answer:?}"))
            })
            .await;
        }
    }
    for api in &apis {
        for cost in [0, 1] {
            let denied = api.check("quota", &[("tenant", "all")], cost).await;
            assert_eq!((denied.status, denied.remaining()), (429, 0), "{denied:?}");
        }
    }
    // A refund in either of the two regions pays the debt.
    for api in [&apis[0], &apis[2]] {
        report(api, "quota", "all", -900).await;
    }
    for api in &apis {
        eventually("a region hears that nothing is owed", HEARD_WITHIN, || async {
            let answer = api.check("quota", &[("tenant", "all")], 0).await;
            hold(answer.status == 200, || format!("{answer:?}"))
        })
        .await;
    }
    // Refill also pays the debt.
    for api in &apis {
        eventually("the bucket refills", REFILLED_WITHIN, || async {
            let answer = api.check("rate", &[("tenant", "all")], 0).await;
            hold(answer.status == 200, || format!("{answer:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn refunded_tokens_are_available_in_every_region() {
    let rtt = Duration::from_millis(80);
    let cluster = Cluster::start(Plan { policies: POLICIES.to_owned(), rtt, ..Plan::default() }).await;
    let apis = cluster.apis();
    // Refund in the region that took the tokens, after its lease has shrunk. A token bucket also accepts
    // refunds elsewhere.
    for (domain, regions) in [("quota", 0..1), ("slow", 0..2)] {
        for back in regions {
            let tenant = [("tenant", ["here", "elsewhere"][back])];
            let taken = apis[0].check(domain, &tenant, 600).await;
            assert_eq!(taken.status, 200, "{domain}: {taken:?}");
            tokio::time::sleep(Duration::from_secs(3)).await;
            assert_eq!(apis[back].check(domain, &tenant, -550).await.status, 200);
            for api in &apis {
                eventually("it is there again", HEARD_WITHIN, || async {
                    let left = api.check(domain, &tenant, 0).await.remaining();
                    hold((850..=950).contains(&left), || format!("{domain}, given back in {back}: {left}"))
                })
                .await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_forgives_none_of_a_debt() {
    let split = "  - { name: split, domain: split, match: [{ key: tenant }], limit: { quota: 3000, per: year }, mode: split }";
    let cluster = Cluster::start(Plan { policies: format!("{POLICIES}{split}\n"), ..Plan::default() }).await;
    let apis = cluster.apis();
    let shows = async |region: usize, domain: &str, tenant: &str, left: Option<u64>| {
        eventually("the region shows what is left", HANG, || async {
            let answer = apis[region].check(domain, &[("tenant", tenant)], 0).await;
            // Other regions may keep their reserves.
            let is_right = match left {
                Some(left) => answer.status == 200 && (left - 50..=left).contains(&answer.remaining()),
                None => answer.status == 429,
            };
            hold(is_right, || format!("{domain} {tenant}, not {left:?}: {answer:?}"))
        })
        .await;
    };
    for domain in ["quota", "split"] {
        for (tenant, reports) in [
            ("a", [(600, Some(400)), (100_000, None), (-99_900, Some(300))]),
            ("b", [(3_000, None), (-1_500, None), (-800, Some(300))]),
        ] {
            for (cost, left) in reports {
                report(&apis[1], domain, tenant, cost).await;
                shows(1, domain, tenant, left).await;
                if domain == "quota" && left.is_none() {
                    // The refund is to find the debt in the pool.
                    shows(0, domain, tenant, None).await;
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_debt_denies_only_once_the_tokens_are_gone_and_only_until_they_refill() {
    let (policies, rtt) = (POLICIES.to_owned(), Duration::from_millis(10));
    let cluster = Cluster::start(Plan { policies, rtt, env: Plan::patient(), ..Plan::default() }).await;
    let apis = cluster.apis();
    for (domain, tenant) in
        ["a", "b", "c", "d", "e", "f"].into_iter().flat_map(|t| [("daily", t), ("window", t)])
    {
        for (turn, api) in apis.iter().cycle().take(7).enumerate() {
            let answer = api.check(domain, &[("tenant", tenant)], 1).await;
            assert_eq!(answer.status == 200, turn < 6, "request {turn} of {tenant}: {answer:?}");
        }
    }
    // The seventh request is charged too, and a token takes eight hours.
    eventually("another region knows when the debt is paid", HEARD_WITHIN, || async {
        let answer = apis[1].check("daily", &[("tenant", "a")], 0).await;
        let hours = answer.limit()["retry_after_ms"].as_u64().map(|ms| ms / 3_600_000);
        hold(matches!(hours, Some(7..=9)), || answer.text)
    })
    .await;
}
