//! After a limit is changed or restored, idle tenants get what is theirs. What was spent stays spent.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use std::time::Duration;

/// An emptied bucket refills and expires in about 11 s.
const FAST: &str = "
policies:
  - { name: plan, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: split }
";
const KNOWN_WITHIN: Duration = Duration::from_secs(30);

async fn spends(api: &Api, tenant: &str, cost: i64) -> bool {
    match api.check("api", &[("tenant", tenant)], cost).await.status {
        200 => true,
        429 => false,
        other => panic!("{other} to {tenant}"),
    }
}

async fn start(redis: &Redis, policies: &str) -> Daemon {
    Daemon::start(Settings::alone(&redis.url(), policies)).await
}

async fn change_is_noted(redis: &Redis) {
    eventually("the region notes the change", KNOWN_WITHIN, || async {
        let keys = redis.keys().await;
        hold(keys.iter().any(|key| key.ends_with("note")), || format!("{keys:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn idle_tenants_get_all_of_a_lowered_limit_even_after_a_restart() {
    let redis = Redis::start().await;
    let mut daemon = start(&redis, FAST).await;
    assert!(spends(&daemon.api(), "busy", 60).await);
    let slow = FAST.replace("60/s", "60/h");
    assert_eq!(daemon.admin().put_yaml("/v1/policies", &slow).await.expect("an answer").status, 200);
    eventually("the smaller limit is in force", KNOWN_WITHIN, || async {
        let state = daemon.state().await?;
        hold(state["policies_version"] == 2, || state["policies_version"].to_string())
    })
    .await;
    assert!(spends(&daemon.api(), "at once", 60).await);
    change_is_noted(&redis).await;
    assert!(spends(&daemon.api(), "later", 60).await);
    // Buckets under the old limit have expired by this point.
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert!(!spends(&daemon.api(), "at once", 10).await, "its bucket was emptied, and fills slowly");
    assert!(spends(&daemon.api(), "much later", 60).await);

    assert!(daemon.stop().await.success());
    daemon.spawn();
    daemon.ready().await;
    assert!(spends(&daemon.api(), "after a restart", 60).await);
    assert!(!spends(&daemon.api(), "at once", 10).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn buckets_refill_after_a_raised_burst_and_a_restart() {
    let redis = Redis::start().await;
    let with_burst = |burst: u32| FAST.replace("60/s, burst: 60", &format!("1/s, burst: {burst}"));
    let mut daemon = start(&redis, &with_burst(1_000)).await;
    assert!(spends(&daemon.api(), "used", 1_000).await);
    let applied = daemon.admin().put_yaml("/v1/policies", &with_burst(2_000)).await;
    assert_eq!(applied.expect("an answer").status, 200);
    change_is_noted(&redis).await;
    assert!(daemon.stop().await.success());
    daemon.spawn();
    daemon.ready().await;

    let api = daemon.api();
    assert!(!spends(&api, "used", 1_500).await, "what was spent stays spent");
    assert!(spends(&api, "new", 1_000).await);
    let left = api.check("api", &[("tenant", "used")], 0).await.remaining().cast_signed();
    let refills = || async { hold(spends(&api, "used", left + 5).await, || "denied".into()) };
    eventually("the bucket refills", KNOWN_WITHIN, refills).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_is_rolled_back_locks_nobody_out() {
    // Each request matches all of these.
    const EVERY_KIND: &str = "
policies:
  - { name: a, domain: api, match: [ { key: tenant } ], limit: { rate: 100/h, burst: 100 }, mode: strict }
  - { name: b, domain: api, match: [ { key: tenant } ], limit: { rate: 100/h, burst: 100 }, mode: split }
  - { name: c, domain: api, match: [ { key: tenant } ], limit: { quota: 100, per: year }, mode: strict }
  - { name: d, domain: api, match: [ { key: tenant } ], limit: { quota: 100, per: year }, mode: split }
  - name: e
    domain: api
    match: [ { key: tenant } ]
    limit: { quota: 100, per: hour, algorithm: sliding_log }
    mode: split
";
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), EVERY_KIND)).await;
    assert!(spends(&daemon.api(), "busy", 80).await);
    for (version, policies) in [(2, "policies: []"), (3, EVERY_KIND)] {
        assert_eq!(daemon.admin().put_yaml("/v1/policies", policies).await.expect("an answer").status, 200);
        eventually("the version is in use", HANG, || async {
            hold(daemon.log().contains(&format!("policies are in use version={version}")), || daemon.log())
        })
        .await;
    }
    let answer = daemon.api().check("api", &[("tenant", "new")], 80).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    let limits = daemon.api().check("api", &[("tenant", "busy")], 80).await.json()["limits"].clone();
    assert!((0..5).all(|at| limits[at]["allowed"] == false), "spent tokens stay spent: {limits}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_quota_that_is_removed_and_added_in_another_mode_is_not_spent_twice() {
    const STRICT: &str = "
policies:
  - { name: plan, domain: api, match: [ { key: tenant } ], limit: { quota: 60, per: year }, mode: strict }
";
    let cluster = Cluster::start(Plan { policies: STRICT.to_owned(), ..Plan::default() }).await;
    assert!(spends(&cluster.daemons[0].api(), "7", 45).await);
    let apply = async |policies: &str| {
        let answer = cluster.daemons[0].admin().put_yaml("/v1/policies", policies).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.text);
        // Regions acknowledge a change after about 3 s.
        tokio::time::sleep(Duration::from_secs(6)).await;
        answer.json()
    };
    let parts = async || cluster.daemons[0].state().await.expect("a state")["policies"][0]["parts"].clone();
    let before = parts().await;
    apply("policies: []").await;
    let applied = apply(&STRICT.replace("strict", "split")).await;
    assert_eq!(applied["layout_changes"][0]["policy"], "plan", "{applied}");
    assert_eq!(parts().await, before, "the state shows the running window's reserves");
    for api in cluster.apis() {
        assert!(!spends(&api, "7", 16).await, "only 15 are left");
    }
    assert!(spends(&cluster.daemons[0].api(), "7", 12).await, "the window keeps its pool");
}

fn quotas(first: u32) -> String {
    let policy = |name: &str, quota: u32| {
        format!(
            "  - {{ name: {name}, domain: {name}, match: [ {{ key: tenant }} ], \
             limit: {{ quota: {quota}, per: year }}, mode: strict, wait: 5s }}\n"
        )
    };
    format!("policies:\n{}{}", policy("lowered", first), policy("same", 5_000))
}

/// The first region spends from its reserve, which the pool does not see until its next request.
async fn lowered_quota_counts_idle_reserves(is_down_meanwhile: bool) {
    let mut cluster =
        Cluster::start(Plan { policies: quotas(5_000), env: Plan::patient(), ..Plan::default() }).await;
    let apis = cluster.apis();
    for (domain, tenant, cost) in [("lowered", "over", 35), ("lowered", "under", 4), ("same", "over", 35)] {
        assert_eq!(apis[0].check(domain, &[("tenant", tenant)], cost).await.status, 200);
    }
    if is_down_meanwhile {
        assert!(cluster.daemons[0].stop().await.success());
    }
    eventually("the quota is lowered", KNOWN_WITHIN, || async {
        let answer = cluster.daemons[1].admin().put_yaml("/v1/policies", &quotas(10)).await?;
        hold(answer.status == 200, || answer.text.clone())
    })
    .await;
    if is_down_meanwhile {
        cluster.daemons[0].spawn();
        cluster.daemons[0].ready().await;
    }
    eventually("the first region has had a request under the lowered quota", KNOWN_WITHIN, || async {
        let answer = apis[0].check("lowered", &[("tenant", "over")], 0).await;
        hold(answer.status == 429, || answer.text.clone())
    })
    .await;
    apis[0].check("lowered", &[("tenant", "under")], 0).await;
    for api in &apis[1..] {
        let is_left = async |domain, tenant, left: &[u64]| {
            let answer = api.check(domain, &[("tenant", tenant)], 0).await;
            hold(left.contains(&answer.remaining()), || format!("{domain} {tenant}: {}", answer.text))
        };
        eventually("the other regions know what is left", KNOWN_WITHIN, || async {
            // Nothing is left for anybody until all regions have acknowledged. Reserves hold fractions.
            is_left("lowered", "under", &[5, 6]).await?;
            is_left("lowered", "over", &[0]).await
        })
        .await;
        assert_eq!(api.check("lowered", &[("tenant", "over")], 1).await.status, 429);
    }
    assert_eq!(apis[1].check("lowered", &[("tenant", "under")], 5).await.status, 200);
    assert_eq!(apis[1].check("same", &[("tenant", "over")], 4_500).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lowered_quota_counts_a_spent_reserve_from_the_regions_next_request() {
    lowered_quota_counts_idle_reserves(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_region_that_was_down_reports_its_spending_under_a_lowered_quota() {
    lowered_quota_counts_idle_reserves(true).await;
}
