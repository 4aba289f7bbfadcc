//! A standby's promise, after a failover, not to take over on the former Redis server.
//!
//! A *standby* is a daemon that takes the region over if its main daemon (the *member*) fails. After a
//! failover the member resends the lost calls in a *recovery*, which has a rising number, its *term*.
//!
//! The standby answers that it has never tried to take over from this member process (its *session*). From
//! then on it takes over on no server with a lower term. Both facts are on its disk before it answers.
//!
//! The member does not wait for this answer if no takeover can have happened. That is so if a shard has
//! stored its heartbeat more recently than a standby waits, and the former primary cannot go on.

use super::connection::Connection;
use super::error::CallError;
use super::memo::{ServerRecord, WatchedSession};
use super::resending::empty_deposit;
use super::scripts::{SCRIPTS, run_in_time};
use super::state::RedisState;
use super::wire::{MembershipStep, MetaKey, SessionKeys, decode_membership_answer};
use crate::Contender;
use crate::resend::{MembershipStatus, RemainingCalls, STANDBY};

/// Keeps the standby's promise on one shard. While the member's session `is_alive`, records its term and
/// answers its recoveries. Otherwise fails if the server's term is below the recorded one.
///
/// # Errors
/// Redis has failed, or the session has left this server.
pub(super) async fn follow_session(
    (state, index): (&RedisState, usize),
    connection: &Connection,
    meta: &MetaKey,
    is_alive: bool,
) -> Result<(), CallError> {
    let (server_record, prefix) = (&state.server_record, &state.shards[index].prefix);
    let known = server_record.watched(index).filter(|known| known.dataset == meta.dataset_id);
    let of_session = known.filter(|known| known.session == meta.session);
    if is_alive && of_session.is_some() && !meta.is_in_recovery() {
        return Ok(());
    }
    let keys = SessionKeys::without_session(prefix, meta.dataset_id).placed(prefix, meta.placement);
    let call = async |term, step| {
        let call = keys.enrol((STANDBY, term), &[], step);
        decode_membership_answer(run_in_time(&connection.client, &SCRIPTS.enrol, call).await?)
    };
    let found = call(0, MembershipStep::Look).await?;
    if !is_alive {
        return match known.is_some_and(|known| found.term < known.term) {
            true => Err(CallError::NotPrimary("the member has gone on with another server".to_owned())),
            false => Ok(()),
        };
    }
    let term = of_session.map_or(0, |known| known.term).max(found.term);
    let watched = WatchedSession { dataset: meta.dataset_id, session: meta.session, term };
    if server_record.note_watched(index, watched).await
        && matches!(found.status, MembershipStatus::InRecovery(_))
    {
        let rest = if server_record.last_takeover() == meta.session {
            RemainingCalls::Forgotten
        } else {
            RemainingCalls::Nothing
        };
        call(found.term, MembershipStep::Deposit(empty_deposit(STANDBY, rest))).await?;
    }
    Ok(())
}

/// Records on disk that the standby will take over from this `session`. Returns whether the takeover may
/// begin.
pub(super) async fn record_takeover(server_record: &ServerRecord, session: Option<u64>) -> bool {
    match session.filter(|session| !Contender::of(*session).standby) {
        Some(session) => server_record.note_takeover(session).await,
        None => true,
    }
}
