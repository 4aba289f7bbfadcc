//! Gives a standalone daemon (one without a cluster) its policies, from the gateway's configuration. It also
//! saves xDS configurations in Redis, so that a new daemon can start before its management server answers.

use super::time::RedisTime;
use quorate_config::{Config, GatewaySource, Unmatched};
use quorate_gateway::{Followed, GatewayFollower};
use quorate_limiter::Core;
use quorate_limiter::active::{ActivePolicies, ActivePolicy};
use quorate_limiter::overrides::upgraded_at;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Mode, OnStoreFailure, Policy, share_counts};
use quorate_store::{AnyStore, RegionStore as _, StoreError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the gateway's configuration is saved again, in case Redis has lost it.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
const SAVE_RETRY: Duration = Duration::from_secs(1);
/// The most xDS management servers whose configurations one Redis keeps.
const SAVED_MAX: usize = 16;

/// What is saved in the store: the last configuration for each xDS node id and management server, oldest
/// first.
type SavedConfigs = Vec<((Arc<str>, Arc<str>), Arc<[Policy]>)>;

/// Records which counters in Redis each policy uses. It is saved in the store after [`SavedConfigs`]. Earlier
/// releases neither read nor write it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PolicyCounterNames {
    /// When this store was upgraded from an earlier release, or zero if none has used it: see
    /// [`upgraded_at`].
    upgraded_at: Micros,
    /// The name under which each policy counts, its [`Policy::counted_as`]. `None` if an earlier release has
    /// counted all policies under their own names.
    counted_as: Option<BTreeMap<Arc<str>, Option<Arc<str>>>>,
}

impl PolicyCounterNames {
    /// Sets which counters each policy uses. A policy that is new to this store continues the counters of a
    /// broader policy that matched its requests before.
    fn assign(&mut self, policies: &mut [Policy]) {
        share_counts(policies, |name| {
            self.counted_as.as_ref().map_or(Some(None), |known| known.get(name).cloned())
        });
        self.counted_as =
            Some(policies.iter().map(|policy| (policy.name.clone(), policy.counted_as.clone())).collect());
    }
}

