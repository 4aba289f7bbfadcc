//! Shows which tenants use the *shared* limits (those with `yield` or `fair_by`, which divide one bucket
//! among tenants), and which buckets are paused.

use super::bucket::running_bucket;
use crate::Admin;
use quorate_limiter::shares::TenantRates;
use quorate_quota::amount::{MICROS_PER_TOKEN, Micros};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::{Class, Sharing};
use quorate_server::state::{PauseList, PauseState, TenantState};
use quorate_telemetry::metrics::{PolicyLabel, TenantResultLabels};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most tenants of a bucket or policy that a region lists by name. The others are added up by class.
const NAMED_MAX: usize = 10;
/// The most policies that get metrics by tenant.
const POLICIES_MAX: usize = 100;
/// The metric label for the sum of the tenants that are not listed by name.
const OTHERS: &str = "(others)";

/// The busiest tenants of one shared bucket in this region.
pub fn tenants_here(admin: &Admin, policy: u32, bucket: BucketId) -> Option<Vec<TenantState>> {
    let (active, shared) = (admin.core().active(), admin.core().shares().get(policy, &bucket)?);
    Some(busiest(admin, active.policy(policy)?.policy.floors()?, shared.rates(), NAMED_MAX))
}

/// Adds up the `rates` of each tenant across buckets, and names the `named_max` busiest tenants.
fn busiest(admin: &Admin, sharing: &Sharing, rates: Vec<TenantRates>, named_max: usize) -> Vec<TenantState> {
    let add =
        |sum: &mut [i64; 3], more: [i64; 3]| *sum = [0, 1, 2].map(|at| sum[at].saturating_add(more[at]));
    let mut sums = BTreeMap::<(Class, Arc<str>), [i64; 3]>::new();
    for TenantRates { class, name, asked, admitted, yielded } in rates {
        add(sums.entry((class, name)).or_default(), [asked.0, admitted.0, yielded.0]);
    }
    let mut ranked = Vec::from_iter(sums.into_iter().filter(|(_, [asked, ..])| *asked > 0));
    ranked.sort_by_key(|(_, [asked, ..])| Reverse(*asked));
    let mut others = BTreeMap::<Class, [i64; 3]>::new();
    for ((class, _), rates) in ranked.split_off(ranked.len().min(named_max)) {
        add(others.entry(class).or_default(), rates);
    }
    let state = |class, tenant, [asked, admitted, yielded]: [i64; 3]| {
        let (region, class) = (admin.config().region.to_string(), sharing.name_of(class));
        TenantState { region, class, tenant, asked, admitted, yielded }
    };
    let named = ranked.into_iter().map(|((class, name), rates)| state(class, Some(name.to_string()), rates));
    named.chain(others.into_iter().map(|(class, rates)| state(class, None, rates))).collect()
}

/// The time left of a `bucket`'s pause. For a quota, `start` is the start of the bucket's window.
pub fn pause_of(admin: &Admin, id: u32, bucket: BucketId, start: Option<Micros>) -> Option<Micros> {
    let (core, active) = (admin.core(), admin.core().active());
    let policy = &active.policy(id)?.policy;
    let (now, _) = core.time().now().zip(policy.pause_max())?;
    let in_window = |name| start.and_then(|start| policy.window_bucket(name, start)).unwrap_or(name);
    let running = core.pauses().running(now);
    let (_, pause) = running.iter().find(|(name, pause)| pause.policy == id && in_window(*name) == bucket)?;
    Some(pause.until - now)
}

pub fn pauses(admin: &Admin) -> PauseList {
    let (core, active) = (admin.core(), admin.core().active());
    let now = core.time().now().unwrap_or(Micros::MAX);
    let running = core.pauses().running(now);
    let states = running.iter().filter_map(|(name, pause)| {
        let known = active.policy(pause.policy)?;
        Some(PauseState {
            policy: known.policy.name.to_string(),
            bucket: running_bucket(admin, known, name).0.to_string(),
            what: pause.values.to_string(),
            left_ms: (pause.until - now).ceil_millis(),
        })
    });
    let mut pauses = Vec::from_iter(states);
    pauses.sort_by(|a, b| (&a.policy, b.left_ms).cmp(&(&b.policy, a.left_ms)));
    PauseList { pauses }
}

pub fn update_metrics(admin: &Admin) {
    let (core, active) = (admin.core(), admin.core().active());
    let mut rates = BTreeMap::<u32, Vec<TenantRates>>::new();
    for shared in core.shares().all() {
        rates.entry(shared.policy).or_default().extend(shared.rates());
    }
    // If there is an admin token but metrics can be read without it, they must name no tenant.
    let are_open = admin.config().admin_token.is_some() && !admin.config().admin_reads_need_token;
    let (mut series, named_max) = (Vec::new(), if are_open { 0 } else { NAMED_MAX });
    for (id, rates) in rates.into_iter().take(POLICIES_MAX) {
        let Some(policy) = active.policy(id).map(|active| &active.policy) else { continue };
        for of in policy.floors().map(|sharing| busiest(admin, sharing, rates, named_max)).unwrap_or_default()
        {
            for (result, rate) in [("asked", of.asked), ("admitted", of.admitted), ("yielded", of.yielded)] {
                let tenant = of.tenant.clone().unwrap_or_else(|| OTHERS.into());
                let labels = TenantResultLabels {
                    policy: policy.name.to_string(),
                    class: of.class.clone(),
                    tenant,
                    result,
                };
                series.push((labels, rate as f64 / MICROS_PER_TOKEN as f64));
            }
        }
    }
    core.metrics().shared.set(series);

    let pausable = active.policies().filter(|of| of.policy.pause_max().is_some()).take(POLICIES_MAX);
    let mut paused = BTreeMap::from_iter(pausable.map(|of| (of.policy.name.to_string(), 0.0)));
    for PauseState { policy, .. } in pauses(admin).pauses {
        paused.entry(policy).and_modify(|count| *count += 1.0);
    }
    core.metrics()
        .paused
        .set(paused.into_iter().map(|(policy, count)| (PolicyLabel { policy }, count)).collect());
}
