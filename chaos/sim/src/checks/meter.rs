//! Measures spending against a rate over all time windows at once.

use quorate_quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};

/// A leaky bucket that spends fill and the limit's rate drains. It exceeds the burst exactly when some time
/// window exceeds the bound.
///
/// The level is in millionths of a micro-token, so draining never rounds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Meter {
    pub level: i128,
    pub at: Micros,
}

impl Meter {
    pub fn drain(&mut self, rate: Rate, now: Micros) {
        self.drain_for(rate, now - self.at);
        self.at = self.at.max(now);
    }

    pub fn drain_for(&mut self, rate: Rate, time: Micros) {
        self.level = (self.level - i128::from(rate.0) * i128::from(time.0.max(0))).max(0);
    }

    pub fn level(self) -> Tokens {
        let micro = (self.level + i128::from(MICROS_PER_SECOND) - 1) / i128::from(MICROS_PER_SECOND);
        Tokens(i64::try_from(micro).unwrap_or(i64::MAX))
    }
}

/// Tolerance for rounding and for a few microsecond ticks.
pub fn slack(rate: Rate) -> Tokens {
    Tokens(10_000) + rate.during(Micros(5))
}

pub fn show(tokens: Tokens) -> String {
    format!("{}.{:06}", tokens.0 / 1_000_000, tokens.0.unsigned_abs() % 1_000_000)
}
