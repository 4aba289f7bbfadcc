//! The handlers of peers' calls, and the checks that precede them.
//!
//! An *instance* is the random number that identifies one data directory. A *watermark* is the commit index
//! that a node has synced to disk. Peers remember it, to detect a data directory that is an old copy. A
//! *suspended* node takes no part in Raft, because its log is unwritable or its data directory is an old
//! copy.

use super::config::UPGRADE_ADVICE;
use super::error::ProposeError;
use super::gate::CallGuard;
use super::members;
use super::network::certificate::PeerCertificate;
use super::network::frames::{self, Frames};
use super::network::peers::{Peers, announced_feature_level};
use super::network::wire::{
    self, APPLIED_BYTES_MAX, CALL_BYTES_MAX, HelloReply, PROPOSE_BYTES_MAX, PeerRefusal, Propose,
    ProposeReply, SnapshotHead, WireError, header, path,
};
use super::node::RaftNode;
use super::propose::propose_once;
use super::task::blocking;
use super::types::{AppendReply, AppendRequest, TypeConfig};
use super::watermarks;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures::{Stream, StreamExt};
use http::{HeaderMap, StatusCode};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use openraft::storage::Snapshot;
use quorate_pool::PEER_LEVEL_MIN;
use quorate_telemetry::repeats::REFUSAL_EVENT;
use quorate_telemetry::trace;
use quorate_telemetry::trace_span;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;
use tracing::field::Empty;

/// How long a request body may take to arrive, unless it is streamed.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a snapshot transfer may stall.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Caps the wait that a forwarded proposal requests.
const PROPOSE_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a query may wait in the queue, and again how long its handler may run.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The peer routes, all behind the identity checks of [`admit`].
pub(super) fn router(node: Arc<RaftNode>) -> Router {
    Router::new()
        .route(path::HELLO, post(hello))
        .route(path::VOTE, post(vote))
        .route(path::PRE_VOTE, post(pre_vote))
        .route(path::APPEND, post(append))
        .route(path::APPEND_STREAM, post(append_stream))
        .route(path::SNAPSHOT, post(snapshot))
        .route(path::TRANSFER, post(transfer_leader))
        .route(path::PROPOSE, post(propose))
        .route(path::WHO, post(describe_membership))
        .route(path::MEMBERS, post(change_members))
        .route(path::QUESTION, post(query))
        .layer(middleware::from_fn_with_state(Arc::clone(&node), admit))
        .with_state(node)
}

/// Refuses callers that fail the identity checks, and adds this node's identity to every response.
async fn admit(State(node): State<Arc<RaftNode>>, request: Request, next: Next) -> Response {
    let peers = &node.client.peers;
    let mut response = match rejection(peers, node.local.feature_level(), &request) {
        None if request.uri().path() == path::WHO => next.run(request).await,
        None => {
            let watermarks = &node.client.watermarks;
            watermarks.receive(request.headers());
            let caller = watermarks::sender(request.headers());
            let mut response = next.run(request).await;
            response.headers_mut().extend(watermarks.headers(caller));
            response
        }
        Some(refused) => refused,
    };
    let headers = response.headers_mut();
    headers.insert(header::INSTANCE, peers.me.instance.into());
    headers.insert(header::NODE, peers.me.node_id.into());
    if let Ok(region) = peers.me.region.parse() {
        headers.insert(header::REGION, region);
    }
    if peers.feature_level > 1 {
        headers.insert(header::LEVEL, peers.feature_level.into());
    }
    if let Some(digest) = peers.redaction {
        headers.insert(header::REDACTION, digest.into());
    }
    response
}

