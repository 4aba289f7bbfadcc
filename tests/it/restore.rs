//! After a majority is lost for good, the cluster restores one region's copy of the pool without exceeding
//! any limit.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, quorate};
use crate::support::load::{History, LoadSpec, Steady, unix_ms};
use crate::support::meter::Bound;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::{command, degraded};
use crate::trouble::prometheus::Prometheus;
use std::path::Path;
use std::time::{Duration, Instant};

const MINUTE_MS: u64 = 60_000;
const POLICIES: &str = "
policies:
  - { name: strict, domain: strict, match: [ { key: tenant } ], limit: { rate: 30/s, burst: 60 }, mode: strict, reserve: 20% }
  - { name: split, domain: split, match: [ { key: tenant } ], limit: { rate: 30/s, burst: 60 }, mode: split }
  - { name: year, domain: year, match: [ { key: tenant } ], limit: { quota: 300, per: year }, mode: strict, reserve: 60% }
  - { name: minute, domain: minute, match: [ { key: tenant } ], limit: { quota: 300, per: 1m }, mode: strict, reserve: 10% }
";
const NAMES: [&str; 4] = ["strict", "split", "year", "minute"];

fn load(regions: &[Api], history: &History) -> Vec<Steady> {
    let start = |name| {
        Steady::start(
            &LoadSpec::new(name, name, &[("tenant", "7")]),
            regions,
            &vec![5; regions.len()],
            history,
        )
    };
    NAMES.into_iter().map(start).collect()
}

async fn admitted_since(history: &History, name: &str, from: Instant, least: usize) {
    eventually(&format!("{name}: {least} admitted"), Duration::from_secs(120), || async {
        let admitted = history.count(name, None, 200, from, Instant::now());
        hold(admitted >= least, || format!("{admitted}; by second:\n{}", history.by_second(name)))
    })
    .await;
}

async fn snapshot(args: &[&str]) -> (Option<i32>, String) {
    let all: Vec<&str> = ["snapshot"].iter().chain(args).copied().collect();
    let output = quorate(&all).await;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let text = format!("{}{}", text(&output.stdout), text(&output.stderr));
    println!("quorate {all:?}: {:?}\n{text}", output.status.code());
    (output.status.code(), text)
}

