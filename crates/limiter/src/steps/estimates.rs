//! Records an [open estimate](quorate_quota::estimates) in the store, as a special usage count. Also shortens
//! the retry time of denials that only open estimates cause.
//!
//! An *open estimate* is a charge that counts against its limits, but is not billed until it is settled. A
//! *line* is the part of a request that concerns one limit. *Usage* is the count of tokens for billing, which
//! the store keeps beside the bucket and reports to the Raft log. A *receipt* is the store's record of a
//! request id, by which it recognizes a retry or a settlement.

use crate::charge::{ChargeKind, ChargeRule};
use crate::judge::View;
use crate::line::Line;
use crate::order::{EstimateStep, Order, OrderStep};
use crate::state::Core;
use crate::state::counter::Counter;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::estimates::{Charged, EstimateLabel, EstimatedCost, OpenEstimate};
use quorate_quota::usage::{PaidQuotaWindow, Payer, REPORT_WITHIN, UsageLabel};
use quorate_quota::verdict::{LimitVerdict, Reason};
use quorate_store::{ReceiptCustomer, ReceiptId, UsageCharge, UsageRefund};
use std::sync::Arc;

/// How long the store keeps the count of an estimate that has been settled. Once the count is gone, its
/// absence tells the Raft log that the estimate is settled.
const SETTLED_COUNT_TTL: Micros = Micros::seconds(15);
/// The retry time of a request that would fit without the open estimates.
const RETRY_AFTER: Micros = Micros::seconds(5);

/// The id of a usage count for the estimate with this receipt, whose request came at the time `at`. The time
/// is part of the id, since a caller may reuse a request id once its receipt has expired. In a Redis Cluster
/// the count is on the shard of the receipt's customer.
pub fn count_id((id, home): (ReceiptId, ReceiptCustomer), at: Micros, purpose: &[u8]) -> BucketId {
    let (mut count, mut hasher) = (BucketId::default(), blake3::Hasher::new());
    hasher.update(b"estimate").update(&id.0).update(&at.0.to_le_bytes()).update(purpose);
    hasher.finalize_xof().fill(&mut count.0);
    home.customer().map_or(count, |customer| customer.mark(count))
}

/// The usage count that stands for the `step`'s estimate, and the amount to add to it: 1 to open the
/// estimate, or -1 to close it. The estimate covers these `lines`.
pub fn counter<'c, 'a: 'c>(
    step: &OrderStep,
    lines: impl Iterator<Item = &'c Line<'a>>,
) -> Option<(Counter, i64)> {
    let at = step.windows_at;
    let (label, ttl, cost) = match step.estimate.as_ref()? {
        EstimateStep::Close(_) => (EstimateLabel::Closed, SETTLED_COUNT_TTL, -1),
        EstimateStep::Open(request_id) => {
            let (until, request_id) = (at + step.limits.lifetime, request_id.clone());
            (
                EstimateLabel::Opened(OpenEstimate { at, until, request_id, costs: costs(lines) }),
                REPORT_WITHIN,
                1,
            )
        }
    };
    let (bucket, window) = (count_id((step.id, step.home), at, &[]), Window { start: at, end: Micros::MAX });
    Some((Counter { bucket, window, ttl, label: label.encode().into() }, cost))
}

/// Like `counter`, as a usage charge for the store.
pub fn charge<'c, 'a: 'c>(
    step: &OrderStep,
    lines: impl Iterator<Item = &'c Line<'a>>,
) -> Option<UsageCharge> {
    let (Counter { bucket, ttl, label, .. }, cost) = counter(step, lines)?;
    Some(UsageCharge { bucket, cost, is_unconditional: false, refund: UsageRefund::Whole, ttl, label })
}

