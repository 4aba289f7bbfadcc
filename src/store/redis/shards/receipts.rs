//! Charges a request once on a Redis Cluster, where its shards cannot change together.
//!
//! The receipt lives on the shard of its id. The request reads it first and writes it last. In between, each
//! shard's charges leave a receipt of their own there. So a retry of a request that broke off, or a twin that
//! runs beside it, takes only what is still missing.
//!
//! A rollback removes its shard's receipt. If a twin has relied on that, the charges stay.

use super::Shards;
use crate::quota::bucket::BucketId;
use crate::store::redis::slots::{SHARDS, shard_of};
use crate::store::redis::split::frees;
use crate::store::{
    IfLate, ReceiptAction, ReceiptId, ReceiptLimits, ReceiptOutcome, ReceiptStep, StoreError, Take, Taken,
};
use tokio::time::Instant;

impl Shards {
    pub(super) async fn take_once(
        &self,
        take: Take,
        step: ReceiptStep,
        until: Instant,
    ) -> Result<Taken, StoreError> {
        let limits = ReceiptLimits { max: step.limits.max.div_ceil(SHARDS as u64), ..step.limits };
        let (step, edition, if_late) = (ReceiptStep { limits, ..step }, take.edition, take.if_late);
        let at_home = |action| {
            let alone =
                Take { receipt: Some(Box::new(ReceiptStep { action, ..step })), edition, ..Take::default() };
            self.take_on(shard_of(&BucketId(step.id.0)), alone, until)
        };
        let found = at_home(ReceiptAction::Read).await?.receipt;
        let refusal = match (step.action, found) {
            (ReceiptAction::Issue, Some(ReceiptOutcome::Absent)) => None,
            (ReceiptAction::Issue, Some(ReceiptOutcome::NoRoom)) => {
                let taken = self.take_parts(Take { receipt: None, ..take }, until).await?;
                return Ok(Taken { receipt: found.filter(|_| taken.allowed), ..taken });
            }
            (ReceiptAction::Settle, Some(ReceiptOutcome::Found(found))) if !found.is_settled => None,
            (_, Some(ReceiptOutcome::Found(_))) => found,
            _ => Some(ReceiptOutcome::Absent),
        };
        if refusal.is_some() {
            return Ok(self.take_parts(take.as_reading(), until).await?.with_receipt(refusal));
        }
        let taken = self.take_parts(Take { receipt: Some(Box::new(step)), ..take }, until).await?;
        if !taken.allowed {
            return Ok(taken);
        }
        match at_home(step.action).await {
            Ok(written) => Ok(taken.with_receipt(written.receipt)),
            Err(_) if if_late == IfLate::Stands => Err(StoreError::Unknown),
            // All is charged, and a retry may rely on that. So the request passes, without a receipt.
            Err(_) => Ok(taken.with_receipt(Some(ReceiptOutcome::NoRoom))),
        }
    }
}

/// Gives one shard's `part` of a request its own receipt, if the `whole` has one.
pub(super) fn marked(part: Take, whole: &Take) -> Take {
    let Some(step) = whole.receipt.as_deref() else { return part };
    let mut hasher = blake3::Hasher::new();
    // Deferred refunds visit the same shard again.
    hasher.update(&step.id.0).update(&[step.action as u8, part.charges.iter().any(frees).into()]);
    if step.action == ReceiptAction::Issue {
        hasher.update(&step.digest);
    }
    for charge in &part.charges {
        hasher.update(&charge.bucket().0);
    }
    for usage in &part.usage {
        hasher.update(b"usage").update(&usage.bucket.0);
    }
    let mut id = ReceiptId([0; 16]);
    hasher.finalize_xof().fill(&mut id.0);
    Take { receipt: Some(Box::new(ReceiptStep { id, action: ReceiptAction::Issue, ..*step })), ..part }
}

/// Makes the `rollback` of a `part` depend on the receipt that it has left.
pub(super) fn revoking(rollback: Take, part: &Take, taken: &Taken) -> Take {
    let step = part.receipt.as_deref().filter(|_| taken.receipt == Some(ReceiptOutcome::Applied));
    Take {
        receipt: step.map(|step| Box::new(ReceiptStep { action: ReceiptAction::Revoke, ..*step })),
        ..rollback
    }
}
