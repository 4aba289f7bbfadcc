//! A cluster starts on the folders and Redis data that a release left, and finds the same levels in them.

use super::sales::{self, Estimate};
use crate::support::client::{Api, check_body};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings, released_binary};
use crate::support::redis::Redis;
use crate::support::tools::{root, run};
use crate::support::{eventually, hold};
use crate::trouble::observe::{command, degraded};
use crate::trouble::prometheus::Prometheus;
use futures::future::join_all;
use quorate_testing::HANG;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;

/// How long the cluster was down, by its wall clocks. No lease lasts that long.
const DOWN_S: i64 = 120;
/// By then a release has taken back the leases that it finds.
const SETTLED_AFTER: Duration = Duration::from_secs(30);
const WITNESS: &str = "w";
/// Places in the meta key, as `attach.lua` lays it out.
const SERVER_IDS_AT: &str = "33";
const BOOT_ID_AT: usize = 113;

/// `about.json` of a recording.
#[derive(Deserialize)]
struct About {
    /// Seconds since the Unix epoch.
    stopped_at: i64,
    peers: BTreeMap<String, SocketAddr>,
    /// Policy and key.
    buckets: Vec<(String, String)>,
    #[serde(default)]
    estimates: Vec<Estimate>,
    /// The customers of the policy `served`, which has admitted them without Redis.
    #[serde(default)]
    served: Vec<String>,
    /// The customers of the domain `paid`, which has a quota, its credit and a meter.
    #[serde(default)]
    credited: Vec<String>,
    /// The customers of the domain `capped`, which has two quotas and credit that expires.
    #[serde(default)]
    capped: Vec<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_1_0_gives_the_same_levels() {
    reopen("0.1.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_2_0_gives_the_same_levels() {
    reopen("0.2.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_3_0_gives_the_same_levels_customers_and_usage() {
    reopen("0.3.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_4_0_gives_the_same_levels_slots_usage_and_orders() {
    reopen("0.4.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_5_0_gives_the_same_levels_usage_gaps_and_backlog() {
    reopen("0.5.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_6_0_gives_the_same_levels_credit_meters_and_denials() {
    reopen("0.6.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_7_0_gives_the_same_levels_dated_credit_and_pauses() {
    reopen("0.7.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_that_0_5_0_has_left_on_disk_outlives_the_data_in_redis() {
    usage_on_disk_outlives_the_data_in_redis("0.5.0", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_that_0_6_0_has_left_on_disk_outlives_the_data_in_redis() {
    usage_on_disk_outlives_the_data_in_redis("0.6.0", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_that_0_7_0_has_left_on_disk_outlives_the_data_in_redis() {
    // Only the file `unreported.changes` has this.
    usage_on_disk_outlives_the_data_in_redis("0.7.0", &[("plan-split", "last", 5)]).await;
}

async fn usage_on_disk_outlives_the_data_in_redis(version: &str, more: &[(&str, &str, i64)]) {
    let (folder, about, _turn) = unpack(version);
    let (mut daemons, redis) = prepare(folder.path(), &about).await;
    redis[1].cli(&["FLUSHALL"]).await;
    start(&mut daemons).await;
    // The log has 60 and 30. The file `unreported` has 7 more of the first, and `backlog` 9 of the second.
    for &(policy, customer, used) in
        [("plan-split", "pro", 67), ("served", "deferred", 39)].iter().chain(more)
    {
        eventually(&format!("{customer} has used {used} of {policy}"), HANG, || async {
            let row = sales::row(&daemons[0].admin(), policy, customer).await;
            hold(row["used"] == used, || row.to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_1_0_is_leased_once_every_member_has_started() {
    is_leased_once_every_member_has_started("0.1.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_4_0_is_leased_once_every_member_has_started() {
    is_leased_once_every_member_has_started("0.4.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_5_0_is_leased_once_every_member_has_started() {
    is_leased_once_every_member_has_started("0.5.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_0_6_0_is_leased_once_every_member_has_started() {
    is_leased_once_every_member_has_started("0.6.0").await;
}

async fn is_leased_once_every_member_has_started(version: &str) {
    let (folder, about, _turn) = unpack(version);
    let (mut daemons, _redis) = prepare(folder.path(), &about).await;
    let [first, second, witness] = &mut daemons[..] else { panic!("two regions and a witness") };
    first.spawn();
    second.spawn();
    tokio::join!(first.ready(), second.ready());
    degraded(first, "upgrade", &format!("until this release answers in {WITNESS};")).await;
    let (code, told) = command(first, &["upgrade", "finish"]).await;
    assert!(code == Some(1) && told.contains(&format!("has not answered in {WITNESS};")), "{told}");
    // A region's reserve is 6 tokens.
    let api = first.api();
    let passes = async |policy, cost| {
        eventually(&format!("{policy} admits {cost}"), HANG, || async {
            let answer = api.check(policy, &[("k", "new")], cost).await;
            hold(answer.status == 200, || answer.text)
        })
        .await;
    };
    for policy in ["rate", "quota"] {
        passes(policy, 1).await;
        assert_ne!(api.check(policy, &[("k", "new")], 10).await.status, 200, "{policy}");
    }

    witness.spawn();
    passes("rate", 10).await;
    passes("quota", 10).await;
    // From 0.4.0 on, the data has an order to fail open.
    eventually("nothing else is degraded", HANG, || async {
        let answer = first.admin().get("/readyz").await?;
        let causes = answer.json()["degraded"].as_array().cloned().unwrap_or_default();
        hold(causes.iter().all(|one| one["cause"] == "fail_open"), || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn beside_an_unfinished_upgrade_to_0_7_0_a_member_says_what_to_do() {
    let (folder, about, _turn) = unpack("0.6.0");
    let (mut daemons, _redis) = prepare(folder.path(), &about).await;
    for daemon in &mut daemons {
        daemon.binary = released_binary();
    }
    start(&mut daemons).await;
    // A replica of this build reads what such a member publishes.
    let replica = Daemon::start(daemons[0].replica_settings()).await;
    assert_eq!(replica.api().check("plan-split", &[("k", "pro")], 0).await.limit()["limit"], 1_000);

    // A leader that stops hands over, so one of the release leads afterwards.
    let member = &mut daemons[1];
    member.upgrade().await;
    degraded(member, "upgrade", "run `quorate upgrade finish`").await;
    let api = member.api();
    assert_ne!(api.check("quota", &[("k", "new")], 10).await.status, 200, "its reserve is 6 tokens");
    let (code, told) = command(member, &["upgrade", "finish"]).await;
    assert_eq!(code, Some(0), "{told}");
    eventually("the region leases", HANG, || async {
        let answer = api.check("quota", &[("k", "new")], 10).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_unfinished_upgrade_raises_a_ticket() {
    let (folder, about, _turn) = unpack("0.6.0");
    let (mut daemons, _redis) = prepare(folder.path(), &about).await;
    start(&mut daemons[..2]).await;
    let prometheus = Prometheus::start(&daemons[..1]).await;
    prometheus.fires(&["QuorateUpgradeUnfinished"]).await;
    start(&mut daemons[2..]).await;
    prometheus.is_quiet(&["QuorateUpgradeUnfinished"]).await;
}

/// A release's recording, and the lock on its ports.
fn unpack(version: &str) -> (TempDir, About, File) {
    let (release, folder) = (root().join("tests/released").join(version), tempfile::tempdir().unwrap());
    run(Command::new("tar").arg("-xJf").arg(release.join("stopped.tar.xz")).arg("-C").arg(folder.path()));
    let about = serde_json::from_slice(&fs::read(folder.path().join("about.json")).unwrap()).unwrap();
    // The log names the peers' ports, so test runs on one machine take turns.
    let turn = File::create(std::env::temp_dir().join(format!("quorate-test-{version}.lock"))).unwrap();
    turn.lock().unwrap();
    (folder, about, turn)
}

async fn reopen(version: &str) {
    let (folder, about, _turn) = unpack(version);
    let (mut daemons, _redis) = prepare(folder.path(), &about).await;
    start(&mut daemons).await;
    // The levels of slots do not add up, because an occupied slot counts in its region and in the pool.
    let (spent, mut pooled): (Vec<_>, Vec<_>) =
        about.buckets.into_iter().partition(|(p, _)| p.starts_with("split") || p.starts_with("slots"));
    pooled.extend(sales::buckets(&about.estimates).into_iter().filter(|(p, _)| !p.ends_with("split")));
    pooled.extend(about.served.iter().map(|customer| ("served".to_owned(), customer.clone())));
    pooled.extend(about.credited.iter().map(|customer| ("paid-credit".to_owned(), customer.clone())));
    let (admin, apis) = (daemons[0].admin(), [daemons[0].api(), daemons[1].api()]);
    // First, because receipts expire.
    sales::settle(&apis, &about.estimates).await;
    let admitted = join_all(spent.iter().map(|(policy, key)| admits(&apis, policy, key))).await.concat();
    let describe = || async {
        let mut lines = admitted.clone();
        for (policy, key) in &pooled {
            lines += &eventually("both regions show a bucket", HANG, || has_left(&admin, policy, key)).await;
        }
        lines += &sales::describe(&admin, &about.estimates).await;
        lines += &sales::credited(&admin, &about.credited).await;
        lines += &(sales::capped(&admin, &about.capped).await + &pauses(&admin).await);
        lines + &sales::served(&admin, &about.served).await + &orders(&admin).await
    };

    let path = root().join("tests/released").join(version).join("stopped.txt");
    if !path.exists() && std::env::var_os("WRITE_SAMPLES").is_some() {
        tokio::time::sleep(SETTLED_AFTER).await;
        fs::write(&path, describe().await).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    // Tokens on their way back to the pool are missing from a total.
    eventually(&format!("this build agrees with {version}"), HANG, || async {
        let found = describe().await;
        let different: Vec<_> = expected.lines().zip(found.lines()).filter(|(a, b)| a != b).collect();
        hold(expected == found, || format!("expected and found: {different:#?}"))
    })
    .await;
    for daemon in &daemons {
        assert!(!daemon.log().contains(" ERROR "), "{}", daemon.log());
    }
}

/// The last entries are in one log only. The witness starts late, so that no election can drop them.
async fn start(daemons: &mut [Daemon]) {
    for group in daemons.chunks_mut(2) {
        group.iter_mut().for_each(Daemon::spawn);
        join_all(group.iter_mut().map(Daemon::ready)).await;
    }
}

/// The recorded regions, not yet started, with every wall clock set back to the time of the recording.
async fn prepare(folder: &Path, about: &About) -> (Vec<Daemon>, Vec<Redis>) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let clock = about.stopped_at + DOWN_S - i64::try_from(now).unwrap();
    let (mut daemons, mut stores) = (Vec::new(), Vec::new());
    for (region, peer) in &about.peers {
        let redis = if region == WITNESS { None } else { Some(restore(folder, region, clock).await) };
        let daemon = Daemon::down(Settings {
            region: region.clone(),
            regions: about
                .peers
                .iter()
                .map(|(name, peer)| (name.clone(), format!("http://{peer}")))
                .collect(),
            witnesses: vec![WITNESS.to_owned()],
            redis: redis.as_ref().map(Redis::url),
            // Only the log has them.
            policies: "policies: []".to_owned(),
            more: String::new(),
            // A witness has no store to be patient with.
            env: Vec::from_iter(
                Plan::patient().into_iter().filter(|(name, _)| redis.is_some() || !name.contains("STORE")),
            ),
            peer: *peer,
            clock: Some(clock),
        });
        fs::rename(folder.join(region), daemon.data_dir()).unwrap();
        daemons.push(daemon);
        stores.extend(redis);
    }
    (daemons, stores)
}

/// A Redis with a region's recorded keys. They now say that this server had them in an earlier boot.
async fn restore(folder: &Path, region: &str, clock: i64) -> Redis {
    let redis = Redis::start_with_clock(clock).await;
    let commands = File::open(folder.join(format!("{region}.redis"))).unwrap();
    run(Command::new("redis-cli").args(["-u", &redis.url(), "--pipe"]).stdin(commands));
    let info = redis.cli(&["INFO"]).await;
    let id = |name| info.lines().find_map(|line| line.strip_prefix(name)).expect("an id").trim();
    let meta = format!("q2:test:{region}:meta");
    let length: usize = redis.cli(&["STRLEN", &meta]).await.parse().unwrap();
    redis.cli(&["SETRANGE", &meta, SERVER_IDS_AT, &[id("run_id:"), id("master_replid:")].concat()]).await;
    if length > BOOT_ID_AT {
        redis.cli(&["SETRANGE", &meta, &BOOT_ID_AT.to_string(), "an earlier boot."]).await;
    }
    redis
}

/// A line with the whole tokens that a pooled bucket has left, in the pool and all regions.
async fn has_left(admin: &Api, policy: &str, key: &str) -> Result<String, String> {
    let answer = admin.get(&format!("/v1/buckets/{policy}?k={key}")).await?;
    hold(answer.status == 200, || answer.text.clone())?;
    let view = answer.json();
    let levels = view["regions"].as_array().into_iter().flatten().map(|region| &region["level"]);
    let total: Option<i64> = levels.chain([&view["pool_level"]]).map(Value::as_i64).sum();
    Ok(format!("{policy} {key}: {} left\n", total.ok_or(answer.text)?.div_euclid(1_000_000)))
}

/// A line for each paused bucket.
async fn pauses(admin: &Api) -> String {
    let state = admin.get("/v1/pauses").await.expect("an answer").json();
    let pauses = state["pauses"].as_array().into_iter().flatten();
    pauses.map(|pause| format!("paused: {} {}\n", pause["policy"], pause["what"])).collect()
}

/// A line for each order to fail open.
async fn orders(admin: &Api) -> String {
    let state = admin.get("/v1/fail-open").await.expect("an answer").json();
    let orders = state["orders"].as_array().into_iter().flatten();
    orders.map(|order| format!("fails open for {} until {}\n", order["policy"], order["until_ms"])).collect()
}

/// A line with what each region admits of a bucket, one after the other.
async fn admits(apis: &[Api], policy: &str, key: &str) -> String {
    let mut admitted = Vec::new();
    for api in apis {
        // Only a refund shows the size of a debt.
        if key == "owing" && !policy.ends_with("permits") {
            api.check(policy, &[("k", key)], -30).await;
        }
        admitted.push(exhaust(api, policy, key).await);
    }
    format!("{policy} {key}: admits {admitted:?}\n")
}

/// Takes tokens or permits until not one fits.
async fn exhaust(api: &Api, policy: &str, key: &str) -> i64 {
    let path = if policy.ends_with("permits") { "/v1/acquire" } else { "/v1/check" };
    let mut admitted = 0;
    // These add up to more than the whole limit.
    for cost in [32, 16, 8, 4, 2, 1] {
        let passes = eventually("a decision", HANG, || async {
            let answer = api.post(path, &check_body(policy, &[("k", key)], cost)).await?;
            hold(
                answer.status == 200
                    || answer.status == 429 && ["over_limit", "withheld"].contains(&&*answer.reason()),
                || answer.text.clone(),
            )?;
            Ok(answer.status == 200)
        });
        admitted += if passes.await { cost } else { 0 };
    }
    admitted
}
