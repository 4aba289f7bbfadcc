//! Erases a customer's name and data from the cluster, at an operator's request. This file checks the request
//! and proposes the erasure to the Raft log. `pool/apply/erase.rs` has the steps that follow.

mod money_at_stake;

use super::activity::{self, only_bucket};
use super::customers::{commit, refused, time_text};
use super::known_names;
use super::proposal::{COMMIT_TIMEOUT, audit_note, await_applied, check_feature_level};
use super::resets::spent_by_region;
use crate::Admin;
use crate::denials::DENIALS_KEPT_MINUTES;
use crate::overview::STALE_AFTER;
use crate::status::bucket_denials;
use futures::future::join_all;
use quorate_clock as clock;
use quorate_config::error::excerpt;
use quorate_limiter::denial_log::Minute;
use quorate_pool::{ERASED_BUCKETS_MAX, Erase, ErasedNames, Op, Pool, ResetBucket, SetBucket};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_server::admin::{ApplyError, EraseRequest, TimeRange, WriteOptions};
use quorate_server::state::{CustomerErased, MoneyState};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// The usual time until no copy of an erased name is left. Replicas may send charges for a minute after an
/// outage. Then each region searches its store for the name, and each member replaces its log with a
/// snapshot.
const ERASED_WITHIN: Micros = Micros::seconds(120);
/// An erasure's estimated duration grows by one second for each this many ledgers, customers and usage rows.
const ERASED_ITEMS_PER_SECOND: i64 = 10_000;
/// The most prepaid balances that one erasure empties. Each needs a query to every region.
const CREDITS_MAX: usize = 64;
/// The key that `quorate usage --customer` matches in a policy without a `customer_key`.
const DEFAULT_CUSTOMER_KEY: &str = "customer";
/// The places from which Quorate cannot erase a name, as the answer lists them.
const PLACES_NOT_ERASED: [&str; 4] = [
    "backups from `quorate snapshot save`, copies of a `data_dir`, and exports",
    "logs, traces and metrics that were collected",
    "Redis' append-only file until its next rewrite, and its earlier dumps",
    "policies that name the customer, and reasons that were given for other changes",
];

/// Erases a customer. `stored` is the redacted form of the request's name.
pub(super) async fn erase(
    admin: &Admin,
    stored: &str,
    EraseRequest { name, max_at_stake, options }: EraseRequest,
) -> Result<CustomerErased, ApplyError> {
    let (WriteOptions { by, reason, dry_run }, id) = (options, CustomerId::of(stored));
    let keys = customer_keys(&admin.raft().pool().read());
    let names = ErasedNames::of(id, &keys);
    let all_denials = TimeRange { from: Some(Minute::now().plus(-DENIALS_KEPT_MINUTES).start()), to: None };
    let (activity, other_rows, credits, is_recorded) = tokio::join!(
        activity::gather(admin, &name, stored, all_denials),
        other_rows(admin, id, names.clone()),
        ops_to_empty_credits(admin, (&name, id)),
        bucket_denials::has_name(admin, id, keys.clone()),
    );
    let other_rows = other_rows?;

    let (rows, money, size) = {
        let pool = admin.raft().pool();
        let pool = pool.read();
        let has_called = is_recorded || known_names::has_called(&activity);
        if other_rows.is_empty() && !known_names::has_trace(&pool, id, &names) && !has_called {
            return Err(unknown_name_error(&name, &activity.incomplete));
        }
        let others = other_rows.iter().filter_map(|bucket| pool.usage().row(*bucket));
        let rows = Vec::from_iter(pool.usage().rows(Some(id), None).chain(others));
        (rows.len() as u64, money_at_stake::find(&pool, &rows, &activity), pool.size())
    };
    let nameless = |text: &str| text.replace(&name, "…").replace(stored, "…");
    let (by, reason) = (nameless(&by), nameless(&reason));
    let note = audit_note(admin, by.clone(), reason.clone());
    let op = Op::Erase(Box::new(Erase { customer: id, keys, other_rows, credits, note }));
    check_feature_level(admin, &op)?;
    if !dry_run {
        if MoneyState::exceed(&money, max_at_stake) {
            return Err(refusal_for_money(&money));
        }
        commit(admin, op, Instant::now() + COMMIT_TIMEOUT).await?.map_err(refused)?;
        quorate_logging::info!(rows, by, reason, "a customer was erased through the admin listener");
        // Wait for the regions to confirm the erasure: until then, they do not count new usage under this
        // name.
        await_applied(|| {
            let pool = admin.raft().pool();
            let pool = pool.read();
            !pool.members().any(|member| pool.erasures().awaits(member.id))
        })
        .await;
    }
    let takes = ERASED_WITHIN + Micros::seconds(i64::try_from(size).unwrap_or(0) / ERASED_ITEMS_PER_SECOND);
    Ok(CustomerErased {
        dry_run,
        registered: activity.registered,
        rows,
        money,
        gone_by: time_text(clock::wall() + takes),
        waits_for: unavailable_regions(admin),
        out_of_reach: PLACES_NOT_ERASED.map(str::to_owned).into(),
    })
}

