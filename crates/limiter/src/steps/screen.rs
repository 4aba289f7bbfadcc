//! Refuses new buckets that the caller may not create. Each new bucket costs the caller one *voucher*, and
//! vouchers are rate-limited: see [`crate::new_buckets`].
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute.

use super::usage;
use crate::charge::{ChargeKind, LineCharge};
use crate::line::Line;
use crate::order::Order;
use crate::policy::active::ActivePolicies;
use crate::state::Core;
use crate::state::new_buckets::{Caller, CreationRefusal};
use crate::state::room::RoomUser;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, Tenant};
use quorate_store::{Store, StoreError};

/// The longest that a store keeps a token bucket once it is full.
const KEPT_WHEN_FULL: Micros = Micros::seconds(40);

/// A bucket that the daemon has not seen recently.
#[derive(Clone, Copy, Debug)]
struct NewBucket {
    /// The id without a window, so that a quota's bucket is not new in every window.
    name: BucketId,
    bucket: BucketId,
    /// The index of its line.
    line: usize,
}

/// Marks the order's lines as refused if their buckets may not be created. A bucket is accepted if the daemon
/// has seen it recently, the caller has a voucher for it, the store holds it already, or its customer has
/// extra room.
///
/// # Errors
/// The store has failed, or is not ready.
pub async fn buckets<S: Store>(
    core: &Core,
    store: &S,
    caller: Caller,
    active: &ActivePolicies,
    order: &mut Order<'_>,
) -> Result<(), StoreError> {
    if active.awaits_store {
        return Err(StoreError::Unavailable);
    }
    if let Some((unpaid, refusal)) = without_vouchers(core, caller, active, order) {
        // Boxed, because this path is rare and would enlarge every request's future.
        let absent = Box::pin(absent(core, store, unpaid)).await?;
        let refused = without_room(core, (active, order), &absent, refusal);
        refuse(active, order, &refused);
    }
    Ok(())
}

fn refuse(active: &ActivePolicies, order: &mut Order<'_>, refused: &[(BucketId, Option<Micros>)]) {
    let wait_of = |line: &Line<'_>| {
        refused
            .iter()
            .find(|(bucket, _)| line.is_limited() && *bucket == line.bucket())
            .map(|(_, wait)| *wait)
    };
    let is_denied = order.lines.iter().any(|line| wait_of(line).is_some() && line.is_enforced());
    for line in &mut order.lines {
        if line.is_meter() && refused.iter().any(|(bucket, _)| *bucket == line.bucket()) {
            let other = usage::as_catch_all(line, tenant(active, line) != Tenant::Stranger);
            *line = line.with(other.unwrap_or_else(|| LineCharge::clone(line)));
        }
        if let Some(wait) = wait_of(line) {
            *line = line.with(LineCharge {
                kind: ChargeKind::Refused(wait),
                counter: None,
                ..LineCharge::clone(line)
            });
        } else if is_denied {
            *line = line.as_reading();
        }
    }
    order.step.take_if(|_| is_denied);
}

/// Whose bucket the line charges. The bucket of an Envoy limit override counts as an unregistered tenant's,
/// since callers can create one for each limit that they send.
fn tenant(active: &ActivePolicies, line: &Line<'_>) -> Tenant {
    match line.is_override() {
        true => Tenant::Stranger,
        false => active.customers.customer_map.tenant(&line.policy.shared.policy, line.name),
    }
}

/// Whether the store may get a key for the line.
fn may_create(line: &Line<'_>) -> bool {
    match line.is_limited() {
        true => !line.is_idle(),
        false => line.is_meter() && line.counter.as_ref().is_some_and(|counter| !counter.label.is_empty()),
    }
}

/// The request's new buckets, if the caller has no vouchers for them. Almost always `None`.
fn without_vouchers(
    core: &Core,
    caller: Caller,
    active: &ActivePolicies,
    order: &Order<'_>,
) -> Option<(Vec<NewBucket>, CreationRefusal)> {
    let limit = core.new_buckets();
    let now = limit.now();
    let mut new: Vec<NewBucket> = Vec::new();
    for (index, line) in order.lines.iter().enumerate().filter(|(_, line)| may_create(line)) {
        if limit.recent.contains(&line.name, now) || new.iter().any(|other| other.name == line.name) {
            continue;
        }
        if tenant(active, line) == Tenant::Customer {
            limit.recent.insert(&line.name, now);
        } else {
            new.push(NewBucket { name: line.name, bucket: line.bucket(), line: index });
        }
    }
    let refusal = if new.is_empty() { None } else { limit.take_vouchers(caller, new.len(), now).err() };
    if refusal.is_none() {
        new.iter().for_each(|new| limit.recent.insert(&new.name, now));
    }
    refusal.map(|refusal| (new, refusal))
}

/// Asks the store which of the buckets do not exist.
async fn absent<S: Store>(core: &Core, store: &S, new: Vec<NewBucket>) -> Result<Vec<NewBucket>, StoreError> {
    let limit = core.new_buckets();
    let (stored, exists) = store.contains(new.iter().map(|new| new.bucket).collect()).await?;
    limit.set_stored(stored);
    let (now, mut absent) = (limit.now(), Vec::new());
    for (index, new) in new.into_iter().enumerate() {
        if exists.get(index) == Some(&true) {
            limit.recent.insert(&new.name, now);
        } else {
            absent.push(new);
        }
    }
    Ok(absent)
}

/// The `absent` buckets that stay refused because no customer has extra room for them, each with its retry
/// time.
///
/// If the request names a registered customer, all its new buckets count against that customer's extra room,
/// even those of a policy without customers.
fn without_room(
    core: &Core,
    (active, order): (&ActivePolicies, &Order<'_>),
    absent: &[NewBucket],
    refusal: CreationRefusal,
) -> Vec<(BucketId, Option<Micros>)> {
    let (limit, daemons) = (core.new_buckets(), core.replicas().alive() + 1);
    let registered = order.lines.iter().find(|line| tenant(active, line) != Tenant::Stranger);
    let (customer, now) = (registered.map(|line| CustomerId::in_bucket(line.name)), limit.now());
    let one = |new: &NewBucket| {
        let line = order.lines.get(new.line)?;
        let (room_user, lasts): (Option<RoomUser>, _) =
            (customer.map(|id| (id, line.policy.id)), lifetime(line));
        let wait = match room_user
            .map(|room_user| limit.take_extra_bucket_room(refusal, (room_user, daemons), lasts, now))
        {
            Some(Ok(())) => {
                limit.recent.insert(&new.name, now);
                return None;
            }
            Some(Err(own)) => Some(limit.wait(refusal, lasts).map_or(own, |wait| wait.min(own))),
            None => limit.wait(refusal, lasts),
        };
        Some((new.bucket, wait))
    };
    let refused: Vec<_> = absent.iter().filter_map(one).collect();
    if !refused.is_empty() {
        core.metrics().new_buckets_refused(refused.len());
        limit.warn_refused(now);
    }
    refused
}

/// About how long the store would keep the line's bucket.
fn lifetime(line: &Line<'_>) -> Micros {
    match line.kind {
        ChargeKind::Quota(_) => line.window_left().unwrap_or_default(),
        ChargeKind::Count(_, span) => span,
        ChargeKind::Unlimited => line.counter.as_ref().map_or(Micros::ZERO, |counter| counter.ttl),
        ChargeKind::Slots => line.policy.policy.slides_over().unwrap_or_default(),
        _ => line.policy.whole_shape().rate().time_for(line.size()).unwrap_or_default() + KEPT_WHEN_FULL,
    }
}
