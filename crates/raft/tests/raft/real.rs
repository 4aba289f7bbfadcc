//! Machines with real sockets and files. Each region has its own runtime, so that a test can kill it.

use quorate_quota::policy::RegionName;
use quorate_raft::{LogLimits, Raft, RaftConfig, RaftError};
use quorate_testing::{HANG, eventually};
use quorate_wan::Link;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime};

#[derive(Default)]
pub struct Real {
    /// From one region to another. Without a link, they reach each other directly.
    pub links: BTreeMap<(usize, usize), Link>,
    runtimes: BTreeMap<RegionName, Runtime>,
}

impl Real {
    pub async fn with_links(addrs: &[SocketAddr]) -> Self {
        let mut real = Self::default();
        for from in 0..addrs.len() {
            for to in (0..addrs.len()).filter(|&to| to != from) {
                real.links.insert((from, to), Link::start(addrs[to], Duration::ZERO).await.unwrap());
            }
        }
        real
    }

    pub fn runtime(&self, region: &str) -> Handle {
        self.runtimes[region].handle().clone()
    }

    pub async fn start(
        &mut self,
        config: RaftConfig,
        limits: LogLimits,
        addr: SocketAddr,
    ) -> Result<Raft, RaftError> {
        let (region, runtime) = (
            config.region.clone(),
            Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap(),
        );
        let started = runtime.spawn(async move {
            let listener = bind(addr).await;
            let raft = Raft::start_with(config, vec![], limits).await?;
            let serving = raft.clone();
            tokio::spawn(async move { serving.serve_peers(listener).await });
            Ok(raft)
        });
        self.runtimes.insert(region.clone(), runtime);
        let started = started.await.unwrap();
        if started.is_err() {
            self.kill(&region).await;
        }
        started
    }

    pub async fn kill(&mut self, region: &RegionName) {
        let runtime = self.runtimes.remove(region).unwrap();
        tokio::task::spawn_blocking(move || runtime.shutdown_timeout(HANG)).await.unwrap();
    }
}

impl Drop for Real {
    fn drop(&mut self) {
        std::mem::take(&mut self.runtimes).into_values().for_each(Runtime::shutdown_background);
    }
}

async fn bind(addr: SocketAddr) -> TcpListener {
    let bind = || async move { TcpListener::bind(addr).await.map_err(|error| error.to_string()) };
    eventually("a free port", HANG, bind).await
}
