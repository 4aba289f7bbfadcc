//! Finds the node id of a region whose data directory is empty, and checks that it has not lost data.
//!
//! In a new cluster, the id is the region's position among the configured regions, sorted by name. An
//! existing cluster assigns the id, and an unknown region waits until an operator adds it.

use super::config::RaftConfig;
use super::data_dir::{self, KnownPeers, NodeIdentity};
use super::environment::{Environment, OsEnvironment};
use super::error::RaftError;
use super::network::client::{Client, PeerCallError, PeerLane};
use super::network::peers::{Peer, Peers};
use super::network::wire::{self, MembershipReply, MembershipRequest, PeerRefusal, path};
use super::timing::Timing;
use futures::future::join_all;
use quorate_os::tls::{TlsFiles, WatchedFiles};
use quorate_quota::policy::{RegionName, STANDBY_SUFFIX};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The pause between lookups.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// The command line with which an operator adds this region, witness or standby. The cluster treats a standby
/// daemon as a witness, a node that only votes.
#[must_use]
pub fn add_command(region: &str, url: &str, is_witness: bool) -> String {
    let flag = match is_witness {
        true if region.ends_with(STANDBY_SUFFIX) => " --standby",
        true => " --witness",
        false => "",
    };
    format!("quorate region add {region} --url {url}{flag}")
}

/// Waits until the cluster assigns this region a node id, and publishes the reason for waiting in
/// `wait_reason`.
///
/// Returns `None` if the data directory already holds an id, or if no peer reports an existing cluster.
///
/// # Errors
/// The TLS files are unusable.
pub async fn find_node_id(
    config: &RaftConfig,
    wait_reason: &watch::Sender<Option<String>>,
) -> Result<Option<u64>, RaftError> {
    find_in(config, wait_reason, &OsEnvironment).await
}

/// Like [`find_node_id`], in the given environment.
pub(super) async fn find_in(
    config: &RaftConfig,
    wait_reason: &watch::Sender<Option<String>>,
    environment: &impl Environment,
) -> Result<Option<u64>, RaftError> {
    if NodeIdentity::exists(&config.data_dir) {
        return Ok(None);
    }
    let me = NodeIdentity::unassigned(&config.cluster, &config.region);
    let peers = Peers::new(me, KnownPeers::disabled(), &config.regions);
    let peers = Arc::new(peers.with_redaction(config.redaction).with_feature_level(config.feature_level));
    let connect = || Client::new(Arc::clone(&peers), Timing::new(config.rtt_max), config.tls.as_ref());
    let mut client = environment.client(connect()?);
    let files = config.tls.as_ref().map(|tls| tls.files());
    let mut watched = WatchedFiles::new(files.iter().flat_map(TlsFiles::paths));
    // Only a standby daemon can be missing from its own list of regions. It never founds a cluster.
    let is_standby = config.regions.iter().all(|(name, _)| *name != config.region);
    let mut founded = is_standby || !config.may_found;
    loop {
        let newest = newest_membership(&client, &config.region).await;
        founded |= newest.is_some();
        match newest.map(|reply| reply.node_id) {
            Some(Some(node)) => {
                wait_reason.send_replace(None);
                return Ok(Some(node));
            }
            Some(None) => {
                let region = &config.region;
                let command = add_command(region, "URL", is_standby || config.witnesses.contains(region));
                wait(wait_reason, format!("region `{region}` is not a member yet: run `{command}`"));
            }
            None if !founded => return Ok(None),
            None => {
                let why = client.peers.all().into_iter().find_map(|peer| peer.failure());
                let why = why.unwrap_or_else(|| "check `cluster.regions` and `peer_tls`".into());
                let or =
                    if config.may_found { "" } else { "; to found a new cluster, give it a `cluster.name`" };
                wait(wait_reason, format!("no region of the cluster answers: {why}{or}"));
            }
        }
        tokio::time::sleep(LOOKUP_INTERVAL).await;
        // Reload changed TLS files, since a certificate may be what keeps the daemon out. If a certificate
        // arrives before its key, the key triggers another reload.
        if watched.changed()
            && let Ok(renewed) = connect()
        {
            client = environment.client(renewed);
        }
    }
}

fn wait(wait_reason: &watch::Sender<Option<String>>, why: String) {
    if wait_reason.send_if_modified(|reason| reason.replace(why.clone()).as_ref() != Some(&why)) {
        quorate_logging::warn!("{why}");
    }
}

/// Asks all peers, and returns the most current reply among those that report an existing cluster.
async fn newest_membership(client: &Client, region: &RegionName) -> Option<MembershipReply> {
    let fetch_membership = async |peer: Arc<Peer>| fetch_membership(client, &peer, region).await;
    let mut newest: Option<MembershipReply> = None;
    for reply in join_all(client.peers.all().into_iter().map(fetch_membership)).await.into_iter().flatten() {
        if reply.initialized && newest.as_ref().is_none_or(|n| n.applied < reply.applied) {
            newest = Some(reply);
        }
    }
    newest
}

/// Asks a peer for the node id of `region` and the current members.
pub(super) async fn fetch_membership(
    client: &Client,
    peer: &Peer,
    region: &RegionName,
) -> Option<MembershipReply> {
    let limits = (client.timing.call_timeout(), wire::CALL_BYTES_MAX);
    let describe_membership = MembershipRequest { region: region.clone() };
    client.call(peer, PeerLane::Control, path::WHO, &describe_membership, limits).await.ok()
}

/// Fails if a peer remembers this region with another data directory.
///
/// Unreachable peers do not block startup. They refuse this node's calls later, as [`data_dir`] explains.
pub(super) async fn check_no_data_lost(client: &Client, dir: &Path) -> Result<(), RaftError> {
    let fetch_membership = async |peer: Arc<Peer>| (client.hello(&peer, 0).await, peer);
    for answer in join_all(client.peers.all().into_iter().map(fetch_membership)).await {
        if let (Err(PeerCallError::Refused(PeerRefusal::Instance)), peer) = answer {
            reset_data_dir(client, dir);
            return Err(RaftError::DataLost { path: dir.to_owned(), peer: peer.region.clone() });
        }
    }
    Ok(())
}

/// Empties a data directory that holds no entries, so that the next start sees it as new.
pub(super) fn reset_data_dir(client: &Client, dir: &Path) {
    client.peers.stop_recording();
    let undo = std::fs::remove_dir_all(dir.join("log"))
        .and_then(|()| std::fs::remove_dir_all(dir.join("snapshots")))
        .and_then(|()| data_dir::remove_identity(dir));
    if let Err(error) = undo {
        quorate_logging::warn!(fault = %error, dir = %dir.display(), "cannot clean up an empty data directory");
    }
}
