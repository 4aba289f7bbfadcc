//! Describes, for `quorate validate`, a policy's plans and the memory that its usage rows need. A usage row
//! counts what one bucket has used in one window.

use quorate_pool::USAGE_ROWS_MAX;
use quorate_quota::amount::Micros;
use quorate_quota::limit::Period;
use quorate_quota::policy::Policy;
use std::fmt::Write as _;

/// The memory that a region's main daemon needs for a million usage rows with short values, as
/// `benches/regions/customers.rs` measures it.
const MIB_PER_MILLION_ROWS: i64 = 200;

pub(super) fn describe(policy: &Policy) -> String {
    let mut text = String::new();
    if let Some(plans) = policy.plans.as_ref().filter(|_| policy.meter.is_none()) {
        let key = &plans.customer_key;
        let _ = writeln!(
            text,
            "  `{key}` names a customer, whose own limit or plan takes the place of this one; reserves grow with it"
        );
        for (plan, limit) in plans
            .amounts
            .iter()
            .filter_map(|(plan, amount)| Some((plan, policy.limit.resized(*amount, policy.mode)?)))
        {
            let _ = writeln!(text, "    {plan}: {}", policy.text_of(&limit));
        }
    }
    if let Some((keep, period)) = policy.keeps_usage.zip(policy.period()) {
        let windows = windows_kept(keep, period);
        let _ = writeln!(
            text,
            "  usage: a million customers need up to {windows} million rows, and {} MiB in each member; a cluster keeps {USAGE_ROWS_MAX} rows, or `caller_limits.usage_rows`",
            windows * MIB_PER_MILLION_ROWS
        );
    }
    text
}

/// Says how many buckets fit into the usage table, for a policy that only meters usage in windows of `per`.
pub(super) fn meter_rows_text(policy: &Policy, per: Period) -> String {
    let (windows, room) = (windows_kept(policy.keeps_usage.unwrap_or_default(), per), USAGE_ROWS_MAX);
    let buckets = i64::try_from(room).unwrap_or(i64::MAX) / windows;
    format!(
        "up to {windows} for each bucket, so {buckets} buckets fit into the {room} of `caller_limits.usage_rows`, if limits keep none"
    )
}

/// The most usage rows that one bucket has at a time, if rows are kept for `keep`.
fn windows_kept(keep: Micros, period: Period) -> i64 {
    let length = Micros::seconds(period.seconds());
    if period == Period::Never { 1 } else { (keep + length - Micros(1)).0 / length.0 + 1 }
}
