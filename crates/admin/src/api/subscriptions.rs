//! Tops up a customer's bucket, or restarts the customer's billing windows from now. Each such request
//! carries an id, and takes effect only once for that id.

use super::customers::{commit, refused, time_text, unknown};
use super::proposal::{APPLIED_TIMEOUT, COMMIT_TIMEOUT, audit_note, await_applied};
use super::{expiring_credit, known_names};
use crate::Admin;
use crate::status::bucket::{find_bucket, policy_id};
use quorate_config::error::excerpt;
use quorate_pool::{CustomerRefusal, Op, Restart, TopUp, TopUpKind};
use quorate_quota::customers::{Customer, CustomerId};
use quorate_quota::limit::Amount;
use quorate_quota::matching::bucket_of;
use quorate_quota::policy::Policy;
use quorate_server::admin::{ApplyError, ResetError, TopUpRequest, WriteOptions};
use quorate_server::state::{ToppedUp, UnitState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The pause before a customer's restart is proposed again, after the pool has refused it as too soon.
const RESTART_RETRY: Duration = Duration::from_millis(250);
/// The warning for a negative top-up without an expiry date, while the bucket also has credit that expires.
const UNDATED_WARNING: &str =
    "this was taken from the credit without a date; to take back credit that expires, give its date";

pub(super) async fn top_up(admin: &Admin, request: TopUpRequest) -> Result<ToppedUp, ResetError> {
    let TopUpRequest { policy: name, values, amount, id, expires, by, reason } = request;
    let (policy_id, _) = (policy_id(admin, &name)?, find_bucket(admin, &name, &values)?);
    let (redaction, pairs) =
        (admin.core().redaction(), Vec::from_iter(values.iter().map(|(key, value)| (&**key, &**value))));
    let policy = admin.core().active().policy(policy_id).map(|known| Arc::clone(&known.policy));
    let found = policy.as_ref().filter(|policy| policy.period().is_some()).and_then(|policy| {
        let (key, value) = pairs.iter().find(|(key, _)| Some(*key) == policy.customer_key())?;
        Some((policy, bucket_of(redaction, policy, &pairs)?, redaction.display(key, value).into_owned()))
    });
    let (policy, bucket, customer) = found.ok_or_else(|| {
        ApplyError::Refused(format!("`{name}` is no fixed-window quota with a `customer_key`; `quorate bucket set` changes what is left of other limits"))
    })?;
    let top_up = Box::new(TopUp {
        policy: policy_id,
        name: bucket,
        customer: customer.clone(),
        amount: amount.unsigned_abs(),
        id: id.clone(),
        note: audit_note(admin, by.clone(), reason.clone()),
    });
    let kind = if amount < 0 { TopUpKind::TakeBack } else { TopUpKind::Add };
    let op = Op::TopUp { top_up, kind, expires };
    let outcome = commit(admin, op, Instant::now() + COMMIT_TIMEOUT).await?;
    let repeated = outcome.map_err(|refusal| in_unit(policy, refusal))?;
    let (bucket, window) = find_bucket(admin, &name, &values)?;
    quorate_logging::info!(policy = name, %bucket, amount, id, repeated, expires = expires.map(time_text), by, reason, "a bucket was topped up through the admin listener");
    let limit =
        admin.core().active().customers.customer_map.limit(policy, bucket).and_then(|limit| limit.amount());
    let limit = if let Some(Amount::Quota(quota)) = limit { quota } else { 0 };
    let end = window.filter(|_| !policy.is_prepaid()).map(|window| time_text(window.end));
    let expiring = expiring_credit::expiring(&admin.raft().pool().read(), bucket);
    let warning = match amount {
        _ if repeated => None,
        1.. => unknown_name_warning(admin, &customer),
        _ => (expires.is_none() && !expiring.is_empty()).then(|| UNDATED_WARNING.into()),
    };
    Ok(ToppedUp {
        policy: name,
        unit: UnitState::of(policy),
        bucket: bucket.to_string(),
        limit,
        end,
        expiring,
        repeated,
        warnings: Vec::from_iter(warning),
    })
}

/// Converts the refusal of a top-up. If the policy has a unit, the message shows the amount in that unit.
fn in_unit(policy: &Policy, refusal: CustomerRefusal) -> ApplyError {
    use CustomerRefusal::{NotAdded, NotDated, NotUndated};
    match (refusal, refused(refusal)) {
        (NotAdded(tokens) | NotDated(tokens) | NotUndated(tokens), ApplyError::Refused(text)) => {
            ApplyError::Refused(text.replacen(&tokens.to_string(), &policy.amount_text(tokens), 1))
        }
        (_, error) => error,
    }
}

/// A warning that this name may be misspelt, if it is not registered and has no usage.
fn unknown_name_warning(admin: &Admin, name: &str) -> Option<String> {
    let is_known = known_names::is_customer(&admin.raft().pool().read(), CustomerId::of(name));
    let fix = "if the name is misspelt, take the top-up back with a negative amount and another id";
    (!is_known).then(|| format!("{} is not registered and has no usage; {fix}", excerpt(name)))
}

/// Restarts a customer's windows, and returns once this region uses the new ones. True means that the id was
/// used before.
pub(super) async fn restart(
    admin: &Admin,
    customer: String,
    id: String,
    options: WriteOptions,
) -> Result<bool, ApplyError> {
    let (WriteOptions { by, reason, dry_run }, deadline) = (options, Instant::now() + COMMIT_TIMEOUT);
    if dry_run {
        return Ok(false);
    }
    let restart = Restart { customer, id, note: audit_note(admin, by.clone(), reason.clone()) };
    let repeated = loop {
        match commit(admin, Op::Restart(Box::new(restart.clone())), deadline).await? {
            Ok(repeated) => break repeated,
            Err(CustomerRefusal::TooSoon) if Instant::now() + APPLIED_TIMEOUT < deadline => {
                tokio::time::sleep(RESTART_RETRY).await
            }
            Err(CustomerRefusal::Unknown) => return Err(unknown(&restart.customer)),
            Err(refusal) => return Err(refused(refusal)),
        }
    };
    quorate_logging::info!(
        id = restart.id,
        repeated,
        by,
        reason,
        "a customer was restarted through the admin listener"
    );
    let anchor = admin
        .core()
        .active()
        .customers
        .customer_map
        .get(CustomerId::of(&restart.customer))
        .and_then(Customer::anchor);
    await_applied(|| admin.core().time().now().zip(anchor).is_none_or(|(now, anchor)| now >= anchor)).await;
    Ok(repeated)
}
