//! Injects the faults of a scenario's timeline into the testbed.

mod abandoned;
mod drills;
mod journal;
mod maintenance;
mod reconfigure;
mod restarts;

use super::scenario::{
    Clocks, Drill, Event, Fault, LinkSpeed, Links, Maintenance, PartitionKind, RestartWith, Role, Scenario,
    Selector,
};
use super::sync::lock;
use super::testbed::Testbed;
use crate::workload::Recorder;
use anyhow::{Context as _, bail};
use journal::FaultJournal;
use quorate_quota::policy::Policy;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use reconfigure::Reconfigurer;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

#[derive(Debug)]
pub struct FaultInjector {
    pub journal: FaultJournal,
    pub reconfigurer: Reconfigurer,
    testbed: Arc<Testbed>,
    random: Mutex<ChaCha8Rng>,
    /// The link between a daemon and its Redis while no fault slows it.
    normal_store_speed: LinkSpeed,
    store_timeout: Duration,
}

struct ActiveFault {
    span: usize,
    regions: Vec<usize>,
    /// The affected links, as (sender, receiver).
    pairs: Vec<(usize, usize)>,
}

impl FaultInjector {
    #[must_use]
    pub fn new(testbed: &Arc<Testbed>, recorder: &Arc<Recorder>, scenario: &Scenario, seed: u64) -> Self {
        let setup = scenario.topology.redis;
        Self {
            normal_store_speed: LinkSpeed { rtt: Some(setup.rtt), ..LinkSpeed::default() },
            store_timeout: setup.timeout,
            journal: FaultJournal::new(Arc::clone(testbed), Arc::clone(recorder)),
            reconfigurer: Reconfigurer::new(
                Arc::clone(testbed),
                Arc::clone(recorder),
                scenario.policies.clone(),
            ),
            testbed: Arc::clone(testbed),
            random: Mutex::new(ChaCha8Rng::seed_from_u64(seed)),
        }
    }

    /// Runs the whole timeline. Event times are relative to `began`.
    pub async fn run(self: Arc<Self>, scenario: &Scenario, began: Instant) -> anyhow::Result<()> {
        let mut tasks = JoinSet::new();
        for event in scenario.timeline.clone() {
            tasks.spawn(Arc::clone(&self).series(event, began));
        }
        while let Some(done) = tasks.join_next().await {
            done.context("the timeline panicked")??;
        }
        Ok(())
    }

    /// Records daemons that have exited on their own. That breaks `quiet-logs`.
    pub async fn check_daemons(&self) {
        for (region, site) in self.testbed.sites.iter().enumerate() {
            let Ok(mut daemon) = site.daemon.try_lock() else { continue };
            let Some(status) = daemon.try_wait() else { continue };
            site.running.store(false, Ordering::Relaxed);
            let what = format!("{}: the daemon ended by itself with {status}", site.name);
            tracing::error!("{what}");
            self.testbed.note(format!("unexpected: {what}"));
            self.journal.open(what, vec![region], true);
            self.journal.update_quorum_span();
        }
    }

    /// Plays one event, or those of its series.
    async fn series(self: Arc<Self>, event: Event, began: Instant) -> anyhow::Result<()> {
        let Fault::Series(events) = event.fault else { return self.event(event, began).await };
        tokio::time::sleep_until(began + event.at).await;
        for event in events {
            self.event(event, Instant::now()).await?;
        }
        Ok(())
    }

