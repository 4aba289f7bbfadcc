//! Converts between *store time* (the one clock that the store shows its users) and the clock of one shard's
//! master in a Redis Cluster.
//!
//! Only bounds on the offset are known, so each conversion uses the bound that admits fewer requests.

use super::state::{RedisState, ShardState};
use crate::{Charge, Take};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{AbsentBucket, InitialLevel, Liveness};
use quorate_quota::counted::Allowance;

/// Start times on a shard's clock are rounded up to this, so that consecutive requests agree and can share a
/// batch.
const START_GRANULARITY: Micros = Micros::millis(100);

/// Bounds on how far a shard's clock is ahead of store time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardClock {
    low: Micros,
    high: Micros,
}

impl ShardClock {
    pub(super) fn of(state: &RedisState, shard: &ShardState) -> Option<Self> {
        let (low, high) = shard.offset()?;
        let clock_offset = state.clock_offset()?;
        Some(Self { low: low - clock_offset, high: high - clock_offset })
    }

    /// The latest shard time that the store time `at` can be. Use it for start times.
    pub(super) fn latest(self, at: Micros) -> Micros {
        let at = at + self.high;
        Micros(at.0.div_euclid(START_GRANULARITY.0).saturating_add(1).saturating_mul(START_GRANULARITY.0))
    }

    /// The earliest shard time that the store time `at` can be. Use it for deadlines.
    pub(super) fn earliest(self, at: Micros) -> Micros {
        at + self.low
    }

    /// The latest store time that the shard time `at` can be.
    pub(super) fn to_store_time(self, at: Micros) -> Micros {
        at - self.low
    }

    pub(super) fn convert_times(self, take: &mut Take) {
        for charge in &mut take.charges {
            match charge {
                Charge::Bucket(c) => c.initial = self.initial(c.initial),
                Charge::Count(c) => c.allowance = self.allowance(c.allowance),
            }
        }
    }

    pub(super) fn liveness(self, liveness: Liveness) -> Liveness {
        Liveness { until: self.earliest(liveness.until), ..liveness }
    }

    pub(super) fn allowance(self, allowance: Allowance) -> Allowance {
        let is_capped = allowance.capped_until > Micros::ZERO;
        Allowance {
            capped_until: if is_capped {
                self.latest(allowance.capped_until)
            } else {
                allowance.capped_until
            },
            ..allowance
        }
    }

    /// Converts the time at which an absent bucket has its `initial` level to the shard's clock. Times on the
    /// daemon's clock are converted later, when the call is sent.
    pub(super) fn initial(self, initial: AbsentBucket) -> AbsentBucket {
        let AbsentBucket::Level(from) = initial else { return initial };
        AbsentBucket::Level(InitialLevel { at: self.latest(from.at), ..from })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversions_err_towards_admitting_less() {
        let clock = ShardClock { low: Micros::millis(-30), high: Micros::millis(20) };
        let at = Micros::seconds(1_000);
        assert_eq!(clock.earliest(at), at - Micros::millis(30));
        assert_eq!(clock.latest(at), at + Micros::millis(100));
        assert_eq!(clock.latest(at + Micros::millis(79)), clock.latest(at), "rounded to the same start");
        assert_eq!(clock.to_store_time(at), at + Micros::millis(30));
    }
}
