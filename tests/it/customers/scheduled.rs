//! Changes with a date, on real daemons.

use super::erasure::run;
use super::fixture::{DEADLINE, alone, answers, put, send, spend, three_regions, usage};
use super::support::{alone_at, offset};
use crate::support::client::Api;
use crate::support::daemon::Daemon;
use jiff::{SignedDuration, Timestamp};
use reqwest::Method;
use serde_json::{Value, json};

const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s }
policies:
  - { <<: *sold, name: month, domain: month, limit: { quota: 900, per: month }, plans: { pro: { quota: 9000 } },
      usage: { keep: 40d } }
  - { <<: *sold, name: rate, domain: rate, limit: { rate: 30/s } }
";
const MONTH: (&str, &str) = ("month", "acme");

async fn said(admin: &Api, line: &str) -> String {
    let (code, text) = run(admin, line).await;
    assert_eq!(code, 0, "{line}: {text}");
    text
}

async fn shown(admin: &Api) -> Value {
    admin.get("/v1/customers/acme").await.unwrap().json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_is_taken_back_and_a_downgrade_comes_although_the_daemon_was_down() {
    let (_redis, mut member) = alone_at("2041-03-20T12:00Z", POLICIES).await;
    let admin = member.admin();
    said(&admin, "customers set acme --plan pro --anchor 2041-01-17").await;
    said(&admin, "customers set acme --plan free --at period-end --reason cancelled").await;
    let text = said(&admin, "customers set acme --limit rate=70/s --until 2041-03-22").await;
    for part in [
        "scheduled change 1: no plan from 2041-04-17T00:00:00Z, by ",
        "scheduled change 2: rate: 70/s, burst 70 until 2041-03-22T00:00:00Z, then rate: no limit of its own",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    answers(&[member.api()], ("rate", "acme"), "limit", 70).await;
    spend(&member.api(), MONTH, 5_000).await;
    usage(&admin, MONTH, &[5_000]).await;

    member.set_clock(offset("2041-03-22T00:00Z"));
    answers(&[member.api()], ("rate", "acme"), "limit", 30).await;
    assert_eq!(shown(&admin).await["plan"], "pro");

    member.stop().await;
    member.set_clock(offset("2041-04-17T03:00Z"));
    member.spawn();
    member.ready().await;
    answers(&[member.api()], MONTH, "limit", 900).await;
    let customer = shown(&member.admin()).await;
    let last = &customer["history"][0];
    assert!(customer["plan"].is_null() && customer["scheduled"].is_null(), "{customer}");
    assert_eq!([&last["at"], &last["reason"]], ["2041-04-17T00:00:00Z", "as scheduled: cancelled"]);
    let rows =
        member.admin().get("/v1/usage?customer=acme&to=2041-04-17").await.unwrap().json()["usage"].take();
    assert!(rows[0]["plan"] == "pro" && rows[0]["limit"] == 9_000 && rows[0]["used"] == 5_000, "{rows}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduled_change_is_cancelled_overruled_and_kept_by_exports() {
    let ((_redis, member), folder) = (alone().await, tempfile::tempdir().unwrap());
    let (admin, file) = (member.admin(), folder.path().join("customers"));
    let import = async |text: &str| {
        std::fs::write(&file, text).unwrap();
        said(&admin, &format!("customers import {}", file.display())).await
    };
    let coming = async || {
        let mut all = shown(&admin).await["scheduled"].as_array().cloned().unwrap_or_default();
        Vec::from_iter(all.iter_mut().map(|change| change["change"].take()))
    };
    said(&admin, "customers set acme --plan pro --until 2099-01-01").await;
    said(&admin, "customers set acme --suspend --at 2098-01-01 --until 2098-02-01").await;
    let (saved, both, history) =
        (said(&admin, "customers list --json").await, coming().await, shown(&admin).await["history"].take());
    assert_eq!(both.len(), 2);

    for text in [&*saved, "name,plan,suspended\nacme,free,no\n", "name,plan\nacme,pro\n"] {
        assert_eq!(import(text).await, "0 added, 0 changed, 1 unchanged\n", "{text}");
    }
    put(&admin, "acme", shown(&admin).await).await;
    assert_eq!((coming().await, shown(&admin).await["history"].take()), (both.clone(), history));

    assert!(said(&admin, "customers remove acme").await.contains("has cancelled 2 scheduled changes"));
    assert_eq!(import(&saved).await, "1 added, 0 changed, 0 unchanged\n");
    assert_eq!(coming().await, both);

    assert!(
        said(&admin, "customers set acme --plan pro").await.contains("has cancelled 1 scheduled change,")
    );
    assert_eq!(coming().await, both[1..]);
    let cancel = format!("customers cancel acme {}", shown(&admin).await["scheduled"][0]["id"]);
    assert!(said(&admin, &cancel).await.contains("cancelled: suspended from 2098-01-01T00:00:00Z until"));
    assert_eq!((run(&admin, &cancel).await.0, coming().await), (1, vec![]));

    said(&admin, "customers set acme --plan free --until 2099-01-01").await;
    let policies = super::fixture::POLICIES.replace("pro:", "max:");
    let refusal = admin.request(Method::PUT, "/v1/policies", &policies, &[]).await.unwrap();
    assert!(refusal.status == 409 && refusal.text.contains("a scheduled change will give"), "{refusal:?}");
    assert!(said(&admin, "customers cancel acme --all").await.contains("now stays for good"));

    let past = json!({ "plan": "pro", "at": "2020-01-01" });
    let refusal = send(&admin, Method::PATCH, "/v1/customers/acme", &past, &[]).await;
    assert!(refusal.status == 400 && refusal.text.contains("#/at: has passed"), "{refusal:?}");
    assert!(shown(&admin).await["plan"].is_null());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn another_leader_makes_the_change_and_it_reaches_a_replica() {
    let mut cluster = three_regions().await;
    let leader = cluster.agreed_leader(DEADLINE, &[0, 1, 2]).await;
    let [one, other] = [1, 2].map(|step| (leader + step) % 3);
    let replica = Daemon::start(cluster.daemons[one].replica_settings()).await;
    let until = (Timestamp::now() + SignedDuration::from_secs(20)).to_string();
    put(&cluster.daemons[one].admin(), "acme", json!({ "plan": "pro", "until": until })).await;
    let apis = [replica.api(), cluster.daemons[other].api()];
    answers(&apis, ("split", "acme"), "limit", 9_000).await;

    cluster.daemons[leader].kill();
    answers(&apis, ("split", "acme"), "limit", 900).await;
    let history = shown(&cluster.daemons[other].admin()).await["history"].take();
    assert!(history[0]["reason"] == "taken back as scheduled" && history[3].is_null(), "{history}");
}
