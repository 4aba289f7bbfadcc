//! Tracks a lower and an upper bound on the offset between Redis' clock and the daemon's. Each call that
//! reads Redis' clock (an *exchange*) narrows the bounds, and drift widens them. *Store time* is the time by
//! which buckets refill.
//!
//! Redis reads `TIME` after a call is sent at `s` and before its answer is received at `r` (both on
//! [`quorate_clock`]). So the offset lies in `[TIME - r, TIME - s]`. A late answer makes that interval wide,
//! but never wrong. Only a clock step produces disjoint intervals.
//!
//! Scripts clamp `TIME` to the bounds. So after a step back, store time goes on by the daemon's clock, 1%
//! slow until Redis' has caught up. Refill and deadlines thus see no step. Likewise it runs 1% fast after a
//! failover to a server whose clock is ahead.

use quorate_quota::amount::{DRIFT_PPM, Micros};

/// The largest step ahead of Redis' clock that is tolerated: the bounds then catch up at the speed of drift.
/// A larger step counts as data loss, because it expires keys. `core.lua` has the same constant.
pub(super) const TOLERANCE: Micros = Micros::millis(250);
/// The largest step back of Redis' clock that is tolerated, and how far another server's clock may differ
/// either way. Keys then expire up to this much earlier in store time, which the margin in their TTL covers.
/// `core.lua` has the same constant.
pub(super) const STEP_BACK_MAX: Micros = Micros::seconds(3);

/// The earliest and the latest time, on Redis' clock, at which a call may run.
pub(super) type TimeRange = (Micros, Micros);

/// Bounds on how far Redis' clock is ahead of the daemon's: between `low` and `high`, when the daemon's clock
/// read `at`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockBounds {
    low: Micros,
    high: Micros,
    at: Micros,
    /// The least amount by which Redis' clock was below the bounds at the time `at`.
    lag: Micros,
    /// How far Redis' clock was above the bounds, as it may be after a move to another server.
    lead: Micros,
}

/// How a reading of Redis' clock compares with the known bounds on its offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClockReading {
    Consistent,
    /// The clock stepped by at least this much; backwards if negative.
    Step(Micros),
}

impl ClockBounds {
    /// The bounds after the first call, which was `sent` and `received` on the daemon's clock and read Redis'
    /// `time`.
    pub(super) fn new(sent: Micros, received: Micros, time: Micros) -> Self {
        Self::within(time - received, time - sent, received)
    }

    pub(super) fn within(low: Micros, high: Micros, at: Micros) -> Self {
        Self { low, high, at, lag: Micros::ZERO, lead: Micros::ZERO }
    }

    /// Narrows the bounds with another reading of Redis' `time`. If the clock has stepped, the bounds stay
    /// unchanged.
    pub(super) fn observe(&mut self, sent: Micros, received: Micros, time: Micros) -> ClockReading {
        self.follow((self.lead + TOLERANCE).min(STEP_BACK_MAX), (sent, received, time))
    }

    /// Like [`Self::observe`], for the first exchange with another server.
    pub(super) fn observe_other(&mut self, sent: Micros, received: Micros, time: Micros) -> ClockReading {
        self.follow(STEP_BACK_MAX, (sent, received, time))
    }

    fn follow(&mut self, lead_max: Micros, (sent, received, time): (Micros, Micros, Micros)) -> ClockReading {
        let (low, high) = self.bounds(received);
        let (seen_low, seen_high) = (time - received, time - sent);
        if seen_low > high + lead_max {
            return ClockReading::Step(seen_low - high);
        }
        if seen_high < low - STEP_BACK_MAX {
            return ClockReading::Step(seen_high - low);
        }
        self.low = low.max(seen_low.min(high));
        self.high = high.min(seen_high.max(low));
        (self.at, self.lag) = (received, (low - seen_high).or_zero());
        // A slow answer does not show how far Redis' clock is ahead, so keep the earlier estimate.
        self.lead = self.lead.max(seen_low - high).min(seen_high - high);
        if self.lead <= Micros::ZERO || lead_max <= TOLERANCE {
            self.lead = Micros::ZERO;
        }
        ClockReading::Consistent
    }

    /// The earliest and latest Redis time of a call that is sent at `sent` and runs within `within`.
    pub(super) fn time_range(&self, sent: Micros, within: Micros) -> TimeRange {
        let (low, high) = self.bounds(sent);
        (low + sent, high + sent + within)
    }

    /// Like [`Self::time_range`], in the form that scripts take. The end is on Redis' own clock, so that a
    /// script can tell whether the call is late, and may thus precede the start. The end is negated if Redis'
    /// clock is too far ahead to use as store time.
    pub(super) fn call_range(&self, sent: Micros, within: Micros) -> TimeRange {
        let (earliest, latest) = self.time_range(sent, within);
        (earliest, if self.lead.is_positive() { -(latest + self.lead) } else { latest - self.lag })
    }

    /// How far Redis' clock is behind store time.
    pub(super) fn lag(&self) -> Micros {
        self.lag
    }

