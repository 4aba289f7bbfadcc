//! Credit that expires, on real daemons.

use super::credit::{send, settle};
use super::fixture::{self, DEADLINE, put, top_up};
use super::support::{alone_at, offset};
use crate::support::client::{Answer, Api};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, quorate};
use crate::support::patience::hang_or;
use crate::support::{HANG, eventually, hold};
use jiff::{SignedDuration, Timestamp};
use reqwest::Method;
use serde_json::{Value, json};

const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, cost: tokens, wait: 5s, mode: strict }
policies:
  - { <<: *sold, name: credit, domain: llm, limit: { quota: 0, per: never }, usage: { keep: 40d } }
  - { <<: *sold, name: uncounted, domain: other, limit: { quota: 0, per: never } }
  - { <<: *sold, name: month, domain: other, limit: { quota: 9, per: month }, usage: { keep: 40d } }
";

pub(super) async fn promote(admin: &Api, policy: &str, amount: i64, expires: &str) -> Answer {
    let body = json!({ "amount": amount, "id": format!("{amount}-{expires}"), "expires": expires });
    fixture::send(admin, Method::POST, &format!("/v1/buckets/{policy}/add?customer=acme"), &body, &[]).await
}

/// Waits until the credit's balance has these `fields`.
async fn has_balance(admin: &Api, fields: Value) {
    eventually(&format!("the balance has {fields}"), hang_or(DEADLINE), || async {
        let balance = admin.get("/v1/customers/acme/activity").await?.json()["balances"][0].take();
        let mut wanted = fields.as_object().into_iter().flatten();
        hold(wanted.all(|(key, value)| balance[key] == *value), || balance.to_string())
    })
    .await;
}

async fn printed(admin: &Api, command: &str) -> String {
    let url = admin.url();
    let output = quorate(&Vec::from_iter(command.split(' ').chain(["--admin", &url]))).await;
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_what_is_unspent_expires_and_the_history_tells_of_it() {
    let (_redis, member) = alone_at("2041-03-01T12:00Z", POLICIES).await;
    let (api, admin) = (member.api(), member.admin());
    put(&admin, "acme", json!({})).await;
    top_up(&admin, ("credit", "acme"), 1_000, "order").await;
    promote(&admin, "credit", 300, "2041-04-01T02:00:00+02:00").await;
    let said =
        printed(&admin, "bucket add --policy credit customer=acme --amount 500 --id a --expires 2041-03-02")
            .await;
    assert!(said.contains("500 of it expires at 2041-03-02T00:00:00Z"), "{said}");

    let open = send(&api, "check", "acme", 900, Some("1")).await;
    has_balance(&admin, json!({ "remaining": 900, "expiring": [] })).await;
    settle(&api, &open, 120).await;
    let later = json!({ "amount": 300, "expires": "2041-04-01T00:00:00Z" });
    let sooner = json!({ "amount": 380, "expires": "2041-03-02T00:00:00Z" });
    has_balance(&admin, json!({ "remaining": 1_680, "expiring": [sooner, later], "expired": 0 })).await;
    let said = printed(&admin, "customers activity acme").await;
    assert!(
        said.lines().any(|line| line.contains(" 380 ") && line.contains("2041-03-02T00:00:00Z")),
        "{said}"
    );

    member.set_clock(offset("2041-03-02T00:00Z"));
    has_balance(&admin, json!({ "remaining": 1_300, "limit": 1_420, "expiring": [later], "expired": 380 }))
        .await;
    let history = admin.get("/v1/customers/acme").await.unwrap().json()["history"].take();
    assert_eq!(history[0]["change"], "380 of credit expired, the unspent part of 500", "{history}");
    assert_eq!(history[1]["change"], "500 added to credit until 2041-03-02T00:00:00Z, with the id a");
    let said = printed(&admin, "customers show acme").await;
    assert!(said.contains("the unspent part of 500\n"), "{said}");
    let said = printed(&admin, "audit").await;
    assert!(said.contains("credit has expired in 1 bucket") && said.contains("the books balance"), "{said}");
    eventually("the region has returned the expired part of its stock", HANG, || async {
        let bucket = admin.get("/v1/buckets/credit?customer=acme").await?;
        let stock = bucket.json()["regions"][0]["level"].as_i64();
        hold(stock.is_some_and(|micro_tokens| micro_tokens <= 1_300_000_000), || bucket.text)
    })
    .await;
    assert_eq!(send(&api, "check", "acme", 1_301, None).await.status, 429);
    assert_eq!(send(&api, "check", "acme", 1_300, None).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_credit_pays_nothing_on_a_new_daemon_whose_quotas_are_served_through_outages() {
    let policies = POLICIES.replace("name: month,", "name: month, mode: approximate, on_fault: serve,");
    let (_redis, member) = alone_at("2041-03-01T12:00Z", &policies).await;
    let (api, admin) = (member.api(), member.admin());
    put(&admin, "acme", json!({})).await;
    top_up(&admin, ("credit", "acme"), 1_000, "order").await;
    promote(&admin, "credit", 300, "2041-03-02").await;
    member.set_clock(offset("2041-03-02T00:00Z"));
    has_balance(&admin, json!({ "expired": 300 })).await;

    // The report that tells of this also says that the region has counted past the date.
    for used in [1, 2] {
        assert_eq!(send(&api, "check", "acme", 1, None).await.status, 200);
        has_balance(&admin, json!({ "used": used })).await;
    }
    assert_eq!(send(&api, "check", "acme", 400, None).await.status, 200);
    has_balance(&admin, json!({ "used": 402 })).await;
    let balance = admin.get("/v1/customers/acme/activity").await.unwrap().json()["balances"][0].take();
    assert!(balance["expired"].as_i64() >= Some(298), "{balance}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_date_that_cannot_work_is_refused_with_its_reason() {
    let (_redis, member) = alone_at("2041-03-01T12:00Z", POLICIES).await;
    put(&member.admin(), "acme", json!({})).await;
    for (policy, amount, expires, says) in [
        ("credit", 5, "next week", "is no time"),
        ("credit", 5, "2041-03-01", "that time has passed"),
        ("uncounted", 5, "2041-04-01", "give the policy `usage`"),
        ("month", 5, "2041-04-01", "only prepaid credit"),
    ] {
        let answer = promote(&member.admin(), policy, amount, expires).await;
        assert!(answer.status / 100 == 4 && answer.text.contains(says), "{answer:?}");
        assert!(answer.text.contains("expires"), "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn what_a_region_has_spent_while_it_was_cut_off_is_paid_by_the_promotion() {
    let cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let admin = cluster.daemons[0].admin();
    let replica = Daemon::start(cluster.daemons[2].replica_settings()).await;
    put(&admin, "acme", json!({})).await;
    top_up(&admin, ("credit", "acme"), 1_000, "order").await;
    let expires = Timestamp::now() + SignedDuration::from_secs(20);
    promote(&admin, "credit", 5_000, &expires.to_string()).await;
    fixture::spend(&replica.api(), ("llm", "acme"), 10).await;
    has_balance(&admin, json!({ "used": 10 })).await;

    cluster.cut_off(2);
    assert_eq!(send(&replica.api(), "report", "acme", 700, None).await.status, 200);
    has_balance(&admin, json!({ "expired": 4_990 })).await;
    cluster.heal(2);

    has_balance(&admin, json!({ "remaining": 1_000, "used": 710, "expired": 4_290, "debt": 0 })).await;
    fixture::spend(&cluster.daemons[1].api(), ("llm", "acme"), 1_000).await;
    assert_eq!(send(&replica.api(), "check", "acme", 1, None).await.status, 429);
}
