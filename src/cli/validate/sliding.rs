//! Describes, for `quorate validate`, the guarantee of a sliding window or sliding log whose regions lease
//! from a pool.

use super::caveats::{charge_name, describe_failure, describe_overshoot, holds_without_store};
use super::topology::Topology;
use super::waits;
use quorate_quota::bucket::SlotExpiry;
use quorate_quota::lease_times::LIVENESS_DEFAULT;
use quorate_quota::limit::{Limit, Quota};
use quorate_quota::policy::{Division, Policy, RegionName};
use serde_json::{Value as Json, json};
use std::fmt::{Result, Write as _};

pub(super) struct Sliding<'a> {
    policy: &'a Policy,
    regions: &'a [RegionName],
    quota: Quota,
    slide: SlotExpiry,
    division: Division,
}

impl<'a> Sliding<'a> {
    /// `None` unless the policy is a sliding window or log with a pool.
    pub(super) fn of(policy: &'a Policy, regions: &'a [RegionName]) -> Option<Self> {
        let Limit::Quota(quota) = policy.limit else { return None };
        Some(Self { policy, regions, quota, slide: policy.slide()?, division: policy.divide(regions)? })
    }

    /// The guarantee as JSON, with the same fields as this limit has in `split` mode.
    pub(super) fn to_json(&self) -> Json {
        let Self { policy, regions, quota, slide, division } = self;
        let count = |tokens| policy.scale.count(tokens);
        let shares = regions.iter().zip(&division.shares);
        let parts = shares.map(|(region, share)| json!({ "region": &**region, "whole": count(share.cap()) }));
        json!({
            "name": &*policy.name,
            "domain": &*policy.domain,
            "mode": policy.mode.name(),
            "charge": charge_name(policy),
            "bound": {
                "algorithm": quota.algorithm.name(),
                "whole": quota.quota,
                "window_us": policy.slides_over().map(|window| window.0),
                "ttl_us": null,
                "in_one_window": count(division.burst + division.overshoot()),
                "counts_for_at_most_us": (slide.span + slide.grain).0,
                "holds_without_store": holds_without_store(policy),
            },
            "in_a_partition": parts.collect::<Vec<_>>(),
            "pool": { "whole": count(division.pool().1), "lease_us": LIVENESS_DEFAULT.0 },
        })
    }

    pub(super) fn describe(&self, text: &mut String, topology: &Topology) -> Result {
        let Self { policy, regions, quota, slide, division } = self;
        let (count, seconds) = (|tokens| policy.scale.count(tokens), quota.per.seconds());
        let longest = (slide.span + slide.grain).ceil_seconds();
        writeln!(
            text,
            "  each token counts for {seconds} to {longest} s, which allows for clock drift and rounding"
        )?;
        let note = topology.assumption_note(policy, regions.len());
        writeln!(text, "  each region has a reserve that no other can use{note}:")?;
        for (region, share) in regions.iter().zip(&division.shares) {
            writeln!(text, "    {region}: {}", count(share.burst))?;
        }
        writeln!(text, "  regions lease the other {} from the pool", count(division.pool().1))?;
        describe_overshoot(text, division.overshoot())?;
        waits::describe(text, policy, topology)?;
        writeln!(
            text,
            "  if a region's Redis loses its data, its reserve and its lease count as used for {seconds} s"
        )?;
        let local = format!(
            "  while a region's Redis does not answer it denies for {seconds} s, and then admits its reserve from memory"
        );
        describe_failure(text, policy, &local)
    }
}
