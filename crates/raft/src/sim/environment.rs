//! Starts a node on a simulated host, and reports its events to that host.

use super::disk::{DiskLog, SimDisk};
use super::host::{SimHost, run_on};
use super::transport::{Endpoint, SimTransport};
use crate::config::{LogLimits, RaftConfig};
use crate::disk::Disk;
use crate::environment::Environment;
use crate::error::RaftError;
use crate::handle::Raft;
use crate::local_pool::LocalPool;
use crate::network::client::Client;
use crate::observer::Observer;
use crate::types::{LogEntry, LogId, leadership};
use crate::{routes, start, unfinished};
use openraft::EntryPayload;
use quorate_pool::{Pool, Stamp};
use quorate_quota::policy::Policy;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};
use tokio::sync::oneshot;

/// The simulated surroundings of one node.
#[derive(Clone)]
pub struct SimEnvironment {
    pub host: Arc<dyn SimHost>,
    /// Holds the log, and outlives the node.
    pub disk: SimDisk,
    /// Shared by all regions.
    pub transport: Arc<SimTransport>,
}

impl Raft {
    /// Like [`Self::start_with`], in a simulation. The node serves its peers until
    /// [`SimTransport::disconnect`].
    ///
    /// # Errors
    /// See [`Self::start`]. Also returns [`RaftError::Config`] if the host crashes during startup.
    pub async fn start_simulated(
        config: RaftConfig,
        first_policies: Vec<Policy>,
        limits: LogLimits,
        environment: SimEnvironment,
    ) -> Result<Self, RaftError> {
        let (done, started) = oneshot::channel();
        let (host, transport, region) =
            (Arc::clone(&environment.host), Arc::clone(&environment.transport), config.region.clone());
        tokio::spawn(run_on(&host, async move {
            transport.register(&region, &environment.host);
            let started = start::start(config, first_policies, limits, environment).await;
            if let Ok(node) = &started {
                transport.listen(&region, routes::router(Arc::clone(node)));
            }
            // The caller may have stopped waiting.
            let _ = done.send(started.map(|node| Self { node }));
        }));
        started.await.unwrap_or_else(|_| Err(RaftError::Config("the machine crashed".into())))
    }

    /// Lets a simulated node on `host` complete or undo the membership changes that an operator has left half
    /// done, as a daemon does.
    pub fn resolve_changes_on(&self, host: &Arc<dyn SimHost>) {
        tokio::spawn(run_on(host, unfinished::resolve_changes(Arc::clone(&self.node))));
    }
}

impl Environment for SimEnvironment {
    type Log = DiskLog;

    fn open_log(&self, dir: &Path, disk: &Arc<Disk>) -> io::Result<(Self::Log, Option<LogId>)> {
        // The folder stays empty, but resetting a data directory expects it.
        std::fs::create_dir_all(dir)?;
        let log = self.disk.open(Arc::clone(disk));
        let purged = log.purged();
        Ok((log, purged))
    }

    fn client(&self, client: Client) -> Client {
        let endpoint = Endpoint::new(&self.transport, &client.peers.me.region, client.timing);
        client.with_transport(Arc::new(endpoint))
    }

    fn observer(&self) -> Arc<dyn Observer> {
        Arc::new(HostObserver(Arc::clone(&self.host)))
    }
}

/// Forwards a node's events to its host.
struct HostObserver(Arc<dyn SimHost>);

impl fmt::Debug for HostObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostObserver").finish_non_exhaustive()
    }
}

impl Observer for HostObserver {
    fn stamped(&self, stamp: Stamp) {
        self.0.stamped(stamp);
    }

    fn applied(&self, entry: &LogEntry, local: &LocalPool) {
        let content = match &entry.payload {
            EntryPayload::Normal(command) => Some(command.entry()),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        let LogId { leader_id, index } = entry.log_id;
        self.0.applied(index, leadership(&leader_id), content, &local.pool().read());
    }

    fn restored(&self, last: LogId, local: &LocalPool) {
        self.0.restored(last.index, &local.pool().read());
    }
}

/// A checksum for comparing pools.
#[must_use]
pub fn digest(pool: &Pool) -> u32 {
    // Encoding should not fail. If it does, a random digest makes the comparison fail.
    postcard::to_stdvec(pool).map_or_else(|_| rand::random(), |bytes| crc32fast::hash(&bytes))
}