    async fn event(&self, event: Event, began: Instant) -> anyhow::Result<()> {
        tokio::time::sleep_until(began + event.at).await;
        let fault = &event.fault;
        let Some(active) =
            self.begin(fault).await.with_context(|| format!("at {:?}: {}", event.at, fault.kind()))?
        else {
            return Ok(());
        };
        self.journal.update_quorum_span();
        let Some(lasts) = event.lasts else {
            if fault.ends_by_itself() {
                self.journal.close(active.span);
                self.journal.update_quorum_span();
            }
            return Ok(());
        };
        let end = began + event.at + lasts;
        if let Fault::Flap { down, up, how, .. } = fault {
            self.flap(&active, *how, (*down, *up), end).await?;
        }
        if let Fault::Starve { stopped, running, .. } = fault {
            self.starve(&active, (*stopped, *running), end).await?;
        }
        tokio::time::sleep_until(end).await;
        self.end(fault, &active).await.with_context(|| format!("at the end of {}", fault.kind()))?;
        self.journal.close(active.span);
        self.journal.update_quorum_span();
        Ok(())
    }

    /// Resolves roles to regions. `others` and `follower` exclude the regions in `named`.
    async fn resolve(&self, who: &Selector, named: &[usize]) -> anyhow::Result<Vec<usize>> {
        let mut regions = BTreeSet::new();
        let members = self.testbed.members();
        for role in &who.0 {
            match role {
                Role::Region(region) => {
                    regions.insert(*region);
                }
                Role::All => regions.extend(&members),
                Role::Others => regions.extend(members.iter().filter(|m| !named.contains(m))),
                Role::Leader => {
                    regions.insert(self.testbed.leader().await?);
                }
                Role::Follower => {
                    let leader = self.testbed.leader().await?;
                    let followers: Vec<usize> =
                        members.iter().copied().filter(|m| *m != leader && !named.contains(m)).collect();
                    let choice = lock(&self.random).random_range(0..followers.len().max(1));
                    regions.extend(followers.get(choice));
                }
            }
        }
        Ok(regions.into_iter().collect())
    }

    /// Returns the selected links as (sender, receiver), then the regions of `from`, then those of `to`.
    async fn pairs(&self, links: &Links) -> anyhow::Result<(Vec<(usize, usize)>, Vec<usize>, Vec<usize>)> {
        let from = self.resolve(&links.from, &[]).await?;
        let to = self.resolve(&links.to, &from).await?;
        let mut pairs = BTreeSet::new();
        for (a, b) in from.iter().flat_map(|a| to.iter().map(move |b| (*a, *b))).filter(|(a, b)| a != b) {
            pairs.insert((a, b));
            if links.both_ways {
                pairs.insert((b, a));
            }
        }
        Ok((pairs.into_iter().collect(), from, to))
    }

    /// Begins a fault. `None` means that nothing is left to end: it was skipped or closed its own spans.
    async fn begin(&self, fault: &Fault) -> anyhow::Result<Option<ActiveFault>> {
        match fault {
            Fault::Cut(links, how) | Fault::Flap { links, how, .. } => {
                let (pairs, from, to) = self.pairs(links).await?;
                let (one, other) = (self.testbed.names(&from), self.testbed.names(&to));
                let verb = if matches!(fault, Fault::Flap { .. }) { "flapping line" } else { "cut off" };
                let what = match links.both_ways {
                    true => format!(
                        "{one}: {verb} ({other}){}",
                        if *how == PartitionKind::Reset { ", with resets" } else { "" }
                    ),
                    false => format!("{one}: {verb} one way (to {other})"),
                };
                let span = self.journal.open(what, from.clone(), false);
                if matches!(fault, Fault::Cut(..)) {
                    self.cut(&pairs, *how, true)?;
                }
                Ok(Some(ActiveFault { span, regions: from, pairs }))
            }
            Fault::Slow(links, slow) => {
                let (pairs, from, to) = self.pairs(links).await?;
                let what = format!(
                    "{}: slow lines to {} ({})",
                    self.testbed.names(&from),
                    self.testbed.names(&to),
                    describe_speed(slow)
                );
                let span = self.journal.open(what, from.clone(), false);
                for (a, b) in &pairs {
                    self.testbed.network.slow(*a, *b, Some(*slow))?;
                }
                Ok(Some(ActiveFault { span, regions: from, pairs }))
            }
            Fault::Apply { through, policies } => self.apply(through, policies).await.map(Some),
            Fault::Restart { who, pause } => self.restart(fault, who, *pause).await.map(|()| None),
            Fault::Drill(who, drill) => self.drill(fault, who, *drill).await.map(|()| None),
            Fault::Abandoned(who, change) => {
                for region in self.resolve(who, &[]).await? {
                    abandoned::run(&self.testbed, &self.journal, &self.reconfigurer, *change, region).await?;
                }
                Ok(None)
            }
            Fault::DiskFull(who) => self.fill_disks(who).await,
            Fault::RegionAdd(who) => self.add_regions(who).await.map(Some),
            Fault::RegionRemove(who) => self.remove_regions(who).await.map(Some),
            _ => self.begin_regional(fault).await.map(Some),
        }
    }

