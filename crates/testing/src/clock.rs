//! Puts the machine's clocks, which leases and levels go by, under a test's control.

use quorate_clock::ClockReading;
use quorate_quota::amount::Micros;
use std::cell::OnceCell;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// A day after the boot, at noon UTC on 15 January 2027.
const START: ClockReading =
    ClockReading { monotonic: Micros::seconds(86_400), wall: Micros::seconds(1_800_014_400) };

thread_local! {
    static ORIGIN: OnceCell<Instant> = const { OnceCell::new() };
}

/// From the first call on, this thread's `quorate_clock` starts at a fixed date and moves only with Tokio's
/// clock, which the test has paused. Without a runtime it stands still.
pub fn follow_tokio() {
    quorate_clock::follow(|| {
        let passed = Handle::try_current().map(|_| ORIGIN.with(|at| at.get_or_init(Instant::now).elapsed()));
        let passed = Micros::from_duration(passed.unwrap_or_default());
        ClockReading { monotonic: START.monotonic + passed, wall: START.wall + passed }
    });
}
