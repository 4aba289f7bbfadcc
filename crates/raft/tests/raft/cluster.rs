//! The test cluster. Each region has its own runtime, so that a test can kill it.

use quorate_pool::{AddRegion, Applied, FEATURE_LEVEL, Op, PolicyOutcome, RemoveRegion};
use quorate_quota::policy::RegionName;
use quorate_raft::{
    LogLimits, MemberError, PeerTls, ProposeError, Raft, RaftConfig, RaftError, RaftStatus, Role,
};
use quorate_wan::Link;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep, timeout};

pub const NAMES: [&str; 3] = ["ap-south", "eu-west", "us-east"];
/// Regions that join later. The first sorts before the founders, so its position differs from its node id.
pub const JOINERS: [&str; 4] = ["aa-new", "b-new", "c-new", "d-new"];
pub const RTT: Duration = Duration::from_millis(250);
/// The smallest `rtt_max` that Raft uses, which gives the fastest elections.
pub const SHORT_RTT: Duration = Duration::from_millis(80);
pub const NO_DELAY: Duration = Duration::ZERO;
pub const TIMEOUT: Duration = Duration::from_secs(20);

pub struct Cluster {
    pub temp: TempDir,
    pub addrs: Vec<SocketAddr>,
    pub links: BTreeMap<(usize, usize), Link>,
    pub nodes: Vec<Option<Node>>,
    pub name: String,
    pub rtt_max: Duration,
    pub limits: LogLimits,
    pub tls: Vec<Option<PeerTls>>,
    pub redaction: Vec<Option<u64>>,
    pub witnesses: Vec<RegionName>,
    pub feature_levels: Vec<u32>,
}

pub struct Node {
    pub runtime: Runtime,
    pub raft: Raft,
}

impl Cluster {
    /// Prepares three regions without starting them.
    pub async fn new(delay: Duration, rtt_max: Duration) -> Self {
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();
        let addrs: Vec<_> = NAMES.iter().map(|_| free_addr()).collect();
        let mut links = BTreeMap::new();
        for from in 0..NAMES.len() {
            for to in (0..NAMES.len()).filter(|&to| to != from) {
                links.insert((from, to), Link::start(addrs[to], delay).await.unwrap());
            }
        }
        Self {
            temp: tempfile::tempdir().unwrap(),
            addrs,
            links,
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
        let mut cluster = Self::new(delay, rtt_max).await;
        cluster.start_all().await;
        cluster.leader().await;
        cluster
    }

    pub async fn start_all(&mut self) {
        for i in 0..NAMES.len() {
            self.start(i).await.unwrap();
        }
    }

    pub fn name(i: usize) -> &'static str {
        NAMES.get(i).or_else(|| JOINERS.get(i - NAMES.len())).unwrap()
    }

    /// Prepares the next joining region and returns its index. It reaches the others directly, without links.
    pub fn prepare_joiner(&mut self) -> usize {
        self.addrs.push(free_addr());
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
        let addr = |to| self.links.get(&(i, to)).map_or(self.addrs[to], Link::addr);
        let host = |addr: SocketAddr| format!("{scheme}://localhost:{}", addr.port());
        let joiner = (i >= NAMES.len()).then_some(i);
        let known = (0..NAMES.len()).chain(joiner);
        RaftConfig {
            region: Self::name(i).into(),
            cluster: self.name.clone(),
            regions: known.map(|to| (Self::name(to).into(), host(addr(to)))).collect(),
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
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (config, limits, addr) = (self.config(i), self.limits, self.addrs[i]);
        let started = runtime.spawn(async move {
            let listener = bind(addr).await;
            let raft = Raft::start_with(config, vec![], limits).await?;
            let serving = raft.clone();
            tokio::spawn(async move { serving.serve_peers(listener).await });
            Ok::<_, RaftError>(raft)
        });
        match started.await.unwrap() {
            Ok(raft) => {
                self.nodes[i] = Some(Node { runtime, raft });
                Ok(())
            }
            Err(error) => {
                runtime.shutdown_background();
                Err(error)
            }
        }
    }

    /// Stops a region like `kill -9`, without a graceful shutdown.
    pub async fn kill(&mut self, i: usize) {
        let Node { runtime, raft } = self.nodes[i].take().unwrap();
        tokio::task::spawn_blocking(move || runtime.shutdown_timeout(Duration::from_secs(5))).await.unwrap();
        drop(raft);
    }

    pub fn raft(&self, i: usize) -> &Raft {
        &self.nodes[i].as_ref().unwrap().raft
    }

    pub fn status(&self, i: usize) -> RaftStatus {
        self.raft(i).status()
    }

    pub fn alive(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|&i| self.nodes[i].is_some())
    }

    pub async fn propose(&self, i: usize, ops: Vec<Op>, within: Duration) -> Result<Applied, ProposeError> {
        let Node { runtime, raft } = self.nodes[i].as_ref().unwrap();
        let raft = raft.clone();
        runtime.spawn(async move { raft.propose(ops, Instant::now() + within).await }).await.unwrap()
    }

    /// Waits until the cluster is founded, and returns the leader's index.
    pub async fn leader(&self) -> usize {
        until("a leader of a founded cluster", || {
            self.alive().find(|&i| {
                self.status(i).role == Role::Leader && !self.raft(i).pool().read().regions().is_empty()
            })
        })
        .await
    }

    /// Waits until every running region has applied as much as the leader.
    pub async fn settled(&self) {
        let leader = self.leader().await;
        let applied = self.status(leader).applied;
        until("all regions to catch up", || {
            self.alive().all(|i| self.status(i).applied >= applied).then_some(())
        })
        .await;
    }

    pub fn isolate(&self, i: usize) {
        self.links.iter().filter(|((a, b), _)| *a == i || *b == i).for_each(|(_, link)| link.partition());
    }

    pub fn heal(&self) {
        self.links.values().for_each(Link::heal);
    }

    pub fn url(&self, i: usize) -> String {
        format!("http://localhost:{}", self.addrs[i].port())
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
        until("the pool to follow", || (self.raft(i).pool().read().version() >= version).then_some(())).await;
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
        let begun = Instant::now();
        loop {
            match change(self.raft(via)).await {
                Ok(()) => return,
                // On a busy machine, a briefly silent region also causes a refusal.
                Err(MemberError::NotNow(why) | MemberError::Refused(why)) => {
                    assert!(begun.elapsed() < TIMEOUT, "{why}");
                }
                Err(other) => panic!("{other}"),
            }
            sleep(Duration::from_millis(50)).await;
        }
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

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes.drain(..).flatten() {
            node.runtime.shutdown_background();
        }
    }
}

/// An address below the ephemeral ports (32768 and up), so that it stays free while its region is down.
pub fn free_addr() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let base = 10_000 + u16::try_from(std::process::id() % 200).unwrap() * 100;
    loop {
        let addr = SocketAddr::from(([127, 0, 0, 1], base + NEXT.fetch_add(1, Ordering::Relaxed)));
        if std::net::TcpListener::bind(addr).is_ok() {
            return addr;
        }
    }
}

pub async fn bind(addr: SocketAddr) -> TcpListener {
    let listener = until("a free port", || std::net::TcpListener::bind(addr).ok()).await;
    listener.set_nonblocking(true).unwrap();
    TcpListener::from_std(listener).unwrap()
}

/// Polls until `probe` returns a value. The timeout is far longer than any promised delay.
pub async fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let waiting = async {
        loop {
            if let Some(found) = probe() {
                return found;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(30), waiting).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

pub fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(10)
}