/// How many were admitted in each calendar minute, by when their answer came.
fn by_minute(history: &History, since: Instant, since_ms: u64) -> Vec<(u64, usize)> {
    let mut minutes = std::collections::BTreeMap::<u64, usize>::new();
    for admitted in history.admitted("minute") {
        // The minute of admission is certain only if request and response share it.
        let ms = |at: Instant| since_ms + u64::try_from((at - since).as_millis()).unwrap();
        let (sent, answered) = (ms(admitted.sent), ms(admitted.answered));
        // Regions use cluster time, which is within half a second of their wall clocks.
        if (sent + 1_000) / MINUTE_MS == (answered - 1_000) / MINUTE_MS
            || sent / MINUTE_MS == answered / MINUTE_MS
        {
            let clear = sent % MINUTE_MS > 1_000 && answered % MINUTE_MS < MINUTE_MS - 1_000;
            if clear {
                *minutes.entry(sent / MINUTE_MS).or_default() += 1;
            }
        }
    }
    minutes.into_iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_cluster_that_lost_its_majority_goes_on_from_a_copy() {
    let (began, began_ms) = (Instant::now(), unix_ms());
    let plan = Plan { policies: POLICIES.to_owned(), rtt: Duration::from_millis(80), ..Plan::default() };
    let mut cluster = Cluster::start(plan).await;
    let history = History::default();
    let running = load(&cluster.apis(), &history);
    admitted_since(&history, "year", began, 40).await;
    admitted_since(&history, "strict", began, 60).await;

    // Take a copy that will be stale.
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("pool.save").display().to_string();
    let (code, told) = snapshot(&["save", &file, "--admin", &cluster.daemons[2].admin().url()]).await;
    assert_eq!(code, Some(0), "{told}");
    assert!(told.contains("cluster test (ap-south, eu-west, us-east) as us-east knew it"), "{told}");
    // Spend more quota and obtain leases that the copy lacks.
    admitted_since(&history, "year", Instant::now(), 10).await;
    let spent = history.admitted("year").len();

    // Two disks are lost at once. The third region serves from its leases until it is stopped.
    for lost in [0, 1] {
        cluster.daemons[lost].kill();
        std::fs::remove_dir_all(cluster.daemons[lost].data_dir()).expect("the disk is gone");
    }
    cluster.daemons[2].stop().await;
    let kept = cluster.daemons[2].data_dir();
    std::fs::rename(&kept, kept.with_file_name("former")).expect("it is moved away");

    let config = |i: usize, cluster: &Cluster| cluster.daemons[i].config_file().display().to_string();
    let (code, told) = snapshot(&["restore", &file, "--config", &config(0, &cluster)]).await;
    assert_eq!(code, Some(1), "{told}");
    assert!(told.contains("--presume-stopped") && !cluster.daemons[0].data_dir().exists(), "{told}");
    for (i, region) in REGIONS.iter().enumerate() {
        let args = ["restore", &file, "--config", &config(i, &cluster), "--presume-stopped"];
        let (code, told) = snapshot(&args).await;
        assert_eq!(code, Some(0), "{told}");
        assert!(told.contains(&format!("{region} is node {} of a new cluster", 512 + i)), "{told}");
        let (code, told) = snapshot(&args).await;
        assert_eq!(code, Some(1), "{told}");
        assert!(told.contains("it is not empty"), "{told}");
    }
    let restored = Instant::now();
    for daemon in &mut cluster.daemons {
        daemon.spawn();
    }
    for daemon in &mut cluster.daemons {
        daemon.ready().await;
    }
    cluster.agreed_leader(Duration::from_secs(30), &[0, 1, 2]).await;
    admitted_since(&history, "strict", restored, 100).await;
    admitted_since(&history, "split", restored, 50).await;
    // The next minute's quota is available, but none of the year's.
    admitted_since(&history, "minute", restored, 20).await;
    drop(running);
    for name in ["strict", "split"] {
        Bound::per_second(30, 60).must_hold(&history.admitted(name));
    }
    let year = history.admitted("year").len();
    assert!(year >= spent && year <= 300, "{year} of 300; {spent} before");
    let after = history.count("year", None, 200, restored, Instant::now());
    assert_eq!(after, 0, "nobody knows what was spent after the copy was made");
    for (minute, admitted) in by_minute(&history, began, began_ms) {
        assert!(admitted <= 300, "{admitted} in minute {minute}");
    }

    let daemon = &cluster.daemons[0];
    let denied = daemon.api().check("year", &[("tenant", "new")], 1).await;
    assert_eq!(
        (&*denied.reason(), denied.header("retry-after")),
        ("withheld", Some("10")),
        "{}",
        denied.text
    );
    let told = command(daemon, &["withheld", "list"]).await.1;
    assert!(told.contains("`year` withholds up to 300 of 300") && told.contains("a restore"), "{told}");
    eventually("the year's quota is given back", Duration::from_secs(120), || async {
        let (code, told) =
            command(daemon, &["withheld", "give-back", "--policy", "year", "--reason", "x"]).await;
        hold(code == Some(0), || told)
    })
    .await;
    eventually("a new tenant has all but two reserves", Duration::from_secs(60), || async {
        let answer = daemon.api().check("year", &[("tenant", "new")], 180).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;

    // The new cluster refuses a daemon started on its old data.
    let last = &mut cluster.daemons[2];
    last.kill();
    std::fs::rename(&kept, kept.with_file_name("newer")).expect("the newer disk is out");
    std::fs::rename(kept.with_file_name("former"), &kept).expect("the older disk is in");
    last.spawn();
    let admin = last.admin();
    eventually("it hears that it is nobody", Duration::from_secs(60), || async {
        let answer = admin.get("/readyz").await?;
        let gone = "region `us-east` has been removed from the cluster";
        hold(answer.status == 503 && answer.text.contains(gone), || answer.text)
    })
    .await;
}

const PLANS: &str = "
policies:
  - { name: plan, domain: plan, match: [{ key: k }], limit: { quota: 1000, per: year }, mode: strict, reserve: 30%,
      customer_key: k, usage: { keep: 30d } }
";

/// Waits until the rows of usage have these totals, and these regions may have lost some.
async fn has_usage(daemon: &Daemon, totals: &[i64], lost: &[&str]) {
    eventually("the usage is reported", HANG, || async {
        let answer = daemon.admin().get("/v1/usage").await?;
        let rows = answer.json()["usage"].as_array().cloned().unwrap_or_default();
        let mut used: Vec<i64> = rows.iter().filter_map(|row| row["used"].as_i64()).collect();
        used.sort_unstable();
        let is_marked = rows.iter().all(|row| row["lost"].as_array().cloned().unwrap_or_default() == lost);
        hold(used == totals && is_marked, || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_says_that_it_denies_and_finds_its_usage_again() {
    let plan = Plan { policies: PLANS.to_owned(), env: Plan::patient(), ..Plan::default() };
    let mut cluster = Cluster::start(plan).await;
    let (apis, folder) = (cluster.apis(), tempfile::tempdir().expect("a folder"));
    let file = folder.path().join("pool.save").display().to_string();
    let spend =
        async |region: usize, key, cost| apis[region].fresh().check("plan", &[("k", key)], cost).await;
    assert_eq!(spend(0, "early", 10).await.status, 200);
    has_usage(&cluster.daemons[0], &[10], &[]).await;
    assert_eq!(command(&cluster.daemons[0], &["snapshot", "save", &file]).await.0, Some(0));
    for (region, key, cost) in [(0, "early", 20), (1, "early", 5), (1, "late", 40), (2, "late", 2)] {
        assert_eq!(spend(region, key, cost).await.status, 200);
    }
    has_usage(&cluster.daemons[0], &[35, 42], &[]).await;
    eventually("the stores know that it is reported", HANG, || async {
        let keys = futures::future::join_all(cluster.redis.iter().map(|redis| redis.keys())).await.concat();
        hold(!keys.iter().any(|key| key.ends_with("unreported")), || format!("{keys:?}"))
    })
    .await;

    cluster.daemons.iter_mut().for_each(Daemon::kill);
    // The search takes several steps in one region, and is refused in another.
    cluster.redis[1].cli(&["EVAL", "for i = 1, 20000 do redis.call('SET', 'other' .. i, 1) end", "0"]).await;
    cluster.redis[2].cli(&["ACL", "SETUSER", "default", "-scan"]).await;
    for daemon in &cluster.daemons {
        std::fs::remove_dir_all(daemon.data_dir()).expect("the disk is gone");
        let config = daemon.config_file().display().to_string();
        assert_eq!(snapshot(&["restore", &file, "--config", &config, "--presume-stopped"]).await.0, Some(0));
    }
    cluster.daemons[..2].iter_mut().for_each(Daemon::spawn);
    degraded(&cluster.daemons[0], "restore", "which waits for us-east").await;
    cluster.daemons[2].spawn();
    let daemon = &cluster.daemons[0];
    has_usage(daemon, &[35, 40], &["us-east"]).await;
    degraded(daemon, "restore", "the running windows of plan admit nothing").await;
    assert_eq!(spend(0, "new", 1).await.status, 429);
    Prometheus::start(&cluster.daemons).await.fires(&["QuorateRestoreDenies"]).await;

    eventually("giving back ends the denials", HANG, || async {
        let told = command(daemon, &["withheld", "give-back", "--all", "--reason", "x"]).await.1;
        let (code, status) = command(daemon, &["status"]).await;
        hold(code == Some(0) && spend(0, "new", 500).await.status == 200, || told + &status)
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn an_invalid_copy_or_one_from_another_cluster_is_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("no.save");
    std::fs::write(&file, b"QRSAVE\x01 but no more than that").expect("a file");
    let (code, told) = snapshot(&["show", &file.display().to_string()]).await;
    assert_eq!(code, Some(1), "{told}");
    assert!(told.contains("no.save: it was not written by"), "{told}");
    assert!(Path::new(&file).exists());
    let (code, told) =
        snapshot(&["save", &file.display().to_string(), "--admin", "http://127.0.0.1:1"]).await;
    assert_eq!(code, Some(2), "{told}");
}
