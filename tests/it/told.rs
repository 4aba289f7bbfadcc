//! An operator is told the truth: who was limited and why, whom a shadow would deny, and whose fault it is.

use crate::customers::fixture::put;
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::try_to_run;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::command;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use envoy_types::pb::google::protobuf::value::Kind;
use serde_json::{Value, json};
use std::process::Command;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Nothing refills while a test runs.
const POLICIES: &str = "policies:
  - { name: login, domain: login, match: [{ key: ip, group: { v4: 24 } }, { key: user }], limit: { rate: 2/d }, mode: strict }
  - { name: keys, domain: api, match: [{ key: customer }], limit: { quota: 1000, per: year }, mode: strict, pause_max: 1h }
  - { name: pace, domain: api, match: [{ key: customer }], limit: { quota: 10, per: year }, mode: strict, shadow: true }
  - { name: open, domain: open, match: [{ key: customer }], unlimited: true }
  - { name: calls, domain: meter, match: [{ key: customer }], customer_key: customer, unlimited: true, usage: { keep: 40d, per: day } }
";
/// It reads like two keys and values.
const AWKWARD: &str = "Acme, Inc. \"x=1\"";

async fn alone(more: &str) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { more: more.into(), ..Settings::alone(&redis.url(), POLICIES) }).await;
    (redis, daemon)
}

async fn ask(daemon: &Daemon, (domain, attributes): (&str, &[(&str, &str)]), times: usize) {
    for _ in 0..times {
        daemon.api().check(domain, attributes, 1).await;
    }
}

/// Waits until the command prints all these `texts`, whatever their spacing.
async fn prints(daemon: &Daemon, args: &[&str], texts: &[&str]) -> String {
    eventually(&format!("{args:?} prints {texts:?}"), HANG, || async {
        let told = Vec::from_iter(command(daemon, args).await.1.split_whitespace()).join(" ");
        hold(texts.iter().all(|text| told.contains(text)), || told.clone()).map(|()| told)
    })
    .await
}

async fn hottest(daemon: &Daemon, policy: &str, field: &str) -> Value {
    eventually(&format!("a hot bucket of {policy} has {field} tokens"), HANG, || async {
        let hottest = daemon.state().await?["hottest"].as_array().cloned().unwrap_or_default();
        let found = hottest.iter().find(|hot| hot["policy"] == policy && hot[field].as_u64() > Some(0));
        found.cloned().ok_or_else(|| format!("{hottest:?}"))
    })
    .await
}

#[tokio::test]
async fn an_address_s_denials_are_found_by_its_value_or_its_id_also_after_a_restart() {
    let (_redis, mut daemon) = alone("redact: [user]\n").await;
    ask(&daemon, ("login", &[("ip", "203.0.113.7"), ("user", "ada")]), 45).await;
    ask(&daemon, ("login", &[("ip", "198.51.100.7"), ("user", "bob")]), 3).await;
    daemon.stop().await;
    daemon.spawn();
    daemon.ready().await;
    for args in [
        &["denials", "203.0.113.7"][..],
        &["denials", "user=ada", "--policy", "login"],
        &["customers", "activity", "203.0.113.7"],
        &["bucket", "show", "--policy", "login", "ip=203.0.113.7", "user=ada"],
    ] {
        let told = prints(&daemon, args, &["ip=203.…, user=#", "login over_limit 43"]).await;
        assert!(!told.contains("ip=198.") && !told.contains("ada"), "{told}");
    }
    prints(&daemon, &["denials"], &["login denied 44 requests with over_limit", "ip=198.5…"]).await;
    prints(&daemon, &["denials", "192.0.2.1"], &["no denials are recorded since"]).await;

    let report = daemon.admin().get("/v1/denials?limit=1").await.unwrap().json();
    assert_eq!((&report["denials"][0]["requests"], &report["more"]), (&json!(43), &json!(true)));
    let id = report["denials"][0]["bucket"].as_str().unwrap();
    prints(&daemon, &["bucket", "show", "--policy", "login", id], &["that of ip=203.…", "over_limit 43"])
        .await;
    for (query, status) in [("policy=logins", 404), ("bucket=7", 400), ("limit=0", 400), ("tenants=a", 400)] {
        assert_eq!(
            daemon.admin().get(&format!("/v1/denials?{query}")).await.unwrap().status,
            status,
            "{query}"
        );
    }
}

