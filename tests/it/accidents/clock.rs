//! A clock that is wrong for seconds changes no window, and one that is wrong for long is set back.

use crate::customers::fixture::{DEADLINE, check, put, top_up};
use crate::customers::support::offset;
use crate::gateway::pod::{Pod, mount};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::load::unix_ms;
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, free_address, hold};
use crate::trouble::observe::degraded;
use crate::trouble::prometheus::Prometheus;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Callers send at most four requests a second, so those of a window that stands still are soon denied.
const POLICIES: &str = "
x-served: &served { match: [{ key: customer }], mode: approximate, on_fault: serve, wait: 5s }
policies:
  - { <<: *served, name: plan, domain: plan, customer_key: customer, limit: { quota: 10, per: month },
      plans: { pro: { quota: 1000000 } }, usage: { keep: 1d } }
  - { <<: *served, name: second, domain: second, limit: { quota: 8, per: second } }
  - { <<: *served, name: rate, domain: rate, limit: { rate: 8/s, burst: 8 } }
  - { <<: *served, name: log, domain: log, limit: { quota: 80, per: 10s, algorithm: sliding_log } }
  - { name: split, domain: split, match: [{ key: customer }], limit: { quota: 24, per: second }, mode: split }
  - { name: strict, domain: strict, match: [{ key: customer }], limit: { quota: 100000, per: month }, mode: strict,
      wait: 5s }
";
const SERVED: [&str; 4] = ["plan", "second", "rate", "log"];
const ALL: [&str; 6] = ["plan", "second", "rate", "log", "split", "strict"];
const TODAY: &str = "2041-01-20T12:00Z";
const JANUARY: &str = "2041-01-01T00:00:00Z";
const MARCH: &str = "2041-03-01T00:00:00Z";
const HOURS_2: i64 = 7_200;
const DAYS_45: i64 = 45 * 86_400;
/// A pause after each round of requests.
const PAUSE: Duration = Duration::from_millis(250);

/// Daemons and Redis servers whose right time is in January 2041, and the callers' own count.
struct Hosts {
    daemons: Vec<Daemon>,
    redis: Vec<Redis>,
    right: i64,
    admitted: i64,
}

impl Hosts {
    /// One region on one host, with a replica.
    async fn one(clock_hold: &str) -> Self {
        let (right, more) = (offset(TODAY), format!("clock_hold: {clock_hold}\n"));
        let redis = Redis::start_with_clock(right).await;
        let settings = Settings {
            clock: Some(right),
            more,
            env: Plan::patient(),
            ..Settings::alone(&redis.url(), POLICIES)
        };
        let member = Daemon::start(settings).await;
        let replica = Daemon::start(member.replica_settings()).await;
        Self::open(vec![member, replica], vec![redis], right).await
    }

    async fn open(daemons: Vec<Daemon>, redis: Vec<Redis>, right: i64) -> Self {
        put(&daemons[0].admin(), "acme", json!({ "plan": "pro" })).await;
        assert_eq!(top_up(&daemons[0].admin(), ("plan", "acme"), 500, "a").await.status, 200);
        for daemon in &daemons {
            crate::customers::fixture::answers(&[daemon.api()], ("plan", "acme"), "limit", 1_000_500).await;
        }
        let mut hosts = Self { daemons, redis, right, admitted: 0 };
        hosts.sell(&SERVED, 1).await;
        hosts
    }

    fn step_daemons(&self, wrong_by: i64) {
        self.daemons.iter().for_each(|daemon| daemon.set_clock(self.right + wrong_by));
    }

    fn step_all(&self, wrong_by: i64) {
        self.redis.iter().for_each(|redis| redis.set_clock(self.right + wrong_by));
        self.step_daemons(wrong_by);
    }

