//! Backups of the pool, to recover from losing a majority of regions: `quorate snapshot save` and `restore`.
//!
//! | bytes | content |
//! | --- | --- |
//! | 6 | `QRSAVE` |
//! | 1 | format: 1 |
//! | 4 | length of the header, big-endian |
//! | variable | JSON header, whose unknown keys readers ignore |
//! | variable | a [snapshot] |
//! | 32 | BLAKE3 hash of all preceding bytes |
//!
//! A restore creates a new cluster of the same name, with new node ids and data directories. Its log starts
//! far beyond the end of the old one. The new cluster refuses any surviving old daemon and grants it no
//! leases. Such a daemon would still admit requests from its reserve (its fixed part of each limit), so the
//! operator must ensure that none runs. [`Pool::restored`] handles stale backups.

use super::config::{RaftConfig, initial_voters};
use super::data_dir::NodeIdentity;
use super::error::RaftError;
use super::handle::Raft;
use super::log::{self, LogStore};
use super::snapshot::{self, InspectWriter, SnapshotDir};
use super::state_machine::load_newest_snapshot;
use super::task;
use super::types::{LeaderId, LogId, Membership, NODE_IDS, PeerNode, SnapshotMeta, Vote, leadership};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::storage::RaftLogStorage as _;
use quorate_pool::{AssumeSpent, MemberPhase, Pool};
use quorate_quota::policy::{RegionName, STANDBY_SUFFIX};
use quorate_telemetry::wall_clock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

const MAGIC: &[u8; 7] = b"QRSAVE\x01";
const CHECKSUM_BYTES: usize = 32;
/// A restore skips this many log indexes: more than the old cluster can have committed since the backup.
const RESTORE_INDEX_GAP: u64 = 1_000_000_000;
/// Backups are streamed in chunks, because one large buffer would block the reader's thread for milliseconds.
const CHUNK_BYTES: usize = 64 * 1_024;
/// A reader that takes no chunk for this long is presumed gone.
const READER_TIMEOUT: Duration = Duration::from_secs(30);

/// The header of a backup. The field names are JSON keys in the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedHeader {
    pub cluster: String,
    /// The region whose local pool was saved.
    pub region: String,
    /// The version of that region's daemon.
    pub version: String,
    /// That region's wall clock, in milliseconds since the Unix epoch.
    pub saved_at_ms: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The policy version.
    pub policies: u64,
    /// The sorted names of the members.
    pub regions: Vec<String>,
    /// A fingerprint of how bucket ids are derived (see [`RaftConfig::redaction`]).
    pub redaction: Option<u64>,
    /// The peer URL of each standby (a spare daemon that can take over a region), by its name.
    pub standbys: BTreeMap<String, String>,
}

impl SavedHeader {
    /// Whether this backup comes from a cluster that was restored from the `earlier` backup, or from one
    /// saved after that.
    #[must_use]
    pub fn is_restored_since(&self, earlier: &Self) -> bool {
        self.applied >= earlier.applied.saturating_add(RESTORE_INDEX_GAP)
    }

    /// The header that region `me` can fill in from its pool and the `members` of its Raft group.
    fn of(me: &NodeIdentity, pool: &Pool, members: impl Iterator<Item = PeerNode>) -> Self {
        let present = pool.members().filter(|member| member.phase != MemberPhase::Removed);
        let mut regions: Vec<String> = present.map(|member| member.name.to_string()).collect();
        regions.sort();
        let is_witness =
            |name: &str| pool.region(name).and_then(|id| pool.member(id)).is_some_and(|m| m.witness);
        let standbys =
            members.filter(|member| member.region.ends_with(STANDBY_SUFFIX) && is_witness(&member.region));
        Self {
            cluster: me.cluster.clone(),
            region: me.region.to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            policies: pool.version(),
            regions,
            standbys: standbys.map(|member| (member.region.to_string(), member.url)).collect(),
            ..Self::default()
        }
    }

    /// The backup's standby daemons that stay in the restored cluster: those whose region serves among these
    /// `members`, and that are not listed in `members` themselves.
    fn standbys_of(&self, members: &[RegionName], witnesses: &[RegionName]) -> Vec<PeerNode> {
        let is_in = |names: &[RegionName], name: &str| names.iter().any(|known| **known == *name);
        let kept = self.standbys.iter().filter(|(name, _)| {
            let region = name.strip_suffix(STANDBY_SUFFIX).unwrap_or_default();
            is_in(members, region) && !is_in(witnesses, region) && !is_in(members, name)
        });
        kept.map(|(name, url)| PeerNode { region: name.as_str().into(), url: url.clone() }).collect()
    }
}

/// A decoded backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedPool {
    pub header: SavedHeader,
    pool: Pool,
}

impl SavedPool {
    /// Verifies and decodes a backup.
    ///
    /// # Errors
    /// Fails if the content is not a backup, is damaged, or has an unsupported format.
    pub fn read(content: &[u8]) -> io::Result<Self> {
        let (header, rest) = Self::split(content)?;
        Ok(Self { header, pool: snapshot::decode(rest)?.1 })
    }