/// Returns the response that rejects a request, or `None` if it may proceed.
///
/// Checks the caller's identity, certificate and call rate. The caller must also support `level`, the feature
/// level of the log, and [`PEER_LEVEL_MIN`].
fn rejection<B>(peers: &Peers, level: u32, request: &http::Request<B>) -> Option<Response> {
    let headers = request.headers();
    let from = header_text(headers, header::REGION);
    let allow_non_member = request.uri().path() == path::WHO;
    let certified = || {
        // Plaintext loopback connections have no certificate.
        let certificate =
            request.extensions().get::<Option<Arc<PeerCertificate>>>().and_then(Option::as_deref);
        let url = peers.get(from).map(|peer| peer.url.clone());
        certificate
            .map_or(Ok(()), |certificate| certificate.verify_region(&peers.me.cluster, from, url.as_deref()))
    };
    let admitted = match certified() {
        Ok(()) => peers.admit(headers, allow_non_member).map_err(|refusal| (refusal, None)),
        // Do not record this caller's identity, or the real region would be refused from then on. Header
        // errors still come first, because a removed region must learn of its removal.
        Err(why) => match peers.check_headers(headers, allow_non_member) {
            Ok(_) => Err((PeerRefusal::Certificate, Some(why))),
            Err(refusal) => Err((refusal, None)),
        },
    };
    let admitted = admitted.and_then(|()| {
        let why = match announced_feature_level(headers) {
            ..PEER_LEVEL_MIN => UPGRADE_ADVICE,
            announced if announced < level => {
                "its version is too old: the cluster uses newer features; upgrade it"
            }
            _ => return Ok(()),
        };
        Err((PeerRefusal::Protocol, Some(why.to_owned())))
    });
    if let Err((refusal, why)) = admitted {
        log_refusal(headers, refusal, why.as_deref());
        return Some((StatusCode::CONFLICT, [(header::REFUSED, refusal.name())]).into_response());
    }
    if let Some(peer) = peers.get(from).filter(|_| !allow_non_member) {
        peer.record_feature_level(headers);
        peer.record_call();
    }
    if !peers.count_call(from) {
        quorate_logging::warn!(name: REFUSAL_EVENT, region = from, "a peer calls too often; some of its calls are refused");
        return Some(RouteError::Busy.into_response());
    }
    None
}

fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> &'h str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("?")
}

fn log_refusal(headers: &HeaderMap, refusal: PeerRefusal, why: Option<&str>) {
    let header_text = |name| header_text(headers, name);
    if refusal == PeerRefusal::Removed {
        quorate_logging::warn!(
            region = header_text(header::REGION),
            "a region that was removed still runs: stop its daemon"
        );
        return;
    }
    quorate_logging::error!(
        name: REFUSAL_EVENT,
        refusal = refusal.name(),
        region = header_text(header::REGION),
        cluster = header_text(header::CLUSTER),
        protocol = header_text(header::PROTOCOL),
        meant_for = header_text(header::TO),
        why = why.unwrap_or(refusal.explanation()),
        "refused a peer"
    );
}

async fn hello(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let _: wire::Hello = read_request(body, CALL_BYTES_MAX).await?;
    // A node that cannot vote must not count towards its peers' quorum.
    if node.client.is_suspended() {
        return Err(RouteError::Suspended);
    }
    encode_reply(&HelloReply {
        voters_digest: node.voters_digest,
        initialized: node.initialized(),
        leader: node.leader().map(|(_, region)| region),
    })
}

async fn describe_membership(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let wire::MembershipRequest { region } = read_request(body, CALL_BYTES_MAX).await?;
    encode_reply(&members::describe_membership(&node, &region))
}

async fn change_members(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let change: wire::MemberChange = read_request(body, CALL_BYTES_MAX).await?;
    let reply: wire::MemberReply = members::change_as_leader(&node, change).await;
    encode_reply(&reply)
}

/// Handles one query at a time. Queries serve operators and must not compete with replication.
async fn query(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let wire::PeerQuery { body } = read_request(body, CALL_BYTES_MAX).await?;
    let handler = node.query_handler.get().ok_or(RouteError::Busy)?;
    let _permit = timeout(QUERY_TIMEOUT, node.query_permits.acquire()).await.map_err(|_| RouteError::Busy)?;
    let body =
        timeout(QUERY_TIMEOUT, handler(body)).await.map_err(|_| RouteError::Busy)?.ok_or(RouteError::Busy)?;
    encode_reply(&wire::PeerQueryReply { body })
}

async fn vote(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let request = read_vote(&node, body).await?;
    let _call = begin_call(&node)?;
    encode_reply(&wire::VoteReply::from(node.raft.vote(request).await.map_err(|_| RouteError::Stopped)?))
}

async fn pre_vote(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let request = read_vote(&node, body).await?;
    let _call = begin_call(&node)?;
    encode_reply(&wire::VoteReply::from(node.raft.pre_vote(request).await.map_err(|_| RouteError::Stopped)?))
}

async fn read_vote(node: &RaftNode, body: Body) -> Result<VoteRequest<TypeConfig>, RouteError> {
    let call: wire::VoteCall = read_request(body, CALL_BYTES_MAX).await?;
    Ok(call.into_vote_request(node.raft.server_metrics().borrow_watched().vote))
}

