//! Logs the admissions of a sliding limit whose capacity regions lease from a pool.
//!
//! Each admitted token occupies a *slot* for one *span*, which is the window's length plus a margin for clock
//! drift. A bucket's level (free tokens) is its capacity minus the occupied slots. `slots.lua` implements the
//! same logic for Redis.

use super::absent::DatasetOrigin;
use super::forecast::Forecast;
use super::shape::{EXACT_MAX, ReserveShape};
use super::state::{Bucket, ClockInterval, cap_sum};
use crate::amount::{DRIFT_PPM, Micros, Tokens};
use crate::limit::{Algorithm, Quota};
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};
use thin_vec::ThinVec;

/// The most occupied slots that a log counts: far above any limit, and exact in Lua's sums.
const USED_MAX: Tokens = Tokens(EXACT_MAX / 2);

/// How long an admitted token counts against a sliding limit, and how finely the store records that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotExpiry {
    /// How long an admitted token counts: the window's length, plus a margin so that a fast clock frees no
    /// slot early.
    pub span: Micros,
    /// The log's time resolution. Admissions within one such interval share a log entry, and all expire with
    /// the last of them.
    pub grain: Micros,
}

impl SlotExpiry {
    /// The slot expiry of a sliding quota. `None` for a fixed window.
    #[must_use]
    pub fn of(quota: &Quota) -> Option<Self> {
        let grains = match quota.algorithm {
            Algorithm::FixedWindow => return None,
            Algorithm::SlidingWindow => 60,
            Algorithm::SlidingLog => 1_000,
        };
        let window = Micros::seconds(quota.per.seconds());
        Some(Self { span: window + window.mul_div(DRIFT_PPM, 1_000_000), grain: window.mul_div(1, grains) })
    }
}

/// What a store reports about a sliding limit's log after a charge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotOutcome {
    /// The time until the next slot frees. Zero if none is occupied.
    pub next_free: Micros,
    /// For a charge that did not fit, the time until it does. Zero if freeing all occupied slots would not be
    /// enough.
    pub until_fits: Micros,
    /// If freeing all occupied slots would not make the charge fit, the time until all of them are free.
    pub until_empty: Micros,
    /// The part of a refund that found no slot to free.
    pub not_refunded: Tokens,
}

impl SlotOutcome {
    /// Decodes a store's answer. `lacking` is the time until the charge fits. If negative, it is the negated
    /// time until the log is empty.
    #[must_use]
    pub fn new(next_free: Micros, lacking: Micros, not_refunded: Tokens) -> Self {
        Self { next_free, until_fits: lacking.or_zero(), until_empty: (-lacking).or_zero(), not_refunded }
    }
}

/// One bucket's occupied slots, with at most one entry for each interval of `SlotExpiry::grain`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotLog {
    /// When slots free in store time, and how many. The times ascend, and the amounts are positive.
    entries: ThinVec<(Micros, Tokens)>,
}

impl SlotLog {
    fn used(&self) -> Tokens {
        self.entries.iter().map(|(_, tokens)| *tokens).sum()
    }

    /// When all slots have freed.
    pub(super) fn end(&self) -> Micros {
        self.entries.last().map_or(Micros::ZERO, |(at, _)| *at)
    }

    fn free_expired_slots(&mut self, now: Micros) {
        self.entries.retain(|(at, _)| *at > now);
    }

    fn occupy(&mut self, tokens: Tokens, SlotExpiry { span, grain }: SlotExpiry, when: ClockInterval) {
        let (tokens, frees_at) = (tokens.min(USED_MAX - self.used()), when.late + span);
        let grain_start = frees_at - Micros(frees_at.0.checked_rem(grain.0).unwrap_or(0));
        match self.entries.last_mut() {
            _ if !tokens.is_positive() => {}
            Some((at, last)) if *at >= grain_start && planted(Bug::SlotsFreeWithTheFirst) => *last += tokens,
            Some((at, last)) if *at >= grain_start => (*at, *last) = (frees_at.max(*at), *last + tokens),
            _ => self.entries.push((frees_at, tokens)),
        }
    }