    /// Sends requests within the limits to each daemon in turn. None may be denied.
    async fn sell(&mut self, policies: &[&str], seconds: u64) {
        let (until, apis) = (Instant::now() + Duration::from_secs(seconds), self.daemons.iter());
        for api in Vec::from_iter(apis.map(|daemon| daemon.api().fresh())).iter().cycle() {
            for policy in policies {
                let answer = check(api, (policy, "acme"), 1).await;
                assert_eq!(answer.status, 200, "{policy}: {answer:?}");
                self.admitted += i64::from(*policy == "plan");
            }
            if Instant::now() > until {
                return;
            }
            sleep(PAUSE).await;
        }
    }

    /// Waits until every daemon is in the month that has this `limit`, which only January's top-up raises.
    async fn enter(&self, limit: i64) {
        let apis = Vec::from_iter(self.daemons.iter().map(|daemon| daemon.api().fresh()));
        crate::customers::fixture::answers(&apis, ("plan", "acme"), "limit", limit).await;
    }

    async fn restart_member(&mut self) {
        assert!(self.daemons[0].stop().await.success());
        self.daemons[0].spawn();
        self.daemons[0].ready().await;
    }

    async fn rows(&self) -> Result<Vec<Value>, String> {
        let page = self.daemons[0].admin().get("/v1/usage?policy=plan&customer=acme").await?.json();
        Ok(page["usage"].as_array().cloned().unwrap_or_default())
    }

    /// Waits until these months have this usage, and returns their rows.
    async fn is_billed(&self, months: &[(&str, i64)]) -> Vec<Value> {
        eventually(&format!("the invoice has {months:?}"), hang_or(DEADLINE), || async {
            let rows = self.rows().await?;
            let billed = Value::from_iter(rows.iter().map(|row| json!([row["start"], row["used"]])));
            hold(billed == json!(months), || format!("{rows:?}")).map(|()| rows)
        })
        .await
    }

