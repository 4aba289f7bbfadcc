//! First requests to new buckets when a region's reserve is smaller than one request. A retry at the
//! advertised time succeeds, a request that may wait is admitted, and a shadow reports the real verdict.

use crate::support::cluster::{Cluster, Plan};
use crate::support::{eventually, hold};
use std::time::Duration;

const POLICIES: &str = "
policies:
  - { name: soft, domain: soft, match: [ { key: tenant } ], limit: { rate: 20/m, burst: 6 }, mode: approximate, max_overshoot: 10% }
  - { name: hasty, domain: hasty, match: [ { key: tenant } ], limit: { rate: 20/m, burst: 6 }, mode: strict, wait: 0 }
  - { name: soft-shadow, domain: soft-shadow, match: [ { key: tenant } ], limit: { rate: 20/m, burst: 6 },
      mode: approximate, max_overshoot: 10%, shadow: true }
  - { name: shadow, domain: shadow, match: [ { key: tenant } ], limit: { rate: 10/m, burst: 20 }, mode: strict, shadow: true }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn obeying_retry_after_succeeds_and_shadows_report_the_real_verdict() {
    let rtt = Duration::from_millis(80);
    let cluster = Cluster::start(Plan { policies: POLICIES.to_owned(), rtt, ..Plan::default() }).await;
    let apis = cluster.apis();
    for (domain, region) in [("soft", 0), ("soft", 1), ("hasty", 1), ("hasty", 2)] {
        let tenant = format!("{region}");
        let tried = std::sync::atomic::AtomicUsize::new(0);
        // A busy machine may outlast the lease, so one success is enough.
        eventually("who comes back when he was told to is let through", Duration::from_secs(20), || async {
            tried.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let answer = apis[region].check(domain, &[("tenant", &tenant)], 2).await;
            if answer.status == 200 {
                return Ok(());
            }
            let seconds: u64 = answer.must_have("retry-after").parse().expect("whole seconds");
            assert_eq!(seconds, 1, "{domain}: the pool has all of it: {answer:?}");
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Err(format!("{answer:?}"))
        })
        .await;
        let tried = tried.into_inner();
        let most = if domain == "soft" { 1 } else { 4 };
        assert!(tried <= most, "{domain}: {tried} times");
    }
    for tenant in 0..12 {
        let tenant = tenant.to_string();
        for _ in 0..3 {
            let answer = apis[1].check("shadow", &[("tenant", &tenant)], 1).await;
            assert_eq!(
                (answer.status, answer.reason()),
                (200, "ok".to_owned()),
                "it would have waited, and passed"
            );
        }
    }
    let reported = apis[1].check("soft-shadow", &[("tenant", "0")], 2).await;
    assert_eq!(
        (reported.status, reported.reason()),
        (200, "ok".to_owned()),
        "so would it in approximate mode"
    );
    // The shadow reports a cost above the limit as a denial.
    let too_much = || async {
        let answer = apis[1].check("shadow", &[("tenant", "0")], 5).await;
        hold(answer.reason() == "shadow", || format!("{answer:?}"))
    };
    eventually("a shadow reports what is over the limit", Duration::from_secs(10), too_much).await;
}
