//! Numbers a daemon's calls to one Redis shard, and remembers the recent ones, so that they can be resent
//! after a failover.
//!
//! A *writer* is a numbered series of calls with at most one in flight. So one stored number tells which of a
//! writer's calls a server has. A daemon has as many writers as it has had calls in flight at once. A
//! *recovery* finds the calls that a server lacks, and resends them.

use super::answers::Unanswered;
use crate::{Take, Taken};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A call is remembered until another call is answered this much later. An outage has no answers, so the
/// daemon forgets nothing during one.
pub(super) const REMEMBERED_FOR: Micros = Micros::seconds(60);
/// The most writers (concurrent calls) of a daemon. Each takes 8 bytes in a key that every call reads.
const WRITERS_MAX: usize = 4_096;
/// The most calls that are remembered as [not run](CallLog::note_not_run).
const UNRUN_CALLS_MAX: usize = 1_024;

/// A call that a daemon can remember and send again.
pub trait Resendable: Clone {
    /// The bytes of memory that the remembered call takes.
    fn bytes(&self) -> usize;

    /// Breaks ties between calls with the same store time. Only the simulation needs this: its calls take no
    /// time.
    fn tie_breaker(&self) -> u64 {
        0
    }

    /// Calls `visit` with each of the call's requests and its answer. Returns false if the call may have
    /// requests that cannot be decoded.
    fn visit_takes(&self, visit: impl FnMut(&Take, &Taken)) -> bool;
}

/// Identifies a call by its writer, and by its position among that writer's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequenceNumber {
    pub writer: usize,
    /// The number of the writer's last answered call. A store with a lower number lacks an answered call.
    pub after: u64,
    /// This call's number. A store with this number or a higher one has run the call.
    pub number: u64,
}

/// Whether a call has changed which daemons may write to the store. A recovery must know that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// The call has only changed data.
    #[default]
    Data,
    /// The call has allowed these replicas (further daemons of the region) to write.
    Admits(Vec<u64>),
    /// The call has passed the store on to this session, that of a restarted daemon which holds its
    /// predecessor's calls.
    BeginsSession(u64),
}

/// An answered call that has changed the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Remembered<C> {
    pub sequence: SequenceNumber,
    /// The call's store time. It never falls among the calls of one writer.
    pub at: Micros,
    pub effect: Effect,
    pub call: C,
}

/// One writer's sequence numbers.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Writer {
    /// The number of the last call that was sent.
    sent: u64,
    /// The number of the last call that was answered.
    answered: u64,
    at: Micros,
    /// The number of the writer's last call that changed the store.
    changed: u64,
    /// The number of the last call that changed the store and is no longer remembered.
    dropped: u64,
}

/// A daemon's sequence numbers and recent calls. A stored format: see [`CallJournal`](super::CallJournal).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CallLog<C> {
    writers: Vec<Writer>,
    pub(super) calls: VecDeque<Remembered<C>>,
    /// The store time of the newest call that has been dropped from `calls`.
    pub(super) dropped_at: Micros,
    /// Unanswered calls that the current server has not run, newest first.
    not_run: VecDeque<SequenceNumber>,
    /// The indexes of the idle writers, as a stack. The last one used is reused first, which soon reveals a
    /// server that has lost its call.
    #[serde(skip)]
    idle: Vec<usize>,
    #[serde(skip)]
    bytes: usize,
    #[serde(skip)]
    bytes_max: usize,
    #[serde(skip)]
    has_stopped: bool,
    #[serde(skip)]
    pub(super) unanswered: Unanswered,
}

impl<C> CallLog<C> {
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let (writers, calls, dropped_at, not_run, idle, unanswered) = Default::default();
        Self {
            writers,
            calls,
            dropped_at,
            not_run,
            idle,
            bytes: 0,
            bytes_max,
            has_stopped: false,
            unanswered,
        }
    }

    /// A copy of the log with each call converted. `None` if a call cannot be converted.
    ///
    /// Like a deserialized log, the copy is usable only after [`Self::resume`].
    pub fn convert<D>(&self, convert: &mut impl FnMut(&Remembered<C>) -> Option<D>) -> Option<CallLog<D>> {
        let convert = |one: &Remembered<C>| {
            Some(Remembered {
                sequence: one.sequence,
                at: one.at,
                effect: one.effect.clone(),
                call: convert(one)?,
            })
        };
        Some(CallLog {
            writers: self.writers.clone(),
            calls: self.calls.iter().map(convert).collect::<Option<_>>()?,
            dropped_at: self.dropped_at,
            not_run: self.not_run.clone(),
            ..CallLog::new(0)
        })
    }
}

