//! Describes, as text and as JSON, the guarantee of a *counted* limit: a concurrency limit, or a sliding
//! window or log without a pool.

use super::caveats::{charge_name, describe_failure, holds_without_store};
use super::topology::Topology;
use super::waits;
use quorate_quota::counted::CountKind;
use quorate_quota::guarantee::counted::CountedGuarantee;
use quorate_quota::policy::Policy;
use serde_json::{Value as Json, json};
use std::fmt::Write as _;

pub(super) fn to_json(policy: &Policy, guarantee: &CountedGuarantee) -> Json {
    let parts: Vec<Json> = guarantee
        .shares
        .iter()
        .map(|(region, share)| json!({ "region": &**region, "whole": share }))
        .collect();
    let (kind, window, ttl) = match guarantee.kind {
        CountKind::Counters => ("sliding_window", Some(guarantee.span.0), None),
        CountKind::Log => ("sliding_log", Some(guarantee.span.0), None),
        CountKind::Permits => ("concurrent", None, Some(guarantee.span.0)),
    };
    json!({
        "name": &*policy.name,
        "domain": &*policy.domain,
        "mode": policy.mode.name(),
        "charge": charge_name(policy),
        "bound": {
            "algorithm": kind,
            "whole": guarantee.limit,
            "window_us": window,
            "ttl_us": ttl,
            "in_one_window": guarantee.bound(guarantee.span),
            "holds_without_store": holds_without_store(policy),
        },
        "in_a_partition": parts,
        "pool": guarantee.pool.map(|(whole, lease)| json!({ "whole": whole, "lease_us": lease.0 })),
    })
}

pub(super) fn describe(
    text: &mut String,
    policy: &Policy,
    guarantee: &CountedGuarantee,
    topology: &Topology,
) -> std::fmt::Result {
    let CountedGuarantee { kind, limit, span, shares: parts, pool } = guarantee;
    let seconds = span.ceil_seconds();
    match kind {
        CountKind::Log => writeln!(text, "  the stores' clocks measure the window")?,
        CountKind::Counters => writeln!(
            text,
            "  it admits {limit} at once, up to {} in {seconds} s around \
             the turn of a window, and {limit} in {seconds} s where traffic is steady",
            guarantee.bound(*span),
        )?,
        CountKind::Permits => writeln!(text, "  a permit that is not renewed ends after {seconds} s")?,
    }
    let note = topology.assumption_note(policy, parts.len());
    let has = if pool.is_some() { "a reserve" } else { "a part" };
    writeln!(text, "  each region has {has} of its own, in a partition or not{note}:")?;
    for (region, share) in parts {
        let share = match (share, pool) {
            (0, Some(_)) => "none".to_owned(),
            (0, None) => "nothing: it denies everything".to_owned(),
            _ => share.to_string(),
        };
        writeln!(text, "    {region}: {share}")?;
    }
    if let Some((whole, _)) = pool.filter(|_| policy.uses_all_permits_cut_off()) {
        writeln!(
            text,
            "  the pool lends all {whole} to whichever region needs them; one that is cut off has {whole} too"
        )?;
        waits::describe(text, policy, topology)?;
    } else if let Some((whole, lease)) = pool {
        writeln!(
            text,
            "  the pool lends the rest, {whole}, to whichever region needs them; one that is cut off keeps what it was lent for at most {} s, and its \
             holders are told no more",
            lease.ceil_seconds()
        )?;
        waits::describe(text, policy, topology)?;
    }
    let after_loss = match policy.counts_permits_later() {
        true => "counts each permit again when its holder renews it".to_owned(),
        false => format!("takes its part for used up, until the loss is {seconds} s ago"),
    };
    writeln!(text, "  the count is in each region's Redis alone: one that lost its data {after_loss}")?;
    describe_failure(
        text,
        policy,
        &format!(
            "  while a region's Redis does not answer the daemon counts in memory, as if its part were used up until that is {seconds} s ago; what it \
             admits is counted in Redis afterwards (unless the daemon ends before)"
        ),
    )
}
