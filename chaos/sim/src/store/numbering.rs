//! A daemon's numbered calls: its connection, its writers, and its [`CallJournal`].

use super::change::{Change, DaemonId, Placed};
use super::membership::Refusal;
use super::route::Route;
use super::server::TIMEOUT;
use super::state::{FOLLOWS, StoreState};
use crate::lock::lock;
use crate::machine::sleep;
use quorate_quota::amount::Micros;
use quorate_store::resend::{Answers, CallJournal, SequenceNumber};
use quorate_store::{Session, StoreError};
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// What becomes of a call that the store runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Its daemon gets the answer, and remembers the call.
    Remembered,
    /// Nobody gets the answer, and a copy without the call will replace the server.
    Undone,
    /// It lasts as long as the data.
    Stays,
}

/// A script: it returns its answer and, if that is [`Fate::Remembered`], what it has changed.
pub trait Script<T>: FnOnce(&mut StoreState, Session, Micros, Fate) -> (T, Option<Change>) {}
impl<T, F: FnOnce(&mut StoreState, Session, Micros, Fate) -> (T, Option<Change>)> Script<T> for F {}

#[derive(Clone, Debug)]
pub struct Numbering {
    pub id: DaemonId,
    pub dataset_id: u64,
    /// The server that the daemon may call. It has left all others.
    pub server: Option<u64>,
    pub journal: CallJournal<Placed>,
    /// The dataset before, with its journal.
    former: Option<(u64, CallJournal<Placed>)>,
    calls_max: usize,
}

impl Numbering {
    pub fn new(calls_max: usize) -> Self {
        Self {
            id: 0,
            dataset_id: 0,
            server: None,
            journal: CallJournal::new(calls_max),
            former: None,
            calls_max,
        }
    }

    /// Begins without any calls. The former `id` stays silent, so nobody takes it to remember its calls.
    pub fn start_over(&mut self, id: DaemonId, dataset_id: u64) {
        let former = std::mem::replace(self, Self { id, dataset_id, ..Self::new(self.calls_max) });
        self.former = if former.dataset_id == dataset_id {
            former.former
        } else {
            Some((former.dataset_id, former.journal))
        };
    }

    /// Ends the calls of a member, and returns what the next one starts with.
    pub fn hand_over(&mut self) -> Self {
        self.journal.own_calls.stop();
        let mut next = Self { server: None, former: None, ..self.clone() };
        next.journal.resume(self.calls_max);
        next
    }

    /// See [`Store::last_usage_totals`](quorate_store::Store::last_usage_totals).
    pub fn answers(&self, dataset_id: u64, span: Micros) -> Option<Answers> {
        let former = self.former.iter().map(|(id, journal)| (*id, journal));
        let (_, journal) =
            former.chain([(self.dataset_id, &self.journal)]).find(|(id, _)| *id == dataset_id)?;
        Some(journal.own_calls.answers(dataset_id, span))
    }

    /// Whether the membership lets this daemon take under its `session`.
    pub fn may_take(&self, state: &StoreState, session: Session) -> bool {
        self.server == Some(state.identity)
            && (session.nonce != FOLLOWS || state.data.membership.admits(self.id))
    }

    /// Runs a call of the control task, which is answered at once.
    pub fn call_now(&mut self, state: &mut StoreState, session: Session, now: Micros, change: Change) {
        let Some(sequence) = self.journal.own_calls.begin() else { return };
        let _ = self.run(
            state,
            (session, sequence, Fate::Remembered),
            now,
            |state: &mut StoreState, _, now, _| {
                if let Change::Plain(write) = &change {
                    let _ = state.write(write, now);
                }
                ((), Some(change))
            },
        );
        self.journal.own_calls.end(sequence);
    }

    /// An answer that will arrive is remembered at once, as if the daemon read it before it left a server.
    fn run<T>(
        &mut self,
        state: &mut StoreState,
        (session, sequence, fate): (Session, SequenceNumber, Fate),
        now: Micros,
        script: impl Script<T>,
    ) -> Result<T, StoreError> {
        state.data.membership.enter(self.id, sequence).map_err(|refusal| match refusal {
            Refusal::LacksEarlierCalls => StoreError::Unavailable,
            Refusal::HasRun => StoreError::Unknown,
        })?;
        state.scripts += 1;
        match script(state, session, now, fate) {
            (answer, _) if fate != Fate::Remembered => Ok(answer),
            (answer, None) => {
                self.journal.own_calls.answered(sequence);
                Ok(answer)
            }
            (answer, Some(change)) => {
                let (effect, change) = (change.effect(), Arc::new(change));
                self.journal.own_calls.remember(
                    sequence,
                    now,
                    effect,
                    Placed { place: state.scripts, daemon: self.id, change },
                );
                Ok(answer)
            }
        }
    }
}

/// Frees a call's writer, also if its caller gives up.
struct Busy<'a>(&'a Mutex<Numbering>, DaemonId, SequenceNumber);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        let mut own = lock(self.0);
        if own.id == self.1 {
            own.journal.own_calls.end(self.2);
        }
    }
}

/// Numbers a call, sends it and waits for the answer. It may run after that wait has timed out.
pub async fn call<T: Send + 'static>(
    numbering: &Arc<Mutex<Numbering>>,
    route: &Arc<Route>,
    session: Session,
    script: impl Script<T> + Send + 'static,
) -> Result<T, StoreError> {
    let identity = route.server().state().identity;
    let (sequence, id) = {
        let mut own = lock(numbering);
        let sequence = (own.server == Some(identity)).then(|| own.journal.own_calls.begin()).flatten();
        (sequence.ok_or(StoreError::Unavailable)?, own.id)
    };
    let _busy = Busy(numbering, id, sequence);
    let trip = route.server().draw_trip();
    let is_answered = trip.is_none_or(|trip| trip.is_answered_in_time());
    let (numbering, route) = (Arc::clone(numbering), Arc::clone(route));
    let arrive = move || {
        let (server, mut own) = (route.server(), lock(&numbering));
        // The connection has broken, or the daemon has closed it.
        if server.state().identity != identity || own.server != Some(identity) || own.id != id {
            return Err(StoreError::Unknown);
        }
        server.execute(session, |state, session, now| {
            let if_lost = if state.lagging_copies > 0 { Fate::Undone } else { Fate::Stays };
            own.run(
                state,
                (session, sequence, if is_answered { Fate::Remembered } else { if_lost }),
                now,
                script,
            )
        })?
    };
    let Some(trip) = trip else { return arrive() };
    let (reply, answer) = oneshot::channel();
    tokio::spawn(async move {
        sleep(trip.outbound).await;
        if !trip.is_lost {
            let done = arrive();
            sleep(trip.inbound).await;
            // The caller may have given up.
            let _ = reply.send(done);
        }
    });
    if !is_answered {
        tokio::time::sleep(TIMEOUT).await;
        return Err(StoreError::Unknown);
    }
    answer.await.unwrap_or(Err(StoreError::Unknown))
}