impl<C: Resendable> CallLog<C> {
    /// Makes a stopped daemon's log usable, with `bytes_max` of memory.
    pub fn resume(&mut self, bytes_max: usize) {
        (self.idle, self.has_stopped) = ((0..self.writers.len()).rev().collect(), false);
        self.bytes = self.calls.iter().map(|one| one.call.bytes()).sum();
        self.limit(bytes_max);
    }

    /// Refuses all further calls, so that the log that a stopping daemon hands to another is complete.
    pub fn stop(&mut self) {
        self.has_stopped = true;
    }

    /// Numbers a call. Its writer is busy until [`Self::end`]. `None` if too many writers are busy, or after
    /// a stop.
    pub fn begin(&mut self) -> Option<SequenceNumber> {
        if self.has_stopped {
            return None;
        }
        let writer = self.idle.pop().unwrap_or(self.writers.len());
        if writer == self.writers.len() && writer < WRITERS_MAX {
            self.writers.push(Writer::default());
        }
        let state = self.writers.get_mut(writer)?;
        state.sent += 1;
        Some(SequenceNumber { writer, after: state.answered, number: state.sent })
    }

    /// Frees the writer of a call that was answered, refused or given up.
    pub fn end(&mut self, sequence: SequenceNumber) {
        self.idle.push(sequence.writer);
    }

    /// Notes the answer to a call that has changed nothing but its writer's number in the store.
    pub fn answered(&mut self, sequence: SequenceNumber) {
        if let Some(writer) = self.writers.get_mut(sequence.writer) {
            writer.answered = sequence.number;
        }
    }

    /// Notes a `call` that changed the store at the time `at`.
    pub fn remember(&mut self, sequence: SequenceNumber, at: Micros, effect: Effect, call: C) {
        let at = if matches!(effect, Effect::BeginsSession(_)) { at.max(self.last_at()) } else { at };
        let Some(writer) = self.writers.get_mut(sequence.writer) else { return };
        (writer.answered, writer.changed, writer.at) = (sequence.number, sequence.number, at.max(writer.at));
        self.bytes += call.bytes();
        self.calls.push_back(Remembered { sequence, at: writer.at, effect, call });
        self.forget_before(at - REMEMBERED_FOR);
    }

    /// Notes that an unanswered call is absent from the current server, so the daemon will not refund it. If
    /// a former primary has run the call, that server's data can no longer be recovered.
    pub fn note_not_run(&mut self, sequence: SequenceNumber) {
        self.not_run.truncate(UNRUN_CALLS_MAX - 1);
        self.not_run.push_front(sequence);
    }

    /// For each writer, the number of its last answered call. A store with a lower number has lost calls.
    pub fn expected(&self) -> impl Iterator<Item = u64> {
        self.writers.iter().map(|writer| writer.answered)
    }

    /// The calls to resend to a store that has the `stored` sequence numbers, each with `after` set to the
    /// call before it. `None` if the store lacks more than is remembered, or has a call that was noted as not
    /// run.
    ///
    /// Calls that changed nothing are not resent, so this also stops expecting their numbers in the store.
    pub fn lacking(&mut self, stored: &[u64]) -> Option<Vec<Remembered<C>>> {
        let mut last: Vec<u64> =
            stored.iter().copied().chain(std::iter::repeat(0)).take(self.writers.len()).collect();
        let is_too_old = self.writers.iter().zip(&last).any(|(writer, stored)| writer.dropped > *stored);
        if is_too_old && !planted(Bug::ShortMemoryUnnoticed)
            || self.not_run.iter().any(|sequence| last.get(sequence.writer) == Some(&sequence.number))
        {
            return None;
        }
        for (writer, stored) in self.writers.iter_mut().zip(&last) {
            writer.answered = writer.answered.min(writer.changed.max(*stored));
        }
        let follow = |call: &Remembered<C>| {
            let last = last.get_mut(call.sequence.writer).filter(|last| **last < call.sequence.number)?;
            let sequence =
                SequenceNumber { after: std::mem::replace(last, call.sequence.number), ..call.sequence };
            Some(Remembered { sequence, ..call.clone() })
        };
        Some(self.calls.iter().filter_map(follow).collect())
    }

    /// Forgets all calls, so that a recovery accepts only a store that has every answered call.
    pub fn require_all_calls(&mut self) {
        self.forget_before(Micros::MAX);
        for writer in &mut self.writers {
            (writer.changed, writer.dropped) = (writer.answered, writer.answered);
        }
    }

