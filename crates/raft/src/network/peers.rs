//! The other regions: their addresses, their health, and the checks of their identity.
//!
//! An *instance* is the random number that identifies one data directory.

mod peer;

pub(crate) use peer::{Peer, announced_feature_level};

use super::wire::{PeerRefusal, header};
use crate::data_dir::{KnownPeers, NodeIdentity};
use http::HeaderMap;
use peer::CallLimit;
use quorate_pool::{FEATURE_LEVEL, REGIONS_MAX};
use quorate_quota::policy::RegionName;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

/// A suffix that marks a peer URL in the Raft membership as overriding the configured URL. Every release
/// ignores trailing slashes, so the mark needs no new format.
const OVERRIDE_MARK: &str = "//";

/// `url` with the mark that makes it override the URL in each region's configuration, once it is in the Raft
/// membership.
pub(crate) fn overriding_url(url: &str) -> String {
    format!("{url}{OVERRIDE_MARK}")
}

/// Whether a URL from the Raft membership has the mark of [`overriding_url`].
pub(crate) fn is_overriding(url: &str) -> bool {
    url.ends_with(OVERRIDE_MARK)
}

/// The region, node id and instance in a request's headers.
type StatedIdentity = (RegionName, Option<u64>, u64);

/// All regions but this one.
#[derive(Debug)]
pub(crate) struct Peers {
    pub me: NodeIdentity,
    known: KnownPeers,
    /// The peer URLs in this region's configuration.
    configured: BTreeMap<RegionName, String>,
    directory: RwLock<Directory>,
    /// Peers that report that this node was removed.
    removed_by: Mutex<BTreeSet<RegionName>>,
    /// The digest of this region's redaction settings.
    pub redaction: Option<u64>,
    /// The feature level that this node announces.
    pub feature_level: u32,
    /// One rate limit for all callers that are not peers.
    non_member_calls: CallLimit,
}

/// The current peers, and their Raft node ids.
#[derive(Debug, Default)]
struct Directory {
    peers: BTreeMap<RegionName, Arc<Peer>>,
    /// The newest membership that this node knows. Until there is one, the configuration defines the peers.
    members: Option<MemberList>,
    /// For each region, the highest node id that openraft replicates to. Replication can start before
    /// `members` lists the node.
    targets: BTreeMap<RegionName, u64>,
    /// The first node id that this process saw for each region. The configured URL applies only to that node.
    first_node_ids: BTreeMap<RegionName, u64>,
}

#[derive(Debug)]
struct MemberList {
    /// The index of the membership's log entry.
    index: u64,
    /// The list comes from this node's log. Any later list from that log replaces it, even with a lower
    /// index, because uncommitted entries can be truncated.
    from_own_log: bool,
    nodes: BTreeMap<RegionName, u64>,
}

impl Peers {
    pub fn new(me: NodeIdentity, known: KnownPeers, regions: &[(RegionName, String)]) -> Self {
        let configured = regions.iter().cloned().collect();
        let (directory, removed_by, non_member_calls) = Default::default();
        let peers = Self {
            me,
            known,
            configured,
            directory,
            removed_by,
            redaction: None,
            feature_level: FEATURE_LEVEL,
            non_member_calls,
        };
        for (region, url) in regions {
            peers.directory_mut().add(&peers.me, Peer::new(region, url, None));
        }
        peers
    }

    pub fn with_redaction(self, redaction: Option<u64>) -> Self {
        Self { redaction, ..self }
    }

    pub fn with_feature_level(self, feature_level: u32) -> Self {
        Self { feature_level, ..self }
    }

    /// Counts a call that says it comes from `region`, and returns whether it is within the rate limit.
    pub fn count_call(&self, region: &str) -> bool {
        self.get(region).map_or_else(|| self.non_member_calls.count(), |peer| peer.calls.count())
    }

    /// Registers a replication target, which the newest membership may not list yet.
    pub fn add_target(&self, node: u64, region: &RegionName, url: &str) {
        let mut directory = self.directory_mut();
        let peer = self.peer_for(&directory, node, region, url);
        let target = directory.targets.entry(region.clone()).or_insert(node);
        *target = node.max(*target);
        directory.add(&self.me, peer);
    }

