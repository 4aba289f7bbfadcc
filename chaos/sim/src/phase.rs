//! The phases of a run.

use quorate_quota::amount::Micros;

/// The true time at which the fault phase ends.
pub const FAULTS_END: Micros = Micros::seconds(120);

/// The phases, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Faults are injected, and callers use every style.
    Faults,
    /// The cluster is healed and has little demand.
    Quiet,
    /// Demand exceeds the limits in every region.
    Demand,
    /// All tasks stop.
    Over,
}