    /// Frees slots for a refund of `tokens`. It starts with the slots that expire at `from` or later,
    /// earliest first, and goes on to the earlier ones, latest first. Returns the tokens for which no slot
    /// was occupied.
    fn refund(&mut self, mut tokens: Tokens, from: Micros) -> Tokens {
        let first = self.entries.partition_point(|(at, _)| *at < from);
        let (before, after) = self.entries.split_at_mut(first);
        for (_, occupied) in after.iter_mut().chain(before.iter_mut().rev()) {
            let freed = tokens.min(*occupied);
            *occupied -= freed;
            tokens -= freed;
        }
        self.entries.retain(|(_, occupied)| occupied.is_positive());
        tokens
    }

    /// The time until `tokens` slots, and at least one, have become free. If fewer are occupied, the negated
    /// time until all are free.
    fn time_to_free(&self, mut tokens: Tokens, now: Micros) -> Micros {
        for (at, occupied) in &self.entries {
            tokens -= *occupied;
            if !tokens.is_positive() {
                return *at - now;
            }
        }
        (now - self.end()).min(Micros::ZERO)
    }
}

/// The operations of a sliding limit, whose bucket is stored as a log and a lease without level or reserve.
/// They do nothing for other buckets.
impl Bucket {
    /// Removes and returns the log. A sliding limit's bucket is left with only its lease.
    pub(super) fn take_log(&mut self) -> SlotLog {
        if self.shape.slide().is_some() {
            (self.shape, self.level) = (self.shape.lease_only_shape(), Default::default());
        }
        std::mem::take(&mut self.log)
    }

    /// The inverse of `take_log`: attaches the `log` and `shape`, frees expired slots and recomputes the
    /// level.
    pub(super) fn with_log(
        mut self,
        log: SlotLog,
        shape: ReserveShape,
        data: DatasetOrigin,
        now: Micros,
    ) -> Self {
        let follows_loss = |slide: SlotExpiry| !data.full && now < data.start + slide.span;
        self.is_reserve_lost =
            shape.slide().is_some_and(follows_loss) && !planted(Bug::SlidingReserveAfterLoss);
        (self.shape, self.log) = (shape.clamped(), log);
        self.log.free_expired_slots(now);
        self.recompute_sliding_level();
        self
    }

    /// Recomputes a sliding limit's level. Call this after the lease or the log has changed.
    pub(super) fn recompute_sliding_level(&mut self) {
        if self.shape.slide().is_some() {
            let reserve = if self.is_reserve_lost { Tokens::ZERO } else { self.shape.cap };
            self.level.tokens = cap_sum(reserve, self.leased().1) - self.log.used();
        }
    }

    /// Records a charged `cost` in a sliding limit's log, or frees slots if the cost is a refund. Returns the
    /// part of a refund that found no occupied slot.
    pub fn log(&mut self, cost: Tokens, refund_age: Micros, when: ClockInterval) -> Tokens {
        let Some(slide) = self.shape.slide() else { return Tokens::ZERO };
        let mut not_refunded = Tokens::ZERO;
        if cost < Tokens::ZERO {
            not_refunded =
                self.log.refund((-cost).min(Tokens(EXACT_MAX)), when.late + slide.span - refund_age);
        } else {
            self.log.occupy(cost, slide, when);
        }
        self.recompute_sliding_level();
        not_refunded
    }

    /// The time until the next slot frees and, for a charge that did not fit, the time until the level
    /// reaches `wanted`.
    #[must_use]
    pub fn sliding_wait_times(&self, wanted: Option<Tokens>, now: Micros) -> SlotOutcome {
        if self.shape.slide().is_none() {
            return SlotOutcome::default();
        }
        let lacking = wanted.map_or(Micros::ZERO, |level| self.log.time_to_free(level - self.level(), now));
        SlotOutcome::new(self.log.time_to_free(Tokens(1), now), lacking, Tokens::ZERO)
    }

    /// When the occupied slots free, counted from `now`.
    #[must_use]
    pub fn forecast(&self, now: Micros) -> Forecast {
        let entries = if self.shape.slide().is_some() { &self.log.entries[..] } else { &[] };
        Forecast::of(entries.iter().map(|(at, tokens)| (*at - now, *tokens)))
    }

    /// The number of entries in a sliding limit's log.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.log.entries.len()
    }
}
