//! Lists the *gaps* in usage: the times for which a region may have lost counts. Also closes those that only
//! an operator can close.

use crate::Admin;
use crate::api::customers::time_text;
use crate::api::proposal::{COMMIT_TIMEOUT, apply_error, audit_note, await_applied};
use quorate_config::error::excerpt;
use quorate_pool::{GapPolicies, Op, ResetNote, Usage, UsageGaps};
use quorate_quota::amount::Micros;
use quorate_server::admin::{ApplyError, EndGapsRequest, TimeRange};
use quorate_server::state::{GapsEnded, UsageGap};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// How far back gaps in usage are listed if the query has no `from`.
const GAPS_LISTED_FOR: Micros = Micros::seconds(90 * 86_400);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedGap {
    region: String,
    policies: Vec<String>,
    is_open: bool,
    start: Micros,
    end: Micros,
}

/// The gaps in this `span` of time, sorted by their start. Overlapping gaps of the same region and policies
/// are merged. `names` has the name of every policy with usage.
pub(super) fn list(
    (usage, gaps): (&Usage, &UsageGaps),
    names: &BTreeSet<String>,
    span: TimeRange,
    now: Micros,
) -> Vec<UsageGap> {
    let named = |policies: &GapPolicies| match policies {
        GapPolicies::Only(only) => only.iter().map(ToString::to_string).collect(),
        all_but => names.iter().filter(|name| all_but.contains(name)).cloned().collect(),
    };
    let mut all = Vec::from_iter(gaps.all().map(|gap| ListedGap {
        region: gap.region.to_string(),
        policies: named(&gap.policies),
        is_open: gap.is_open(),
        start: gap.start,
        end: gap.end().unwrap_or(now.max(gap.start)),
    }));
    all.extend(usage.gaps().into_iter().map(|loss| ListedGap {
        region: loss.region.to_string(),
        policies: named(&GapPolicies::AllBut(BTreeSet::new())),
        is_open: false,
        start: loss.span.start,
        end: loss.span.end,
    }));
    all.sort_unstable();
    all.dedup_by(|later, gap| {
        let is_same =
            (&later.region, &later.policies, later.is_open) == (&gap.region, &gap.policies, gap.is_open);
        let overlaps = is_same && later.start <= gap.end;
        gap.end = if overlaps { gap.end.max(later.end) } else { gap.end };
        overlaps
    });
    let from = span.from.unwrap_or(now - GAPS_LISTED_FOR);
    all.retain(|gap| (gap.is_open || from <= gap.end) && span.to.is_none_or(|to| gap.start < to));
    all.sort_by_key(|gap| gap.start);
    let state = |ListedGap { region, policies, is_open, start, end }| UsageGap {
        region,
        from: start.is_positive().then(|| time_text(start)),
        to: time_text(end),
        open: is_open,
        policies,
    };
    all.into_iter().map(state).collect()
}

pub async fn end_gaps(admin: &Admin, request: EndGapsRequest) -> Result<GapsEnded, ApplyError> {
    let EndGapsRequest { region, by, reason } = request;
    let count_open = || {
        let pool = admin.raft().pool();
        let pool = pool.read();
        pool.usage_gaps().all().filter(|gap| gap.is_open() && *gap.region == *region).count()
    };
    let ended = count_open();
    if ended == 0 {
        let is_known = admin.raft().pool().read().region(&region).is_some();
        let unknown = || ApplyError::NotFound(format!("there is no region {}", excerpt(&region)));
        return is_known.then(GapsEnded::default).ok_or_else(unknown);
    }
    let order =
        ResetNote::of_order(format!("the open gaps of {region} were ended"), audit_note(admin, by, reason));
    let ops = vec![Op::EndGaps(region.as_str().into()), Op::NoteOrder(Box::new(order))];
    admin.raft().propose(ops, Instant::now() + COMMIT_TIMEOUT).await.map_err(apply_error)?;
    await_applied(|| count_open() == 0).await;
    Ok(GapsEnded { ended })
}
