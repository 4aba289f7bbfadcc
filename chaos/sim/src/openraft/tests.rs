//! Tests of the daemon's Raft under faults, and of its checker.

use super::checker::{LogChecker, RaftCounts};
use super::cluster::{OpenraftCluster, OpenraftConfig};
use crate::machine::{Clock, Clocks, Machine, TrueTime, sleep};
use crate::network::{Link, SimNetwork};
use crate::planting::with_bug;
use crate::rng::SimRng;
use quorate_bugs::Bug;
use quorate_pool::{Entry, Pool, Stamp};
use quorate_quota::amount::Micros;
use quorate_raft::LogLimits;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The largest base delay of a healthy link.
const DELAY: Micros = Micros::millis(40);
const LOG: LogLimits = LogLimits { snapshot_entries: 40, entries_kept: 10 };

/// A cluster of Raft nodes without limiters or stores.
struct Fixture {
    time: TrueTime,
    rng: SimRng,
    net: Arc<SimNetwork>,
    machines: Vec<Arc<Machine>>,
    cluster: Arc<OpenraftCluster>,
}

/// Runs a test in simulated time.
fn simulate<T, F: Future<Output = T>>(
    seed: u64,
    regions: usize,
    test: impl FnOnce(Arc<Fixture>) -> F,
) -> (T, Duration) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let done = runtime.block_on(async {
        let begun = Instant::now();
        let done = test(Arc::new(Fixture::new(seed, regions))).await;
        (done, begun.elapsed())
    });
    runtime.shutdown_background();
    done
}

impl Fixture {
    fn new(seed: u64, regions: usize) -> Self {
        let (time, rng) = (TrueTime::begin(), SimRng::new(seed));
        let clock = || Clock::random(&rng, 10_000);
        let net = SimNetwork::new(rng.clone(), regions, |_, _| rng.time(Micros::millis(5), DELAY));
        let net = Arc::new(net);
        let machines: Vec<_> =
            (0..regions).map(|_| Machine::new(time, Clocks { monotonic: clock(), wall: clock() })).collect();
        let config = OpenraftConfig {
            rtt_max: (DELAY + DELAY).percent(120),
            sync_max: Micros::millis(15),
            log: LOG,
            propose_every: Micros::millis(400),
        };
        let cluster = OpenraftCluster::new(
            (time, rng.clone()),
            Arc::clone(&net),
            machines.clone(),
            config,
            Vec::new(),
            Box::new(|_, _, _| ()),
        );
        Self { time, rng, net, machines, cluster: cluster.unwrap() }
    }

    async fn start_all(self: &Arc<Self>) {
        for region in 0..self.machines.len() {
            self.start(region);
        }
        self.eventually("a leader", |fixture| fixture.cluster.leader().is_some()).await;
    }

    fn start(self: &Arc<Self>, region: usize) {
        let fixture = Arc::clone(self);
        tokio::spawn(async move {
            fixture.cluster.start(region).await.unwrap();
        });
    }

    fn crash(&self, region: usize, power_lost: bool) {
        self.machines[region].crash();
        self.cluster.crash(region, power_lost);
    }

    /// Takes all links of a region down or up, in both directions.
    fn isolate(&self, region: usize, down: bool) {
        for other in (0..self.machines.len()).filter(|other| *other != region) {
            self.net.change(region, other, |link| link.down = down);
            self.net.change(other, region, |link| link.down = down);
        }
    }

    fn applied(&self, region: usize) -> u64 {
        let status = self.cluster.raft(region).map(|raft| raft.status());
        status.and_then(|status| status.applied).unwrap_or(0)
    }

    /// Panics unless `holds` becomes true within 30 seconds.
    async fn eventually(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let waited = async {
            while !holds(self) {
                sleep(Micros::millis(50)).await;
            }
        };
        if timeout(Duration::from_secs(30), waited).await.is_err() {
            panic!("no {what} at {:?}: {:#?}", self.time.now(), self.cluster.statuses());
        }
        self.assert_no_violation();
    }

    fn assert_no_violation(&self) {
        if let Some(violation) = self.cluster.violation() {
            panic!("at {:?}: {violation}", self.time.now());
        }
    }

    /// Waits until every node has applied more than is committed now.
    async fn converge(&self) {
        let last = self.cluster.counts().last;
        let all = |fixture: &Self| (0..fixture.machines.len()).all(|region| fixture.applied(region) > last);
        self.eventually("agreement", all).await;
    }
}

#[test]
fn a_cluster_is_founded_and_commits_despite_message_loss() {
    for seed in seeds() {
        let (proposals, _) = simulate(seed, 3, |fixture| async move {
            for (a, b) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
                fixture.net.change(a, b, |link| {
                    (link.lost_percent, link.duplicated_percent, link.late_percent) = (15, 10, 1)
                });
            }
            fixture.start_all().await;
            sleep(Micros::seconds(60)).await;
            fixture.converge().await;
            fixture.cluster.counts().proposals
        });
        assert!(proposals.done > 100, "seed {seed}: {proposals:?}");
        assert!(proposals.unknown > 0, "seed {seed}: loss must have cost some answers: {proposals:?}");
    }
}

