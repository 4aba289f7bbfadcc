//! The stored state of a *counted* limit, with one interface to its three algorithms: sliding window, sliding
//! log and permits (concurrency slots). The *span* is the window's length, or a permit's lifetime.

use super::allowance::Allowance;
use super::counters::Counters;
use super::kind::CountKind;
use super::log::SlidingLog;
use super::permits::Permits;
use crate::amount::Micros;
use crate::bucket::{ClockInterval, KEEP_MARGIN};

/// The stored state of one bucket of a counted limit. Call [`Self::advance`] before any other operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CountState {
    Counters(Counters),
    Log(SlidingLog),
    Permits(Permits),
}

impl CountState {
    #[must_use]
    pub fn new(kind: CountKind) -> Self {
        match kind {
            CountKind::Counters => Self::Counters(Counters::default()),
            CountKind::Log => Self::Log(SlidingLog::default()),
            CountKind::Permits => Self::Permits(Permits::default()),
        }
    }

    #[must_use]
    pub fn kind(&self) -> CountKind {
        match self {
            Self::Counters(_) => CountKind::Counters,
            Self::Log(_) => CountKind::Log,
            Self::Permits(_) => CountKind::Permits,
        }
    }

    /// Advances the state to `now`. Time that runs backwards has no effect.
    pub fn advance(&mut self, span: Micros, now: Micros) {
        if let Self::Counters(counters) = self {
            counters.advance(span, now);
        }
    }

    /// The permits in use at `now`. Always zero for sliding windows and logs.
    #[must_use]
    pub fn in_use(&self, now: Micros) -> i64 {
        match self {
            Self::Permits(permits) => permits.used(now),
            Self::Counters(_) | Self::Log(_) => 0,
        }
    }

    /// The number of log entries or permit ids that the state holds in memory.
    #[must_use]
    pub fn entries(&self) -> usize {
        match self {
            Self::Counters(_) => 0,
            Self::Log(log) => log.entries(),
            Self::Permits(permits) => permits.entries(),
        }
    }

    /// The store time after which the state equals an absent one, so the store may evict it.
    #[must_use]
    pub fn keep_until(&self, span: Micros) -> Micros {
        self.expires_at(span) + KEEP_MARGIN
    }

    /// The store time at which all recorded usage has expired.
    fn expires_at(&self, span: Micros) -> Micros {
        let expiry = match self {
            Self::Counters(counters) => counters.expires_at(span),
            Self::Log(log) => log.expires_at(span),
            Self::Permits(permits) => permits.expires_at(),
        };
        expiry.unwrap_or(Micros::ZERO)
    }

    /// The current usage, as (not refundable, refundable).
    pub(super) fn used(&self, span: Micros, now: Micros) -> (i64, i64) {
        match self {
            Self::Counters(counters) => (counters.carried(span, now), counters.current()),
            Self::Log(log) => (0, log.used(span, now)),
            Self::Permits(permits) => (0, permits.used(now)),
        }
    }

    /// The time until usage falls to `target`, given that `stored` refundable usage remains.
    pub(super) fn until_at_most(&self, target: i64, stored: i64, span: Micros, now: Micros) -> Micros {
        match self {
            Self::Counters(counters) => counters.until_at_most(target, stored, span, now),
            Self::Log(log) => log.until_expired(stored.saturating_sub(target), span, now),
            Self::Permits(permits) => permits.until_expired(stored.saturating_sub(target), now),
        }
    }

    /// The unused allowance. A negative value is a debt; permits never go below zero.
    pub(super) fn remaining(&self, allowance: &Allowance, when: ClockInterval) -> i64 {
        let (carried, stored) = self.used(allowance.span, when.now);
        let limit = allowance.limit_at(when.now).saturating_add(allowance.leased_now(when));
        let remaining = limit.saturating_sub(carried).saturating_sub(stored);
        if matches!(self, Self::Permits(_)) { remaining.max(0) } else { remaining }
    }

    /// The time until `cost` fits, or `None` if it never does.
    pub(super) fn until_fits(&self, cost: i64, allowance: &Allowance, when: ClockInterval) -> Option<Micros> {
        let (_, stored) = self.used(allowance.span, when.now);
        allowance.wait(cost, when, |target| self.until_at_most(target, stored, allowance.span, when.now))
    }

    /// Forgives the part of a just-counted `cost` that takes the debt beyond `debt_max`, and returns whether
    /// there was any. Earlier usage is never forgiven, even if the limit has been lowered far below it.
    pub(super) fn write_off(
        &mut self,
        cost: i64,
        debt_max: i64,
        allowance: &Allowance,
        when: ClockInterval,
    ) -> bool {
        let excess = self.remaining(allowance, when).saturating_neg().saturating_sub(debt_max).min(cost);
        if excess <= 0 {
            return false;
        }
        let span = allowance.span;
        let (_, stored) = self.used(span, when.now);
        let rest = stored.saturating_sub(excess).max(0);
        match self {
            Self::Counters(counters) => counters.set_current(rest),
            Self::Log(log) => log.update(rest, 0, span, when),
            Self::Permits(_) => {}
        }
        true
    }
}
