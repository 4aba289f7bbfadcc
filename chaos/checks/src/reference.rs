//! The limiter that Quorate imitates: one process, and one counter for a bucket of any kind.
//!
//! A token bucket refills at its rate. Under every other limit a charge comes back at a time of its own: when
//! its window ends, it slides out, or its permits end.

use quorate_quota::amount::{Level, Micros, Rate, Tokens};
use std::collections::VecDeque;

/// A charge that still counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    pub cost: Tokens,
    pub until: Micros,
    /// Where it was charged, if that matters.
    pub region: Option<usize>,
}

/// One bucket, full at first.
#[derive(Clone, Debug, Default)]
pub struct Reference {
    /// The burst, the quota or the permits. Changing it keeps what is used.
    pub size: Tokens,
    pub rate: Rate,
    now: Micros,
    /// Zero when it is full, and negative when it is used.
    level: Level,
    /// In the order in which they come back.
    held: VecDeque<Held>,
}

impl Reference {
    #[must_use]
    pub fn new(size: Tokens, rate: Rate) -> Self {
        Self { size, rate, ..Self::default() }
    }

    /// Lets time pass. It never runs backwards.
    pub fn advance(&mut self, now: Micros) -> &mut Self {
        let due = self.held.partition_point(|held| held.until <= now);
        self.level.tokens += self.held.drain(..due).map(|held| held.cost).sum::<Tokens>();
        self.refill(now - self.now);
        self.now = self.now.max(now);
        self
    }

    #[must_use]
    pub fn used(&self) -> Tokens {
        -self.level.tokens
    }

    /// Negative in debt.
    #[must_use]
    pub fn left(&self) -> Tokens {
        self.size - self.used()
    }

    /// Charges a cost even if it does not fit. It counts `until` that time, or else until the rate has repaid
    /// it. A negative cost is a refund.
    pub fn charge(&mut self, cost: Tokens, until: Option<Micros>) {
        match until {
            Some(until) => self.hold(Held { cost, until, region: None }),
            None => self.level.tokens -= cost,
        }
        self.refill(Micros::ZERO);
    }

    /// Charges a cost if it fits.
    pub fn admit(&mut self, cost: Tokens, until: Option<Micros>) -> bool {
        let fits = cost <= self.left();
        if fits {
            self.charge(cost, until);
        }
        fits
    }

    pub fn hold(&mut self, held: Held) {
        self.level.tokens -= held.cost;
        self.held.insert(self.held.partition_point(|other| other.until <= held.until), held);
    }

    /// Frees up to `amount` of the chosen charges, newest first.
    pub fn cancel(&mut self, mut amount: Tokens, is_chosen: impl Fn(&Held) -> bool) {
        for held in self.held.iter_mut().rev().filter(|held| is_chosen(held)) {
            let freed = held.cost.min(amount);
            held.cost -= freed;
            amount -= freed;
            self.level.tokens += freed;
        }
    }

    /// Frees up to `amount` of all charges, oldest first.
    pub fn cancel_oldest(&mut self, mut amount: Tokens) {
        for held in &mut self.held {
            let freed = held.cost.min(amount);
            (held.cost, amount) = (held.cost - freed, amount - freed);
            self.level.tokens += freed;
        }
    }

    /// Replaces all charges by one, which leaves this much.
    pub fn set_left(&mut self, left: Tokens, until: Option<Micros>) {
        (self.level, self.held) = Default::default();
        self.charge((self.size - left).or_zero(), until);
    }

    /// The charges that will come back, in that order.
    pub fn held(&self) -> impl Iterator<Item = &Held> {
        self.held.iter()
    }

    /// How long it takes until `cost` fits, if nobody else calls. `None` if it never does.
    #[must_use]
    pub fn time_to_fit(&self, cost: Tokens) -> Option<Micros> {
        let mut lacking = cost - self.left();
        if !lacking.is_positive() {
            return Some(Micros::ZERO);
        }
        if self.rate.is_positive() {
            return self.rate.time_for(lacking).filter(|_| cost <= self.size);
        }
        let held = Vec::from_iter(&self.held);
        held.chunk_by(|a, b| a.until == b.until).find_map(|together| {
            lacking -= together.iter().map(|held| held.cost).sum::<Tokens>();
            (!lacking.is_positive()).then(|| together[0].until - self.now)
        })
    }

    /// Only a token bucket overflows.
    fn refill(&mut self, time: Micros) {
        if self.rate.is_positive() {
            self.level.accrue(self.rate, time, Tokens::ZERO);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKENS: fn(i64) -> Tokens = Tokens::whole;
    const SECONDS: fn(i64) -> Micros = Micros::seconds;

    #[test]
    fn a_token_bucket_refills_up_to_its_burst() {
        let mut bucket = Reference::new(TOKENS(10), Rate::per_second(2));
        assert!(bucket.admit(TOKENS(9), None) && !bucket.admit(TOKENS(2), None));
        assert_eq!([5, 11].map(|cost| bucket.time_to_fit(TOKENS(cost))), [Some(SECONDS(2)), None]);
        assert_eq!(bucket.advance(SECONDS(3)).left(), TOKENS(7));
        bucket.charge(TOKENS(-5), None);
        assert_eq!(bucket.left(), TOKENS(10));
    }

    #[test]
    fn charges_come_back_in_their_turn_and_refunds_cancel_the_newest() {
        let mut log = Reference::new(TOKENS(10), Rate::ZERO);
        for (cost, until) in [(3, 30), (3, 10), (4, 20)] {
            log.charge(TOKENS(cost), Some(SECONDS(until)));
        }
        log.cancel(TOKENS(4), |_| true);
        assert_eq!([7, 8, 11].map(|cost| log.time_to_fit(TOKENS(cost))), [10, 20, 0].map(some_seconds));
        assert_eq!(log.advance(SECONDS(10)).left(), TOKENS(7));
        log.set_left(TOKENS(1), Some(SECONDS(40)));
        assert_eq!([39, 40].map(|now| log.advance(SECONDS(now)).left()), [1, 10].map(TOKENS));
    }

    fn some_seconds(seconds: i64) -> Option<Micros> {
        (seconds > 0).then(|| SECONDS(seconds))
    }
}
