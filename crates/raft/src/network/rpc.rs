//! Implements openraft's network traits with the peer client.

use super::append;
use super::client::{Client, PeerCallError, PeerLane, read_body};
use super::frames;
use super::peers::Peer;
use super::wire::{self, SnapshotHead, path};
use crate::snapshot::SnapshotFile;
use crate::task::blocking;
use crate::types::{AppendRequest, PeerNode, Snapshot, TypeConfig, Vote};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, base::BoxFuture, base::BoxStream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;

/// A snapshot is read and sent in chunks of this size.
const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1_024;

impl RaftNetworkFactory<TypeConfig> for Client {
    type Network = PeerRpc;

    async fn new_client(&mut self, target: u64, node: &PeerNode) -> PeerRpc {
        PeerRpc::new(self, target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> PeerRpc {
        PeerRpc::new(self, target, node, true)
    }
}

/// A follower's replies to a stream of appends.
type Replies<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// openraft's connection to one peer.
#[derive(Debug)]
pub(crate) struct PeerRpc {
    client: Client,
    id: u64,
    node: PeerNode,
    heartbeats: bool,
}

impl PeerRpc {
    fn new(client: &Client, id: u64, node: &PeerNode, heartbeats: bool) -> Self {
        client.peers.add_target(id, &node.region, &node.url);
        Self { client: client.clone(), id, node: node.clone(), heartbeats }
    }

    fn peer(&self) -> Result<Arc<Peer>, RPCError<TypeConfig>> {
        if self.client.is_suspended() {
            return Err(Unreachable::from_string("this node cannot use its data directory").into());
        }
        self.client.peers.get(&self.node.region).ok_or_else(|| {
            Unreachable::from_string(format!("region {} is not known", self.node.region)).into()
        })
    }

    /// Sends one heartbeat while holding the shutdown gate.
    ///
    /// openraft's heartbeat worker logs an error if a reply arrives after the core has stopped. The gate
    /// delays that stop, and admits no new heartbeat during shutdown.
    fn heartbeat<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<Replies<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let gate = self.client.gate.clone();
        Box::pin(async move {
            let Some(call) = gate.enter() else { return std::future::pending().await };
            let replies = stream_append_sequential(self, input, option).await?;
            let replies: Replies<'s> = Box::pin(replies.inspect(move |_| {
                let _held_by_the_stream = &call;
            }));
            Ok(replies)
        })
    }

    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        rpc: RPCTypes,
        path: &str,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let peer = self.peer()?;
        let limits = (timeout, wire::CALL_BYTES_MAX);
        let answer = self.client.call(&peer, PeerLane::Control, path, request, limits).await;
        answer.map_err(|error| self.rpc_error(rpc, timeout, error))
    }

    fn rpc_error(&self, action: RPCTypes, timeout: Duration, error: PeerCallError) -> RPCError<TypeConfig> {
        match error {
            PeerCallError::TimedOut => {
                Timeout { action, id: self.client.peers.me.node_id, target: self.id, timeout }.into()
            }
            PeerCallError::Lost(why) => NetworkError::from_string(why).into(),
            other => Unreachable::from_string(other.to_string()).into(),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerRpc {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let reply: wire::HeartbeatReply =
            self.call(RPCTypes::AppendEntries, path::APPEND, &request, option.hard_ttl()).await?;
        reply
            .into_result(&request)
            .ok_or_else(|| NetworkError::from_string("a conflict with no entry").into())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<Replies<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeats {
            return self.heartbeat(input, option);
        }
        let this: &'s Self = self;
        Box::pin(async move {
            let peer = this.peer()?;
            let timeout = this.client.timing.append_timeout();
            let rpc_error = move |error| this.rpc_error(RPCTypes::AppendEntries, timeout, error);
            let replies = append::open(&this.client, &peer, input).await.map_err(&rpc_error)?;
            let replies: Replies<'s> =
                Box::pin(replies.map(move |reply| Ok(reply.map_err(&rpc_error)?.map_err(Into::into))));
            Ok(replies)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (call, timeout) = (wire::VoteCall::from(request), self.client.timing.call_timeout());
        self.call(RPCTypes::Vote, path::VOTE, &call, timeout).await.map(wire::VoteReply::into)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (call, timeout) = (wire::VoteCall::from(request), self.client.timing.call_timeout());
        self.call(RPCTypes::Vote, path::PRE_VOTE, &call, timeout).await.map(wire::VoteReply::into)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let peer = self.peer()?;
        let timeout = option.hard_ttl();
        let file = snapshot.snapshot;
        let head = SnapshotHead { vote, meta: snapshot.meta, bytes: file.bytes() };
        let head =
            frames::encode(&head).map_err(|e| NetworkError::<TypeConfig>::from_string(e.to_string()))?;
        let body = futures::stream::once(async { Ok(head) }).chain(chunks(file));
        let send = async {
            let request = self.client.post(&peer, PeerLane::Bulk, path::SNAPSHOT).timeout(timeout);
            let request = request.body(reqwest::Body::wrap_stream(body));
            let reply = self.client.send(&peer, PeerLane::Bulk, request).await?;
            let reply = self.client.verify_response(&peer, reply)?;
            Ok(wire::decode(&read_body(reply, wire::CALL_BYTES_MAX).await?)?)
        };
        tokio::select! {
            biased;
            sent = send => {
                sent.map_err(|error| self.rpc_error(RPCTypes::InstallSnapshot, timeout, error).into())
            }
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        // The peer syncs its log before it replies.
        let timeout = self.client.timing.append_timeout();
        self.call(RPCTypes::TransferLeader, path::TRANSFER, &request, timeout).await
    }
}

/// Streams a snapshot file, reading each chunk on demand.
fn chunks(file: SnapshotFile) -> impl Stream<Item = std::io::Result<Bytes>> + Send + 'static {
    futures::stream::try_unfold(0_u64, move |offset| {
        let file = file.clone();
        async move {
            let read = move || {
                let mut chunk = vec![0; SNAPSHOT_CHUNK_BYTES];
                let read = file.read_at(&mut chunk, offset)?;
                chunk.truncate(read);
                Ok::<_, std::io::Error>(Bytes::from(chunk))
            };
            let chunk = blocking(read).await??;
            let next = offset.saturating_add(u64::try_from(chunk.len()).map_err(std::io::Error::other)?);
            Ok((!chunk.is_empty()).then_some((chunk, next)))
        }
    })
}
