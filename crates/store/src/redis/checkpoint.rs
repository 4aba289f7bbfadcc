//! A *checkpoint* of the offset between Redis' clock and this machine's. It is stored in Redis (in the *meta
//! key*) for the next daemon.
//!
//! A running daemon detects steps of Redis' clock by comparing it with its own ([`ClockBounds`]). While no
//! daemon runs, an undetected forward step would refill every bucket. So heartbeats store the offset, and the
//! next daemon resumes the comparison:
//!
//! - On the same boot of the same machine it uses the monotonic clock, which cannot be set.
//! - After a reboot or on another machine it uses the wall clock, and allows for [`WALL_SKEW_MAX`].
//! - Without a checkpoint, Redis' clock must match this machine's wall clock.

use super::clock::{ClockBounds, ClockReading, TOLERANCE};
use quorate_clock as clock;
use quorate_quota::amount::Micros;

/// The largest difference between wall clocks that NTP keeps in sync.
const WALL_SKEW_MAX: Micros = Micros::millis(500);
pub(super) const CHECKPOINT_BYTES: usize = 48;

/// This machine's clocks, read together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MachineClocks {
    /// The kernel's boot id, which identifies the monotonic clock. `None` if the system has none.
    boot: Option<u128>,
    /// How far the wall clock is ahead of the monotonic one.
    wall_offset: Micros,
}

impl MachineClocks {
    pub(super) fn read() -> Self {
        Self { boot: clock::boot_id(), wall_offset: clock::wall() - clock::now() }
    }
}

/// Bounds on how far Redis' clock was ahead of a machine's monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockCheckpoint {
    machine: MachineClocks,
    low: Micros,
    high: Micros,
    /// The monotonic time at which the bounds held.
    at: Micros,
}

impl ClockCheckpoint {
    pub(super) fn new(machine: MachineClocks, (low, high): (Micros, Micros), at: Micros) -> Self {
        Self { machine, low, high, at }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.machine.boot.unwrap_or(0).to_le_bytes().to_vec();
        for time in [self.machine.wall_offset, self.low, self.high, self.at] {
            bytes.extend(time.0.to_le_bytes());
        }
        bytes
    }

