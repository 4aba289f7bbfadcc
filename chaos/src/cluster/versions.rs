//! Derives the versions of a bucket's limit from the run's policy and membership changes.

use crate::workload::Load;
use quorate_checks::oracle::{LimitVersion, Renewal};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{Customer, CustomerId, Customers, limit_of};
use quorate_quota::limit::{Algorithm, Limit};
use quorate_quota::policy::{Division, OnPartition, Policy, RegionName};

/// An answer this close to a window's end may belong to either window.
const BOUNDARY: Micros = Micros::seconds(1);

/// A change of the policies or the members, with the configuration that results.
#[derive(Clone, Debug)]
pub struct ConfigChange {
    pub sent: Micros,
    /// When the harness first saw the change settled.
    pub settled: Option<Micros>,
    pub policies: Vec<Policy>,
    /// In the cluster's order.
    pub members: Vec<RegionName>,
}

/// The policies in force and the regions that share them.
#[derive(Clone, Copy, Debug)]
pub struct ClusterConfig<'t> {
    pub policies: &'t [Policy],
    /// In the cluster's order.
    pub members: &'t [RegionName],
}

/// The versions of a limit under `first` and after each change.
///
/// `changes` are in the order sent. `regions` lists all regions of the run, members or not.
#[must_use]
pub fn versions(
    first: ClusterConfig<'_>,
    changes: &[ConfigChange],
    load: &Load,
    regions: &[RegionName],
) -> Vec<LimitVersion> {
    let Some(mut last) = version(first, load, regions, Micros::ZERO) else { return Vec::new() };
    let mut versions = vec![last.clone()];
    for (number, change) in changes.iter().enumerate() {
        let config = ClusterConfig { policies: &change.policies, members: &change.members };
        let Some(next) = version(config, load, regions, change.sent) else { continue };
        last = last.changing_to(change.sent, &next);
        versions.push(last.clone());
        // If the next change was sent before this one settled, all their versions count until the next one
        // settles.
        let sent_next = changes.get(number + 1).map_or(Micros::MAX, |next| next.sent);
        if let Some(settled) = change.settled.filter(|settled| *settled <= sent_next) {
            last = LimitVersion { from: settled, ..next };
            versions.push(last.clone());
        }
    }
    versions
}

/// The limit under one configuration, or `None` if the policy is missing or unlimited.
#[must_use]
pub fn version(
    config: ClusterConfig<'_>,
    load: &Load,
    regions: &[RegionName],
    from: Micros,
) -> Option<LimitVersion> {
    let policy = config.policies.iter().find(|p| *p.name == *load.policy)?;
    if load.terms_under(policy).is_some_and(|terms| terms.is_suspended) {
        return Some(LimitVersion { from, mode: policy.mode.into(), ..LimitVersion::default() });
    }
    let division = divide(policy, load, config.members)?;
    let mut version = LimitVersion {
        credit: credit_behind(policy, load, config).unwrap_or_default(),
        plan_left: plan_left(policy, load, config),
        spent: spent(policy, load),
        on_partition: division.pooled.then(|| policy.effective_on_partition()),
        on_store_failure: policy.on_store_failure,
        ..LimitVersion::of(from, policy.mode, &division)
    };
    let member = |region: &RegionName| config.members.iter().position(|member| member == region);
    for parts in [&mut version.reserves, &mut version.parts_max] {
        let part = |region| member(region).and_then(|at| parts.get(at)).copied().unwrap_or_default();
        *parts = regions.iter().map(part).collect();
    }
    Some(version)
}

/// The load's own limit in millionths, which the oracle counts whatever the policy's buckets do.
fn divide(policy: &Policy, load: &Load, members: &[RegionName]) -> Option<Division> {
    let own = Policy { limit: limit_of(load.terms_under(policy), policy), ..policy.clone() };
    let mut division = own.divide(members)?;
    let of_shares = division.shares.iter_mut().flat_map(|share| [&mut share.burst, &mut share.overdraft]);
    of_shares.chain([&mut division.burst]).for_each(|tokens| *tokens = policy.scale.shown(*tokens));
    Some(division)
}

/// See [`LimitVersion::credit`].
fn credit_behind(quota: &Policy, load: &Load, config: ClusterConfig<'_>) -> Option<(Tokens, Tokens)> {
    let credit = config.policies.iter().find(|credit| Some(&credit.name) == quota.then.as_ref())?;
    let (division, spent) = (divide(credit, load, config.members)?, spent(credit, load));
    // Each region may have all of it in a fault.
    let opens = credit.on_partition == Some(OnPartition::Local) || credit.on_store_failure.allows();
    let in_faults = division.burst.mul_div(if opens { config.members.len() as i64 } else { 0 }, 1);
    Some((division.burst - spent, spent + division.overshoot() + in_faults))
}

