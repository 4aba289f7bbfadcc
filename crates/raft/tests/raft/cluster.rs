//! The test cluster, on [`Simulated`] or [`Real`] machines.

use crate::real::Real;
use crate::simulated::{Conditions, Simulated};
use quorate_pool::{AddRegion, Applied, FEATURE_LEVEL, Op, PolicyOutcome, RemoveRegion};
use quorate_quota::policy::RegionName;
use quorate_raft::{
    LogLimits, MemberError, PeerTls, ProposeError, Raft, RaftConfig, RaftError, RaftRole, RaftStatus,
};
use quorate_testing::ports::free_address;
use quorate_testing::{HANG, eventually};
use quorate_wan::Link;
use std::future::ready;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::MutexGuard;
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::time::Instant;

pub const NAMES: [&str; 3] = ["ap-south", "eu-west", "us-east"];
/// Regions that join later. The first sorts before the founders, so its position differs from its node id.
pub const JOINERS: [&str; 4] = ["aa-new", "b-new", "c-new", "d-new"];
pub const RTT: Duration = Duration::from_millis(250);
/// The smallest `rtt_max` that Raft uses, which gives the fastest elections.
pub const SHORT_RTT: Duration = Duration::from_millis(80);
pub const NO_DELAY: Duration = Duration::ZERO;
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Where a simulated region is said to listen. Its transport goes by names.
const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

pub struct Cluster {
    machines: Machines,
    nodes: Vec<Option<Raft>>,
    pub temp: TempDir,
    pub addrs: Vec<SocketAddr>,
    pub name: String,
    pub rtt_max: Duration,
    pub limits: LogLimits,
    pub tls: Vec<Option<PeerTls>>,
    pub redaction: Vec<Option<u64>>,
    pub witnesses: Vec<RegionName>,
    pub feature_levels: Vec<u32>,
}

enum Machines {
    Simulated(Simulated),
    Real(Real),
}

impl Cluster {
    /// Prepares three simulated regions without starting them. The test must have paused its clock.
    pub fn new(delay: Duration, rtt_max: Duration) -> Self {
        Self::on(Machines::Simulated(Simulated::new(delay)), vec![NO_ADDRESS; NAMES.len()], rtt_max)
    }

    /// The same on real sockets and files.
    pub fn real() -> Self {
        Self::on(Machines::Real(Real::default()), NAMES.map(|_| free_address()).to_vec(), RTT)
    }

    /// The same with links, which [`Self::isolate`] needs.
    pub async fn real_with_links() -> Self {
        let addrs = NAMES.map(|_| free_address()).to_vec();
        Self::on(Machines::Real(Real::with_links(&addrs).await), addrs, RTT)
    }

    fn on(machines: Machines, addrs: Vec<SocketAddr>, rtt_max: Duration) -> Self {
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();
        Self {
            temp: tempfile::tempdir().unwrap(),
            addrs,
            machines,
            nodes: (0..NAMES.len()).map(|_| None).collect(),
            name: "test".into(),
            rtt_max,
            limits: LogLimits::default(),
            tls: vec![None; NAMES.len()],
            redaction: vec![None; NAMES.len()],
            witnesses: Vec::new(),
            feature_levels: vec![FEATURE_LEVEL; NAMES.len()],
        }
    }

    pub async fn started(delay: Duration, rtt_max: Duration) -> Self {
        Self::new(delay, rtt_max).founded().await
    }

    /// Starts the three regions, and waits until each knows the cluster.
    pub async fn founded(mut self) -> Self {
        self.start_all().await;
        self.settled().await;
        self
    }

    pub async fn start_all(&mut self) {
        for i in 0..NAMES.len() {
            self.start(i).await.unwrap();
        }
    }

