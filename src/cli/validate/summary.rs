//! Summarizes a policy in a few lines, for `quorate validate`: its *bound* (the most that all regions
//! together admit), which requests wait for a lease, and what happens in a fault.

use super::numbers::{exact, tokens};
use super::partition::Partition;
use super::topology::Topology;
use super::waits::Waits;
use quorate_quota::amount::Tokens;
use quorate_quota::counted::CountKind;
use quorate_quota::guarantee::counted::CountedGuarantee;
use quorate_quota::limit::{Limit, Period};
use quorate_quota::policy::{
    Charging, Division, Mode, OnPartition, OnStoreFailure, Policy, RegionName, Share,
};
use std::fmt::Write as _;

pub(super) fn describe(policy: &Policy, topology: &Topology) -> String {
    let regions = topology.regions_of(policy);
    let title = format!("{} ({})", policy.name, policy.mode_name());
    let Some(division) = policy.divide(&regions) else {
        if let Some(per) = policy.meter {
            let (keys, rows) = (matches(policy), super::customers::meter_rows_text(policy, per));
            return format!(
                "{title}: {}, which never denies; {keys}\n  {:<10} {rows}\n",
                policy.limit_text(),
                "rows:"
            );
        }
        let does = match policy.limit {
            Limit::Exempt => "never denies, and no other policy counts the request",
            _ => "never denies",
        };
        return format!("{title}: {does}; {}\n", matches(policy));
    };
    let lines = [
        ("shadow:", policy.shadow.then(|| "nothing is denied; the rest applies once it is enforced".into())),
        (
            "unit:",
            policy.unit().map(|unit| {
                format!(
                    "{} tokens are {}; the lines below count tokens",
                    unit.per,
                    policy.amount_text(unit.per)
                )
            }),
        ),
        ("bound:", Some(bound(policy, &division, &regions) + &extra_bound_text(policy, &division))),
        ("then:", policy.then.as_ref().map(|name| format!("`{name}` pays what this quota cannot"))),
        ("waits:", Some(waits(policy, &division, topology) + &single_region_note(policy, &division))),
        ("partition:", Partition::of(policy, topology).map(|partition| partition.line())),
        ("no Redis:", without_store(policy).map(Into::into)),
        ("no share:", regions_without_share(policy, &division, &regions)),
    ];
    let lines = lines
        .into_iter()
        .chain(super::sharing::lines(policy))
        .filter_map(|(label, text)| Some(format!("  {label:<10} {}\n", text?)));
    format!("{title}: {}; {}\n{}", policy.limit_text(), matches(policy), lines.collect::<String>())
}

fn matches(policy: &Policy) -> String {
    let keys: Vec<_> = policy.matches.iter().map(ToString::to_string).collect();
    let scope = policy.scope.as_ref().map(|scope| format!("; {}", scope.to_string().escape_debug()));
    let cost =
        policy.cost.as_ref().map(|name| format!(", and charges the cost `{name}`")).unwrap_or_default();
    let (keys, domain) = (keys.join(", "), policy.domain.escape_debug());
    format!("matches {} in domain {domain}{cost}{}", keys.escape_debug(), scope.unwrap_or_default())
}

/// Says in words the most that all regions together admit of one bucket.
fn bound(policy: &Policy, division: &Division, regions: &[RegionName]) -> String {
    if let Some(CountedGuarantee { kind, limit, span, .. }) = CountedGuarantee::of(policy, regions) {
        let seconds = span.ceil_seconds();
        return match kind {
            CountKind::Log => format!("at most {limit} in any {seconds} s"),
            CountKind::Counters => format!("at most {limit} + {limit}·T/{seconds} in any T seconds"),
            CountKind::Permits => format!("at most {limit} at a time"),
        };
    }
    let amount = |amount: Tokens| match policy.limit {
        Limit::Quota(_) => policy.scale.count(amount).to_string(),
        _ => tokens(amount),
    };
    let (whole, overshoot) = (amount(division.burst), division.overshoot());
    let above = if overshoot.is_positive() { format!(" + {}", amount(overshoot)) } else { String::new() };
    let plan = if policy.plans.is_some() { " (without a plan)" } else { "" };
    if let Some(window) = policy.slides_over() {
        return format!("at most {whole}{above} in any {} s{plan}", window.ceil_seconds());
    }
    match policy.period() {
        Some(Period::Never) if policy.mode == Mode::Strict => "at most a customer's credit".into(),
        Some(Period::Never) => "at most a customer's credit, plus `max_overshoot` of all it was given".into(),
        Some(_) => format!("at most {whole}{above} in each window{plan}"),
        None => format!("at most {whole}{above} + {}·T in any T seconds{plan}", exact(division.rate.0)),
    }
}

