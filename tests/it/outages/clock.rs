//! Redis' clock steps back, as at a leap second.

use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady, admits};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::trouble::observe::{SOON, logs};
use std::time::Duration;

const POLICIES: &str = "
x-all: &all { match: [{ key: k }], mode: strict, wait: 5s }
policies:
  - { <<: *all, name: logins, domain: logins, limit: { quota: 5, per: 15m, algorithm: sliding_log } }
  - { <<: *all, name: year, domain: year, limit: { quota: 5, per: year } }
  - { name: slow, domain: slow, match: [{ key: k }], limit: { rate: 1/d, burst: 5 }, mode: split }
  - { <<: *all, name: fast, domain: fast, limit: { rate: 10/s, burst: 10 } }
";
const COUNTED: [&str; 3] = ["logins", "year", "slow"];

/// Each limit admits exactly this many more requests.
async fn has_left(daemon: &Daemon, key: &str, left: usize) {
    for domain in COUNTED {
        for request in 0..=left {
            let answer = daemon.api().check(domain, &[("k", key)], 1).await;
            assert_eq!(answer.reason(), if request < left { "ok" } else { "over_limit" }, "{answer:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_step_back_loses_no_count_and_adds_no_token() {
    let redis = Redis::start_with_clock(0).await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) };
    let mut member = Daemon::start(settings).await;
    let replica = Daemon::start(member.replica_settings()).await;
    for (domain, key) in COUNTED.iter().flat_map(|domain| ["a", "b", "c"].map(|key| (domain, key))) {
        assert_eq!(member.api().check(domain, &[("k", key)], 2).await.status, 200);
    }
    let (history, apis) = (History::default(), [member.api(), replica.api()]);
    let load = Steady::start(&LoadSpec::new("fast", "fast", &[("k", "7")]), &apis, &[15, 15], &history);
    admits(&history, "fast", 1, (1.., Duration::from_secs(2)), SOON).await;

    redis.set_clock(-1);
    has_left(&member, "a", 3).await;
    has_left(&replica, "clean", 5).await;
    logs(&member, "stepped back").await;
    // This replica has not seen the step.
    let later = Daemon::start(member.replica_settings()).await;
    has_left(&later, "b", 3).await;
    // The clock is corrected, and steps back further.
    for offset in [0, -2] {
        redis.set_clock(offset);
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    admits(&history, "fast", 1, (1.., Duration::from_secs(2)), SOON).await;
    drop(load);
    Bound::per_second(10, 10).must_hold(&history.admitted("fast"));
    assert!(!member.log().contains("treating its data as lost"));

    member.upgrade().await;
    has_left(&member, "c", 3).await;
}
