//! Says whether the cluster will correct an unbalanced bucket by itself, and why or why not. A bucket is
//! unbalanced if an audit finds that its balance differs from its limit less its usage.

use crate::Admin;
use quorate_pool::{LEVEL_USAGE_RECONCILIATION, Pool, Statement, WithheldBy};
use quorate_quota::amount::Tokens;
use std::collections::BTreeMap;

/// Why the cluster cannot correct a policy's unbalanced buckets now.
#[derive(Clone, Copy, Debug)]
enum AuditBlocker {
    /// The operator has not run `quorate upgrade finish` yet.
    Upgrade,
    /// Tokens are withheld after a restore from backup, and only an operator may give them back.
    Restore,
    /// A data loss or a change is still being processed.
    Unsettled,
}

/// Caches each policy's `AuditBlocker` by policy id, so that it is looked up only once in the pool.
#[derive(Debug, Default)]
pub(super) struct BlockerCache(BTreeMap<u32, Option<AuditBlocker>>);

impl BlockerCache {
    /// Whether the cluster will correct this unbalanced bucket without an operator, and the reason in words.
    pub(super) fn of(&mut self, admin: &Admin, found: &Statement) -> (bool, &'static str) {
        let known = self.0.entry(found.policy);
        match *known.or_insert_with(|| blocker_of(&admin.raft().pool().read(), found.policy)) {
            Some(AuditBlocker::Upgrade) => (false, "no books are mended before `quorate upgrade finish`"),
            _ if found.difference == Tokens::ZERO => (true, "a store's own count of usage proves it"),
            Some(AuditBlocker::Restore) => (false, "what a restore withholds is the operator's choice"),
            _ if !found.is_proven => (false, "a gap may have left its usage short"),
            _ if !found.is_complete => (true, "its usage shows a debt that Redis has lost"),
            Some(AuditBlocker::Unsettled) => {
                (true, "its usage is complete, but a loss or change has yet to settle")
            }
            None => (true, "its usage is complete"),
        }
    }
}

fn blocker_of(pool: &Pool, policy: u32) -> Option<AuditBlocker> {
    if pool.cluster().feature_level() < LEVEL_USAGE_RECONCILIATION {
        return Some(AuditBlocker::Upgrade);
    }
    (!pool.may_reconcile(policy)).then(|| {
        let mut withheld =
            pool.cluster().time(pool.raft_time()).into_iter().flat_map(|now| pool.withheld(now));
        match withheld.any(|part| part.id == policy && part.causes.contains(&WithheldBy::Restore)) {
            true => AuditBlocker::Restore,
            false => AuditBlocker::Unsettled,
        }
    })
}
