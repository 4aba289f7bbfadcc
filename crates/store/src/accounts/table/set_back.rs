//! Adjusts the quota accounts (the region's disk record of `split` quotas) when an operator sets cluster time
//! back.

use super::{Accounts, CLOCK_SLACK, UNKNOWN_TIME};
use crate::accounts::account::RETENTION;
use quorate_quota::amount::Micros;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

impl Accounts {
    /// Resets the accounts' cluster time to `now`. Drops the accounts of windows that had ended or were about
    /// to, since those windows start anew when their time comes again.
    pub fn set_back(&self, now: Micros) {
        let (reached, (complete_since, _)) =
            (Micros(self.now.swap(now.0, Ordering::Relaxed)), self.coverage());
        if complete_since.0 != UNKNOWN_TIME && complete_since > now + CLOCK_SLACK {
            self.set_complete_since(now + CLOCK_SLACK);
        }
        for shard in self.shards.iter().filter(|_| reached > now + CLOCK_SLACK) {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            shard.sweep(reached + RETENTION + CLOCK_SLACK + CLOCK_SLACK);
        }
    }
}
