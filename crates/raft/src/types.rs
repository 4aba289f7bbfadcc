//! openraft's type parameters, their encoding on disk and between regions, and the size limits of an entry.

pub(super) use quorate_pool::NODE_IDS;
use quorate_pool::{Applied, Entry, FEATURE_LEVEL, Op};
use quorate_quota::policy::RegionName;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::sync::Arc;

/// The most operations in one log entry, and so in one proposal.
pub const OPS_MAX: usize = 4_096;
/// The largest encoded size of one log entry's operations.
pub const ENTRY_BYTES_MAX: usize = 1_024 * 1_024;

openraft::declare_raft_types!(
    /// Leaders are ordered by (term, node id). Two candidates in one term do not block each other: the
    /// greater id wins.
    pub TypeConfig:
        D = Command,
        R = Response,
        NodeId = u64,
        Node = PeerNode,
        LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>,
        AsyncRuntime = super::sim::runtime::SimRuntime,
);

pub(super) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(super) type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
pub(super) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(super) type LogEntry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(super) type Payload = openraft::type_config::alias::EntryPayloadOf<TypeConfig>;
pub(super) type Membership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot =
    openraft::type_config::alias::SnapshotOf<TypeConfig, super::snapshot::SnapshotFile>;
pub(super) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
/// The reply to an append, without openraft's hint on a conflict, which the peer protocol does not carry.
pub(super) type AppendReply = openraft::raft::StreamAppendResult<TypeConfig>;

/// A number that grows with every leader, even when openraft elects two in one term.
///
/// The pool uses it as the *term* of log entries and their timestamps, because the lease protocol requires
/// one leader per term.
pub(super) fn leadership(leader: &LeaderId) -> u64 {
    leader.term.saturating_mul(NODE_IDS).saturating_add(leader.node_id)
}

/// The payload of a normal log entry. Cheap to clone, because the log caches it and sends it to several
/// peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    entry: Arc<Entry>,
    bytes: usize,
}

impl Command {
    /// Wraps `entry` and computes its encoded size.
    pub fn new(entry: Entry) -> Self {
        let bytes = encoded_len(&entry);
        Self { entry: Arc::new(entry), bytes }
    }

    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// The entry's encoded size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stamp = self.entry.stamp;
        write!(f, "{} operations at {}us of term {}", self.entry.ops.len(), stamp.raft_time.0, stamp.term)
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.entry.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entry = Entry::deserialize(deserializer)?;
        match entry.ops.iter().any(|op| matches!(op, Op::RaiseFeatureLevel(level) if *level > FEATURE_LEVEL))
        {
            true => Err(serde::de::Error::custom("an unknown feature level")),
            false => Ok(Self::new(entry)),
        }
    }
}

/// The result of applying an entry, returned to its proposers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response(pub Arc<Applied>);

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNode {
    pub region: RegionName,
    /// The peer URL that the member joined with. A region's configuration may override it.
    pub url: String,
}

impl Default for PeerNode {
    fn default() -> Self {
        Self { region: "".into(), url: String::new() }
    }
}

impl fmt::Display for PeerNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.region)
    }
}

/// The size of a value in postcard.
pub(super) fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    // Counting cannot fail. If it did, the fallback would exceed every size limit.
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_pool::{Ack, RegionId};

    #[test]
    fn a_command_reports_its_encoded_size() {
        let ops = (0..9)
            .map(|v| Op::Ack { ack: Ack { region: RegionId(1), version: v << 20 }, reached: None })
            .collect();
        let command = Command::new(Entry { ops, ..Entry::default() });
        let bytes = postcard::to_stdvec(&command).unwrap();
        assert_eq!(bytes.len(), command.bytes());
        assert_eq!(postcard::from_bytes::<Command>(&bytes).unwrap(), command);
    }

    #[test]
    fn leaderships_are_ordered_by_term_and_node_id() {
        let of = |term, node_id| leadership(&LeaderId { term, node_id });
        assert!(of(1, 3) < of(2, 1) && of(2, 1) < of(2, 2));
    }
}
