//! Charges a request whose buckets lie on several shards (hash slots) of a Redis Cluster. A *part* is the
//! request's charges on one shard.
//!
//! A script is atomic on one shard only, so a request takes its charges shard by shard, in order. If one
//! shard denies, the later shards get a dry run and the earlier ones are rolled back. Until then other
//! requests lack those tokens: the region briefly admits too little, but never too much.
//!
//! - Unconditional charges are not rolled back.
//! - A rollback runs under the session of the original charge, or not at all.
//! - An unanswered call may have taken tokens. They are [refunded](late) once its answer is known.
//! - The request's own refunds and releases run last, when no shard can deny any more.
//! - Its usage is counted after that.
//! - A request with a [receipt](receipts) leaves one on each shard, so that its retry completes it.

mod receipts;

use super::Shards;
use crate::redis::exchange::{self, SessionConnection};
use crate::redis::late;
use crate::redis::placement::Placement;
use crate::redis::split::{
    ShardCharges, as_dry_run, by_shard, is_refund_or_release, make_read_only, scatter, split_by_shard, undo,
};
use crate::redis::state::LiveConnection;
use crate::redis::wire::TakeBatch;
use crate::usage::usage_for_separate_call;
use crate::{Charge, ChargeOutcome, LateAnswerRule, StoreError, Take, Taken, UsageCharge};
use futures::future::join_all;
use receipts::PartReceipts;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// The charges that a request has taken on one shard, with everything needed to roll them back.
struct ShardTake {
    live: Arc<LiveConnection>,
    part: ShardCharges,
    take: Take,
    taken: Taken,
}

/// Runs one request across shards. Its steps fail if the rule that assigns buckets to shards has changed
/// since it began.
#[derive(Clone)]
pub(super) struct CrossShardTake {
    shards: Shards,
    placement: Placement,
}

impl CrossShardTake {
    pub(super) fn new(shards: Shards, placement: Placement) -> Self {
        Self { shards, placement }
    }

    pub(super) async fn take(self, mut take: Take, until: Instant) -> Result<Taken, StoreError> {
        if !late::is_refundable(&take) {
            take.if_late = LateAnswerRule::Stands;
        }
        match take.receipt.as_deref().copied() {
            Some(step) => self.take_once(take, step, until).await,
            None => self.take_parts(take, until, &mut PartReceipts::default()).await,
        }
    }

    async fn take_parts(
        &self,
        mut take: Take,
        until: Instant,
        part_receipts: &mut PartReceipts,
    ) -> Result<Taken, StoreError> {
        let (mut applied, began) = (Vec::new(), Instant::now());
        let taken = async {
            let mut taken = self.take_charges(&take, until, &mut applied, part_receipts).await?;
            if !take.usage.is_empty() {
                take.usage = usage_for_separate_call(&take, &taken).collect();
                taken.used =
                    self.count_usage(&take, taken.allowed, until, &mut applied, part_receipts).await?.into();
            }
            Ok(taken)
        };
        let taken = taken.await;
        applied.iter().for_each(|done| part_receipts.note(&done.taken));
        if taken.is_err() {
            applied.into_iter().for_each(|done| self.refund(done, began));
        }
        taken
    }

    /// Refunds in the background what a failed request has taken on one shard, as if that answer had come
    /// late.
    fn refund(&self, ShardTake { live, part, mut take, taken }: ShardTake, began: Instant) {
        let Ok((lane, clock)) = self.shards.lane(part.shard) else { return };
        clock.convert_times(&mut take);
        let lane = SessionConnection::new(&lane.shard, &lane.cell, &live);
        tokio::spawn(async move { late::refund_all(&lane, &[(&take, &taken)], began).await });
    }

