//! Estimates a bucket's demand from the tokens offered, admitted or not.
//!
//! The estimate is the average over the last few dozen requests, so its error is the same at any rate. It
//! starts over after a silence in which many requests were due, and after a burst far above the average.

use quorate_quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};

/// The average covers this many requests, but no less than [`SPAN_MIN`] and no more than [`SPAN_MAX`].
const AVERAGED_REQUESTS: i64 = 40;
const SPAN_MIN: Micros = Micros::millis(500);
const SPAN_MAX: Micros = Micros::seconds(60);
/// The long averaging window is this many times as long as the usual one. Its average is used while the usual
/// average is within `STEADY_PERCENT` of it.
const STEADY_FACTOR: i64 = 5;
/// The range, in percent of the long average, within which the usual average counts as agreeing with it.
const STEADY_PERCENT: (i64, i64) = (65, 135);
/// It takes this many requests to estimate a rate. Demand counts as stopped after a silence in which this
/// many were expected.
const FEW_REQUESTS: i64 = 8;
/// Each sample with a request shrinks the remembered longest pause to this percentage. The largest cost
/// shrinks likewise once it is older than [`LARGEST_COST_KEPT_FOR`].
const DECAY_PERCENT: i64 = 90;
const LARGEST_COST_KEPT_FOR: Micros = Micros::seconds(2);
/// When a pause between requests was mistaken for the end of demand, its length is remembered without decay
/// for this long. Each such mistake loses the refill of one round trip to the pool.
const MISTAKEN_PAUSE_KEPT_FOR: Micros = Micros::seconds(10);
/// Samples are at least this far apart.
const SAMPLE_GAP: Micros = Micros::millis(10);

/// The demand on one bucket in one region. Time is the daemon's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DemandEstimate {
    /// The tokens offered during `span`, which ends at `last`.
    tokens: Tokens,
    span: Micros,
    /// Tokens and duration of the long averaging window, which has less noise.
    steady: (Tokens, Micros),
    /// The time of the last sample with a request.
    last: Micros,
    /// The time of the last sample.
    sampled_at: Micros,
    /// The largest cost of one recent request.
    largest: Tokens,
    /// Like `largest`, but also counts usage that callers report afterwards.
    largest_charge: Tokens,
    /// When a request of about `largest_charge` last came.
    last_large_request_at: Micros,
    /// The longest recent pause between requests, which may come in batches.
    pause: Micros,
    /// When a pause was last mistaken for the end of demand, or a pause of about that length recurred.
    pause_mistaken_for_stop_at: Micros,
    /// How long after a request it may first show in a sample, since replicas report their demand late.
    lag: Micros,
}

impl DemandEstimate {
    /// No demand, as of `now`.
    pub(super) fn new(now: Micros) -> Self {
        let (tokens, span, largest, largest_charge, pause, lag) = Default::default();
        Self {
            tokens,
            span,
            steady: (tokens, span),
            last: Micros(i64::MIN),
            sampled_at: now,
            largest,
            largest_charge,
            last_large_request_at: now,
            pause,
            pause_mistaken_for_stop_at: Micros(i64::MIN),
            lag,
        }
    }

