//! Describes the guarantee of a token bucket for `quorate validate`, as text and as JSON.

use super::caveats::{charge_name, describe_overshoot, holds_without_store, without_store};
use super::numbers::{number, per_second, tokens};
use super::topology::Topology;
use super::waits;
use quorate_quota::amount::Tokens;
use quorate_quota::guarantee::{Guarantee, PoolThroughput, drift_ppm};
use quorate_quota::policy::{Policy, Share};
use serde_json::{Value as Json, json};
use std::fmt::Write as _;

pub fn to_json(policy: &Policy, guarantee: &Guarantee) -> Json {
    let parts: Vec<Json> = guarantee
        .shares
        .iter()
        .map(|(region, share)| {
            json!({
                "region": &**region,
                "rate_micro_per_s": share.rate.discount(drift_ppm(guarantee.shares.len())).0,
                "burst_micro": share.burst.0,
                "overdraft_micro": share.overdraft.0,
            })
        })
        .collect();
    let pool = guarantee.pool.map(|throughput| {
        json!({
            "rate_micro_per_s": throughput.rate.0,
            "burst_micro": throughput.burst.0,
            "lease_us": throughput.lease.0,
            "move_time_us": throughput.move_time.0,
            "alone_max_micro_per_s": throughput.single_region_rate_max.0,
            "moving_max_micro_per_s": throughput.moving_demand_rate_max.0,
            "burst_needed_micro": throughput.burst_needed.0,
        })
    });
    json!({
        "name": &*policy.name,
        "domain": &*policy.domain,
        "mode": policy.mode.name(),
        "charge": charge_name(policy),
        "bound": {
            "burst_micro": guarantee.burst.0,
            "overshoot_micro": guarantee.overshoot.0,
            "rate_micro_per_s": guarantee.rate.0,
            "rounding_ppm": guarantee.rounding_ppm(),
            "holds_without_store": holds_without_store(policy),
        },
        "in_a_partition": parts,
        "pool": pool,
    })
}

pub fn describe(
    text: &mut String,
    policy: &Policy,
    guarantee: &Guarantee,
    topology: &Topology,
) -> std::fmt::Result {
    let Guarantee { limit, rate, overshoot, shares: parts, pool, .. } = guarantee;
    if guarantee.rounding_ppm() > 1_000 {
        let lost = number(guarantee.rounding_ppm().saturating_mul(100));
        writeln!(
            text,
            "  the rate is enforced in millionths of a token a second: {} of it, {lost}% less than written",
            per_second(*rate)
        )?;
    }
    let note = topology.assumption_note(policy, parts.len());
    let drift = drift_ppm(parts.len());
    writeln!(text, "  each region always has{}{note}:", if drift > 0 { ", less 1% for clocks" } else { "" })?;
    for (region, share) in parts {
        writeln!(text, "    {region}: {}", share_text(share, drift))?;
    }
    if let Some(throughput) = pool {
        describe_pool(text, guarantee, throughput)?;
        describe_overshoot(text, *overshoot)?;
        waits::describe(text, policy, topology)?;
        let little = parts.iter().any(|(_, share)| share.cap() < Tokens::whole(1));
        if little && limit.burst > 0 && !policy.wait.is_positive() {
            writeln!(
                text,
                "  a region's own part is less than one request, and none waits here: the first one for a bucket is denied, and may come back after a \
                 second; a larger part (`reserve`, `max_overshoot`), or a `wait`, lets it through"
            )?;
        }
    }
    without_store(text, policy)
}

fn describe_pool(text: &mut String, guarantee: &Guarantee, throughput: &PoolThroughput) -> std::fmt::Result {
    let least_reserve = guarantee.shares.iter().map(|(_, share)| share.cap()).min().unwrap_or_default();
    writeln!(
        text,
        "  the pool leases the rest: {}, burst {}; one region alone can have {}, burst {}",
        per_second(throughput.rate),
        tokens(throughput.burst),
        per_second(throughput.single_region_rate_max),
        tokens(throughput.burst + least_reserve),
    )?;
    let move_ms = throughput.move_time.ceil_millis();
    writeln!(
        text,
        "  demand that moves between regions is carried up to {} (tokens take {move_ms} ms to move: a round trip and the gap between asks)",
        per_second(throughput.moving_demand_rate_max),
    )?;
    if throughput.is_short_of_burst(guarantee) {
        writeln!(
            text,
            "  that is less than the rate: a burst of {} or more, a larger reserve, or demand that stays where it is carries more",
            throughput.burst_needed.ceil_to_whole().floor(),
        )?;
    }
    Ok(())
}

fn share_text(share: &Share, drift_ppm: i64) -> String {
    let mut text = format!("{}, burst {}", per_second(share.rate.discount(drift_ppm)), tokens(share.burst));
    if share.overdraft.is_positive() {
        let _ = write!(text, ", and {} above the limit", tokens(share.overdraft));
    }
    if *share == Share::default() {
        text = "nothing".to_owned();
    }
    text
}