    /// Returns `None` unless `bytes` is a whole checkpoint.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (boot, times) = bytes.split_first_chunk::<16>().filter(|_| bytes.len() == CHECKPOINT_BYTES)?;
        let boot = Some(u128::from_le_bytes(*boot)).filter(|boot| *boot != 0);
        let mut times =
            times.chunks_exact(8).filter_map(|time| Some(i64::from_le_bytes(time.try_into().ok()?)));
        let mut next = || times.next().map(Micros);
        Some(Self {
            machine: MachineClocks { boot, wall_offset: next()? },
            low: next()?,
            high: next()?,
            at: next()?,
        })
    }

    /// Whether the checkpoint was taken on this `machine` since its last boot. `now` is its monotonic time.
    fn is_of(self, machine: MachineClocks, now: Micros) -> bool {
        self.machine.boot.is_some() && self.machine.boot == machine.boot && self.at <= now
    }

    /// Converts a checkpoint into bounds on the offset between Redis' clock and this machine's monotonic
    /// clock, which reads `now`.
    fn bounds(checkpoint: Option<Self>, machine: MachineClocks, now: Micros) -> ClockBounds {
        let Some(Self { machine: earlier, low, high, at }) = checkpoint else {
            return ClockBounds::within(
                machine.wall_offset - WALL_SKEW_MAX,
                machine.wall_offset + WALL_SKEW_MAX,
                now,
            );
        };
        if checkpoint.is_some_and(|checkpoint| checkpoint.is_of(machine, now)) {
            return ClockBounds::within(low, high, at);
        }
        let shift = machine.wall_offset - earlier.wall_offset;
        ClockBounds::within(low + shift - WALL_SKEW_MAX, high + shift + WALL_SKEW_MAX, at - shift)
    }

    /// Checks this daemon's first reading of Redis' clock against the checkpoint, and returns the combined
    /// bounds on the offset.
    ///
    /// # Errors
    /// The least size of the step, if Redis' clock has stepped since the checkpoint.
    pub(super) fn resume(
        checkpoint: Option<Self>,
        machine: MachineClocks,
        (sent, received, time): (Micros, Micros, Micros),
    ) -> Result<ClockBounds, Micros> {
        let mut clock = Self::bounds(checkpoint, machine, received);
        let is_exact = checkpoint.is_some_and(|checkpoint| checkpoint.is_of(machine, received));
        match clock.observe(sent, received, time) {
            // Either Redis' clock has stepped back or this machine's wall clock is ahead. Trusting the latter
            // would refill buckets.
            ClockReading::Consistent if !is_exact && clock.lag() > TOLERANCE => Err(-clock.lag()),
            ClockReading::Consistent => Ok(clock),
            ClockReading::Step(by) => Err(by),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Micros = Micros::seconds(3_600);
    const EPOCH: Micros = Micros::seconds(1_700_000_000);
    /// The first daemon's monotonic time at its last checkpoint.
    const AT: Micros = Micros::seconds(5_000);

    fn machine(boot: u128, wall_offset: Micros) -> MachineClocks {
        MachineClocks { boot: Some(boot).filter(|boot| *boot != 0), wall_offset }
    }

    /// A checkpoint taken when both Redis' clock and the wall clock read `EPOCH`.
    fn last_checkpoint() -> Option<ClockCheckpoint> {
        let wall_offset = EPOCH - AT;
        Some(ClockCheckpoint::new(
            machine(7, wall_offset),
            (wall_offset - Micros::millis(1), wall_offset + Micros::millis(1)),
            AT,
        ))
    }

    /// Resumes with Redis' clock at `time` and the monotonic clock at `mono`. `Err(true)` is a forward step.
    fn resume(
        checkpoint: Option<ClockCheckpoint>,
        machine: MachineClocks,
        mono: Micros,
        time: Micros,
    ) -> Result<(), bool> {
        ClockCheckpoint::resume(checkpoint, machine, (mono, mono, time))
            .map(drop)
            .map_err(|by| by.is_positive())
    }

    #[test]
    fn encoding_round_trips() {
        for boot in [0, 7] {
            let checkpoint = ClockCheckpoint { machine: machine(boot, EPOCH), ..last_checkpoint().unwrap() };
            assert_eq!(ClockCheckpoint::decode(&checkpoint.encode()), Some(checkpoint));
            assert_eq!(ClockCheckpoint::decode(&checkpoint.encode()[1..]), None);
        }
        assert_eq!(ClockCheckpoint::decode(b""), None);
    }

    #[test]
    fn same_boot_uses_the_monotonic_clock() {
        let (after, mono) = (Micros::seconds(20), AT + Micros::seconds(20));
        for stepped in [Micros::ZERO, HOUR, Micros::ZERO - HOUR] {
            let machine = machine(7, EPOCH - AT + stepped);
            assert_eq!(resume(last_checkpoint(), machine, mono, EPOCH + after), Ok(()));
            assert_eq!(resume(last_checkpoint(), machine, mono, EPOCH + after + HOUR), Err(true));
            assert_eq!(resume(last_checkpoint(), machine, mono, EPOCH + after - HOUR), Err(false));
            // The limit is 450 ms: 1% drift over 20 s, plus the tolerance.
            assert_eq!(resume(last_checkpoint(), machine, mono, EPOCH + after + Micros::millis(440)), Ok(()));
            assert_eq!(
                resume(last_checkpoint(), machine, mono, EPOCH + after + Micros::millis(460)),
                Err(true)
            );
        }
    }

    #[test]
    fn another_boot_uses_the_wall_clock() {
        let (after, mono) = (Micros::seconds(20), Micros::seconds(3));
        // The machine booted 3 s ago and its wall clock is 0.3 s behind. An unknown boot id counts as
        // different.
        for boot in [0, 8] {
            let machine = machine(boot, EPOCH + after - Micros::millis(300) - mono);
            assert_eq!(resume(last_checkpoint(), machine, mono, EPOCH + after), Ok(()));
            assert_eq!(resume(last_checkpoint(), machine, mono, EPOCH + after + HOUR), Err(true));
            assert_eq!(resume(last_checkpoint(), machine, mono, EPOCH + after - HOUR), Err(false));
        }
    }

    #[test]
    fn only_the_same_boot_can_tell_a_step_back_from_a_wrong_wall_clock() {
        let stepped = EPOCH - Micros::seconds(1);
        assert_eq!(resume(last_checkpoint(), machine(7, EPOCH - AT), AT, stepped), Ok(()));
        assert_eq!(resume(last_checkpoint(), machine(8, EPOCH - AT), AT, stepped), Err(false));
        assert_eq!(resume(None, machine(7, EPOCH - AT), AT, stepped), Err(false));
    }

    #[test]
    fn without_a_checkpoint_redis_must_match_the_wall_clock() {
        let machine = machine(7, EPOCH - AT);
        assert_eq!(resume(None, machine, AT, EPOCH + Micros::millis(600)), Ok(()));
        assert_eq!(resume(None, machine, AT, EPOCH + HOUR), Err(true));
    }

    #[test]
    fn a_small_difference_is_followed_slowly() {
        let (machine, time) = (machine(7, EPOCH - AT), EPOCH + Micros::millis(200));
        let clock = ClockCheckpoint::resume(last_checkpoint(), machine, (AT, AT, time)).unwrap();
        assert_eq!(
            clock.time_range(AT, Micros::ZERO).1,
            EPOCH + Micros::millis(1),
            "the difference adds no refill"
        );
    }
}
