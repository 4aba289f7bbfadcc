//! The wire format between regions: paths, headers, messages and size limits.
//!
//! An *instance* is the random number that identifies one data directory. The *feature level* numbers the set
//! of log operations that all Raft nodes support.

use crate::error::{MemberError, ProposeError};
use crate::log;
use crate::types::{AppendRequest, ENTRY_BYTES_MAX, LogId, SnapshotMeta, TypeConfig, Vote};
use bytes::Bytes;
use openraft::raft::{AppendError, AppendResult, VoteRequest, VoteResponse};
use quorate_pool::{Applied, Op};
use quorate_quota::policy::RegionName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The protocol version. Peers with another version are refused.
pub(crate) const PROTOCOL: &str = "1";
/// The first byte of every body and frame.
const FORMAT: u8 = 1;

/// The size limit of small calls: votes, pings, leader transfers and heartbeats.
pub(crate) const CALL_BYTES_MAX: usize = 64 * 1_024;
/// The largest reply to a status query.
pub(crate) const QUERY_REPLY_BYTES_MAX: usize = 1_024 * 1_024;
/// The size limit of an append: a full batch, one more entry and the envelope.
pub(crate) const APPEND_BYTES_MAX: usize = log::BATCH_BYTES + ENTRY_BYTES_MAX + CALL_BYTES_MAX;
/// The size limit of a forwarded proposal.
pub(crate) const PROPOSE_BYTES_MAX: usize = ENTRY_BYTES_MAX + CALL_BYTES_MAX;
/// The size limit of a proposal's reply, which reports on up to 4,096 operations.
pub(crate) const APPLIED_BYTES_MAX: usize = 4 * 1_024 * 1_024;

pub(crate) mod path {
    pub const HELLO: &str = "/peer/v1/hello";
    pub const VOTE: &str = "/peer/v1/vote";
    pub const PRE_VOTE: &str = "/peer/v1/pre-vote";
    pub const APPEND: &str = "/peer/v1/append";
    pub const APPEND_STREAM: &str = "/peer/v1/append-stream";
    pub const SNAPSHOT: &str = "/peer/v1/snapshot";
    pub const TRANSFER: &str = "/peer/v1/transfer-leader";
    pub const PROPOSE: &str = "/peer/v1/propose";
    /// Also open to regions that are not members. See [`super::MembershipRequest`].
    pub const WHO: &str = "/peer/v1/who";
    pub const MEMBERS: &str = "/peer/v1/members";
    pub const QUESTION: &str = "/peer/v1/question";
}

pub(crate) mod header {
    pub const PROTOCOL: &str = "x-quorate-protocol";
    pub const CLUSTER: &str = "x-quorate-cluster";
    /// The sender's region, in requests and responses.
    pub const REGION: &str = "x-quorate-region";
    /// The number that identifies the sender's data directory, in requests and responses.
    pub const INSTANCE: &str = "x-quorate-instance";
    /// The sender's node id, in requests and responses.
    pub const NODE: &str = "x-quorate-node";
    /// The intended receiver's region. The sender adds the node id and the instance if it knows them.
    pub const TO: &str = "x-quorate-to";
    pub const TO_NODE: &str = "x-quorate-to-node";
    pub const TO_INSTANCE: &str = "x-quorate-to-instance";
    /// The digest of the sender's redaction settings, in requests and responses. Absent if it redacts
    /// nothing.
    pub const REDACTION: &str = "x-quorate-redaction";
    /// The sender's feature level, in requests and responses. Absent at level 1.
    pub const LEVEL: &str = "x-quorate-level";
    /// The commit index that the sender has synced, in requests and responses.
    pub const WATERMARK: &str = "x-quorate-watermark";
    /// The highest synced commit index that the receiver's data directory has ever announced to the sender. A
    /// receiver that holds less is an old copy.
    pub const TO_WATERMARK: &str = "x-quorate-to-watermark";
    /// The name of a [`super::PeerRefusal`], in responses.
    pub const REFUSED: &str = "x-quorate-refused";
}

