//! Remembers a concurrency limit's longer `ttl` after a policy change has shortened it. A *permit* is one
//! slot of a concurrency limit. A policy change has *settled* once all regions have acknowledged it and older
//! leases have expired.
//!
//! With a pool, a change settles only after older permits have expired. In `split` mode it does not wait: a
//! `ttl` may be a day, and the store counts its permits under any `ttl`. But a store can lose its data. The
//! lost permits then stay in use for up to the longest `ttl` that callers received, which may be an older
//! policy's.

use super::policies::SettleCleanup;
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::stored_ttl;
use quorate_quota::limit::TTL_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A key that is no policy's id. Under it the map tracks the permits, of any policy, that may be in use
/// although no store has a record of them.
const UNKNOWN: u32 = u32::MAX;

/// For each policy whose `ttl` shrank, the longer lifetime that callers may still rely on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FormerTtls(BTreeMap<u32, FormerTtl>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FormerTtl {
    /// How long stores kept a permit.
    lifetime: Micros,
    /// The Raft time by which all such permits have expired.
    until: Micros,
}

impl FormerTtls {
    /// Records the permit lifetimes that a settled policy change has shortened. No region issues them after
    /// `raft_time`.
    pub(super) fn settled(&mut self, cleanup: &SettleCleanup, raft_time: Micros) {
        self.sweep(raft_time);
        for (policy, lifetime) in &cleanup.former_lifetimes {
            let former = self.0.entry(*policy).or_default();
            *former = FormerTtl {
                lifetime: former.lifetime.max(*lifetime),
                until: former.until.max(raft_time + *lifetime),
            };
        }
    }

    /// The last Raft time at which a permit may have been issued that no store has a record of. `None` once
    /// all such permits have expired.
    pub(super) fn last_unrecorded_permit_at(&self) -> Option<Micros> {
        self.0.get(&UNKNOWN).map(|unknown| unknown.until - unknown.lifetime)
    }

    /// Sets the time that [`Self::last_unrecorded_permit_at`] returns.
    pub(super) fn set_last_unrecorded_permit(&mut self, last: Micros) {
        let until = last + stored_ttl(TTL_MAX);
        self.0.insert(UNKNOWN, FormerTtl { lifetime: until - last, until });
    }

    /// Drops lifetimes whose permits have all expired.
    pub(super) fn sweep(&mut self, raft_time: Micros) {
        self.0.retain(|_, former| former.until > raft_time);
    }

    /// The policy's former lifetime if such permits may be in use at `raft_time`, and zero otherwise.
    pub(super) fn lifetime(&self, policy: u32, raft_time: Micros) -> Micros {
        let former = self.0.get(&policy).filter(|former| former.until > raft_time);
        former.map_or(Micros::ZERO, |former| former.lifetime)
    }
}
