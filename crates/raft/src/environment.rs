//! The parts of a node that the simulation replaces.

use super::disk::Disk;
use super::log::LogStore;
use super::network::client::Client;
use super::observer::{NoObserver, Observer};
use super::types::{LogId, TypeConfig};
use openraft::storage::RaftLogStorage;
use std::path::Path;
use std::sync::Arc;

/// Supplies a node's log storage, network and observer.
pub(super) trait Environment: Send + 'static {
    type Log: RaftLogStorage<TypeConfig>;

    /// Opens the log in `dir`. Also returns the last purged entry.
    fn open_log(&self, dir: &Path, disk: &Arc<Disk>) -> std::io::Result<(Self::Log, Option<LogId>)>;

    /// A second handle to the log, if it is stored in real files.
    fn files(_log: &Self::Log) -> Option<LogStore> {
        None
    }

    /// Lets the environment reroute the client's calls.
    fn client(&self, client: Client) -> Client {
        client
    }

    /// The hooks through which the simulation watches the node. The daemon's do nothing.
    fn observer(&self) -> Arc<dyn Observer> {
        Arc::new(NoObserver)
    }
}

/// Real files and sockets.
pub(super) struct OsEnvironment;

impl Environment for OsEnvironment {
    type Log = LogStore;

    fn open_log(&self, dir: &Path, disk: &Arc<Disk>) -> std::io::Result<(LogStore, Option<LogId>)> {
        let log = LogStore::open_on(dir, Arc::clone(disk))?;
        let purged = log.purged();
        Ok((log, purged))
    }

    fn files(log: &LogStore) -> Option<LogStore> {
        Some(log.clone())
    }
}
