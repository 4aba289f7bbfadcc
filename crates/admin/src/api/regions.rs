//! Lists, adds and removes the cluster's regions, and changes their votes.
//!
//! A change takes several steps. Each is one operation on the pool or one change of Raft's membership. Steps
//! are idempotent, so a client repeats its request until the change is complete.

use super::proposal::{COMMIT_TIMEOUT, apply_error, await_applied};
use crate::Admin;
use crate::status::text::standing;
use quorate_config as config;
use quorate_pool::{AddRegion, Member, MemberPhase, NAMES_MAX, Op, PolicyOutcome, REGIONS_MAX, RemoveRegion};
use quorate_quota::amount::Micros;
use quorate_quota::policy::RegionName;
use quorate_raft::{MemberError, MemberStatus, RaftStatus};
use quorate_server::admin::{ApplyError, RegionAction};
use quorate_server::state::{RegionState, RegionStep, RegionsState};
use tokio::time::Instant;

/// Lists the cluster's regions, with the progress of any pending change.
pub fn list_regions(admin: &Admin) -> RegionsState {
    let status = admin.raft().status();
    let regions = members(admin).into_iter().filter_map(|member| {
        let node = status.members.iter().find(|m| m.node == member.node);
        if member.phase == MemberPhase::Removed && node.is_none() {
            return None;
        }
        Some(RegionState {
            region: member.name.to_string(),
            node: member.node,
            url: node.map(|node| node.url.clone()),
            standing: standing(member.phase).into(),
            role: role(node).into(),
            witness: member.witness,
            leads: status.leader.as_ref() == Some(&member.name),
            reachable: reaches(admin, &status, &member.name),
            waits_for: pending_reason(admin, &member),
        })
    });
    RegionsState { region: admin.config().region.to_string(), regions: regions.collect() }
}

/// Carries out the next step of an `action` on the region with this `name`.
pub async fn step_region(admin: &Admin, name: &str, action: RegionAction) -> Result<RegionStep, ApplyError> {
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    match action {
        RegionAction::Add { url, witness } => add_region(admin, name, &url, witness, deadline).await,
        RegionAction::Remove { presume_dead } => remove_region(admin, name, presume_dead, deadline).await,
        RegionAction::SetUrl { url } => {
            let tls = admin.config().peer_tls.is_some();
            let peer = config::peer(name, &url, tls).map_err(|error| ApplyError::Invalid(vec![error]))?;
            let node = node_of(admin, name)?;
            step_result(name, node, admin.raft().set_url(node, &peer.url.to_string(), deadline).await)
        }
        RegionAction::TakeOver => {
            let standby = admin.standby().filter(|standby| &**standby.region() == name);
            let elsewhere =
                || format!("this daemon is not the standby of `{name}`; give --admin that standby's address");
            let done = standby
                .ok_or_else(elsewhere)
                .and_then(|standby| standby.approve())
                .map_err(ApplyError::Refused)?;
            let waits_for = (!done).then(|| "the standby to join".into());
            Ok(RegionStep { region: name.into(), node: admin.raft().node_id(), done, waits_for })
        }
        RegionAction::Promote => {
            let node = node_of(admin, name)?;
            step_result(name, node, admin.raft().promote(node, deadline).await)
        }
        RegionAction::Demote => {
            let node = node_of(admin, name)?;
            step_result(name, node, admin.raft().demote(node, deadline).await)
        }
        RegionAction::Lead => {
            let node = node_of(admin, name)?;
            step_result(name, node, admin.raft().make_leader(node, deadline).await)
        }
    }
}

