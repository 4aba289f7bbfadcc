//! Resets a bucket or sets its remaining tokens, at an operator's request.

use super::known_names;
use super::proposal::{COMMIT_TIMEOUT, apply_error, audit_note, await_applied, check_feature_level};
use crate::Admin;
use crate::status::bucket::{find_bucket, policy_id, read_in_all_regions};
use crate::status::sharing::pause_of;
use quorate_pool::{MemberPhase, Op, OpenWindow, PolicyOutcome, RegionId, ResetBucket, ResetNote, SetBucket};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::CustomerId;
use quorate_quota::limit::Limit;
use quorate_quota::matching::bucket_of;
use quorate_quota::policy::{Mode, Policy, RegionName};
use quorate_quota::usage::{UsageLabel, UsagePeriod, Values};
use quorate_server::admin::{ApplyError, ResetError, ResetRequest};
use quorate_server::state::{BucketReset, PeerBucket, UnitState};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Commits a bucket's reset to the Raft log. Each region updates its own store when it applies the log entry.
pub async fn commit_reset(admin: &Admin, request: ResetRequest) -> Result<BucketReset, ResetError> {
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    let ResetRequest { policy, values, left, by, reason } = request;
    let (id, (bucket, window)) = (policy_id(admin, &policy)?, find_bucket(admin, &policy, &values)?);
    let start = window.map(|window| window.start);
    let known = admin.core().active().policy_of(id, bucket, start).map(|known| Arc::clone(&known.policy));
    let known = known.ok_or_else(|| ApplyError::Unavailable("the policies have just changed".into()))?;
    check_settable(&known, left).map_err(ApplyError::Refused)?;
    if known.period().is_some() && window.is_none() {
        let message = "a majority of the regions has not reported its clocks yet";
        return Err(ApplyError::Unavailable(message.into()).into());
    }
    let open = window.and_then(|window| open_window(admin, (id, &known), &values, window));
    let reset = ResetBucket { policy: id, bucket, by: by.clone(), reason: reason.clone() };
    let (epochs, held) = (epochs(admin), read_in_all_regions(admin, &policy, bucket).await);
    let is_counted = known.mode != Mode::Split || known.keeps_usage.is_some();
    let spent = if window.is_some() && is_counted { spending(&epochs, &held) } else { Vec::new() };
    let is_unused = is_unused(admin, (id, bucket, start), &held);
    let is_unknown_name =
        || !known_names::is_customer(&admin.raft().pool().read(), CustomerId::in_bucket(bucket));
    let unknown = is_unused && known.plans.is_some() && is_unknown_name();
    let row =
        window.filter(|_| left.is_some()).and_then(|of| usage_row(admin, &known, &values, (bucket, of)));
    let tokens = left.map(|left| known.scale.tokens(i64::try_from(left).unwrap_or(i64::MAX)));
    let op = Op::SetBucket(SetBucket { reset, start, left: tokens, spent });
    let (values, note) = (label(admin, &known, &values), audit_note(admin, by.clone(), reason.clone()));
    let warning = match (unknown, left) {
        (true, None) => {
            Some(format!("nothing is known of {values}, so nothing has changed; check the spelling"))
        }
        (true, Some(_)) => {
            Some(format!("nothing was known of {values}; if that is misspelt, reset its bucket"))
        }
        (false, None) if is_unused => Some(format!("the bucket {values} was full, so nothing has changed")),
        (false, _) => None,
    };
    let note = ResetNote { policy: policy.clone(), bucket, values, left: left.map(whole), note };
    let ops = open.into_iter().chain([op, Op::NoteReset(Box::new(note))]).chain(row).collect();
    let number = match admin.raft().propose(ops, deadline).await.map_err(apply_error)?.policies {
        Some(PolicyOutcome::Reset(number)) => number,
        Some(PolicyOutcome::NotReset(why)) => return Err(ApplyError::Refused(why.to_string()).into()),
        _ => {
            let message = "the cluster has not been founded yet";
            return Err(ApplyError::Unavailable(message.into()).into());
        }
    };
    quorate_logging::info!(policy, %bucket, number, left, by, reason, "a bucket's reset was decided here");
    // The regions need a few round trips to acknowledge the reset. The answer lists those that take longer.
    await_applied(|| unacknowledged(admin, bucket, number).is_empty()).await;
    let waits_for = unacknowledged(admin, bucket, number);
    Ok(BucketReset {
        policy,
        bucket: bucket.to_string(),
        number,
        left,
        waits_for,
        unit: UnitState::of(&known),
        unknown,
        warnings: Vec::from_iter(warning),
    })
}

/// Whether the bucket is untouched: it is full in every region's store, has no ledger in the pool, and is not
/// paused.
fn is_unused(
    admin: &Admin,
    (id, bucket, start): (u32, BucketId, Option<Micros>),
    held: &BTreeMap<RegionName, PeerBucket>,
) -> bool {
    let is_paused = pause_of(admin, id, bucket, start).is_some();
    let pool = admin.raft().pool();
    let pool = pool.read();
    let mut serving = pool.members().filter(|member| !member.witness && member.phase != MemberPhase::Removed);
    !is_paused
        && pool.ledgers().policy_of(pool.ledger_key(id, bucket)).is_none()
        && serving.all(|member| held.get(&member.name).is_some_and(|holds| holds.level >= holds.cap))
}