/// What these `lines` charge to fixed windows. A credit's line follows those of its quotas.
fn costs<'c, 'a: 'c>(lines: impl Iterator<Item = &'c Line<'a>>) -> Vec<EstimatedCost> {
    let (mut costs, mut quotas) = (Vec::new(), Vec::new());
    for line in lines {
        let Some(charged) = charged(line) else { continue };
        match &line.portion {
            None => costs.push(EstimatedCost { limits: vec![charged], credit: None }),
            Some(portion) if portion.is_credit => {
                costs.push(EstimatedCost { limits: std::mem::take(&mut quotas), credit: Some(charged) });
            }
            Some(_) => quotas.push(charged),
        }
    }
    costs.extend(quotas.into_iter().map(|quota| EstimatedCost { limits: vec![quota], credit: None }));
    costs
}

fn charged(line: &Line<'_>) -> Option<Charged> {
    let (window, tokens) = (line.counted_window()?, line.scale().count(line.cost()));
    let payer = Payer { policy: Arc::clone(&line.policy.policy.name), bucket: line.bucket() };
    let size = if line.is_meter() { 0 } else { line.scale().count(line.size()) };
    let lacks_row = line.counter.as_ref().filter(|_| tokens == 0 && line.whole_cost() == Tokens::ZERO);
    let values = lacks_row.and_then(|counter| UsageLabel::decode(&counter.label)).map(|label| label.values);
    let to = PaidQuotaWindow { payer, window, size };
    Some(Charged { to, name: line.name, tokens, values: values.unwrap_or_default() })
}

/// Shortens the retry time of each quota that would have room without the open estimates.
///
/// The Raft log hears of open estimates about a second late, so other daemons may have some that this one
/// does not know. Therefore, if the request `is_estimate` itself and other daemons serve too, only the
/// settled usage in the log counts against it.
#[cold]
pub fn shorten_retries(
    core: &Core,
    (order, views): (&Order<'_>, &[View]),
    limits: &mut [LimitVerdict],
    is_estimate: bool,
) {
    // What a line has left now, and what it would have left without the open estimates.
    let left = |limits: &[LimitVerdict], at: usize| {
        let (line, limit) = (&order.lines[at], &limits[at]);
        let logged = core.pool().usage_elsewhere(line.bucket()).unwrap_or_default();
        let corrected = views.get(at).and_then(View::reach).map(|reach| reach.details().corrected);
        let size = line.scale().count(line.size() + corrected.unwrap_or_default());
        let left = limit.used.map_or(limit.remaining.cast_signed(), |used| size - used);
        let has_peers = core.replicas().are_expected() || !line.policy.is_sole;
        let unsettled = (is_estimate && has_peers && limit.used.is_some()).then(|| size - logged.settled);
        let freed = left.saturating_add(logged.held).saturating_add(core.estimates().of(line.name));
        [left, freed.max(unsettled.unwrap_or(left)).min(size)].map(|tokens| tokens.max(0))
    };
    let plans = order.with_credit();
    for (at, line) in order.lines.iter().enumerate() {
        let is_long = limits[at].retry_after.is_none_or(|retry| retry > RETRY_AFTER);
        let is_denied = !limits[at].allowed && limits[at].reason == Reason::OverLimit;
        if !is_denied
            || !is_long
            || !matches!(line.kind, ChargeKind::Quota(_))
            || line.rule == ChargeRule::Reported
        {
            continue;
        }
        let [now, later] = match plans.iter().find(|payers| payers.all().contains(&at)) {
            None => left(limits, at),
            Some(payers) => {
                let quotas = payers.quotas().map(|at| left(limits, at));
                let plan = quotas.reduce(|a, b| [a[0].min(b[0]), a[1].min(b[1])]).unwrap_or_default();
                let credit = left(limits, payers.credit);
                [plan[0] + credit[0], plan[1] + credit[1]]
            }
        };
        if later > now && line.scale().count(line.whole_cost()).max(1) <= later {
            limits[at].retry_after = Some(RETRY_AFTER);
        }
    }
}