#[test]
fn an_isolated_leader_commits_nothing_and_is_replaced() {
    let (proposals, _) = simulate(2, 3, |fixture| async move {
        fixture.start_all().await;
        sleep(Micros::seconds(5)).await;
        let old = fixture.cluster.leader().unwrap();
        let applied = fixture.applied(old);
        fixture.isolate(old, true);
        fixture.eventually("new leader", |fixture| fixture.cluster.leader().is_some_and(|l| l != old)).await;
        sleep(Micros::seconds(10)).await;
        let others = (0..3).filter(|region| *region != old).map(|region| fixture.applied(region)).max();
        assert!(others.unwrap() > fixture.applied(old), "the others go on without it");
        assert!(fixture.applied(old) < applied + 40, "alone it commits nothing");
        fixture.isolate(old, false);
        fixture.converge().await;
        fixture.cluster.counts().proposals
    });
    assert!(proposals.unknown > 0 && proposals.done > 100, "{proposals:?}");
}

#[test]
fn a_power_cut_everywhere_loses_nothing_that_was_acknowledged() {
    let (lost, _) = simulate(3, 3, |fixture| async move {
        fixture.start_all().await;
        for _ in 0..20 {
            sleep(Micros::seconds(3)).await;
            (0..3).for_each(|region| fixture.crash(region, true));
            sleep(Micros::millis(200)).await;
            fixture.start_all().await;
        }
        sleep(Micros::seconds(5)).await;
        fixture.converge().await;
        fixture.cluster.counts().lost
    });
    assert!(lost > 0, "no crash came between a write and its sync");
}

#[test]
fn a_node_that_was_away_gets_a_snapshot() {
    simulate(4, 3, |fixture| async move {
        fixture.start_all().await;
        let away = (0..3).find(|region| Some(*region) != fixture.cluster.leader()).unwrap();
        fixture.crash(away, true);
        let before = fixture.cluster.counts().last;
        fixture.eventually("a purged log", |fixture| fixture.cluster.counts().last > before + 200).await;
        let restored = fixture.cluster.counts().restored;
        fixture.start(away);
        fixture.converge().await;
        assert!(fixture.cluster.counts().restored > restored, "{:?}", fixture.cluster.counts());
    });
}

#[test]
fn a_node_that_returns_is_reachable_before_the_next_round_of_pings() {
    simulate(4, 3, |fixture| async move {
        fixture.start_all().await;
        let reaches_all = |fixture: &Fixture| {
            fixture.cluster.raft(0).is_some_and(|raft| raft.status().peers.iter().all(|peer| peer.reachable))
        };
        // It returns at different points of the round.
        for away in [5_000, 5_250, 5_500, 5_750] {
            fixture.crash(2, false);
            sleep(Micros::millis(away)).await;
            assert!(!reaches_all(&fixture));
            fixture.cluster.start(2).await.unwrap();
            // Each side connects and then calls.
            sleep(Micros::millis(400)).await;
            assert!(reaches_all(&fixture), "after {away} ms");
        }
    });
}

#[test]
fn a_node_that_lost_its_disk_refuses_to_start() {
    simulate(5, 3, |fixture| async move {
        fixture.start_all().await;
        fixture.crash(1, true);
        fixture.cluster.nodes[1].disk.wipe();
        std::fs::remove_dir_all(fixture.cluster.dirs.path().join("r1")).unwrap();
        let refused = fixture.cluster.start(1).await.unwrap_err();
        assert!(refused.to_string().contains("knows that this region had data"), "{refused}");
        sleep(Micros::seconds(5)).await;
    });
}

#[test]
fn a_fast_raft_clock_is_detected() {
    for bug in [Bug::NoDriftDiscount, Bug::LeaderWallClock] {
        let skew = |fixture: Arc<Fixture>| async move {
            fixture.start_all().await;
            let now = fixture.time.now();
            for machine in &fixture.machines {
                machine.clocks().monotonic.set_drift(now, 10_000);
            }
            sleep(Micros::seconds(5)).await;
            for machine in &fixture.machines {
                machine.clocks().wall.step(fixture.time.now(), Micros::seconds(3_600));
            }
            sleep(Micros::seconds(5)).await;
            fixture.cluster.violation()
        };
        let (violation, _) = with_bug(Some(bug), || simulate(6, 3, skew)).unwrap();
        assert!(
            violation.as_ref().is_some_and(|violation| violation.starts_with("R2")),
            "{bug}: {violation:?}"
        );
    }
}

