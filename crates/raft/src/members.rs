//! Membership changes. The leader makes one at a time, and refuses any that would leave no reachable majority
//! of voters.
//!
//! A change adds or removes one voter, which takes one log entry. It blocks other changes until a majority
//! of the new voters has it, and goes on if the caller disconnects ([`run_detached`]).
//!
//! Up to 0.4.0 a change took two entries, so a stored log may end in joint consensus. Losing one region in
//! that state may cost the quorum, so the next leader takes the second step ([`finish_changes`]).

use super::error::{MemberError, RaftError};
use super::network::client::{PeerCallError, PeerLane};
use super::network::peers::{Peer, is_overriding, overriding_url};
use super::network::wire::{MemberChange, MemberReply, MembershipReply, path};
use super::node::RaftNode;
use super::task;
use super::types::{self, PeerNode, TypeConfig};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError as OpenRaftError};
use openraft::{ChangeMembers, Instant as _, Membership, Precondition, RaftMetrics, ServerState};
use quorate_pool::MemberPhase;
use quorate_quota::policy::RegionName;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout};

/// The most voters in a cluster. More would slow every commit and add little safety.
pub const VOTERS_MAX: usize = 5;
/// A learner that lags by more entries than this is not promoted.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// How long the leader waits for a change to commit before it reports an unknown outcome.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause between attempts to leave joint consensus.
const FINISH_RETRY_INTERVAL: Duration = Duration::from_millis(100);

type Metrics = RaftMetrics<TypeConfig>;
/// openraft's result for a membership change.
type ChangeResult<T> = Result<T, OpenRaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// How long a leader pings the node that should succeed it, if that node has not answered recent heartbeats.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);
const SUCCESSOR_PING_GAP: Duration = Duration::from_millis(100);

/// A change, and whether the voters that it removes stay as learners. `None` if there is nothing to do.
type PlannedChange = Option<(ChangeMembers<u64, PeerNode>, bool)>;

/// Makes a change on the leader, forwarding it if necessary. `deadline` bounds the forwarded call.
pub(super) async fn change_members(node: &RaftNode, change: MemberChange, deadline: Instant) -> MemberReply {
    let no_leader = || MemberError::NotNow("the cluster has no leader".into());
    let Some((leader, region)) = node.leader() else { return Err(no_leader()) };
    if leader == node.client.peers.me.node_id {
        return change_as_leader(node, change).await;
    }
    let peer = node.client.peers.get(&region).ok_or_else(no_leader)?;
    let left = deadline.saturating_duration_since(Instant::now());
    let limits = (left, super::network::wire::CALL_BYTES_MAX);
    let reply: Result<MemberReply, PeerCallError> =
        node.client.call(&peer, PeerLane::Control, path::MEMBERS, &change, limits).await;
    reply.unwrap_or_else(|error| {
        let what = format!("the leader, `{region}`, gave no answer: {error}");
        Err(if error.had_no_effect() { MemberError::NotNow(what) } else { MemberError::Unknown(what) })
    })
}

/// Makes a change on this node, which must be the leader.
pub(super) async fn change_as_leader(node: &RaftNode, change: MemberChange) -> MemberReply {
    let metrics = node.raft.metrics().borrow_watched().clone();
    if metrics.current_leader != Some(metrics.id) {
        return Err(MemberError::NotNow(
            "the leader has changed or has no quorum; see `quorate status`".into(),
        ));
    }
    if is_changing_voters(&metrics) {
        return Err(change_in_progress());
    }
    quorate_logging::info!(?change, "changing the members");
    let change = match change {
        MemberChange::Learn { node: node_id, region, url } => {
            return admit_learner(node, &metrics, node_id, region, url).await;
        }
        MemberChange::Lead { node: node_id } => return transfer_leadership(node, &metrics, node_id).await,
        MemberChange::SetUrl { node: node_id, url } => plan_move(node, &metrics, node_id, &url).await?,
        MemberChange::Promote { node: node_id } => plan_promotion(node, &metrics, node_id)?,
        MemberChange::Demote { node: node_id } => plan_demotion(node, &metrics, node_id).await?,
        MemberChange::Forget { node: node_id } => plan_removal(node, &metrics, node_id).await?,
    };
    let Some((change, retain)) = change else { return Ok(()) };
    let raft = node.raft.clone();
    run_detached(node, async move { raft.change_membership(change, retain).await }).await
}

