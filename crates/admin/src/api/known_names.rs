//! Finds out whether the cluster knows a customer's name, so that an answer can warn of a misspelt one.

use quorate_pool::{ErasedNames, Pool};
use quorate_quota::customers::CustomerId;
use quorate_server::state::CustomerActivity;

/// Whether the name with this `id` is registered as a customer, was registered until lately, or has usage.
pub(super) fn is_customer(pool: &Pool, id: CustomerId) -> bool {
    pool.customers().get(id).is_some() || pool.usage().rows(Some(id), None).next().is_some()
}

/// Whether the name appears among the pool's customers, their history, the bucket resets or the paused
/// buckets. Usage rows of policies without a `customer_key` are not searched.
pub(super) fn has_trace(pool: &Pool, id: CustomerId, names: &ErasedNames) -> bool {
    is_customer(pool, id)
        || pool.customers().knows(id)
        || !pool.customer_history(id).is_empty()
        || pool.trail().resets().any(|(_, reset)| names.matches_values_text(reset.bucket, &reset.values))
        || pool.pauses().iter().any(|(bucket, pause)| names.matches_values_text(bucket, &pause.values))
}

/// Whether the customer's `activity` shows any request: a denial, or a balance below its limit. The usage
/// rows may not show that spending yet.
pub(super) fn has_called(activity: &CustomerActivity) -> bool {
    !activity.denials.is_empty()
        || activity.balances.iter().any(|of| of.remaining.is_some_and(|remaining| remaining < of.limit))
}