/// The operation that creates a usage row for a bucket whose remaining tokens are being set. `None` unless
/// the policy counts usage and the cluster's feature level allows the operation.
fn usage_row(
    admin: &Admin,
    policy: &Policy,
    values: &[(String, String)],
    (bucket, window): (BucketId, Window),
) -> Option<Op> {
    let (mut unused, mut entries) = (Vec::from_iter(values), Vec::new());
    for rule in &policy.matches {
        let (key, value) = unused.remove(unused.iter().position(|(key, _)| **key == *rule.key)?);
        let shown = || admin.core().redaction().display(key, &rule.value.bucket_value(value)).into_owned();
        entries.push((&**key, rule.value.shared_as().map_or_else(shown, Into::into)));
    }
    let period = UsagePeriod { policy: Arc::clone(&policy.name), window, keep: policy.keeps_usage? };
    let op =
        Op::AddUsageRow(Box::new(UsageLabel { period, bucket, values: Values::of(entries.into_iter()) }));
    check_feature_level(admin, &op).is_ok().then_some(op)
}

/// The operation that opens the bucket's window in the pool, which must precede the reset. `None` unless the
/// quota's allotments (the regions' leases) carry over from window to window.
fn open_window(
    admin: &Admin,
    (id, policy): (u32, &Policy),
    values: &[(String, String)],
    window: Window,
) -> Option<Op> {
    let values: Vec<(&str, &str)> = values.iter().map(|(key, value)| (&**key, &**value)).collect();
    let name = bucket_of(admin.core().redaction(), policy, &values)?;
    let is_needed = policy.has_standing_allotments();
    is_needed.then_some(Op::OpenWindow(OpenWindow { policy: id, name, start: window.start, ask: None }))
}

/// The values that select a bucket, redacted and on one line.
fn label(admin: &Admin, policy: &Policy, values: &[(String, String)]) -> String {
    let used = values.iter().filter(|(key, _)| policy.matches.iter().any(|m| *m.key == **key));
    let pairs = used.map(|(key, value)| format!("{key}={}", admin.core().redaction().display(key, value)));
    pairs.collect::<Vec<_>>().join(", ").replace(char::is_control, " ")
}

/// The tokens that each responding region has spent of a quota's bucket, with the region's id and current
/// epoch (the number under which it leases).
pub(super) async fn spent_by_region(
    admin: &Admin,
    policy: &str,
    bucket: BucketId,
) -> Vec<(RegionId, u64, Tokens)> {
    let epochs = epochs(admin);
    spending(&epochs, &read_in_all_regions(admin, policy, bucket).await)
}

/// Each region's name, id and current epoch (the number under which it leases). Read them before the stores,
/// so that no spending is attributed to a later epoch.
fn epochs(admin: &Admin) -> Vec<(RegionName, RegionId, u64)> {
    let pool = admin.raft().pool();
    let pool = pool.read();
    pool.members().map(|member| (member.name, member.id, pool.epoch(member.id).0)).collect()
}

/// The tokens that each region in `held` has spent, with the region's id and epoch.
fn spending(
    epochs: &[(RegionName, RegionId, u64)],
    held: &BTreeMap<RegionName, PeerBucket>,
) -> Vec<(RegionId, u64, Tokens)> {
    let spent = epochs.iter().filter_map(|(name, region, epoch)| {
        let holds = held.get(name)?;
        // The capacity is the region's reserve plus all its allotments.
        Some((*region, *epoch, Tokens(holds.cap) - Tokens(holds.level)))
    });
    spent.collect()
}

/// The regions that have not acknowledged the bucket's reset with this `number`. All serving regions, if this
/// daemon has not applied the reset yet.
fn unacknowledged(admin: &Admin, bucket: BucketId, number: u64) -> Vec<String> {
    let pool = admin.raft().pool();
    let pool = pool.read();
    let name = |region: RegionId| pool.regions().get(usize::from(region.0)).map(ToString::to_string);
    match pool.reset(&bucket).filter(|reset| reset.number >= number) {
        Some(reset) => reset.pending().filter_map(name).collect(),
        None => pool
            .members()
            .filter(|member| !member.witness && member.phase != MemberPhase::Removed)
            .filter_map(|member| name(member.id))
            .collect(),
    }
}

/// Checks that the policy's buckets can be reset, or set to `left`. The error includes a hint.
fn check_settable(policy: &Policy, left: Option<u64>) -> Result<(), String> {
    let name = &policy.name;
    let whole = match policy.limit {
        Limit::Unlimited => {
            return Err(format!(
                "`{name}` is unlimited: no bucket of it could be spent; give it a `limit` first"
            ));
        }
        Limit::Exempt => {
            return Err(format!("`{name}` exempts requests: no bucket of it could be spent"));
        }
        Limit::Concurrent(_) if left.is_some() => {
            return Err(format!(
                "the permits of `{name}` are back when their holders release them, or their leases end; \
                 `quorate bucket reset` frees all at once, and a lower `concurrent` allows fewer"
            ));
        }
        Limit::Concurrent(_) => return Ok(()),
        Limit::TokenBucket(bucket) => bucket.burst,
        Limit::Quota(quota) => quota.quota,
    };
    match left.filter(|left| *left > whole) {
        Some(left) => {
            let [whole, left] = [whole, left].map(|tokens| policy.amount_text(tokens));
            Err(format!("`{name}` allows {whole} at most, so {left} cannot be left; raise its limit first"))
        }
        None => Ok(()),
    }
}

fn whole(tokens: u64) -> Tokens {
    Tokens::whole(i64::try_from(tokens).unwrap_or(i64::MAX))
}