/// The request keys whose values may be customers' names.
fn customer_keys(pool: &Pool) -> Vec<Arc<str>> {
    let keys = pool.policies().filter_map(|view| view.policy.customer_key().map(Arc::from));
    Vec::from_iter(BTreeSet::from_iter(keys.chain([DEFAULT_CUSTOMER_KEY.into()])))
}

/// The buckets whose usage rows contain the erased name, although the buckets are not the customer's own.
/// Scans a copy of the usage table.
async fn other_rows(admin: &Admin, id: CustomerId, names: ErasedNames) -> Result<Vec<BucketId>, ApplyError> {
    let usage = admin.raft().pool().read().usage().clone();
    let walk = move || {
        let others = usage.rows(None, None).filter(|row| CustomerId::in_bucket(row.bucket) != id);
        let named = others.filter(|row| names.matches_bucket_values(row.bucket, row.values));
        Vec::from_iter(named.map(|row| row.bucket).take(ERASED_BUCKETS_MAX + 1))
    };
    match tokio::task::spawn_blocking(walk).await {
        Ok(rows) if rows.len() > ERASED_BUCKETS_MAX => Err(ApplyError::Refused(format!(
            "more than {ERASED_BUCKETS_MAX} rows of policies without a `customer_key` have this name; \
             give those policies one, and erase it once their `keep` has passed"
        ))),
        Ok(rows) => Ok(rows),
        Err(_) => Err(ApplyError::Unavailable("the daemon is stopping; ask another region".into())),
    }
}

/// The operations that set each of the customer's prepaid balances to 0. Balances that were never used need
/// none.
async fn ops_to_empty_credits(admin: &Admin, (name, id): (&str, CustomerId)) -> Vec<SetBucket> {
    let mut credits = Vec::new();
    {
        let pool = admin.raft().pool();
        let (pool, now) = (pool.read(), admin.core().time().now().unwrap_or_default());
        for view in pool.policies().filter(|view| view.policy.is_prepaid()) {
            let Some(start) = view.policy.window_at(now).map(|window| window.start) else { continue };
            let only = only_bucket(admin.core().redaction(), view.policy, (name, id));
            let only = only.and_then(|bucket| view.policy.window_bucket(bucket, start));
            let is_its = |bucket: &BucketId| pool.ledgers().policy_of(*bucket) == Some(view.id);
            let buckets =
                BTreeSet::from_iter(pool.customers().adjusted_buckets(id).filter(is_its).chain(only));
            credits.extend(buckets.into_iter().map(|of| (view.id, Arc::clone(&view.policy.name), of, start)));
        }
    }
    let sets = credits.into_iter().take(CREDITS_MAX).map(|(policy, name, bucket, start)| async move {
        let spent = spent_by_region(admin, &name, bucket).await;
        let has_ledger = admin.raft().pool().read().ledgers().policy_of(bucket).is_some();
        let is_used = has_ledger || spent.iter().any(|(.., spent)| spent.is_positive());
        let reset = ResetBucket { policy, bucket, by: String::new(), reason: String::new() };
        is_used.then_some(SetBucket { reset, start: Some(start), left: Some(Tokens::ZERO), spent })
    });
    join_all(sets).await.into_iter().flatten().collect()
}

/// The regions that cannot carry out an erasure now, because they or their stores are unreachable.
fn unavailable_regions(admin: &Admin) -> Vec<String> {
    let (peers, lacks_store) = (admin.raft().status().peers, admin.store().health().down.is_some());
    let overview = admin.overview.data();
    let has_no_store = |region: &str| {
        let report = overview.peer_reports.get(region).filter(|(at, _)| at.elapsed() < STALE_AFTER);
        report.is_some_and(|(_, report)| report.region.store.why.is_some())
    };
    let unavailable_regions = peers.iter().filter(|peer| !peer.reachable || has_no_store(&peer.region));
    let own = lacks_store.then_some(&admin.config().region);
    unavailable_regions.map(|peer| &peer.region).chain(own).map(ToString::to_string).collect()
}

fn unknown_name_error(name: &str, silent_regions: &[String]) -> ApplyError {
    let doubt = match silent_regions {
        [] => String::new(),
        _ => format!(", or try again once {} can tell of its denials", silent_regions.join(", ")),
    };
    ApplyError::NotFound(format!(
        "nothing is known of {}, so nothing was erased; check the spelling{doubt}",
        excerpt(name)
    ))
}

fn refusal_for_money(money: &[MoneyState]) -> ApplyError {
    let money_at_stake = Vec::from_iter(money.iter().map(|item| &*item.text)).join("; ");
    ApplyError::Refused(format!(
        "nothing was erased, because money is at stake: {money_at_stake}. Bill and refund that first, and then \
         accept it with --yes, or with `max_at_stake=any` in the API"
    ))
}
