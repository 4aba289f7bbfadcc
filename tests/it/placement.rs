//! Where a Redis Cluster keeps a customer's request, beside daemons of the last release and after a switch.

use crate::customers::fixture::{DEADLINE, usage};
use crate::support::client::Answer;
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings, released_binary};
use crate::support::masters::Masters;
use crate::support::patience::hang_or;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Only `plan` needs no lease, so that nothing but requests charges its buckets.
const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer }
x-year: &year { <<: *sold, cost: tokens, limit: { quota: 100000, per: year }, usage: { keep: 40d } }
policies:
  - { <<: *sold, name: rate, domain: plan, limit: { rate: 1/d, burst: 100 }, mode: split }
  - { <<: *year, name: year, domain: plan, mode: split }
  - { name: address, domain: plan, match: [{ key: ip }], limit: { rate: 1/d, burst: 100 }, mode: split }
  - { <<: *year, name: pooled, domain: pooled, mode: strict, wait: 5s }
";
/// Enough to meet nearly every shard.
const CUSTOMERS: usize = 24;

fn settings(masters: &Masters) -> Settings {
    Settings { env: Plan::patient(), ..Settings::alone(&masters.url(), POLICIES) }
}

async fn release(settings: Settings) -> Daemon {
    let mut daemon = Daemon::down(settings);
    daemon.binary = released_binary();
    daemon.spawn();
    daemon.ready().await;
    daemon
}

/// Asks for 100 tokens under an id.
async fn ask(daemon: &Daemon, domain: &str, attributes: Value, id: &str) -> Answer {
    let body = json!({ "domain": domain, "attributes": attributes, "id": id, "costs": { "tokens": 100 } });
    let answer = daemon.api().post("/v1/check", &body).await.expect("an answer");
    assert!(answer.status == 200 && answer.json()["remembered"] == true, "{answer:?}");
    answer
}

async fn buy(daemon: &Daemon, customer: usize, id: &str) -> Answer {
    ask(daemon, "plan", json!({ "customer": customer.to_string() }), &format!("{id}-{customer}")).await
}

/// Settles at 60 tokens.
async fn settle(daemon: &Daemon, admitted: &Answer) {
    let body = json!({ "receipt": admitted.json()["receipt"], "costs": { "tokens": 60 } });
    let answer = daemon.api().post("/v1/settle", &body).await.expect("an answer");
    assert_eq!(answer.json()["settled"], true, "{answer:?}");
}

/// A request and its settlement, each sent to both daemons in turn.
async fn buy_once(daemons: [&Daemon; 2], customer: usize, id: &str) {
    let admitted = buy(daemons[0], customer, id).await;
    buy(daemons[1], customer, id).await;
    settle(daemons[1], &admitted).await;
    settle(daemons[0], &admitted).await;
}

/// Panics unless every customer has paid for this many settled requests.
async fn assert_paid(daemon: &Daemon, requests: i64) {
    for customer in (0..CUSTOMERS).map(|customer| customer.to_string()) {
        let answer = daemon.api().check("plan", &[("customer", &customer)], 0).await;
        let left = [0, 1].map(|limit| answer.json()["limits"][limit]["remaining"].as_i64());
        assert_eq!(left, [Some(100 - requests), Some(100_000 - 60 * requests)], "{answer:?}");
    }
}

/// How many scripts the daemon has sent to charge or read buckets.
pub async fn scripts(daemon: &Daemon) -> usize {
    let text = daemon.admin().get("/metrics").await.expect("metrics").text;
    let is_count =
        |line: &&str| line.starts_with("quorate_store_call_seconds_count") && line.contains("\"take\"");
    text.lines().find(is_count).and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(0)
}

