//! A cluster of the last release, with replicas and customers, is upgraded region by region and under load,
//! as docs/operating/upgrade.md says.

mod defaults;
mod sales;

use crate::customers::overrides::passes;
use crate::released::{RELEASE, RELEASE_LEVEL};
use crate::support::client::{Api, check_body};
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings, quorate, released_binary};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::support::{eventually, free_address, hold};
use crate::trouble::observe::{command, degraded};
use quorate_pool::FEATURE_LEVEL;
use quorate_raft::{RTT_MAX_DEFAULT, Raft, RaftConfig, UPGRADE_ADVICE};
use sales::Sales;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Generous, for a busy machine.
const DEADLINE: Duration = Duration::from_secs(90);

/// Only `rate` refills during the test.
const POLICIES: &str = "
policies:
  - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 20/s, burst: 40 }, mode: strict }
  - { name: kept, domain: kept, match: [{ key: k }], limit: { rate: 1/d, burst: 60 }, mode: strict, on_partition: keep }
  - { name: slots, domain: slots, match: [{ key: k }], mode: strict, on_partition: keep,
      limit: { quota: 60, per: day, algorithm: sliding_log } }
  - { name: quota, domain: quota, match: [{ key: k }], limit: { quota: 600, per: year }, mode: strict }
  - { name: spent, domain: spent, match: [{ key: k }], limit: { quota: 600, per: year }, mode: strict }
  - { name: owed, domain: owed, match: [{ key: k }], limit: { quota: 600, per: year }, mode: strict }
  - { name: shared, domain: shared, match: [{ key: k }], limit: { rate: 1/d, burst: 60 }, mode: strict }
  - { name: slow, domain: slow, match: [{ key: k }], limit: { rate: 3/d, burst: 90 }, mode: split }
  - { name: split, domain: split, match: [{ key: k }], limit: { quota: 90, per: year }, mode: split }
  - { name: log, domain: log, match: [{ key: k }], mode: split,
      limit: { quota: 90, per: day, algorithm: sliding_log } }
  - { name: overridden, domain: d, match: [{ key: tenant }], limit: { rate: 1/d }, mode: split }
  - { name: permits, domain: permits, match: [{ key: k }], limit: { concurrent: 3, ttl: 60m }, mode: split }
  - { name: plan, domain: plan, match: [{ key: customer }], customer_key: customer, mode: strict,
      limit: { quota: 10, per: year }, plans: { pro: { quota: 1000000 } }, usage: { keep: 40d } }
  - { name: credit, domain: credit, match: [{ key: customer }], customer_key: customer, mode: strict,
      limit: { quota: 0, per: never }, usage: { keep: 40d } }
  - { name: served, domain: served, match: [{ key: k }], limit: { quota: 600, per: year }, mode: approximate,
      on_fault: serve }
  - { name: paid, domain: paid, match: [{ key: k }], customer_key: k, mode: strict, wait: 5s,
      limit: { quota: 100, per: year }, then: bought }
  - { name: bought, domain: paid, match: [{ key: k }], customer_key: k, mode: strict, wait: 5s,
      limit: { quota: 500, per: never } }
  - { name: paused, domain: paused, match: [{ key: k }], limit: { rate: 20/s }, mode: strict, pause_max: 12h }
";
/// Applied to the old cluster, so that only its log has it.
const ADDED: &str = "  - { name: added, domain: added, match: [{ key: k }], unlimited: true }\n";
/// Applied while the versions are mixed.
const MIXED: &str = "  - { name: mixed, domain: mixed, match: [{ key: k }], exempt: true }\n";
/// Applied once every daemon is upgraded.
const LATER: &str =
    "  - { name: later, domain: later, match: [{ key: k }], limit: { rate: 20/s }, mode: strict }\n";
