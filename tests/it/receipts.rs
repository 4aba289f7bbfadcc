//! Retries and settlements with real daemons: through a slow Redis, restarts, replicas and other regions.

use crate::support::client::{Answer, Api};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, released_binary};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, guide, hold};
use serde_json::{Value, json};
use std::time::Duration;

const POLICIES: &str = "
x-tokens: &tokens { match: [{ key: customer }], cost: tokens }
policies:
  - { <<: *tokens, name: strict, domain: strict, limit: { quota: 1000, per: year }, mode: strict, wait: 5s }
  - { <<: *tokens, name: split, domain: split, limit: { quota: 1000, per: year }, mode: split }
  - { <<: *tokens, name: log, domain: log, limit: { quota: 1000, per: day, algorithm: sliding_log }, mode: split }
  - { <<: *tokens, name: brief, domain: brief, limit: { quota: 1000, per: 5s }, mode: split }
  - { name: plain, domain: plain, match: [{ key: customer }], limit: { quota: 1000, per: year }, mode: strict }
  - { <<: *tokens, name: soft, domain: soft, limit: { quota: 1000, per: year }, mode: split, shadow: true, usage: { keep: 1d } }
";
const DEADLINE: Duration = Duration::from_secs(30);

fn request(domain: &str, id: &str, tokens: i64) -> Value {
    json!({"domain": domain, "attributes": {"customer": "acme"}, "id": id, "costs": {"tokens": tokens}})
}

/// Repeats a request until it is neither unavailable nor short of a lease, which its id makes safe.
async fn post(api: &Api, path: &str, body: &Value) -> Answer {
    eventually(path, hang_or(DEADLINE), || async {
        let answer = api.post(path, body).await?;
        hold(answer.status != 503 && !answer.text.contains("no_lease"), || answer.text.clone())
            .map(|()| answer)
    })
    .await
}

async fn settle(api: &Api, check: &Answer, tokens: i64) -> Answer {
    post(api, "/v1/settle", &json!({"receipt": check.json()["receipt"], "costs": {"tokens": tokens}})).await
}

async fn assert_left(api: &Api, domain: &str, left: u64) {
    eventually(domain, hang_or(DEADLINE), || async {
        let answer = api.check(domain, &[("customer", "acme")], 0).await;
        hold(answer.status == 200 && answer.remaining() == left, || format!("not {left}: {}", answer.text))
    })
    .await;
}