async fn add_region(
    admin: &Admin,
    name: &str,
    url: &str,
    witness: bool,
    deadline: Instant,
) -> Result<RegionStep, ApplyError> {
    let tls = admin.config().peer_tls.is_some();
    let invalid = |error: String| {
        let needs_tls = !tls && error.contains("peer_tls");
        let how = "; then restart this region, as in docs/quickstart.md#5-add-regions";
        ApplyError::Invalid(vec![if needs_tls { error + how } else { error }])
    };
    let peer = config::peer(name, url, tls).map_err(invalid)?;
    let known = find_member(admin, name);
    if let Some(member) = known.as_ref().filter(|m| m.phase == MemberPhase::Active && m.witness != witness) {
        let is = if member.witness { "as a witness" } else { "as a region that serves callers" };
        return Err(ApplyError::Refused(format!("`{name}` is already a member, {is}; remove it first")));
    }
    if known.as_ref().is_none_or(|member| member.phase != MemberPhase::Active) {
        // A region has at most one Raft node, so its previous node must be removed first.
        if let Some(node) = admin.raft().status().members.iter().find(|m| m.region == peer.name) {
            return Err(ApplyError::Refused(format!(
                "`{name}` is still a member as node {}; run `quorate region remove {name}` and let it finish first",
                node.node
            )));
        }
        let add = AddRegion { name: peer.name.clone(), previous: known.map_or(0, |member| member.node) };
        let op = if witness { Op::AddWitness(add) } else { Op::AddRegion(add) };
        commit(admin, op, deadline, || why_not_added(admin, name)).await?;
    }
    let Some(member) = find_member(admin, name).filter(|member| member.phase == MemberPhase::Active) else {
        return Err(ApplyError::Unavailable(format!("`{name}` is not seen here yet")));
    };
    let added = admin.raft().add_learner(member.node, &peer.name, &peer.url.to_string(), deadline).await;
    step_result(name, member.node, added)
}

async fn remove_region(
    admin: &Admin,
    name: &str,
    presume_dead: bool,
    deadline: Instant,
) -> Result<RegionStep, ApplyError> {
    let member = find_member(admin, name).ok_or_else(|| no_region(name))?;
    let stays = member.phase == MemberPhase::Active;
    if stays {
        check_quorum_without(admin, &member)?;
    }
    if stays || presume_dead && member.phase != MemberPhase::Removed {
        let remove = RemoveRegion { region: member.id, node: member.node, presume_dead };
        commit(admin, Op::RemoveRegion(remove), deadline, why_not_removed).await?;
    }
    let Some(member) = find_member(admin, name).filter(|now| now.node == member.node) else {
        return Err(ApplyError::Refused(format!("`{name}` has come back meanwhile")));
    };
    if member.phase != MemberPhase::Removed {
        let waits_for = pending_reason(admin, &member).or_else(|| Some("the log".into()));
        return Ok(RegionStep { region: name.into(), node: member.node, done: false, waits_for });
    }
    step_result(name, member.node, admin.raft().remove_member(member.node, deadline).await)
}

/// Commits a pool operation and waits until this member has applied it.
async fn commit(
    admin: &Admin,
    op: Op,
    deadline: Instant,
    why_refused: impl Fn() -> String,
) -> Result<(), ApplyError> {
    let applied = admin.raft().propose(vec![op], deadline).await.map_err(apply_error)?;
    match applied.policies {
        Some(PolicyOutcome::Set(version)) => {
            if !await_applied(|| admin.raft().pool().read().version() >= version).await {
                let reason = "the change is committed, but this region has not applied it yet".into();
                return Err(ApplyError::Unavailable(reason));
            }
            Ok(())
        }
        _ => Err(ApplyError::Refused(why_refused())),
    }
}

/// Converts the result of a Raft membership change into the admin API's answer.
fn step_result(name: &str, node: u64, result: Result<(), MemberError>) -> Result<RegionStep, ApplyError> {
    let step = |waits_for: Option<String>| {
        Ok(RegionStep { region: name.into(), node, done: waits_for.is_none(), waits_for })
    };
    match result {
        Ok(()) => step(None),
        Err(MemberError::NotNow(why)) => step(Some(why)),
        Err(MemberError::Refused(why)) => Err(ApplyError::Refused(why)),
        Err(MemberError::Unknown(why)) => Err(ApplyError::Unknown(why)),
    }
}

