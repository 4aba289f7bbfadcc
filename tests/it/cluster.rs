//! Three regions, each with a daemon and a Redis. The bound holds in every window and the limit stays usable
//! through partitions, leader crashes and wiped stores.
//!
//! The chaos scenarios check the same faults against general invariants. These tests assert exact shares,
//! reasons and remaining tokens.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::load::{History, LoadSpec, Steady, flood};
use crate::support::meter::Bound;
use crate::support::{HANG, eventually, hold};
use std::time::{Duration, Instant};

/// Round trip between regions: across a continent.
const RTT: Duration = Duration::from_millis(80);
/// How long a region keeps its leases without a majority: the default `liveness`.
const LEASE: Duration = Duration::from_secs(12);
/// A region that is back has its share within this.
const RECOVERED_WITHIN: Duration = Duration::from_secs(20);
/// The deadline for electing a new leader.
const NEW_LEADER_WITHIN: Duration = Duration::from_secs(5);

/// One policy of domain `api` for each tenant.
fn one_policy(limit: &str, rest: &str) -> Plan {
    let policies = format!(
        "policies:\n  - {{ name: p, domain: api, match: [ {{ key: tenant }} ], limit: {limit}, mode: strict{rest} }}\n"
    );
    Plan { policies, rtt: RTT, ..Plan::default() }
}

fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

fn ago(time: Duration) -> Instant {
    Instant::now().checked_sub(time).expect("the machine runs longer than that")
}

