//! What a history and a ledger both record: how a request ended, and the injected faults.

use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Allowed,
    Denied,
    /// The region could not decide (503), because its store or the pool was unreachable.
    Unavailable,
    /// No answer arrived. The request may have been charged.
    Unknown,
}

/// An injected fault and its duration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FaultSpan {
    pub from: Micros,
    /// `None` if the fault never ended; equal to `from` if it was instantaneous.
    pub to: Option<Micros>,
    /// A description for the report.
    pub what: String,
    /// The affected regions.
    pub regions: Vec<usize>,
    /// Whether the fault may fail these regions' requests or empty their reserves.
    ///
    /// A dead or paused process, data loss and a step of the store's clock do; a partition between regions
    /// does not. Even after an instantaneous fault, a region has
    /// [`Params::restart`](crate::oracle::Params::restart) to recover.
    pub disables: bool,
    /// Whether these regions cannot reach a quorum.
    pub isolates: bool,
    /// Whether the stores keep their data, although the fault disables their regions.
    #[serde(default)]
    pub keeps_data: bool,
    /// Whether it is routine, which must cost no more than the time for which Redis or a daemon is away.
    #[serde(default)]
    pub is_maintenance: bool,
    /// Whether a snapshot from its start is restored.
    #[serde(default)]
    pub restores: bool,
}

impl FaultSpan {
    #[must_use]
    pub fn may_lose_data(&self) -> bool {
        self.disables && !self.keeps_data
    }
}
