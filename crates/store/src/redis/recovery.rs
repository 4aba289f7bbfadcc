//! Runs a [recovery](crate::resend::Recovery) on Redis: finds the answered calls that a server has lost, and
//! resends them.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. The member runs the recovery, and replicas *deposit* their missing calls for it in Redis.
//! Each recovery has a rising number, its *term*. A *standby* is a daemon that takes the region over if the
//! member fails.
//!
//! `recovery.lua` has the steps, [`follow`](super::follow) a replica's side, and
//! [`standby_promise`](super::standby_promise) the standby's.

use super::clock::ClockReading;
use super::connection::Connection;
use super::error::CallError;
use super::resending::{ResendEncoder, decode_deposit};
use super::scripts::{SCRIPTS, run_in_time};
use super::state::{RedisState, ShardSession, lock};
use super::timeouts::BACKGROUND_TIMEOUT;
use super::wire::{RecoveryCall, decode_deposits, decode_open, decode_term};
use super::writers::{AnsweredCall, Writers};
use crate::TAKEOVER_AFTER;
use crate::resend::{Deposit, LossReason, Recovery, RecoveryOpenAnswer, RecoveryStep, Remembered};
use bytes::Bytes;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const COLLECT_INTERVAL: Duration = Duration::from_millis(20);
/// A standby cannot have taken over within this time after the member's heartbeat. It is `TAKEOVER_AFTER`
/// less a margin for clock drift.
const NO_TAKEOVER_WITHIN: Duration = Duration::from_millis(2_900);
const _: () = assert!(TAKEOVER_AFTER.0 == 3_000_000);

/// A recovery on one shard. Its server's data must be from a session whose calls the member remembers.
pub(super) struct RedisRecovery<'a> {
    state: &'a RedisState,
    index: usize,
    session: &'a ShardSession,
    writers: &'a Writers,
    connection: &'a Connection,
}

