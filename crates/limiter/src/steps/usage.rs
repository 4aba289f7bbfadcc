//! Builds the usage charges of a request. A usage count's *label* says what it counts: the policy, the window
//! and the descriptor values. A *meter* is a policy that only counts usage.
//!
//! *Usage* is the count of tokens for billing, which the store keeps beside the bucket and reports to the
//! Raft log. A *line* is the part of a request that concerns one limit. The *store* is the region's Redis, or
//! its in-memory substitute. An *advance* is what credit has paid in a quota's place.

use crate::charge::{ChargeKind, LineCharge};
use crate::line::Line;
use crate::state::Core;
use crate::state::counter::Counter;
use bytes::Bytes;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::{BucketId, WindowStart};
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::{MatchedCharge, Request, bucket_id};
use quorate_quota::usage::{UsageLabel, UsagePeriod, Values};
use quorate_store::{ReceiptAction, ReceiptStep, Store, UsageCharge, UsageRefund};
use std::sync::Arc;

/// The descriptor value in the catch-all usage row.
const OTHER: &str = "(other)";

/// Gives a label to each usage count that the request may create in the store. A zero-cost request creates
/// none, unless it `has_receipt` and so may be settled later.
pub fn label(core: &Core, request: &Request<'_>, charges: &mut [LineCharge<'_>], has_receipt: bool) {
    let (redaction, counted) =
        (core.redaction(), charges.iter_mut().filter(|charge| charge.counter.is_some()));
    for charge in counted.filter(|charge| charge.cost() != Tokens::ZERO || has_receipt) {
        let encode = || {
            let entries = charge.entries(request, redaction).map(|entry| match entry.shared {
                true => (entry.key, entry.value),
                false => (entry.key, redaction.display(entry.key, &entry.value).into_owned().into()),
            });
            label_of(charge, Values::of(entries)).unwrap_or_default()
        };
        // A bucket's id is a digest of these values, so all its requests have the same label.
        let label = match &charge.resolved {
            Some(resolved) => resolved.label(encode),
            None => encode(),
        };
        if let Some(counter) = &mut charge.counter {
            counter.label = label;
        }
    }
}

/// Gives a charge a label without descriptor values, so that a settlement can create a usage count that the
/// store lacks. The region's Raft node [fills in the values](quorate_pool::Pool::missing_values) later.
pub fn label_if_unlabelled(charge: &mut LineCharge<'_>) {
    if charge.cost().is_positive() && charge.counter.as_ref().is_some_and(|counter| counter.label.is_empty())
    {
        let label = label_of(charge, Values::default()).unwrap_or_default();
        charge.counter.iter_mut().for_each(|counter| counter.label = label.clone());
    }
}

fn label_of(charge: &LineCharge<'_>, values: Values) -> Option<Bytes> {
    let (policy, counter) = (&charge.policy.policy, charge.counter.as_deref()?);
    let period =
        UsagePeriod { policy: Arc::clone(&policy.name), window: counter.window, keep: policy.keeps_usage? };
    Some(UsageLabel { period, bucket: counter.bucket, values }.encode().into())
}

/// A meter's charge, redirected to the catch-all usage row because there is no room for a new row. That row
/// has [`OTHER`] for each value, apart from the name of a customer who `is_registered`.
pub fn as_catch_all<'a>(meter: &LineCharge<'a>, is_registered: bool) -> Option<LineCharge<'a>> {
    let (policy, counter) = (&meter.policy.policy, meter.counter.as_deref()?);
    let (label, kept) =
        (UsageLabel::decode(&counter.label)?, policy.customer_key().filter(|_| is_registered));
    let entries =
        || label.values.entries().map(|(key, value)| (key, if Some(key) == kept { value } else { OTHER }));
    let customer = if is_registered { CustomerId::in_bucket(meter.name) } else { CustomerId::of(OTHER) };
    let name = customer.mark(bucket_id(&policy.bucket_name(), entries()));
    let bucket = policy.window_bucket(name, counter.window.start)?;
    let label =
        UsageLabel { period: label.period.clone(), bucket, values: Values::of(entries()) }.encode().into();
    Some(LineCharge {
        matched: MatchedCharge { bucket, ..meter.matched },
        name,
        counter: Some(Box::new(Counter { bucket, label, ..*counter })),
        resolved: None,
        ..meter.clone()
    })
}

/// The usage charge for this line. Its cost is zero if the store has counted the line already.
pub fn charge(line: &Line<'_>, step: Option<&ReceiptStep>) -> Option<UsageCharge> {
    let Counter { bucket, ttl, ref label, .. } = *line.counter.as_deref()?;
    // Count the exact cost as usage, even where the bucket is charged a capped amount.
    let tokens = line.cost() + line.excess_refund;
    let cost = if line.cost_to_take() == Tokens::ZERO { 0 } else { line.scale().count(tokens) };
    let is_settlement = step.is_some_and(|step| step.action == ReceiptAction::Settle);
    let (is_unconditional, refund) = (line.charges_always(), refund_rule(line, is_settlement));
    Some(UsageCharge { bucket, cost, is_unconditional, refund, ttl, label: label.clone() })
}

