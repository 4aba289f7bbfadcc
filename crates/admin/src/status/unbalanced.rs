//! Scans all usage rows for *unbalanced* buckets, whose balance differs from their limit less their usage.
//! Sums the differences up by policy.

use super::withheld::describe;
use crate::Admin;
use quorate_pool::{LEVEL_USAGE_RECONCILIATION, Pool, Statement, Withholding};
use quorate_quota::amount::{Micros, Tokens};
use quorate_server::state::WithholdingState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How many usage rows are read each time the pool is locked.
const ROWS_STEP: usize = 512;
/// The longest time for a scan. It leaves the admin request enough time to commit a give-back of the missing
/// tokens.
const SCAN_TIME_MAX: Duration = Duration::from_secs(4);

/// The result of a scan: in `parts`, each policy's id and the sum of its unbalanced buckets.
pub struct Unbalanced {
    pub parts: Vec<(u32, WithholdingState)>,
    /// The policies for which the scan has no result: it ran out of time before it found a difference in
    /// them.
    pub undecided: BTreeSet<u32>,
}

/// Scans the `wanted` policies for unbalanced buckets. Only buckets whose statement (limit, usage and
/// balance) passes `counts` are included.
pub async fn find(
    admin: &Admin,
    wanted: impl Fn(u32) -> bool,
    counts: impl Fn(&Statement) -> bool,
) -> Unbalanced {
    let (pool, until) = (admin.raft().pool(), Instant::now() + SCAN_TIME_MAX);
    let mut policies = BTreeSet::from_iter(pool.read().statements().policies().filter(|id| wanted(*id)));
    if pool.read().cluster().feature_level() < LEVEL_USAGE_RECONCILIATION {
        policies.clear();
    }
    let (mut parts, mut after, mut is_done) = (BTreeMap::new(), None, policies.is_empty());
    while !is_done && Instant::now() < until {
        {
            let pool = pool.read();
            let (statements, rows) =
                (pool.statements(), Vec::from_iter(pool.usage().rows(None, after).take(ROWS_STEP)));
            after = rows.get(ROWS_STEP - 1).map(|row| row.bucket);
            for (row, found) in rows.iter().filter_map(|row| Some((row, statements.of(row)?))) {
                if found.difference != Tokens::ZERO && policies.contains(&found.policy) && counts(&found) {
                    add(
                        parts.entry(found.policy).or_insert_with(|| empty(&pool, &row.period.policy, &found)),
                        &found,
                    );
                }
            }
        }
        is_done = after.is_none();
        tokio::task::yield_now().await;
    }
    policies.retain(|id| !is_done && !parts.contains_key(id));
    let now = admin.core().time().now().unwrap_or_default();
    let lasting = parts.into_iter().filter(|(_, part)| part.lasts(now));
    let parts = lasting.map(|(id, part)| (id, describe(&pool.read(), part, Vec::new(), now))).collect();
    Unbalanced { parts, undecided: policies }
}

fn empty(pool: &Pool, policy: &Arc<str>, first: &Statement) -> Withholding {
    Withholding {
        id: first.policy,
        policy: Arc::clone(policy),
        tokens: Tokens::ZERO,
        allotted: Tokens::ZERO,
        whole: first.limit,
        scale: pool.scale(first.policy),
        until: Micros::ZERO,
        calendar_until: None,
        causes: Vec::new(),
        can_be_given_back: pool.may_reconcile(first.policy),
        can_ever_be_given_back: true,
        knows_usage: true,
        is_counted: false,
        in_doubt: None,
    }
}

fn add(part: &mut Withholding, found: &Statement) {
    let (buckets, lacking) = part.in_doubt.unwrap_or_default();
    part.in_doubt = Some((buckets + 1, lacking + found.difference.or_zero()));
    part.until = part.until.max(found.window.end);
    if found.difference > part.allotted {
        (part.allotted, part.whole) = (found.difference, found.limit.max(found.difference));
    }
}