#[tokio::test]
async fn the_disk_has_no_secret_of_a_denied_or_busy_bucket_and_both_are_found_and_erased_by_it() {
    let [denied, busy] = ["sk-live-0123456789abcdefghij", "sk-test-9876543210abcdefghij"];
    let (_redis, mut daemon) = alone("").await;
    put(&daemon.admin(), "Registered", json!({})).await;
    for (customer, times) in [(denied, 13), (busy, 4), ("Registered", 11)] {
        ask(&daemon, ("api", &[("customer", customer)]), times).await;
    }
    prints(&daemon, &["denials", "--policy", "pace"], &[denied, busy, "110% of 10"]).await;
    daemon.stop().await;
    let (is_found, files) =
        try_to_run(Command::new("grep").args(["-rl", "abcdefghij"]).arg(daemon.data_dir()));
    assert!(!is_found && files.is_empty(), "{files}");

    daemon.spawn();
    daemon.ready().await;
    let told = prints(&daemon, &["denials", denied], &["customer=sk-live-… pace would deny 3"]).await;
    assert!(!told.contains("Registered"), "{told}");
    let rows = ["customer=sk-test-… 4 per year", "customer=Registered pace would deny 1"];
    prints(&daemon, &["denials", "--policy", "pace"], &rows).await;
    for customer in [busy, denied] {
        let (code, told) = command(&daemon, &["customers", "erase", customer, "--yes"]).await;
        assert_eq!(code, Some(0), "{told}");
    }
    let told = prints(&daemon, &["denials", "--policy", "pace"], &["3 of them count under no name"]).await;
    assert!(!told.contains("sk-"), "{told}");
}

#[tokio::test]
async fn a_shadow_says_would_deny_everywhere_and_its_record_is_erased_with_the_customer() {
    let (_redis, daemon) = alone("").await;
    let replica = Daemon::start(daemon.replica_settings()).await;
    ask(&daemon, ("api", &[("customer", AWKWARD)]), 20).await;
    ask(&replica, ("api", &[("customer", AWKWARD)]), 8).await;
    ask(&daemon, ("api", &[("customer", "modest")]), 4).await;
    let answer = daemon.api().check("api", &[("customer", AWKWARD)], 1).await;
    assert_eq!((answer.status, &answer.json()["would_deny"]), (200, &json!(["pace"])));
    let request = rls_request("api", vec![descriptor(&[("customer", AWKWARD)])]);
    let answer = Grpc::connect(&daemon.grpc_url()).await.ask(request).await.unwrap();
    assert_eq!(
        answer.dynamic_metadata.unwrap().fields["would_deny"].kind,
        Some(Kind::StringValue("pace".into()))
    );

    let (row, peak) =
        (format!("customer={AWKWARD} pace would deny 20"), "customer=modest 4 per year 40% of 10");
    prints(&daemon, &["denials", "--policy", "pace"], &["pace would deny 20 requests", &row, peak]).await;
    prints(&daemon, &["status"], &["admitted 34, denied 0", "admitted 34, in shadow, would deny 20"]).await;
    prints(&daemon, &["top", "--count", "1"], &["WOULD DENY"]).await;

    let (code, told) = command(&daemon, &["customers", "erase", AWKWARD, "--yes"]).await;
    assert_eq!(code, Some(0), "{told}");
    prints(&daemon, &["denials"], &["would deny 20 requests; 20 of them count under no name"]).await;
    for file in std::fs::read_dir(daemon.data_dir().join("bucket-denials")).unwrap() {
        let bytes = std::fs::read(file.unwrap().path()).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&bytes).contains("Acme"));
    }
}

