//! Describes prepaid credit that has an expiry date, for the admin API. A bucket's credit has one *part* for
//! each such date.

use super::customers::time_text;
use quorate_pool::{ExpiringCredit, ExpiringCreditPart, Pool};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_server::state::{CustomerHistoryEntry, Expiring};

/// The unspent parts of a bucket's expiring credit, the first to expire first.
pub(super) fn expiring(pool: &Pool, bucket: BucketId) -> Vec<Expiring> {
    let credit = pool.dated_credit(bucket).unwrap_or_default();
    let unspent = credit.valid().filter(|part| part.unspent > 0);
    unspent
        .map(|part| Expiring { amount: part.unspent.unsigned_abs(), expires: time_text(part.expires) })
        .collect()
}

/// The tokens of a bucket's credit that have expired unspent.
pub(super) fn expired(pool: &Pool, bucket: BucketId) -> i64 {
    pool.dated_credit(bucket).as_ref().map_or(0, ExpiringCredit::expired)
}

/// Caps the sum of the `expiring` parts at the tokens `remaining` in the regions' stores. The parts come from
/// reported usage, which lags behind the stores.
pub(super) fn capped_at(mut expiring: Vec<Expiring>, mut remaining: u64) -> Vec<Expiring> {
    for part in expiring.iter_mut().rev() {
        part.amount = part.amount.min(remaining);
        remaining -= part.amount;
    }
    expiring.retain(|part| part.amount > 0);
    expiring
}

/// A line of the customer's history for each expiry of its credit, with the time of the expiry.
pub(super) fn history(pool: &Pool, customer: CustomerId) -> Vec<(Micros, CustomerHistoryEntry)> {
    let mut entries = Vec::new();
    for credit in pool.dated_credits(customer) {
        let Some(view) = pool.policies().find(|view| view.id == credit.policy) else { continue };
        entries.extend(credit.past().map(|&ExpiringCreditPart { expires, amount, unspent, .. }| {
            let (policy, amount) = (&view.policy.name, view.policy.amount_text(amount));
            let change = match unspent {
                0 => format!("{amount} of {policy} reached its date, and nothing was left to expire"),
                _ => format!(
                    "{} of {policy} expired, the unspent part of {amount}",
                    view.policy.amount_text(unspent)
                ),
            };
            (expires, CustomerHistoryEntry { at: Some(time_text(expires)), change, ..Default::default() })
        }));
    }
    entries
}
