//! The clock of a standalone daemon (one without a cluster). All such daemons take the time from their shared
//! Redis, so that they agree on the quota windows.
//!
//! They bill nothing and have no command to set the time back. So they also follow a backward step of Redis'
//! clock, once it has lasted.

use quorate_clock::{self as clock, SteadyClock};
use quorate_limiter::Core;
use quorate_limiter::cluster_time::Anchor;
use quorate_quota::amount::Micros;
use std::time::Duration;

/// The largest backward step of Redis' clock that is waited out instead of followed. The daemon's time stands
/// still meanwhile, since Redis still has the counts of the later windows.
const WAITED_OUT_STEP_MAX: Micros = Micros::seconds(5);

pub(super) struct RedisTime(SteadyClock);

impl RedisTime {
    pub(super) fn new(hold: Duration, redis_now: Micros) -> Self {
        Self(SteadyClock::new(hold, redis_now))
    }

    /// Updates the limiter's time from `redis_now`, the current reading of Redis' clock.
    pub(super) fn follow(&self, core: &Core, redis_now: Micros) {
        let (time, mono) = (core.time(), clock::now());
        time.steady_clock().watch(mono, clock::wall(), None);
        let wall = self.0.watch(mono, redis_now, None);
        let goes_back = time.now().is_some_and(|now| wall + WAITED_OUT_STEP_MAX < now);
        time.set_anchor_after(time.set_backs() + u64::from(goes_back), Anchor { wall, unpaused: wall, mono });
    }
}