/// Reports the node id of `region` and the current members.
pub(super) fn describe_membership(node: &RaftNode, region: &RegionName) -> MembershipReply {
    let metrics = node.raft.metrics().borrow_watched().clone();
    let (index, members) = list_members(&metrics.membership_config);
    let node_id = {
        let pool = node.local.pool();
        let pool = pool.read();
        match pool.region(region).and_then(|id| pool.member(id)) {
            Some(member) => (member.phase == MemberPhase::Active).then_some(member.node),
            None if pool.regions().is_empty() => {
                members.iter().find(|(_, name, _)| name == region).map(|(node_id, ..)| *node_id)
            }
            None => None,
        }
    };
    let applied = metrics.last_applied.map_or(0, |log_id| log_id.index);
    // Withhold a membership that is not applied yet, because it may never commit.
    let members = if index <= applied { members } else { Vec::new() };
    MembershipReply { initialized: node.initialized(), node_id, applied, index, members }
}

/// Keeps the peer list in step with the Raft membership.
pub(super) async fn follow_members(node: Arc<RaftNode>) {
    let mut metrics = node.raft.server_metrics();
    loop {
        let (index, members) = list_members(&metrics.borrow_watched().membership_config);
        node.client.peers.set_members(index, &members, true);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

async fn admit_learner(
    node: &RaftNode,
    metrics: &Metrics,
    node_id: u64,
    region: RegionName,
    url: String,
) -> MemberReply {
    let mut members = metrics.membership_config.nodes();
    if let Some((id, member)) = members.find(|(_, member)| member.region == region) {
        if *id == node_id && member.url.trim_end_matches('/') == url {
            return Ok(());
        }
        if *id == node_id {
            return Err(MemberError::Refused(format!(
                "`{region}` is already a member, at {}; to move it, run `quorate region set-url {region} --url URL`",
                member.url.trim_end_matches('/')
            )));
        }
        return Err(MemberError::Refused(format!(
            "`{region}` is still a member as node {id}; run `quorate region remove {region}` and let it finish first"
        )));
    }
    publish_own_url(node, metrics).await?;
    let raft = node.raft.clone();
    run_detached(node, async move { raft.add_learner(node_id, PeerNode { region, url }, false).await }).await
}

/// Replaces this node's URL in the Raft membership with its configured one, before a second member joins. A
/// region that began alone has a loopback URL there.
async fn publish_own_url(node: &RaftNode, metrics: &Metrics) -> MemberReply {
    let [(_, logged)] = metrics.membership_config.nodes().collect::<Vec<_>>()[..] else { return Ok(()) };
    let configured = node.voters.values().find(|voter| voter.region == logged.region);
    let is_outdated = |own: &&PeerNode| own.url != logged.url && !is_overriding(&logged.url);
    let Some(own) = configured.filter(is_outdated) else { return Ok(()) };
    let (raft, change) = (node.raft.clone(), ChangeMembers::SetNodes([(metrics.id, own.clone())].into()));
    run_detached(node, async move { raft.change_membership(change, true).await }).await
}

/// Plans a change of a member's URL. Tries the new URL first, so that a typing error cannot cost the quorum.
async fn plan_move(
    node: &RaftNode,
    metrics: &Metrics,
    node_id: u64,
    url: &str,
) -> Result<PlannedChange, MemberError> {
    let moved = PeerNode { region: region_of(metrics, node_id)?.into(), url: overriding_url(url) };
    if metrics.membership_config.membership().get_node(&node_id) == Some(&moved) {
        return Ok(None);
    }
    if node_id != metrics.id {
        let peer = Peer::new(&moved.region, url, None);
        node.client.hello(&peer, node.voters_digest).await.map_err(|error| {
            MemberError::NotNow(format!("`{}` does not answer at {url}: {}", moved.region, error.summary()))
        })?;
    } else if metrics.membership_config.voter_ids().count() > 1 {
        // Only another node can try this one's URL.
        step_down_if_target(node, metrics, node_id).await?;
    }
    Ok(Some((ChangeMembers::SetNodes([(node_id, moved)].into()), true)))
}

fn plan_promotion(node: &RaftNode, metrics: &Metrics, node_id: u64) -> Result<PlannedChange, MemberError> {
    let members = metrics.membership_config.membership();
    let voters: BTreeSet<u64> = members.voter_ids().collect();
    if voters.contains(&node_id) {
        return Ok(None);
    }
    let region = region_of(metrics, node_id)?;
    if voters.len() >= VOTERS_MAX {
        return Err(MemberError::Refused(format!(
            "{VOTERS_MAX} regions vote already; `{region}` stays a learner, with its full share of every limit"
        )));
    }
    let matched = metrics.replication.as_ref().and_then(|all| all.get(&node_id).copied().flatten());
    let lag = metrics.last_log_index.unwrap_or(0).saturating_sub(matched.map_or(0, |log_id| log_id.index));
    if matched.is_none() {
        return Err(MemberError::NotNow(format!(
            "`{region}` has yet to catch up with the log; if that lasts, start its daemon or correct its URL with `quorate region set-url`"
        )));
    }
    if lag > LAG_ENTRIES_MAX {
        return Err(MemberError::NotNow(format!("`{region}` has {lag} entries of the log to catch up with")));
    }
    if !is_reachable(node, metrics, node_id) {
        return Err(MemberError::NotNow(format!("`{region}` does not answer")));
    }
    let mut after = voters;
    after.insert(node_id);
    check_quorum(node, metrics, &after)?;
    Ok(Some((ChangeMembers::AddVoterIds([node_id].into()), true)))
}

async fn plan_demotion(
    node: &RaftNode,
    metrics: &Metrics,
    node_id: u64,
) -> Result<PlannedChange, MemberError> {
    let mut after: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    if !after.remove(&node_id) {
        return region_of(metrics, node_id).map(|_| None);
    }
    check_quorum(node, metrics, &after)?;
    step_down_if_target(node, metrics, node_id).await?;
    Ok(Some((ChangeMembers::RemoveVoters([node_id].into()), true)))
}

async fn plan_removal(
    node: &RaftNode,
    metrics: &Metrics,
    node_id: u64,
) -> Result<PlannedChange, MemberError> {
    if metrics.membership_config.membership().get_node(&node_id).is_none() {
        return Ok(None);
    }
    let mut after: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    if !after.remove(&node_id) {
        return Ok(Some((ChangeMembers::RemoveNodes([node_id].into()), true)));
    }
    check_quorum(node, metrics, &after)?;
    step_down_if_target(node, metrics, node_id).await?;
    Ok(Some((ChangeMembers::RemoveVoters([node_id].into()), false)))
}

/// If `node_id` is this leader, transfers leadership and asks the caller to retry. A leader never removes
/// its own vote.
async fn step_down_if_target(node: &RaftNode, metrics: &Metrics, node_id: u64) -> Result<(), MemberError> {
    if node_id != metrics.id {
        return Ok(());
    }
    let matched = |id: &u64| {
        let all = metrics.replication.as_ref();
        all.and_then(|all| all.get(id).copied().flatten()).map(|log_id| log_id.index)
    };
    let others =
        metrics.membership_config.voter_ids().filter(|id| *id != node_id && is_reachable(node, metrics, *id));
    let Some(next) = others.max_by_key(matched) else {
        return Err(MemberError::NotNow("it leads, and no other voter can be reached".into()));
    };
    transfer_leadership(node, metrics, next).await?;
    Err(MemberError::NotNow(format!("leadership has been handed over to `{}`", region_of(metrics, next)?)))
}

async fn transfer_leadership(node: &RaftNode, metrics: &Metrics, node_id: u64) -> MemberReply {
    let region = region_of(metrics, node_id)?;
    if node_id == metrics.id {
        return Ok(());
    }
    if !metrics.membership_config.voter_ids().any(|voter| voter == node_id) {
        return Err(MemberError::Refused(format!(
            "`{region}` has no vote; run `quorate region promote {region}`"
        )));
    }
    if !is_reachable(node, metrics, node_id) && !answers_ping(node, &region).await {
        return Err(MemberError::Refused(format!("`{region}` cannot be reached")));
    }
    node.transfer_leader(node_id).await.map_err(|error| match error {
        RaftError::Transfer(why) => MemberError::NotNow(why),
        other => MemberError::Unknown(other.to_string()),
    })
}

/// Checks that a majority of `voters` is reachable.
fn check_quorum(node: &RaftNode, metrics: &Metrics, voters: &BTreeSet<u64>) -> Result<(), MemberError> {
    let name = |id: &u64| region_of(metrics, *id).unwrap_or_else(|_| id.to_string());
    let (reachable, unreachable): (Vec<&u64>, Vec<&u64>) =
        voters.iter().partition(|id| is_reachable(node, metrics, **id));
    let needed = voters.len() / 2 + 1;
    if reachable.len() >= needed {
        return Ok(());
    }
    let list = |ids: &[&u64]| ids.iter().map(|id| name(id)).collect::<Vec<_>>().join(", ");
    let (reachable_names, unreachable_names) = (list(&reachable), list(&unreachable));
    Err(MemberError::Refused(match voters.len() {
        0 => "the last voter cannot be removed or demoted".into(),
        count => format!(
            "it would lose quorum: {needed} of the resulting {count} voters are needed, and only {} can be reached ({reachable_names}; not: {unreachable_names})",
            reachable.len()
        ),
    }))
}

/// Whether a member answers. Prefers the leader's heartbeats, which detect arrivals and failures sooner
/// than pings.
fn is_reachable(node: &RaftNode, metrics: &Metrics, node_id: u64) -> bool {
    let timing = &node.client.timing;
    if node_id == metrics.id {
        return true;
    }
    match metrics.heartbeat.as_ref().and_then(|all| all.get(&node_id)?.as_ref()) {
        Some(answered) => answered.elapsed() < timing.election_max(),
        None => {
            let peer = region_of(metrics, node_id).ok().and_then(|region| node.client.peers.get(&region));
            peer.is_some_and(|peer| peer.reachable(timing.unreachable_after()))
        }
    }
}

/// Whether a member answers a ping within `SUCCESSOR_TIMEOUT`. A leader that is stalling misses the answers
/// to its heartbeats, and must still be able to transfer leadership.
async fn answers_ping(node: &RaftNode, region: &str) -> bool {
    let Some(peer) = node.client.peers.get(region) else { return false };
    let is_answered = async {
        while node.client.hello_within(&peer, node.voters_digest, SUCCESSOR_TIMEOUT).await.is_err() {
            tokio::time::sleep(SUCCESSOR_PING_GAP).await;
        }
    };
    timeout(SUCCESSOR_TIMEOUT, is_answered).await.is_ok()
}

/// Runs a change in its own task, so that it completes even if the caller stops waiting.
async fn run_detached<T: Send + 'static>(
    node: &RaftNode,
    change: impl Future<Output = ChangeResult<T>> + Send + 'static,
) -> MemberReply {
    let permit = Arc::clone(&node.change_permits).try_acquire_owned().map_err(|_| change_in_progress())?;
    let (sender, outcome) = oneshot::channel();
    let change = await_and_log(node, permit, change);
    task::spawn(async move {
        // The caller may have stopped waiting.
        let _ = sender.send(change.await);
    });
    match timeout(CHANGE_TIMEOUT, outcome).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(_)) => Err(MemberError::Unknown("the region stops".into())),
        Err(_) => Err(MemberError::Unknown("it was not committed in time".into())),
    }
}

