//! Replaces the cluster's policies at an operator's request: checks the new ones, works out the warnings, and
//! commits the change to the Raft log.

use super::differences::Differences;
use super::history::PoliciesInForce;
use super::impact;
use super::money::{self, CustomerSnapshot};
use super::own_limits;
use super::proposal::{
    COMMIT_TIMEOUT, apply_error, audit_note, await_applied, blocking, check_feature_level,
};
use crate::Admin;
use crate::eviction;
use crate::overview::STALE_AFTER;
use quorate_clock as clock;
use quorate_config as config;
use quorate_pool::{
    ChangeNote, ChangePreview, LEVEL_OPEN_ESTIMATES, LayoutChange, MemberPhase, Op, POLICIES_MAX,
    PolicyOutcome, SetPolicies, Withholding, compress,
};
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Policy, RegionName};
use quorate_raft::ENTRY_BYTES_MAX;
use quorate_server::admin::{ApplyError, PolicyChange};
use quorate_server::state::{AppliedPolicies, MoneyState};
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a change of policies may take to be committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The most effects on customers' money that the refusal of a policy change names. A dry run lists all.
const MONEY_NAMED_MAX: usize = 5;
const REFUSED: &str = "the cluster refused the policies: earlier changes wait for regions to acknowledge \
                       them, or it has not been founded; `quorate status` shows which regions are missing";

pub async fn apply_policies(admin: &Admin, change: PolicyChange) -> Result<AppliedPolicies, ApplyError> {
    await_version(admin, change.expected.unwrap_or(0)).await;
    match try_apply(admin, &change).await {
        // Another region's sync loop may just have applied the same file.
        Err(ApplyError::Conflict(version)) if change.expected.is_none() => {
            await_version(admin, version).await;
            let in_force = PoliciesInForce::read(admin);
            let own = requested(&in_force, &change, &region_names(admin))?;
            let is_same = with_gateway_policies(&in_force, own)
                .is_ok_and(|policies| Differences::between(&in_force.policies, &policies).0.is_empty());
            if !is_same || in_force.version < version {
                return Err(ApplyError::Conflict(version));
            }
            Ok(AppliedPolicies { version: in_force.version, unchanged: true, ..AppliedPolicies::default() })
        }
        outcome => outcome,
    }
}

async fn try_apply(admin: &Admin, change: &PolicyChange) -> Result<AppliedPolicies, ApplyError> {
    let in_force = PoliciesInForce::read(admin);
    let own = requested(&in_force, change, &region_names(admin))?;
    if let Some(expected) = change.expected.filter(|expected| *expected != in_force.version) {
        quorate_logging::debug!(expected, version = in_force.version, "a change of policies came too late");
        return Err(ApplyError::Conflict(in_force.version));
    }
    let policies = with_gateway_policies(&in_force, own).map_err(ApplyError::Refused)?;
    if let Some(needed) =
        admin.raft().pool().read().needed_by_customers(policies.iter().map(|policy| &**policy))
    {
        return Err(ApplyError::Refused(needed.to_string()));
    }
    let differences = Differences::between(&in_force.policies, &policies);
    if differences.0.is_empty() && in_force.version > 0 {
        return confirm_unchanged_policies(admin, &in_force, change.dry_run).await;
    }
    check_stores(admin, &differences).map_err(ApplyError::Refused)?;
    let total = in_force.policies.iter().filter(|policy| !in_force.is_from_gateway(policy)).count();
    let written: Vec<Policy> = policies.iter().map(|policy| policy.as_written()).collect();
    let (withheld, layouts) = preview(admin, written.clone()).await?;
    let (withheld, layout_changes) = (differences.withheld(withheld), differences.layout_changes(layouts));
    let (money, lost_limits) =
        effects_on_customers(admin, in_force.policies.clone(), policies.clone()).await?;
    let mut warnings = Vec::from_iter(money.iter().map(|item| item.text.clone()));
    warnings.extend(differences.warnings(&withheld, &layout_changes));
    warnings.extend(lost_limits);
    warnings.extend(quorate_config::warnings::of_plans(&written));
    if !change.dry_run && MoneyState::exceed(&money, change.max_at_stake) {
        return Err(ApplyError::Refused(refusal_for_money(&money)));
    }
    let mut changes = differences.states();
    if change.dry_run {
        let impacts = impact::of_changes(admin, &in_force.policies, &differences).await?;
        changes.iter_mut().zip(impacts).for_each(|(change, impact)| change.impact = impact);
    }
    let answer = AppliedPolicies {
        version: in_force.version.saturating_add(1),
        dry_run: change.dry_run,
        unchanged: false,
        changes,
        warnings,
        large_removal: differences.large_removal(total),
        money,
        withheld,
        layout_changes,
    };
    // Always expect the version that was compared, so that concurrent changes cannot overwrite each other.
    let set = SetPolicies { expected: Some(in_force.version), policies: written };
    let PolicyChange { by, reason, restores, .. } = change;
    let note = ChangeNote { restores: *restores, ..audit_note(admin, by.clone(), reason.clone()) };
    let op = Op::ChangePolicies(set, Box::new(note));
    if answer.dry_run {
        return check_feature_level(admin, &op).map(|()| answer);
    }
    let op = blocking(|| compress(op, ENTRY_BYTES_MAX)).await?;
    match admin.raft().propose(vec![op], Instant::now() + APPLY_TIMEOUT).await.map_err(apply_error)?.policies
    {
        Some(PolicyOutcome::Set(version)) => {
            quorate_logging::info!(version, by, reason, "policies were changed through the admin listener");
            // The client's next request should see its own change.
            await_version(admin, version).await;
            Ok(answer)
        }
        Some(PolicyOutcome::Conflict(version)) => Err(ApplyError::Conflict(version)),
        _ => Err(ApplyError::Refused(REFUSED.into())),
    }
}