    /// Counts the billable usage of a decided request. Returns the totals, and adds each shard's call to
    /// `applied`, for a refund.
    async fn count_usage(
        &self,
        take: &Take,
        is_allowed: bool,
        until: Instant,
        applied: &mut Vec<ShardTake>,
        part_receipts: &mut PartReceipts,
    ) -> Result<Vec<i64>, StoreError> {
        let counts = |usage: &UsageCharge| {
            if is_allowed || usage.is_unconditional { usage.clone() } else { usage.as_reading() }
        };
        let parts = by_shard(self.placement, take.usage.iter().map(counts).collect(), |usage| &usage.bucket);
        let counted = parts.into_iter().map(|(shard, (indexes, usage))| {
            let sent =
                Take { usage: usage.into(), edition: take.edition, if_late: take.if_late, ..Take::default() };
            let sent = if is_allowed { part_receipts.add_receipt(shard, sent) } else { sent };
            self.take_part(ShardCharges { shard, indexes }, sent, until)
        });
        let (counted, mut merged) = (join_all(counted).await, vec![0; take.usage.len()]);
        let is_whole = counted.iter().all(Result::is_ok);
        for done in counted.into_iter().flatten() {
            scatter(&mut merged, &done.part.indexes, &done.taken.used);
            applied.push(done);
        }
        if is_whole { Ok(merged) } else { Err(StoreError::Unknown) }
    }

    async fn take_part(
        &self,
        part: ShardCharges,
        take: Take,
        until: Instant,
    ) -> Result<ShardTake, StoreError> {
        // Read before the take, so that a rollback cannot run under a later session.
        let live = self.shards.lanes.get(part.shard).ok_or(StoreError::Unavailable)?.connected(until).await?;
        let taken = self.take_on(part.shard, take.clone(), until).await?;
        Ok(ShardTake { live, part, take, taken })
    }

    /// Takes the charges shard by shard. Leaves in `done` the parts that it has taken and not rolled back.
    async fn take_charges(
        &self,
        take: &Take,
        until: Instant,
        done: &mut Vec<ShardTake>,
        part_receipts: &mut PartReceipts,
    ) -> Result<Taken, StoreError> {
        let parts = split_by_shard(self.placement, take, |_| true);
        let outcomes = take.outcomes(std::iter::empty(), &[]);
        let mut merged = Taken {
            allowed: true,
            now: self.shards.now(),
            outcomes,
            receipt: None,
            used: Default::default(),
        };
        let may_deny = take.receipt.is_none() || take.charges.iter().any(Charge::is_enforced);
        let defers_refunds = parts.len() > 1 && may_deny && take.charges.iter().any(is_refund_or_release);
        for (at, part) in parts.iter().enumerate() {
            let mut sent = part.select(take);
            if defers_refunds {
                sent.charges
                    .iter_mut()
                    .filter(|charge| is_refund_or_release(charge))
                    .for_each(make_read_only);
            }
            match self.take_part(part.clone(), part_receipts.add_receipt(part.shard, sent), until).await {
                Ok(passed) if passed.taken.allowed => {
                    part.merge_into(&passed.taken, &mut merged);
                    done.extend((!passed.taken.is_skipped()).then_some(passed));
                }
                Ok(ShardTake { taken, .. }) => {
                    merged.allowed = false;
                    part.merge_into(&taken, &mut merged);
                    let rest = parts.get(at + 1..).unwrap_or_default();
                    self.dry_run(take, rest, until, &mut merged).await;
                    self.roll_back(std::mem::take(done), &mut merged).await;
                    return Ok(merged);
                }
                Err(error) => {
                    let has_lasting =
                        |done: &ShardTake| done.take.charges.iter().any(Charge::is_unconditional);
                    let is_partial = done.iter().any(has_lasting);
                    if is_partial && take.if_late == LateAnswerRule::RefundAll {
                        return Err(StoreError::Unknown);
                    }
                    // Keep the parts that have unconditional charges and a receipt. Without the receipt, a
                    // retry would repeat those charges.
                    done.retain(|done| done.take.receipt.is_none() || !has_lasting(done));
                    self.roll_back(std::mem::take(done), &mut merged).await;
                    return Err(if is_partial { StoreError::Unknown } else { error });
                }
            }
        }
        if defers_refunds {
            self.apply_refunds(take, until, &mut merged, part_receipts).await;
        }
        Ok(merged)
    }

