//! A log that answers too late is treated like a silent one, and an orderly change of leader is not.

use super::observe::{SOON, command, degraded, repeating};
use super::prometheus::Prometheus;
use crate::replicas::fixture::replica_of;
use crate::support::client::Answer;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::Daemon;
use crate::support::{eventually, hold};
use quorate_wan::{Direction, Link};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

/// A new tenant needs a lease. Under `hasty` it passes only while its region decides alone.
const POLICIES: &str = "
x-all: &all { match: [{ key: k }], mode: approximate, max_overshoot: 1%, reserve: 0%, on_partition: local }
policies:
  - { <<: *all, name: rate, domain: rate, limit: { rate: 1/d, burst: 100 } }
  - { <<: *all, name: logins, domain: logins, limit: { quota: 100, per: 15m, algorithm: sliding_log } }
  - { <<: *all, name: hasty, domain: hasty, limit: { rate: 1/d, burst: 100 }, wait: 0s }
  - { <<: *all, name: calm, domain: calm, limit: { rate: 1/d, burst: 100 }, wait: 5s }
  - { name: patient, domain: patient, match: [{ key: k }], limit: { rate: 1/d, burst: 100 }, mode: strict, wait: 5s }
";
const HANDED_OVER: &str = "the leader stayed slow, and has handed over";
const TOO_LATE: &str = "answers this region's lease requests too late";

/// With this `rtt_max`, a proposal is late after 1.2 s.
const KEEN: &str = "400ms";
/// Between a caller's requests. A region decides alone for far longer.
const GAP: Duration = Duration::from_millis(300);

/// Returns the regions' indexes, the leader's first.
async fn cluster(rtt: Duration, rtt_max: &str) -> (Cluster, [usize; 3]) {
    let env = [("QUORATE_STORE__REDIS__TIMEOUT", "5s"), ("QUORATE_CLUSTER__RTT_MAX", rtt_max)];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let cluster = Cluster::start(Plan { policies: POLICIES.into(), rtt, env, ..Plan::default() }).await;
    let leader = cluster.agreed_leader(SOON, &[0, 1, 2]).await;
    (cluster, [0, 1, 2].map(|n| (leader + n) % 3))
}

fn delay(link: &Link, delay: Duration) {
    for direction in [Direction::ToTarget, Direction::FromTarget] {
        link.set_delay_one_way(direction, delay);
    }
}

/// Heartbeats and pings still arrive in time, but a follower's proposal takes over 1.2 s.
fn slow_down(link: &Link) {
    delay(link, Duration::from_millis(310));
}

async fn new_tenant(daemon: &Daemon, domain: &str) -> Answer {
    daemon.api().check(domain, &[("k", &rand::random::<u64>().to_string())], 50).await
}

async fn admits_new_tenants(daemon: &Daemon, domain: &str) {
    for _ in 0..3 {
        let answer = new_tenant(daemon, domain).await;
        assert_eq!(answer.status, 200, "{domain}: {}", answer.text);
    }
}

