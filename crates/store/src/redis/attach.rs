//! Attaches a daemon to Redis: claims each shard's meta key, and decides whether the stored data is still
//! valid.
//!
//! A *shard* is a single Redis server, or one of the hash slots that hold the buckets in a Redis Cluster. The
//! *meta key* records which daemon owns the buckets. A *dataset* is the store's data since it was last empty,
//! and a *session* is one daemon's exclusive use of it. The *member* is the region's main daemon, which votes
//! in Raft. A *replica* is a further daemon that uses the same Redis. A *standby* is a daemon that takes the
//! region over if the member fails.

use super::checkpoint::{ClockCheckpoint, MachineClocks};
use super::clock::ClockBounds;
use super::connection::{Address, Connection};
use super::error::{CallError, classify};
use super::placement::Placement;
use super::probe::probe;
use super::recovery::RedisRecovery;
use super::scripts::{SCRIPTS, run};
use super::state::{RedisState, ShardSession, ShardState, lock};
use super::timeouts::{ABANDON_AFTER, META_TTL};
use super::wire::{
    AttachAnswer, AttachCall, DATA_KEPT, DATA_LOST, NOT_STARTED, OWNED_BY_OTHER, SessionKeys, decode_attach,
};
use super::writers::Writers;
use super::{installation, salvage, succession, switch};
use crate::link::FAILOVER_GRACE;
use crate::session::new_nonce;
use crate::{Contender, Session, TAKEOVER_AFTER};
use futures::future::{join_all, try_join_all};
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::DatasetOrigin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::timeout;

/// A daemon that has written the meta key within this time counts as alive. A daemon from which it has taken
/// the buckets does not take them back meanwhile.
const OWNER_ALIVE_WITHIN: Micros = Micros::seconds(5);

/// What this daemon remembers of its last session.
#[derive(Default)]
pub(super) struct LastSessionState {
    contender: Contender,
    session: Option<Session>,
    /// The Redis `run_id` of each shard's server in the last session.
    run_ids: Vec<String>,
    /// Another daemon took the region over while this one was attached.
    ousted: bool,
    /// On a Redis Cluster: each shard's last session, if the shard had lost no writes when that ended.
    /// Unreported usage can still be read from those shards.
    healthy: Vec<Option<Arc<ShardSession>>>,
}

impl LastSessionState {
    pub(super) fn new(contender: Contender, run_ids: Vec<String>) -> Self {
        Self { contender, run_ids, ..Self::default() }
    }

    /// Records which servers the ending session used, and `why` it ends. Call this before the shards end it.
    pub(super) fn note_end(&mut self, state: &RedisState, why: &CallError) {
        let last = Vec::from_iter(state.shards.iter().filter_map(|shard| shard.attached.borrow().clone()));
        self.ousted |= *why == CallError::Fenced;
        last.iter()
            .filter_map(|attached| attached.writers.as_ref())
            .for_each(|of| of.journal().end_sessions());
        self.run_ids = last.iter().map(|attached| attached.server.run_id.clone()).collect();
        let is_healthy = |(shard, attached): (&Arc<ShardState>, Arc<ShardSession>)| {
            (state.shards.len() > 1 && !attached.is_over() && shard.migration().is_none()).then_some(attached)
        };
        self.healthy = state.shards.iter().zip(last).map(is_healthy).collect();
    }
}

/// What a daemon proposes when it claims a meta key: the ids to use for a new session or dataset, and the
/// conditions of its claim.
#[derive(Default)]
struct SessionClaim {
    session: u64,
    dataset_id: u64,
    /// The daemon already knows that the stored data is invalid.
    lost: bool,
    /// The daemon does not take the buckets from another daemon that is still alive.
    yields_to_owner: bool,
    /// How long a new dataset waits before it refills, so that calls on the previous server have ended.
    grace: Micros,
    /// A new dataset needs [consent](crate::Consent), which the daemon lacks.
    may_not_start_data: bool,
    /// How a new dataset assigns buckets to shards.
    placement: Placement,
}

/// An answer of `attach.lua`, with the times at which the call was sent and answered.
type TimedAnswer = ((Micros, Micros), AttachAnswer);

/// A shard's connection, and the session on it.
pub(super) type AttachedShard = (Connection, Arc<ShardSession>);

