//! `on_partition: local`: a region that cannot reach the pool *decides alone*. It admits requests up to the
//! whole limit, less what it knows to be used.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting. The *store* is the region's
//! Redis, or its in-memory substitute. A *permit* is one slot of a concurrency limit.
//!
//! | limit | meanwhile | afterwards |
//! | --- | --- | --- |
//! | token bucket | charges go to a *local bucket* of the whole limit: see `bucket` | its use is charged to the pooled bucket |
//! | quota, sliding limit | the bucket may go into debt by what the pool and the other regions last had | the pool hears of the debt |
//! | permits | the store allows the whole limit, whatever its lease: see `permits` | a lease covers those in use |
//!
//! A region that can reach the pool also decides a bucket alone if its memory for leases has no room for that
//! bucket.
//!
//! The store needs no special case for this. It decides each charge atomically, so all daemons of a region
//! share one limit.

mod bucket;
mod hand_back;
pub(crate) mod permits;

pub use bucket::refill;
pub use hand_back::hand_back;

use crate::charge::ChargeKind;
use crate::judge::{self, View};
use crate::line::{Fallback, Line, TakeTerms, TokenSource};
use crate::look::{LEVEL_AGE_MAX, LONG_QUOTA_LEVEL_AGE_MAX};
use crate::order::Order;
use crate::state::Core;
use crate::state::alone_buckets::AloneBucket;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, WindowStart};
use quorate_quota::lease_times::CATCH_UP_MAX;
use quorate_store::{Store, StoreError};

/// Whether any request may have to be decided without the pool, or was recently. Almost always false.
pub(crate) fn may_apply(core: &Core) -> bool {
    core.alone_buckets().has_any() || core.faults().was_cut_off_or_slow(CATCH_UP_MAX)
}

/// For each line, whether it denies only because the memory for leases is full, and may be decided alone.
pub(crate) fn without_lease_memory(core: &Core, order: &Order<'_>, views: &[View]) -> Vec<bool> {
    let one = |(line, view): (&Line<'_>, &View)| {
        // If the member had no room to track the bucket, its replica hears only that no lease came.
        let gets_no_lease = line.demand.as_ref().is_none_or(|demand| demand.is_blocked())
            || core.pool().is_replica() && line.was_refused();
        line.denies()
            && gets_no_lease
            && !line.terms.is_alone()
            && core.faults().may_decide_alone(&line.policy)
            && line.cost_to_judge() <= judge::funds_of(line, view).unspent()
    };
    order.lines.iter().zip(views).map(one).collect()
}

/// Returns the terms of each line. They are unchanged unless the region must now decide that line without the
/// pool. `without_lease_memory` is the result of the function of that name, or empty.
///
/// # Errors
/// The store has failed. The request has not been charged.
pub(crate) async fn terms<S: Store>(
    core: &Core,
    store: &S,
    order: &Order<'_>,
    without_lease_memory: &[bool],
) -> Result<Vec<TakeTerms>, StoreError> {
    let mut all = Vec::new();
    for (index, line) in order.lines.iter().enumerate() {
        let lacks_lease_memory = without_lease_memory.get(index) == Some(&true)
            || core.faults().lacks_memory()
                && core.alone_buckets().lacks_lease_memory(&line.bucket())
                && core.faults().may_decide_alone(&line.policy);
        let source = match line.terms.is_alone() {
            true => None,
            false => {
                source_of(core, store, line, lacks_lease_memory).await.map_err(|_| StoreError::Unavailable)?
            }
        };
        all.push(source.map_or(line.terms, |source| TakeTerms { source, ..line.terms }));
    }
    Ok(all)
}