    /// Verifies a backup without decoding its pool, which may have a newer format.
    ///
    /// # Errors
    /// Fails if the content is not a backup, or is damaged.
    pub fn verify(content: &[u8]) -> io::Result<SavedHeader> {
        Ok(Self::split(content)?.0)
    }

    /// The backup that a daemon would save if it ran on this data directory. A directory does not record its
    /// `redaction`.
    ///
    /// # Errors
    /// Fails if the directory is damaged, or a daemon uses it.
    pub fn of_data_dir(dir: &Path, redaction: Option<u64>) -> Result<Self, RaftError> {
        let identity = NodeIdentity::read(dir)?;
        let storage = |error: io::Error| RaftError::storage(dir, &error);
        let (purged, entries) = log::read_committed(&dir.join("log")).map_err(storage)?;
        let snapshots = SnapshotDir::open(dir.join("snapshots")).map_err(storage)?;
        let (mut meta, mut pool) = load_newest_snapshot(&snapshots, purged).map_err(storage)?;
        let in_snapshot = meta.last_log_id;
        for entry in entries.filter(|entry| Some(entry.log_id) > in_snapshot) {
            meta.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Normal(command) => {
                    _ = pool.apply(leadership(&entry.log_id.leader_id), command.entry())
                }
                EntryPayload::Membership(members) => {
                    meta.last_membership = Membership::new(meta.last_log_id, members)
                }
                EntryPayload::Blank => {}
            }
        }
        let members = meta.last_membership.membership().nodes().map(|(_, node)| node.clone());
        let time = pool.cluster().time(pool.raft_time()).unwrap_or_default();
        let header = SavedHeader {
            saved_at_ms: time.ceil_millis().try_into().unwrap_or(0),
            applied: meta.last_log_id.map_or(0, |log_id| log_id.index),
            redaction,
            ..SavedHeader::of(&identity, &pool, members)
        };
        Ok(Self { header, pool })
    }

    /// Verifies a backup's checksum, and splits it into its header and the encoded snapshot.
    fn split(content: &[u8]) -> io::Result<(SavedHeader, &[u8])> {
        let damaged = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
        let (body, sum) = content.split_at(content.len().saturating_sub(CHECKSUM_BYTES));
        let rest = body.strip_prefix(MAGIC).ok_or_else(|| {
            damaged("it was not written by `quorate snapshot save`, or comes from a newer version")
        })?;
        if blake3::hash(body).as_bytes().as_slice() != sum {
            return Err(damaged("it is damaged: its checksum is wrong"));
        }
        let cut_short = || damaged("it is damaged: it is cut short");
        let (length, rest) = rest.split_first_chunk::<4>().ok_or_else(cut_short)?;
        let length = usize::try_from(u32::from_be_bytes(*length)).map_err(io::Error::other)?;
        let (header, rest) = rest.split_at_checked(length).ok_or_else(cut_short)?;
        Ok((serde_json::from_slice(header)?, rest))
    }

    #[cfg(test)]
    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    fn write(&self, out: impl Write) -> io::Result<()> {
        let mut sum = blake3::Hasher::new();
        let inspect = |bytes: &[u8]| {
            sum.update(bytes);
        };
        let mut out = InspectWriter { out, inspect };
        out.write_all(MAGIC)?;
        let header = serde_json::to_vec(&self.header)?;
        out.write_all(&u32::try_from(header.len()).map_err(io::Error::other)?.to_be_bytes())?;
        out.write_all(&header)?;
        snapshot::write_to(&mut out, &SnapshotMeta::default(), &self.pool)?;
        let InspectWriter { mut out, .. } = out;
        out.write_all(sum.finalize().as_bytes())?;
        out.flush()
    }
}

/// Sends written bytes to a channel. It blocks, so it must run outside the async runtime.
struct ChunkSender {
    to: mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
}