    /// Replaces the peers with the membership at log position `index`, unless a newer one is known.
    ///
    /// The list comes from this node's log, or else from a peer that has applied it. A configured URL
    /// overrides the one in the log, unless the region has rejoined as another node or has an
    /// [`overriding_url`].
    pub fn set_members(&self, index: u64, members: &[(u64, RegionName, String)], from_own_log: bool) {
        let mut directory = self.directory_mut();
        let newer = directory
            .members
            .as_ref()
            .is_none_or(|known| index > known.index || from_own_log && known.from_own_log);
        if members.is_empty() || !newer {
            return;
        }
        let mut nodes = BTreeMap::new();
        let mut listed = BTreeMap::new();
        let mut sorted: Vec<_> = members.iter().collect();
        sorted.sort_unstable(); // If a region appears twice, the higher node id wins.
        for (node, region, url) in sorted {
            nodes.insert(region.clone(), *node);
            directory.first_node_ids.entry(region.clone()).or_insert(*node);
            listed.insert(region.clone(), self.peer_for(&directory, *node, region, url));
        }
        directory
            .peers
            .retain(|region, peer| listed.get(region).is_some_and(|listed| listed.has_urls_of(peer)));
        for peer in listed.into_values() {
            directory.add(&self.me, peer);
        }
        directory.members = Some(MemberList { index, from_own_log, nodes });
    }

    /// The node id that calls to `region` are addressed to.
    pub fn target_node_id(&self, region: &str) -> Option<u64> {
        let directory = self.directory();
        directory.node(region).max(directory.targets.get(region).copied())
    }

    pub fn get(&self, region: &str) -> Option<Arc<Peer>> {
        self.directory().peers.get(region).cloned()
    }

