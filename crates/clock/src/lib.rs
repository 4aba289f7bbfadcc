//! Reads the machine's monotonic and wall clocks. Leases, bucket levels and the timestamps in the Raft log
//! take their time only from here.
//!
//! Deadlines of calls and waits use tokio's clock instead, which tests can pause.

mod steady;

use quorate_quota::amount::Micros;
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

pub use simulated::{ClockReading, follow, is_simulated, simulate};
pub use steady::{SteadyClock, SteadyState};

/// Reads the monotonic clock, whose origin is arbitrary.
///
/// It includes time spent suspended, so that a suspend cannot extend a lease: that is `CLOCK_BOOTTIME` on
/// Linux, and `CLOCK_MONOTONIC` on macOS.
#[must_use]
pub fn now() -> Micros {
    if let Some(reading) = simulated::reading() {
        return reading.monotonic;
    }
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let id = rustix::time::ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let id = rustix::time::ClockId::Monotonic;
    read(id)
}

/// Reads the wall clock, as time since the Unix epoch.
///
/// The wall clock can jump, so the protocol never trusts one machine's reading. Quota windows follow *cluster
/// time*, which a majority of the regions agrees on. Each region contributes the reading of its
/// [`SteadyClock`].
#[must_use]
#[expect(clippy::disallowed_methods, reason = "tests skew this clock in libc, which rustix would bypass")]
pub fn wall() -> Micros {
    if let Some(reading) = simulated::reading() {
        return reading.wall;
    }
    Micros::from_duration(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Identifies the current boot of the machine. Only Linux reports such an id. Readings of [`now`] from
/// different boots are not comparable. Without an id, every crash of the daemon is treated as a crash of the
/// machine.
#[must_use]
pub fn boot_id() -> Option<u128> {
    static BOOT: LazyLock<Option<u128>> = LazyLock::new(|| {
        let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        u128::from_str_radix(&id.trim().replace('-', ""), 16).ok()
    });
    *BOOT
}

fn read(id: rustix::time::ClockId) -> Micros {
    let time = rustix::time::clock_gettime(id);
    Micros::seconds(time.tv_sec) + Micros(time.tv_nsec.div_euclid(1_000))
}

/// Per-thread overrides of the clocks, for the `quorate-chaos` simulation and for tests.
mod simulated {
    use quorate_quota::amount::Micros;
    use std::cell::Cell;

    /// The readings of a simulated machine's clocks.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ClockReading {
        /// The value that [`super::now`] returns.
        pub monotonic: Micros,
        /// Time since the Unix epoch.
        pub wall: Micros,
    }

    /// Where a thread's clock readings come from.
    #[derive(Clone, Copy)]
    enum Source {
        Machine,
        Simulation(ClockReading),
        Test(fn() -> ClockReading),
    }

    thread_local! {
        static SOURCE: Cell<Source> = const { Cell::new(Source::Machine) };
    }

    /// Overrides the clocks on this thread, or restores the real ones with `None`. Returns the previous
    /// override.
    pub fn simulate(reading: Option<ClockReading>) -> Option<ClockReading> {
        SOURCE.replace(reading.map_or(Source::Machine, Source::Simulation)).reading()
    }

    /// For tests: makes the clocks on this thread show what `read` returns. Unlike with [`simulate`],
    /// [`is_simulated`] stays false, so the daemon's code otherwise behaves as in production.
    pub fn follow(read: fn() -> ClockReading) {
        SOURCE.set(Source::Test(read));
    }

    /// Whether the simulation overrides the clocks on this thread.
    #[must_use]
    pub fn is_simulated() -> bool {
        matches!(SOURCE.get(), Source::Simulation(_))
    }

    pub(super) fn reading() -> Option<ClockReading> {
        SOURCE.get().reading()
    }

    impl Source {
        fn reading(self) -> Option<ClockReading> {
            match self {
                Self::Machine => None,
                Self::Simulation(reading) => Some(reading),
                Self::Test(read) => Some(read()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_real_clocks_return_plausible_readings() {
        let (a, b) = (now(), now());
        assert!(a > Micros::ZERO && b >= a);
        assert!(wall() > Micros::seconds(1_700_000_000));
    }
}