/// Connects to every shard and establishes one session on all of them. Data loss on one shard counts as a
/// loss on all.
pub(super) async fn attach(
    state: &RedisState,
    addresses: Vec<Address>,
    history: &mut LastSessionState,
) -> Result<Vec<AttachedShard>, CallError> {
    let opened = join_all(addresses.iter().map(|address| state.deployment.connect(address))).await;
    let connections = opened.into_iter().collect::<Result<Vec<_>, _>>()?;
    if let Some(why) = connections.iter().find_map(|connection| connection.info.unusable.clone()) {
        return Err(CallError::NotPrimary(why));
    }
    inspect(state, &connections, &addresses).await?;
    if let Some(check) = &state.installation {
        installation::await_permission(state, check, &connections).await?;
    }
    let is_verified =
        history.session.is_none() && succession::complete(state, &connections, &addresses).await?;
    let new_placement = switch::placement_for_new_data(state);
    let run_ids: Vec<String> = connections.iter().map(|c| c.info.run_id.clone()).collect();
    let has_ended = history.session.is_some() || state.lost.load(Ordering::SeqCst);
    if history.contender.standby && (has_ended || history.run_ids != run_ids) {
        // A standby takes over for one session only, and only on the servers that it has checked.
        return Err(CallError::Fenced);
    }
    // Buckets on a server that this daemon has left are stale, even if it returns there. Calls may also still
    // run on the previous server, so refill on the new one starts after they end.
    let may_differ = history.run_ids != run_ids || !history.ousted && is_unverifiable(history, &connections);
    let moved = history.session.is_some() && may_differ && !planted(Bug::RollbackUndetected);
    let grace = if moved {
        state.lost.store(true, Ordering::SeqCst);
        state.shards.iter().map(|shard| shard.end_session()).max().unwrap_or_default()
    } else {
        Micros::ZERO
    };
    // Replicas may still spend on a replaced server, until their last permission there (the gate) expires.
    let has_replicas = state.sharing.expects_replicas.load(Ordering::SeqCst);
    let grace = if has_replicas && state.can_fail_over() { grace.max(FAILOVER_GRACE) } else { grace };
    // If this attempt fails or is cancelled, the next one must still know of the loss.
    let lost = state.lost.load(Ordering::SeqCst);
    let agreed =
        claim_all_shards(state, history, &connections, (lost, grace, new_placement), is_verified).await;
    let answers = agreed.inspect_err(|error| {
        if *error == awaits_consent() {
            state.sharing.consent.wait();
        }
    })?;
    let session = session_of(state, &answers)?;
    let mut attached = Vec::with_capacity(connections.len());
    for (index, (connection, (_, answer))) in connections.iter().zip(&answers).enumerate() {
        attached.push(begin(state, (index, connection, &addresses[index]), session, answer).await?);
    }
    state.lost.fetch_and(!lost, Ordering::SeqCst);
    state.sharing.consent.attached();
    if let Some((shard, (_, answer))) = state.shards.first().zip(answers.first()) {
        shard.health().limitations.extend(switch::limitation(state, answer.placement, new_placement));
    }
    if history.session.is_some() {
        state.sharing.must_read_note.store(session.kept && has_replicas, Ordering::SeqCst);
    }
    salvage_usage(state, &std::mem::take(&mut history.healthy), session, &connections).await;
    (history.session, history.run_ids, history.ousted) = (Some(session), run_ids, false);
    Ok(connections.into_iter().zip(attached).collect())
}

/// Sets up the `session`'s keys and call numbering on a shard whose meta key already names it.
async fn begin(
    state: &RedisState,
    (index, connection, address): (usize, &Connection, &Address),
    session: Session,
    answer: &AttachAnswer,
) -> Result<Arc<ShardSession>, CallError> {
    let shard = &state.shards[index];
    let keys = SessionKeys::new(&shard.prefix, session.nonce, session.dataset_id);
    let keys = keys.placed(&shard.prefix, answer.placement);
    let origin = DatasetOrigin { start: answer.start, full: answer.full };
    let times = (origin, shard.offset().map_or(Micros::ZERO, |(low, _)| low));
    let with = |writers| {
        Arc::new(ShardSession::new(session, keys.clone(), (&connection.info, address), times, writers))
    };
    if state.is_standalone() {
        return Ok(with(None));
    }
    let writers = match succession::inherited(state, shard, connection, &with(None)).await? {
        Some(writers) if succession::succeed(shard, connection, with(Some(Arc::clone(&writers)))).await? => {
            writers
        }
        _ => Writers::new(state, &keys, None),
    };
    writers.journal().begin_session(session.nonce);
    let attached = with(Some(shard.use_writers(Arc::clone(&writers))));
    RedisRecovery::new((state, index), (&attached, &writers), connection).begin().await?;
    Ok(attached)
}