    /// The exit code and the output of a command.
    async fn run(&self, args: &[&str]) -> (Option<i32>, String) {
        let output = quorate(&[args, &["--admin", &self.daemons[0].admin().url()]].concat()).await;
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    async fn set_back(&self, flags: &[&str], says: &[&str]) {
        let (code, text) = self.run(&[&["clock", "set-back", "--reason", "ticket 7"], flags].concat()).await;
        assert!(code == Some(0) && says.iter().all(|part| text.contains(part)), "{says:?} in {text}");
    }

    async fn is_well(&self) {
        eventually("`status` exits with 0", hang_or(DEADLINE), || async {
            let (code, text) = self.run(&["status"]).await;
            hold(code == Some(0), || text)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_short_step_changes_no_window() {
    let mut hosts = Hosts::one("5m").await;
    for wrong_by in [HOURS_2, 0, -HOURS_2, DAYS_45] {
        hosts.step_daemons(wrong_by);
        hosts.sell(&ALL, 3).await;
    }
    hosts.restart_member().await;
    hosts.sell(&SERVED, 2).await;
    hosts.step_daemons(0);
    hosts.sell(&ALL, 4).await;
    let rows = hosts.is_billed(&[(JANUARY, hosts.admitted)]).await;
    assert_eq!((&rows[0]["lost"], &rows[0]["final"]), (&json!([]), &json!(false)));
    hosts.is_well().await;
    hosts.set_back(&[], &["cluster time stays at 2041-01-20"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_short_step_of_the_whole_host_denies_nobody_and_marks_the_invoice() {
    let mut hosts = Hosts::one("5m").await;
    for wrong_by in [HOURS_2, 0, DAYS_45, 0] {
        hosts.step_all(wrong_by);
        hosts.sell(&SERVED, 6).await;
    }
    // Each of the four steps may cost the rounds of 2 s.
    let least = hosts.admitted - 4 * 8;
    eventually("January has the usage, and a mark", DEADLINE, || async {
        let rows = hosts.rows().await?;
        let used = rows[0]["used"].as_i64().unwrap_or_default();
        assert!(rows.len() == 1 && rows[0]["start"] == JANUARY && used <= hosts.admitted, "{rows:?}");
        hold(used >= least && rows[0]["lost"] == json!(["solo"]), || format!("{} {rows:?}", hosts.admitted))
    })
    .await;
    hosts.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_step_pages_and_one_command_sets_the_time_back() {
    let mut hosts = Hosts::one("2s").await;
    let prometheus = Prometheus::start(&hosts.daemons[..1]).await;
    let before = hosts.admitted;
    hosts.step_daemons(DAYS_45);
    hosts.enter(1_000_000).await;
    hosts.sell(&SERVED, 3).await;
    hosts.step_daemons(0);
    let headline = degraded(&hosts.daemons[0], "clock", "cluster time is 45 d ahead").await;
    assert!(headline.contains("quorate clock set-back"), "{headline}");
    prometheus.fires(&["QuorateTimeAhead", "QuorateClockOff"]).await;
    // Windows go on turning until the operator comes.
    hosts.sell(&SERVED, 4).await;
    let in_march = hosts.admitted - before;
    let twice = "twice in the running window of `plan`, `second`, `split`, `strict`";
    hosts.set_back(&["--dry-run"], &["solo 45 d behind", "would be set back 45 d", twice]).await;
    assert_eq!(hosts.run(&["status"]).await.0, Some(1));
    hosts.is_billed(&[(JANUARY, before), (MARCH, in_march)]).await;

    hosts.set_back(&[], &["is set back 45 d", "since 2041-01-20", "rows so far: 2"]).await;
    hosts.set_back(&[], &["cluster time stays"]).await;
    hosts.enter(1_000_500).await;
    hosts.sell(&ALL, 4).await;
    hosts.restart_member().await;
    hosts.sell(&SERVED, 4).await;
    hosts.sell(&ALL, 1).await;
    for row in hosts.is_billed(&[(JANUARY, hosts.admitted - in_march), (MARCH, in_march)]).await {
        assert_eq!(json!([row["wrong_clock"], row["lost"], row["final"]]), json!([true, ["solo"], false]));
    }
    hosts.is_well().await;
    prometheus.is_quiet(&["QuorateTimeAhead", "QuorateClockOff"]).await;
    let events = hosts.daemons[0].state().await.unwrap()["events"].to_string();
    assert!(events.contains("cluster time was set back") && events.contains("ticket 7"), "{events}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_host_that_boots_with_a_wrong_clock_is_set_back() {
    let mut hosts = Hosts::one("5m").await;
    for wrong_by in [DAYS_45, 0] {
        let member = &mut hosts.daemons[0];
        assert!(member.stop().await.success());
        // These two know the monotonic clock, which a reboot sets to zero.
        ["clock.json", "time"]
            .iter()
            .for_each(|file| std::fs::remove_file(member.data_dir().join(file)).unwrap());
        hosts.step_all(wrong_by);
        hosts.daemons[0].spawn();
        hosts.daemons[0].ready().await;
        hosts.enter(1_000_000).await;
        hosts.sell(&SERVED, 5).await;
    }
    degraded(&hosts.daemons[0], "clock", "cluster time is 45 d ahead").await;
    hosts.set_back(&[], &["is set back 45 d", "since 2041-01-20"]).await;
    hosts.enter(1_000_500).await;
    hosts.sell(&SERVED, 6).await;
    hosts.sell(&ALL, 3).await;
    let rows = hosts.rows().await.unwrap();
    assert!(rows.len() == 2 && rows.iter().all(|row| row["wrong_clock"] == true), "{rows:?}");
    assert!(rows.iter().filter_map(|row| row["used"].as_i64()).sum::<i64>() <= hosts.admitted, "{rows:?}");
    hosts.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn two_regions_are_set_back_only_if_both_agree() {
    let (right, names, peers) = (offset(TODAY), ["east", "west"], [free_address(), free_address()]);
    let regions =
        Vec::from_iter(names.iter().zip(peers).map(|(name, at)| ((*name).into(), format!("http://{at}"))));
    let (mut daemons, mut redis) = (Vec::new(), Vec::new());
    for (name, peer) in names.into_iter().zip(peers) {
        let store = Redis::start_with_clock(right).await;
        let alone = Settings { env: Plan::patient(), ..Settings::alone(&store.url(), POLICIES) };
        let (region, regions, more) = (name.into(), regions.clone(), "clock_hold: 2s\n".into());
        let mut daemon = Daemon::down(Settings { region, regions, peer, more, clock: Some(right), ..alone });
        daemon.spawn();
        daemons.push(daemon);
        redis.push(store);
    }
    for daemon in &mut daemons {
        daemon.ready().await;
    }
    let mut hosts = Hosts::open(daemons, redis, right).await;
    hosts.step_daemons(DAYS_45);
    hosts.enter(1_000_000).await;
    hosts.daemons[1].set_clock(right);
    degraded(&hosts.daemons[0], "clock", "the other half of the regions disagrees").await;
    let (code, text) = hosts.run(&["clock", "set-back", "--reason", "ticket 7"]).await;
    assert!(code == Some(2) && text.contains("correct the wrong clocks first"), "{text}");
    hosts.daemons[0].set_clock(right);
    hosts.set_back(&[], &["is set back 45 d"]).await;
    hosts.enter(1_000_500).await;
    hosts.sell(&ALL, 4).await;
    let rows = hosts.is_billed(&[(JANUARY, hosts.admitted)]).await;
    assert_eq!(rows[0]["lost"], json!(names));
    hosts.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_majority_is_set_back_while_a_region_is_down() {
    let right = offset(TODAY);
    let (clocks, env) = (Some([(right, right); 3]), Plan::patient());
    let plan = Plan { policies: POLICIES.into(), clocks, env, ..Plan::default() };
    let mut cluster = Cluster::start_with(plan, "clock_hold: 2s\n").await;
    let (daemons, redis) = (std::mem::take(&mut cluster.daemons), std::mem::take(&mut cluster.redis));
    let mut hosts = Hosts::open(daemons, redis, right).await;
    hosts.daemons[..2].iter().for_each(|daemon| daemon.set_clock(right + DAYS_45));
    hosts.enter(1_000_000).await;
    let before = hosts.admitted;
    hosts.sell(&SERVED, 3).await;
    let in_march = hosts.admitted - before;
    assert!(hosts.daemons[2].stop().await.success());
    hosts.step_daemons(0);
    degraded(&hosts.daemons[0], "clock", "quorate clock set-back").await;
    hosts.set_back(&[], &["is set back 45 d"]).await;
    hosts.daemons[2].spawn();
    hosts.daemons[2].ready().await;
    hosts.enter(1_000_500).await;
    hosts.sell(&ALL, 5).await;
    hosts.is_billed(&[(JANUARY, hosts.admitted - in_march), (MARCH, in_march)]).await;
    hosts.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_standalone_daemon_ignores_a_short_step_and_follows_a_long_one_both_ways() {
    const DAY: i64 = 86_400;
    let (redis, root) = (Redis::start_with_clock(0).await, tempfile::tempdir().unwrap());
    mount(
        root.path(),
        "domain: d\ndescriptors: [{ key: k, rate_limit: { unit: day, requests_per_unit: 9000 } }]",
    );
    let folder = ("RUNTIME_ROOT", root.path().to_str().unwrap());
    let patient = Pod::start(&redis, &[folder]).await;
    let hasty = Pod::start(&redis, &[folder, ("QUORATE_CLOCK_HOLD", "2s")]).await;
    for wrong_by in [HOURS_2, 0] {
        redis.set_clock(wrong_by);
        for (pod, ahead) in [(&hasty, wrong_by), (&patient, 0)] {
            eventually(&format!("its day is {ahead} s ahead"), DEADLINE, || async {
                let answer = pod.ask("d", "k=v").await;
                hold(answer.status == 200, || answer.text.clone())?;
                let reset = answer.json()["statuses"][0]["durationUntilReset"].as_str().map(str::to_owned);
                let reset: i64 = reset.unwrap().trim_end_matches('s').parse().unwrap();
                let off = ((unix_ms() / 1_000).cast_signed() + ahead + reset).rem_euclid(DAY);
                hold(off.min(DAY - off) < 30, || format!("{off} s"))
            })
            .await;
        }
    }
}