/// Answers a request whose policies are identical to those already `in_force` on this daemon.
///
/// This daemon may be cut off and have missed a change, so the Raft log must confirm its policy version. It
/// proposes a probe: a change that expects an impossible version. The refusal names the true version.
async fn confirm_unchanged_policies(
    admin: &Admin,
    in_force: &PoliciesInForce,
    dry_run: bool,
) -> Result<AppliedPolicies, ApplyError> {
    let version = in_force.version;
    let answer = AppliedPolicies { version, dry_run, unchanged: true, ..AppliedPolicies::default() };
    if dry_run {
        // A dry run answers with the next version although nothing changes, because clients subtract one from
        // it for their `If-Match`.
        return Ok(AppliedPolicies { version: version.saturating_add(1), ..answer });
    }
    // During an upgrade the probe must include the policies with plans: a leader of 0.7.0 refuses a change
    // that drops them before it compares versions.
    let is_upgrading = admin.raft().pool().read().cluster().feature_level() < LEVEL_OPEN_ESTIMATES;
    let sold = in_force.policies.iter().filter(|policy| is_upgrading && policy.plans.is_some());
    let probe =
        SetPolicies { expected: Some(u64::MAX), policies: sold.map(|policy| policy.as_written()).collect() };
    let probe = Op::ChangePolicies(probe, Box::default());
    let probe = blocking(|| compress(probe, ENTRY_BYTES_MAX)).await?;
    let applied = admin.raft().propose(vec![probe], Instant::now() + COMMIT_TIMEOUT).await;
    let applied = applied.map_err(|error| match apply_error(error) {
        ApplyError::Unknown(why) => ApplyError::Unavailable(why),
        other => other,
    })?;
    match applied.policies {
        Some(PolicyOutcome::Conflict(newest)) if newest == version => Ok(answer),
        Some(PolicyOutcome::Conflict(newest)) => Err(ApplyError::Conflict(newest)),
        _ => Err(ApplyError::Refused(REFUSED.into())),
    }
}

fn refusal_for_money(money: &[MoneyState]) -> String {
    let money_at_stake =
        Vec::from_iter(money.iter().take(MONEY_NAMED_MAX).map(|item| &*item.text)).join(". ");
    format!(
        "this changes what customers pay for. {money_at_stake}. To accept that, add --yes to the command, or \
         --max-at-stake if each of these has a sum, or `max_at_stake=any` to the request"
    )
}

/// Refuses a policy that would keep a region from being ready, because its Redis evicts keys.
fn check_stores(admin: &Admin, differences: &Differences<'_>) -> Result<(), String> {
    let newly = |&(old, new): &(Option<&Policy>, Option<&Policy>)| {
        new.filter(|new| eviction::forbids_eviction(new) && !old.is_some_and(eviction::forbids_eviction))
            .map(|new| Arc::clone(&new.name))
    };
    let Some(policy) = differences.0.iter().find_map(newly) else { return Ok(()) };
    let elsewhere = || {
        let overview = admin.overview.data();
        let mut reports = overview.peer_reports.iter().filter(|(_, (at, _))| at.elapsed() < STALE_AFTER);
        let (region, _) = reports.find(|(_, (_, report))| report.region.store.evicts)?;
        Some(format!("the Redis of {region} evicts keys; set maxmemory-policy noeviction"))
    };
    let why = admin.store().health().evicts.or_else(elsewhere);
    why.map_or(Ok(()), |why| Err(eviction::refusal(&policy, &why)))
}

