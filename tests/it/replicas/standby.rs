//! Leases outlive their member: the next daemon resumes them, or a standby does.

use super::fixture::{DEADLINE, answers, check, is_degraded, metric, not_ready, post, replica_of};
use crate::stores::Shards;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::load::{History, LoadSpec, Steady, admits};
use crate::support::meter::Bound;
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::support::{eventually, hold};
use crate::trouble::observe::{command, logs};
use rustix::process::Signal;
use std::time::Duration;

/// A region's reserve is 0.4 requests a second.
const POLICIES: &str = "
policies:
  - { name: all, domain: api, match: [{ key: k }], limit: { rate: 60/s, burst: 120 }, mode: strict }
";
const BLOCKED: &str =
    "  - { name: none, domain: new, match: [{ key: k }], limit: { rate: 0/s }, mode: split }\n";
const TAKE_OVER: [&str; 3] = ["take-over", "ap-south", "--presume-stopped"];
const BOUND: Bound = Bound::per_second(60, 120);

/// Three regions. The first has a replica and a standby, and competes with the second for the limit.
struct Scene {
    cluster: Cluster,
    replica: Daemon,
    standby: Daemon,
    history: History,
    _load: Steady,
}

impl Scene {
    async fn start(first_store: Option<String>) -> Self {
        let (rtt, stores) = (Duration::from_millis(20), [first_store, None, None]);
        let cluster =
            Cluster::start(Plan { policies: POLICIES.into(), rtt, stores, ..Plan::default() }).await;
        let member = &cluster.daemons[0];
        let mut standby = Daemon::down(member.standby_settings());
        standby.spawn();
        not_ready(&standby, "quorate region add ap-south-standby --url URL --standby").await;
        let url = standby.peer_url();
        assert_eq!(region(member, &["add", "spare", "--url", &url, "--standby"]).await, 1);
        assert_eq!(region(member, &["add", "ap-south-standby", "--url", &url, "--standby"]).await, 0);
        let (replica, ()) = tokio::join!(replica_of(member), standby.ready());
        let (history, apis) = (History::default(), [replica.api(), cluster.daemons[1].api()]);
        let _load = Steady::start(&LoadSpec::new("all", "api", &[("k", "a")]), &apis, &[45, 45], &history);
        let scene = Self { cluster, replica, standby, history, _load };
        scene.has_its_share_for(3).await;
        scene
    }

    /// A fair share is 30 requests a second, and one lease lasts 10 s.
    async fn has_its_share_for(&self, seconds: u8) {
        let (least, over) = (25 * usize::from(seconds), Duration::from_secs(seconds.into()));
        admits(&self.history, "all", 0, (least.., over), hang_or(DEADLINE)).await;
    }

    async fn standby_is_in_charge(&self, expected: bool) {
        is_degraded(&self.standby, "this standby leases", expected).await;
        metric(&self.standby, "quorate_replicas", |count| count == f64::from(expected)).await;
        let output = quorate(&["status", "--admin", &self.standby.admin().url()]).await;
        let status = String::from_utf8_lossy(&output.stdout);
        assert!(status.contains("store    redis, "), "{status}");
        assert_eq!(status.contains("replicas ap-south-standby"), expected, "{status}");
    }

    /// Only a new lease can cover this cost.
    async fn leases_for(&self, key: &str) {
        answers(&self.replica, ("api", key, 20), 200).await;
    }

    async fn needs_the_command_after_data_loss(&self, key: &str) {
        not_ready(&self.standby, "lacks the member's last data").await;
        // A standby that stalls between two looks at Redis drops the operator's promise, and refuses.
        eventually("the standby takes over", hang_or(Duration::ZERO), || async {
            let code = region(&self.standby, &TAKE_OVER).await;
            hold(code == 0, || format!("exit code {code}"))
        })
        .await;
        self.leases_for(key).await;
    }

    fn bound_must_hold(&self) {
        println!("{}", self.history.by_second("all"));
        BOUND.must_hold(&self.history.admitted("all"));
    }
}

