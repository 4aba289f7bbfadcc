//! Runs the daemon's [`Recovery`] and [`Rejoin`] on the simulated store.
//!
//! A daemon takes one step with each heartbeat, so any fault can come between two of them.

use super::change::{Change, Placed, Write};
use super::membership::{Entry, Refusal};
use super::numbering::Numbering;
use super::server::StoreServer;
use super::state::StoreState;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_store::Session;
use quorate_store::resend::{
    Deposit, MembershipAnswer, Recovery, RecoveryStep, Rejoin, RejoinStep, RemainingCalls, Remembered,
    takes_for_resending,
};

/// How often a step breaks off, or its answer is lost. The recovery then begins anew.
const BROKEN_PERCENT: i64 = 10;

/// How far a daemon is on one server.
#[derive(Debug, Default)]
pub struct Progress {
    server: u64,
    recovery: Option<(Recovery<Placed>, RecoveryStep<Placed>)>,
    rejoin: Rejoin,
}

/// What a member knows of its data after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    Whole,
    InDoubt,
    Lost,
}

impl Progress {
    /// Whatever a daemon has begun on another server is void.
    fn on(&mut self, state: &StoreState) -> &mut Self {
        if self.server != state.identity {
            *self = Self { server: state.identity, ..Self::default() };
        }
        self
    }
}

/// Notes the session that the member has just opened, in the place of the `former`.
pub fn begin_session(own: &mut Numbering, server: &StoreServer, session: Session, former: Option<Session>) {
    let (now, mut state) = (server.now(), server.state());
    if former.is_some_and(|former| own.journal.sessions().last() == Some(&former.nonce)) {
        own.call_now(&mut state, session, now, Change::Succeed(session));
    } else {
        own.start_over(server.new_id(), session.dataset_id);
    }
    if !session.kept {
        // As the record of its installation tells a real member, all former data is older.
        state.data.membership.term = server.disk.ended_term() + 1;
    }
    own.journal.begin_session(session.nonce);
    own.journal.raise_term(state.data.membership.term);
    server.disk.end_term(state.data.membership.term);
    (own.server, state.data.membership.named) = (Some(state.identity), Some(state.identity));
}

/// The step of a member. Unless it `has_attached`, it has just started.
pub fn lead(own: &mut Numbering, progress: &mut Progress, server: &StoreServer, has_attached: bool) -> Data {
    let (now, mut state) = (server.now(), server.state());
    let (membership, progress) = (&state.data.membership, progress.on(&state));
    let is_named =
        membership.named == Some(state.identity) && (!has_attached || own.server == Some(state.identity));
    let is_current = membership.term >= server.disk.ended_term() || planted(Bug::FormerTermContinued);
    let Some(session) = state.session.filter(|found| own.journal.sessions().contains(&found.nonce)) else {
        own.journal.end_sessions();
        return if is_named && is_current { Data::Whole } else { Data::Lost };
    };
    if is_named && progress.recovery.is_none() && membership.has_calls(own.id, &own.journal) {
        if !has_attached {
            return if is_current { Data::Whole } else { Data::Lost };
        }
        if update_membership(own, &mut state, session, now) {
            return Data::Whole;
        }
    }
    own.server = None;
    let (mut recovery, step) = progress.recovery.take().unwrap_or((Recovery::default(), RecoveryStep::Open));
    let breaks_off = !matches!(step, RecoveryStep::Collect) && server.rng.percent(BROKEN_PERCENT);
    let next = match step {
        RecoveryStep::Open => {
            let opened = state.data.membership.open(own.id, &own.journal, session.nonce, now);
            if breaks_off {
                return Data::InDoubt;
            }
            recovery.opened(&mut own.journal, opened, false, quorate_clock::now())
        }
        RecoveryStep::Collect => {
            let deposits = state.data.membership.deposits.as_mut().map(std::mem::take).unwrap_or_default();
            recovery.collected(&mut own.journal, deposits, quorate_clock::now())
        }
        RecoveryStep::Resend(calls) => {
            let sent = if breaks_off { server.rng.index(calls.len() + 1) } else { calls.len() };
            for (nonce, call) in &calls[..sent] {
                let Some(session) = state.session.filter(|found| found.nonce == *nonce) else {
                    return Data::Lost;
                };
                resend(&mut state, call, session, now);
            }
            state.resent += sent as u64;
            Ok(recovery.resent())
        }
        RecoveryStep::Close => {
            let identity = state.identity;
            server.disk.end_term(own.journal.term());
            state.data.membership.close(identity, now);
            // These may have been collected already.
            state.data.mail.clear();
            state.recoveries += 1;
            drop(state);
            server.on_resent.get().inspect(|on_resent| on_resent());
            own.server = Some(identity).filter(|_| !breaks_off);
            return if breaks_off { Data::InDoubt } else { Data::Whole };
        }
    };
    let Ok(next) = next else { return Data::Lost };
    progress.recovery = Some((recovery, next)).filter(|_| !breaks_off);
    Data::InDoubt
}