    /// Fills in the outcomes on the shards that a denied request did not reach.
    async fn dry_run(&self, take: &Take, parts: &[ShardCharges], until: Instant, merged: &mut Taken) {
        let runs = parts.iter().map(|part| self.take_on(part.shard, as_dry_run(part.select(take)), until));
        for (part, answer) in parts.iter().zip(join_all(runs).await) {
            if let Ok(answer) = answer {
                part.merge_into(&answer, merged);
            }
        }
    }

    /// Reverses the charges that are `done` on earlier shards. Each rollback is a task, so it continues when
    /// the request stops waiting for it.
    async fn roll_back(&self, done: Vec<ShardTake>, merged: &mut Taken) {
        let until = Instant::now() + self.shards.timeout();
        let rollbacks = done.into_iter().map(|ShardTake { live, part, take, taken }| async move {
            let (store, shard, reversal) =
                (self.clone(), part.shard, receipts::revoking(undo(&take, &taken), &take, &taken));
            let rollback = tokio::spawn(async move { store.roll_back_on(shard, live, reversal).await });
            (part, taken, timeout_at(until, rollback).await)
        });
        for (part, taken, rollback) in join_all(rollbacks).await {
            let Ok(Ok(Some(mut rollback))) = rollback else { continue };
            // Report the levels after the rollback, but whether the original charges fitted.
            for (outcome, original) in rollback.outcomes.iter_mut().zip(&taken.outcomes) {
                match outcome {
                    ChargeOutcome::Bucket(outcome) => outcome.fits = original.fits(),
                    ChargeOutcome::Count(outcome) => outcome.fits = original.fits(),
                }
            }
            part.merge_into(&rollback, merged);
        }
    }

    /// Applies the request's refunds and its releases of concurrency slots, after every shard has allowed the
    /// request.
    async fn apply_refunds(
        &self,
        take: &Take,
        until: Instant,
        merged: &mut Taken,
        part_receipts: &mut PartReceipts,
    ) {
        let parts = split_by_shard(self.placement, take, is_refund_or_release);
        part_receipts.begin_refunds();
        let refunds = parts.iter().map(|part| {
            self.take_on(part.shard, part_receipts.add_receipt(part.shard, part.select(take)), until)
        });
        for (part, answer) in parts.iter().zip(join_all(refunds).await) {
            if let Ok(answer) = answer {
                part_receipts.note(&answer);
                part.merge_into(&answer, merged);
            }
        }
    }

    /// Rolls charges back on one shard, unless the data was lost or taken over since the connection `live`
    /// took them. After `None` the tokens may be lost.
    async fn roll_back_on(
        &self,
        shard: usize,
        live: Arc<LiveConnection>,
        mut reversal: Take,
    ) -> Option<Taken> {
        let (lane, clock) = self.shards.lane(shard).ok()?;
        clock.convert_times(&mut reversal);
        let mut batch = if reversal.is_plain() { TakeBatch::default() } else { TakeBatch::counted() };
        if !batch.push(&reversal) {
            return None;
        }
        match exchange::take(&lane.shard, &live, (batch, vec![reversal])).await {
            Ok(answered) => answered.taken.into_iter().next(),
            Err(failure) => {
                quorate_logging::debug!(fault = %failure.error, "cannot refund a denied request's charges on another shard");
                None
            }
        }
    }

    async fn take_on(&self, shard: usize, take: Take, until: Instant) -> Result<Taken, StoreError> {
        // This step's deadline may be earlier than those of the requests queued ahead of it.
        let taken = timeout_at(until, self.shards.take_on((self.placement, shard), take, until)).await;
        taken.unwrap_or(Err(StoreError::Unknown))
    }
}
