//! Adds tokens (a *supplement*) to a quota bucket's account, when an operator's correction promises more than
//! a refund can restore.
//!
//! A refund restores only what the store's current data has spent. Tokens that were lost with earlier data,
//! or that a capped share withholds, need a supplement.

use super::{Accounts, OpenedCapacity};
use crate::accounts::account::{Account, Dataset, OpenRequest};
use crate::accounts::journal::JournalRecord;
use crate::{ChargeWindow, TakeCharge};
use quorate_quota::amount::Tokens;
use std::sync::{MutexGuard, PoisonError};

/// The most supplemented buckets that may wait to be published to the region's other daemons (replicas).
/// Without replicas, nothing publishes them.
const UNPUBLISHED_MAX: usize = 1_024;

impl Accounts {
    /// Adds to the bucket's account as needed, so that at least `level` tokens in all may be spent from the
    /// store's current data. Idempotent.
    pub(in crate::accounts) fn supplement(
        &self,
        (charge, window): (&TakeCharge, &ChargeWindow),
        dataset: &Dataset,
        level: Tokens,
    ) {
        // A refund opens nothing, but this applies any loss of data.
        self.open_for(charge, window, dataset);
        let (share, opening) = (charge.shape.cap, self.opening(charge, window, dataset));
        let lost = match opening {
            OpenedCapacity::Untracked => return,
            OpenedCapacity::Closed => share,
            OpenedCapacity::Open(..) | OpenedCapacity::Probe if dataset.covers(charge.initial) => {
                Tokens::ZERO
            }
            OpenedCapacity::Open(..) | OpenedCapacity::Probe => self.lost_advance(charge, window),
        };
        let is_unverified = !self.is_complete(window);
        let new = Account { opened: lost, lost, is_unverified, ..Account::new(charge, window, dataset) };
        let mut shard = self.shard(&charge.bucket);
        let known = shard.accounts.get(&charge.bucket).copied().unwrap_or(new);
        let account = Account { supplement: level + known.lost - share, ..known };
        if account.supplement <= known.supplement
            || !self.journal.write(&JournalRecord::Account(charge.bucket, account))
        {
            return;
        }
        shard.accounts.insert(charge.bucket, account);
        drop(shard);
        let mut unpublished = self.unpublished();
        if unpublished.len() < UNPUBLISHED_MAX {
            unpublished.push(OpenRequest::new(charge, window, Tokens::ZERO));
        }
        self.supplemented.notify_one();
    }

    /// Waits until buckets have been supplemented, and returns the requests that open them for replicas.
    pub async fn next_supplemented_buckets(&self) -> Vec<OpenRequest> {
        self.supplemented.notified().await;
        std::mem::take(&mut *self.unpublished())
    }

    fn unpublished(&self) -> MutexGuard<'_, Vec<OpenRequest>> {
        self.unpublished.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
