//! The settings of a Raft node, and their validation.

use super::error::RaftError;
use super::types::{NODE_IDS, PeerNode};
use quorate_os::tls::TlsFiles;
use quorate_pool::REGIONS_MAX;
use quorate_quota::policy::RegionName;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The default of [`RaftConfig::rtt_max`].
pub const RTT_MAX_DEFAULT: Duration = Duration::from_millis(250);

/// The advice for operators when a peer's feature level is below
/// [`PEER_LEVEL_MIN`](quorate_pool::PEER_LEVEL_MIN), that is, its release is too old.
pub const UPGRADE_ADVICE: &str = "this release runs only beside 0.7.0, so upgrade every region to 0.7.0 first and \
     finish that upgrade, or stop all daemons and start them with this release; see \
     docs/operating/upgrade.md#from-older-releases";

/// The Raft settings of one region.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// This region's name.
    pub region: RegionName,
    /// The cluster's name; peers of another cluster are refused.
    pub cluster: String,
    /// The initial voters, this region included, with their peer URLs. Identical in every region.
    pub regions: Vec<(RegionName, String)>,
    /// The initial voters that serve no callers. Identical in every region.
    pub witnesses: Vec<RegionName>,
    /// Whether this node may found a new cluster. If false, the cluster exists already, and the node waits
    /// for it even if no peer answers.
    pub may_found: bool,
    /// Holds the log and the snapshots. It belongs permanently to one region of one cluster.
    pub data_dir: PathBuf,
    /// The result of [`find_node_id`](super::find_node_id). With `None`, the node asks the cluster at
    /// startup.
    ///
    /// Passing the result avoids a second lookup. If that one found the cluster unreachable, the node would
    /// take a wrong id from the configuration.
    pub node_id: Option<u64>,
    /// Mutual TLS between regions; without it only loopback peers are accepted.
    pub tls: Option<PeerTls>,
    /// The longest round trip between two regions. Raft's timeouts derive from it.
    pub rtt_max: Duration,
    /// A digest of the [redaction](quorate_quota::redaction) settings. Peers with another digest are refused,
    /// because their bucket ids differ.
    pub redaction: Option<u64>,
    /// The feature level that this node announces: [`FEATURE_LEVEL`](quorate_pool::FEATURE_LEVEL), unless a
    /// test imitates an older version.
    pub feature_level: u32,
}

/// Thresholds for log compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    /// The node takes a snapshot after this many entries, or sooner if they are large or slow to apply.
    pub snapshot_entries: u64,
    /// Entries that compaction retains, so that a slightly lagging follower needs no snapshot.
    pub entries_kept: u64,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { snapshot_entries: 8_192, entries_kept: 1_024 }
    }
}

/// PEM files for mutual TLS between regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTls {
    /// This region's certificate chain.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The authorities that must have issued the peers' certificates.
    pub ca: PathBuf,
}

impl PeerTls {
    /// The paths in the form that [`quorate_os::tls`] takes.
    #[must_use]
    pub fn files(&self) -> TlsFiles {
        TlsFiles { cert: self.cert.clone(), key: self.key.clone(), ca: Some(self.ca.clone()) }
    }
}

/// Validates the configured regions and returns them as the initial voters. Node ids count from 1 in the
/// order of the names.
pub(super) fn initial_voters(config: &RaftConfig) -> Result<BTreeMap<u64, PeerNode>, RaftError> {
    let mut regions = config.regions.clone();
    regions.sort_unstable();
    let refuse = |what: String| Err(RaftError::Config(what));
    if regions.len() > REGIONS_MAX {
        return refuse(format!("cluster.regions: {} regions are more than {REGIONS_MAX}", regions.len()));
    }
    if let Some(((twice, _), _)) = regions.iter().zip(regions.iter().skip(1)).find(|(a, b)| a.0 == b.0) {
        return refuse(format!("cluster.regions: `{twice}` is there twice; remove one"));
    }
    if !regions.iter().any(|(region, _)| *region == config.region) {
        return refuse(format!("cluster.regions: this region, `{}`, is not there; add it", config.region));
    }
    for (region, url) in &regions {
        let scheme = url.parse::<http::Uri>().ok().and_then(|uri| uri.scheme_str().map(str::to_owned));
        let (wanted, why) = if config.tls.is_some() {
            ("https", "there is peer_tls")
        } else {
            ("http", "there is no peer_tls")
        };
        if scheme.as_deref() != Some(wanted) {
            return refuse(format!("cluster.regions.{region}: `{url}` must be an {wanted}:// URL, as {why}"));
        }
    }
    let nodes = regions.into_iter().map(|(region, url)| PeerNode { region, url });
    Ok((1..NODE_IDS).zip(nodes).collect())
}

/// A digest of the initial voters and witnesses, which regions compare before they found a cluster.
pub(super) fn voters_digest(voters: &BTreeMap<u64, PeerNode>, witnesses: &[RegionName]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    for node in voters.values() {
        sum.update(node.region.as_bytes());
        let is_witness = witnesses.contains(&node.region);
        sum.update(if is_witness { b"\0witness\0" } else { b"\0" });
    }
    sum.finalize()
}
