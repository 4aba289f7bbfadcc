//! How a member (a region's main daemon) enters the Raft group at its start, and leaves it when it stops.

use super::credentials::Credentials;
use super::error::NodeError;
use quorate_config::Config;
use quorate_pool::FEATURE_LEVEL;
use quorate_quota::policy::Policy;
use quorate_raft::{self as raft, Raft, RaftConfig, RaftRole};
use quorate_server::listen::bind;
use quorate_server::{ServerError, admin};
use quorate_wiring as wiring;
use std::cmp::Reverse;
use std::net::{SocketAddr, TcpListener};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::watch;

/// How long a starting daemon waits for its peers before it opens a temporary admin server. Running peers
/// answer within this time.
const WAIT_WITHOUT_ADMIN_SERVER: Duration = Duration::from_millis(300);
/// The time that a handover of Raft leadership allows for the successor's disk write, on top of two round
/// trips.
const HANDOVER_SLACK: Duration = Duration::from_secs(1);
/// How long a stopping member waits for a Raft snapshot, which shortens its next start.
const LAST_SNAPSHOT_WITHIN: Duration = Duration::from_secs(3);

/// Waits until the cluster knows this daemon, and returns what [`start_raft`] needs.
pub async fn await_admission(
    config: &Config,
    admin: &TcpListener,
    credentials: &Credentials,
) -> Result<RaftConfig, NodeError> {
    if config.redact_key.is_none() && !config.redact.is_empty() {
        quorate_logging::warn!(
            "`redact` has no `redact_key_file`: anyone who sees bucket ids can recover the values by guessing"
        );
    }
    let mut raft = raft_config(config);
    raft.node_id = wait_for_node_id(&raft, admin, credentials).await?;
    if !config.cluster.names().contains(&config.region) {
        // This is a standby that was added after the founding, so `cluster.regions` lacks it. Its peers know
        // its URL from the Raft log.
        let scheme = if config.peer_tls.is_some() { "https" } else { "http" };
        raft.regions.push((config.region.clone(), format!("{scheme}://{}", config.listen.peer)));
    }
    Ok(raft)
}

/// Starts Raft, which serves its peers at `address` until [`leave`].
///
/// The address is bound only after Raft has started, because Raft calls its peers as it starts. Otherwise
/// members that start together would each wait for the others' answers until their calls time out.
pub async fn start_raft(
    config: RaftConfig,
    address: SocketAddr,
    policies: Vec<Policy>,
) -> Result<Raft, NodeError> {
    let raft = Raft::start(config, policies).await?;
    let peers = tokio::net::TcpListener::from_std(bind(address)?).map_err(ServerError::Listener)?;
    let serving = raft.clone();
    tokio::spawn(async move { serving.serve_peers(peers).await });
    Ok(raft)
}

/// Derives the Raft configuration from the region file.
#[must_use]
pub fn raft_config(config: &Config) -> RaftConfig {
    let config = &config.as_cluster_member();
    RaftConfig {
        region: config.region.clone(),
        cluster: config.cluster.name.to_string(),
        regions: config.cluster.regions.iter().map(|p| (p.name.clone(), p.url.to_string())).collect(),
        witnesses: config.cluster.witnesses.clone(),
        may_found: config.cluster.may_found,
        data_dir: config.data_dir.clone(),
        node_id: None,
        tls: config.peer_tls.as_ref().map(|tls| raft::PeerTls {
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            ca: tls.ca.clone(),
        }),
        rtt_max: config.cluster.rtt_max,
        redaction: wiring::redaction(config).fingerprint(),
        feature_level: FEATURE_LEVEL,
    }
}

/// Waits until the peers have told this member its Raft node id, or it may found the cluster. Meanwhile a
/// temporary admin server reports the reason for the wait at `/readyz`.
async fn wait_for_node_id(
    config: &RaftConfig,
    listener: &TcpListener,
    credentials: &Credentials,
) -> Result<Option<u64>, NodeError> {
    let waits_for = watch::Sender::new(None);
    let mut node_id = pin!(raft::find_node_id(config, &waits_for));
    if let Ok(found) = tokio::time::timeout(WAIT_WITHOUT_ADMIN_SERVER, node_id.as_mut()).await {
        return Ok(found?);
    }
    let (stop, stopping) = watch::channel(false);
    let listener = listener.try_clone().map_err(ServerError::Listener)?;
    let routes = admin::waiting_router(waits_for.subscribe());
    let serving = tokio::spawn(admin::serve(listener, credentials.admin_tls(), routes, stopping));
    let found = node_id.await;
    stop.send_replace(true);
    // This closes only the clone; the admin server reuses the original listener.
    let _ = serving.await;
    Ok(found?)
}

/// Stops Raft. Call this after the last proposal: a leader accepts none once it has named a successor.
pub async fn leave(raft: &Raft) {
    step_down(raft).await;
    raft.prepare_restart(LAST_SNAPSHOT_WITHIN).await;
    raft.shutdown().await;
}

/// Hands Raft leadership to another voter, if this node leads. An election would keep every region from
/// getting leases for seconds.
async fn step_down(raft: &Raft) {
    let status = raft.status();
    if status.role != RaftRole::Leader || status.is_partitioned() {
        return;
    }
    let voters = status.peers.iter().filter(|peer| peer.voter && peer.reachable);
    let Some(next) = voters.max_by_key(|peer| (peer.matched, Reverse(peer.rtt))) else { return };
    let (to, within) = (&next.region, next.rtt.unwrap_or_default() * 2 + HANDOVER_SLACK);
    match tokio::time::timeout(within, raft.transfer_leader(to)).await {
        Ok(Ok(())) => quorate_logging::info!(%to, "handed leadership over"),
        _ => quorate_logging::info!(%to, "the handover of leadership is unconfirmed; an election may follow"),
    }
}