/// Why a node rejects a call without acting on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PeerRefusal {
    /// The protocol versions differ, or the caller's feature level is too low.
    Protocol,
    /// The caller belongs to another cluster.
    Cluster,
    /// The call was meant for another region.
    Target,
    /// The receiver has another data directory or node id than the caller expects.
    TargetInstance,
    /// The caller is not a region of the cluster.
    NotMember,
    /// The caller has another data directory than the one recorded for its region.
    Instance,
    /// The caller has left the cluster, or its region has rejoined as another node.
    Removed,
    /// The caller's certificate does not name its region.
    Certificate,
    /// The redacted keys or the redaction secret differ, so the regions would not share buckets.
    Redaction,
}

impl PeerRefusal {
    const ALL: [Self; 9] = [
        Self::Protocol,
        Self::Cluster,
        Self::Target,
        Self::TargetInstance,
        Self::NotMember,
        Self::Instance,
        Self::Removed,
        Self::Certificate,
        Self::Redaction,
    ];

    /// The value of the [`header::REFUSED`] header.
    pub fn name(self) -> &'static str {
        match self {
            Self::Protocol => "protocol",
            Self::Cluster => "cluster",
            Self::Target => "target",
            Self::TargetInstance => "target-instance",
            Self::NotMember => "stranger",
            Self::Instance => "instance",
            Self::Removed => "removed",
            Self::Certificate => "certificate",
            Self::Redaction => "redaction",
        }
    }

    /// An explanation for the logs of both sides.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Protocol => "the peer protocol versions differ; upgrade one release at a time",
            Self::Cluster => {
                "the regions belong to different clusters; check cluster.name and cluster.regions"
            }
            Self::Target => "the call was meant for another region; see the URLs in cluster.regions",
            Self::TargetInstance => "the called region's data_dir has been replaced",
            Self::NotMember => "the calling region is not a member of the cluster; see `quorate region list`",
            Self::Instance => {
                "the calling region's data_dir has been replaced; see docs/operating/recover.md, A region lost its disk"
            }
            Self::Removed => "the calling region has left the cluster",
            Self::Certificate => {
                "the calling region's certificate does not match its name or URL; see docs/operating/security.md, Certificates"
            }
            Self::Redaction => {
                "`redact` or its key differs between the regions; make them the same in every region"
            }
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|refusal| refusal.name() == name)
    }
}

/// A Raft vote request. It has its own type because openraft's differs between versions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
    /// The leader has asked the candidate to succeed it.
    pub leadership_transfer: bool,
}

/// The reply to a [`VoteCall`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    pub vote: Vote,
    pub vote_granted: bool,
    pub last_log_id: Option<LogId>,
}

impl From<VoteRequest<TypeConfig>> for VoteCall {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer_from }: VoteRequest<TypeConfig>) -> Self {
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }
}

impl VoteCall {
    /// Converts this call into openraft's request. The call does not say which leader is handing over, so the
    /// voter assumes the one that it `follows`. At worst a late call causes an election, which is safe
    /// because no read relies on the leader's lease.
    pub fn into_vote_request(self, follows: Vote) -> VoteRequest<TypeConfig> {
        let Self { vote, last_log_id, leadership_transfer } = self;
        VoteRequest { vote, last_log_id, leadership_transfer_from: leadership_transfer.then_some(follows) }
    }
}

impl From<VoteResponse<TypeConfig>> for VoteReply {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<TypeConfig>) -> Self {
        Self { vote, vote_granted, last_log_id }
    }
}

impl From<VoteReply> for VoteResponse<TypeConfig> {
    fn from(VoteReply { vote, vote_granted, last_log_id }: VoteReply) -> Self {
        Self { vote, vote_granted, last_log_id }
    }
}

/// The reply to a single append, which only heartbeats use.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum HeartbeatReply {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for HeartbeatReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl HeartbeatReply {
    /// Converts this reply into openraft's result for `request`. `None` for a conflict with a request that
    /// names no previous entry.
    pub fn into_result(self, request: &AppendRequest) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(request.last_log_id()),
            Self::PartialSuccess(matching) => Ok(matching),
            Self::Conflict => Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A ping. A starting node also uses it to learn whether the cluster exists.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// A digest of the initial voters. Regions must agree on it before they found the cluster.
    pub voters_digest: u32,
}