async fn append(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let request: AppendRequest = read_request(body, wire::APPEND_BYTES_MAX).await?;
    let _call = begin_call(&node)?;
    node.leader_contact.record();
    let is_heartbeat = request.entries.is_empty();
    let reply: wire::HeartbeatReply =
        node.raft.append_entries(request).await.map_err(|_| RouteError::Stopped)?.into();
    // A heartbeat names an entry that this node has acknowledged. So a conflict means that the data directory
    // is an old copy. This check also works with a leader that is too old to send watermarks.
    if is_heartbeat && matches!(reply, wire::HeartbeatReply::Conflict) {
        node.client.watermarks.mark_old_copy();
        return Err(RouteError::Suspended);
    }
    encode_reply(&reply)
}

async fn transfer_leader(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    let request: TransferLeaderRequest<TypeConfig> = read_request(body, CALL_BYTES_MAX).await?;
    let _call = begin_call(&node)?;
    encode_reply(&node.raft.handle_transfer_leader(request).await.map_err(|_| RouteError::Stopped)?)
}

/// Refuses the call if the node is stopping. Otherwise, the guard delays shutdown until the reply is ready.
fn begin_call(node: &RaftNode) -> Result<CallGuard, RouteError> {
    node.begin_call().ok_or(RouteError::Stopped)
}

