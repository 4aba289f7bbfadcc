//! Records every request, and keeps running totals for the progress display.

use quorate_checks::oracle::{History, LimitVersion, Objection, Outcome, Request};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Rate, Tokens};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The reason of a request that cannot have reached a daemon.
pub(super) const NO_CONNECTION: &str = "no connection";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub outcome: Outcome,
    /// The answer's `reason`, or the kind of connection error.
    pub reason: &'static str,
    pub objections: Vec<Objection>,
}

impl Reply {
    #[must_use]
    pub fn new(outcome: Outcome, reason: &'static str) -> Self {
        Self { outcome, reason, objections: Vec::new() }
    }
}

#[derive(Debug)]
pub struct Recorder {
    began: Micros,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    requests: Vec<Request>,
    objections: BTreeMap<usize, Vec<Objection>>,
    undelivered: BTreeSet<usize>,
    reasons: Vec<BTreeMap<&'static str, u64>>,
    answer_counts: Vec<AnswerCounts>,
    gauges: Vec<BurstGauge>,
}

/// One region's answers so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnswerCounts {
    pub allowed: u64,
    pub denied: u64,
    /// Unavailable or unanswered.
    pub other: u64,
}

/// Estimates the burst in use for the progress display, treating each request as admitted at its answer. The
/// invariants compute it exactly.
#[derive(Clone, Copy, Debug, Default)]
struct BurstGauge {
    rate: Rate,
    cap: Tokens,
    at: Micros,
    used: Tokens,
    percent_max: i64,
}

impl BurstGauge {
    fn admit(&mut self, at: Micros, cost: Tokens) {
        let passed = (at - self.at).or_zero();
        self.at = self.at.max(at);
        self.used = (self.used - self.rate.during(passed)).or_zero() + cost;
        let percent = self.used.0.saturating_mul(100).checked_div(self.cap.0).unwrap_or(0);
        self.percent_max = self.percent_max.max(percent);
    }
}

impl Recorder {
    /// Starts the run's clock.
    #[must_use]
    pub fn new(regions: usize, limits: usize) -> Self {
        let inner = Inner {
            reasons: vec![BTreeMap::new(); regions],
            answer_counts: vec![AnswerCounts::default(); regions],
            gauges: vec![BurstGauge::default(); limits],
            ..Inner::default()
        };
        Self { began: clock::now(), inner: Mutex::new(inner) }
    }

    /// True time since the run began.
    #[must_use]
    pub fn now(&self) -> Micros {
        clock::now() - self.began
    }

    /// Sets the rate and capacity that [`Self::fullest_percent`] measures against.
    pub fn set_limit(&self, limit: usize, version: &LimitVersion) {
        if let Some(gauge) = self.lock().gauges.get_mut(limit) {
            (gauge.rate, gauge.cap) = (version.rate, version.cap());
        }
    }

    /// Records a request that has just been answered.
    pub fn record(&self, region: usize, limit: usize, cost: Tokens, sent: Micros, reply: Reply) {
        let answered = self.now();
        self.count(region, reply.outcome);
        let mut inner = self.lock();
        let number = inner.requests.len();
        if !reply.objections.is_empty() {
            inner.objections.insert(number, reply.objections);
        }
        if reply.reason == NO_CONNECTION {
            inner.undelivered.insert(number);
        }
        inner.requests.push(Request { region, limit, cost, sent, answered, outcome: reply.outcome });
        if let Some(reasons) = inner.reasons.get_mut(region) {
            *reasons.entry(reply.reason).or_default() += 1;
        }
        if reply.outcome == Outcome::Allowed
            && let Some(gauge) = inner.gauges.get_mut(limit)
        {
            gauge.admit(answered, cost);
        }
    }

    /// Counts an answer for the progress display alone.
    pub fn count(&self, region: usize, outcome: Outcome) {
        if let Some(counts) = self.lock().answer_counts.get_mut(region) {
            match outcome {
                Outcome::Allowed => counts.allowed += 1,
                Outcome::Denied => counts.denied += 1,
                Outcome::Unavailable | Outcome::Unknown => counts.other += 1,
            }
        }
    }

    /// Answers so far, by region.
    #[must_use]
    pub fn answer_counts(&self) -> Vec<AnswerCounts> {
        self.lock().answer_counts.clone()
    }

    /// The highest burst usage of any limit so far, if plain checks watch one.
    #[must_use]
    pub fn fullest_percent(&self) -> Option<i64> {
        self.lock().gauges.iter().map(|g| g.percent_max).max()
    }

    /// Takes the requests and their answers, as a history that has nothing else.
    #[must_use]
    pub fn take(&self) -> History {
        let mut inner = self.lock();
        let reasons = std::mem::take(&mut inner.reasons);
        let named =
            |by: BTreeMap<&'static str, u64>| by.into_iter().map(|(why, n)| (why.to_owned(), n)).collect();
        History {
            requests: std::mem::take(&mut inner.requests),
            objections: std::mem::take(&mut inner.objections),
            undelivered: std::mem::take(&mut inner.undelivered),
            reasons: reasons.into_iter().map(named).collect(),
            ..History::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gauge_rises_with_admissions_and_drains_at_the_rate() {
        let mut gauge =
            BurstGauge { rate: Rate::per_second(10), cap: Tokens::whole(20), ..BurstGauge::default() };
        (0..10).for_each(|_| gauge.admit(Micros::ZERO, Tokens::whole(1)));
        assert_eq!(gauge.percent_max, 50);
        gauge.admit(Micros::millis(500), Tokens::whole(3));
        assert_eq!((gauge.used, gauge.percent_max), (Tokens::whole(8), 50));
        gauge.admit(Micros::millis(400), Tokens::whole(14));
        assert_eq!(gauge.percent_max, 110, "an answer that comes late drains nothing");
    }

    #[test]
    fn take_returns_the_recorded_requests_and_reasons() {
        let recorder = Recorder::new(2, 1);
        let reply = Reply::new;
        recorder.record(1, 0, Tokens::whole(1), recorder.now(), reply(Outcome::Allowed, "ok"));
        recorder.record(1, 0, Tokens::whole(1), recorder.now(), reply(Outcome::Unknown, "timeout"));
        assert_eq!(recorder.answer_counts()[1], AnswerCounts { allowed: 1, denied: 0, other: 1 });
        let History { requests, reasons, .. } = recorder.take();
        assert_eq!(requests.len(), 2);
        assert!(requests.iter().all(|r| r.sent <= r.answered && r.region == 1));
        assert_eq!(reasons[1].get("timeout"), Some(&1));
        assert!(reasons[0].is_empty());
    }
}