    fn bounds(&self, at: Micros) -> (Micros, Micros) {
        let drift = (at - self.at).or_zero().mul_div(DRIFT_PPM, 1_000_000);
        (self.low - drift, self.high + drift)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    const EPOCH: Micros = Micros::seconds(1_700_000_000);

    fn ms(ms: i64) -> Micros {
        Micros::millis(ms)
    }

    /// Bounds from one exchange with a round trip of 2 ms, and the time it was sent.
    fn clock() -> (ClockBounds, Micros) {
        let origin = Micros::seconds(77);
        (ClockBounds::new(origin, origin + ms(2), EPOCH + Micros::millis(1)), origin)
    }

    #[test]
    fn bounds_contain_the_true_time_and_widen_with_drift() {
        let (mut clock, origin) = clock();
        let (low, high) = clock.time_range(origin + ms(1_002), Micros::ZERO);
        assert_eq!((low, high), (EPOCH + Micros::millis(991), EPOCH + Micros::millis(1_013)));
        let reading = clock.observe(origin + ms(1_000), origin + ms(1_001), EPOCH + Micros::millis(1_000));
        assert_eq!(reading, ClockReading::Consistent);
        let (low, high) = clock.time_range(origin + ms(1_001), Micros::millis(20));
        assert_eq!((low, high), (EPOCH + Micros::millis(1_000), EPOCH + Micros::millis(1_021)));
    }

    #[test]
    fn late_answer_is_not_a_step() {
        let (mut clock, origin) = clock();
        for (ran, received) in [(1_000, 60_000), (60_900, 61_000)] {
            let time = EPOCH + Micros::millis(ran);
            let sent = origin + ms(ran).min(ms(1_000));
            assert_eq!(clock.observe(sent, origin + ms(received), time), ClockReading::Consistent);
        }
        let (low, high) = clock.time_range(origin + ms(61_000), Micros::ZERO);
        assert!(low <= EPOCH + Micros::millis(61_000) && EPOCH + Micros::millis(61_000) <= high);
    }

    #[test]
    fn a_small_step_is_followed_at_the_speed_of_drift() {
        let (mut clock, origin) = clock();
        let mut before = clock.time_range(origin + ms(2), Micros::ZERO).1;
        for i in 1..=100 {
            let t = origin + ms(2 + 100 * i);
            let time = EPOCH + Micros::millis(2 + 100 * i) + Micros::millis(200);
            assert_eq!(clock.observe(t, t, time), ClockReading::Consistent);
            let now = clock.time_range(t, Micros::ZERO).1;
            assert!(now - before <= Micros::millis(101) && now <= time, "{i}");
            before = now;
        }
        let late = origin + ms(40_002);
        let time = EPOCH + Micros::millis(40_202);
        assert_eq!(clock.observe(late, late, time), ClockReading::Consistent);
        assert_eq!(clock.time_range(late, Micros::ZERO), (time, time), "the bounds catch up");
    }

    #[test]
    fn store_time_goes_on_after_a_step_back_and_late_calls_stay_late() {
        let (mut clock, origin) = clock();
        let (t, stepped) = (origin + ms(202), EPOCH + ms(202) - ms(1_000));
        let (before, _) = clock.time_range(t, Micros::ZERO);
        assert_eq!(clock.observe(t, t, stepped), ClockReading::Consistent);
        assert_eq!(clock.call_range(t, ms(20)), (before, stepped + ms(20)));
    }

    #[test]
    fn store_time_goes_on_without_a_jump_on_a_server_that_is_ahead() {
        let (mut clock, origin) = clock();
        let (t, ahead) = (origin + ms(202), EPOCH + ms(2_202));
        let (before, _) = clock.time_range(t, Micros::ZERO);
        assert!(matches!(clock.observe_other(t, t, ahead + ms(1_100)), ClockReading::Step(_)));
        assert_eq!(clock.observe_other(t, t, ahead), ClockReading::Consistent);
        let (from, until) = clock.call_range(t, ms(20));
        assert!(from - before <= ms(10) && until == -(ahead + ms(20)), "{from:?} {until:?}");
        for i in 1..=1_100 {
            let (t, time) = (t + ms(200 * i), ahead + ms(200 * i));
            assert_eq!(clock.observe(t, t, time), ClockReading::Consistent);
        }
        let (t, time) = (t + ms(220_000), ahead + ms(220_000));
        assert_eq!(clock.call_range(t, Micros::ZERO), (time, time), "it has caught up");
    }

    #[test]
    fn detects_steps_in_both_directions() {
        let (mut clock, origin) = clock();
        let t = origin + ms(202);
        for step in
            [Micros::seconds(-7_200), Micros::millis(-3_100), Micros::millis(300), Micros::seconds(7_200)]
        {
            let time = EPOCH + Micros::millis(202) + step;
            assert!(
                matches!(clock.observe(t, t, time), ClockReading::Step(by) if (by.0 > 0) == (step.0 > 0))
            );
        }
        assert_eq!(
            clock.observe(t, t, EPOCH + Micros::millis(202)),
            ClockReading::Consistent,
            "steps leave the bounds unchanged"
        );
    }
}
