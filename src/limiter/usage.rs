//! Counts what requests use of the policies that keep usage, and tells callers the sum.

use super::charge::{PendingCharge, Usage};
use super::shared::Core;
use crate::bugs::{Bug, planted};
use crate::quota::amount::{Micros, Scale, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::matching::Request;
use crate::quota::usage::{Label, REPORT_WITHIN, UsagePeriod, Values};
use crate::quota::verdict::LimitVerdict;
use crate::store::{ReceiptAction, Taken, UsageCharge, UsageRefund};
use bytes::Bytes;
use std::sync::Arc;

/// The count that a charge goes to.
#[derive(Clone, Debug)]
pub(super) struct Counter {
    bucket: BucketId,
    window: Window,
    ttl: Micros,
    label: Bytes,
}

impl Counter {
    pub(super) fn label_bytes(&self) -> usize {
        self.label.len()
    }

    /// The count of a window's `bucket`, at cluster time `now`.
    pub(super) fn new(bucket: BucketId, window: Window, now: Micros) -> Box<Self> {
        Box::new(Self {
            bucket,
            window,
            ttl: (window.end - now).or_zero() + REPORT_WITHIN,
            label: Bytes::new(),
        })
    }
}

/// Labels the counts that the request may start. One that only reads starts none, unless it can be settled.
pub(super) fn label(core: &Core, request: &Request<'_>, charges: &mut [PendingCharge<'_>]) {
    for pending in charges.iter_mut().filter(|c| c.charge.cost != Tokens::ZERO || c.receipt.is_some()) {
        let Some((keep, counter)) = pending.policy.policy.keeps_usage.zip(pending.counter.as_deref()) else {
            continue;
        };
        let redaction = core.redaction();
        let entries = pending.entries(request, redaction).map(|entry| match entry.shared {
            true => (entry.key, entry.value.into()),
            false => (entry.key, redaction.display(entry.key, entry.value)),
        });
        let period =
            UsagePeriod { policy: Arc::clone(&pending.policy.policy.name), window: counter.window, keep };
        let label = Label { period, bucket: counter.bucket, values: Values::of(entries) }.encode().into();
        if let Some(counter) = &mut pending.counter {
            counter.label = label;
        }
    }
}

/// What the store has yet to count for this charge.
pub(super) fn charge(pending: &PendingCharge<'_>) -> Option<UsageCharge> {
    let Counter { bucket, ttl, ref label, .. } = *pending.counter.as_deref()?;
    let cost = if pending.usage == Usage::Charged { 0 } else { pending.scale().count(pending.charge.cost) };
    let (is_unconditional, refund) = (pending.charges_always(), refund_rule(pending));
    Some(UsageCharge { bucket, cost, is_unconditional, refund, ttl, label: label.clone() })
}

/// The refund of usage that lost data has counted. It leaves at least 0 beside what the log has `elsewhere`.
pub(super) fn refund_of_lost(pending: &PendingCharge<'_>, elsewhere: i64) -> Option<UsageCharge> {
    let (policy, counter) = (&pending.policy.policy, pending.counter.as_deref()?);
    let period =
        UsagePeriod { policy: Arc::clone(&policy.name), window: counter.window, keep: policy.keeps_usage? };
    // The pool's row has its values already.
    let label =
        Label { period, bucket: counter.bucket, values: Values::of(std::iter::empty::<(&str, &str)>()) };
    let refund = UsageRefund::DownTo(elsewhere.saturating_neg());
    Some(UsageCharge { refund, label: label.encode().into(), ..charge(pending)? })
}

/// A refund counts in the bucket and in the usage, or in neither.
fn refund_rule(pending: &PendingCharge<'_>) -> UsageRefund {
    // A shadow policy counts what its bucket lacks. One in millionths was charged before it kept usage.
    let is_in_step = !pending.policy.policy.shadow && pending.scale() == Scale::Whole;
    let is_settlement = pending.receipt.as_ref().is_some_and(|step| step.action == ReceiptAction::Settle);
    match (is_in_step, is_settlement) {
        _ if pending.charge.cost >= Tokens::ZERO || planted(Bug::DroppedRefundCounted) => UsageRefund::Whole,
        (true, false) => UsageRefund::AsBucket,
        (false, false) => UsageRefund::DownTo(0),
        (true, true) if pending.is_pooled() => UsageRefund::AsBucket,
        // A reset may have filled a `split` bucket, and the estimate must leave the invoice all the same.
        (_, true) => UsageRefund::Whole,
    }
}

/// Adds what the other regions have reported to the store's totals. `limits` parallels `charges`.
pub(super) fn tell(core: &Core, charges: &[PendingCharge<'_>], taken: &Taken, limits: &mut [LimitVerdict]) {
    let counted =
        charges.iter().zip(limits).filter_map(|(pending, limit)| Some((pending.counter.as_ref()?, limit)));
    for ((counter, limit), here) in counted.zip(&taken.used) {
        limit.used =
            core.pool().used_elsewhere(counter.bucket).map(|elsewhere| here.saturating_add(elsewhere));
    }
}