/// Waits until a request has waited for its lease, and got it.
async fn gets_leases(daemon: &Daemon) {
    eventually("a lease arrives", SOON, || async {
        sleep(GAP).await;
        let answer = new_tenant(daemon, "patient").await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

/// Waits until the region decides alone, or no longer does.
async fn is_alone(daemon: &Daemon, expected: bool) {
    eventually(&format!("deciding alone is {expected}"), SOON, || async {
        sleep(GAP).await;
        let answer = new_tenant(daemon, "hasty").await;
        hold((answer.status == 200) == expected, || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn where_all_links_are_slow_local_serves_and_the_leader_stays() {
    let (cluster, [leader, first, second]) = cluster(Duration::ZERO, KEEN).await;
    let (member, links) =
        (&cluster.daemons[first], || cluster.links_of(leader).chain(cluster.links_of(second)));
    let (replica, prometheus) = (replica_of(member).await, Prometheus::start(&cluster.daemons).await);
    links().for_each(slow_down);
    // With overlapping proposals, answers keep coming.
    let load = async || {
        new_tenant(member, "hasty").await;
        sleep(GAP).await;
    };
    let is_reported = async {
        degraded(member, "slow", TOO_LATE).await;
        prometheus.fires(&["QuorateLeasesLate"]).await;
    };
    repeating(load, is_reported).await;
    // Long enough for both followers to compare the voters.
    for _ in 0..3 {
        for daemon in [member, &replica] {
            admits_new_tenants(daemon, "rate").await;
            admits_new_tenants(daemon, "logins").await;
        }
        sleep(Duration::from_secs(3)).await;
    }
    // A region that stayed cut off would stop waiting for the leases of other policies.
    eventually("it is slow, but not cut off", SOON, || async {
        let orders = member.admin().get("/v1/fail-open").await?;
        let ready = member.admin().get("/readyz").await?.text;
        hold(orders.json()["cut_off"] == false && ready.contains(TOO_LATE), || orders.text + &ready)
    })
    .await;
    assert!(cluster.daemons.iter().all(|daemon| !daemon.log().contains(HANDED_OVER)));

    links().for_each(|link| delay(link, Duration::ZERO));
    for daemon in [member, &replica] {
        is_alone(daemon, false).await;
    }
    prometheus.is_quiet(&["QuorateLeasesLate"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_leader_that_stays_slow_hands_over_once() {
    let (cluster, [leader, first, second]) = cluster(Duration::ZERO, KEEN).await;
    cluster.links_of(leader).for_each(slow_down);
    let handovers =
        || cluster.daemons.iter().map(|daemon| daemon.log().matches(HANDED_OVER).count()).sum::<usize>();
    eventually("the leader hands over", SOON, || async { hold(handovers() > 0, || "it leads".into()) }).await;
    let next = cluster.agreed_leader(SOON, &[first, second]).await;
    let reason = format!("the leader, `{}`, {TOO_LATE}", REGIONS[leader]);
    assert!([first, second].iter().any(|region| cluster.daemons[*region].log().contains(&reason)));
    for region in [first, second] {
        is_alone(&cluster.daemons[region], false).await;
        gets_leases(&cluster.daemons[region]).await;
    }
    // Longer than a region takes to name a successor.
    sleep(Duration::from_secs(12)).await;
    assert_eq!(cluster.agreed_leader(SOON, &[0, 1, 2]).await, next);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_leader_that_has_missed_heartbeats_refuses_only_a_successor_that_stays_silent() {
    let (cluster, [leader, next, _]) = cluster(Duration::ZERO, KEEN).await;
    let links = || cluster.links_between(leader, next);
    let transfer =
        async || command(&cluster.daemons[leader], &["region", "transfer-leader", REGIONS[next]]).await.1;
    let refusal = format!("`{}` cannot be reached", REGIONS[next]);
    links().for_each(Link::partition);
    // Longer than the leader's lease.
    sleep(Duration::from_secs(3)).await;
    let told = transfer().await;
    assert!(told.contains(&refusal), "{told}");
    let heal = async {
        sleep(Duration::from_secs(1)).await;
        links().for_each(Link::heal);
    };
    let (told, ()) = tokio::join!(transfer(), heal);
    assert!(!told.contains(&refusal), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_orderly_change_of_leader_opens_nothing_even_with_a_link_down() {
    let (cluster, [mut leader, mut next, third]) = cluster(Duration::from_millis(300), "1s").await;
    let is_of_third = |link: &&Link| cluster.links_of(third).any(|other| std::ptr::eq(other, *link));
    cluster.links_of(leader).filter(is_of_third).for_each(Link::partition);
    let connected = [&cluster.daemons[leader], &cluster.daemons[next]];
    // A machine that stalls is a fault too, so one clean handover must do.
    for _ in 0..6 {
        for daemon in connected {
            is_alone(daemon, false).await;
        }
        // By then the leader's last contact as a follower is too old to count.
        sleep(Duration::from_secs(6)).await;
        let passed = Cell::new(0);
        let ask = async || {
            for daemon in connected {
                passed.set(passed.get() + u32::from(new_tenant(daemon, "hasty").await.status == 200));
            }
            sleep(GAP).await;
        };
        repeating(ask, async {
            let (code, told) =
                command(&cluster.daemons[leader], &["region", "transfer-leader", REGIONS[next]]).await;
            assert_eq!(code, Some(0), "{told}");
            sleep(Duration::from_secs(3)).await;
        })
        .await;
        if passed.get() == 0 {
            return;
        }
        (leader, next) = (next, leader);
    }
    panic!("each change of leader has let a region decide alone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lease_request_that_a_reset_has_lost_denies_nobody() {
    let (cluster, [_, follower, _]) = cluster(Duration::ZERO, KEEN).await;
    let daemon = &cluster.daemons[follower];
    gets_leases(daemon).await;
    is_alone(daemon, false).await;
    cluster.cut_off(follower);
    let reset = async {
        sleep(Duration::from_millis(300)).await;
        cluster.links_of(follower).for_each(Link::reset);
        cluster.heal(follower);
    };
    let (answer, ()) = tokio::join!(new_tenant(daemon, "calm"), reset);
    assert_eq!(answer.status, 200, "{}", answer.text);
}