#[test]
fn diverging_nodes_are_detected() {
    let violation = |act: fn(&LogChecker)| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _inside = runtime.enter();
        let checker = LogChecker {
            time: TrueTime::begin(),
            state: Mutex::default(),
            on_commit: Box::new(|_, _, _| ()),
        };
        checker.applied(1, 7, None, &Pool::default());
        checker.applied(2, 7, Some(&Entry::default()), &Pool::default());
        act(&checker);
        checker.state().violation.clone().unwrap_or_default()
    };
    assert_eq!(violation(|checker| checker.applied(2, 7, Some(&Entry::default()), &Pool::default())), "");
    assert_eq!(violation(|checker| checker.restored(2, &Pool::default())), "");
    assert!(
        violation(|checker| checker.applied(2, 8, Some(&Entry::default()), &Pool::default()))
            .contains("two entries")
    );
    assert!(violation(|checker| checker.applied(2, 7, None, &Pool::default())).contains("two entries"));
    assert!(
        violation(|checker| checker.applied(4, 7, None, &Pool::default())).contains("before the one before")
    );
    let differs = [
        violation(|checker| checker.applied(1, 7, None, &different_pool())),
        violation(|checker| checker.restored(2, &different_pool())),
    ];
    assert!(differs.iter().all(|violation| violation.contains("pool")), "{differs:?}");
}

fn different_pool() -> Pool {
    let mut pool = Pool::default();
    pool.apply(1, &Entry { stamp: Stamp { term: 1, raft_time: Micros(5) }, ops: Vec::new() });
    pool
}

/// Runs one seed with faults of every kind. Returns its counts and a fingerprint.
fn storm(seed: u64) -> (RaftCounts, i64) {
    let regions = [3, 3, 5, 2][usize::try_from(seed % 4).unwrap()];
    let (outcome, _) = simulate(seed, regions, |fixture| async move {
        fixture.start_all().await;
        let over = fixture.time.now() + Micros::seconds(40);
        while fixture.time.now() < over {
            sleep(fixture.rng.time(Micros::millis(50), Micros::seconds(3))).await;
            fixture.assert_no_violation();
            fixture.inject_one();
        }
        fixture.heal();
        fixture.eventually("a leader", |fixture| fixture.cluster.leader().is_some()).await;
        fixture.converge().await;
        // Outlast every timeout.
        sleep(Micros::seconds(50)).await;
        fixture.converge().await;
        // The next draw is equal in two runs only if they drew equally often.
        (fixture.cluster.counts(), fixture.rng.int(0, i64::MAX - 1))
    });
    outcome
}

impl Fixture {
    fn inject_one(self: &Arc<Self>) {
        let n = self.machines.len();
        let a = self.rng.index(n);
        let b = (a + 1 + self.rng.index(n - 1)) % n;
        let duration = self.rng.time(Micros::millis(100), Micros::seconds(8));
        let fixture = Arc::clone(self);
        match self.rng.int(0, 8) {
            0 => self.isolate(a, true),
            1 => self.net.change(a, b, |link| link.down = true),
            2 => {
                let (lost, duplicated, late) =
                    (self.rng.int(0, 60), self.rng.int(0, 30), self.rng.int(0, 10));
                self.net.change(a, b, |link| {
                    (link.lost_percent, link.duplicated_percent, link.late_percent) =
                        (lost, duplicated, late);
                });
            }
            3 => self.net.change(a, b, |link| link.delay_max = Micros::seconds(2)),
            4 => return self.machines[a].pause(duration),
            5 | 6 if self.cluster.raft(a).is_some() => {
                self.crash(a, self.rng.percent(50));
                tokio::spawn(async move {
                    sleep(duration).await;
                    fixture.start(a);
                });
                return;
            }
            7 => {
                let ppm = self.rng.pick(&[-10_000, 0, 10_000]);
                self.machines[a].clocks().monotonic.set_drift(self.time.now(), ppm);
                return;
            }
            _ => return,
        }
        tokio::spawn(async move {
            sleep(duration).await;
            fixture.heal_links(a);
        });
    }

    fn heal_links(&self, region: usize) {
        for other in (0..self.machines.len()).filter(|other| *other != region) {
            self.net.change(region, other, |link| *link = Link::healthy(DELAY));
            self.net.change(other, region, |link| *link = Link::healthy(DELAY));
        }
    }

    fn heal(&self) {
        (0..self.machines.len()).for_each(|region| self.heal_links(region));
        self.machines.iter().for_each(|machine| machine.resume());
    }
}

#[test]
#[ignore = "long"]
fn storms_break_nothing() {
    for seed in seeds() {
        let (counts, _) = storm(seed);
        println!("seed {seed}: {counts:?}");
        assert!(counts.proposals.done > 20, "seed {seed}: {counts:?}");
    }
}

#[test]
#[ignore = "long"]
fn a_seed_repeats() {
    for seed in [7, 8] {
        assert_eq!(storm(seed), storm(seed), "seed {seed}");
    }
}

/// A few seeds, or the range in `SIM_SEEDS`, such as `1..500`.
fn seeds() -> std::ops::Range<u64> {
    let asked = std::env::var("SIM_SEEDS").ok();
    let range = asked.as_deref().and_then(|text| text.split_once(".."));
    range.map_or(1..5, |(from, to)| from.parse().unwrap()..to.parse().unwrap())
}
