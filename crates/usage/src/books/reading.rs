//! Reads quotas' buckets from the store together with their usage counts, to check that the two agree.

use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_pool::{Gaps, Statement};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, Bucket, ClockInterval, ReserveShape, WindowStart};
use quorate_quota::policy::OnStoreFailure;
use quorate_region::pace::STORE_BATCH_MAX;
use quorate_store::{RegionStore, StoreError, Take, UsageCharge};

/// A quota's bucket and its count of usage in a region's store, in whole tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreBalance {
    /// All tokens that the pool has allotted to the region in this window.
    pub allotted: Tokens,
    pub used: Tokens,
    /// The tokens that the region can still spend. This excludes its overdraft, which the pool's records do
    /// not show either.
    pub level: Tokens,
    /// The tokens that are missing from the bucket beyond those `used`.
    pub drift: Tokens,
}

/// Reads from the store the buckets that these `statements` are about, in calls of a bounded size. Skips
/// buckets that cannot be checked now. `gaps` is the pool's record of the windows that the store has lost.
///
/// # Errors
/// The store has failed.
pub async fn read_buckets(
    core: &Core,
    store: &impl RegionStore,
    gaps: Gaps,
    statements: Vec<Statement>,
) -> Result<Vec<(Statement, StoreBalance)>, StoreError> {
    let mut all = Vec::with_capacity(statements.len());
    for batch in statements.chunks(STORE_BATCH_MAX) {
        let (mut take, mut asked) = (Take::default(), Vec::new());
        for (statement, read, lost) in
            batch.iter().filter_map(|statement| reading_call(core, store, *statement))
        {
            asked.extend(
                read.charges.iter().filter_map(|charge| Some((statement, charge.as_bucket()?.shape, lost))),
            );
            take.charges.extend(read.as_reading().charges);
            take.usage.push(UsageCharge::local(statement.bucket, 0, Micros::ZERO));
        }
        if asked.is_empty() {
            continue;
        }
        let taken = store.take(take).await?;
        let stored = taken.outcomes.iter().filter_map(|outcome| outcome.as_bucket()).zip(&taken.used);
        all.extend(asked.into_iter().zip(stored).map(|((statement, shape, is_lost), (stored, used))| {
            let lost = written_off(shape, is_lost, gaps.store_lacks(statement.window.start));
            let (allotted, used) = (stored.cap - shape.cap, Tokens(*used));
            (
                statement,
                StoreBalance {
                    allotted,
                    used,
                    level: stored.stored_level() - shape.overdraft,
                    drift: stored.cap - stored.level - lost - used,
                },
            )
        }));
    }
    Ok(all)
}

/// The tokens of a bucket that a data loss has taken, and whose absence is therefore expected. `by_store` and
/// `by_pool` say whether the store and the pool consider the reserve lost.
///
/// The store considers more windows lost than the pool does, since it allows for cluster time having fallen
/// behind. A reserve that only the store considers lost therefore counts as drift. The pool never counts the
/// overdraft.
fn written_off(shape: ReserveShape, by_store: bool, by_pool: bool) -> Tokens {
    let overdraft = if by_store { shape.overdraft } else { Tokens::ZERO };
    if by_pool { overdraft + shape.cap - shape.overdraft } else { overdraft }
}

/// The call that reads a bucket, and whether the store has lost its reserve.
fn reading_call(
    core: &Core,
    store: &impl RegionStore,
    statement: Statement,
) -> Option<(Statement, Take, bool)> {
    let (active, Statement { bucket, window, .. }) = (core.active(), statement);
    let policy = active.policy_of(statement.policy, bucket, Some(window.start))?;
    let for_store = policy.store_window(window, core.time())?;
    // With `on_store_failure: local`, what was admitted in an outage is taken from the bucket, but not
    // counted as usage.
    let is_in_step = policy.pooled && policy.policy.on_store_failure != OnStoreFailure::Local;
    let is_known = for_store.start != WindowStart::LongAgo && !core.time().has_left(window);
    (is_in_step && is_known && !active.awaits_store && !store.is_away(&bucket)).then_some(())?;
    let (now, take) =
        (store.now(), policy.take_in((window, core.time().now()?), for_store, bucket, Tokens::ZERO));
    let initial = AbsentBucket::Window(for_store).on_store_clock(now - clock::now());
    let absent = Bucket::load(
        None,
        policy.shape_in(window),
        initial,
        store.dataset_origin(),
        0,
        ClockInterval::at(now),
    );
    Some((statement, take, absent.is_reserve_lost()))
}