/// Waits until one region, or all together, admit at least this rate for two seconds. The measurement and the
/// deadline start at the call.
async fn admits(history: &History, name: &str, region: Option<usize>, per_second: usize, deadline: Duration) {
    let what = format!("{name}: {per_second}/s in {}", region.map_or("all regions", |r| REGIONS[r]));
    let called = Instant::now();
    eventually(&what, deadline, || async {
        let (from, now) = (ago(seconds(2)).max(called), Instant::now());
        let admitted = history.count(name, region, 200, from, now);
        hold(admitted >= 2 * per_second, || {
            format!("{admitted} in two seconds; by second:\n{}", history.by_second(name))
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_spike_gets_what_the_limit_allows_and_no_more() {
    let cluster = Cluster::start(one_policy("{ rate: 10/s, burst: 100 }", "")).await;
    let apis = cluster.apis();
    spike_gets_the_limit("everywhere", &apis).await;
    spike_gets_the_limit("one region", &apis[1..2]).await;
}

/// Floods a new tenant of 10/s with a burst of 100. It must get nearly all of that, and no more.
pub async fn spike_gets_the_limit(tenant: &'static str, regions: &[Api]) {
    /// A tenth of what the limit allows during the flood.
    const MISSING_MAX: usize = 18;
    let (ask, history) = (LoadSpec::new(tenant, "api", &[("tenant", tenant)]), History::default());
    flood(&ask, regions, 300, 24, seconds(8), &history).await;
    let early = history.admitted(tenant).len();
    assert!(early >= 100, "{tenant}: the burst is late; by second:\n{}", history.by_second(tenant));
    // A full bucket gains nothing while the callers connect.
    let first = history.events().iter().map(|event| event.answered).min().expect("an answer");
    // A stall of the machine only postpones tokens. Those that the cluster has lost stay missing.
    eventually("the callers get nearly all that the limit allows", seconds(30), || async {
        flood(&ask, regions, 24, 24, seconds(1), &history).await;
        let ideal = 100 + first.elapsed().as_millis() as usize / 100;
        let admitted = history.admitted(tenant).len();
        let why = || format!("{tenant}: {admitted} of {ideal}; by second:\n{}", history.by_second(tenant));
        hold(admitted + MISSING_MAX >= ideal, why)
    })
    .await;
    Bound::per_second(10, 100).must_hold(&history.admitted(tenant));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_request_that_cannot_wait_for_a_lease_is_not_reported_as_over_limit() {
    // Shorter than a round trip to the leader.
    let plan = one_policy("{ rate: 10/s, burst: 20 }", ", reserve: 0%, wait: 20ms");
    let cluster = Cluster::start(plan).await;
    let leader = cluster.agreed_leader(seconds(20), &[0, 1, 2]).await;
    let api = cluster.daemons[(leader + 1) % REGIONS.len()].api();
    let answer = api.check("api", &[("tenant", "7")], 1).await;
    assert_eq!((answer.status, answer.reason().as_str()), (429, "no_lease"), "{}", answer.text);
    let after: u64 = answer.must_have("retry-after").parse().expect("whole seconds");
    assert!(after <= 2, "{}", answer.text);
    // The lease requested for it has arrived by then.
    eventually("it is admitted", seconds(10), || async {
        let answer = api.check("api", &[("tenant", "7")], 1).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_region_has_spent_is_spent_everywhere() {
    let bound = Bound { amount: 6, per_seconds: 86_400, burst: 30 };
    let cluster = Cluster::start(one_policy("{ rate: 6/d, burst: 30 }", "")).await;
    let history = History::default();
    let ask = LoadSpec::new("spend", "api", &[("tenant", "7")]);
    eventually("one region gets all but the others' reserve", HANG, || async {
        flood(&ask, &cluster.apis()[..1], 40, 0, Duration::ZERO, &history).await;
        let spent = history.admitted("spend").len();
        hold(spent >= 27, || format!("{spent} of 30"))
    })
    .await;
    for api in &cluster.apis()[1..] {
        eventually("a region that has spent nothing itself knows", HANG, || async {
            let told = api.check("api", &[("tenant", "7")], 0).await.remaining();
            hold(told <= 3, || format!("it says that {told} are left"))
        })
        .await;
    }
    let elsewhere = LoadSpec::new("elsewhere", "api", &[("tenant", "7")]);
    flood(&elsewhere, &cluster.apis(), 60, 0, Duration::ZERO, &history).await;
    let mut all = history.admitted("spend");
    all.extend(history.admitted("elsewhere"));
    bound.must_hold(&all);
    assert!(history.admitted("elsewhere").len() <= 3, "{:?}", history.statuses("elsewhere"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_small_limit_is_one_limit_whichever_region_is_asked() {
    let cluster = Cluster::start(one_policy("{ rate: 4/m, burst: 4 }", ", reserve: 0%, wait: 2s")).await;
    let history = History::default();
    let (apis, ask) = (cluster.apis(), LoadSpec::new("small", "api", &[("tenant", "7")]));
    flood(&ask, &apis[..1], 3, 0, Duration::ZERO, &history).await;
    assert_eq!(
        history.admitted("small").len(),
        3,
        "one region gets what is there: {}",
        history.denials("small")
    );
    flood(&ask, &apis[1..2], 4, 0, Duration::ZERO, &history).await;
    assert!(
        history.admitted("small").len() >= 4,
        "what the first region does not need, the second gets: {}",
        history.denials("small")
    );
    flood(&ask, &apis[2..], 4, 0, Duration::ZERO, &history).await;
    Bound { amount: 4, per_seconds: 60, burst: 4 }.must_hold(&history.admitted("small"));
    // The refill, one token per 15 s, goes to whichever region has demand.
    let before = history.admitted("small").len();
    let refilled = || async {
        flood(&ask, &apis[1..2], 1, 0, Duration::ZERO, &history).await;
        hold(history.admitted("small").len() > before, || history.denials("small"))
    };
    eventually("the second region gets the next token", seconds(20), refilled).await;
    Bound { amount: 4, per_seconds: 60, burst: 4 }.must_hold(&history.admitted("small"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn regions_far_below_the_limit_are_never_denied() {
    let cluster = Cluster::start(one_policy("{ rate: 100/s, burst: 100 }", ", wait: 1s")).await;
    let history = History::default();
    let ask = LoadSpec::new("tenth", "api", &[("tenant", "7")]);
    let load = Steady::start(&ask, &cluster.apis(), &[10, 10, 10], &history);
    tokio::time::sleep(seconds(15)).await;
    drop(load);
    let sent = history.events().len();
    assert!(sent >= 400, "{sent} of 450 were sent");
    assert_eq!(history.admitted("tenth").len(), sent, "denied:\n{}", history.denials("tenth"));
    Bound::per_second(100, 100).must_hold(&history.admitted("tenth"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn demand_that_moves_finds_its_share_in_the_other_region() {
    let cluster = Cluster::start(one_policy("{ rate: 60/s, burst: 60 }", "")).await;
    let history = History::default();
    let ask = LoadSpec::new("all", "api", &[("tenant", "7")]);
    let load = Steady::start(&ask, &cluster.apis(), &[90, 0, 0], &history);
    admits(&history, "all", Some(0), 54, seconds(15)).await;
    load.set(0, 0);
    load.set(1, 90);
    let moved = Instant::now();
    // The measurement takes two seconds, and the pool needs a few more to adapt.
    admits(&history, "all", Some(1), 54, seconds(7)).await;
    println!("90% in the other region, over two seconds, {:?} after the demand moved", moved.elapsed());
    drop(load);
    Bound::per_second(60, 60).must_hold(&history.admitted("all"));
}

/// The three modes side by side, 60/s and burst 60 each, a tenth of it reserve: 2/s and 2 tokens for each
/// region.
const MODES: &str = "
policies:
  - { name: strict, domain: strict, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, on_partition: reserve, reserve: 10% }
  - { name: approximate, domain: approximate, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 },
      mode: approximate, on_partition: reserve, max_overshoot: 20%, reserve: 10% }
  - { name: split, domain: split, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: split }
";
/// Name, burst with the overshoot.
const MODE_BURSTS: [(&str, u32); 3] = [("strict", 60), ("approximate", 72), ("split", 60)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_partitioned_region_keeps_its_share_and_the_others_divide_the_rest() {
    let cluster = Cluster::start(Plan { policies: MODES.to_owned(), rtt: RTT, ..Plan::default() }).await;
    let apis = cluster.apis();
    let history = History::default();
    let load: Vec<Steady> = MODE_BURSTS
        .iter()
        .map(|(mode, _)| {
            Steady::start(&LoadSpec::new(mode, mode, &[("tenant", "7")]), &apis, &[30, 30, 30], &history)
        })
        .collect();
    for (mode, _) in MODE_BURSTS {
        admits(&history, mode, None, 50, seconds(15)).await;
    }

    // Partition a follower. Another test covers a partitioned leader.
    let leader = cluster.agreed_leader(seconds(5), &[0, 1, 2]).await;
    let (alone, others) = match leader {
        0 => (1, [0, 2]),
        1 => (2, [0, 1]),
        _ => (0, [1, 2]),
    };
    cluster.cut_off(alone);
    let cut = Instant::now();
    // The region may use its lease until it expires.
    tokio::time::sleep(LEASE + seconds(2)).await;
    let ended = Instant::now();
    tokio::time::sleep(seconds(8)).await;
    let healed = Instant::now();
    cluster.heal(alone);
    let time = (healed - ended).as_secs_f64();

    let of = |mode: &str, region: usize| history.admitted_in(mode, region, ended, healed) as f64;
    let others_of = |mode: &str| others.iter().map(|r| of(mode, *r)).sum::<f64>();
    println!(
        "cut off for {:?}; admitted a second over the last {time:.1} s (cut off, others):",
        healed - cut
    );
    for (mode, _) in MODE_BURSTS {
        println!("  {mode}: {:.1}, {:.1}", of(mode, alone) / time, others_of(mode) / time);
    }
    let seconds_of = |mode: &str| format!("{mode} by second:\n{}", history.by_second(mode));
    // Reserve: 2/s and 2 tokens. One more for what was in flight as the window opened.
    assert!(of("strict", alone) <= 2.0 * time + 2.0 + 1.0, "{}", seconds_of("strict"));
    assert!(of("strict", alone) >= 2.0 * time * 0.8, "its reserve is there: {}", seconds_of("strict"));
    // Approximate mode adds a third of the overshoot, 4 tokens.
    assert!(of("approximate", alone) <= 2.0 * time + 2.0 + 4.0 + 1.0, "{}", seconds_of("approximate"));
    assert!(of("approximate", alone) >= 2.0 * time * 0.8, "{}", seconds_of("approximate"));
    // Split mode is unaffected.
    assert!((of("split", alone) - 20.0 * time).abs() <= 20.0 * time * 0.15, "{}", seconds_of("split"));
    for mode in ["strict", "approximate"] {
        assert!(others_of(mode) >= 58.0 * time * 0.9, "the others have the rest: {}", seconds_of(mode));
    }
    assert!(others_of("split") >= 40.0 * time * 0.9, "{}", seconds_of("split"));

    // The others hold the pool when the partition heals. The region regains its third.
    for (mode, _) in MODE_BURSTS {
        let left = RECOVERED_WITHIN.saturating_sub(healed.elapsed()).max(seconds(1));
        admits(&history, mode, Some(alone), 16, left).await;
    }
    println!("its share was back {:?} after healing", healed.elapsed());
    drop(load);
    for (mode, burst) in MODE_BURSTS {
        Bound::per_second(60, burst).must_hold(&history.admitted(mode));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_leader_is_killed_and_the_others_go_on() {
    let mut cluster =
        Cluster::start(one_policy("{ rate: 60/s, burst: 60 }", ", on_partition: reserve")).await;
    let apis = cluster.apis();
    let history = History::default();
    let ask = LoadSpec::new("all", "api", &[("tenant", "7")]);
    let load = Steady::start(&ask, &apis, &[30, 30, 30], &history);
    admits(&history, "all", None, 50, seconds(15)).await;

    let leader = cluster.agreed_leader(seconds(5), &[0, 1, 2]).await;
    let others: Vec<usize> = (0..3).filter(|r| *r != leader).collect();
    let before = cluster.daemons[leader].state().await.expect("its state");
    // These tokens were spent in the leader's region. Its Redis survives, so they stay spent.
    let spent = LoadSpec::new("spent", "api", &[("tenant", "spent")]);
    flood(&spent, &apis[leader..=leader], 100, 0, Duration::ZERO, &history).await;

    cluster.daemons[leader].kill();
    let killed = Instant::now();
    let next = cluster.agreed_leader(NEW_LEADER_WITHIN, &others).await;
    let found = killed.elapsed();
    assert_ne!(next, leader);
    let meanwhile: usize =
        others.iter().map(|r| history.admitted_in("all", *r, killed, killed + found)).sum();
    println!(
        "{} leads {found:?} after {} was killed; {meanwhile} admitted meanwhile",
        REGIONS[next], REGIONS[leader]
    );
    assert!(
        meanwhile as f64 >= 40.0 * 0.8 * found.as_secs_f64() - 5.0,
        "they go on admitting from what they hold: {meanwhile} in {found:?}; by second:\n{}",
        history.by_second("all")
    );
    // When the dead region's lease has ended, the others have all but its reserve.
    admits(&history, "all", None, 52, LEASE + seconds(6)).await;

    cluster.daemons[leader].spawn();
    cluster.daemons[leader].ready().await;
    let after = cluster.daemons[leader].state().await.expect("its state");
    for what in ["/raft/applied", "/raft/term", "/policies_version"] {
        let number = |state: &serde_json::Value| state.pointer(what).and_then(serde_json::Value::as_u64);
        let (was, is) = (number(&before), number(&after));
        assert!(was.is_some() && is >= was, "it comes back with what it had: {what} was {was:?}, is {is:?}");
    }
    flood(&spent, &apis[leader..=leader], 20, 0, Duration::ZERO, &history).await;
    admits(&history, "all", Some(leader), 16, RECOVERED_WITHIN).await;
    drop(load);
    let bound = Bound::per_second(60, 60);
    bound.must_hold(&history.admitted("all"));
    bound.must_hold(&history.admitted("spent"));
}

/// This also holds for a leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_partitioned_region_reports_only_its_own_tokens() {
    let cluster = Cluster::start(one_policy("{ rate: 10/s, burst: 100 }", "")).await;
    for (region, api) in cluster.apis().iter().enumerate() {
        let left = async |what: &str, expected: std::ops::RangeInclusive<u64>| {
            eventually(what, seconds(20), || async {
                let left = api.check("api", &[("tenant", "7")], 0).await.remaining();
                hold(expected.contains(&left), || format!("{left} in {}", REGIONS[region]))
            })
            .await;
        };
        left("it counts on the pool", 90..=100).await;
        cluster.cut_off(region);
        left("it has its reserve", 0..=2).await;
        cluster.heal(region);
        left("it counts on the pool again", 90..=100).await;
    }
}
