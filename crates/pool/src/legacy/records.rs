//! Reads and writes the parts of a lease record that only earlier releases use.

use crate::entry::LeaseRequest;
use crate::record::{LeaseFlags, LeaseRecord, RegionNeed, Shortage};
use quorate_quota::amount::{Micros, Tokens};

/// Below feature level 7, a region's debt is stored as a negative need, in place of its unmet demand.
impl RegionNeed {
    pub(crate) fn owing(debt: Tokens) -> Self {
        Self(-debt.or_zero())
    }

    /// The debt that the region reported.
    #[must_use]
    pub fn owed(self) -> Tokens {
        (-self.0).or_zero()
    }

    /// What to store as a region's need after a grant: its `debt` if the `granted` tokens do not cover that,
    /// and otherwise the `claim` of its waiting callers.
    pub(crate) fn after_grant(claim: Tokens, debt: Tokens, granted: Tokens) -> Self {
        if debt > granted { Self::owing(debt) } else { Self::wanting(claim) }
    }
}

impl LeaseFlags {
    pub(crate) fn waits(self) -> bool {
        self.shortage == Shortage::Waits
    }

    pub(crate) fn set_waits(&mut self, waits: bool) {
        self.shortage = if waits { Shortage::Waits } else { Shortage::None };
    }
}

impl LeaseRecord {
    /// Moves permits that a restarted region of 0.1.0 still finds in its store from the orphaned lease to the
    /// current one. Returns the orphaned lease's expiry if any moved.
    pub(crate) fn adopt_permits(&mut self, request: &LeaseRequest) -> Option<Micros> {
        let orphan = self.extra.orphan_mut()?;
        let more = (request.held_burst - self.burst).min(orphan.burst);
        if !more.is_positive() {
            return None;
        }
        orphan.burst -= more;
        self.burst += more;
        Some(orphan.until)
    }
}