/// Where a line finds its tokens if the region decides it alone, or else `None`. Once the pool is back, this
/// first charges the region's bucket with what was admitted alone.
async fn source_of<S: Store>(
    core: &Core,
    store: &S,
    line: &Line<'_>,
    lacks_lease_memory: bool,
) -> Result<Option<TokenSource>, StoreError> {
    let (policy, id) = (&*line.policy, line.bucket());
    let is_cut_off_or_slow = core.faults().decides_alone(policy);
    match (line.kind, is_cut_off_or_slow || lacks_lease_memory) {
        (ChargeKind::Quota(_) | ChargeKind::Slots, true) => {
            core.pool()
                .refresh(policy.id, id, if line.slides() { LEVEL_AGE_MAX } else { LONG_QUOTA_LEVEL_AGE_MAX })
                .await;
            Ok(Some(TokenSource::Owing { up_to: Tokens::ZERO, why: Fallback::Alone }))
        }
        (ChargeKind::Count(..), true) => Ok(Some(permits::source(core, line))),
        (ChargeKind::TokenBucket, true)
            if core.alone_buckets().contains(&id)
                || bucket::take_over(core, store, line, is_cut_off_or_slow).await? =>
        {
            note_decided_alone(core, line);
            Ok(Some(TokenSource::LocalBucket))
        }
        (ChargeKind::TokenBucket, false)
            if !core.link().is_cut_off() && core.alone_buckets().contains(&id) =>
        {
            if bucket::hand_back(core, store, policy, id).await.is_ok() {
                core.alone_buckets().remove(&id);
            }
            Ok(None)
        }
        _ => Ok(None),
    }
}

/// Records the line's bucket, so that its use is reported to the pool later.
fn note_decided_alone(core: &Core, line: &Line<'_>) {
    let lacks_lease_memory = core.faults().lacks_memory() && !core.faults().decides_alone(&line.policy);
    core.alone_buckets().insert(
        line.bucket(),
        AloneBucket { policy: line.policy.id, window: line.window(), lacks_lease_memory },
    );
}

/// Whether the store has answered and a line is being decided alone by going into debt, so that
/// [`allow_debts`] must run.
pub(crate) fn has_debts(order: &Order<'_>) -> bool {
    order.is_answered() && order.lines.iter().any(|line| line.terms.has(Fallback::Alone))
}

/// Sets how far each quota and sliding limit that is decided alone may go into debt, going by the store's
/// answer. Returns whether a line that denies would fit now.
pub(crate) fn allow_debts(core: &Core, order: &mut Order<'_>, views: &[View]) -> bool {
    let mut may_pass = false;
    for (line, view) in order.lines.iter_mut().zip(views).filter(|(line, _)| line.terms.has(Fallback::Alone))
    {
        let Some(level) = line.stored().map(|stored| stored.level - line.overdraft()) else { continue };
        line.terms.source = TokenSource::Owing { up_to: Tokens::ZERO, why: Fallback::Alone };
        // The rest of the limit outside the region's store.
        let up_to = (judge::funds_of(line, view).unspent() - level).min(line.size());
        if !up_to.is_positive() || !may_owe(core, line, order.now) {
            line.terms.source = TokenSource::Own;
            continue;
        }
        line.terms.source = TokenSource::Owing { up_to, why: Fallback::Alone };
        may_pass |= line.denies() && line.cost_to_take() <= level + up_to;
        if line.short_window().is_none() {
            note_decided_alone(core, line);
        }
    }
    may_pass
}

/// Whether the region may go into debt on this line. It may not if other regions owe more than is left. It
/// also may not if the store may have lost the region's earlier debts, since tokens would pass twice.
/// `allow_and_count` and an operator's fail-open order accept that risk.
fn may_owe(core: &Core, line: &Line<'_>, now: Micros) -> bool {
    let accepts_doubt = || line.is_deferrable() || core.faults().is_failed_open(&line.policy.policy.name);
    !line.owed.is_positive() && (!may_have_lost_debt(core, line, now) || accepts_doubt())
}

/// Whether the store may have lost a debt of this window that the pool has not heard of.
fn may_have_lost_debt(core: &Core, line: &Line<'_>, now: Micros) -> bool {
    let ChargeKind::Quota(current) = line.kind else { return false };
    if current.for_store.start == WindowStart::LongAgo {
        return true;
    }
    if !core.faults().losses().is_unreported || planted(Bug::LocalQuotaAfterLoss) {
        return false;
    }
    let unused_bucket =
        core.faults().unused_bucket(line.shape(), AbsentBucket::Window(current.for_store), now);
    core.faults().has_lost_data()
        && (unused_bucket.is_reserve_lost() || current.for_store.start == WindowStart::Endless)
}