pub(super) async fn follow(config: Config, core: Arc<Core>, store: AnyStore) {
    let gateway = config.gateway.clone().unwrap_or_default();
    let mut follower =
        GatewayFollower::start(&gateway, config.ratelimit.as_ref().is_some_and(|o| o.quota_mode), None);
    // Save only xDS configurations. A folder is available when a pod starts, and its path does not identify a
    // gateway.
    let saves_configs = gateway.sources.iter().all(|source| matches!(source, GatewaySource::Xds(_)));
    let (mut followed, mut save_at) = (Followed::default(), Instant::now());
    let (mut note, mut in_use, mut time) = (None, None, None);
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
            time.get_or_insert_with(|| RedisTime::new(config.clock_hold, store.now()))
                .follow(&core, store.now());
            if save_at <= Instant::now() {
                save_at = Instant::now() + SAVE_RETRY;
                if let Ok(current) = save(&store, &followed, saves_configs).await {
                    (note, has_changed, save_at) = (Some(current), true, Instant::now() + SAVE_INTERVAL);
                }
            }
        }
        let (saved, mut counts) = note.as_ref().filter(|_| has_changed).cloned().unwrap_or_default();
        if has_changed && let Some(mut next) = policies(&followed, &saved) {
            counts.assign(&mut next);
            let next = (next, counts.upgraded_at);
            if in_use.as_ref() != Some(&next) {
                activate(&config, &core, in_use.insert(next));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Saves in the store which counts the policies use and, if it `saves_configs`, the configurations of the
/// sources that are up to date. Returns everything that the store has saved.
async fn save(
    store: &AnyStore,
    followed: &Followed,
    saves_configs: bool,
) -> Result<(SavedConfigs, PolicyCounterNames), StoreError> {
    let before = store.read_note().await?;
    let (mut saved, rest): (SavedConfigs, _) = postcard::take_from_bytes(&before).unwrap_or_default();
    let mut counts = postcard::from_bytes(rest).unwrap_or_else(|_| {
        let upgraded_at = upgraded_at(store);
        PolicyCounterNames { upgraded_at, counted_as: (upgraded_at == Micros::ZERO).then(BTreeMap::new) }
    });
    for source in followed.sources.iter().filter(|source| saves_configs && source.problem.is_none()) {
        let Some(policies) = &source.policies else { continue };
        let key = (source.name.clone(), source.origin.clone());
        saved.retain(|(other, _)| *other != key);
        saved.push((key, Arc::clone(policies)));
    }
    saved.drain(..saved.len().saturating_sub(SAVED_MAX));
    if let Some(mut policies) = policies(followed, &saved) {
        counts.assign(&mut policies);
    }
    let note = postcard::to_stdvec(&(&saved, &counts)).unwrap_or_default();
    if note[..] != before[..] {
        store.write_note(note).await?;
    }
    Ok((saved, counts))
}

/// The policies of all gateway sources, sorted by name. `None` while some source has neither delivered a
/// configuration nor has a saved one.
fn policies(followed: &Followed, saved: &SavedConfigs) -> Option<Vec<Policy>> {
    let mut all = BTreeMap::new();
    for source in &followed.sources {
        let last = saved.iter().find(|((name, origin), _)| *name == source.name && *origin == source.origin);
        let policies = source.policies.as_ref().or(last.map(|(_, policies)| policies))?;
        all.extend(policies.iter().map(|policy| (policy.name.clone(), with_whole_limit(policy.clone()))));
    }
    Some(all.into_values().collect())
}

/// Rewrites the policy so that this Redis holds its whole limit, and the whole of each override.
/// `on_store_failure: local` becomes `deny`, since a bucket in each daemon's memory would multiply the limit.
fn with_whole_limit(policy: Policy) -> Policy {
    let on_store_failure = match policy.on_store_failure {
        OnStoreFailure::Local => OnStoreFailure::Deny,
        other => other,
    };
    Policy {
        mode: Mode::Split,
        weights: BTreeMap::new(),
        wait: Micros::ZERO,
        on_partition: None,
        on_store_failure,
        limit_override: None,
        ..policy
    }
    .as_written()
}

fn activate(config: &Config, core: &Core, (policies, upgraded_at): &(Vec<Policy>, Micros)) {
    let before = core.active();
    // A policy keeps its id across a change, because a request in flight may look its policy up again.
    let ids: BTreeMap<&str, u32> =
        before.policies().map(|active| (&*active.policy.name, active.id)).collect();
    let mut unused = (0..u32::MAX).filter(|id| before.policy(*id).is_none());
    let compile = |policy: &Policy| {
        let id = ids.get(&*policy.name).copied().or_else(|| unused.next()).unwrap_or_default();
        let division = policy.divide(std::slice::from_ref(&config.region));
        let share =
            division.as_ref().and_then(|division| division.shares.first()).copied().unwrap_or_default();
        ActivePolicy::new(id, Arc::new(policy.clone()), division.as_ref(), share, None, core.metrics())
            .with_whole_rate()
    };
    let (version, compiled) = (before.version + 1, policies.iter().map(compile).collect());
    let mut next =
        ActivePolicies::new(version, compiled, config.unmatched == Unmatched::Allow, core.metrics());
    next.customers.upgraded_at = *upgraded_at;
    core.activate(next);
    core.denials().invalidate_all();
    for gone in before
        .policies()
        .filter(|active| policies.binary_search_by_key(&&active.policy.name, |policy| &policy.name).is_err())
    {
        core.metrics().remove_policy(&gone.policy.name);
    }
    core.metrics().policies_version.set(version.try_into().unwrap_or(i64::MAX));
    quorate_logging::info!(version, policies = policies.len(), "policies are in use");
}
