//! A wall clock that ignores brief jumps (*steps*) of the system's wall clock, by running on the monotonic
//! clock meanwhile. Its reading is the *steady time*.
//!
//! The system's wall and monotonic clocks advance together, also through a suspend, so their difference
//! changes only when the wall clock steps. *Cluster time* is the wall-clock time that a majority of the
//! regions agrees on. The *hold* is the setting `clock_hold`.
//!
//! | the wall clock | this clock |
//! | --- | --- |
//! | steps to cluster time, or ahead just after the boot | follows at once |
//! | steps otherwise | follows once the step has lasted for the *hold* |
//! | is then behind cluster time | runs 1% slow until they meet, since a pause would stop windows |
//! | is [far](CLOCK_MISMATCH_MIN) behind cluster time | stays with cluster time, until an operator sets that back |

use quorate_quota::amount::{DRIFT_PPM, MICROS_PER_SECOND, Micros};
use quorate_quota::calendar::CLOCK_MISMATCH_MIN;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The wall clock has stepped if it moves by more than this against the monotonic clock.
const STEP_MIN: Micros = Micros::seconds(1);
/// Until this long after the boot, a forward step counts as the machine's first time synchronization, and is
/// followed at once.
const BOOT_SYNC_PERIOD: Micros = Micros::seconds(120);

/// A wall clock that follows a step of the system's wall clock only once the step has lasted for `hold`. The
/// default has no hold, and so always shows the system's wall clock.
#[derive(Debug, Default)]
pub struct SteadyClock {
    hold: Micros,
    /// A copy of the `offset` in `state`, readable without the lock.
    offset: AtomicI64,
    state: Mutex<SteadyState>,
}

/// The state of a `SteadyClock`, which is valid until the machine reboots. An *offset* is a clock's reading
/// minus that of the monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteadyState {
    /// How far the steady time is ahead of the monotonic clock.
    offset: Micros,
    /// The monotonic time of the last check for a step.
    at: Micros,
    /// The step of the wall clock that is being ignored, if any.
    held: Option<ClockStep>,
    /// Whether `offset` was copied from cluster time, because the wall clock was too far behind.
    is_borrowed: bool,
    /// How often an operator had set cluster time back when this state was last reset.
    set_backs: u64,
}

/// A step of the wall clock that the steady clock does not follow yet. It has the wall clock's new offset,
/// and the monotonic time at which the step was first seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ClockStep {
    offset: Micros,
    since: Micros,
}

/// Whether two times differ by too little to count as a step.
fn is_near(a: Micros, b: Micros) -> bool {
    (a - b).0.saturating_abs() <= STEP_MIN.0
}

impl SteadyState {
    /// Whether `other` is equivalent to this state, so that a restarted daemon would behave the same with
    /// either.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        let rest = |of: &Self| (of.held.map(|step| step.since), of.is_borrowed, of.set_backs);
        is_near(self.offset, other.offset) && rest(self) == rest(other)
    }

    #[must_use]
    pub fn set_backs(&self) -> u64 {
        self.set_backs
    }

    /// Decides whether to follow the wall clock, and updates the offset. `now` is the monotonic time. `shown`
    /// and `cluster` are how far the wall clock and cluster time are ahead of it.
    fn follow(&mut self, hold: Micros, now: Micros, shown: Micros, cluster: Option<Micros>) {
        let slowed_by = (now - self.at).or_zero().min(STEP_MIN).mul_div(DRIFT_PPM, 1_000_000);
        let (step, seconds) = (shown - self.offset, (shown - self.offset).0 / MICROS_PER_SECOND);
        let is_sure = is_near(shown, self.offset)
            || cluster.is_some_and(|cluster| is_near(cluster, shown))
            || now < BOOT_SYNC_PERIOD && step.is_positive();
        let known = self.held.filter(|held| is_near(held.offset, shown));
        let since = known.map_or(now, |held| held.since);
        let next = match cluster.filter(|cluster| shown < *cluster && !step.is_positive()) {
            _ if is_sure => shown,
            _ if now < since + hold => self.offset,
            Some(cluster) if shown + CLOCK_MISMATCH_MIN < cluster => self.offset,
            Some(cluster) => (self.offset.min(cluster) - slowed_by).max(shown),
            None => shown,
        };
        if next != shown && known.is_none() {
            quorate_logging::warn!(
                seconds,
                "the wall clock has stepped; windows do not follow for `clock_hold`"
            );
        } else if next == shown && !is_near(shown, self.offset) {
            quorate_logging::warn!(seconds, "a step of the wall clock is followed");
        } else if next == shown && self.held.is_some() {
            quorate_logging::info!("the wall clock agrees with the time of the windows again");
        }
        self.is_borrowed &= next != shown;
        (self.offset, self.at) = (next, now);
        let lag_max = if self.is_borrowed { STEP_MIN } else { CLOCK_MISMATCH_MIN };
        if let Some(cluster) = cluster.filter(|cluster| self.offset + lag_max < *cluster) {
            (self.offset, self.is_borrowed) = (cluster, true);
        }
        self.held = (self.offset != shown).then_some(ClockStep { offset: shown, since });
    }
}

impl SteadyClock {
    /// Creates a clock that ignores steps until they have lasted for `hold`. `shown` is the wall clock's
    /// current reading.
    #[must_use]
    pub fn new(hold: Duration, shown: Micros) -> Self {
        let (clock, at) = (Self { hold: Micros::from_duration(hold), ..Self::default() }, super::now());
        clock.resume(SteadyState { offset: shown - at, at, ..SteadyState::default() });
        clock
    }