/// Reads the unreported usage counts from the `healthy` shards of a lost dataset, for the lease loop to
/// report.
async fn salvage_usage(
    state: &RedisState,
    healthy: &[Option<Arc<ShardSession>>],
    session: Session,
    connections: &[Connection],
) {
    for (former, connection) in healthy.iter().zip(connections) {
        let is_intact = |former: &&Arc<ShardSession>| {
            former.session.dataset_id != session.dataset_id
                && connection.info.continues(&former.server)
                && !connection.info.hides_failovers()
        };
        let Some(former) = former.as_ref().filter(is_intact) else { continue };
        match salvage::counts(connection, &former.keys).await {
            Ok(counts) => {
                let mut salvaged = lock(&state.salvaged);
                salvaged.take_if(|(data, _)| *data != former.session.dataset_id);
                salvaged.get_or_insert((former.session.dataset_id, Vec::new())).1.extend(counts);
            }
            Err(error) => {
                quorate_logging::warn!(fault = %error, "a healthy shard's last usage cannot be read")
            }
        }
    }
}

/// Reattaches a standalone daemon (one without a cluster or leases) to a shard, and accepts whatever data the
/// shard holds.
pub(super) async fn rejoin_shared(shard: &ShardState, connection: &Connection) -> Result<(), CallError> {
    let (history, bid) = (LastSessionState::default(), SessionClaim::default());
    let ((sent, received), answer) = attach_shard(shard, &history, connection, &bid).await?;
    *shard.clock() = Some(ClockBounds::new(sent, received, answer.time));
    Ok(())
}

/// Checks that each shard's server can serve decisions, and records what it says about itself.
pub(super) async fn inspect(
    state: &RedisState,
    connections: &[Connection],
    addresses: &[Address],
) -> Result<(), CallError> {
    state.hides_failovers.store(connections.iter().any(|c| c.info.hides_failovers()), Ordering::SeqCst);
    let shards = state.shards.iter().zip(connections).zip(addresses);
    let inspected =
        shards.map(|((shard, connection), address)| inspect_shard(state, shard, connection, address));
    try_join_all(inspected).await.map(drop)
}

pub(super) async fn inspect_shard(
    state: &RedisState,
    shard: &ShardState,
    connection: &Connection,
    address: &Address,
) -> Result<(), CallError> {
    let info = &connection.info;
    state.hides_failovers.fetch_or(info.hides_failovers(), Ordering::SeqCst);
    state.sharing.saw_replication.fetch_or(info.is_replicated, Ordering::SeqCst);
    shard.check_evictions(info);
    let limitations = probe(connection, &shard.prefix).await?;
    let mut health = shard.health();
    (health.evicts, health.version) = (info.evicts.clone(), info.version.clone());
    (health.address, health.limitations) = (Some(address.to_string()), limitations);
    Ok(())
}

/// Whether a server may have come back with older data, without a trace in `INFO`.
fn is_unverifiable(history: &LastSessionState, connections: &[Connection]) -> bool {
    let reconnects = history.session.is_some();
    connections.iter().any(|c| c.info.hides_restarts() || reconnects && c.info.hides_failovers())
}

/// Claims each shard's meta key in order, so that all end with the same session and dataset. `is_verified`
/// says that the data is known to have all writes of the last member.
async fn claim_all_shards(
    state: &RedisState,
    history: &LastSessionState,
    connections: &[Connection],
    (lost, grace, placement): (bool, Micros, Placement),
    is_verified: bool,
) -> Result<Vec<TimedAnswer>, CallError> {
    let (session, yields_to_owner) =
        (history.contender.nonce(new_nonce()), history.ousted || history.contender.standby);
    let may_not_start_data = state.may_have_two_primaries() && !state.sharing.consent.allows_new_data();
    let mut bid = SessionClaim {
        session,
        dataset_id: new_nonce(),
        lost,
        yields_to_owner,
        grace,
        may_not_start_data,
        placement,
    };
    let mut answers: Vec<TimedAnswer> = Vec::with_capacity(connections.len());
    for (shard, connection) in state.shards.iter().zip(connections) {
        let mut answer = attach_shard(shard, history, connection, &bid).await?;
        if answer.1.kind == OWNED_BY_OTHER && history.contender.outranks(answer.1.session) {
            bid.yields_to_owner = false;
            answer = attach_shard(shard, history, connection, &bid).await?;
        }
        if answer.1.kind == OWNED_BY_OTHER {
            return Err(CallError::Fenced);
        }
        answers.push(answer);
    }
    let identity = |(_, answer): &TimedAnswer| (answer.kind, answer.session, answer.dataset_id);
    let first = answers.first().map(identity);
    let step = answers.iter().find_map(|answer| resumed_clock(answer)?.err());
    if let Some(by) = step {
        // The clock stepped while no daemon was watching it.
        clock_stepped(by);
    } else if (is_verified || !is_unverifiable(history, connections))
        && answers.iter().all(|answer| Some(identity(answer)) == first)
        && !must_switch_placement(state, history, connections, &answers, placement).await?
    {
        return Ok(answers);
    }
    // Start a new dataset on every shard.
    bid.lost = true;
    let fresh = (DATA_LOST, bid.session, bid.dataset_id);
    let shards = state.shards.iter().zip(connections);
    for ((shard, connection), answer) in
        shards.zip(&mut answers).filter(|(_, answer)| identity(answer) != fresh)
    {
        *answer = attach_shard(shard, history, connection, &bid).await?;
    }
    Ok(answers)
}