    /// Begins a fault that affects each selected region separately.
    async fn begin_regional(&self, fault: &Fault) -> anyhow::Result<ActiveFault> {
        let (who, what) = match fault {
            Fault::Kill(who) => (who, "daemon killed".to_owned()),
            Fault::Pause(who) => (who, "daemon frozen".to_owned()),
            Fault::Starve { who, stopped, running } => {
                (who, format!("daemon starved (stopped for {stopped:?}, running for {running:?})"))
            }
            Fault::RedisRestart(who) => (who, "Redis restarted with its data".to_owned()),
            Fault::Maintenance(who, what) => (who, describe_maintenance(*what).to_owned()),
            Fault::RedisPause(who) => (who, "Redis frozen".to_owned()),
            Fault::RedisCut(who, _) => (who, "cut off from its Redis".to_owned()),
            Fault::RedisSlow(who, slow) => (who, format!("slow Redis ({})", describe_speed(slow))),
            Fault::Flush(who) => (who, "FLUSHALL".to_owned()),
            Fault::RedisKill(who, back) => {
                (who, format!("Redis killed, comes back {}", describe_restart(*back)))
            }
            Fault::RedisSave(who) => (who, "Redis snapshot saved".to_owned()),
            Fault::RedisDetach(who) => (who, "replica cut off from its master".to_owned()),
            Fault::RedisFailover(who) => (who, "Redis dies, its replica is promoted".to_owned()),
            Fault::ClockStep { who, by_ms, of } => (who, format!("{} {by_ms:+} ms", describe_clocks(*of))),
            other => bail!("{} is no fault of single regions", other.kind()),
        };
        let mut regions = self.resolve(who, &[]).await?;
        if fault.of_redis().is_some() {
            regions.retain(|region| !self.testbed.sites[*region].is_witness);
            for region in &regions {
                self.testbed.site(*region)?.follow_sentinels().await?;
            }
        }
        let span = self.journal.open(
            format!("{}: {what}", self.testbed.names(&regions)),
            regions.clone(),
            self.disables(fault),
        );
        self.journal.classify(span, fault, self.keeps_data(fault, &regions));
        futures::future::try_join_all(regions.iter().map(|region| self.begin_in_region(fault, *region)))
            .await?;
        Ok(ActiveFault { span, regions, pairs: Vec::new() })
    }