    /// Whether this clock ever ignores a step of the wall clock. False if the hold is zero.
    #[must_use]
    pub fn delays_clock_steps(&self) -> bool {
        self.hold.is_positive()
    }

    /// The steady time at the moment when the wall clock shows `shown` and the monotonic clock `now`.
    #[must_use]
    pub fn at(&self, now: Micros, shown: Micros) -> Micros {
        let steady = now + Micros(self.offset.load(Ordering::Relaxed));
        if self.delays_clock_steps() && !is_near(shown, steady) { steady } else { shown }
    }

    /// The steady time now, from this machine's clocks.
    #[must_use]
    pub fn read(&self) -> Micros {
        self.at(super::now(), super::wall())
    }

    /// Like `read`, but independent of other regions: while the steady time is only a copy of cluster time,
    /// returns the system's wall clock instead.
    #[must_use]
    pub fn read_without_cluster_time(&self) -> Micros {
        if self.state().is_borrowed { super::wall() } else { self.read() }
    }

    /// Checks whether the wall clock has stepped, and returns the steady time. Call this about once a second.
    pub fn watch(&self, now: Micros, shown: Micros, cluster_time: Option<Micros>) -> Micros {
        if self.delays_clock_steps() {
            let mut state = self.lock();
            state.follow(self.hold, now, shown - now, cluster_time.map(|time| time - now));
            self.offset.store(state.offset.0, Ordering::Relaxed);
        }
        self.at(now, shown)
    }

    /// Resets this clock to the system's wall clock if an operator has set cluster time back since the last
    /// call. `set_backs` counts how often that has happened.
    pub fn reset_if_time_was_set_back(&self, set_backs: u64) {
        if self.state().set_backs != set_backs {
            let at = super::now();
            self.resume(SteadyState { offset: super::wall() - at, at, set_backs, ..SteadyState::default() });
        }
    }

    #[must_use]
    pub fn state(&self) -> SteadyState {
        *self.lock()
    }

    /// Resumes from a state that was saved during this boot.
    pub fn resume(&self, saved: SteadyState) {
        let mut state = self.lock();
        *state = saved;
        self.offset.store(saved.offset.0, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, SteadyState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600;

    /// A machine whose right time is that of its monotonic clock.
    struct Machine {
        clock: SteadyClock,
        now: Micros,
    }

    impl Machine {
        fn booted(ago: i64, wrong_by: i64) -> Self {
            let (clock, now) =
                (SteadyClock::new(Duration::from_secs(300), Micros::ZERO), Micros::seconds(ago));
            clock.resume(SteadyState {
                offset: Micros::seconds(wrong_by),
                at: now,
                ..SteadyState::default()
            });
            Self { clock, now }
        }

        /// Returns how far the steady clock is off afterwards. Without other regions, it sets cluster time.
        fn run(&mut self, seconds: i64, wrong_by: i64, others: Option<i64>) -> i64 {
            for _ in 0..seconds {
                self.now += Micros::seconds(1);
                let cluster = others.map_or(self.clock.state().offset, Micros::seconds);
                self.clock.watch(self.now, self.now + Micros::seconds(wrong_by), Some(self.now + cluster));
            }
            (self.clock.at(self.now, self.now + Micros::seconds(wrong_by)) - self.now).0 / MICROS_PER_SECOND
        }
    }

    #[test]
    fn a_step_is_followed_only_once_it_has_lasted() {
        let mut machine = Machine::booted(HOUR, 0);
        for step in [2 * HOUR, -2 * HOUR, 5, -5] {
            assert_eq!([machine.run(0, step, None), machine.run(299, step, None)], [0, 0], "{step}");
            assert_eq!(machine.run(1, 0, None), 0);
        }
        assert_eq!([machine.run(200, HOUR, None), machine.run(200, 2 * HOUR, None)], [0, 0], "two steps");
        assert_eq!(machine.run(101, 2 * HOUR, None), 2 * HOUR);
    }

    #[test]
    fn a_suspend_is_no_step() {
        let mut machine = Machine::booted(HOUR, 0);
        machine.now += Micros::seconds(24 * HOUR);
        assert_eq!((machine.run(1, 0, Some(-24 * HOUR)), machine.clock.state().held), (0, None));
    }

    #[test]
    fn the_first_synchronization_and_a_step_to_cluster_time_are_followed_at_once() {
        assert_eq!(Machine::booted(20, -HOUR).run(1, 0, None), 0);
        assert_eq!(Machine::booted(HOUR, -HOUR).run(1, 0, None), -HOUR);
        assert_eq!(Machine::booted(HOUR, HOUR).run(1, 0, Some(0)), 0);
    }

    #[test]
    fn a_clock_that_is_behind_stops_no_window() {
        let mut near = Machine::booted(HOUR, 30);
        assert_eq!([near.run(300, 0, None), near.run(1_000, 0, None), near.run(2_000, 0, None)], [30, 20, 0]);
        assert_eq!(Machine::booted(HOUR, HOUR).run(2 * HOUR, 0, None), HOUR);
        let mut without_battery = Machine::booted(HOUR, -HOUR);
        assert_eq!(without_battery.run(HOUR, -HOUR, Some(0)), 0);
        assert!(without_battery.clock.state().is_borrowed);
        assert_eq!((without_battery.run(1, 0, None), without_battery.clock.state().is_borrowed), (0, false));
    }

    #[test]
    fn without_a_hold_it_is_the_wall_clock() {
        let (now, shown) = (Micros::seconds(HOUR), Micros::seconds(7));
        assert_eq!(SteadyClock::default().watch(now, shown, Some(now)), shown);
    }
}