    /// Adds a sample: the tokens `offered` since the previous one, and the `largest` single cost.
    pub(super) fn add(&mut self, now: Micros, offered: Tokens, largest: Tokens, lag: Micros) {
        let previous = std::mem::replace(&mut self.sampled_at, now);
        self.lag = lag;
        if !offered.is_positive() {
            return;
        }
        // The requests may have come at any time since the previous sample.
        let has_stopped = self.has_stopped(previous);
        let is_rise = offered >= largest.mul_div(FEW_REQUESTS, 1).max(self.cost_of_requests(FEW_REQUESTS))
            && offered > self.average().during(now - previous).mul_div(FEW_REQUESTS, 1);
        let silence = now - self.last;
        let pause = Some(silence).filter(|pause| *pause < SPAN_MIN);
        let is_remembered = now < self.pause_mistaken_for_stop_at + MISTAKEN_PAUSE_KEPT_FOR;
        if pause.is_some_and(|pause| has_stopped || is_remembered && pause >= self.pause.percent(50)) {
            self.pause_mistaken_for_stop_at = now;
        }
        let kept = if is_remembered { self.pause } else { self.pause.percent(DECAY_PERCENT) };
        self.pause = kept.max(pause.unwrap_or_default());
        if is_rise || has_stopped && pause.is_none() {
            *self = Self {
                lag,
                pause: self.pause,
                pause_mistaken_for_stop_at: self.pause_mistaken_for_stop_at,
                span: now - previous,
                steady: (Tokens::ZERO, now - previous),
                ..Self::new(now)
            };
        } else if has_stopped {
            (self.tokens, self.span) = (self.cost_of_requests(FEW_REQUESTS), silence + silence);
            self.steady = (self.tokens, self.span);
        } else {
            self.span += silence;
            self.steady.1 += silence.min(SPAN_MAX);
        }
        self.tokens += offered;
        self.last = now;
        self.note_cost(now, largest, offered);
        let enough = self.span.mul_div(self.cost_of_requests(AVERAGED_REQUESTS).0, self.tokens.0);
        let span = enough.clamp(SPAN_MIN, SPAN_MAX);
        (self.tokens, self.span) = with_span_at_most((self.tokens, self.span), span);
        self.steady =
            with_span_at_most((self.steady.0 + offered, self.steady.1), span.mul_div(STEADY_FACTOR, 1));
    }

    fn note_cost(&mut self, now: Micros, largest: Tokens, offered: Tokens) {
        let largest_charge = if largest.is_positive() { largest } else { offered };
        if largest_charge >= self.largest_charge.percent(50) {
            self.last_large_request_at = now;
        } else if now >= self.last_large_request_at + LARGEST_COST_KEPT_FOR {
            (self.largest, self.largest_charge) =
                (self.largest.percent(DECAY_PERCENT), self.largest_charge.percent(DECAY_PERCENT));
        }
        (self.largest, self.largest_charge) =
            (self.largest.max(largest), self.largest_charge.max(largest_charge));
    }

    /// The demand at `now`.
    pub(super) fn rate(&self, now: Micros) -> Rate {
        match now - self.last {
            _ if !self.has_stopped(now) => self.average(),
            // A short silence may be chance at a lower rate.
            silence if silence < SPAN_MIN => {
                Rate(self.cost_of_requests(FEW_REQUESTS / 2).mul_div(MICROS_PER_SECOND, silence.0).0)
            }
            _ => Rate::ZERO,
        }
    }

    /// The demand averaged over a longer time, or `rate` if the two differ much. It is used to divide an
    /// overloaded bucket among regions, where noise would move leases, and each move loses some refill.
    pub(super) fn steady_rate(&self, now: Micros) -> Rate {
        let (rate, (tokens, span)) = (self.rate(now), self.steady);
        let steady = Rate(tokens.mul_div(MICROS_PER_SECOND, span.0).0);
        let is_near = (steady.percent(STEADY_PERCENT.0)..=steady.percent(STEADY_PERCENT.1)).contains(&rate);
        if is_near { steady } else { rate }
    }

    fn average(&self) -> Rate {
        let span = if self.tokens < self.cost_of_requests(FEW_REQUESTS) {
            SPAN_MAX
        } else {
            self.span.max(SAMPLE_GAP)
        };
        Rate(self.tokens.mul_div(MICROS_PER_SECOND, span.0).0)
    }

    fn has_stopped(&self, now: Micros) -> bool {
        now >= self.stops_at()
    }

    /// Whether the last sample had no request, although the demand has not stopped.
    pub(super) fn is_pausing(&self, now: Micros) -> bool {
        self.last < self.sampled_at && !self.has_stopped(now)
    }

    /// When the demand counts as stopped, unless a request comes first.
    pub(super) fn stops_at(&self) -> Micros {
        let silence = self.average().time_for(self.cost_of_requests(FEW_REQUESTS)).unwrap_or(SPAN_MAX);
        self.last + silence.clamp(self.pause + self.pause, SPAN_MAX) + self.lag + SAMPLE_GAP
    }

