//! Customers reach replicas in pieces, and apart from the policies.

use super::fixture::{DEADLINE, replica_of};
use crate::customers::fixture::{POLICIES, alone, answers, put};
use crate::support::daemon::{Daemon, released_binary};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;
use serde_json::json;

/// They fill four pieces.
const CUSTOMERS: usize = 3_000;
const EDITION: &str = "q2:test:solo:terms";
/// The edition has this much without customers, and over 20 bytes more for each with them.
const POLICIES_BYTES: usize = 5_000;

/// Gives each customer a quota of its number plus `base`.
async fn import(member: &Daemon, base: usize) {
    let (file, mut csv) =
        (member.config_file().with_file_name("customers.csv"), String::from("name,split\n"));
    csv.extend((0..CUSTOMERS).map(|number| format!("c{number},{}\n", base + number)));
    std::fs::write(&file, csv).unwrap();
    let (code, told) = command(member, &["customers", "import", &file.to_string_lossy()]).await;
    assert_eq!(code, Some(0), "{told}");
}

async fn has_quota(replica: &Daemon, customer: &str, quota: usize) {
    answers(&[replica.api()], ("split", customer), "limit", quota).await;
}

async fn has_import(replica: &Daemon, base: usize) {
    for number in (0..CUSTOMERS).step_by(97) {
        has_quota(replica, &format!("c{number}"), base + number).await;
    }
}

async fn pieces(redis: &Redis) -> Vec<String> {
    redis.keys().await.into_iter().filter(|key| key.contains(":customers")).collect()
}

async fn edition_lacks_customers(redis: &Redis) {
    eventually("the edition is small", hang_or(DEADLINE), || async {
        let bytes: usize = redis.cli(&["STRLEN", EDITION]).await.parse().unwrap();
        hold((1..=POLICIES_BYTES).contains(&bytes), || bytes.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_of_a_policy_or_a_customer_sends_only_that() {
    let (redis, mut member) = alone().await;
    import(&member, 10_000).await;
    let replica = replica_of(&member).await;
    let first = replica.api().check("split", &[("customer", "c7")], 0).await;
    assert_eq!(first.limit()["limit"], 10_007, "a replica is ready only with all customers");
    has_import(&replica, 10_000).await;

    // Without the pieces and their index, nobody can read them unnoticed, or write them.
    let stored = pieces(&redis).await;
    assert_eq!(stored.len(), 5, "{stored:?}");
    for key in &stored {
        redis.cli(&["DEL", key]).await;
    }
    put(&member.admin(), "c1", json!({ "limits": { "split": 77 } })).await;
    has_quota(&replica, "c1", 77).await;
    let edited =
        member.admin().put_yaml("/v1/policies", &POLICIES.replace("burst: 30 ", "burst: 31 ")).await.unwrap();
    assert_eq!(edited.status, 200, "{edited:?}");
    answers(&[replica.api()], ("rate", "c1"), "remaining", 31).await;
    has_import(&replica, 10_000).await;
    assert_eq!(pieces(&redis).await, [""; 0]);
    edition_lacks_customers(&redis).await;

    // A new member writes them again. An import is more than bulletins can tell.
    member.upgrade().await;
    put(&member.admin(), "c2", json!({ "limits": { "split": 88 } })).await;
    has_quota(&replica, "c2", 88).await;
    has_quota(&replica_of(&member).await, "c1", 77).await;
    replica.signal(rustix::process::Signal::STOP);
    import(&member, 20_000).await;
    replica.signal(rustix::process::Signal::CONT);
    has_import(&replica, 20_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_replica_of_the_last_release_reads_the_pieces_and_the_changes() {
    let (redis, mut member) = alone().await;
    import(&member, 10_000).await;
    let mut old = Daemon::down(member.replica_settings());
    old.binary = released_binary();
    old.spawn();
    old.ready().await;
    let first = old.api().check("split", &[("customer", "c7")], 0).await;
    assert_eq!(first.limit()["limit"], 10_007, "it is ready only with all customers");

    member.upgrade().await;
    put(&member.admin(), "c1", json!({ "limits": { "split": 77 } })).await;
    has_quota(&old, "c1", 77).await;
    edition_lacks_customers(&redis).await;
    import(&member, 20_000).await;
    has_import(&old, 20_000).await;
}
