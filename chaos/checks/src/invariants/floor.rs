//! A lower bound on a bucket's level, derived from what callers saw.

use quorate_quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};

/// The lowest level possible for a bucket with at least this rate and capacity.
///
/// A request is charged at an unknown moment between its sending and its answer. So its cost is missing from
/// the sending on, and the space it leaves refills only after the answer. If the floor cannot cover a cost,
/// it stays at zero until all requests then in flight are answered.
///
/// The floor starts at zero and never goes below it. Calls must come in time order.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LevelFloor {
    rate: Rate,
    cap: Tokens,
    level: Tokens,
    /// Refill of less than one micro-token, in millionths of one.
    remainder: i128,
    /// The time of `level`. If it lies in the future, refill starts only then.
    at: Micros,
    in_flight: Tokens,
    /// When the last request in flight is answered.
    in_flight_until: Micros,
}

impl LevelFloor {
    pub(super) fn reshape(&mut self, now: Micros, rate: Rate, cap: Tokens) {
        self.advance(now);
        (self.rate, self.cap) = (rate, cap);
        self.clip();
    }

    /// Drops the floor to zero until `until` has passed and all requests in flight are answered.
    pub(super) fn empty_until(&mut self, until: Micros) {
        (self.level, self.remainder) = (Tokens::ZERO, 0);
        self.at = self.at.max(until).max(self.in_flight_until);
    }

    /// Records that `cost` is charged between `now` and `answered`.
    pub(super) fn sent(&mut self, now: Micros, cost: Tokens, answered: Micros) {
        self.advance(now);
        self.in_flight += cost;
        self.in_flight_until = self.in_flight_until.max(answered);
        if self.level < cost {
            self.empty_until(now);
        } else {
            self.level -= cost;
        }
        self.clip();
    }

    pub(super) fn answered(&mut self, now: Micros, cost: Tokens) {
        self.advance(now);
        self.in_flight -= cost;
    }

    pub(super) fn level(&mut self, now: Micros) -> Tokens {
        self.advance(now);
        self.level
    }

    /// When the floor reaches `level` without further charges, or `None` if it does not refill.
    pub(super) fn reaches_at(&self, level: Tokens) -> Option<Micros> {
        Some(self.at + self.rate.time_for(level - self.level)?)
    }

    fn advance(&mut self, now: Micros) {
        if now <= self.at {
            return;
        }
        let flow = i128::from(self.rate.0) * i128::from(now.0 - self.at.0) + self.remainder;
        let second = i128::from(MICROS_PER_SECOND);
        self.level += Tokens(i64::try_from(flow / second).unwrap_or(i64::MAX));
        self.remainder = flow % second;
        self.at = now;
        self.clip();
    }

    fn clip(&mut self) {
        let cap = (self.cap - self.in_flight).or_zero();
        if self.level >= cap {
            (self.level, self.remainder) = (cap, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use proptest::prelude::*;

    /// A request: time sent, delay until the decision, delay from then until the answer (all ms), and cost.
    type TestRequest = (i64, i64, i64, i64);

    enum Event {
        Sent(Tokens, Micros),
        /// The real bucket's level at a decision.
        Decided(Tokens),
        Answered(Tokens),
    }

    /// The events, in time order, of a real bucket that also receives `extra` tokens, as from leases.
    fn run_a_bucket(
        requests: &[TestRequest],
        extra: &[(i64, i64)],
        rate: Rate,
        cap: Tokens,
    ) -> Vec<(Micros, u8, Event)> {
        let decisions = requests.iter().map(|requests| (ms(requests.0 + requests.1), Some(requests)));
        let extras = extra.iter().map(|(at, _)| (ms(*at), None));
        let mut order: Vec<_> = decisions.chain(extras).collect();
        order.sort_unstable();
        let mut extra = extra.to_vec();
        extra.sort_unstable();
        let mut extra = extra.into_iter();
        let (mut level, mut at) = (Tokens::ZERO, ms(0));
        let mut events = Vec::new();
        for (now, requests) in order {
            level = (level + rate.during(now - at)).min(cap.max(level));
            at = now;
            let Some((sent, until, then, cost)) = requests else {
                level += extra.next().map_or(Tokens::ZERO, |(_, n)| Tokens::whole(n));
                continue;
            };
            events.push((now, 1, Event::Decided(level)));
            let cost = Tokens::whole(*cost);
            if level >= cost {
                level -= cost;
                let answered = ms(sent + until + then);
                events.push((ms(*sent), 0, Event::Sent(cost, answered)));
                events.push((answered, 2, Event::Answered(cost)));
            }
        }
        events.sort_by_key(|(at, order, _)| (*at, *order));
        events
    }

    proptest! {
        #[test]
        fn a_real_bucket_never_falls_below_the_floor(
            requests in prop::collection::vec((0_i64..2_000, 0_i64..60, 0_i64..60, 1_i64..5), 1..80),
            extra in prop::collection::vec((0_i64..2_000, 1_i64..20), 0..5),
            rate in 1_i64..100, cap in 1_i64..20,
        ) {
            let (rate, cap) = (Rate::per_second(rate), Tokens::whole(cap));
            let mut floor = LevelFloor::default();
            floor.reshape(ms(0), rate, cap);
            for (now, _, event) in run_a_bucket(&requests, &extra, rate, cap) {
                match event {
                    Event::Sent(cost, answered) => floor.sent(now, cost, answered),
                    Event::Answered(cost) => floor.answered(now, cost),
                    Event::Decided(level) => prop_assert!(floor.level(now) <= level),
                }
            }
        }
    }

    #[test]
    fn the_floor_is_exact_when_answers_are_instant() {
        let mut floor = LevelFloor::default();
        floor.reshape(ms(0), Rate::per_second(10), Tokens::whole(5));
        assert_eq!(floor.level(ms(250)), Tokens(2_500_000));
        floor.sent(ms(250), Tokens::whole(2), ms(250));
        floor.answered(ms(250), Tokens::whole(2));
        assert_eq!(floor.level(ms(250)), Tokens(500_000));
        assert_eq!(floor.reaches_at(Tokens::whole(1)), Some(ms(300)));
        assert_eq!(floor.level(ms(10_000)), Tokens::whole(5));
        floor.empty_until(ms(11_000));
        assert_eq!((floor.level(ms(10_500)), floor.level(ms(11_100))), (Tokens(0), Tokens::whole(1)));
    }
}
