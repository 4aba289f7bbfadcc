//! A [`Counter`] for each moment at which a window may have turned and a change may have applied.

use super::counter::{Choice, Counter, Outcome, Side};
use crate::judge::bucket::{BOUNDARY, Bucket};
use crate::judge::history::{Action, Call};
use quorate_quota::amount::Micros;
use std::collections::{BTreeMap, VecDeque};

/// A change has applied this long after it was confirmed.
const APPLIES_WITHIN: Micros = Micros::seconds(2);
const CHOICES: [Choice; 2] = [Choice::Usual, Choice::Alternative];

pub struct Counters<'a> {
    bucket: &'a Bucket<'a>,
    ways: Vec<Way<'a>>,
    /// The times to come at which an action begins, or must have applied.
    moments: VecDeque<Micros>,
}

/// One way in which things may have gone.
#[derive(Clone)]
struct Way<'a> {
    counter: Counter<'a>,
    /// The places in [`Bucket::actions`] of those that have not applied yet.
    pending: Vec<usize>,
}

impl<'a> Counters<'a> {
    pub fn new(bucket: &'a Bucket<'a>) -> Self {
        let pending = Vec::from_iter(0..bucket.actions.len());
        let way = |side| Way { counter: Counter::new(bucket, side), pending: pending.clone() };
        let mut moments = Vec::from_iter(bucket.actions.iter().flat_map(|one| [one.span.from, due(one)]));
        moments.sort();
        Self { bucket, ways: [Side::Least, Side::Most].map(way).into(), moments: moments.into() }
    }

    /// Charges what the call's answer has admitted. Returns what each counter would have answered.
    pub fn answer(&mut self, call: &Call) -> Vec<Outcome> {
        self.pass(call.span.from);
        self.branch(call.span.from, call.span.to);
        let outcomes = self.ways.iter_mut().map(|way| way.counter.answer(call)).collect();
        self.branch(call.span.from, call.span.to);
        outcomes
    }

    /// Each counter's usage in all windows.
    pub fn billed(&mut self, at: Micros) -> Vec<i64> {
        self.pass(at);
        self.ways.iter().map(|way| way.counter.billed()).collect()
    }

    fn pass(&mut self, now: Micros) {
        while let Some(at) = self.moments.front().copied().filter(|at| *at <= now) {
            self.moments.pop_front();
            self.branch(at, at);
        }
    }

    /// Adds the ways in which what has begun by `end` applies `now`, and drops those that are overdue.
    fn branch(&mut self, now: Micros, end: Micros) {
        let actions = &self.bucket.actions;
        let (mut open, mut found) = (std::mem::take(&mut self.ways), BTreeMap::<u64, Vec<Way<'a>>>::new());
        while let Some(mut way) = open.pop() {
            way.counter.advance(now);
            let ways = found.entry(way.counter.fingerprint()).or_default();
            if ways.iter().any(|other| other.covers(&way)) {
                continue;
            }
            ways.retain(|other| !way.covers(other));
            if way.counter.window_end() - BOUNDARY <= end {
                for choice in CHOICES {
                    let mut turned = way.clone();
                    turned.counter.turn(choice);
                    open.push(turned);
                }
            }
            // An action comes after those that were confirmed before it began.
            let first_end = way.pending.iter().map(|place| actions[*place].span.to).min().unwrap_or(end);
            let is_late = way.counter.window_end() + BOUNDARY < now;
            for place in way.pending.iter().filter(|place| actions[**place].span.from <= end.min(first_end)) {
                for choice in CHOICES {
                    let mut next = way.clone();
                    next.pending.retain(|other| other != place);
                    next.counter.apply(actions[*place], choice);
                    open.extend((!is_late).then_some(next));
                }
            }
            ways.push(way);
        }
        self.ways.extend(found.into_values().flatten().filter(|way| {
            now <= way.counter.window_end() + BOUNDARY
                && way.pending.iter().all(|place| now < due(actions[*place]))
        }));
    }
}

impl Way<'_> {
    fn covers(&self, other: &Self) -> bool {
        self.pending == other.pending && self.counter.covers(&other.counter)
    }
}

fn due(action: &Action) -> Micros {
    action.span.to + APPLIES_WITHIN
}