/// Checks that a majority of the other voters is reachable. Call this before the pool takes the removed
/// region's share of the limits away.
fn check_quorum_without(admin: &Admin, member: &Member) -> Result<(), ApplyError> {
    let status = admin.raft().status();
    let rest: Vec<&MemberStatus> =
        status.members.iter().filter(|m| m.voter && m.node != member.node).collect();
    let unreachable: Vec<&str> =
        rest.iter().filter(|m| !reaches(admin, &status, &m.region)).map(|m| &*m.region).collect();
    let reachable = rest.len().saturating_sub(unreachable.len());
    if reachable > rest.len() / 2 {
        return Ok(());
    }
    Err(ApplyError::Refused(match rest.len() {
        0 => format!("`{}` is the only voter", member.name),
        many => format!(
            "it would lose quorum: of the {many} other voters only {reachable} can be reached from `{}` (not: {})",
            admin.config().region,
            unreachable.join(", ")
        ),
    }))
}

fn why_not_added(admin: &Admin, name: &str) -> String {
    let known = find_member(admin, name);
    let pool = admin.raft().pool();
    let pool = pool.read();
    let is_in = |member: &Member| member.phase == MemberPhase::Active;
    match known {
        Some(member) if matches!(member.phase, MemberPhase::Leaving { .. }) => format!(
            "`{name}` is still leaving; wait for it, or run `quorate region remove {name} --presume-dead` if its member, replicas and standby have stopped for good"
        ),
        _ if pool.members().filter(is_in).count() >= REGIONS_MAX => {
            format!("the cluster has {REGIONS_MAX} regions already")
        }
        None if pool.regions().len() >= NAMES_MAX => {
            format!("the cluster has had {NAMES_MAX} names; take one of them")
        }
        _ => "the cluster refused the change: it has not been founded, or too many changes wait for regions to acknowledge them".into(),
    }
}

fn why_not_removed() -> String {
    "the cluster refused the change: it is the last region, or too many changes wait for regions to acknowledge them".into()
}

/// The reason why adding or removing `member` is not complete yet.
fn pending_reason(admin: &Admin, member: &Member) -> Option<String> {
    let pool = admin.raft().pool();
    let pool = pool.read();
    let version = match member.phase {
        MemberPhase::Leaving { version } => version,
        MemberPhase::Active if pool.awaits_reserve(member.id) => pool.version(),
        _ => return None,
    };
    let late: Vec<String> = pool
        .unacked(version)
        .filter_map(|id| pool.member(id))
        .map(|member| member.name.to_string())
        .collect();
    if !late.is_empty() {
        return Some(format!("{} to acknowledge", late.join(", ")));
    }
    let left = pool.settles_at().map_or(Micros::ZERO, |at| (at - pool.raft_time()).or_zero());
    Some(format!("older leases to expire: {} s", left.ceil_millis().saturating_add(999) / 1_000))
}

fn members(admin: &Admin) -> Vec<Member> {
    admin.raft().pool().read().members().collect()
}

fn find_member(admin: &Admin, name: &str) -> Option<Member> {
    let pool = admin.raft().pool();
    let pool = pool.read();
    pool.member(pool.region(name)?)
}

fn node_of(admin: &Admin, name: &str) -> Result<u64, ApplyError> {
    let member = find_member(admin, name).filter(|member| member.phase != MemberPhase::Removed);
    member.map(|member| member.node).ok_or_else(|| no_region(name))
}

fn reaches(admin: &Admin, status: &RaftStatus, region: &RegionName) -> bool {
    *region == admin.config().region || status.peers.iter().any(|p| p.region == *region && p.reachable)
}

fn role(node: Option<&MemberStatus>) -> &'static str {
    match node {
        Some(node) if node.voter => "voter",
        Some(_) => "learner",
        None => "none",
    }
}

fn no_region(name: &str) -> ApplyError {
    ApplyError::Refused(format!("there is no region `{name}`; `quorate region list` shows them"))
}