    /// Forgets all calls and expected numbers, so that a recovery accepts any store.
    pub fn require_no_calls(&mut self) {
        self.forget_before(Micros::MAX);
        for writer in &mut self.writers {
            *writer = Writer { sent: writer.sent, ..Writer::default() };
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the memory limit, and forgets the oldest calls that exceed it.
    pub(super) fn limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.forget_before(Micros(i64::MIN));
    }

    /// The store time of the last call that has changed the store.
    pub(super) fn last_at(&self) -> Micros {
        self.writers.iter().map(|writer| writer.at).max().unwrap_or_default()
    }

    fn forget_before(&mut self, time: Micros) {
        while let Some(oldest) = self.calls.front()
            && (self.bytes > self.bytes_max || oldest.at < time)
        {
            self.bytes -= oldest.call.bytes();
            self.dropped_at = self.dropped_at.max(oldest.at);
            if let Some(writer) = self.writers.get_mut(oldest.sequence.writer) {
                writer.dropped = oldest.sequence.number;
            }
            self.calls.pop_front();
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    impl Resendable for char {
        fn bytes(&self) -> usize {
            10
        }

        fn visit_takes(&self, _: impl FnMut(&Take, &Taken)) -> bool {
            true
        }
    }

    pub(in crate::resend) fn call(log: &mut CallLog<char>, second: i64, name: Option<char>) {
        let sequence = log.begin().unwrap();
        match name {
            Some(name) => log.remember(sequence, Micros::seconds(second), Effect::Data, name),
            None => log.answered(sequence),
        }
        log.end(sequence);
    }

    /// The lacking calls, each as its name and the `after` and `number` of its sequence number.
    fn lacking(log: &mut CallLog<char>, stored: &[u64]) -> Option<Vec<(char, u64, u64)>> {
        Some(
            log.lacking(stored)?
                .iter()
                .map(|one| (one.call, one.sequence.after, one.sequence.number))
                .collect(),
        )
    }

    #[test]
    fn a_store_lacks_the_calls_after_its_numbers() {
        let mut log = CallLog::new(1_000);
        let busy = log.begin().unwrap();
        [Some('a'), None, Some('b'), None].into_iter().for_each(|name| call(&mut log, 1, name));
        log.remember(busy, Micros::seconds(1), Effect::Data, 'c');
        assert_eq!(Vec::from_iter(log.expected()), [1, 4]);
        assert_eq!(lacking(&mut log, &[1, 4]).unwrap(), []);
        assert_eq!(lacking(&mut log, &[]).unwrap(), [('a', 0, 1), ('b', 1, 3), ('c', 0, 1)]);
        assert_eq!(Vec::from_iter(log.expected()), [1, 3], "nobody sends the last number again");
        assert_eq!(lacking(&mut log, &[1, 2]).unwrap(), [('b', 2, 3)], "a second failover");
    }

    #[test]
    fn a_store_that_lacks_a_forgotten_call_has_lost_data() {
        let mut short = CallLog::new(25);
        "abc".chars().for_each(|name| call(&mut short, 1, Some(name)));
        assert_eq!(lacking(&mut short, &[0]), None);
        assert_eq!(lacking(&mut short, &[1]).unwrap().len(), 2);

        let mut old = CallLog::new(1_000);
        call(&mut old, 1, Some('a'));
        call(&mut old, 900, None);
        assert_eq!(lacking(&mut old, &[0]).unwrap().len(), 1, "only a later change makes it forget");
        call(&mut old, 900, Some('b'));
        assert_eq!(lacking(&mut old, &[0]), None);
    }

    #[test]
    fn a_call_without_an_answer_is_not_expected_and_keeps_its_number() {
        let mut log = CallLog::<char>::new(1_000);
        let lost = log.begin().unwrap();
        log.end(lost);
        assert_eq!(log.begin(), Some(SequenceNumber { writer: 0, after: 0, number: 2 }));
        assert_eq!(std::iter::from_fn(|| log.begin()).count(), WRITERS_MAX - 1);
    }

    #[test]
    fn a_former_primary_that_has_run_a_disowned_call_will_not_do() {
        let mut log = CallLog::new(1_000);
        call(&mut log, 1, Some('a'));
        let unanswered = log.begin().unwrap();
        log.note_not_run(unanswered);
        log.end(unanswered);
        call(&mut log, 2, Some('b'));
        assert_eq!(lacking(&mut log, &[1]).unwrap(), [('b', 1, 3)]);
        assert_eq!(lacking(&mut log, &[2]), None);
    }

    #[test]
    fn a_successor_goes_on_with_the_numbers_and_the_calls() {
        let mut first = CallLog::new(1_000);
        call(&mut first, 1, Some('a'));
        first.stop();
        assert_eq!(first.begin(), None);
        let mut second = first.convert(&mut |one| Some(one.call.to_ascii_uppercase())).unwrap();
        second.resume(1_000);
        call(&mut second, 2, Some('b'));
        assert_eq!(lacking(&mut second, &[]).unwrap(), [('A', 0, 1), ('b', 1, 2)]);
    }
}
