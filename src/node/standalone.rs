//! Runs a *standalone* daemon: one without a cluster, which replaces envoyproxy/ratelimit in its container.
//!
//! Any number of standalone daemons share one Redis, which holds all of their state. Each reads its policies
//! from the gateway's configuration, and treats every limit as `split` among one region. So there is no pool,
//! no Raft log and no data folder.

mod limits;
mod time;

use super::parts::{NodeParts, count_keys};
use super::tasks::Tasks;
use std::sync::Arc;

pub fn start(parts: &NodeParts, tasks: &mut Tasks) {
    let (store, core) = (parts.store(), parts.core());
    tasks.spawn(count_keys(store.clone(), Arc::clone(core)));
    tasks.spawn(super::capacity::watch(Arc::clone(core), None, parts.config().caller_limits, Arc::default()));
    tasks.spawn(limits::follow(parts.config().clone(), Arc::clone(core), store.clone()));
}

pub fn can_decide(parts: &NodeParts) -> bool {
    parts.core().active().is_known() && parts.core().time().now().is_some()
}

/// Why the daemon is not ready. Gateways also use `/healthcheck` for liveness, so by default it stays ready
/// while Redis is down.
pub fn problem(parts: &NodeParts) -> Option<String> {
    let (core, options) = (parts.core(), parts.config().ratelimit.as_ref()?);
    let (active, down) = (core.active(), parts.store().health().down);
    if core.time().now().is_none() || options.health_needs_redis && down.is_some() {
        return Some(format!("store: {}", down.as_deref().unwrap_or("not attached yet")));
    }
    let lacks_config = !active.is_known() && !options.starts_without_config;
    let lacks_limits = options.health_needs_limits && active.policies().next().is_none();
    (lacks_config || lacks_limits).then(|| "no limits have arrived from the gateway".to_owned())
}
