//! Makes a request that spans shards of a Redis Cluster idempotent, although no script can change several
//! shards atomically.
//!
//! A *receipt* is the store's record of a request's idempotency id. A *part* is the request's charges on one
//! shard.
//!
//! The receipt lives on the shard of its id or its customer. The request reads it first and writes it last.
//! In between, each shard's charges leave a receipt of their own there. So a retry of a request that broke
//! off, or a concurrent duplicate, takes only what is still missing.
//!
//! A rollback removes its shard's receipt. If a duplicate has relied on that receipt, the charges stay.
//!
//! Only the request's receipt is held to its shard's share of the capacity for receipts. The parts' receipts
//! may exceed that share, since those of a busy tenant all fall on one shard. They are *retired* (made to
//! expire soon) as soon as the request is complete.

use super::CrossShardTake;
use crate::redis::split::is_refund_or_release;
use crate::redis::timeouts::QUEUE_WAIT_MAX;
use crate::{
    Charge, LateAnswerRule, ReceiptAction, ReceiptId, ReceiptLimits, ReceiptOutcome, ReceiptRetention,
    ReceiptStep, StoreError, Take, Taken,
};
use futures::future::join_all;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use tokio::time::Instant;

impl CrossShardTake {
    /// Charges a request with an idempotency id across shards, so that a retry takes only what is missing.
    pub(super) async fn take_once(
        &self,
        take: Take,
        step: ReceiptStep,
        until: Instant,
    ) -> Result<Taken, StoreError> {
        let home = self.placement.shard_of_receipt(&step);
        let limits = self.shards.state.receipt_room.on_shard(self.placement, home, step.limits);
        let mut parts = PartReceipts {
            step: Some(ReceiptStep { limits: ReceiptLimits { max: step.limits.max, ..limits }, ..step }),
            customer: self.placement.customer_of(&step),
            ..PartReceipts::default()
        };
        let (step, edition, if_late) = (ReceiptStep { limits, ..step }, take.edition, take.if_late);
        let at_home = |action| {
            let alone =
                Take { receipt: Some(Box::new(ReceiptStep { action, ..step })), edition, ..Take::default() };
            self.take_on(home, alone, until)
        };
        let found = at_home(ReceiptAction::Read).await?.receipt;
        let refusal = match (step.action, found) {
            (ReceiptAction::Issue, Some(ReceiptOutcome::Absent)) => None,
            (ReceiptAction::Issue, Some(ReceiptOutcome::NoRoom)) => {
                let taken = self
                    .take_parts(Take { receipt: None, ..take }, until, &mut PartReceipts::default())
                    .await?;
                return Ok(Taken { receipt: found.filter(|_| taken.allowed), ..taken });
            }
            (ReceiptAction::Settle, Some(ReceiptOutcome::Found(found))) if !found.is_settled => None,
            (_, Some(ReceiptOutcome::Found(_))) => found,
            _ => Some(ReceiptOutcome::Absent),
        };
        if refusal.is_some() {
            return Ok(self
                .take_parts(take.as_reading(), until, &mut PartReceipts::default())
                .await?
                .with_receipt(refusal));
        }
        let taken = self.take_parts(take, until, &mut parts).await?;
        if !taken.allowed {
            return Ok(taken);
        }
        if parts.lacks_room && step.action == ReceiptAction::Issue {
            self.retire(parts, edition);
            return Ok(taken.with_receipt(Some(ReceiptOutcome::NoRoom)));
        }
        match at_home(step.action).await {
            Ok(written) => {
                self.retire(parts, edition);
                Ok(taken.with_receipt(written.receipt))
            }
            Err(_) if if_late == LateAnswerRule::Stands => Err(StoreError::Unknown),
            // All is charged, and a retry may rely on that. So the request passes, without a receipt.
            Err(_) => Ok(taken.with_receipt(Some(ReceiptOutcome::NoRoom))),
        }
    }

