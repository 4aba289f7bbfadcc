//! The ids of reports, which outlast their receipts because jobs are retried hours later.
//!
//! They have a room of their own, in which new ones push the oldest out. `report_ids.lua` is the twin of
//! [`ReportIds`].

use super::{FoundReceipt, ReceiptAction, ReceiptId, ReceiptKept, ReceiptLimits, ReceiptStep};
use quorate_quota::amount::Micros;
use std::collections::{HashMap, VecDeque};

const LIFETIME: Micros = Micros::seconds(86_400);
/// There is one page of ids for so many pages of receipts.
const PAGES_PER_PAGE: u32 = 12;
/// The embedded store needs as much memory for an id as for a receipt, and gives them a part of that room.
const ROOM_DIVISOR: u64 = 4 * super::OWN_KEY_ROOM;

impl ReceiptLimits {
    /// The number of Redis' pages of ids.
    pub(crate) fn pages_of_report_ids(self) -> u32 {
        self.pages.get().div_ceil(PAGES_PER_PAGE)
    }
}

/// Those of the embedded store.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportIds {
    /// Each with its request's digest, and the second of its issue.
    by_id: HashMap<ReceiptId, ([u8; 16], Micros)>,
    oldest_first: VecDeque<(ReceiptId, Micros)>,
}

impl ReportIds {
    /// What a step that reads or issues finds of an earlier report.
    pub(super) fn find(&self, step: &ReceiptStep, now: Micros) -> Option<FoundReceipt> {
        let looks = matches!(step.action, ReceiptAction::Read | ReceiptAction::Issue);
        (looks && step.kept == ReceiptKept::ForADay).then_some(())?;
        let &(digest, at) = self.by_id.get(&step.id).filter(|(_, at)| now < *at + LIFETIME)?;
        let (is_same, age) = (digest == step.digest, now - at);
        Some(FoundReceipt { is_same, is_settled: false, age, windows_at: Micros::ZERO })
    }

    /// Follows a step whose request was allowed.
    pub(super) fn apply(&mut self, step: &ReceiptStep, now: Micros) {
        match (step.kept, step.action) {
            (ReceiptKept::ForADay, ReceiptAction::Revoke) => drop(self.by_id.remove(&step.id)),
            (ReceiptKept::ForADay, ReceiptAction::Issue) => {
                let most = usize::try_from(step.limits.max / ROOM_DIVISOR).unwrap_or(usize::MAX).max(256);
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
