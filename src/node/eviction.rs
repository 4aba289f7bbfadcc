//! Refuses a Redis that evicts keys. An evicted bucket counts as full, and an evicted count is never billed.

use quorate_admin::eviction::{forbids_eviction, refusal};
use quorate_limiter::Core;
use quorate_store::StoreHealth;
use std::sync::atomic::{AtomicBool, Ordering};

/// The reason why the daemon is not ready, if its Redis evicts keys and a policy forbids that.
pub fn not_ready(core: &Core, store: &StoreHealth) -> Option<String> {
    let (why, active) = (store.evicts.as_ref()?, core.active());
    let policy = active.in_order().find(|active| forbids_eviction(&active.policy))?;
    Some(format!("store: {}", refusal(&policy.policy.name, why)))
}

/// Keeps the limiter from using a Redis that has had an eviction policy ever since the daemon started. A
/// Redis that gets one only later goes on serving: it may never fill up, and an eviction is handled as data
/// loss.
#[derive(Debug, Default)]
pub struct EvictionGuard {
    /// Whether Redis has been seen without an eviction policy since the daemon started.
    has_seen_noeviction: AtomicBool,
}

impl EvictionGuard {
    /// Tells the limiter to refuse or accept the store, by its eviction setting. Call this while the daemon
    /// has a session with the store.
    pub fn update(&self, core: &Core, store: impl FnOnce() -> StoreHealth) {
        if !self.has_seen_noeviction.load(Ordering::Relaxed) {
            let evicts = store().evicts.is_some();
            self.has_seen_noeviction.store(!evicts, Ordering::Relaxed);
            core.faults().refuse_store(evicts);
        }
    }
}