#[tokio::test]
async fn a_retry_is_safe_on_a_replica_and_after_a_restart() {
    let redis = Redis::start().await;
    let mut member = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let replica = Daemon::start(member.replica_settings()).await;
    let mut admitted = Vec::new();
    for domain in ["strict", "split", "log"] {
        let first = post(&member.api(), "/v1/check", &request(domain, "a", 700)).await;
        let retry = post(&replica.api(), "/v1/check", &request(domain, "a", 700)).await;
        assert_eq!((first.status, retry.status), (200, 200), "{first:?} {retry:?}");
        assert_eq!(first.json()["receipt"], retry.json()["receipt"]);
        assert_left(&member.api(), domain, 300).await;
        admitted.push((domain, first));
    }
    member.kill();
    member.spawn();
    member.ready().await;
    for (domain, check) in admitted {
        for daemon in [&replica, &member] {
            assert_eq!(settle(&daemon.api().fresh(), &check, 250).await.json()["settled"], true, "{domain}");
        }
        assert_left(&member.api().fresh(), domain, 750).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn an_id_without_a_receipt_is_safe_to_retry_and_kept_for_a_minute() {
    let redis = Redis::start().await;
    let member = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let (api, replica) = (member.api(), Daemon::start(member.replica_settings()).await);
    await_pages(&api, &redis).await;
    for (path, domain, has_receipt, kept_for, left) in [
        ("/v1/check?receipt=never", "split", false, 60, 900),
        ("/v1/acquire?x=1&receipt=named_costs", "plain", false, 60, 999),
        ("/v1/check?receipt=named_costs", "strict", true, 900, 900),
        ("/v1/report?receipt=never", "log", false, 900, 900),
    ] {
        let (before, body) = (redis.keys().await, request(domain, "brief", 100));
        for api in [&api, &replica.api()] {
            let answer = post(api, path, &body).await.json();
            assert!(
                answer["remembered"] == true && answer["receipt"].is_string() == has_receipt,
                "{path}: {answer}"
            );
        }
        assert_eq!(post(&api, path, &request(domain, "brief", 1)).await.status, 409);
        assert_left(&api, domain, left).await;
        let is_page = |key: &String| key.rsplit(':').next().is_some_and(|end| end.parse::<u32>().is_ok());
        let page = redis
            .keys()
            .await
            .into_iter()
            .find(|key| is_page(key) && key.contains("ids") && !before.contains(key));
        let ttl: u32 = redis.cli(&["TTL", &page.expect("a new page")]).await.parse().expect("a number");
        assert!((kept_for - 59..=kept_for).contains(&ttl), "{path}: {ttl}");
    }
    assert_eq!(post(&api, "/v1/check?receipt=no", &request("split", "b", 1)).await.status, 400);
}

/// Sends checks of no cost until one is remembered without a key of its own.
async fn await_pages(api: &Api, redis: &Redis) {
    let own_keys = || async { redis.keys().await.iter().filter(|key| key.ends_with('r')).count() };
    eventually("the layout of receipts", DEADLINE, || async {
        let before = own_keys().await;
        let answer = post(api, "/v1/check", &request("split", &rand::random::<u64>().to_string(), 0)).await;
        hold(answer.json()["remembered"] == true && own_keys().await == before, || answer.text)
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_replica_of_the_release_shares_ids_and_receipts() {
    let redis = Redis::start().await;
    let member = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let replica = Daemon::start(member.replica_settings()).await;
    let mut old = Daemon::down(member.replica_settings());
    old.binary = released_binary();
    old.spawn();
    old.ready().await;
    for daemon in [&member, &replica, &old] {
        await_pages(&daemon.api(), &redis).await;
    }
    for (id, from, to) in [("a", &member, &old), ("b", &replica, &old), ("c", &old, &replica)] {
        let first = post(&from.api(), "/v1/check", &request("split", id, 300)).await;
        assert_eq!(post(&to.api(), "/v1/check", &request("split", id, 300)).await.status, 200);
        for daemon in [to, from] {
            assert_eq!(settle(&daemon.api(), &first, 100).await.json()["settled"], true, "{id}");
        }
    }
    assert_left(&member.api(), "split", 700).await;
}

#[tokio::test]
async fn receipts_lock_no_new_tenant_out() {
    let redis = Redis::start().await;
    let more = "caller_limits: { buckets: 100 }\n".into();
    let daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), POLICIES) }).await;
    let api = daemon.api();
    for id in 0..300 {
        let answer = post(&api, "/v1/check", &request("split", &id.to_string(), 1)).await;
        assert_eq!(answer.json()["remembered"], true, "{answer:?}");
    }
    assert!(redis.keys().await.len() > 200);
    let admits = async |tenant: u32| {
        let answer = api.check("split", &[("customer", &tenant.to_string())], 1).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    };
    for tenant in 0..25 {
        admits(tenant).await;
    }
    let used = eventually("the daemon has counted the keys since", HANG, || async {
        let text = daemon.admin().get("/metrics").await?.text;
        let series = r#"quorate_cap_used_ratio{region="solo",cap="buckets"} "#;
        let used = text.lines().find_map(|line| line.strip_prefix(series)?.parse::<f64>().ok());
        used.filter(|used| *used >= 0.25).ok_or_else(|| format!("{used:?}"))
    })
    .await;
    assert!(used < 1.0, "{used}");
    admits(25).await;
}

#[tokio::test]
async fn a_report_that_redis_answers_too_late_says_so_and_its_retry_counts_once() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    assert_eq!(post(&daemon.api(), "/v1/report", &request("split", "a", 100)).await.status, 200);
    redis.freeze();
    let late = daemon.api().post("/v1/report", &request("split", "b", 300)).await.expect("an answer");
    redis.thaw();
    assert_eq!((late.status, &late.json()["outcome"]), (503, &json!("unknown")), "{late:?}");
    assert_eq!(post(&daemon.api(), "/v1/report", &request("split", "b", 300)).await.status, 200);
    assert_left(&daemon.api(), "split", 600).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_settlement_stays_in_the_window_of_its_check() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let (api, ask) = (daemon.api(), |id| request("brief", id, 900));
    let admitted = |id| {
        let (api, body) = (&api, ask(id));
        eventually("a window with room", DEADLINE, move || {
            let body = body.clone();
            async move {
                let answer = api.post("/v1/check", &body).await?;
                hold(answer.status == 200, || answer.text.clone()).map(|()| answer)
            }
        })
    };
    let before = admitted("a").await;
    admitted("b").await;
    // The retry of the first request finds its receipt in the next window, too.
    assert_eq!(post(&api, "/v1/check", &ask("a")).await.json()["receipt"], before.json()["receipt"]);
    assert_eq!(settle(&api, &before, 0).await.json()["settled"], true);
    assert_eq!(post(&api, "/v1/check", &ask("c")).await.status, 429);
}

