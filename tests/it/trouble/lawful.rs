//! Customers who keep to what they have bought raise no alert.

use super::observe::{SOON, command, repeating};
use super::prometheus::Prometheus;
use crate::customers::fixture::{POLICIES, answers, check, put, spend, top_up};
use crate::support::client::{Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::Daemon;
use crate::support::{eventually, hold};
use serde_json::json;
use std::time::{Duration, Instant};

const MORE: &str = "
  - { name: log, domain: log, match: [{ key: customer }], limit: { quota: 30, per: second, algorithm: sliding_log }, mode: split }
";
/// These follow the speed and the disk of the machine.
const OF_THE_MACHINE: &str = "QuorateSlow|QuorateStoreSlow|QuorateFarApart|QuorateDiskFills";
const BUCKETS: [(&str, &str); 8] = [
    ("strict", "pro"),
    ("strict", "topped"),
    ("strict", "settles"),
    ("loose", "pro"),
    ("split", "pro"),
    ("rate", "pro"),
    ("credit", "pro"),
    ("log", "pro"),
];
const ADMITTED: &str = r#"quorate_hot_bucket_tokens_total{result="admitted"}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn plans_credit_permits_and_refunds_raise_no_alert_but_an_excess_does() {
    let policies = format!("{POLICIES}{MORE}");
    let mut cluster = Cluster::start(Plan { policies, env: Plan::patient(), ..Plan::default() }).await;
    let replica = Daemon::start(cluster.daemons[0].replica_settings()).await;
    cluster.daemons.push(replica);
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    put(&admin, "pro", json!({"plan": "pro"})).await;
    put(&admin, "topped", json!({})).await;
    for bucket in [("credit", "pro"), ("strict", "topped")] {
        assert_eq!(top_up(&admin, bucket, 8_000, bucket.0).await.status, 200);
    }
    answers(&apis, ("strict", "topped"), "limit", 8_900).await;
    let prometheus = Prometheus::start(&cluster.daemons).await;
    for bucket in BUCKETS {
        spend(&apis[0], bucket, 1).await;
    }
    use_permit(&apis[0]).await;
    has_counted(&prometheus, 9).await;

    // Before all first scrapes, Prometheus may have seen no leader.
    let began = Instant::now();
    let spent = lawful_traffic(&apis).await;
    has_counted(&prometheus, 9 + spent).await;
    // A downgrade leaves a customer above its new limit.
    put(&admin, "pro", json!({})).await;
    answers(&apis, ("strict", "pro"), "limit", 900).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let alerts =
        format!("count_over_time(ALERTS{{alertname!~\"{OF_THE_MACHINE}\"}}[{}s])", began.elapsed().as_secs());
    let raised = prometheus.series(&alerts).await;
    assert!(raised.is_empty(), "{raised:#?}");

    let spend_and_reset = async || {
        check(&apis[0], ("strict", "topped"), 3_000).await;
        let reset = ["bucket", "reset", "--policy", "strict", "customer=topped", "--reason", "test"];
        command(&cluster.daemons[0], &reset).await;
    };
    repeating(spend_and_reset, prometheus.fires(&["QuorateOveradmitted"])).await;
}

/// Far more than the policies' own limits. Returns the tokens admitted.
async fn lawful_traffic(apis: &[Api]) -> i64 {
    let mut spent = 0;
    for api in apis {
        for bucket in [("strict", "pro"), ("strict", "topped"), ("loose", "pro"), ("split", "pro")] {
            spend(api, bucket, 1_000).await;
        }
        spend(api, ("credit", "pro"), 1_000).await;
        spend(api, ("rate", "pro"), 40).await;
        spend(api, ("log", "pro"), 10).await;
        spend(api, ("log", "pro"), 10).await;
        spent += 5_060;
        for _ in 0..3 {
            use_permit(api).await;
            spent += 1;
        }
    }
    // At the replica, whose refunds its member must hear of.
    for id in 0..6 {
        let mut estimate = check_body("strict", &[("customer", "settles")], 400);
        estimate["id"] = id.to_string().into();
        let receipt = admitted(&apis[3], "/v1/check", &estimate).await["receipt"].take();
        admitted(&apis[3], "/v1/settle", &json!({"receipt": receipt, "cost": 10})).await;
        spent += 400;
    }
    spent
}

async fn use_permit(api: &Api) {
    let permit = admitted(api, "/v1/acquire", &check_body("streams", &[("customer", "pro")], 1)).await;
    admitted(api, "/v1/release", &json!({"lease": permit["lease"]})).await;
}

async fn admitted(api: &Api, path: &str, body: &serde_json::Value) -> serde_json::Value {
    eventually(path, SOON, || async {
        let answer = api.post(path, body).await?;
        hold(answer.status == 200, || answer.text.clone()).map(|()| answer.json())
    })
    .await
}

async fn has_counted(prometheus: &Prometheus, tokens: i64) {
    eventually("Prometheus has the admissions", SOON, || async {
        let sum = prometheus.query(&format!("round(sum({ADMITTED}))")).await;
        hold(sum == [tokens as f64], || format!("{sum:?} of {tokens}"))
    })
    .await;
}