/// Awaits a change and logs its outcome. Holds `permit` meanwhile, which excludes other changes.
fn await_and_log<T, C: Future<Output = ChangeResult<T>>>(
    node: &RaftNode,
    permit: OwnedSemaphorePermit,
    change: C,
) -> impl Future<Output = MemberReply> + use<T, C> {
    let mut stopping = node.stopping();
    async move {
        let _permit = permit;
        let result = tokio::select! {
            biased;
            result = change => result,
            // The next leader finishes an interrupted change.
            _ = stopping.wait_for(|stop| *stop) => {
                return Err(MemberError::Unknown("the region stops".into()));
            }
        };
        let reply = result.map(drop).map_err(|error| match error {
            OpenRaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
                MemberError::NotNow("the leader has changed or has no quorum; see `quorate status`".into())
            }
            OpenRaftError::APIError(ClientWriteError::ChangeMembershipError(why)) => {
                MemberError::NotNow(why.to_string())
            }
            error => MemberError::Unknown(error.to_string()),
        });
        match &reply {
            Ok(()) => quorate_logging::info!("the members have changed"),
            Err(error) => {
                quorate_logging::warn!(fault = ?error, "a change of members did not complete on this node")
            }
        }
        reply
    }
}

/// Finishes membership changes that a change of leader or a restart has interrupted. A node that was elected
/// during its own demotion transfers leadership, since openraft would let it lead on without a vote.
pub(super) async fn finish_changes(node: Arc<RaftNode>) {
    let mut metrics = node.raft.server_metrics();
    loop {
        let is_unfinished = {
            let now = metrics.borrow_watched();
            let members = now.membership_config.membership();
            now.state == ServerState::Leader
                && (is_joint(members) || !members.voter_ids().any(|id| id == now.id))
        };
        if is_unfinished {
            finish_change(&node).await;
            tokio::time::sleep(FINISH_RETRY_INTERVAL).await;
        } else if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Leaves joint consensus, or transfers leadership if this node is losing its vote. Does nothing until the
/// change's first entry is committed, or while another task drives the change.
async fn finish_change(node: &RaftNode) {
    let metrics = node.raft.metrics().borrow_watched().clone();
    let first_step = *metrics.membership_config.log_id();
    let members = metrics.membership_config.membership();
    // openraft refuses the second step until the first is committed and this leader has committed an
    // entry.
    let leads = metrics.last_applied.is_some_and(|last| last.leader_id == *metrics.vote.leader_id());
    if !leads || metrics.last_applied < first_step {
        return;
    }
    let Ok(permit) = Arc::clone(&node.change_permits).try_acquire_owned() else { return };
    let remaining: BTreeSet<u64> = members.get_joint_config().last().cloned().unwrap_or_default();
    if !remaining.contains(&metrics.id) {
        // This node loses its vote, so a remaining voter must lead and finish the change.
        let _transferred = step_down_if_target(node, &metrics, metrics.id).await;
        return;
    }
    if !is_joint(members) {
        return;
    }
    let departing: Vec<u64> = members.voter_ids().filter(|id| !remaining.contains(id)).collect();
    // Departing voters remain as learners, unless their region has left the cluster.
    let retain = !departing.iter().all(|node_id| has_left(node, *node_id));
    quorate_logging::warn!(voters = ?remaining, "a change of the members was left half done; finishing it");
    let no_change = ChangeMembers::AddVoterIds(BTreeSet::new());
    let unless_done = [Precondition::LastMembershipLogId { last_membership_log_id: first_step }];
    let second_step = node.raft.change_membership_if(no_change, retain, unless_done);
    let _already_logged = await_and_log(node, permit, second_step).await;
}

fn has_left(node: &RaftNode, node_id: u64) -> bool {
    let pool = node.local.pool();
    let pool = pool.read();
    pool.members().any(|member| member.node == node_id && member.phase == MemberPhase::Removed)
}

fn change_in_progress() -> MemberError {
    MemberError::NotNow("another change of members is under way".into())
}

/// Whether a change of voters is under way. Only a leader can tell whether its newest voters are committed.
pub(super) fn is_changing_voters(metrics: &Metrics) -> bool {
    let (newest, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
    let is_uncommitted = committed.log_id().is_some() && !newest.voter_ids().eq(committed.voter_ids());
    is_joint(newest.membership()) || metrics.state == ServerState::Leader && is_uncommitted
}

/// Whether the membership is in joint consensus.
fn is_joint(members: &Membership<u64, PeerNode>) -> bool {
    members.get_joint_config().len() > 1
}

fn region_of(metrics: &Metrics, node: u64) -> Result<String, MemberError> {
    let member = metrics.membership_config.membership().get_node(&node);
    let region = member.map(|member| member.region.to_string());
    region.ok_or_else(|| {
        MemberError::Refused(format!("node {node} does not follow the log; run `quorate region add`"))
    })
}

/// The index of the membership's log entry, and its members.
fn list_members(membership: &types::Membership) -> (u64, Vec<(u64, RegionName, String)>) {
    let index = membership.log_id().map_or(0, |log_id| log_id.index);
    let nodes = membership.nodes();
    (index, nodes.map(|(id, node)| (*id, node.region.clone(), node.url.clone())).collect())
}
