//! Opens the data directory, assembles a node and spawns its background tasks.

use super::acknowledged::AcknowledgedVersion;
use super::batcher::ProposalQueue;
use super::config::{LogLimits, RaftConfig, initial_voters, voters_digest};
use super::data_dir::{KnownPeers, NodeIdentity, close_to_others};
use super::disk::Disk;
use super::environment::Environment;
use super::error::RaftError;
use super::network::client::Client;
use super::network::peers::Peers;
use super::node::{LeaderContact, RaftNode};
use super::snapshot::SnapshotDir;
use super::state_machine::{OpenRaft, StateMachine};
use super::task::blocking;
use super::timing::Timing;
use super::watermarks::Watermarks;
use super::{erasure, founding, maintenance, members, node_id};
use arc_swap::ArcSwapOption;
use quorate_quota::policy::{Policy, RegionName};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{Semaphore, watch};

/// The most forwarded proposals whose bodies are read concurrently.
const PROPOSAL_READS_MAX: usize = 64;

/// Starts a node and its background tasks. See [`super::Raft::start`].
pub(super) async fn start<E: Environment>(
    config: RaftConfig,
    first_policies: Vec<Policy>,
    limits: LogLimits,
    environment: E,
) -> Result<Arc<RaftNode>, RaftError> {
    let voters = initial_voters(&config)?;
    let assigned_id = match config.node_id {
        Some(found) => Some(found),
        None => node_id::find_in(&config, &watch::Sender::new(None), &environment).await?,
    };
    let me = voters.iter().find(|(_, node)| node.region == config.region).map_or(0, |(&id, _)| id);
    let me = assigned_id.unwrap_or(me);
    let timing = Timing::new(config.rtt_max);
    let dir = config.data_dir.clone();
    let (cluster, region) = (config.cluster.clone(), config.region.clone());
    let (environment, opened) = blocking(move || {
        let opened = open(&environment, &dir, &cluster, &region, me);
        (environment, opened)
    })
    .await
    .map_err(|e| RaftError::Config(e.to_string()))?;
    let OpenedDataDir { identity, known, acknowledged, fresh, log, machine, disk, watermarks } = opened?;
    let me = identity.node_id;
    let peers = Peers::new(identity, known, &config.regions).with_redaction(config.redaction);
    let peers = peers.with_feature_level(config.feature_level);
    let peers = Arc::new(peers);
    let mut client = environment.client(Client::new(peers, timing, config.tls.as_ref())?);
    (client.disk, client.watermarks) = (disk, Arc::new(watermarks));
    if fresh {
        node_id::check_no_data_lost(&client, &config.data_dir).await?;
    }
    let (local, snapshots, files) = (machine.local(), machine.snapshots(), E::files(&log));
    let settings =
        timing.config(&config.cluster, limits).validate().map_err(|e| RaftError::Config(e.to_string()))?;
    let raft = OpenRaft::new(me, Arc::new(settings), client.clone(), log, machine)
        .await
        .map_err(|e| RaftError::Storage { path: config.data_dir.clone(), what: e.to_string() })?;
    let tls = config.tls.as_ref().map(|tls| tls.files().server(&["h2"])).transpose()?;
    let node = Arc::new(RaftNode {
        proposals: ProposalQueue::start(raft.clone(), Arc::clone(&local), environment.observer()),
        voters_digest: voters_digest(&voters, &config.witnesses),
        raft,
        local,
        client,
        snapshots,
        snapshot_permits: Semaphore::new(1),
        proposal_permits: Semaphore::new(PROPOSAL_READS_MAX),
        query_handler: OnceLock::new(),
        query_permits: Semaphore::new(1),
        change_permits: Arc::new(Semaphore::new(1)),
        leader_contact: LeaderContact::default(),
        voters,
        witnesses: config.witnesses,
        acknowledged: Arc::new(acknowledged),
        data_dir: config.data_dir,
        tls: ArcSwapOption::from(tls),
        tls_files: config.tls,
        fatal_error: Mutex::new(None),
        tasks: Mutex::default(),
    });
    node.spawn(founding::found_cluster(Arc::clone(&node), first_policies, config.may_found));
    node.spawn(maintenance::take_snapshots(Arc::clone(&node)));
    node.spawn(maintenance::advance_raft_time(Arc::clone(&node)));
    node.spawn(maintenance::note_quorum_contact(Arc::clone(&node)));
    node.spawn(maintenance::ping_all(Arc::clone(&node)));
    node.spawn(members::follow_members(Arc::clone(&node)));
    node.spawn(members::finish_changes(Arc::clone(&node)));
    if let Some(log) = files {
        node.spawn(erasure::drop_erased_names(Arc::clone(&node), log));
    }
    Ok(node)
}

/// The contents of an opened data directory.
struct OpenedDataDir<L> {
    identity: NodeIdentity,
    known: KnownPeers,
    acknowledged: AcknowledgedVersion,
    /// The directory had no identity yet, and got one just now.
    fresh: bool,
    log: L,
    machine: StateMachine,
    disk: Arc<Disk>,
    watermarks: Watermarks,
}

fn open<E: Environment>(
    environment: &E,
    dir: &Path,
    cluster: &str,
    region: &RegionName,
    node_id: u64,
) -> Result<OpenedDataDir<E::Log>, RaftError> {
    let (identity, fresh) = NodeIdentity::open(dir, cluster, region, node_id)?;
    close_to_others(dir);
    let storage = |error: std::io::Error| RaftError::storage(dir, &error);
    let disk = Arc::new(Disk::retrying());
    // Open the log and the snapshots first: they tell whether a newer release has written the directory,
    // which could make the other files unreadable.
    let (log, purged) = environment.open_log(&dir.join("log"), &disk).map_err(storage)?;
    let snapshots = SnapshotDir::open(dir.join("snapshots")).map_err(storage)?;
    let machine =
        StateMachine::open(identity.node_id, snapshots, purged, environment.observer()).map_err(storage)?;
    let (known, acknowledged) = (KnownPeers::open(dir)?, AcknowledgedVersion::open(dir)?);
    let watermarks = Watermarks::open(dir, identity.instance, Arc::clone(&disk))?;
    if watermarks.is_old_copy() {
        return Err(RaftError::OldCopy { path: dir.to_owned(), region: region.clone() });
    }
    let machine = machine.on_disk(Arc::clone(&disk));
    Ok(OpenedDataDir { identity, known, acknowledged, fresh, log, machine, disk, watermarks })
}