/// The usage charge that counts these `tokens` as advanced by the credit in this line.
pub fn advance(line: &Line<'_>, tokens: Tokens) -> Option<UsageCharge> {
    let Counter { bucket, ttl, ref label, .. } =
        *line.advance.as_deref().filter(|_| tokens != Tokens::ZERO)?;
    let (cost, is_unconditional) = (line.scale().count(tokens), line.charges_always());
    Some(UsageCharge {
        bucket,
        cost,
        is_unconditional,
        refund: UsageRefund::Whole,
        ttl,
        label: label.clone(),
    })
}

/// Sets `lost_usage` on each refund whose window began before the store lost its data. The refund can then
/// also take back usage from before the loss. Its bucket has room for the lost reserve, and the answer
/// reports that much as refunded. The store's own count may already be negative, after settlements of lost
/// receipts. Returns whether any line is such a refund.
pub fn find_lost_usage(core: &Core, store: &impl Store, lines: &mut [Line<'_>]) -> bool {
    let mut has_any = false;
    for line in lines {
        let Some(bucket) = refunded_after_loss(core, store, line) else { continue };
        let elsewhere = core.pool().used_elsewhere(bucket).unwrap_or(0);
        let is_whole = bucket_matches_usage(line) || !line.is_limited();
        let room = if is_whole { i64::MAX } else { line.scale().count(line.share().cap()) };
        // A quota may have repaid this advance of credit, which has removed it from the credit's usage
        // already.
        let repaid = if line.advance.is_some() { line.scale().count(line.size()) } else { 0 };
        line.lost_usage = room.min(elsewhere.saturating_add(repaid)).max(0);
        has_any = true;
    }
    has_any
}

/// If the line is a refund, and the store has lost its data during the window of the line's usage count: that
/// count's id.
pub fn refunded_after_loss(core: &Core, store: &impl Store, line: &Line<'_>) -> Option<BucketId> {
    let counter = line.counter.as_deref().filter(|_| line.cost() < Tokens::ZERO)?;
    let has_lost = |at: Micros| match line.kind {
        ChargeKind::Quota(current) => {
            !matches!(current.for_store.start, WindowStart::At(start) if at < start)
        }
        _ => core.time().now().is_none_or(|now| clock::now() - at <= now - counter.window.start),
    };
    store.emptied_at().is_some_and(has_lost).then_some(counter.bucket)
}

/// The usage charge that refunds usage from before a data loss. It keeps the store's count plus the usage in
/// the log (`elsewhere`) at 0 or above.
pub fn refund_of_lost_usage(line: &Line<'_>, elsewhere: i64) -> Option<UsageCharge> {
    let Counter { bucket, ttl, .. } = *line.counter.as_deref()?;
    // The label needs no descriptor values, since the pool's usage row has them already.
    let label = label_of(line, Values::of(std::iter::empty::<(&str, &str)>()))?;
    let (cost, refund) = (line.scale().count(line.cost()), UsageRefund::DownTo(elsewhere.saturating_neg()));
    Some(UsageCharge { bucket, cost, is_unconditional: true, refund, ttl, label })
}

/// How far the store may apply a refund to the usage. A refund counts in the bucket and in the usage, or in
/// neither. It never takes the usage below zero, although a correction or a loss of data may have made room
/// in the bucket.
fn refund_rule(line: &Line<'_>, is_settlement: bool) -> UsageRefund {
    // In `split` mode a settlement lowers the usage even if the bucket has no room. A reset may have filled
    // the bucket, and the estimate must still come off the invoice.
    let follows_bucket = bucket_matches_usage(line) && (line.policy.pooled || !is_settlement);
    match follows_bucket {
        _ if line.cost() >= Tokens::ZERO || planted(Bug::DroppedRefundCounted) => UsageRefund::Whole,
        // An advance or an estimate is refunded in full, since its charge may be in lost data.
        _ if line
            .counter
            .as_ref()
            .is_some_and(|counter| counter.is_advance() || counter.counts_open_estimate()) =>
        {
            UsageRefund::Whole
        }
        true => UsageRefund::AsBucket(-line.lost_usage),
        false => UsageRefund::DownTo(-line.lost_usage),
    }
}

/// Whether the bucket and the usage count the same tokens. They differ in three cases. A meter has no bucket.
/// A shadow policy's usage includes what did not fit. A policy in micro-tokens was being charged before it
/// began to keep usage.
pub fn bucket_matches_usage(line: &Line<'_>) -> bool {
    !line.policy.policy.shadow && line.scale() == Scale::Whole && !line.is_meter()
}