async fn region(daemon: &Daemon, args: &[&str]) -> i32 {
    let output = quorate(&[&["region", "--admin", &daemon.admin().url()], args].concat()).await;
    println!("{output:?}");
    output.status.code().expect("an exit code")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_standby_takes_over_from_a_paused_or_dead_member() {
    let mut scene = Scene::start(None).await;
    scene.cluster.daemons[0].signal(Signal::STOP);
    scene.standby_is_in_charge(true).await;
    scene.leases_for("paused").await;
    let changed = format!("{POLICIES}{BLOCKED}");
    let applied = scene.standby.admin().put_yaml("/v1/policies", &changed).await.expect("an answer");
    assert_eq!(applied.status, 200, "{}", applied.text);
    answers(&scene.replica, ("new", "a", 1), 429).await;

    // The member wakes with a fenced session, old policies and old leases.
    scene.cluster.daemons[0].signal(Signal::CONT);
    scene.standby_is_in_charge(false).await;
    scene.cluster.daemons[0].ready().await;
    answers(&scene.cluster.daemons[0], ("api", "awake", 20), 200).await;
    scene.has_its_share_for(3).await;

    scene.cluster.daemons[0].kill();
    scene.standby_is_in_charge(true).await;
    scene.has_its_share_for(15).await;
    scene.cluster.daemons[0].spawn();
    scene.standby_is_in_charge(false).await;
    scene.leases_for("back").await;
    scene.bound_must_hold();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn on_a_cluster_a_standby_acts_alone_until_a_failover_and_shuts_a_removed_region_out() {
    let mut shards = Shards::start().await;
    let mut scene = Scene::start(Some(shards.url())).await;
    scene.cluster.daemons[0].kill();
    scene.standby_is_in_charge(true).await;
    scene.leases_for("automatic").await;

    // The standby goes on publishing, so only it can tell the replica that the quorum is lost.
    is_degraded(&scene.replica, "no quorum", false).await;
    scene.cluster.daemons[2].kill();
    is_degraded(&scene.replica, "no quorum", true).await;
    assert_eq!(check(&scene.replica, "api", "alone", 20).await.reason(), "no_lease");
    scene.cluster.daemons[2].spawn();
    is_degraded(&scene.replica, "no quorum", false).await;

    shards.masters[0].kill();
    scene.needs_the_command_after_data_loss("failed-over").await;
    scene.bound_must_hold();

    // The operator's promise is false, since standby and replica still run.
    assert_eq!(region(&scene.cluster.daemons[1], &["remove", "ap-south", "--presume-dead"]).await, 0);
    not_ready(&scene.standby, "the region is not in the cluster").await;
    not_ready(&scene.replica, "has not published").await;
    assert_eq!(check(&scene.replica, "api", "removed", 0).await.status, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_sentinel_a_standby_takes_over_by_itself_and_names_the_command_after_data_loss() {
    let mut watched = Watched::start().await;
    let mut scene = Scene::start(Some(watched.url())).await;
    assert_eq!(region(&scene.cluster.daemons[1], &TAKE_OVER).await, 1, "it is no standby");
    assert_eq!(region(&scene.standby, &TAKE_OVER).await, 1, "the member is alive");
    assert_eq!(region(&scene.standby, &TAKE_OVER[..2]).await, 2, "the promise is missing");

    scene.cluster.daemons[0].kill();
    scene.standby_is_in_charge(true).await;
    scene.leases_for("taken-over").await;

    watched.primary.kill();
    let command = format!("`quorate region {} --admin {}`", TAKE_OVER.join(" "), scene.standby.admin().url());
    not_ready(&scene.standby, &command).await;
    logs(&scene.standby, &command).await;
    scene.needs_the_command_after_data_loss("failed-over").await;
    scene.bound_must_hold();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn with_sentinel_a_standby_keeps_the_replicas_serving_and_needs_the_command_after_each_loss() {
    let mut watched = Watched::start().await;
    let mut scene = Scene::start(Some(watched.url())).await;
    scene.cluster.daemons[0].kill();
    scene.standby_is_in_charge(true).await;
    // Without it, the replica would stop after 30 s.
    scene.has_its_share_for(35).await;

    watched.primary.kill();
    scene.needs_the_command_after_data_loss("failed-over").await;
    watched.redis_replica.cli(&["FLUSHALL"]).await;
    scene.needs_the_command_after_data_loss("flushed").await;
    scene.bound_must_hold();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn with_a_standby_the_data_outlasts_the_primary_s_crash_and_can_be_taken_over_afterwards() {
    let mut watched = Watched::start().await;
    let mut scene = Scene::start(Some(watched.url())).await;
    watched.primary.kill();
    logs(&scene.cluster.daemons[0], "Redis has all calls").await;
    scene.has_its_share_for(3).await;
    metric(&scene.cluster.daemons[0], "quorate_store_data_losses_total", |count| count == 0.0).await;
    scene.cluster.daemons[0].kill();
    scene.standby_is_in_charge(true).await;
    scene.leases_for("taken-over").await;
    scene.bound_must_hold();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn with_a_standby_a_member_starts_new_data_only_beside_a_majority() {
    let watched = Watched::start().await;
    let scene = Scene::start(Some(watched.url())).await;
    scene.cluster.cut_off(0);
    watched.primary.cli(&["FLUSHALL"]).await;
    not_ready(&scene.cluster.daemons[0], "with a standby new data needs a majority").await;
    scene.cluster.heal(0);
    scene.leases_for("healed").await;
    scene.bound_must_hold();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn adding_a_standby_fails_with_the_cause_until_it_follows_and_sees_the_regions_redis() {
    let (redis, other) = (Redis::start().await, Redis::start().await);
    let member = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let mut standby = Daemon::down(Settings { redis: Some(other.url()), ..member.standby_settings() });
    let url = standby.peer_url();
    let add = ["region", "add", "solo-standby", "--url", &url, "--standby", "--timeout", "15"];
    let (code, told) = command(&member, &add).await;
    assert!(code != Some(0) && told.contains("refused"), "{told}");

    standby.spawn();
    eventually("the command names the wrong Redis", DEADLINE, || async {
        let (code, told) = command(&member, &add).await;
        assert_ne!(code, Some(0), "{told}");
        hold(told.contains("give both the same `store.redis`"), || told)
    })
    .await;
    assert_eq!(region(&standby, &["take-over", "solo", "--presume-stopped"]).await, 1);

    standby.kill();
    let file = std::fs::read_to_string(standby.config_file()).expect("its file");
    std::fs::write(standby.config_file(), file.replace(&other.url(), &redis.url())).expect("its file");
    standby.spawn();
    let (code, told) = command(&member, &add).await;
    assert!(code == Some(0) && told.contains("sees the Redis of solo"), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_standby_survives_a_restore() {
    let mut scene = Scene::start(None).await;
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("pool.save").display().to_string();
    assert_eq!(command(&scene.cluster.daemons[1], &["snapshot", "save", &file]).await.0, Some(0));
    scene.replica.kill();
    for daemon in scene.cluster.daemons.iter_mut().chain([&mut scene.standby]) {
        daemon.kill();
        std::fs::remove_dir_all(daemon.data_dir()).expect("the disk is gone");
    }
    for daemon in &mut scene.cluster.daemons {
        let config = daemon.config_file().display().to_string();
        let output = quorate(&["snapshot", "restore", &file, "--config", &config, "--presume-stopped"]).await;
        let told = String::from_utf8_lossy(&output.stdout);
        assert!(told.contains("start ap-south-standby with them, from an empty data_dir\n"), "{output:?}");
        daemon.spawn();
    }
    scene.standby.spawn();
    scene.cluster.daemons[0].ready().await;
    scene.replica.spawn();
    tokio::join!(scene.standby.ready(), scene.replica.ready());
    scene.leases_for("restored").await;

    scene.cluster.daemons[0].kill();
    scene.standby_is_in_charge(true).await;
    scene.leases_for("taken-over").await;
    scene.bound_must_hold();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn leases_allotments_and_permits_outlive_the_member() {
    // No reserve covers a request. Only the lease of permits is timed, and must be resumed.
    let policies = "
policies:
  - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 50/s, burst: 3000 }, mode: strict, reserve: 0% }
  - { name: quota, domain: quota, match: [{ key: k }], limit: { quota: 1000000, per: year }, mode: strict, reserve: 0% }
  - { name: slots, domain: slots, match: [{ key: k }], limit: { concurrent: 9, ttl: 60s }, mode: strict, reserve: 0% }
";
    let redis = Redis::start().await;
    let mut member = Daemon::start(Settings::alone(&redis.url(), policies)).await;
    let (replica, history) = (replica_of(&member).await, History::default());
    let names = ["rate", "quota"];
    let _loads = names.map(|name| {
        Steady::start(&LoadSpec::new(name, name, &[("k", "a")]), &[replica.api()], &[20], &history)
    });
    let permit = eventually("a permit", DEADLINE, || async {
        let answer = post(&replica, "/v1/acquire", "slots", "a", 5).await;
        hold(answer.status == 200, || answer.text.clone())
            .map(|()| serde_json::json!({ "lease": answer.json()["lease"] }))
    })
    .await;
    let all_work = async || {
        let [rate, quota] =
            names.map(|name| admits(&history, name, 0, (30.., Duration::from_secs(2)), DEADLINE));
        tokio::join!(rate, quota);
        let renewed = replica.api().post("/v1/renew", &permit).await.expect("an answer");
        assert_eq!(renewed.status, 200, "{}", renewed.text);
    };
    all_work().await;
    metric(&member, "quorate_replicas", |count| count == 1.0).await;
    assert!(member.stop().await.success());
    all_work().await;
    member.spawn();
    logs(&member, "resuming the leases of the previous daemon leases=1").await;
    member.kill();
    all_work().await;
    member.spawn();
    member.ready().await;
    all_work().await;
    let too_many = post(&member, "/v1/acquire", "slots", "a", 5).await;
    assert_eq!(too_many.status, 429, "{}", too_many.text);
}