/// Returns false if a replica asks for a recovery.
fn update_membership(own: &mut Numbering, state: &mut StoreState, session: Session, now: Micros) -> bool {
    let listed = state.data.membership.listed(now);
    if listed.requests_recovery {
        return false;
    }
    for (replica, entry) in &state.data.membership.replicas {
        if let Entry::Leaves(calls) = entry {
            own.journal.inherit(*replica, (**calls).clone(), now);
        }
    }
    if let Some(change) = own.journal.update_membership(listed, now) {
        own.call_now(state, session, now, Change::Plain(Write::Membership(change)));
        own.journal.confirm_membership();
    }
    true
}

/// Tells the checkers nothing, because they have counted the call when it first ran.
fn resend(state: &mut StoreState, lacking: &Remembered<Placed>, session: Session, now: Micros) {
    match state.data.membership.enter(lacking.call.daemon, lacking.sequence) {
        Ok(()) => {}
        Err(Refusal::HasRun) if planted(Bug::ResentTwice) => {}
        Err(_) => return,
    }
    let at = if planted(Bug::ResentAtPresentTime) { now } else { lacking.at };
    match &*lacking.call.change {
        Change::Succeed(next) => state.session = Some(*next),
        _ if planted(Bug::NothingResent) => {}
        Change::Take(call) => {
            let counted = (state.refunded.clone(), state.read_debts.clone());
            for take in takes_for_resending([(&call.0, &call.1)], now - at) {
                state.take(&take, session, at);
            }
            (state.refunded, state.read_debts) = counted;
        }
        Change::Prepare(_) if planted(Bug::ReturnNotResent) => {}
        Change::Prepare(steps) => steps.iter().for_each(|step| state.prepare_again(step, session, at)),
        Change::Install(records) => {
            for record in records {
                state.install(record, session, at);
            }
        }
        Change::Plain(write) => {
            // A gate that refuses a publication has a later one.
            let _ = state.write(write, at);
        }
    }
}

/// A replica's step. Returns whether it may use the server.
pub fn follow(own: &mut Numbering, progress: &mut Progress, server: &StoreServer) -> bool {
    let (time, mut state) = (server.now(), server.state());
    let (identity, progress) = (state.identity, progress.on(&state));
    own.server = None;
    let is_named = state.data.membership.named == Some(identity) || planted(Bug::TakesBeforeRollCall);
    let Some(session) = state.session.filter(|_| is_named || state.data.membership.deposits.is_some()) else {
        return false;
    };
    if session.dataset_id != own.dataset_id {
        own.start_over(server.new_id(), session.dataset_id);
    }
    let membership = &mut state.data.membership;
    let status = membership.sign(own.id, &own.journal, time);
    let answer = MembershipAnswer { time, full: false, term: membership.term, status };
    match progress.rejoin.next_step(&mut own.journal, is_named, answer) {
        RejoinStep::Serve => own.server = Some(identity),
        RejoinStep::Deposit(numbers) => {
            let calls = own.journal.own_calls.lacking(&numbers);
            let rest = if calls.is_some() { RemainingCalls::Nothing } else { RemainingCalls::Forgotten };
            let deposit = Deposit { replica: own.id, calls: calls.unwrap_or_default(), rest };
            // A replica whose call fails asks again, and so may deposit twice.
            let times = 1 + usize::from(server.rng.percent(BROKEN_PERCENT));
            membership.deposits.get_or_insert_default().extend(std::iter::repeat_n(deposit, times));
        }
        RejoinStep::Wait(_) => {}
    }
    own.server.is_some()
}

/// The step of a replica that stops, and `has_left` its calls on this server before. Returns whether the
/// member has taken them.
pub fn leave(
    own: &mut Numbering,
    progress: &mut Progress,
    server: &StoreServer,
    has_left: &mut Option<u64>,
) -> bool {
    let (identity, is_listed, is_whole) = {
        let state = server.state();
        let membership = &state.data.membership;
        (
            state.identity,
            membership.replicas.contains_key(&own.id),
            membership.has_calls(own.id, &own.journal),
        )
    };
    if *has_left == Some(identity) && !is_listed && is_whole {
        return true;
    }
    if follow(own, progress, server) {
        server
            .state()
            .data
            .membership
            .replicas
            .insert(own.id, Entry::Leaves(Box::new(own.journal.own_calls.clone())));
        (own.server, *has_left) = (None, Some(identity));
    }
    false
}
