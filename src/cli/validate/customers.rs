//! What a policy offers its customers, and the memory that their usage needs.

use crate::pool::USAGE_ROWS_MAX;
use crate::quota::amount::Micros;
use crate::quota::limit::Period;
use crate::quota::policy::Policy;
use std::fmt::Write as _;

/// A member's memory for a million rows of usage with short values, as `benches/regions/customers.rs`
/// measures it.
const MIB_PER_MILLION_ROWS: i64 = 200;

pub(super) fn describe(policy: &Policy) -> String {
    let mut text = String::new();
    if let Some(plans) = &policy.plans {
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
            let _ = writeln!(text, "    {plan}: {limit}");
        }
    }
    if let Some((keep, period)) = policy.keeps_usage.zip(policy.period()) {
        let length = Micros::seconds(period.seconds());
        let windows = if period != Period::Never { (keep + length - Micros(1)).0 / length.0 + 1 } else { 1 };
        let _ = writeln!(
            text,
            "  usage: a million customers need up to {windows} million rows, and {} MiB in each member; a cluster keeps {USAGE_ROWS_MAX} rows, or `caller_limits.usage_rows`",
            windows * MIB_PER_MILLION_ROWS
        );
    }
    text
}