    async fn begin_in_region(&self, fault: &Fault, region: usize) -> anyhow::Result<()> {
        let site = self.testbed.site(region)?;
        match fault {
            Fault::Kill(_) => {
                site.daemon.lock().await.kill();
                site.running.store(false, Ordering::Relaxed);
            }
            Fault::Pause(_) => {
                site.daemon.lock().await.signal(Signal::STOP)?;
                site.running.store(false, Ordering::Relaxed);
            }
            Fault::Starve { .. } => {}
            Fault::RedisRestart(_) => site.stores.lock().await.main.shut_down().await?,
            Fault::Maintenance(_, what) => maintenance::run(site, *what).await?,
            Fault::RedisPause(_) => site.stores.lock().await.main.signal(Signal::STOP)?,
            Fault::RedisCut(_, PartitionKind::Blackhole) => site.store_link.partition(),
            Fault::RedisCut(_, PartitionKind::Reset) => site.store_link.set_refuses(true),
            Fault::RedisSlow(_, slow) => {
                let rtt = slow.rtt.or(self.normal_store_speed.rtt);
                set_speed(&site.store_link, &LinkSpeed { rtt, ..*slow });
            }
            Fault::Flush(_) => {
                site.stores.lock().await.main.command(&["FLUSHALL"]).await?;
            }
            Fault::RedisKill(..) => site.stores.lock().await.main.kill(),
            Fault::RedisSave(_) => site.stores.lock().await.main.save().await?,
            Fault::RedisDetach(_) => site.replication.as_ref().context("there is no replica")?.partition(),
            Fault::RedisFailover(_) => {
                let mut stores = site.stores.lock().await;
                let mut replica = stores.replica.take().context("its replica has been promoted already")?;
                stores.main.kill();
                replica.command(&["REPLICAOF", "NO", "ONE"]).await?;
                replica.master = None;
                site.store_link.set_target(replica.endpoint.address);
                site.store_link.reset();
                stores.main = replica;
            }
            Fault::ClockStep { by_ms, of, .. } => self.step(region, *by_ms, *of).await?,
            other => bail!("{} is no fault of single regions", other.kind()),
        }
        Ok(())
    }

    async fn end(&self, fault: &Fault, active: &ActiveFault) -> anyhow::Result<()> {
        match fault {
            Fault::Cut(_, how) => return self.cut(&active.pairs, *how, false),
            Fault::Slow(..) => {
                for (a, b) in &active.pairs {
                    self.testbed.network.slow(*a, *b, None)?;
                }
                return Ok(());
            }
            _ => {}
        }
        futures::future::try_join_all(active.regions.iter().map(|region| self.end_in_region(fault, *region)))
            .await?;
        Ok(())
    }

