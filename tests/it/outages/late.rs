//! Redis charges a request, and its answer comes after the timeout or never.

use super::line::{Fault, Line};
use crate::customers::fixture::{DEADLINE, answers, check, spend, usage};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use serde_json::json;
use std::time::Duration;

const POLICIES: &str = "
x-year: &year { match: [{ key: customer }], customer_key: customer, mode: split, limit: { quota: 9000, per: year }, usage: { keep: 1d } }
policies:
  - { <<: *year, name: deny, domain: deny }
  - { <<: *year, name: strict, domain: strict, mode: strict }
  - { <<: *year, name: allow, domain: allow, on_store_failure: allow }
  - { <<: *year, name: count, domain: count, on_store_failure: allow_and_count }
";
/// The call that counts usage has the customer's name.
const CUSTOMER: &str = "acme-corp";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_late_answer_is_charged_only_if_its_request_passed() {
    let redis = Redis::start().await;
    for scheme in ["redis", "redis-cluster"] {
        let line = Line::to(redis.address()).await;
        let daemon = Daemon::start(Settings::alone(&format!("{scheme}://{}", line.address), POLICIES)).await;
        for (policy, status, used) in
            [("deny", 503, 2), ("strict", 503, 2), ("allow", 200, 12), ("count", 200, 12)]
        {
            let bucket = (policy, CUSTOMER);
            spend(&daemon.api(), bucket, 1).await;
            line.set(Fault::HoldsAfter(CUSTOMER));
            let late = check(&daemon.api(), bucket, 10).await;
            line.set(Fault::None);
            assert_eq!((late.status, &late.json()["outcome"]), (status, &json!("unknown")), "{late:?}");
            answers(&[daemon.api()], bucket, "reason", "ok").await;
            spend(&daemon.api(), bucket, 1).await;
            usage(&daemon.admin(), bucket, &[used]).await;
            answers(&[daemon.api()], bucket, "remaining", 9_000 - used).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_request_without_an_id_counts_once_if_its_answer_is_lost_with_the_connection() {
    tokio::join!(lose_answers("redis"), lose_answers("redis-cluster"));
}

async fn lose_answers(scheme: &str) {
    let redis = Redis::start().await;
    let line = Line::to(redis.address()).await;
    let daemon = Daemon::start(Settings::alone(&format!("{scheme}://{}", line.address), POLICIES)).await;
    for (policy, status, each) in [("count", 200, 11), ("deny", 503, 1)] {
        let bucket = (policy, CUSTOMER);
        spend(&daemon.api(), bucket, 1).await;
        let mut used = 1;
        // Redis runs the first, and never gets the second.
        for fault in [Fault::LosesAnswerTo(CUSTOMER), Fault::HangsUpOn(CUSTOMER)] {
            line.set(fault);
            let lost = check(&daemon.api(), bucket, 10).await;
            assert_eq!((lost.status, &lost.json()["outcome"]), (status, &json!("unknown")), "{lost:?}");
            line.set(Fault::None);
            answers(&[daemon.api()], bucket, "reason", "ok").await;
            spend(&daemon.api(), bucket, 1).await;
            used += each;
            // A wrong refund would have come by then.
            tokio::time::sleep(Duration::from_secs(4)).await;
            usage(&daemon.admin(), bucket, &[used]).await;
            answers(&[daemon.api()], bucket, "remaining", 9_000 - used).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_charge_stays_if_a_retry_has_used_it() {
    let redis = Redis::start().await;
    let line = Line::to(redis.address()).await;
    let timeout = |time: &str| ("QUORATE_STORE__REDIS__TIMEOUT".to_owned(), time.to_owned());
    // After 5 s the member would drop the connection, and the answer would be lost instead of late.
    let settings = Settings::alone(&format!("redis://{}", line.address), POLICIES);
    let member = Daemon::start(Settings { env: vec![timeout("500ms")], ..settings }).await;
    let mut settings = Settings { redis: Some(redis.url()), ..member.replica_settings() };
    settings.env.push(timeout("5s"));
    let replica = Daemon::start(settings).await;
    let bucket = ("strict", CUSTOMER);
    for (id, is_retried_early, used) in [("a", true, 10), ("b", false, 20)] {
        let body = json!({"domain": "strict", "attributes": {"customer": CUSTOMER}, "cost": 10, "id": id});
        let status = async |daemon: &Daemon| daemon.api().post("/v1/check", &body).await.unwrap().status;
        line.set(Fault::HoldsAfter(CUSTOMER));
        assert_eq!(status(&member).await, 503);
        if is_retried_early {
            assert_eq!(status(&replica).await, 200);
        }
        line.set(Fault::None);
        answers(&[member.api()], bucket, "used", 10).await;
        assert_eq!(status(&replica).await, 200);
        usage(&member.admin(), bucket, &[used]).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn the_log_names_a_proxy_that_hangs_up_on_info() {
    let redis = Redis::start().await;
    let line = Line::to(redis.address()).await;
    line.set(Fault::HangsUpOn("INFO"));
    let mut daemon = Daemon::down(Settings::alone(&format!("redis://{}", line.address), POLICIES));
    daemon.spawn();
    eventually("the cause", DEADLINE, || async { hold(daemon.log().contains("twemproxy"), || daemon.log()) })
        .await;
}
