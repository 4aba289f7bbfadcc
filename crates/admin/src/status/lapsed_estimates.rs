//! Describes *lapsed estimates* for the daemon's log and the event journal. An estimate is a cost that a
//! caller is charged in advance, and it lapses if the caller never settles it. The pool numbers each
//! settlement or lapse as a *booking*.

use crate::overview::journal::LapsedEstimate;
use quorate_config::error::excerpt;
use quorate_pool::{BookedChange, EstimateBooking, Pool};
use quorate_quota::customers::CustomerId;
use std::collections::{BTreeMap, BTreeSet};

/// The estimates of this `region` that have lapsed after the booking with the number `seen`.
pub fn lapsed_after(pool: &Pool, region: &str, seen: u64) -> BTreeMap<u64, LapsedEstimate> {
    let is_own = |of: &EstimateBooking| {
        pool.regions().get(usize::from(of.region.0)).is_some_and(|name| **name == *region)
    };
    let lapsed_estimates = pool.estimate_bookings(seen).filter(|(_, of)| of.is_lapse && is_own(of));
    lapsed_estimates
        .map(|(number, of)| (number, LapsedEstimate { text: describe(pool, of), names: names(pool, of) }))
        .collect()
}

/// The hashes of every value that may be the name of the customer whose estimate this is. If the policy has
/// no `customer_key`, the name is only among the values of the usage row.
fn names(pool: &Pool, EstimateBooking { estimate, changes, .. }: &EstimateBooking) -> BTreeSet<CustomerId> {
    let owners = changes.iter().map(|change| CustomerId::in_bucket(change.name));
    let rows = changes.iter().filter_map(|change| pool.usage().row(change.payer.bucket));
    let values = rows.flat_map(|row| row.values.entries()).map(|(_, value)| CustomerId::of(value));
    let registered = Some(CustomerId::in_bucket(*estimate)).filter(|id| pool.customers().get(*id).is_some());
    owners.chain(values).chain(registered).collect()
}

fn describe(pool: &Pool, EstimateBooking { request_id, changes, .. }: &EstimateBooking) -> String {
    let policy_of =
        |change: &BookedChange| pool.policies().find(|view| view.policy.name == change.payer.policy);
    let values = |change: &BookedChange| {
        let entries = pool.usage().row(change.payer.bucket)?.values.entries();
        Some(Vec::from_iter(entries.map(|(key, value)| format!("{key}={}", excerpt(value)))).join(", "))
    };
    let registered = |change: &BookedChange| {
        policy_of(change)?.policy.plans.as_ref()?;
        Some(excerpt(&pool.customers().get(CustomerId::in_bucket(change.name))?.name))
    };
    let whose = changes.iter().find_map(registered).or_else(|| changes.iter().find_map(values));
    let sums = changes.iter().map(|change| {
        let tokens = change.tokens.abs();
        let amount = policy_of(change).map_or(tokens.to_string(), |view| view.policy.amount_text(tokens));
        format!(
            "{amount} {} `{}`",
            if change.tokens < 0 { "went back to" } else { "more was charged to" },
            change.payer.policy
        )
    });
    let sums = Some(Vec::from_iter(sums).join(", ")).filter(|sums| !sums.is_empty());
    format!(
        "an estimate{}{} was never settled: {}",
        whose.map(|whose| format!(" of {whose}")).unwrap_or_default(),
        if request_id.is_empty() { String::new() } else { format!(" with the id {}", excerpt(request_id)) },
        sums.as_deref().unwrap_or("its caller had confirmed that much"),
    )
}
