//! Receipts: what the store remembers of a request, so that its retry is not charged again.
//!
//! A [`Take`] may carry one [`ReceiptStep`]. The store applies the step and the charges
//! together, or neither. If the step does not apply, the store only reads the request's buckets, and reports
//! every charge as fitting. `receipts.lua` is the twin of [`Receipts`].

use super::take::{Take, Taken};
use crate::quota::amount::Micros;
use std::collections::{HashMap, VecDeque};

/// The memory of one receipt in Redis, with its key and expiry.
const RECEIPT_BYTES: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct ReceiptId(pub [u8; 16]);

/// How long a store keeps receipts, and how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiptLimits {
    pub lifetime: Micros,
    pub max: u64,
}

impl ReceiptLimits {
    #[must_use]
    pub fn new(lifetime: Micros, memory_mib: u32) -> Self {
        Self { lifetime, max: (u64::from(memory_mib) << 20) / RECEIPT_BYTES }
    }
}

/// What a request does with its receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiptStep {
    pub id: ReceiptId,
    pub action: ReceiptAction,
    /// Identifies the request's content, which tells a retry from another use of the id.
    pub digest: [u8; 16],
    /// A cluster time in the windows that the request charges. The store only keeps it.
    pub windows_at: Micros,
    pub limits: ReceiptLimits,
}

/// The numbers are those of `receipts.lua`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptAction {
    /// Never applies.
    Read = 0,
    /// Applies if there is no such receipt, and writes one if the request is allowed.
    Issue = 1,
    /// Applies once to a receipt.
    Settle = 2,
    /// Removes a receipt, unless a retry has relied on it.
    Revoke = 3,
}

/// What became of a [`ReceiptStep`] whose request was not denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptOutcome {
    Applied,
    /// There is no such receipt, and no room for it. The charges of an [`ReceiptAction::Issue`] are taken.
    NoRoom,
    /// There is no such receipt, so nothing was charged.
    Absent,
    /// The step does not apply to this receipt, so nothing was charged.
    Found(FoundReceipt),
}

impl ReceiptOutcome {
    /// Whether the store left the request's charges out.
    #[must_use]
    pub fn skips_charges(self) -> bool {
        matches!(self, Self::Absent | Self::Found(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundReceipt {
    /// The step has the digest of the request that issued the receipt or, later, settled it.
    pub is_same: bool,
    pub is_settled: bool,
    pub age: Micros,
    /// See [`ReceiptStep::windows_at`].
    pub windows_at: Micros,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Issued,
    Repeated,
    Settled,
}

#[derive(Clone, Copy, Debug)]
struct Receipt {
    stage: Stage,
    digest: [u8; 16],
    issued_at: Micros,
    windows_at: Micros,
}

/// The receipts of the embedded store.
#[derive(Clone, Debug, Default)]
pub struct Receipts {
    by_id: HashMap<ReceiptId, Receipt>,
    /// When each was issued, oldest first.
    issued: VecDeque<(Micros, ReceiptId)>,
}

impl Receipts {
    /// Lets the store `charge` a take that has a receipt, unless that is a repeat. It then only reads.
    ///
    /// # Errors
    /// Those of `charge`.
    pub fn once<E>(
        &mut self,
        take: &Take,
        now: Micros,
        charge: impl FnOnce(&Take) -> Result<Taken, E>,
    ) -> Result<Taken, E> {
        let Some(step) = &take.receipt else { return charge(take) };
        if let Some(refusal) = self.refuse(step, now) {
            return Ok(charge(&take.as_reading())?.with_receipt(Some(refusal)));
        }
        let taken = charge(take)?;
        let outcome = taken.allowed.then(|| self.apply(step, taken.now));
        Ok(taken.with_receipt(outcome))
    }

    /// The outcome if the step does not apply. Otherwise take the charges, and then call [`Self::apply`].
    pub(super) fn refuse(&mut self, step: &ReceiptStep, now: Micros) -> Option<ReceiptOutcome> {
        self.expire(now - step.limits.lifetime);
        let is_full = self.is_full(step);
        let Some(receipt) = self.by_id.get_mut(&step.id) else {
            return match step.action {
                ReceiptAction::Issue => None,
                ReceiptAction::Read if is_full => Some(ReceiptOutcome::NoRoom),
                _ => Some(ReceiptOutcome::Absent),
            };
        };
        match (step.action, receipt.stage) {
            (ReceiptAction::Settle, Stage::Issued | Stage::Repeated)
            | (ReceiptAction::Revoke, Stage::Issued) => return None,
            (ReceiptAction::Issue, Stage::Issued) => receipt.stage = Stage::Repeated,
            _ => {}
        }
        let (is_same, is_settled) = (receipt.digest == step.digest, receipt.stage == Stage::Settled);
        let (age, windows_at) = (now - receipt.issued_at, receipt.windows_at);
        Some(ReceiptOutcome::Found(FoundReceipt { is_same, is_settled, age, windows_at }))
    }

    /// Applies the step of a request that was allowed.
    pub(super) fn apply(&mut self, step: &ReceiptStep, now: Micros) -> ReceiptOutcome {
        let &ReceiptStep { id, digest, windows_at, .. } = step;
        match step.action {
            ReceiptAction::Issue if self.is_full(step) => return ReceiptOutcome::NoRoom,
            ReceiptAction::Issue => {
                self.by_id.insert(id, Receipt { stage: Stage::Issued, digest, issued_at: now, windows_at });
                self.issued.push_back((now, id));
            }
            ReceiptAction::Settle => {
                self.by_id
                    .entry(id)
                    .and_modify(|receipt| (receipt.stage, receipt.digest) = (Stage::Settled, digest));
            }
            ReceiptAction::Revoke => drop(self.by_id.remove(&id)),
            ReceiptAction::Read => {}
        }
        ReceiptOutcome::Applied
    }

    fn is_full(&self, step: &ReceiptStep) -> bool {
        u64::try_from(self.issued.len()).unwrap_or(u64::MAX) >= step.limits.max
    }

    fn expire(&mut self, issued_until: Micros) {
        while let Some((at, id)) = self.issued.front().copied().filter(|(at, _)| *at <= issued_until) {
            self.issued.pop_front();
            if self.by_id.get(&id).is_some_and(|receipt| receipt.issued_at == at) {
                self.by_id.remove(&id);
            }
        }
    }
}