/// Waits until `status` shows the placement, and returns the store's session.
async fn placed_by(member: &Daemon, placement: &str, unlike_session: &Value) -> Value {
    let session = eventually(&format!("placement by {placement}"), hang_or(DEADLINE), || async {
        let store = member.state().await?["store"].clone();
        let is_so = store["attached"] == true && store["placement"] == placement;
        hold(is_so && store["session"] != *unlike_session, || store.to_string())?;
        Ok(store["session"].clone())
    })
    .await;
    let (_, status) = command(member, &["status"]).await;
    assert!(status.contains(&format!("placement by {placement}")), "{status}");
    session
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_customer_s_request_is_one_script_on_one_master() {
    let masters = Masters::start(3).await;
    let member = Daemon::start(settings(&masters)).await;
    placed_by(&member, "customer", &Value::Null).await;
    let shards_with = async |is_wanted: fn(&str) -> bool| {
        let mut tags = BTreeSet::new();
        for master in &masters.0 {
            let keys = master.keys().await.into_iter().filter(|key| is_wanted(key));
            tags.extend(keys.filter_map(|key| Some(key.split_once('}')?.0.to_owned())));
        }
        tags.len()
    };
    // A bucket's key ends in 28 characters, that of its usage in 29, and the receipts' have `ids`.
    let is_of_a_request =
        |key: &str| key.rsplit_once("}:").is_some_and(|(_, end)| end.len() >= 28 || end.contains("ids"));
    for customer in 0..CUSTOMERS {
        buy_once([&member; 2], customer, "first").await;
        assert!(customer > 0 || shards_with(is_of_a_request).await == 1);
    }
    assert!(shards_with(is_of_a_request).await >= 9, "customers spread");

    // The member also reads buckets in the background, so some counts are too high.
    let mut fewest = [usize::MAX; 2];
    for customer in 0..CUSTOMERS {
        let before = scripts(&member).await;
        let admitted = buy(&member, customer, "second").await;
        let between = scripts(&member).await;
        settle(&member, &admitted).await;
        fewest = [fewest[0].min(between - before), fewest[1].min(scripts(&member).await - between)];
    }
    assert_eq!(fewest, [1, 1], "scripts for a request and for its settlement");

    let replica = Daemon::start(member.replica_settings()).await;
    // A limit without a customer lies elsewhere, and a retry finds the receipt with or without it.
    for customer in 0..CUSTOMERS {
        let (attributes, id) =
            (json!({ "customer": customer.to_string(), "ip": "a" }), format!("third-{customer}"));
        let admitted = ask(&replica, "plan", attributes.clone(), &id).await;
        ask(&member, "plan", attributes, &id).await;
        settle(&member, &admitted).await;
        buy_once([&replica, &member], customer, "fourth").await;
    }
    assert_paid(&replica, 4).await;
    assert_eq!(member.api().check("plan", &[("ip", "a")], 0).await.remaining(), 100 - CUSTOMERS as u64);
    usage(&member.admin(), ("year", "7"), &[240]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_last_release_shares_old_data_and_new_data() {
    let masters = Masters::start(3).await;
    let mut member = release(settings(&masters)).await;
    let old = release(member.replica_settings()).await;
    for customer in 0..CUSTOMERS {
        buy_once([&member, &old], customer, "before").await;
    }
    member.upgrade().await;
    let new = Daemon::start(member.replica_settings()).await;
    for customer in 0..CUSTOMERS {
        buy_once([&member, &old], customer, "new first").await;
        buy_once([&old, &new], customer, "old first").await;
    }
    let session = placed_by(&member, "customer", &Value::Null).await;
    for daemon in [&member, &new, &old] {
        assert_paid(daemon, 3).await;
    }

    // Both replicas follow, also through the loss of the master that has the first shard.
    masters.0[1].cli(&["FLUSHALL"]).await;
    let session = placed_by(&member, "customer", &session).await;
    masters.0[0].cli(&["FLUSHALL"]).await;
    placed_by(&member, "customer", &session).await;
    for replica in [&new, &old] {
        eventually("the replica decides on the new data", DEADLINE, || async {
            let answer = replica.api().check("plan", &[("customer", "7")], 0).await;
            hold(answer.status != 503, || answer.text)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn data_that_is_lost_during_the_upgrade_still_allows_a_roll_back() {
    let masters = Masters::start(3).await;
    let mut member = release(settings(&masters)).await;
    member.upgrade().await;
    let session = placed_by(&member, "customer", &Value::Null).await;
    masters.0[2].cli(&["FLUSHALL"]).await;
    placed_by(&member, "customer", &session).await;
    assert!(member.stop().await.success());
    member.binary = released_binary();
    member.spawn();
    member.ready().await;
    assert!(member.log().contains("kept=true"), "{}", member.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn data_by_bucket_stays_until_a_switch_which_loses_no_usage() {
    let masters = Masters::start(3).await;
    let mut member = Daemon::down(settings(&masters));
    let (path, file) = (member.config_file(), std::fs::read_to_string(member.config_file()).unwrap());
    let choose = |line: &str| std::fs::write(&path, file.replace("  redis:\n", &format!("  redis:\n{line}")));
    choose("    placement: bucket\n").unwrap();
    member.binary = released_binary();
    member.spawn();
    member.ready().await;
    let spend = async |daemon: &Daemon, id| ask(daemon, "pooled", json!({ "customer": "7" }), id).await;
    spend(&member, "released").await;
    choose("").unwrap();
    member.upgrade().await;
    placed_by(&member, "bucket", &Value::Null).await;

    spend(&member, "before").await;
    choose("    placement: customer\n").unwrap();
    member.upgrade().await;
    placed_by(&member, "customer", &Value::Null).await;
    eventually("the quota gets back what the switch has cost", 3 * DEADLINE, || async {
        let (_, told) = command(&member, &["withheld", "give-back", "--all", "--reason", "a switch"]).await;
        let answer = member.api().check("pooled", &[("customer", "7")], 0).await;
        hold(answer.remaining() == 99_800, || format!("{told} {}", answer.text))
    })
    .await;
    let admitted = spend(&member, "after").await;

    // The setting does nothing more.
    member.upgrade().await;
    settle(&member, &admitted).await;
    let rows = usage(&member.admin(), ("pooled", "7"), &[260]).await;
    assert_eq!(rows[0]["lost"], json!([]), "{rows:?}");
}