const THIS_BUILD: &str = env!("CARGO_PKG_VERSION");
/// Without new features, an upgrade has nothing to finish.
const HAS_NEW_FEATURES: bool = FEATURE_LEVEL > RELEASE_LEVEL;
/// Each region has 30 tokens of each of these.
const SPLIT: [&str; 3] = ["slow", "split", "log"];
const KEY: &[(&str, &str)] = &[("k", "7")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_released_cluster_is_upgraded_under_load_and_forgets_nothing() {
    let mut cluster = Cluster::start(Plan {
        policies: POLICIES.to_owned(),
        rtt: Duration::from_millis(40),
        env: Plan::patient(),
        binary: Some(released_binary()),
        ..Plan::default()
    })
    .await;
    let mut replicas = released_replicas(&cluster).await;
    // The members, then their replicas.
    let apis: Vec<Api> = cluster.daemons.iter().chain(&replicas).map(Daemon::api).collect();
    let permits = use_the_release(&cluster, &apis).await;
    let sales = Sales::start(&cluster.daemons[0].admin(), &apis).await;
    let history = History::default();
    let loads = [("rate", [8; 6]), ("quota", [1, 0, 0, 0, 1, 1])]
        .map(|(name, rates)| Steady::start(&LoadSpec::new(name, name, KEY), &apis, &rates, &history));
    every_region_admits(&history).await;

    let leader = cluster.agreed_leader(DEADLINE, &[0, 1, 2]).await;
    let first = (leader + 1) % 3;
    let admin = cluster.daemons[first].admin();
    for region in [first, (leader + 2) % 3, leader] {
        if region == leader {
            // Until here new daemons followed an old leader. This is the other mix.
            let output =
                quorate(&["region", "transfer-leader", REGIONS[first], "--admin", &admin.url()]).await;
            assert!(output.status.success(), "{output:?}");
            every_region_admits(&history).await;
            apply(&admin, &[ADDED, MIXED]).await;
            status_shows(&admin, leader, [RELEASE, RELEASE]).await;
            let (code, told) = command(&cluster.daemons[first], &["upgrade", "finish"]).await;
            if HAS_NEW_FEATURES {
                assert!(code == Some(1) && told.contains(REGIONS[leader]), "{told}");
            } else {
                assert_eq!(code, Some(0), "{told}");
            }
        }
        cluster.daemons[region].upgrade().await;
        every_region_admits(&history).await;
        assert_remembered(&apis[3 + region], &permits[region]).await;
        status_shows(&admin, region, [THIS_BUILD, RELEASE]).await;
        replicas[region].upgrade().await;
        assert_remembered(&apis[region], &permits[region]).await;
        status_shows(&admin, region, [THIS_BUILD, THIS_BUILD]).await;
    }
    goes_back_until_it_is_finished(&mut cluster.daemons[leader], &history).await;
    apply(&admin, &[ADDED, MIXED, LATER]).await;
    every_region_admits(&history).await;
    drop(loads);

    sales.assert_nothing_is_forgotten(&admin, &apis).await;
    for (api, permit) in apis.iter().zip(permits.iter().cycle()) {
        assert_remembered(api, permit).await;
        assert_eq!(api.check("later", KEY, 0).await.limit()["policy"], "later");
    }
    let changes = admin.get("/v1/policies/history").await.expect("an answer").text;
    assert!(["added", "mixed", "later"].iter().all(|name| changes.contains(name)), "{changes}");
    assert_limits_held(&apis, &history).await;
    for (daemon, hits, pass) in
        [(&cluster.daemons[0], 101, false), (&replicas[0], 101, false), (&replicas[0], 100, true)]
    {
        assert_eq!(passes(&daemon.grpc_url(), 1_000, hits).await, pass, "an override keeps what it had left");
    }
    for daemon in cluster.daemons.iter().chain(&replicas) {
        assert!(!daemon.log().contains(" ERROR "), "{}", daemon.log());
    }
    assert_accounts_remain(&cluster).await;
}

/// The peer is this build's Raft, which announces the feature level before the last release's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn beside_a_member_of_0_6_0_a_daemon_stays_out_and_says_what_to_do() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().unwrap());
    let (mut settings, old_address) = (Settings::alone(&redis.url(), POLICIES), free_address());
    settings.regions.push(("old".into(), format!("http://{old_address}")));
    let config = RaftConfig {
        region: "old".into(),
        cluster: "test".into(),
        regions: settings.regions.iter().map(|(name, url)| (name.as_str().into(), url.clone())).collect(),
        witnesses: Vec::new(),
        data_dir: folder.path().join("data"),
        may_found: true,
        node_id: None,
        tls: None,
        rtt_max: RTT_MAX_DEFAULT,
        redaction: None,
        feature_level: RELEASE_LEVEL - 1,
    };
    let listener = tokio::net::TcpListener::bind(old_address).await.unwrap();
    let old = Raft::start(config, Vec::new()).await.unwrap();
    let serving = old.clone();
    tokio::spawn(async move { serving.serve_peers(listener).await });
    let mut daemon = Daemon::down(settings);
    daemon.spawn();

    let headline = degraded(&daemon, "upgrade", "0.6.0 or older runs in old").await;
    assert!(headline.contains("NOT READY"), "{headline}");
    assert!(headline.contains(&format!("upgrade every region to {RELEASE} first")), "{headline}");
    eventually("it logs an error with the advice", DEADLINE, || async {
        let log = daemon.log();
        hold(log.lines().any(|line| line.contains(" ERROR ") && line.contains(UPGRADE_ADVICE)), || log)
    })
    .await;
    // Together they would have been a majority, and founded a cluster.
    assert_eq!((old.status().last_log, daemon.leader().await.ok()), (None, None));
    old.shutdown().await;
}