#[tokio::test]
#[ignore = "long"]
async fn beyond_a_shadow_limit_a_settlement_changes_only_the_usage() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let api = daemon.api();
    assert_eq!(post(&api, "/v1/check", &request("soft", "a", 600)).await.reason(), "ok");
    let beyond = post(&api, "/v1/check", &request("soft", "b", 900)).await;
    assert_eq!((beyond.reason().as_str(), &beyond.limit()["used"]), ("shadow", &json!(1500)));
    for _ in 0..2 {
        let settled = settle(&api, &beyond, 550).await.json();
        assert_eq!((&settled["settled"], settled.get("unknown_costs")), (&json!(true), None));
        let now = api.check("soft", &[("customer", "acme")], 0).await;
        assert_eq!((now.remaining(), &now.limit()["used"]), (400, &json!(1150)));
    }
}

#[tokio::test]
#[ignore = "long"]
async fn without_memory_for_receipts_requests_are_decided_and_say_so() {
    let redis = Redis::start().await;
    let settings =
        Settings { more: "receipts: { memory_mib: 0 }\n".into(), ..Settings::alone(&redis.url(), POLICIES) };
    let daemon = Daemon::start(settings).await;
    let answer = post(&daemon.api(), "/v1/check", &request("split", "a", 400)).await.json();
    assert_eq!(
        (&answer["allowed"], &answer["remembered"], answer.get("receipt")),
        (&json!(true), &json!(false), None)
    );
    assert_left(&daemon.api(), "split", 600).await;
    let metrics = daemon.admin().get("/metrics").await.expect("an answer").text;
    let counted = |line: &str| line.starts_with("quorate_receipts_not_kept_total") && line.ends_with(" 1");
    assert!(metrics.lines().any(counted), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn what_a_settlement_frees_can_be_spent_in_another_region() {
    let rtt = Duration::from_millis(80);
    let cluster = Cluster::start(Plan { policies: POLICIES.to_owned(), rtt, ..Plan::default() }).await;
    let (apis, check) = (cluster.apis(), request("strict", "a", 900));
    // The twins all wait for the same lease.
    let twins = futures::future::join_all((0..4).map(|_| post(&apis[1], "/v1/check", &check))).await;
    assert!(twins.iter().any(|twin| twin.status == 200), "{twins:?}");
    let admitted = post(&apis[1], "/v1/check", &check).await;
    assert_eq!(settle(&apis[2], &admitted, 100).await.status, 421);
    assert_eq!(settle(&apis[1], &admitted, 100).await.json()["settled"], true);
    eventually("another region gets the rest", DEADLINE, || async {
        let answer = apis[2].post("/v1/check", &request("strict", "b", 850)).await?;
        hold(answer.status == 200, || answer.text)
    })
    .await;
    assert_eq!(post(&apis[0], "/v1/check", &request("strict", "c", 51)).await.status, 429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_commands_of_the_guide_work() {
    let output = guide::follow(include_str!("../../docs/metering.md")).await;
    let (output, rows) = output.split_once("policy,customer,model,").expect("the meter's rows");
    assert!(rows.contains("\nby-model,acme,large,") && rows.contains("Z,2650,,false,"), "{rows}");
    let answers = serde_json::Deserializer::from_str(output).into_iter::<Value>();
    let answers: Vec<Value> = answers.collect::<Result<_, _>>().expect("JSON");
    let left: Vec<_> = answers.iter().map(|answer| answer["limits"][1]["remaining"].as_i64()).collect();
    let [check, retry, settled] = &answers[..] else { panic!("{output:?}") };
    assert!(
        check["allowed"] == true && retry["receipt"] == check["receipt"] && settled["settled"] == true,
        "{answers:?}"
    );
    assert_eq!(left, [0, 0, 1_350].map(|more| Some(left[0].expect("a number") + more)), "{answers:?}");
}