/// See [`LimitVersion::plan_left`]. It leaves out the quotas whose windows are shorter than the load.
fn plan_left(quota: &Policy, load: &Load, config: ClusterConfig<'_>) -> Option<Tokens> {
    let length = Micros::from_duration(load.to);
    let lasts = |other: &Policy| matches!(other.limit, Limit::Quota(own) if own.per.shortest() > length);
    let plan = config.policies.iter().filter(|other| quota.then.is_some() && other.then == quota.then);
    let others = plan.filter(|other| other.name != quota.name && lasts(other));
    others.filter_map(|other| Some(divide(other, load, config.members)?.burst - spent(other, load))).min()
}

fn spent(policy: &Policy, load: &Load) -> Tokens {
    load.spent.iter().filter(|(name, _)| **name == *policy.name).map(|(_, spent)| Tokens::whole(*spent)).sum()
}

/// How the load's quota comes back in a run from the Unix time `began` until the true time `end`, if it does.
#[must_use]
pub fn renewal(policies: &[Policy], load: &Load, began: Micros, end: Micros) -> Option<Renewal> {
    let policy = policies.iter().find(|p| *p.name == *load.policy)?;
    let Limit::Quota(quota) = policy.limit else { return None };
    let (mut customer_map, name, length) =
        (Customers::default(), load.customer(policy).unwrap_or_default(), quota.per.shortest());
    customer_map.put(Customer::unknown(name).changed(
        load.terms_under(policy).cloned(),
        std::iter::empty(),
        began,
    ));
    match customer_map.window_at(policy, CustomerId::of(name).mark(BucketId([0; 16])), began - BOUNDARY) {
        Some(window) => (window.end <= began + end + BOUNDARY)
            .then(|| Renewal::Fixed { first: window.end - began, length }),
        None => (length <= end || quota.algorithm == Algorithm::SlidingWindow)
            .then_some(Renewal::Sliding { length }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Transport;
    use quorate_quota::amount::Rate;
    use std::path::Path;
    use std::time::Duration;

    fn policies(rate: u32) -> Vec<Policy> {
        let yaml = format!(
            "policies: [ {{ name: p, domain: d, match: [ {{ key: k }} ], limit: {{ rate: {rate}/s, burst: 900 }}, mode: strict }} ]"
        );
        quorate_config::policies::parse(Path::new("p"), &yaml, None).expect("policies")
    }

    fn load() -> Load {
        Load {
            spent: Vec::new(),
            policy: "p".into(),
            domain: "d".into(),
            bucket: Vec::new(),
            customers: Vec::new(),
            pace: Vec::new(),
            cost: 1,
            from: Duration::ZERO,
            to: Duration::ZERO,
            transport: Transport::Http,
        }
    }

    fn rates(changes: &[(i64, Option<i64>, u32)]) -> Vec<(i64, Rate)> {
        let load = load();
        let members: [RegionName; 2] = ["a".into(), "b".into()];
        let change = |(sent, settled, rate): &(i64, Option<i64>, u32)| ConfigChange {
            sent: Micros(*sent),
            settled: settled.map(Micros),
            policies: policies(*rate),
            members: members.to_vec(),
        };
        let changes: Vec<ConfigChange> = changes.iter().map(change).collect();
        let first = ClusterConfig { policies: &policies(50), members: &members };
        let versions = versions(first, &changes, &load, &members);
        versions.iter().map(|e| (e.from.0, e.rate)).collect()
    }

    #[test]
    fn the_larger_limit_applies_until_a_change_settles() {
        let per = Rate::per_second;
        assert_eq!(rates(&[(10, Some(20), 5)]), [(0, per(50)), (10, per(50)), (20, per(5))]);
        assert_eq!(rates(&[(10, None, 70)]), [(0, per(50)), (10, per(70))], "the change never settled");
        let overlapping = rates(&[(10, Some(40), 5), (20, Some(40), 7)]);
        assert_eq!(overlapping, [(0, per(50)), (10, per(50)), (20, per(50)), (40, per(7))]);
    }

    #[test]
    fn only_members_have_reserves_indexed_by_region() {
        let regions: Vec<RegionName> = ["b", "c", "a"].map(Into::into).to_vec();
        let members: Vec<RegionName> = ["a", "b"].map(Into::into).to_vec();
        let config = ClusterConfig { policies: &policies(100), members: &members };
        let version = version(config, &load(), &regions, Micros::ZERO).expect("an edition");
        let [b, c, a] = [0, 1, 2].map(|region| version.reserve(region).0);
        assert_eq!((a, b, c), (Rate::per_second(1), Rate::per_second(1), Rate::ZERO), "2% among two");
    }
}