/// Every daemon is upgraded. This member goes back to the release and forth again.
async fn goes_back_until_it_is_finished(member: &mut Daemon, history: &History) {
    const REMINDER: &str = "run `quorate upgrade finish`";
    assert_eq!(command(member, &["status"]).await.1.contains(REMINDER), HAS_NEW_FEATURES);
    assert!(member.stop().await.success());
    member.binary = released_binary();
    member.spawn();
    member.ready().await;
    every_region_admits(history).await;
    member.upgrade().await;
    let dated = ["customers", "set", "trial", "--plan", "pro", "--until", "2099-01-01"];
    eventually("a change with a date waits for the upgrade's end", DEADLINE, || async {
        let told = command(member, &dated).await.1;
        hold(told.contains("`quorate upgrade finish`") == HAS_NEW_FEATURES, || told)
    })
    .await;
    eventually("the upgrade is finished", DEADLINE, || async {
        let (code, told) = command(member, &["upgrade", "finish"]).await;
        hold(code == Some(0), || told)
    })
    .await;
    assert!(!command(member, &["status"]).await.1.contains(REMINDER));
    assert_eq!(command(member, &dated).await.0, Some(0));
}

async fn released_replicas(cluster: &Cluster) -> Vec<Daemon> {
    let mut replicas: Vec<_> = cluster.daemons.iter().map(|m| Daemon::down(m.replica_settings())).collect();
    for replica in &mut replicas {
        replica.binary = released_binary();
        replica.spawn();
    }
    for replica in &mut replicas {
        replica.ready().await;
    }
    replicas
}

/// Leaves what the upgrade must not forget. Returns the handle of each region's permit.
async fn use_the_release(cluster: &Cluster, apis: &[Api]) -> Vec<Value> {
    let mut permits = Vec::new();
    for (member, replica) in apis.iter().zip(&apis[3..]) {
        permits.push(spend_split_limits(member, replica).await);
    }
    assert!(passes(&cluster.daemons[0].grpc_url(), 1_000, 900).await);
    spend(&apis[0], "shared", 40).await;
    spend(&apis[1], "kept", 40).await;
    spend(&apis[2], "slots", 40).await;
    spend(&apis[1], "spent", 250).await;
    spend(&apis[5], "spent", 250).await;
    spend(&apis[2], "served", 250).await;
    spend(&apis[3], "served", 250).await;
    let (code, told) = command(&cluster.daemons[0], &["customers", "set", "7"]).await;
    assert_eq!(code, Some(0), "{told}");
    spend(&apis[4], "paid", 500).await;
    let report = apis[3].post("/v1/report", &check_body("owed", KEY, 900)).await.expect("an answer");
    assert_eq!(report.status, 200, "{}", report.text);
    let pause = json!({ "domain": "paused", "attributes": { "k": "7" }, "for_ms": 43_200_000 });
    assert_eq!(apis[4].post("/v1/pause", &pause).await.expect("an answer").json()["paused"], true);
    apply(&cluster.daemons[0].admin(), &[ADDED]).await;
    permits
}

async fn assert_limits_held(apis: &[Api], history: &History) {
    Bound::per_second(20, 40).must_hold(&history.admitted("rate"));
    // The lower ends allow for what was leased or in flight when a daemon stopped: that counts as spent.
    let shared = 40 + exhaust(&apis[..REGIONS.len()], "shared", &[]).await;
    assert!((50..=60).contains(&shared), "{shared} of a burst of 60 were admitted");
    let kept = 40 + exhaust(&apis[..REGIONS.len()], "kept", &[]).await;
    assert!((50..=60).contains(&kept), "{kept} of a burst of 60 with a kept part were admitted");
    assert_eq!(exhaust(&apis[..REGIONS.len()], "slots", &[]).await, 20, "the release had admitted 40 of 60");
    let quota = exhaust(apis, "quota", &[50, 10]).await + history.admitted("quota").len();
    assert!((540..=600).contains(&quota), "{quota} of a quota of 600 were admitted");
    println!("admitted over the whole upgrade: {shared} of 60, {quota} of 600");
    assert_eq!(exhaust(apis, "spent", &[10]).await, 100, "the release had admitted 500 of 600");
    let served = exhaust(apis, "served", &[10]).await;
    assert!((100..=130).contains(&served), "{served} more after 500 of 600, with an overshoot of 30");
    assert_eq!(exhaust(apis, "paid", &[10]).await, 100, "the release had admitted 500 of 100 and 500");
    assert_eq!(exhaust(apis, "owed", &[]).await, 0, "the release was told of 900 of 600");
}

