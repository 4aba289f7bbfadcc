//! Remembers the idempotency ids of usage reports for a day, because the jobs that send reports are retried
//! hours later.
//!
//! The id of an ordinary request is remembered only briefly, in a *receipt*. Report ids have a capacity of
//! their own, and new ones evict the oldest. Redis packs both into strings called *pages*. `report_ids.lua`
//! does in Redis what [`ReportIds`] does in memory.

use super::{FoundReceipt, ReceiptAction, ReceiptId, ReceiptLimits, ReceiptRetention, ReceiptStep};
use quorate_quota::amount::Micros;
use std::collections::{HashMap, VecDeque};

const LIFETIME: Micros = Micros::seconds(86_400);
/// Redis has one page of report ids for this many pages of receipts.
const RECEIPT_PAGES_PER_ID_PAGE: u32 = 12;
/// The embedded store keeps at most `ReceiptLimits::max` divided by this many report ids. There, an id takes
/// as much memory as a receipt.
const REPORT_ID_CAPACITY_DIVISOR: u64 = 4 * super::OWN_KEY_ROOM;

impl ReceiptLimits {
    /// The number of pages of report ids in Redis.
    pub(crate) fn pages_of_report_ids(self) -> u32 {
        self.pages.get().div_ceil(RECEIPT_PAGES_PER_ID_PAGE)
    }
}

/// The report ids of the embedded store.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportIds {
    /// For each id: its request's digest, and its time of issue in whole seconds.
    by_id: HashMap<ReceiptId, ([u8; 16], Micros)>,
    oldest_first: VecDeque<(ReceiptId, Micros)>,
}

impl ReportIds {
    /// Looks up an earlier report with the id of this receipt `step`. Finds one only if the step reads or
    /// issues a receipt.
    pub(super) fn find(&self, step: &ReceiptStep, now: Micros) -> Option<FoundReceipt> {
        let looks = matches!(step.action, ReceiptAction::Read | ReceiptAction::Issue);
        (looks && step.kept == ReceiptRetention::ForADay).then_some(())?;
        let &(digest, at) = self.by_id.get(&step.id).filter(|(_, at)| now < *at + LIFETIME)?;
        let (is_same, age) = (digest == step.digest, now - at);
        Some(FoundReceipt { is_same, is_settled: false, age, windows_at: Micros::ZERO })
    }

    /// Records the id of an allowed report, or removes it if the `step` revokes the report's receipt.
    pub(super) fn apply(&mut self, step: &ReceiptStep, now: Micros) {
        match (step.kept, step.action) {
            (ReceiptRetention::ForADay, ReceiptAction::Revoke) => drop(self.by_id.remove(&step.id)),
            (ReceiptRetention::ForADay, ReceiptAction::Issue) => {
                let most = usize::try_from(step.limits.max / REPORT_ID_CAPACITY_DIVISOR)
                    .unwrap_or(usize::MAX)
                    .max(256);
                while let Some(&(id, at)) = self.oldest_first.front()
                    && (self.oldest_first.len() >= most || at + LIFETIME <= now)
                {
                    self.oldest_first.pop_front();
                    if self.by_id.get(&id).is_some_and(|(_, issued)| *issued == at) {
                        self.by_id.remove(&id);
                    }
                }
                let second = Micros::seconds(now.0.div_euclid(Micros::seconds(1).0));
                self.by_id.insert(step.id, (step.digest, second));
                self.oldest_first.push_back((step.id, second));
            }
            _ => {}
        }
    }
}
