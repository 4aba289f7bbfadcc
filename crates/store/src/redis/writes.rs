//! Notices when Redis has lost writes that it had confirmed, as after a failover behind a proxy.
//!
//! Heartbeats, renewals and prepares raise `written_at` in the meta key: see `meta.lua`.

use super::error::CallError;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use std::sync::{Mutex, PoisonError};

/// The meta key's `written_at` before and after one call. They are equal if the call only read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MetaWrite {
    pub(super) before: Micros,
    pub(super) after: Micros,
}

/// The latest write that Redis has confirmed in one session on one shard.
#[derive(Debug, Default)]
pub(super) struct ConfirmedWrites(Mutex<MetaWrite>);

impl ConfirmedWrites {
    /// The least `written_at` that a call sent from now on may find.
    pub(super) fn written_at(&self) -> Micros {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).after
    }

    /// Records an answer. Answers may come in any order.
    ///
    /// # Errors
    /// If the call did not see the latest write, nor that write the call. The script cannot notice this when
    /// both were in flight together.
    pub(super) fn confirm(&self, write: MetaWrite) -> Result<(), CallError> {
        if planted(Bug::RollbackUndetected) {
            return Ok(());
        }
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if write.before < latest.after && latest.before < write.after {
            return Err(CallError::lost_writes());
        }
        if write.after > latest.after {
            *latest = write;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confirm_all(writes: &[(i64, i64)]) -> Result<Micros, CallError> {
        let confirmed = ConfirmedWrites::default();
        for (before, after) in writes {
            confirmed.confirm(MetaWrite { before: Micros(*before), after: Micros(*after) })?;
        }
        Ok(confirmed.written_at())
    }

    #[test]
    fn one_history_passes_in_any_order() {
        assert_eq!(confirm_all(&[(1, 3), (3, 3), (5, 8), (3, 5), (5, 5), (8, 8)]), Ok(Micros(8)));
    }

    #[test]
    fn two_writes_on_the_same_state_show_a_loss() {
        assert_eq!(confirm_all(&[(1, 3), (1, 4)]), Err(CallError::lost_writes()));
        assert_eq!(confirm_all(&[(1, 4), (1, 3)]), Err(CallError::lost_writes()));
    }
}