impl Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = self.to.send(Ok(Bytes::copy_from_slice(bytes)));
        let taken = self.runtime.block_on(async { tokio::time::timeout(READER_TIMEOUT, chunk).await });
        taken.map_err(io::Error::other)?.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Raft {
    /// Streams a backup of the local pool, which needs no leader. An incomplete stream ends with an error.
    /// `guard` is dropped together with the clone of the pool.
    pub fn save(&self, guard: impl Send + 'static) -> BoxStream<'static, io::Result<Bytes>> {
        let node = &self.node;
        let applied = node.raft.metrics().borrow_watched().last_applied.map_or(0, |log_id| log_id.index);
        let pool = node.local.pool().read().clone();
        let members = self.status().members.into_iter();
        let members = members.map(|member| PeerNode { region: member.region, url: member.url });
        let since = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
        let header = SavedHeader {
            saved_at_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
            applied,
            redaction: node.client.peers.redaction,
            ..SavedHeader::of(&node.client.peers.me, &pool, members)
        };
        let (to, mut chunks) = mpsc::channel(1);
        let out =
            BufWriter::with_capacity(CHUNK_BYTES, ChunkSender { to: to.clone(), runtime: Handle::current() });
        task::spawn(async move {
            let write = move || {
                let written = SavedPool { header, pool }.write(out);
                drop(guard);
                written
            };
            if let Err(error) = task::in_background(write).await.flatten() {
                // Sending fails only if the reader is gone.
                let _ = to.send(Err(error)).await;
            }
        });
        stream::poll_fn(move |context| chunks.poll_recv(context)).boxed()
    }
}

/// Initializes one member's empty data directory from a backup, and returns its node id. Every member must be
/// restored from the same file, with the same `config.regions`.
///
/// # Errors
/// Fails if the backup has another cluster name or redaction, or if [`Pool::restored`] refuses the members.
/// Also fails if the directory is not empty or not writable.
pub async fn restore(config: &RaftConfig, saved: SavedPool, spent: AssumeSpent) -> Result<u64, RaftError> {
    let SavedPool { header, pool } = saved;
    let refuse = |what: String| Err(RaftError::Config(what));
    if header.cluster != config.cluster {
        return refuse(format!("the file is of cluster `{}`, not of `{}`", header.cluster, config.cluster));
    }
    if header.redaction != config.redaction {
        return refuse(
            "the file was saved with a different `redact` or key; restore it with the original ones".into(),
        );
    }
    let founders = initial_voters(config)?;
    let mut names: Vec<RegionName> = founders.values().map(|node| node.region.clone()).collect();
    let standbys = header.standbys_of(&names, &config.witnesses);
    let witnesses: Vec<RegionName> =
        config.witnesses.iter().chain(standbys.iter().map(|node| &node.region)).cloned().collect();
    names.extend(standbys.iter().map(|node| node.region.clone()));
    names.sort_unstable();
    let term = pool.term().div_euclid(NODE_IDS).saturating_add(1);
    let Some(pool) = pool.restored(&names, &witnesses, spent) else {
        return refuse("the file cannot be restored with these regions: all are witnesses, there are too many, or too many policy changes were pending".into());
    };
    let node_of =
        |name: &str| pool.region(name).and_then(|id| pool.member(id)).map_or(0, |member| member.node);
    let mut nodes: BTreeMap<_, _> =
        founders.into_values().map(|node| (node_of(&node.region), node)).collect();
    let first = nodes.keys().next().copied().unwrap_or_default();
    let leader_id = LeaderId { term, node_id: first };
    let last = LogId { leader_id, index: header.applied.saturating_add(RESTORE_INDEX_GAP) };
    let voters = nodes.keys().copied().collect();
    nodes.extend(standbys.into_iter().map(|node| (node_of(&node.region), node)));
    let members = openraft::Membership::new(vec![voters], nodes)
        .map_err(|error| RaftError::Config(error.to_string()))?;
    let meta =
        SnapshotMeta { last_log_id: Some(last), last_membership: Membership::new(Some(last), members) };
    let (dir, node) = (config.data_dir.clone(), node_of(&config.region));
    let storage = |error: io::Error| RaftError::Storage { path: dir.clone(), what: error.to_string() };
    NodeIdentity::ensure_empty(&dir)?;
    let mut log = LogStore::open(&dir.join("log")).map_err(storage)?;
    log.save_vote(&Vote { leader_id, committed: false }).await.map_err(storage)?;
    log.purge(last).await.map_err(storage)?;
    SnapshotDir::open(dir.join("snapshots")).and_then(|dir| dir.write(&meta, &pool)).map_err(storage)?;
    // Write the identity last, so that an interrupted restore leaves no directory that looks valid.
    NodeIdentity::write(&dir, &config.cluster, &config.region, node)?;
    Ok(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved() -> SavedPool {
        let header = SavedHeader { cluster: "prod".into(), applied: 7, ..SavedHeader::default() };
        SavedPool { header, pool: Pool::default() }
    }

    #[test]
    fn a_backup_round_trips_and_corruption_is_detected() {
        let mut bytes = Vec::new();
        saved().write(&mut bytes).unwrap();
        assert_eq!(SavedPool::read(&bytes).unwrap(), saved());
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 0x10;
            assert!(SavedPool::read(&bad).is_err(), "byte {at}");
            assert!(SavedPool::read(&bytes[..at]).is_err(), "cut at {at}");
        }
        assert!(SavedPool::read(b"QRSNAP\x05").is_err(), "a Raft snapshot is not a backup");
    }

    #[test]
    fn a_backup_of_an_unknown_format_can_be_verified_but_not_read() {
        let header = br#"{"cluster":"prod","later":true}"#;
        let length = u32::try_from(header.len()).unwrap().to_be_bytes();
        let mut content = [&MAGIC[..], &length, header, b"a pool of a later release"].concat();
        content.extend(blake3::hash(&content).as_bytes());
        assert_eq!(SavedPool::verify(&content).unwrap().cluster, "prod");
        assert!(SavedPool::read(&content).is_err());
        content[20] ^= 1;
        assert!(SavedPool::verify(&content).is_err());
    }
}