/// Once Redis has lost its data, only the accounts know what a `split` quota has spent.
async fn assert_accounts_remain(cluster: &Cluster) {
    let api = cluster.daemons[0].api();
    cluster.redis[0].cli(&["FLUSHALL"]).await;
    // With replicas, the loss may cost two steps of a tenth.
    for (key, left) in [("never seen", 24..=30), ("untouched", 4..=10)] {
        eventually(&format!("{key} has {left:?} left"), DEADLINE, || async {
            let answer = api.check("split", &[("k", key)], 0).await;
            hold(answer.status == 200 && left.contains(&answer.remaining()), || answer.text.clone())
        })
        .await;
    }
}

/// Waits until `quorate status` shows these versions for a region's member and its replica.
async fn status_shows(admin: &Api, region: usize, [member, replica]: [&str; 2]) {
    eventually(&format!("status shows {member} and {replica}"), DEADLINE, || async {
        let output = quorate(&["status", "--admin", &admin.url()]).await;
        let status = String::from_utf8_lossy(&output.stdout);
        let shows = |kinds: &[&str], version: &str| {
            status.lines().any(|line| {
                let words: Vec<_> = line.split([' ', ',']).filter(|word| !word.is_empty()).collect();
                matches!(words[..], [kind, name, ..] if kinds.contains(&kind) && name == REGIONS[region])
                    && words.windows(2).any(|pair| pair == ["quorate", version])
            })
        };
        hold(shows(&["region", "peer"], member) && shows(&["replicas"], replica), || status.to_string())
    })
    .await;
}

async fn spend(api: &Api, domain: &str, cost: i64) {
    spend_of(api, domain, KEY, cost).await;
}

async fn spend_of(api: &Api, domain: &str, key: &[(&str, &str)], cost: i64) {
    eventually(&format!("{domain} admits {cost}"), DEADLINE, || async {
        let answer = api.check(domain, key, cost).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

/// Spends 20 of the region's 30 tokens of each split limit, and returns the handle of its only permit.
async fn spend_split_limits(member: &Api, replica: &Api) -> Value {
    for domain in SPLIT {
        spend(member, domain, 10).await;
        spend(replica, domain, 10).await;
    }
    spend_of(member, "split", &[("k", "untouched")], 20).await;
    let answer = replica.post("/v1/acquire", &check_body("permits", KEY, 1)).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.text);
    json!({ "lease": answer.json()["lease"] })
}

async fn assert_remembered(api: &Api, permit: &Value) {
    for domain in SPLIT {
        assert_eq!(api.check(domain, KEY, 0).await.remaining(), 10, "{domain}");
        assert_eq!(api.check(domain, &[("k", "idle")], 0).await.remaining(), 30, "{domain}, never used");
    }
    assert_eq!(api.check("permits", KEY, 1).await.status, 429, "the permit is still in use");
    assert_eq!(api.post("/v1/renew", permit).await.expect("an answer").status, 200);
    assert_eq!(api.check("paused", KEY, 1).await.reason(), "paused");
    assert_eq!(api.check("added", KEY, 1).await.limit()["policy"], "added");
}

/// Waits until each region has admitted more than its reserve could within the deadline: leases work.
async fn every_region_admits(history: &History) {
    let from = Instant::now();
    eventually("every region admits requests", DEADLINE, || async {
        let by = |daemon| history.admitted_in("rate", daemon, from, Instant::now());
        let admits = |region| by(region) + by(3 + region) >= 20 && by(region) > 0 && by(3 + region) > 0;
        hold((0..REGIONS.len()).all(admits), || history.by_second("rate"))
    })
    .await;
}

/// Applies the first policies and these.
async fn apply(admin: &Api, more: &[&str]) {
    let policies = POLICIES.to_owned() + &more.concat();
    eventually("the policies are applied", DEADLINE, || async {
        let answer = admin.put_yaml("/v1/policies", &policies).await?;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

/// Spends until each daemon answers `over_limit`, and returns how many tokens that took.
async fn exhaust(apis: &[Api], domain: &str, large_costs: &[u8]) -> usize {
    let (mut admitted, end) = (0, Instant::now() + DEADLINE);
    for api in apis {
        // Large costs first, which saves hundreds of leases.
        for &cost in large_costs {
            while api.check(domain, KEY, i64::from(cost)).await.status == 200 {
                admitted += usize::from(cost);
                assert!(Instant::now() < end, "{domain}: {admitted} admitted");
            }
        }
        loop {
            let answer = api.check(domain, KEY, 1).await;
            assert!(Instant::now() < end, "{domain}: {admitted} admitted, then {}", answer.text);
            if answer.reason() == "over_limit" {
                break;
            }
            admitted += usize::from(answer.status == 200);
        }
    }
    admitted
}