    /// All peers, sorted by name.
    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.directory().peers.values().cloned().collect()
    }

    /// The recorded instance (data directory number) of `region`, unless it was recorded for another node id
    /// than the region's current one.
    pub fn instance(&self, region: &str) -> Option<u64> {
        let (node, instance) = self.known.get(region)?;
        let same = node.zip(self.directory().node(region)).is_none_or(|(recorded, now)| recorded == now);
        same.then_some(instance)
    }

    /// Checks a request's identity headers before it is handled. Writes to disk on a peer's first call.
    pub fn admit(&self, headers: &HeaderMap, allow_non_member: bool) -> Result<(), PeerRefusal> {
        let Some((region, node, instance)) = self.check_headers(headers, allow_non_member)? else {
            return Ok(());
        };
        if self.verify_or_record(&region, node, instance) { Ok(()) } else { Err(PeerRefusal::Instance) }
    }

    /// The checks of [`Self::admit`] that write nothing to disk. Returns the caller's stated identity, or
    /// `None` if `allow_non_member` is set.
    pub fn check_headers(
        &self,
        headers: &HeaderMap,
        allow_non_member: bool,
    ) -> Result<Option<StatedIdentity>, PeerRefusal> {
        let get = |name| headers.get(name).and_then(|value| value.to_str().ok());
        if get(header::PROTOCOL) != Some(super::wire::PROTOCOL) {
            return Err(PeerRefusal::Protocol);
        }
        if get(header::CLUSTER) != Some(&self.me.cluster) {
            return Err(PeerRefusal::Cluster);
        }
        if get(header::TO) != Some(&self.me.region) {
            return Err(PeerRefusal::Target);
        }
        let caller = self.caller(headers);
        if matches!(caller, Err(PeerRefusal::Removed)) && !allow_non_member {
            // Report removal ahead of other errors, because the removed region keeps admitting requests until
            // it learns of it. If the cluster was restored meanwhile, the instance check below would hide the
            // removal.
            return Err(PeerRefusal::Removed);
        }
        if get(header::TO_INSTANCE).is_some_and(|to| to.parse() != Ok(self.me.instance)) {
            return Err(PeerRefusal::TargetInstance);
        }
        if !self.has_same_redaction(headers) {
            return Err(PeerRefusal::Redaction);
        }
        if allow_non_member {
            return Ok(None);
        }
        // A node that reached no peer at startup took its id from the configuration. It must not accept
        // entries addressed to the id that the cluster gave its region.
        if get(header::TO_NODE).is_some_and(|to| to.parse() != Ok(self.me.node_id)) {
            return Err(PeerRefusal::TargetInstance);
        }
        caller.map(Some)
    }

    /// The identity that the caller states, checked against the membership.
    fn caller(&self, headers: &HeaderMap) -> Result<StatedIdentity, PeerRefusal> {
        let get = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let region = get(header::REGION).ok_or(PeerRefusal::NotMember)?;
        let node = get(header::NODE).and_then(|n| n.parse().ok());
        let instance = get(header::INSTANCE).and_then(|n| n.parse().ok()).ok_or(PeerRefusal::NotMember)?;
        let Some(from) = self.get(region) else {
            // The caller is either a former member that this node has met, or a member that it does not know
            // yet.
            let has_left =
                self.known.get(region).is_some_and(|(recorded, known)| known == instance || recorded > node);
            return Err(if has_left { PeerRefusal::Removed } else { PeerRefusal::NotMember });
        };
        match node.zip(self.directory().node(region)) {
            Some((node, member)) if node < member => Err(PeerRefusal::Removed),
            Some((node, member)) if node > member => Err(PeerRefusal::NotMember),
            _ => Ok((from.region.clone(), node, instance)),
        }
    }

    /// Whether the sender has the same redaction settings, and so the same bucket ids.
    pub fn has_same_redaction(&self, headers: &HeaderMap) -> bool {
        let theirs = headers.get(header::REDACTION).map(|value| value.to_str().unwrap_or_default());
        theirs == self.redaction.map(|digest| digest.to_string()).as_deref()
    }

    /// Checks a peer against the membership and its recorded identity. Records the identity at first contact,
    /// or when the region has rejoined under a new node id.
    pub fn verify_or_record(&self, region: &RegionName, node: Option<u64>, instance: u64) -> bool {
        let listed = self.directory().node(region);
        if node.zip(listed).is_some_and(|(node, listed)| node != listed) {
            return false;
        }
        self.known.verify_or_record(region, node, instance).unwrap_or_else(|error| {
            quorate_logging::error!(fault = %error, "cannot record a peer in data_dir; its calls are refused until that works");
            false
        })
    }

    /// Stops persisting peer identities, because the data directory is being emptied.
    pub fn stop_recording(&self) {
        self.known.close();
    }

    /// Records that `region` refused this node.
    pub fn refused_by(&self, region: &RegionName, refusal: PeerRefusal) {
        if refusal == PeerRefusal::Removed && self.removed_by_mut().insert(region.clone()) {
            quorate_logging::warn!(by = %region, "a peer reports that this region has been removed from the cluster");
        }
    }

    /// Records that `region` treats this node as a member.
    pub fn accepted_by(&self, region: &RegionName) {
        self.removed_by_mut().remove(region);
    }

    /// Whether a peer reports this node as removed, and no peer that answered within `max_age` disagrees.
    pub fn is_removed(&self, max_age: Duration) -> bool {
        let reporters = self.removed_by_mut().clone();
        let contradicts = |peer: &Arc<Peer>| peer.reachable(max_age) && !reporters.contains(&peer.region);
        !reporters.is_empty() && !self.all().iter().any(contradicts)
    }

    pub fn region_of(&self, node: u64) -> Option<RegionName> {
        let directory = self.directory();
        let mut nodes = directory.members.as_ref()?.nodes.iter();
        nodes.find(|(_, id)| **id == node).map(|(region, _)| region.clone())
    }

    /// Builds the peer for a member that has `url` in the Raft membership, choosing between that URL and the
    /// configured one.
    fn peer_for(&self, directory: &Directory, node: u64, region: &RegionName, url: &str) -> Peer {
        let rejoined = directory.first_node_ids.get(region).is_some_and(|first| node > *first);
        let configured = self.configured.get(region).filter(|_| !rejoined).map(String::as_str);
        if url.ends_with(OVERRIDE_MARK) {
            // The configured URL remains a way to reach a region that moves while there is no quorum.
            return Peer::new(region, url, configured);
        }
        Peer::new(region, configured.unwrap_or(url), None)
    }

    /// Replaces `old` with `new`, unless a change of members has replaced it first.
    pub fn replace(&self, old: &Peer, new: Peer) {
        if let Some(peer) = self.directory_mut().peers.get_mut(&old.region).filter(|now| now.has_urls_of(old))
        {
            *peer = Arc::new(new);
        }
    }

    fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn directory_mut(&self) -> RwLockWriteGuard<'_, Directory> {
        self.directory.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn removed_by_mut(&self) -> MutexGuard<'_, BTreeSet<RegionName>> {
        self.removed_by.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Directory {
    fn add(&mut self, me: &NodeIdentity, peer: Peer) {
        if peer.region != me.region && self.peers.len() < REGIONS_MAX {
            self.peers.entry(peer.region.clone()).or_insert_with(|| Arc::new(peer));
        }
    }

    fn node(&self, region: &str) -> Option<u64> {
        self.members.as_ref()?.nodes.get(region).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(dir: &std::path::Path) -> Peers {
        let regions = [("a", "http://a/"), ("b", "http://b:1"), ("c", "http://c:1")];
        let regions: Vec<(RegionName, String)> =
            regions.iter().map(|(name, url)| ((*name).into(), (*url).into())).collect();
        let me = NodeIdentity::unassigned("test", &"a".into());
        Peers::new(me, KnownPeers::open(dir).unwrap(), &regions)
    }

    fn members(members: &[(u64, &str, &str)]) -> Vec<(u64, RegionName, String)> {
        members.iter().map(|(node, region, url)| (*node, (*region).into(), (*url).into())).collect()
    }

    fn headers(me: &NodeIdentity, region: &str, node: u64, instance: u64) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::PROTOCOL, super::super::wire::PROTOCOL.parse().unwrap());
        headers.insert(header::CLUSTER, "test".parse().unwrap());
        headers.insert(header::TO, me.region.parse().unwrap());
        headers.insert(header::REGION, region.parse().unwrap());
        headers.insert(header::NODE, node.into());
        headers.insert(header::INSTANCE, instance.into());
        headers
    }

    #[test]
    fn peers_follow_the_members() {
        let temp = tempfile::tempdir().unwrap();
        let peers = peers(temp.path());
        let urls = || peers.all().iter().map(|peer| peer.url.clone()).collect::<Vec<_>>();
        assert_eq!(urls(), ["http://b:1", "http://c:1"]);
        let founders = [(1, "a", "http://x"), (2, "b", "http://x"), (3, "c", "http://x")];
        peers.set_members(5, &members(&founders), true);
        assert_eq!(urls(), ["http://b:1", "http://c:1"], "configured URLs override the log");
        peers.set_members(9, &members(&[(1, "a", ""), (2, "b", ""), (4, "d", "http://d:1/")]), false);
        assert_eq!(urls(), ["http://b:1", "http://d:1"]);
        peers.set_members(8, &members(&founders), true);
        assert_eq!(urls(), ["http://b:1", "http://d:1"], "an older list is ignored");
        peers.set_members(10, &members(&[(1, "a", ""), (2, "b", ""), (5, "c", "http://c:7")]), true);
        assert_eq!(urls(), ["http://b:1", "http://c:7"], "a rejoined region uses its new URL");
        peers.set_members(7, &members(&[(1, "a", ""), (2, "b", "")]), false);
        assert_eq!(urls().len(), 2, "a lagging peer's list is ignored");
        peers.set_members(7, &members(&[(1, "a", ""), (2, "b", "")]), true);
        assert_eq!(urls(), ["http://b:1"], "the node's own log was truncated");
        assert_eq!((peers.target_node_id("b"), peers.target_node_id("d")), (Some(2), None));
        peers.add_target(6, &"d".into(), "http://d:1");
        assert_eq!(
            (peers.directory().node("d"), peers.target_node_id("d")),
            (None, Some(6)),
            "a target is addressed before it is listed"
        );
    }

    #[test]
    fn previous_incarnations_are_refused() {
        let temp = tempfile::tempdir().unwrap();
        let peers = peers(temp.path());
        let admit = |region, node, instance| peers.admit(&headers(&peers.me, region, node, instance), false);
        peers.set_members(5, &members(&[(1, "a", ""), (2, "b", ""), (3, "c", "")]), true);
        assert_eq!(admit("c", 3, 77), Ok(()));
        assert_eq!(admit("c", 3, 78), Err(PeerRefusal::Instance));
        assert_eq!(admit("d", 4, 79), Err(PeerRefusal::NotMember));
        let mut addressed = headers(&peers.me, "c", 3, 77);
        addressed.insert(header::TO_NODE, peers.me.node_id.into());
        assert_eq!(peers.admit(&addressed, false), Ok(()));
        addressed.insert(header::TO_NODE, 4.into());
        assert_eq!(peers.admit(&addressed, false), Err(PeerRefusal::TargetInstance));
        assert_eq!(peers.admit(&addressed, true), Ok(()), "a membership request skips the node id check");
        assert_eq!(peers.admit(&headers(&peers.me, "d", 4, 79), true), Ok(()));
        peers.set_members(6, &members(&[(1, "a", ""), (2, "b", "")]), true);
        assert_eq!(admit("c", 3, 77), Err(PeerRefusal::Removed));
        assert_eq!(admit("c", 5, 80), Err(PeerRefusal::NotMember), "the new node is not listed yet");
        peers.set_members(7, &members(&[(1, "a", ""), (2, "b", ""), (5, "c", "")]), true);
        assert_eq!(peers.instance("c"), None, "the recorded instance belongs to the old node");
        assert_eq!(admit("c", 5, 80), Ok(()));
        assert_eq!(peers.instance("c"), Some(80));
        assert_eq!(admit("c", 3, 77), Err(PeerRefusal::Removed));
        let mut stale = headers(&peers.me, "c", 3, 77);
        stale.insert(header::TO_INSTANCE, (peers.me.instance + 1).into());
        assert_eq!(
            peers.admit(&stale, false),
            Err(PeerRefusal::Removed),
            "removal is reported ahead of a stale target instance"
        );
        assert_eq!(admit("c", 5, 77), Err(PeerRefusal::Instance));
        assert_eq!(admit("c", 6, 81), Err(PeerRefusal::NotMember));
    }
}