    async fn end_in_region(&self, fault: &Fault, region: usize) -> anyhow::Result<()> {
        let site = self.testbed.site(region)?;
        match fault {
            Fault::Kill(_) => self.start(region).await?,
            Fault::Pause(_) => {
                site.daemon.lock().await.signal(Signal::CONT)?;
                site.running.store(true, Ordering::Relaxed);
            }
            Fault::RedisPause(_) => site.stores.lock().await.main.signal(Signal::CONT)?,
            Fault::RedisCut(_, PartitionKind::Blackhole) => site.store_link.heal(),
            Fault::RedisCut(_, PartitionKind::Reset) => site.store_link.set_refuses(false),
            Fault::RedisSlow(..) => {
                let usual = self.normal_store_speed;
                set_speed(&site.store_link, &usual);
            }
            Fault::RedisRestart(_) => site.stores.lock().await.main.restart(RestartWith::Kept).await?,
            Fault::RedisKill(_, back) => site.stores.lock().await.main.restart(*back).await?,
            Fault::ClockStep { by_ms, of, .. } => self.step(region, -by_ms, *of).await?,
            Fault::DiskFull(_) => {
                site.disk.as_ref().context("it has no disk of its own")?.free_space()?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Partitions and heals the links alternately until `end`.
    async fn flap(
        &self,
        active: &ActiveFault,
        how: PartitionKind,
        (down, up): (Duration, Duration),
        end: Instant,
    ) -> anyhow::Result<()> {
        while Instant::now() < end {
            self.cut(&active.pairs, how, true)?;
            self.journal.update_quorum_span();
            tokio::time::sleep_until(end.min(Instant::now() + down)).await;
            self.cut(&active.pairs, how, false)?;
            self.journal.update_quorum_span();
            tokio::time::sleep_until(end.min(Instant::now() + up)).await;
        }
        Ok(())
    }

    /// Stops and resumes the daemons alternately until `end`.
    async fn starve(
        &self,
        active: &ActiveFault,
        (stopped, running): (Duration, Duration),
        end: Instant,
    ) -> anyhow::Result<()> {
        while Instant::now() < end {
            for (signal, time) in [(Signal::STOP, stopped), (Signal::CONT, running)] {
                for region in &active.regions {
                    self.testbed.site(*region)?.daemon.lock().await.signal(signal)?;
                }
                tokio::time::sleep_until(end.min(Instant::now() + time)).await;
            }
        }
        Ok(())
    }

    fn cut(&self, pairs: &[(usize, usize)], how: PartitionKind, begins: bool) -> anyhow::Result<()> {
        pairs.iter().try_for_each(|(from, to)| self.testbed.network.cut(*from, *to, how, begins))
    }

    async fn step(&self, region: usize, by_ms: i64, of: Clocks) -> anyhow::Result<()> {
        const NONE: &str = "it has no clock of its own";
        let site = self.testbed.site(region)?;
        if of.daemon() {
            site.daemon.lock().await.clock.as_mut().context(NONE)?.step(by_ms)?;
        }
        if of.redis() {
            site.stores.lock().await.main.clock.as_mut().context(NONE)?.step(by_ms)?;
        }
        Ok(())
    }

    async fn start(&self, region: usize) -> anyhow::Result<()> {
        let site = self.testbed.site(region)?;
        site.daemon.lock().await.start()?;
        site.running.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Restarts one daemon at a time, each once the previous one is ready, with a span for each.
    async fn restart(&self, fault: &Fault, who: &Selector, pause: Duration) -> anyhow::Result<()> {
        for region in self.resolve(who, &[]).await? {
            let site = self.testbed.site(region)?;
            let span = self.journal.open(format!("{}: daemon restarted", site.name), vec![region], true);
            self.journal.classify(span, fault, true);
            site.daemon.lock().await.stop().await?;
            site.running.store(false, Ordering::Relaxed);
            self.start(region).await?;
            self.testbed.ready(region).await?;
            self.journal.close(span);
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    async fn drill(&self, fault: &Fault, who: &Selector, drill: Drill) -> anyhow::Result<()> {
        for region in self.resolve(who, &[]).await? {
            let mut disabled = self.testbed.members();
            let hits_all = matches!(drill, Drill::InterruptedDemotion | Drill::Restore(_));
            disabled.retain(|member| *member == region || hits_all);
            let what = format!("{}: {}", self.testbed.name(region), fault.kind().replace('_', " "));
            let span = self.journal.open(what, disabled.into_iter().collect(), true);
            self.journal.classify(span, fault, fault.is_routine() && !hits_all);
            drills::run(&self.testbed, drill, region).await?;
            self.journal.close(span);
        }
        Ok(())
    }

    async fn fill_disks(&self, who: &Selector) -> anyhow::Result<Option<ActiveFault>> {
        let regions = self.resolve(who, &[]).await?;
        let has_disk =
            |region: &usize| self.testbed.sites.get(*region).is_some_and(|site| site.disk.is_some());
        let regions: Vec<usize> = regions.into_iter().filter(has_disk).collect();
        if regions.is_empty() {
            return Ok(None);
        }
        let span =
            self.journal.open(format!("{}: disk full", self.testbed.names(&regions)), regions.clone(), false);
        for region in &regions {
            self.testbed.site(*region)?.disk.as_ref().context("it has no disk of its own")?.fill()?;
        }
        Ok(Some(ActiveFault { span, regions, pairs: Vec::new() }))
    }

    async fn apply(&self, through: &Selector, policies: &[Policy]) -> anyhow::Result<ActiveFault> {
        let regions = self.resolve(through, &[]).await?;
        let region = *regions.first().context("nobody to put policies to")?;
        let span = self.journal.open(
            format!("policies changed through {}", self.testbed.name(region)),
            Vec::new(),
            false,
        );
        self.reconfigurer.apply(region, policies).await?;
        Ok(ActiveFault { span, regions: Vec::new(), pairs: Vec::new() })
    }

    async fn add_regions(&self, who: &Selector) -> anyhow::Result<ActiveFault> {
        let regions = self.resolve(who, &[]).await?;
        let span =
            self.journal.open(format!("{} joins", self.testbed.names(&regions)), regions.clone(), true);
        for region in &regions {
            self.reconfigurer.add_region(*region).await?;
        }
        Ok(ActiveFault { span, regions, pairs: Vec::new() })
    }

    async fn remove_regions(&self, who: &Selector) -> anyhow::Result<ActiveFault> {
        let regions = self.resolve(who, &[]).await?;
        let span =
            self.journal.open(format!("{} leaves", self.testbed.names(&regions)), regions.clone(), true);
        for region in &regions {
            self.reconfigurer.remove_region(*region).await?;
        }
        Ok(ActiveFault { span, regions, pairs: Vec::new() })
    }

    fn keeps_data(&self, fault: &Fault, regions: &[usize]) -> bool {
        match fault {
            Fault::Kill(_)
            | Fault::Pause(_)
            | Fault::Starve { .. }
            | Fault::RedisCut(..)
            | Fault::RedisSlow(..)
            | Fault::RedisRestart(_)
            | Fault::Maintenance(..) => true,
            // Sentinel replaces a primary that does not answer.
            Fault::RedisPause(_) => {
                regions.iter().all(|region| self.testbed.sites[*region].sentinels.is_none())
            }
            _ => false,
        }
    }

    /// Whether the fault excuses failed requests in the regions that it affects.
    fn disables(&self, fault: &Fault) -> bool {
        match fault {
            Fault::RedisSave(_) | Fault::RedisDetach(_) | Fault::Maintenance(_, Maintenance::Lag(_)) => false,
            // No token bucket decision depends on the daemon's wall clock.
            Fault::ClockStep { of, .. } => of.redis(),
            Fault::RedisSlow(_, slow) => {
                let rtt = slow.rtt.or(self.normal_store_speed.rtt).unwrap_or_default();
                let slowest = rtt + 2 * slow.jitter.unwrap_or_default();
                slow.bandwidth.is_some() || slowest * 2 >= self.store_timeout
            }
            _ => true,
        }
    }
}

fn set_speed(link: &quorate_wan::Link, slow: &LinkSpeed) {
    use quorate_wan::Direction;
    for direction in [Direction::ToTarget, Direction::FromTarget] {
        link.set_delay_one_way(direction, slow.rtt.unwrap_or_default() / 2);
        link.set_jitter_one_way(direction, slow.jitter.unwrap_or_default());
        link.set_bandwidth_one_way(direction, slow.bandwidth);
    }
}

fn describe_speed(slow: &LinkSpeed) -> String {
    let rtt = slow.rtt.map(|rtt| format!("round trip {rtt:?}"));
    let jitter = slow.jitter.map(|jitter| format!("jitter {jitter:?}"));
    let bandwidth = slow.bandwidth.map(|bytes| format!("{bytes} bytes/s"));
    [rtt, jitter, bandwidth].into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn describe_maintenance(what: Maintenance) -> &'static str {
    match what {
        Maintenance::Switchover => "planned failover by FAILOVER",
        Maintenance::SentinelFailover => "planned failover by Sentinel",
        Maintenance::ClusterFailover => "planned failover by CLUSTER FAILOVER",
        Maintenance::LaggingFailover => "the primary is killed, and its replica is behind",
        Maintenance::Lag(_) => "the replica of Redis falls behind",
        Maintenance::Rollback => "Redis killed, comes back with its last snapshot",
        Maintenance::Reshard => "slots move to another master",
    }
}

fn describe_restart(back: RestartWith) -> &'static str {
    match back {
        RestartWith::Empty => "empty",
        RestartWith::Kept => "with what it kept",
        RestartWith::Saved => "with an old snapshot",
    }
}

fn describe_clocks(of: Clocks) -> &'static str {
    match of {
        Clocks::Daemon => "the daemon's wall clock steps",
        Clocks::Redis => "the wall clock of Redis steps",
        Clocks::Both => "wall clocks step",
    }
}