    /// Makes the parts' receipts expire soon, in the background. Otherwise each would use up capacity for a
    /// whole lifetime.
    fn retire(&self, parts: PartReceipts, edition: u64) {
        let (store, until) = (self.clone(), Instant::now() + QUEUE_WAIT_MAX);
        tokio::spawn(async move {
            let retire = |(shard, step)| {
                let receipt = Some(Box::new(ReceiptStep { action: ReceiptAction::Retire, ..step }));
                store.take_on(shard, Take { receipt, edition, ..Take::default() }, until)
            };
            join_all(parts.sent.into_iter().map(retire)).await;
        });
    }
}

/// The receipts that one request leaves on the shards that it charges. The default is for a request without
/// an idempotency id.
#[derive(Default)]
pub(super) struct PartReceipts {
    /// The operation on the whole request's receipt, with the capacity limits that apply to its parts'
    /// receipts.
    step: Option<ReceiptStep>,
    /// The request's customer, if the customer's buckets are on the shard of the request's receipt.
    customer: Option<CustomerId>,
    /// The next parts are the request's refunds, which run after all other charges.
    is_refunding: bool,
    /// The operations on the parts' receipts that were sent, each with its shard.
    sent: Vec<(usize, ReceiptStep)>,
    /// A part was charged without a receipt, so a concurrent duplicate may have repeated it.
    lacks_room: bool,
}

impl PartReceipts {
    /// Gives one shard's `part` its own receipt.
    pub(super) fn add_receipt(&mut self, shard: usize, part: Take) -> Take {
        let Some(whole) = &self.step else { return part };
        let kept =
            if whole.kept == ReceiptRetention::ForADay { ReceiptRetention::AsUsual } else { whole.kept };
        let step = ReceiptStep { id: self.id_of(&part, whole), action: ReceiptAction::Issue, kept, ..*whole };
        self.sent.push((shard, step));
        Take { receipt: Some(Box::new(step)), ..part }
    }

    /// Notes from a `part`'s answer whether its shard had no room for its receipt.
    pub(super) fn note(&mut self, part: &Taken) {
        self.lacks_room |= part.receipt == Some(ReceiptOutcome::NoRoom);
    }

    pub(super) fn begin_refunds(&mut self) {
        self.is_refunding = true;
    }

    /// Derives the id of a part's receipt. The id does not depend on which of the customer's buckets the part
    /// has, because a request that was admitted during an outage is repeated later with only its quotas.
    fn id_of(&self, part: &Take, step: &ReceiptStep) -> ReceiptId {
        let mut hasher = blake3::Hasher::new();
        let is_hashed = |bucket: &BucketId| self.customer != Some(CustomerId::in_bucket(*bucket));
        // Deferred refunds visit the same shard again.
        let is_refund =
            part.charges.iter().any(is_refund_or_release) && (self.customer.is_none() || self.is_refunding);
        hasher.update(&step.id.0).update(&[step.action as u8, is_refund.into()]);
        if step.action == ReceiptAction::Issue {
            hasher.update(&step.digest);
        }
        for bucket in part.charges.iter().map(Charge::bucket).filter(is_hashed) {
            hasher.update(&bucket.0);
        }
        if part.usage.iter().any(|usage| !is_hashed(&usage.bucket)) {
            hasher.update(b"usage of the customer");
        }
        // Leave out unsettled estimates, since each attempt gives its estimate another id.
        for usage in
            part.usage.iter().filter(|usage| is_hashed(&usage.bucket) && !usage.counts_open_estimate())
        {
            hasher.update(b"usage").update(&usage.bucket.0);
        }
        let mut id = ReceiptId([0; 16]);
        hasher.finalize_xof().fill(&mut id.0);
        id
    }
}

/// Makes the `rollback` of a `part` also remove that part's receipt. If a retry has relied on the receipt,
/// the rollback then does nothing.
pub(super) fn revoking(rollback: Take, part: &Take, taken: &Taken) -> Take {
    let step = part.receipt.as_deref().filter(|_| taken.receipt == Some(ReceiptOutcome::Applied));
    Take {
        receipt: step.map(|step| Box::new(ReceiptStep { action: ReceiptAction::Revoke, ..*step })),
        ..rollback
    }
}