#[tokio::test]
async fn a_partition_s_denials_name_their_cause_and_all_regions_add_up() {
    let cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let ada = ("login", &[("ip", "203.0.113.7"), ("user", "ada")][..]);
    for daemon in &cluster.daemons {
        let answer = daemon.api().check(ada.0, ada.1, 3).await;
        assert_eq!((answer.status, answer.header("x-ratelimit-reason")), (429, None));
    }
    prints(&cluster.daemons[0], &["denials", "ada"], &["login over_limit 3"]).await;

    cluster.cut_off(2);
    let cut_off = &cluster.daemons[2];
    prints(cut_off, &["status"], &["no quorum"]).await;
    let answer = cut_off.api().check("api", &[("customer", "new")], 900).await;
    assert_eq!((answer.status, answer.header("x-ratelimit-reason")), (429, Some("no_lease")));
    let request =
        RateLimitRequest { hits_addend: 900, ..rls_request("api", vec![descriptor(&[("customer", "new")])]) };
    let headers =
        Grpc::connect(&cut_off.grpc_url()).await.ask(request).await.unwrap().response_headers_to_add;
    assert!(
        headers.iter().any(|of| (&*of.key, &*of.value) == ("x-ratelimit-reason", "no_lease")),
        "{headers:?}"
    );
    prints(cut_off, &["denials", "new"], &["keys no_lease 2", "may be missing"]).await;
}

#[tokio::test]
async fn pauses_and_meters_have_their_traffic() {
    let (_redis, daemon) = alone("").await;
    let pause = json!({ "domain": "api", "attributes": { "customer": "ada" }, "for_ms": 3_600_000 });
    assert_eq!(daemon.api().post("/v1/pause", &pause).await.unwrap().status, 200);
    let traffic = async {
        loop {
            ask(&daemon, ("api", &[("customer", "ada")]), 1).await;
            ask(&daemon, ("meter", &[("customer", "ada")]), 1).await;
        }
    };
    let seen =
        async { (hottest(&daemon, "keys", "denied").await, hottest(&daemon, "calls", "admitted").await) };
    let (paused, _) = tokio::select! { seen = seen => seen, never = traffic => never };
    assert_eq!(
        daemon.admin().get("/v1/pauses").await.unwrap().json()["pauses"][0]["bucket"],
        paused["bucket"]
    );
}

#[tokio::test]
async fn without_redis_the_status_calls_only_those_policies_denied_that_deny() {
    let (mut redis, daemon) = alone("").await;
    redis.kill();
    let told = prints(&daemon, &["status"], &["`on_store_failure` decides ("]).await;
    let (_, effects) = told.split_once("`on_store_failure` decides (").unwrap();
    let effects = effects.split_once(')').unwrap().0;
    assert!(
        effects.contains("login") && !["pace", "open", "calls"].iter().any(|name| effects.contains(name)),
        "{told}"
    );
}

#[tokio::test]
async fn a_metric_names_the_version_that_last_changed_each_policy() {
    let (_redis, daemon) = alone("").await;
    let second = POLICIES.replace("2/d", "3/d");
    for policies in [second.clone(), second.replace("quota: 10,", "quota: 20,")] {
        assert_eq!(daemon.admin().put_yaml("/v1/policies", &policies).await.unwrap().status, 200);
    }
    eventually("both changes have a series", HANG, || async {
        let text = daemon.admin().get("/metrics").await?.text;
        let series = Vec::from_iter(text.lines().filter(|line| line.starts_with("quorate_policy_changed_")));
        let has = |labels: &str| series.iter().any(|line| line.contains(labels));
        hold(has(r#"policy="login",version="2""#) && has(r#"policy="pace",version="3""#), || {
            format!("{series:?}")
        })
    })
    .await;
}

#[tokio::test]
async fn a_stream_of_events_ends_with_its_token() {
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "the-first-token-of-this-test").unwrap();
    let (_redis, daemon) = alone(&format!("admin_token_file: {}\n", token.path().display())).await;
    let mut stream = TcpStream::connect(daemon.admin().url().trim_start_matches("http://")).await.unwrap();
    let head = "GET /v1/events HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
                authorization: Bearer the-first-token-of-this-test\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    std::fs::write(&token, "the-second-token-of-this-test").unwrap();
    tokio::time::timeout(HANG, stream.read_to_end(&mut Vec::new())).await.expect("the stream ends").unwrap();
}