/// Predicts two effects of applying these `policies`: the tokens that the pool would withhold, and the
/// changes of mode, reserve or weights that would wait for a later window.
async fn preview(
    admin: &Admin,
    policies: Vec<Policy>,
) -> Result<(Vec<Withholding>, Vec<LayoutChange>), ApplyError> {
    let preview = ChangePreview::of(&admin.raft().pool().read());
    let now = admin.core().time().now().unwrap_or_else(clock::wall);
    blocking(move || Ok(preview.effects(policies, now))).await
}

/// The money that the change puts at stake, and warnings of the customers' own limits that would stop
/// applying.
async fn effects_on_customers(
    admin: &Admin,
    before: Vec<Arc<Policy>>,
    next: Vec<Arc<Policy>>,
) -> Result<(Vec<MoneyState>, Vec<String>), ApplyError> {
    let snapshot = CustomerSnapshot::of(admin);
    let effects = move || {
        Ok((
            money::at_stake(&snapshot, &before, &next),
            own_limits::warnings(&snapshot.customer_map, &before, &next),
        ))
    };
    blocking(effects).await
}

async fn await_version(admin: &Admin, version: u64) {
    await_applied(|| admin.raft().pool().read().version() >= version).await;
}

/// The policies that the request asks for. They come from its file or, for a rollback, from the earlier
/// version. A rollback leaves out the policies that came from a gateway.
fn requested(
    in_force: &PoliciesInForce,
    change: &PolicyChange,
    regions: &[RegionName],
) -> Result<Vec<Arc<Policy>>, ApplyError> {
    let Some(version) = change.restores else {
        let policies = config::policies::parse(Path::new("policies"), &change.yaml, Some(regions))
            .map_err(|errors| ApplyError::Invalid(errors.to_string().lines().map(str::to_owned).collect()))?;
        return Ok(policies.into_iter().map(Arc::new).collect());
    };
    let mut policies = in_force.policies_at(version)?;
    policies.retain(|policy| !in_force.is_from_gateway(policy));
    for policy in &policies {
        if let Some(gone) = policy.weights.keys().find(|region| !regions.contains(region)) {
            return Err(ApplyError::Refused(format!(
                "the weights of `{}` name {gone}, which has left the cluster; edit the output of \
                 `quorate policies show --version {version}` and apply that",
                policy.name
            )));
        }
    }
    Ok(policies)
}

/// Adds the gateways' policies to the `requested` ones. Fails if a requested policy changes a gateway's
/// policy, or limits the same requests.
fn with_gateway_policies(
    in_force: &PoliciesInForce,
    requested: Vec<Arc<Policy>>,
) -> Result<Vec<Arc<Policy>>, String> {
    let Some(gateway) = &in_force.gateway else { return Ok(requested) };
    let followed = || in_force.policies.iter().filter(|policy| in_force.is_from_gateway(policy));
    let by_name: HashMap<_, _> = in_force.policies.iter().map(|policy| (&policy.name, policy)).collect();
    let by_match: HashMap<_, _> = followed().map(|p| ((&p.domain, &p.matches), p)).collect();
    let mut own = Vec::new();
    for policy in &requested {
        let contested = match by_name.get(&policy.name) {
            Some(known) if !in_force.is_from_gateway(known) => None,
            Some(known) if config::print::policy(known) == config::print::policy(policy) => continue,
            Some(known) => Some(known),
            None if matches!(policy.limit, Limit::Unlimited | Limit::Exempt) => None,
            None => by_match.get(&(&policy.domain, &policy.matches)),
        };
        if let Some(contested) = contested {
            return Err(format!(
                "`{}` would change the limit of `{}`, which comes from a gateway ({gateway}); change it \
                 there, or in the `defaults` file",
                policy.name, contested.name
            ));
        }
        own.push(policy);
    }
    let room = POLICIES_MAX.saturating_sub(followed().count());
    if own.len() > room {
        return Err(format!(
            "a cluster holds {POLICIES_MAX} policies, and the gateway's leave room for {room}; combine some"
        ));
    }
    Ok(own.into_iter().chain(followed()).cloned().collect())
}

/// The regions that serve callers: the current members, or the configured ones before the cluster is
/// founded.
fn region_names(admin: &Admin) -> Vec<RegionName> {
    let pool = admin.raft().pool();
    let pool = pool.read();
    let members = pool.members().filter(|member| member.phase == MemberPhase::Active && !member.witness);
    let names: Vec<RegionName> = members.map(|member| member.name).collect();
    if names.is_empty() { admin.config().cluster.serving() } else { names }
}
