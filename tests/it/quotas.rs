//! Fixed-window quotas over three regions. No window exceeds its quota through partitions, wiped stores,
//! restarts and wrong clocks, and nearly all of the quota is usable.

use crate::members;
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::load::{Event, History, LoadSpec, Steady, flood, unix_ms};
use crate::support::patience::with_lease;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::{Code, rate_limit::Unit};
use jiff::Timestamp;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Round trip between regions: across a continent.
const RTT: Duration = Duration::from_millis(80);

fn policies(limit: &str, rest: &str) -> String {
    format!(
        "policies:\n  - {{ name: p, domain: api, match: [ {{ key: tenant }} ], limit: {limit}, {rest} }}\n"
    )
}

fn plan(limit: &str, rest: &str) -> Plan {
    Plan { policies: policies(limit, rest), rtt: RTT, ..Plan::default() }
}

fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

/// Waits until `ms` milliseconds into the next window of `seconds` seconds that is at least a second away. A
/// daemon treats a window that begins within half a second of its own start as already spent.
async fn into_next_window(seconds: u64, ms: u64) {
    let length = seconds * 1_000;
    sleep_until_ms((unix_ms() + 1_000) / length * length + length + ms).await;
}

async fn sleep_until_ms(at: u64) {
    tokio::time::sleep(Duration::from_millis(at.saturating_sub(unix_ms()))).await;
}

/// Admissions per window of `seconds` seconds, by window number. Each response gives its window's end.
fn by_window(events: &[Event], seconds: u64) -> BTreeMap<u64, Vec<Event>> {
    let length = seconds * 1_000;
    let mut windows: BTreeMap<u64, Vec<Event>> = BTreeMap::new();
    for event in events.iter().filter(|e| e.status == 200) {
        let end = (event.reset_at_ms + length / 2) / length;
        let off = event.reset_at_ms.abs_diff(end * length);
        assert!(
            off < 5_000.min(length / 2),
            "an answer's window ends {off} ms off any window's end: {event:?}"
        );
        windows.entry(end - 1).or_default().push(*event);
    }
    windows
}