    pub fn name(i: usize) -> &'static str {
        NAMES.get(i).or_else(|| JOINERS.get(i - NAMES.len())).unwrap()
    }

    /// Prepares the next joining region and returns its index.
    pub fn prepare_joiner(&mut self) -> usize {
        self.addrs.push(self.by_machines(|| NO_ADDRESS, free_address));
        self.nodes.push(None);
        self.tls.push(None);
        self.redaction.push(None);
        self.feature_levels.push(FEATURE_LEVEL);
        self.nodes.len() - 1
    }

    pub fn dir(&self, i: usize) -> PathBuf {
        self.temp.path().join(Self::name(i))
    }

    pub fn config(&self, i: usize) -> RaftConfig {
        let scheme = if self.tls[i].is_some() { "https" } else { "http" };
        let addr = |to| match &self.machines {
            Machines::Real(real) => real.links.get(&(i, to)).map_or(self.addrs[to], Link::addr),
            Machines::Simulated(_) => self.addrs[to],
        };
        let joiner = (i >= NAMES.len()).then_some(i);
        let known = (0..NAMES.len()).chain(joiner);
        RaftConfig {
            region: Self::name(i).into(),
            cluster: self.name.clone(),
            regions: known.map(|to| (Self::name(to).into(), format!("{scheme}://{}", addr(to)))).collect(),
            data_dir: self.dir(i),
            may_found: true,
            node_id: None,
            tls: self.tls[i].clone(),
            rtt_max: self.rtt_max,
            redaction: self.redaction[i],
            witnesses: self.witnesses.clone(),
            feature_level: self.feature_levels[i],
        }
    }

    pub async fn start(&mut self, i: usize) -> Result<(), RaftError> {
        let config = self.config(i);
        self.nodes[i] = Some(match &mut self.machines {
            Machines::Simulated(simulated) => simulated.start(config, self.limits).await?,
            Machines::Real(real) => real.start(config, self.limits, self.addrs[i]).await?,
        });
        Ok(())
    }

    /// Stops a region like `kill -9`, without a graceful shutdown.
    pub async fn kill(&mut self, i: usize) {
        let region = Self::name(i).into();
        match &mut self.machines {
            Machines::Simulated(simulated) => simulated.kill(&region).await,
            Machines::Real(real) => real.kill(&region).await,
        }
        self.nodes[i] = None;
    }

    fn by_machines<T>(&self, simulated: impl FnOnce() -> T, real: impl FnOnce() -> T) -> T {
        if matches!(self.machines, Machines::Real(_)) { real() } else { simulated() }
    }

    pub fn network(&self) -> MutexGuard<'_, Conditions> {
        let Machines::Simulated(simulated) = &self.machines else { panic!("the network is real") };
        simulated.network()
    }

    /// Where region `i` makes its calls, so that their connections end with it.
    pub fn runtime(&self, i: usize) -> Handle {
        match &self.machines {
            Machines::Simulated(_) => Handle::current(),
            Machines::Real(real) => real.runtime(Self::name(i)),
        }
    }

    pub fn raft(&self, i: usize) -> &Raft {
        self.nodes[i].as_ref().unwrap()
    }

    pub fn status(&self, i: usize) -> RaftStatus {
        self.raft(i).status()
    }

    pub fn alive(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|&i| self.nodes[i].is_some())
    }

    pub async fn propose(&self, i: usize, ops: Vec<Op>, within: Duration) -> Result<Applied, ProposeError> {
        let raft = self.raft(i).clone();
        self.runtime(i).spawn(async move { raft.propose(ops, Instant::now() + within).await }).await.unwrap()
    }

    /// Region `i` gets an empty entry committed. In simulated time its first proposal must succeed. On a
    /// real machine, any stall can cost the answer.
    pub async fn commit(&self, i: usize) {
        let propose = async || self.propose(i, vec![], TIMEOUT).await.map_err(|error| error.to_string());
        eventually("a commit", self.by_machines(|| Duration::ZERO, || HANG), propose).await;
    }

    /// How long to wait for a condition. In simulated time, that is still far longer than any promised delay.
    pub fn patience(&self) -> Duration {
        self.by_machines(|| Duration::from_secs(30), || HANG)
    }

    /// Polls until `probe` returns a value.
    pub async fn until<T>(&self, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
        let states = || format!("{:#?}", Vec::from_iter(self.alive().map(|i| self.status(i))));
        eventually(what, self.patience(), || ready(probe().ok_or_else(states))).await
    }

    /// Waits until the cluster is founded, and returns the leader's index.
    pub async fn leader(&self) -> usize {
        self.until("a leader of a founded cluster", || {
            self.alive().find(|&i| {
                self.status(i).role == RaftRole::Leader && !self.raft(i).pool().read().regions().is_empty()
            })
        })
        .await
    }

    /// Waits until every running region has applied as much as the leader.
    pub async fn settled(&self) {
        let leader = self.leader().await;
        let applied = self.status(leader).applied;
        self.until("all regions to catch up", || {
            self.alive().all(|i| self.status(i).applied >= applied).then_some(())
        })
        .await;
    }

    pub fn isolate(&self, i: usize) {
        match &self.machines {
            Machines::Simulated(simulated) => _ = simulated.network().isolated.insert(Self::name(i).into()),
            Machines::Real(real) => {
                let own = real.links.iter().filter(|((a, b), _)| *a == i || *b == i);
                own.for_each(|(_, link)| link.partition());
            }
        }
    }

    pub fn heal(&self) {
        match &self.machines {
            Machines::Simulated(simulated) => simulated.network().isolated.clear(),
            Machines::Real(real) => real.links.values().for_each(Link::heal),
        }
    }

    pub fn url(&self, i: usize) -> String {
        format!("http://{}", self.addrs[i])
    }

    /// Adds region `i` to the pool and returns its node id.
    pub async fn add_to_pool(&self, via: usize, i: usize) -> u64 {
        let name = Self::name(i);
        let previous = {
            let pool = self.raft(via).pool();
            let pool = pool.read();
            pool.region(name).and_then(|id| pool.member(id)).map_or(0, |member| member.node)
        };
        let add = Op::AddRegion(AddRegion { name: name.into(), previous });
        let applied = self.propose(via, vec![add], TIMEOUT).await.unwrap();
        let Some(PolicyOutcome::Set(version)) = applied.policies else { panic!("{applied:?}") };
        self.wait_for_version(via, version).await;
        let pool = self.raft(via).pool();
        let pool = pool.read();
        pool.members().find(|member| &*member.name == name).unwrap().node
    }

    pub async fn wait_for_version(&self, i: usize, version: u64) {
        self.until("the pool to follow", || (self.raft(i).pool().read().version() >= version).then_some(()))
            .await;
    }

    pub async fn remove(&self, via: usize, i: usize, presume_dead: bool) {
        let member = {
            let pool = self.raft(via).pool();
            let pool = pool.read();
            pool.member(pool.region(Self::name(i)).unwrap()).unwrap()
        };
        let remove = RemoveRegion { region: member.id, node: member.node, presume_dead };
        let applied = self.propose(via, vec![Op::RemoveRegion(remove)], TIMEOUT).await.unwrap();
        assert!(matches!(applied.policies, Some(PolicyOutcome::Set(_))), "{applied:?}");
    }

    /// Retries a change until it succeeds.
    pub async fn change(&self, via: usize, change: impl AsyncFn(&Raft) -> Result<(), MemberError>) {
        let attempt = async || match change(self.raft(via)).await {
            Ok(()) => Ok(()),
            // A region that has not answered a ping yet also causes a refusal.
            Err(MemberError::NotNow(why) | MemberError::Refused(why)) => Err(why),
            Err(other) => panic!("{other}"),
        };
        eventually("a change of members", TIMEOUT, attempt).await;
    }

    /// Starts region `i`, adds it as a learner and promotes it.
    pub async fn join(&mut self, via: usize, i: usize) -> u64 {
        let node = self.add_to_pool(via, i).await;
        self.start(i).await.unwrap();
        self.add_learner(via, i, node).await;
        self.change(via, async |raft| raft.promote(node, deadline()).await).await;
        node
    }

    pub async fn add_learner(&self, via: usize, i: usize, node: u64) {
        let (name, url): (RegionName, _) = (Self::name(i).into(), self.url(i));
        self.change(via, async |raft| raft.add_learner(node, &name, &url, deadline()).await).await;
    }

    pub fn voters(&self, i: usize) -> Vec<String> {
        let members = self.status(i).members;
        members.iter().filter(|m| m.voter).map(|m| m.region.to_string()).collect()
    }
}

pub fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(10)
}
