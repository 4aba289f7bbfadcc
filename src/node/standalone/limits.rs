//! Gives a standalone daemon's limiter its policies and its time, as the lease loop does for a member.

use crate::clock;
use crate::config::{Config, GatewaySource, Unmatched};
use crate::gateway::{Followed, Follower};
use crate::limiter::Core;
use crate::limiter::active::{ActivePolicies, ActivePolicy};
use crate::limiter::cluster_time::Anchor;
use crate::quota::amount::Micros;
use crate::quota::policy::{Mode, OnStoreFailure, Policy};
use crate::store::{AnyStore, RegionStore as _, StoreError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the saved configuration is written again, in case Redis has lost it.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
const SAVE_RETRY: Duration = Duration::from_secs(1);
/// The most management servers whose configurations one Redis keeps.
const SAVED_MAX: usize = 16;

/// The store's note: the last configuration of each node and management server, oldest first.
type Saved = Vec<((Arc<str>, Arc<str>), Arc<[Policy]>)>;

pub(super) async fn follow(config: Config, core: Arc<Core>, store: AnyStore) {
    let gateway = config.gateway.clone().unwrap_or_default();
    let mut follower =
        Follower::start(&gateway, config.ratelimit.as_ref().is_some_and(|o| o.quota_mode), None);
    // A folder is there when a pod starts, and its path does not identify a gateway.
    let saves = gateway.sources.iter().all(|source| matches!(source, GatewaySource::Xds(_)));
    let (mut followed, mut saved, mut save_at) = (Followed::default(), Saved::new(), Instant::now());
    let mut in_use = None;
    loop {
        let mut has_changed = false;
        if let Some(next) = follower.poll(None) {
            let is_failing =
                next.defaults_problem.is_some() || next.sources.iter().any(|s| s.problem.is_some());
            core.metrics().gateway_failing.set(is_failing.into());
            (followed, has_changed, save_at) = (next, true, Instant::now());
        }
        if store.session().borrow().session().is_none() {
            save_at = Instant::now();
        } else {
            // All daemons take the time from their Redis, so that they agree on the windows.
            let wall = store.now();
            core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono: clock::now() }));
            if saves && save_at <= Instant::now() {
                save_at = Instant::now() + SAVE_RETRY;
                if let Ok(current) = save(&store, &followed).await {
                    (saved, has_changed, save_at) = (current, true, Instant::now() + SAVE_INTERVAL);
                }
            }
        }
        if has_changed
            && let Some(next) = policies(&followed, &saved)
            && in_use.as_ref() != Some(&next)
        {
            activate(&config, &core, in_use.insert(next));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Saves the configurations of the sources that are up to date, and returns all that the store has.
async fn save(store: &AnyStore, followed: &Followed) -> Result<Saved, StoreError> {
    let mut saved: Saved = postcard::from_bytes(&store.read_note().await?).unwrap_or_default();
    let mut has_changed = false;
    for source in followed.sources.iter().filter(|source| source.problem.is_none()) {
        let Some(policies) = &source.policies else { continue };
        let key = (source.name.clone(), source.origin.clone());
        saved.retain(|(other, _)| *other != key);
        saved.push((key, Arc::clone(policies)));
        has_changed = true;
    }
    if has_changed {
        saved.drain(..saved.len().saturating_sub(SAVED_MAX));
        store.write_note(postcard::to_stdvec(&saved).unwrap_or_default()).await?;
    }
    Ok(saved)
}

/// The policies of all sources by name, or `None` while one has neither delivered nor been saved.
fn policies(followed: &Followed, saved: &Saved) -> Option<BTreeMap<Arc<str>, Policy>> {
    let mut all = BTreeMap::new();
    for source in &followed.sources {
        let last = saved.iter().find(|((name, origin), _)| *name == source.name && *origin == source.origin);
        let policies = source.policies.as_ref().or(last.map(|(_, policies)| policies))?;
        all.extend(policies.iter().map(|policy| (policy.name.clone(), whole(policy.clone()))));
    }
    Some(all)
}

/// Gives this Redis the whole limit. A local bucket in each daemon would multiply it.
fn whole(policy: Policy) -> Policy {
    let on_store_failure = match policy.on_store_failure {
        OnStoreFailure::Local => OnStoreFailure::Deny,
        other => other,
    };
    Policy { mode: Mode::Split, weights: BTreeMap::new(), wait: Micros::ZERO, on_store_failure, ..policy }
}

fn activate(config: &Config, core: &Core, policies: &BTreeMap<Arc<str>, Policy>) {
    let before = core.active();
    // Ids outlive a change, because a request in flight may look its policy up again.
    let ids: BTreeMap<&str, u32> =
        before.policies().map(|active| (&*active.policy.name, active.id)).collect();
    let mut unused = (0..u32::MAX).filter(|id| before.policy(*id).is_none());
    let compile = |policy: &Policy| {
        let id = ids.get(&*policy.name).copied().or_else(|| unused.next()).unwrap_or_default();
        let division = policy.divide(std::slice::from_ref(&config.region));
        let share =
            division.as_ref().and_then(|division| division.shares.first()).copied().unwrap_or_default();
        ActivePolicy::new(id, Arc::new(policy.clone()), division.as_ref(), share, None, core.metrics())
    };
    let (version, compiled) = (before.version + 1, policies.values().map(compile).collect());
    let next = ActivePolicies::new(version, compiled, config.unmatched == Unmatched::Allow, core.metrics());
    core.activate(next);
    core.denials().invalidate_all();
    for gone in before.policies().filter(|active| !policies.contains_key(&active.policy.name)) {
        core.metrics().remove_policy(&gone.policy.name);
    }
    core.metrics().policies_version.set(version.try_into().unwrap_or(i64::MAX));
    tracing::info!(version, policies = policies.len(), "policies are in use");
}