    /// The cost of `count` requests of the largest recent size.
    fn cost_of_requests(&self, count: i64) -> Tokens {
        self.largest_charge.mul_div(count, 1)
    }

    /// The largest cost of one recent request.
    pub(super) fn largest(&self) -> Tokens {
        self.largest
    }

    /// Like [`Self::largest`], but also counts usage that callers report afterwards.
    pub(super) fn largest_charge(&self) -> Tokens {
        self.largest_charge
    }

    /// The time of the last request, or the distant past.
    pub(super) fn last(&self) -> Micros {
        self.last
    }
}

/// Scales an average's tokens and span down, so that the span is at `most` this long.
fn with_span_at_most((tokens, span): (Tokens, Micros), most: Micros) -> (Tokens, Micros) {
    if most < span { (tokens.mul_div(most.0, span.0), most) } else { (tokens, span) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Tokens = Tokens::whole(1);

    /// Offers `per_second` requests from `from` on for `seconds`, sampled every 10 ms.
    fn offer(estimate: &mut DemandEstimate, from: i64, seconds: i64, per_second: i64) -> Micros {
        for step in 1..=seconds * 100 {
            let count = step * per_second / 100 - (step - 1) * per_second / 100;
            let now = Micros::seconds(from) + Micros::millis(step * 10);
            estimate.add(now, Tokens::whole(count), ONE.min(Tokens::whole(count)), Micros::ZERO);
        }
        Micros::seconds(from + seconds)
    }

    #[test]
    fn steady_demand_is_found_at_any_rate() {
        for per_second in [1, 10, 300, 50_000] {
            let mut estimate = DemandEstimate::new(Micros::ZERO);
            let now = offer(&mut estimate, 0, 30, per_second);
            let (rate, truth) = (estimate.rate(now), Rate::per_second(per_second));
            assert!(rate >= truth.percent(97) && rate <= truth.percent(105), "{per_second}: {rate:?}");
        }
    }

    #[test]
    fn a_few_requests_at_once_are_no_high_rate() {
        let mut estimate = DemandEstimate::new(Micros::ZERO);
        estimate.add(Micros::millis(10), Tokens::whole(3), ONE, Micros::ZERO);
        assert!(estimate.rate(Micros::millis(10)) < Rate::per_second(1));
    }

    #[test]
    fn a_stop_shows_as_soon_as_a_few_requests_are_missing() {
        let mut estimate = DemandEstimate::new(Micros::ZERO);
        let now = offer(&mut estimate, 0, 5, 1_000);
        assert!(estimate.rate(now + Micros::millis(15)) > Rate::per_second(900));
        assert!(estimate.rate(now + Micros::millis(35)) < Rate::per_second(120));
        assert_eq!(estimate.rate(now + SPAN_MIN), Rate::ZERO);
    }

    #[test]
    fn a_replica_that_reports_late_is_no_stop() {
        let mut estimate = DemandEstimate::new(Micros::ZERO);
        let now = offer(&mut estimate, 0, 5, 1_000);
        estimate.add(now, Tokens::ZERO, Tokens::ZERO, Micros::millis(100));
        assert!(estimate.rate(now + Micros::millis(100)) > Rate::per_second(900));
    }

    #[test]
    fn one_large_request_is_forgotten_among_many_small_ones() {
        let mut estimate = DemandEstimate::new(Micros::ZERO);
        estimate.add(Micros::ZERO, Tokens::whole(90), Tokens::whole(90), Micros::ZERO);
        offer(&mut estimate, 0, 1, 100);
        assert_eq!(estimate.largest(), Tokens::whole(90));
        offer(&mut estimate, 1, 2, 100);
        assert!(estimate.largest() <= ONE + ONE);
    }

    #[test]
    fn a_fall_shows_within_seconds() {
        let mut estimate = DemandEstimate::new(Micros::ZERO);
        offer(&mut estimate, 0, 5, 1_000);
        let now = offer(&mut estimate, 5, 2, 200);
        assert!(estimate.rate(now) < Rate::per_second(230), "{:?}", estimate.rate(now));
    }
}
