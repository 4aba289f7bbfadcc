//! Describes the guarantee of a fixed-window quota for `quorate validate`, as text and as JSON.

use super::caveats::{charge_name, describe_overshoot, holds_without_store, without_store};
use super::topology::Topology;
use super::waits;
use quorate_quota::guarantee::{QuotaGuarantee, QuotaPool};
use quorate_quota::lease_times::LIVENESS_DEFAULT;
use quorate_quota::limit::Period;
use quorate_quota::policy::Policy;
use serde_json::{Value as Json, json};
use std::fmt::{Result, Write};

pub(super) fn to_json(policy: &Policy, guarantee: &QuotaGuarantee) -> Json {
    let micro = |tokens| policy.scale.shown(tokens).0;
    let parts = guarantee.shares.iter().map(|(region, share)| {
        json!({ "region": &**region, "burst_micro": micro(share.burst), "overdraft_micro": micro(share.overdraft) })
    });
    let pool = guarantee.pool.map(|allotments| {
        json!({ "burst_micro": micro(allotments.pool), "loan_max_micro": micro(allotments.unspent_max), "lease_us": allotments.held_for.0 })
    });
    json!({
        "name": &*policy.name,
        "domain": &*policy.domain,
        "mode": policy.mode.name(),
        "charge": charge_name(policy),
        "quota": {
            "per": guarantee.quota.per.to_string(),
            "time_zone": policy.zone_name().unwrap_or("UTC"),
            "quota_micro": micro(guarantee.per_window),
            "overshoot_micro": micro(guarantee.overshoot),
            "around_a_turn_micro": micro(guarantee.around_boundary()),
            "holds_without_store": holds_without_store(policy),
        },
        "in_a_partition": parts.collect::<Vec<_>>(),
        "pool": pool,
    })
}

pub(super) fn describe(
    text: &mut String,
    policy: &Policy,
    guarantee: &QuotaGuarantee,
    topology: &Topology,
) -> Result {
    let QuotaGuarantee { quota, overshoot, shares: parts, pool, .. } = guarantee;
    if quota.per == Period::Never {
        writeln!(text, "  only registered customers have credit, and no region has a reserve of it")?;
        return without_store(text, policy);
    }
    let tokens = |tokens| policy.scale.count(tokens);
    let zone = policy.zone_name().unwrap_or("UTC");
    writeln!(text, "  windows ({}, {zone}) turn by the clocks of a majority of the regions", quota.per)?;
    writeln!(
        text,
        "  around a turn up to {} may pass in a short time, the end of one window's and the beginning of the next's",
        tokens(guarantee.around_boundary())
    )?;
    let which = if pool.is_some() {
        "in a partition each region keeps, as far as it has not spent it"
    } else {
        "each region has"
    };
    writeln!(text, "  {which}{}:", topology.assumption_note(policy, parts.len()))?;
    for (region, share) in parts {
        let above = if share.overdraft.is_positive() {
            format!(", and {} above the quota", tokens(share.overdraft))
        } else {
            String::new()
        };
        writeln!(text, "    {region}: {}{above}", tokens(share.burst))?;
    }
    match pool {
        Some(pool) => {
            describe_pool(text, policy, pool)?;
            if guarantee.is_too_short_for_pool(topology.rtt) {
                writeln!(
                    text,
                    "  a window is hardly longer than tokens take to move between regions: where demand moves, a token bucket carries more"
                )?;
            }
            describe_overshoot(text, *overshoot)?;
            waits::describe(text, policy, topology)?;
        }
        None => writeln!(
            text,
            "  the daemon keeps an account: a Redis that loses its data costs a bucket a hundredth of its region's part (with replicas a tenth), and what was under way"
        )?,
    }
    without_store(text, policy)
}

fn describe_pool(text: &mut String, policy: &Policy, pool: &QuotaPool) -> Result {
    let (rest, unspent) = (policy.scale.count(pool.pool), policy.scale.count(pool.unspent_max));
    if policy.has_standing_allotments() {
        let lease = LIVENESS_DEFAULT.ceil_seconds();
        writeln!(text, "    and its lease of every window, until its `liveness` ends: {lease} s by default")?;
        return writeln!(
            text,
            "  the pool leases the rest, {rest}, in fractions that stay from one window to the next"
        );
    }
    writeln!(
        text,
        "    and what it has been allotted of the rest and not spent, mostly no more than {unspent}, until the window ends"
    )?;
    writeln!(
        text,
        "  the rest, {rest}, is allotted to the regions that ask for it; when little is left, idle regions return what they have, reserves too"
    )
}