/// Whether to discard the data in order to change how buckets are assigned to shards. Only a member's first
/// session may do so.
async fn must_switch_placement(
    state: &RedisState,
    history: &LastSessionState,
    connections: &[Connection],
    answers: &[TimedAnswer],
    new: Placement,
) -> Result<bool, CallError> {
    match answers.first().filter(|_| history.session.is_none() && !history.contender.standby) {
        Some((_, found)) => switch::is_due(state, connections, found, new).await,
        None => Ok(false),
    }
}

async fn attach_shard(
    shard: &ShardState,
    history: &LastSessionState,
    connection: &Connection,
    bid: &SessionClaim,
) -> Result<TimedAnswer, CallError> {
    let all = [&SCRIPTS.take, &SCRIPTS.prepare, &SCRIPTS.install, &SCRIPTS.heartbeat];
    let info = &connection.info;
    let exchange = async {
        // Preload the scripts, so that the first request does not wait for that.
        for script in all {
            match script.load(&connection.client).await.map_err(|e| classify(&e)) {
                // Without `SCRIPT LOAD`, the first call sends the source.
                Ok(()) | Err(CallError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        // With this bug, which tests plant, all servers and all their runs look the same.
        let blind = planted(Bug::RollbackUndetected);
        let id = |id: &'_ str| if blind { "0".repeat(id.len()) } else { id.to_owned() };
        let (run_id, replication) = (id(&info.run_id), id(&info.replication));
        let call = AttachCall {
            last_session: history.session.map_or(0, |session| session.nonce),
            new_session: bid.session,
            new_dataset_id: bid.dataset_id,
            run_id: &run_id,
            replication: &replication,
            replication_may_change: info.replication_may_change,
            lost: bid.lost && !blind,
            yields_to_owner: bid.yields_to_owner,
            alive_within: if history.contender.standby { TAKEOVER_AFTER } else { OWNER_ALIVE_WITHIN },
            ttl: META_TTL,
            grace: bid.grace,
            may_not_start_data: bid.may_not_start_data,
            new_placement: bid.placement,
        };
        let sent = clock::now();
        let script = if shard.prefix.is_standalone() { &SCRIPTS.attach_shared } else { &SCRIPTS.attach };
        let answer = run(&connection.client, script, call.call(&shard.prefix)).await?;
        let (received, answer) = (clock::now(), decode_attach(answer)?);
        if answer.kind == NOT_STARTED { Err(awaits_consent()) } else { Ok(((sent, received), answer)) }
    };
    let late = |_| CallError::no_answer(ABANDON_AFTER);
    timeout(ABANDON_AFTER, exchange).await.map_err(late)?
}

/// Checks Redis' clock against the offset that the previous daemon has stored. Returns the bounds on that
/// offset, or the size of a clock step as the error. `None` unless the buckets were kept.
fn resumed_clock(((sent, received), answer): &TimedAnswer) -> Option<Result<ClockBounds, Micros>> {
    let kept = answer.kind == DATA_KEPT && !planted(Bug::RollbackUndetected);
    kept.then(|| {
        ClockCheckpoint::resume(answer.checkpoint, MachineClocks::read(), (*sent, *received, answer.time))
    })
}

/// Returns the session that the shards agree on, and updates their clock bounds.
fn session_of(state: &RedisState, answers: &[TimedAnswer]) -> Result<Session, CallError> {
    let first =
        answers.first().map(|(_, first)| first).filter(|first| matches!(first.kind, DATA_KEPT | DATA_LOST));
    let malformed = || CallError::Unknown("attach.lua gave an answer that is none of its own".to_owned());
    let first = first.ok_or_else(malformed)?;
    for (shard, timed @ ((sent, received), answer)) in state.shards.iter().zip(answers) {
        let resumed = resumed_clock(timed).and_then(Result::ok);
        *shard.clock() = Some(resumed.unwrap_or_else(|| ClockBounds::new(*sent, *received, answer.time)));
    }
    Ok(Session { nonce: first.session, kept: first.kind == DATA_KEPT, dataset_id: first.dataset_id })
}

/// The error of a daemon that found no valid data, and may not yet start with empty data.
fn awaits_consent() -> CallError {
    let why = "Redis has lost its data, and with a standby new data needs a majority of the regions";
    CallError::Unknown(why.to_owned())
}

pub(super) fn clock_stepped(by: Micros) -> CallError {
    quorate_logging::warn!(ms = by.0 / 1_000, "Redis' clock has stepped: treating its data as lost");
    CallError::Clock
}