/// Appends a stream of batches and replies in order, until either side closes the stream.
async fn append_stream(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Response, RouteError> {
    let call = begin_call(&node)?;
    let (mut stopping, follower) = (node.stopping(), Arc::clone(&node));
    let batches = batches(Frames::new(body.into_data_stream(), wire::APPEND_BYTES_MAX))
        .inspect(move |_| follower.leader_contact.record())
        .take_until(async move { stopping.wait_for(|stop| *stop).await.is_ok() });
    let replies = node.raft.stream_append(batches).map(move |reply| {
        let _call = &call;
        match reply {
            Ok(reply) => {
                frames::encode::<AppendReply>(&reply.map_err(Into::into)).map_err(std::io::Error::other)
            }
            Err(stopped) => Err(std::io::Error::other(stopped)),
        }
    });
    Ok(Body::from_stream(replies).into_response())
}

fn batches<S, E>(frames: Frames<S>) -> impl Stream<Item = AppendRequest>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: std::fmt::Display,
{
    futures::stream::unfold(frames, |mut frames| async {
        match frames.next().await?.and_then(|body| wire::decode(&body)) {
            Ok(batch) => Some((batch, frames)),
            Err(WireError::Broken(error)) => {
                quorate_logging::debug!(fault = error, "a stream of entries broke");
                None
            }
            Err(error) => {
                quorate_logging::error!(fault = %error, "a peer sent invalid log entries; the stream is closed");
                None
            }
        }
    })
}

async fn propose(
    State(node): State<Arc<RaftNode>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Bytes, RouteError> {
    let from = headers.get(header::REGION).and_then(|region| region.to_str().ok()).unwrap_or_default();
    let span = trace::from_peer(&headers, || {
        trace_span!("propose for a peer", "otel.kind" = "server", peer = from, operations = Empty)
    });
    let permit = node.proposal_permits.try_acquire().map_err(|_| RouteError::Busy)?;
    let Propose { ops, wait_ms, hops } = read_request(body, PROPOSE_BYTES_MAX).await?;
    drop(permit);
    let deadline = Instant::now() + Duration::from_millis(wait_ms).min(PROPOSE_WAIT_MAX);
    span.record("operations", ops.len());
    let reply: ProposeReply = propose_once(&node, &Arc::new(ops), deadline, hops).instrument(span).await;
    let encoded = encode_reply(&reply)?;
    if encoded.len() > APPLIED_BYTES_MAX {
        // The entry is applied, so the caller will find the result in its local pool.
        return encode_reply::<ProposeReply>(&Err(ProposeError::Unknown));
    }
    Ok(encoded)
}

/// Receives a whole snapshot into a temporary file, then passes it to openraft.
async fn snapshot(State(node): State<Arc<RaftNode>>, body: Body) -> Result<Bytes, RouteError> {
    if node.client.is_suspended() {
        return Err(RouteError::Stopped);
    }
    let _permit = node.snapshot_permits.try_acquire().map_err(|_| RouteError::Busy)?;
    let mut frames = Frames::new(body.into_data_stream(), CALL_BYTES_MAX);
    let head = unless_stalled(frames.next()).await?.ok_or(WireError::Short)??;
    let head: SnapshotHead = wire::decode(&head)?;
    let (mut chunk, mut rest) = frames.into_rest();
    let mut incoming = node.snapshots.incoming().map_err(RouteError::disk)?;
    let mut bytes = 0_u64;
    loop {
        bytes = bytes.saturating_add(u64::try_from(chunk.len()).unwrap_or(u64::MAX));
        if bytes > head.bytes {
            return Err(WireError::Malformed(postcard::Error::DeserializeBadEncoding).into());
        }
        let write = move || incoming.write_all(&chunk).map(|()| incoming);
        incoming = blocking(write).await.map_err(|_| RouteError::Stopped)?.map_err(RouteError::disk)?;
        match unless_stalled(rest.next()).await? {
            Some(next) => chunk = next.map_err(|e| WireError::Broken(e.to_string()))?,
            None => break,
        }
    }
    if bytes != head.bytes {
        return Err(WireError::Short.into());
    }
    // Validate it first, because a decoding error inside openraft would stop this node.
    let check = move || {
        let file = incoming.complete()?;
        let (meta, _) = file.decode()?;
        Ok::<_, std::io::Error>((file, meta))
    };
    let checked = blocking(check).await.map_err(|_| RouteError::Stopped)?;
    let (snapshot, meta) = checked.map_err(RouteError::disk)?;
    if meta != head.meta {
        return Err(WireError::Malformed(postcard::Error::DeserializeBadEncoding).into());
    }
    let installed = node.raft.install_full_snapshot(head.vote, Snapshot { meta, snapshot }).await;
    encode_reply(&installed.map_err(|_| RouteError::Stopped)?)
}

async fn unless_stalled<T>(next: impl Future<Output = T>) -> Result<T, RouteError> {
    timeout(SNAPSHOT_STALL_TIMEOUT, next).await.map_err(|_| RouteError::Slow)
}

async fn read_request<T: DeserializeOwned>(body: Body, max: usize) -> Result<T, RouteError> {
    let body = timeout(BODY_TIMEOUT, axum::body::to_bytes(body, max)).await.map_err(|_| RouteError::Slow)?;
    let body = body.map_err(|e| WireError::Broken(e.to_string()))?;
    Ok(wire::decode(&body)?)
}

fn encode_reply<T: Serialize>(value: &T) -> Result<Bytes, RouteError> {
    Ok(wire::encode(value)?)
}

/// Why a handler failed.
#[derive(Debug, thiserror::Error)]
enum RouteError {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("the request did not arrive in time")]
    Slow,
    #[error("this node is busy")]
    Busy,
    #[error("this node has stopped")]
    Stopped,
    #[error("this node cannot use its data directory")]
    Suspended,
    #[error("the disk: {0}")]
    Disk(std::io::Error),
}

impl RouteError {
    fn disk(error: std::io::Error) -> Self {
        quorate_logging::error!(fault = %error, "cannot take a snapshot from a peer");
        Self::Disk(error)
    }
}

impl IntoResponse for RouteError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Wire(WireError::TooLarge(..)) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Wire(_) => StatusCode::BAD_REQUEST,
            Self::Slow => StatusCode::REQUEST_TIMEOUT,
            Self::Busy | Self::Stopped => StatusCode::SERVICE_UNAVAILABLE,
            Self::Suspended => StatusCode::INSUFFICIENT_STORAGE,
            Self::Disk(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, self.to_string()).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::{KnownPeers, NodeIdentity};

    fn hello_from_b(certified_host: &str, instance: u64) -> http::Request<()> {
        let issued = rcgen::generate_simple_self_signed([certified_host.to_owned()]).unwrap();
        http::Request::post(path::HELLO)
            .header(header::PROTOCOL, wire::PROTOCOL)
            .header(header::CLUSTER, "test")
            .header(header::TO, "a")
            .header(header::REGION, "b")
            .header(header::INSTANCE, instance)
            .header(header::LEVEL, PEER_LEVEL_MIN)
            .extension(Some(Arc::new(PeerCertificate::new(issued.cert.der().clone()))))
            .body(())
            .unwrap()
    }

    #[test]
    fn a_caller_with_the_wrong_certificate_is_not_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let me = NodeIdentity::unassigned("test", &"a".into());
        let regions = [("b".into(), "https://b.example:8082".into())];
        let peers = Peers::new(me, KnownPeers::open(dir.path()).unwrap(), &regions);
        let refused = rejection(&peers, 1, &hello_from_b("c.example", 7)).unwrap();
        assert_eq!(refused.headers()[header::REFUSED], PeerRefusal::Certificate.name());
        assert_eq!(peers.instance("b"), None);
        assert!(rejection(&peers, 1, &hello_from_b("b.example", 8)).is_none());
        assert_eq!(peers.instance("b"), Some(8));
    }
}
