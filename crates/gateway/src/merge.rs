//! Merges the rate limit configurations of all regions' gateways (their Envoy-based proxies) into the
//! cluster's one set of policies.
//!
//! The replicated state records a digest (hash) of every policy that each region's gateway has. A region
//! writes a policy if its own gateway has changed it, or if no gateway has the version in force. It removes a
//! policy that no gateway has. After either step, every policy in force matches some gateway's version. So
//! regions whose gateways differ do not keep overwriting each other.

use super::source::SourceState;
use quorate_pool::GatewayConfig;
use quorate_quota::policy::{Policy, RegionName};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What the cluster has recorded: the policies in force, and each region's gateway configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    pub policies: Vec<Arc<Policy>>,
    /// The gateway configurations of all regions, with a digest of each policy.
    pub configs: Vec<GatewayConfig>,
}

/// The update that a region should submit to the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The region's current gateway configurations, which replace its recorded ones.
    pub configs: Vec<GatewayConfig>,
    /// The cluster's complete new set of policies. `None` if no policy changes.
    pub policies: Option<Vec<Policy>>,
}

/// A hash of a policy's contents that is the same in every region. It ignores the state that the cluster adds
/// to a policy, such as a pending change of time zone.
#[must_use]
pub fn digest(policy: &Policy) -> u64 {
    let hash = blake3::hash(&postcard::to_stdvec(&policy.as_written()).unwrap_or_default());
    hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// The update that `region` should propose, or `None` if the cluster already reflects the region's
/// configuration `sources`.
#[must_use]
pub fn propose(recorded: &Recorded, region: &RegionName, sources: &[SourceState]) -> Option<Proposal> {
    let (before, others): (Vec<_>, Vec<_>) = recorded.configs.iter().partition(|c| c.region == *region);
    let configs = region_configs(&before, region, sources);
    // A region without a configuration from any source changes no policies, and leaves them to the operator.
    let is_following = sources.iter().any(|source| source.policies.is_some());
    let all: Vec<&GatewayConfig> = others.into_iter().chain(&configs).collect();
    let policies = is_following.then(|| merge(&recorded.policies, &before, &all, sources)).flatten();
    let is_recorded = before.len() == configs.len() && configs.iter().all(|config| before.contains(&config));
    (policies.is_some() || !is_recorded).then_some(Proposal { configs, policies })
}

/// The gateway configurations to record for `region`, given its `sources` and the ones recorded `before`.
fn region_configs(
    before: &[&GatewayConfig],
    region: &RegionName,
    sources: &[SourceState],
) -> Vec<GatewayConfig> {
    let delivered = sources.iter().filter_map(|source| {
        let digests = source.policies.as_ref()?.iter().map(|p| (p.name.clone(), digest(p))).collect();
        let (source, origin) = (source.name.clone(), source.origin.clone());
        Some(GatewayConfig { region: region.clone(), source, origin, digests })
    });
    let mut configs: Vec<GatewayConfig> = delivered.collect();
    if configs.len() < sources.len() {
        // Some source has not delivered a configuration yet, so keep the recorded ones. Keep even those of
        // removed sources, since the pending source may be their replacement.
        for &old in before {
            if configs.iter().all(|new| new.source != old.source) {
                configs.push(old.clone());
            }
        }
    }
    configs
}

/// The cluster's new set of policies, or `None` if nothing changes. `before` has this region's recorded
/// configurations, and `all` has every region's current ones.
fn merge(
    in_force: &[Arc<Policy>],
    before: &[&GatewayConfig],
    all: &[&GatewayConfig],
    sources: &[SourceState],
) -> Option<Vec<Policy>> {
    let followed = in_force.iter().filter(|policy| policy.gateway.is_some());
    let current: BTreeMap<&str, &Policy> = followed.map(|policy| (&*policy.name, &**policy)).collect();
    let mut next = current.clone();
    next.retain(|name, _| all.iter().any(|config| config.digests.contains_key(*name)));
    for source in sources {
        let previous = before.iter().find(|config| config.source == source.name);
        for policy in source.policies.iter().flat_map(|policies| policies.iter()) {
            // A policy that this source reports for the first time does not count as changed. So a new region
            // with an old configuration rolls nothing back.
            let known = previous.and_then(|config| config.digests.get(&policy.name));
            let has_changed = known.is_some_and(|known| *known != digest(policy));
            let in_force = next.get(&*policy.name).map(|p| digest(p));
            let is_held_by_a_gateway = in_force.is_some_and(|in_force| {
                all.iter().any(|config| config.digests.get(&policy.name) == Some(&in_force))
            });
            // Write nothing if this version is already in force, since another region may have made the same
            // change.
            if (has_changed || !is_held_by_a_gateway) && in_force != Some(digest(policy)) {
                next.insert(&policy.name, policy);
            }
        }
    }
    // Keep the operator's own policies. A gateway's policy replaces one of the same name, and inherits its
    // counts.
    let own = in_force.iter().filter(|p| p.gateway.is_none() && !next.contains_key(&*p.name));
    (next != current).then(|| own.map(|policy| &**policy).chain(next.values().copied()).cloned().collect())
}

/// For each gateway configuration, two lists of policy names. The first has the policies whose version in it
/// is not the one in force. The second has those that it lacks, although the same source has them in another
/// region.
pub fn differences(recorded: &Recorded) -> impl Iterator<Item = (&GatewayConfig, [Vec<&str>; 2])> {
    let followed = recorded.policies.iter().filter(|policy| policy.gateway.is_some());
    let in_force: BTreeMap<&str, u64> = followed.map(|policy| (&*policy.name, digest(policy))).collect();
    recorded.configs.iter().map(move |config| {
        let differs = config.digests.iter().filter(|(name, digest)| in_force.get(&***name) != Some(digest));
        let local = || recorded.configs.iter().filter(|other| other.region == config.region);
        // Regions may name their sources differently. So another region's source is also compared if this
        // region has no source of that name.
        let peers = || {
            let is_peer =
                |c: &&GatewayConfig| c.source == config.source || local().all(|l| l.source != c.source);
            recorded.configs.iter().filter(is_peer)
        };
        let lacks = in_force.keys().copied().filter(|name| {
            local().all(|c| !c.digests.contains_key(*name)) && peers().any(|c| c.digests.contains_key(*name))
        });
        (config, [differs.map(|(name, _)| &**name).collect(), lacks.collect()])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quorate_config::envoy_ratelimit::from_files;

    /// A source with a limit per minute for each key `k0`, `k1`, … whose amount is not zero.
    fn source(amounts: &[u8]) -> SourceState {
        let limits = amounts.iter().enumerate().filter(|(_, amount)| **amount > 0);
        let limits = limits
            .map(|(k, n)| format!("{{ key: k{k}, rate_limit: {{ unit: minute, requests_per_unit: {n} }} }}"));
        let text = format!("{{ domain: d, descriptors: [{}] }}", limits.collect::<Vec<_>>().join(", "));
        let policies = from_files(&[("f".into(), text)]).unwrap().policies;
        SourceState { policies: Some(policies.into()), ..SourceState::default() }
    }

    /// Commits a region's proposal, and returns whether there was one.
    fn step(recorded: &mut Recorded, region: usize, sources: &[SourceState]) -> bool {
        let region: RegionName = region.to_string().into();
        let Some(Proposal { configs, policies }) = propose(recorded, &region, sources) else { return false };
        recorded.configs.retain(|config| config.region != region);
        recorded.configs.extend(configs);
        if let Some(policies) = policies {
            recorded.policies = policies.into_iter().map(Arc::new).collect();
        }
        true
    }

    fn limits(recorded: &Recorded) -> Vec<String> {
        recorded.policies.iter().map(|policy| format!("{} {}", policy.name, policy.limit)).collect()
    }

    #[test]
    fn new_silent_and_departing_regions_change_no_limit() {
        let mut recorded = Recorded::default();
        step(&mut recorded, 0, &[source(&[5, 7])]);
        step(&mut recorded, 1, &[source(&[])]);
        step(&mut recorded, 1, &[source(&[4])]);
        let found: Vec<_> = differences(&recorded).map(|(_, names)| names).collect();
        assert_eq!(found, [[vec![], vec![]], [vec!["d.k0"], vec!["d.k1"]]]);
        assert!(!step(&mut recorded, 0, &[SourceState::default()]));
        assert!(step(&mut recorded, 1, &[]) && step(&mut recorded, 0, &[]) && recorded.configs.is_empty());
        assert_eq!(limits(&recorded), ["d.k0 5 per minute", "d.k1 7 per minute"]);
    }

    #[test]
    fn a_calendar_that_the_pool_adds_is_no_difference() {
        let mut recorded = Recorded::default();
        step(&mut recorded, 0, &[source(&[5])]);
        Arc::make_mut(&mut recorded.policies[0]).calendar = Some(Arc::default());
        assert!(!step(&mut recorded, 0, &[source(&[5])]));
    }

    #[test]
    fn a_change_that_another_region_has_made_makes_no_version() {
        let mut recorded = Recorded::default();
        step(&mut recorded, 0, &[source(&[5])]);
        step(&mut recorded, 1, &[source(&[5])]);
        step(&mut recorded, 0, &[source(&[6])]);
        Arc::make_mut(&mut recorded.policies[0]).calendar = Some(Arc::default());
        assert_eq!(propose(&recorded, &"1".into(), &[source(&[6])]).unwrap().policies, None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn regions_come_to_rest_and_agree_once_their_gateways_do(
            changes in prop::collection::vec((0..3_usize, [0..3_u8, 0..3, 0..3]), 0..10),
        ) {
            let mut recorded = Recorded::default();
            let mut sources = [(); 3].map(|()| [SourceState::default()]);
            for (region, amounts) in changes.into_iter().chain((0..3).map(|region| (region, [2, 0, 1]))) {
                sources[region] = [source(&amounts)];
                for region in [region, 0, 1, 2] {
                    step(&mut recorded, region, &sources[region]);
                }
                prop_assert!((0..3).all(|region| !step(&mut recorded, region, &sources[region])));
            }
            prop_assert_eq!(limits(&recorded), ["d.k0 2 per minute", "d.k2 1 per minute"]);
        }
    }
}