/// The reply to a [`Hello`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HelloReply {
    /// See [`Hello::voters_digest`].
    pub voters_digest: u32,
    /// The sender has a log or a vote, so the cluster exists.
    pub initialized: bool,
    /// The leader, as far as the sender knows.
    pub leader: Option<RegionName>,
}

/// Asks for a region's node id and the current members.
///
/// A node sends it when its data directory is empty, and periodically in case it missed a membership change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MembershipRequest {
    pub region: RegionName,
}

/// The reply to a [`MembershipRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MembershipReply {
    /// The sender has a log or a vote, so the cluster exists.
    pub initialized: bool,
    /// The region's node id, if it is in the cluster.
    pub node_id: Option<u64>,
    /// The sender's last applied index. The reply with the highest one is the most current.
    pub applied: u64,
    /// The index of the membership's log entry.
    pub index: u64,
    /// The members: node id, region, peer URL.
    pub members: Vec<(u64, RegionName, String)>,
}

/// A membership change for the leader to make. The variant names appear in the daemon's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MemberChange {
    /// Adds a learner.
    Learn { node: u64, region: RegionName, url: String },
    /// Makes a learner a voter.
    Promote { node: u64 },
    /// Makes a voter a learner.
    Demote { node: u64 },
    /// Removes a member.
    Forget { node: u64 },
    /// Transfers leadership.
    Lead { node: u64 },
    /// Changes a member's peer URL.
    SetUrl { node: u64, url: String },
}

/// The reply to a [`MemberChange`].
pub(crate) type MemberReply = Result<(), MemberError>;

/// An opaque query for the receiver's [`crate::QueryHandler`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PeerQuery {
    pub body: Vec<u8>,
}

/// The reply to a [`PeerQuery`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PeerQueryReply {
    pub body: Vec<u8>,
}

/// A proposal that is forwarded to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Propose {
    pub ops: Vec<Op>,
    /// How long the proposer will wait.
    pub wait_ms: u64,
    /// How many more times the proposal may be forwarded.
    pub hops: u8,
}

/// The reply to a [`Propose`].
pub(crate) type ProposeReply = Result<Arc<Applied>, ProposeError>;

/// The frame that precedes a snapshot's bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub bytes: u64,
}

/// Why a message cannot be received or decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("format {0} is not known")]
    Format(u8),
    #[error("{0} bytes are more than the {1} that are allowed")]
    TooLarge(usize, usize),
    #[error("the content is malformed: {0}")]
    Malformed(#[from] postcard::Error),
    #[error("it ends too soon")]
    Short,
    #[error("{0} bytes follow the content")]
    Trailing(usize),
    #[error("the connection broke: {0}")]
    Broken(String),
}

/// Encodes a body: the format byte, then `value` in postcard.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, WireError> {
    Ok(postcard::to_extend(value, vec![FORMAT])?.into())
}

/// Decodes a body, rejecting trailing bytes.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, WireError> {
    match body.split_first() {
        Some((&FORMAT, content)) => match postcard::take_from_bytes(content)? {
            (value, []) => Ok(value),
            (_, rest) => Err(WireError::Trailing(rest.len())),
        },
        Some((&format, _)) => Err(WireError::Format(format)),
        None => Err(WireError::Short),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_bodies_are_rejected() {
        assert!(matches!(decode::<u64>(&[9, 1]), Err(WireError::Format(9))));
        assert!(matches!(decode::<u64>(&[]), Err(WireError::Short)));
        assert!(matches!(decode::<u64>(&[1, 255]), Err(WireError::Malformed(_))));
        assert!(matches!(decode::<u64>(&[1, 7, 7]), Err(WireError::Trailing(1))));
        assert_eq!(decode::<u64>(&encode(&7_u64).unwrap()).unwrap(), 7);
    }

    #[test]
    fn refusal_names_round_trip() {
        for refusal in PeerRefusal::ALL {
            assert_eq!(PeerRefusal::from_name(refusal.name()), Some(refusal));
        }
    }
}