impl<'a> RedisRecovery<'a> {
    /// Prepares a recovery on `connection`. The member must have stopped using the `session`'s former server.
    pub(super) fn new(
        (state, index): (&'a RedisState, usize),
        (session, writers): (&'a ShardSession, &'a Writers),
        connection: &'a Connection,
    ) -> Self {
        Self { state, index, session, writers, connection }
    }

    /// Registers a new session as the one that runs recoveries, and checks that the server's term is not
    /// outdated.
    pub(super) async fn begin(&self) -> Result<(), CallError> {
        let term = decode_term(self.step(RecoveryCall::Begin).await?)?;
        self.writers.journal().raise_term(term);
        // A server with an older term lacks calls, and a member that was killed has left none to resend.
        if term < self.state.server_record.term(self.writers.dataset_id, self.index)
            && !planted(Bug::RollbackUndetected)
        {
            return Err(self.state.declare_lost("Redis has gone back to a server that had been replaced"));
        }
        self.state.server_record.note_term(self.writers.dataset_id, self.index, term).await;
        Ok(())
    }

    /// Fences a primary that has been replaced: no replica can charge there, and no standby can take over.
    /// Returns whether that has succeeded.
    pub(super) async fn stop_server(&self) -> bool {
        let opened = timeout(BACKGROUND_TIMEOUT, self.step(RecoveryCall::Open)).await;
        let term = opened.ok().and_then(|answer| decode_term(answer.ok()?).ok());
        term.inspect(|term| self.writers.journal().raise_term(*term)).is_some()
    }

    /// Resends all calls that the server lacks, and returns their number. [`Self::close`] must follow.
    /// `is_sole_primary` says that the former server is known to have stopped.
    pub(super) async fn restore(&self, is_sole_primary: bool) -> Result<usize, CallError> {
        let (mut recovery, mut step, mut now, mut resent) =
            (Recovery::default(), RecoveryStep::Open, Micros::ZERO, 0);
        loop {
            let next = match step {
                RecoveryStep::Open => {
                    let opened = self.open().await?;
                    now = opened.time;
                    let awaits_standby = self.awaits_standby(is_sole_primary);
                    recovery.opened(&mut self.writers.journal(), opened, awaits_standby, clock::now())
                }
                RecoveryStep::Collect => match self.collect().await? {
                    Some(deposits) => recovery.collected(&mut self.writers.journal(), deposits, clock::now()),
                    None => Err(LossReason::BeyondReplicas),
                },
                RecoveryStep::Resend(calls) => {
                    self.resend(&calls, now).await?;
                    resent += calls.len();
                    Ok(recovery.resent())
                }
                RecoveryStep::Close => return Ok(resent),
            };
            step = next.map_err(|loss| self.state.declare_lost(&loss.to_string()))?;
        }
    }

    /// Ends the recovery, so that all daemons may use the server. `resent` is the number of calls sent again.
    pub(super) async fn close(&self, resent: usize) -> Result<(), CallError> {
        self.state.server_record.note_term(self.writers.dataset_id, self.index, self.writers.term()).await;
        let (server, is_full) = (&self.connection.info, self.session.dataset_origin().full);
        decode_term(self.step(RecoveryCall::Close { server, is_full }).await?)?;
        if let Some(metrics) = self.state.metrics.get() {
            metrics.resent.inc_by(resent as u64);
        }
        quorate_logging::info!(shard = self.index, resent, "Redis has all calls, so its data stays in use");
        Ok(())
    }

    async fn open(&self) -> Result<RecoveryOpenAnswer, CallError> {
        let sent = clock::now();
        let answer = self.step(RecoveryCall::Open).await?;
        let opened = decode_open(answer, self.writers.journal().stopped()).map_err(|error| match error {
            CallError::Fenced => self.state.declare_lost("Redis has come back without the member's session"),
            error => error,
        })?;
        let mut bounds = self.state.shards[self.index].clock();
        match bounds.as_mut().map(|bounds| bounds.observe_other(sent, clock::now(), opened.time)) {
            Some(ClockReading::Step(by)) => {
                Err(self.state.declare_lost(&format!("Redis' clock is off by {} ms", by.0 / 1_000)))
            }
            _ => Ok(opened),
        }
    }

    /// Whether the recovery needs the standby's answer, because it may have taken over on the former server.
    fn awaits_standby(&self, is_sole_primary: bool) -> bool {
        let sharing = &self.state.sharing;
        let was_heard =
            lock(&sharing.heartbeat_stored_at).is_some_and(|at| at.elapsed() < NO_TAKEOVER_WITHIN);
        sharing.consent.is_required()
            && (!was_heard || self.state.may_have_two_primaries() && !is_sole_primary)
    }

    /// Fetches some of the replicas' deposits, and pauses if there are none. `None` if one cannot be decoded.
    async fn collect(&self) -> Result<Option<Vec<Deposit<AnsweredCall>>>, CallError> {
        let deposits = decode_deposits(self.step(RecoveryCall::Collect).await?)?;
        if deposits.is_empty() {
            sleep(COLLECT_INTERVAL).await;
        }
        Ok(deposits.iter().map(|bytes| decode_deposit(bytes)).collect())
    }

    async fn resend(&self, calls: &[(u64, Remembered<AnsweredCall>)], now: Micros) -> Result<(), CallError> {
        let encoder = ResendEncoder { keys: &self.session.keys, numbers: &self.writers.key, now };
        encoder.send_again(&self.connection.client, calls).await.map_err(|error| match error {
            // This error would recur on every retry, unlike the refusal of a full or busy server.
            CallError::Refused(why) if why.starts_with("ERR ") => {
                self.state.declare_lost(&format!("a call cannot be sent again ({why})"))
            }
            error => error,
        })
    }

    async fn step(&self, step: RecoveryCall<'_>) -> Result<Bytes, CallError> {
        let call = self.session.keys.recovery(&self.writers.journal(), step);
        run_in_time(&self.connection.client, &SCRIPTS.recovery, call).await
    }
}