/// Says in words what settings other than `max_overshoot` add to the bound.
fn extra_bound_text(policy: &Policy, division: &Division) -> String {
    let mut text = String::new();
    if policy.on_partition == Some(OnPartition::Local) {
        let limit = match policy.period() {
            Some(Period::Never) => "that credit".into(),
            None if policy.leases_rate() => {
                format!("{} + {}·T", tokens(division.burst), exact(division.rate.0))
            }
            _ => policy.scale.count(division.burst).to_string(),
        };
        text = format!("; `local` adds up to {limit} for each region while it is cut off");
    }
    if policy.on_partition == Some(OnPartition::Local) && policy.leases_rate() {
        text.push_str(", and up to a minute longer");
    }
    if policy.uses_all_permits_cut_off() {
        let _ = write!(text, ", and up to {} s longer", division.lease.ceil_seconds());
    }
    if let Some(permits) = policy.permits().filter(|_| policy.counts_permits_later()) {
        let seconds = (permits.ttl + permits.ttl).ceil_seconds();
        let _ = write!(text, "; data loss adds what the region held, for up to {seconds} s");
    }
    if policy.charge == Charging::Always {
        text.push_str("; `charge: always` adds the requests in flight");
    }
    text
}

fn waits(policy: &Policy, division: &Division, topology: &Topology) -> String {
    // Customers have tokens to lease even where the policy's own limit is 0.
    let customers_lease = policy.is_sized() && division.pooled && division.shares.len() > 1;
    match Waits::of(policy, topology) {
        Some(waits) => waits.line(),
        None if customers_lease => "a customer's first requests in a region may need a round trip".into(),
        None => "none for another region".into(),
    }
}

/// A note on how much one region alone can get of a burst, a sliding limit or a concurrency limit. Empty
/// unless the other regions' reserves keep that below the whole limit.
fn single_region_note(policy: &Policy, division: &Division) -> String {
    let reach = division.shares.iter().map(Share::cap).min().unwrap_or_default() + division.pool().1;
    let (largest, whole) = (policy.scale.count(reach), policy.scale.count(division.burst));
    match policy.slides_over() {
        _ if policy.leases_permits() && largest < whole => {
            format!("; one region alone gets {largest}, or {whole} with `reserve: 0%` or `mode: approximate`")
        }
        _ if !policy.has_liveness_leases() || largest >= whole => String::new(),
        Some(_) => format!("; one region alone gets {largest}, or {whole} with `reserve: 0%`"),
        None => format!("; the largest cost is {largest}, or {whole} with `reserve: 0%`"),
    }
}

pub(super) fn denies_without_store(policy: &Policy) -> bool {
    !matches!(policy.limit, Limit::Exempt | Limit::Unlimited)
        && !policy.shadow
        && without_store(policy).is_none()
}

/// Says which requests pass while Redis does not answer. `None` if all are denied.
fn without_store(policy: &Policy) -> Option<&'static str> {
    match policy.on_store_failure {
        OnStoreFailure::Deny => None,
        OnStoreFailure::Allow => Some("requests pass uncounted, beyond the bound"),
        OnStoreFailure::AllowAndCount if policy.permits().is_some() => {
            Some("permits are acquired, renewed and released beyond the bound, and are counted later")
        }
        OnStoreFailure::AllowAndCount => Some("requests pass beyond the bound, and are charged later"),
        OnStoreFailure::Local => Some("the member decides from its memory; a region with replicas denies"),
    }
}

/// Names the regions whose fixed share of a `split` limit is too small for one request.
fn regions_without_share(policy: &Policy, division: &Division, regions: &[RegionName]) -> Option<String> {
    if division.pooled || !division.burst.is_positive() {
        return None;
    }
    let empty =
        regions.iter().zip(&division.shares).filter(|(_, share)| policy.scale.count(share.cap()) == 0);
    let names: Vec<&str> = empty.map(|(region, _)| &**region).collect();
    (!names.is_empty()).then(|| format!("every request is denied in {}", names.join(", ")))
}
