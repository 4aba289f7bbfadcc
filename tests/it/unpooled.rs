//! Quick token buckets where one region serves, and when a second one joins.

use crate::customers::fixture::spend;
use crate::members::region;
use crate::room::fixture::crowd;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::SOON;

const POLICIES: &str = "
x-any: &any { match: [{ key: customer }], mode: strict, wait: 5s }
policies:
  - { <<: *any, name: quick, domain: quick, limit: { rate: 1/s, burst: 100 } }
  - { <<: *any, name: slow, domain: slow, limit: { rate: 1/h, burst: 100 } }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quick_bucket_leaves_nothing_in_the_pool() {
    const NAMES: usize = 200;
    let redis = Redis::start().await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) };
    let daemon = Daemon::start(settings).await;
    let api = daemon.api();
    assert_eq!(crowd(&api, "quick", 0..NAMES, 90).await, NAMES);
    assert_eq!(crowd(&api, "quick", 0..NAMES, 100).await, 0);
    for name in ["a", "b", "c"] {
        spend(&api, ("slow", name), 90).await;
    }
    // One look must do, since the ledger of a quick bucket would be gone once that has refilled.
    let ledgers = eventually("the slow buckets have ledgers", HANG, || async {
        let text = daemon.admin().get("/metrics").await?.text;
        let series = text.lines().filter(|line| line.starts_with("quorate_pool_buckets{"));
        let ledgers = Vec::from_iter(series.filter(|line| !line.ends_with(" 0.0")).map(str::to_owned));
        let has_slow = ledgers.iter().any(|line| line.contains("slow") && line.ends_with(" 3.0"));
        hold(has_slow, || format!("{ledgers:?}")).map(|()| ledgers)
    })
    .await;
    assert_eq!(ledgers.len(), 1, "{ledgers:?}");
    assert_eq!(api.check("quick", &[("customer", "acme")], 1).await.limit()["mode"], "strict");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_second_region_brings_no_second_burst() {
    let plan = Plan { policies: POLICIES.to_owned(), ..Plan::default() };
    let mut cluster = Cluster::start_among(plan, "", &REGIONS[1..]).await;
    let (history, spec) = (History::default(), LoadSpec::new("quick", "quick", &[("customer", "7")]));
    let first = Steady::start(&spec, &cluster.apis(), &[50, 0, 0], &history);
    let has_admitted = async |count: usize| {
        eventually("requests pass", 2 * SOON, || async {
            let admitted = history.admitted("quick").len();
            hold(admitted >= count, || format!("{admitted} of {count}"))
        })
        .await;
    };
    has_admitted(100).await;

    let new = cluster.newcomer("ca-west").await;
    cluster.daemons[new].spawn();
    region(&cluster.daemons[0].admin(), &["add", "ca-west", "--url", &cluster.daemons[new].peer_url()]).await;
    cluster.daemons[new].ready().await;
    drop(first);
    let second = Steady::start(&spec, &cluster.apis(), &[0, 0, 0, 50], &history);
    has_admitted(history.admitted("quick").len() + 10).await;
    drop(second);
    Bound::per_second(1, 100).must_hold(&history.admitted("quick"));
}
