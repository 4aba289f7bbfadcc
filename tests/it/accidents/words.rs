//! Commands say what is so while something is away.

use super::fixture::*;
use crate::customers::fixture::DEADLINE;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::Daemon;
use crate::support::{eventually, hold};
use crate::trouble::observe::{command, logs};

async fn says(daemon: &Daemon, args: &[&str], code: i32, words: &str) -> String {
    eventually(words, DEADLINE, || async {
        let (ended, told) = command(daemon, args).await;
        hold(ended == Some(code) && told.contains(words), || told.clone()).map(|()| told)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn usage_says_why_its_rows_may_be_old() {
    let cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    eventually("nothing is stale", DEADLINE, || async {
        let (code, told) = command(&cluster.daemons[0], &["usage"]).await;
        hold(code == Some(0) && !told.contains("warning"), || told)
    })
    .await;
    cluster.cut_off(0);
    for args in [&["usage"][..], &["usage", "--csv"], &["usage", "--json"]] {
        says(&cluster.daemons[0], args, 0, "may lack the latest requests: `ap-south` has no quorum").await;
    }
    says(&cluster.daemons[1], &["usage"], 0, "no answer comes from ap-south").await;
    cluster.redis[1].freeze();
    says(&cluster.daemons[1], &["usage"], 0, "`eu-west` cannot use its Redis").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_replica_says_that_its_member_is_silent_and_what_its_stop_loses() {
    let (mut redis, mut shop) = Shop::with_redis().await;
    let replica = Daemon::start(shop.daemon.replica_settings()).await;
    says(&replica, &["status"], 2, "ask its region's member").await;
    shop.daemon.kill();
    let told = says(&replica, &["status"], 2, "has been silent for").await;
    assert!(told.contains("start the member") && told.contains("still decides"), "{told}");

    redis.kill();
    sell(&replica, 1).await;
    says(&replica, &["status", "--ready"], 1, "store: ").await;
    replica.signal(rustix::process::Signal::TERM);
    logs(&replica, "usage will be lost").await;
}