/// Sends requests round-robin until `want` are admitted, then `more` requests. Returns the number admitted.
async fn admitted_of(cluster: &Cluster, history: &History, want: usize, more: usize) -> usize {
    let ask = LoadSpec::new("all", "api", &[("tenant", "7")]);
    let apis = cluster.apis();
    let before = history.admitted("all").len();
    eventually("what is left of the quota is admitted", seconds(100), || async {
        flood(&ask, &apis, 3, 0, Duration::ZERO, history).await;
        let now = history.admitted("all").len() - before;
        hold(now >= want, || format!("{now} of {want}\n{}", history.denials("all")))
    })
    .await;
    flood(&ask, &apis, more, 0, Duration::ZERO, history).await;
    history.admitted("all").len() - before
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_quota_is_spent_but_never_exceeded_with_a_partition_across_windows() {
    const WINDOW: u64 = 30;
    const QUOTA: usize = 1_000;
    let cluster = Cluster::start(plan("{ quota: 1000, per: 30s }", "mode: strict")).await;
    let apis = cluster.apis();
    let history = History::default();
    let leader = cluster.agreed_leader(seconds(5), &[0, 1, 2]).await;
    let alone = (leader + 1) % 3;

    into_next_window(WINDOW, 0).await;
    let first = unix_ms() / 1_000 / WINDOW;
    let load =
        Steady::start(&LoadSpec::new("all", "api", &[("tenant", "7")]), &apis, &[13, 13, 13], &history);
    // The last third of a window, and some of the next.
    sleep_until_ms((first * WINDOW + 20) * 1_000).await;
    cluster.cut_off(alone);
    (0..3).for_each(|region| load.set(region, 30));
    sleep_until_ms(((first + 1) * WINDOW + 4) * 1_000).await;
    cluster.heal(alone);
    sleep_until_ms((first + 4) * WINDOW * 1_000 + 2_000).await;
    drop(load);

    let windows = by_window(&history.events(), WINDOW);
    let shown = |(window, events): (&u64, &Vec<Event>)| {
        let by_region: Vec<usize> = (0..3).map(|r| events.iter().filter(|e| e.region == r).count()).collect();
        format!("window {}: {} admitted, by region {by_region:?}", window - first, events.len())
    };
    let all: String = windows.iter().map(|w| shown(w) + "\n").collect();
    println!("{all}");
    for events in windows.values() {
        assert!(events.len() <= QUOTA, "more than the quota:\n{all}");
    }
    for window in first..first + 4 {
        let used = windows.get(&window).map_or(0, Vec::len);
        assert!(
            used * 100 >= QUOTA * 95,
            "window {}: only {used} used:\n{all}\n{}",
            window - first,
            history.by_second("all")
        );
    }
    let next = windows[&(first + 1)].iter().filter(|e| e.region == alone).count();
    assert!(next >= 16, "it turned the window by itself, and had its reserve of the next:\n{all}");
}

/// Makes 50 calls, then raises, lowers and raises the quota in one window.
async fn only_the_difference_passes(rest: &str, changes: &[(usize, usize)]) {
    let cluster = Cluster::start(plan("{ quota: 10, per: year }", rest)).await;
    let history = History::default();
    let all = admitted_of(&cluster, &history, 10, 40).await;
    assert_eq!(all, 10);
    for (quota, more) in changes {
        set_quota(&cluster, *quota, rest).await;
        let all = admitted_of(&cluster, &history, *more, 30).await;
        assert_eq!(all, *more, "after a change to {quota}:\n{}", history.denials("all"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn raising_a_quota_adds_only_the_difference() {
    only_the_difference_passes("mode: strict, wait: 1s", &[(20, 10), (5, 0), (21, 1)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn raising_a_split_quota_adds_only_the_difference() {
    only_the_difference_passes("mode: split", &[(20, 10), (5, 0), (21, 1)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn raising_an_approximate_quota_adds_only_the_difference() {
    // A 5% overshoot rounds down to no token of 10, and is one token of 20.
    let rest = "mode: approximate, max_overshoot: 5%";
    let cluster = Cluster::start(plan("{ quota: 10, per: year }", rest)).await;
    let history = History::default();
    assert_eq!(admitted_of(&cluster, &history, 10, 40).await, 10);
    set_quota(&cluster, 20, rest).await;
    // The regions are called at once, so one of them may spend that token before it hears of the others.
    let more = admitted_of(&cluster, &history, 10, 30).await;
    assert!((10..=11).contains(&more), "{more}:\n{}", history.denials("all"));
}

/// `policies apply`, and waits until every region has read it.
async fn set_quota(cluster: &Cluster, quota: usize, rest: &str) {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("policies.yaml");
    std::fs::write(&file, policies(&format!("{{ quota: {quota}, per: year }}"), rest)).expect("a file");
    let admin = cluster.daemons[0].admin().url();
    let output = quorate(&["policies", "apply", file.to_str().expect("a path"), "--admin", &admin]).await;
    assert!(output.status.success(), "{output:?}");
    let version = cluster.daemons[0].state().await.expect("its state")["policies_version"].clone();
    for daemon in &cluster.daemons {
        eventually("every region reads the change", seconds(20), || async {
            let state = daemon.state().await?;
            hold(state["policies_version"] == version, || state["policies_version"].to_string())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_reserve_is_not_spent_again_after_a_reduction_a_data_loss_and_a_raise() {
    const MODE: &str = "mode: strict, reserve: 30%";
    let cluster = Cluster::start(plan("{ quota: 100, per: year }", MODE)).await;
    let history = History::default();
    assert_eq!(admitted_of(&cluster, &history, 100, 10).await, 100);
    set_quota(&cluster, 10, MODE).await;
    cluster.redis[0].cli(&["FLUSHALL"]).await;
    // A report makes the new data hold the bucket at the lowered size.
    eventually("the region takes a report", seconds(60), || async {
        let report = json!({ "domain": "api", "attributes": { "tenant": "7" }, "cost": 1 });
        let answer = cluster.apis()[0].post("/v1/report", &report).await?;
        hold(answer.json()["limits"][0]["reason"] == "over_limit", || answer.text.clone())
    })
    .await;
    set_quota(&cluster, 100, MODE).await;
    eventually("the raise settles", seconds(100), || async {
        let state = cluster.daemons[0].state().await?;
        hold(state["policies_settled"] == true, || state.to_string())
    })
    .await;
    // Each region learns of the settling a moment later.
    tokio::time::sleep(seconds(3)).await;
    assert_eq!(admitted_of(&cluster, &history, 0, 30).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn spent_quota_survives_the_loss_of_all_memory() {
    let mut cluster = Cluster::start(plan("{ quota: 300, per: day }", "mode: strict, reserve: 10%")).await;
    let history = History::default();
    let ask = LoadSpec::new("all", "api", &[("tenant", "7")]);
    flood(&ask, &cluster.apis(), 150, 0, Duration::ZERO, &history).await;
    let before = history.admitted("all").len();
    assert!(before >= 30, "{:?}", history.statuses("all"));
    // One region's store, then everything: all daemons and all stores at once.
    cluster.redis[0].cli(&["FLUSHALL"]).await;
    flood(&ask, &cluster.apis(), 60, 0, Duration::ZERO, &history).await;
    for i in 0..3 {
        cluster.daemons[i].kill();
        cluster.redis[i].kill();
    }
    for i in 0..3 {
        cluster.redis[i].up().await;
        cluster.daemons[i].spawn();
    }
    for daemon in &mut cluster.daemons {
        daemon.ready().await;
    }
    let load = Steady::start(&ask, &cluster.apis(), &[40, 40, 40], &history);
    let most = || history.admitted("all").len();
    eventually("the rest of the quota is used up", seconds(60), || async {
        let bucket = cluster.daemons[0].admin().get("/v1/buckets/p?tenant=7").await?.json();
        let then = most();
        tokio::time::sleep(seconds(3)).await;
        hold(bucket["pool_level"] == 0 && most() == then, || format!("{then}, then {}: {bucket}", most()))
    })
    .await;
    drop(load);
    let all = most();
    println!("{all} of 300 admitted, {before} before the first loss");
    assert!(all <= 300, "{all} of 300: {:?}", history.statuses("all"));
    // Unused allotments and the reserves are lost with the stores.
    assert!(all >= 200, "{all} of 300\n{}", history.by_second("all"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_wrong_clock_starts_no_new_window() {
    const WINDOW: u64 = 600;
    let mut set = plan("{ quota: 60, per: 10m }", "mode: strict, reserve: 50%");
    // A daemon that starts with its clock ahead would take this window for ended, and forgo its reserve.
    set.clocks = Some([(0, 0), (-7_200, -7_200), (0, 7_200)]);
    // Without a hold, only the majority keeps a step from the windows.
    let cluster = Cluster::start_with(set, "clock_hold: 0s\n").await;
    let history = History::default();
    let ask = LoadSpec::new("all", "api", &[("tenant", "7")]);
    let length = WINDOW * 1_000;
    if length - unix_ms() % length < 60_000 {
        into_next_window(WINDOW, 0).await;
    }
    let load = Steady::start(&ask, &cluster.apis(), &[20, 20, 20], &history);
    let leader = cluster.agreed_leader(seconds(5), &[0, 1, 2]).await;
    let used_up = || async {
        let admitted = history.admitted("all").len();
        hold(admitted >= 57, || format!("{admitted} of 60: {:?}", history.statuses("all")))
    };
    eventually("the quota is used up", seconds(30), used_up).await;
    // A majority of the clocks must stay right.
    cluster.daemons[1].set_clock(0);
    // The leader's clock is a day ahead and Redis' steps back. An early window would admit an extra quota.
    cluster.daemons[leader].set_clock(86_400);
    tokio::time::sleep(seconds(8)).await;
    cluster.daemons[leader].set_clock(-86_400);
    let lost_at = std::time::Instant::now();
    cluster.redis[leader].set_clock(86_400);
    tokio::time::sleep(seconds(8)).await;
    drop(load);
    let windows = by_window(&history.events(), WINDOW);
    assert!(
        windows.len() == 1 && windows.values().all(|events| events.len() <= 60),
        "{:?}",
        history.statuses("all")
    );
    // With the pool exhausted, every region denies until the window ends. Once the leader's Redis counts
    // as lost, nobody knows that its reserve was spent, and an operator may give it back at any time.
    let is_ours = |e: &Event| e.answered > lost_at && matches!(e.reason, "withheld" | "no_lease");
    let denied = Vec::from_iter(history.events().into_iter().filter(|e| e.status == 429 && !is_ours(e)));
    assert!(denied.len() >= 30, "{:?}", history.statuses("all"));
    for event in denied.iter().rev().take(30) {
        let off = (event.reset_at_ms % length).min(length - event.reset_at_ms % length);
        assert!(off < 5_000, "{off} ms off the end of the window: {event:?}");
    }
}

/// One region, its daemon and its Redis.
async fn region(policies: &str) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), policies)).await;
    (redis, daemon)
}

#[tokio::test]
#[ignore = "long"]
async fn keys_expire_with_their_window_and_the_next_starts_full() {
    let (redis, daemon) = region(&policies("{ quota: 2, per: 6s }", "mode: split")).await;
    let statuses = || async {
        let mut statuses = Vec::new();
        for _ in 0..3 {
            statuses.push(daemon.api().check("api", &[("tenant", "7")], 1).await.status);
        }
        statuses
    };
    into_next_window(6, 700).await;
    assert_eq!(statuses().await, [200, 200, 429]);
    let buckets = || async {
        let keys = redis.keys().await;
        let others = [":meta", ":installation", "note", "numbers", "term"];
        keys.into_iter().filter(|key| !others.iter().any(|end| key.ends_with(end))).collect::<Vec<_>>()
    };
    let old = buckets().await;
    assert_eq!(old.len(), 1, "{old:?}");
    let ttl: i64 = redis.cli(&["PTTL", &old[0]]).await.parse().expect("a number");
    assert!((1..=6_000 + 12_000).contains(&ttl), "it goes soon after the window: {ttl} ms");
    into_next_window(6, 700).await;
    assert_eq!(statuses().await, [200, 200, 429], "the next window has its own");
    eventually("the old key is gone", seconds(20), || async {
        let now = buckets().await;
        hold(!now.contains(&old[0]), || format!("{now:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn light_demand_passes_at_every_turn_of_a_quota_per_second() {
    let (_redis, daemon) = region(&policies("{ quota: 50, per: second }", "mode: strict")).await;
    into_next_window(1, 0).await;
    for _ in 0..50 {
        let answer = daemon.api().check("api", &[("tenant", "7")], 1).await;
        assert_eq!(answer.status, 200, "{}", answer.text);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_new_leader_or_a_partition_costs_a_split_quota_nothing() {
    let cluster = Cluster::start(plan("{ quota: 30, per: 20s }", "mode: split")).await;
    let next = (cluster.agreed_leader(seconds(30), &[0, 1, 2]).await + 1) % 3;
    let all_have_their_share = async |tenant| {
        for api in cluster.apis() {
            let answer = api.check("api", &[("tenant", tenant)], 10).await;
            assert_eq!(answer.status, 200, "{tenant}: {}", answer.text);
        }
    };
    into_next_window(20, 200).await;
    members::region(&cluster.daemons[0].admin(), &["transfer-leader", REGIONS[next]]).await;
    all_have_their_share("after the transfer").await;
    cluster.cut_off(next);
    tokio::time::sleep(seconds(6)).await;
    all_have_their_share("in the partition").await;
    cluster.heal(next);
    cluster.agreed_leader(seconds(30), &[0, 1, 2]).await;
    all_have_their_share("after the partition").await;
}

#[tokio::test]
async fn answers_say_when_the_window_ends() {
    const DAY: i64 = 86_400;
    // The daemon starts ten days before the end of a February with 29.
    let end = "2040-03-01T00:00Z".parse::<Timestamp>().expect("a time").as_second();
    let offset = end - 10 * DAY - Timestamp::now().as_second();
    let is_the_rest = |seconds: i64| {
        let left = end - offset - Timestamp::now().as_second();
        (left - 3..=10 * DAY + 3).contains(&seconds)
    };
    let number = |header: &str| header.parse().expect("a number");
    let redis = Redis::start().await;
    let settings = Settings::alone(&redis.url(), &policies("{ quota: 3, per: month }", "mode: strict"));
    let daemon = Daemon::start(Settings { clock: Some(offset), ..settings }).await;
    let api = daemon.api();
    let check = |cost| {
        let api = &api;
        with_lease(move || api.check("api", &[("tenant", "7")], cost))
    };
    let first = check(1).await;
    assert_eq!((first.status, first.remaining()), (200, 2), "{first:?}");
    assert!(is_the_rest(number(first.must_have("x-ratelimit-reset"))), "{first:?}");
    assert_eq!(first.must_have("ratelimit-policy"), format!("\"p\";q=3;w={}", 29 * DAY));
    assert_eq!(
        api.check("api", &[("tenant", "7")], 4).await.header("retry-after"),
        None,
        "more than the quota"
    );
    // A lease request that got nothing is not repeated at once.
    eventually("what is left can be had", HANG, || async {
        let answer = api.check("api", &[("tenant", "7")], 2).await;
        hold(answer.status == 200, || format!("{answer:?}"))
    })
    .await;
    let denied = check(1).await;
    assert_eq!((denied.status, denied.reason().as_str()), (429, "over_limit"));
    assert!(is_the_rest(number(denied.must_have("retry-after"))), "{denied:?}");

    let mut grpc = Grpc::connect(&daemon.grpc_url()).await;
    let answer = grpc.ask(rls_request("api", vec![descriptor(&[("tenant", "7")])])).await.expect("an answer");
    assert_eq!(answer.overall_code(), Code::OverLimit);
    let limit = answer.statuses[0].current_limit.as_ref().expect("a limit");
    assert_eq!((limit.requests_per_unit, limit.unit), (3, Unit::Month.into()));
    let until = answer.statuses[0].duration_until_reset.as_ref().expect("a time");
    assert!(is_the_rest(until.seconds), "{until:?}");
    let bucket = daemon.admin().get("/v1/buckets/p?tenant=7").await.expect("an answer").json();
    assert_eq!(bucket["regions"][0]["level"], 0, "{bucket}");
    assert_eq!(bucket["window"]["ends_ms"], end * 1_000, "{bucket}");
}

#[tokio::test]
#[ignore = "long"]
async fn a_quota_of_zero_denies_all_without_a_retry_time() {
    for mode in ["strict", "split"] {
        let (_redis, daemon) = region(&policies("{ quota: 0, per: day }", &format!("mode: {mode}"))).await;
        for _ in 0..3 {
            let answer = daemon.api().check("api", &[("tenant", "7")], 1).await;
            assert_eq!((answer.status, answer.remaining()), (429, 0), "{mode}");
            assert_eq!(
                answer.header("retry-after"),
                None,
                "{mode}: there is no window in which it would fit"
            );
            assert_eq!(answer.must_have("x-ratelimit-limit"), "0");
            assert_eq!(answer.must_have("ratelimit"), "\"p\";r=0;a=0");
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_large_quota_is_exact_and_a_larger_one_refused() {
    let (_redis, daemon) = region(&policies("{ quota: 1000000000000000, per: year }", "mode: strict")).await;
    for (cost, remaining) in
        [(0, 1_000_000_000_000_000), (1, 999_999_999_999_999), (1 << 40, 998_900_488_372_223)]
    {
        let spent = daemon.api().check("api", &[("tenant", "7")], cost).await;
        assert_eq!((spent.status, spent.remaining()), (200, remaining));
    }
    let larger = policies("{ quota: 1000000000000001, per: year }", "mode: strict");
    let refused = daemon.admin().put_yaml("/v1/policies", &larger).await.expect("an answer");
    assert!(refused.status == 422 || refused.status == 400, "{refused:?}");
    assert!(refused.text.contains("1000000000000000"), "{refused:?}");
}
