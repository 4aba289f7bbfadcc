//! Lists and gives back withheld tokens, and finishes an upgrade, at an operator's request. A quota
//! *withholds* tokens when it counts them as spent because a data loss or a change has left that in doubt.

use super::proposal::{COMMIT_TIMEOUT, apply_error, audit_note, await_applied};
use crate::Admin;
use crate::status::bucket::policy_id;
use crate::status::unbalanced::{self, Unbalanced};
use crate::status::withheld::withheld_with_plans;
use quorate_clock as clock;
use quorate_pool::{FEATURE_LEVEL, GiveBack, GiveBackScope, Op, PEER_LEVEL_MIN, PolicyOutcome};
use quorate_raft::ProposeError;
use quorate_server::admin::{ApplyError, GiveBackRequest};
use quorate_server::state::{GivenBack, UpgradeStep, WithholdingState};
use tokio::time::Instant;

/// Lists the tokens that each quota withholds. Leaves out an unbalanced bucket whose usage proves the
/// difference, since the cluster corrects that automatically.
pub async fn withheld(admin: &Admin) -> Vec<WithholdingState> {
    let (_, all) = withheld_with_plans(admin);
    let is_unlisted = |id| all.iter().all(|(listed, _)| *listed != id);
    let Unbalanced { parts, .. } = unbalanced::find(admin, is_unlisted, |found| !found.is_proven).await;
    all.into_iter().chain(parts).map(|(_, part)| part).collect()
}

pub async fn give_back(admin: &Admin, request: GiveBackRequest) -> Result<GivenBack, ApplyError> {
    let GiveBackRequest { policy, dry_run, by, reason } = request;
    let named = policy.as_ref().map(|name| policy_id(admin, name)).transpose();
    let named = named.map_err(|error| ApplyError::NotFound(error.to_string()))?;
    if admin.core().time().now().is_none() && admin.raft().pool().read().unsettled_restore().is_some() {
        let why = "the restore has not settled yet; try again about 15 s after all regions are up";
        return Err(ApplyError::Unavailable(why.into()));
    }
    let (version, mut all) = withheld_with_plans(admin);
    let is_named = |id| named.is_none_or(|named| named == id);
    all.retain(|(id, _)| is_named(*id));
    let is_unlisted = |id| is_named(id) && all.iter().all(|(listed, _)| *listed != id);
    let Unbalanced { parts, undecided } = unbalanced::find(admin, is_unlisted, |_| true).await;
    all.extend(parts);
    let (due, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, part)| part.can_be_given_back);
    let (mut policies, given_back): (Vec<_>, Vec<_>) = due.into_iter().unzip();
    let mut answer =
        GivenBack { dry_run, given_back, still_withheld: others.into_iter().map(|(_, part)| part).collect() };
    // The scan may have run out of time before it reached the policy that the request names. Propose that
    // policy anyway: the pool then checks it itself.
    let unknown = policy.filter(|_| !undecided.is_empty());
    policies.extend(undecided.into_iter().filter(|_| unknown.is_some()));
    if dry_run || policies.is_empty() {
        return Ok(answer);
    }
    let op = Op::GiveBack(
        Box::new(GiveBack { policies, version, note: audit_note(admin, by, reason) }),
        GiveBackScope::All,
    );
    let applied =
        admin.raft().propose(vec![op], Instant::now() + COMMIT_TIMEOUT).await.map_err(apply_error)?;
    let number = match applied.policies {
        Some(PolicyOutcome::Reset(number)) => number,
        Some(PolicyOutcome::Refused) if unknown.is_some() => return Ok(answer),
        _ => return Err(ApplyError::Unavailable("what is withheld has just changed; try again".into())),
    };
    let part = |policy| WithholdingState {
        policy,
        can_be_given_back: true,
        knows_usage: true,
        ..Default::default()
    };
    answer.given_back.extend(unknown.map(part));
    await_applied(|| admin.raft().pool().read().trail().resets().any(|(known, _)| known >= number)).await;
    Ok(answer)
}

pub async fn finish_upgrade(admin: &Admin, by: String) -> Result<UpgradeStep, ApplyError> {
    let (raft, done) = (admin.raft(), UpgradeStep { done: true, waits_for: None });
    let waits_for = {
        let (pool, applied_at) = (raft.pool(), raft.applied_at());
        let pool = pool.read();
        if pool.cluster().feature_level() >= FEATURE_LEVEL {
            return Ok(done);
        }
        let raft_time = applied_at.raft_time(&pool, clock::now());
        match pool.version() {
            0 => Some("the cluster to be founded"),
            _ if pool.has_loans(raft_time) => Some("an older release's loans of reserve to end"),
            _ => None,
        }
    };
    let status = raft.status();
    let below = |least| {
        let peers =
            status.peers.iter().filter(move |peer| peer.feature_level.is_none_or(|level| level < least));
        Vec::from_iter(peers.map(|peer| &*peer.region))
    };
    // While daemons of the previous release remain, finish the upgrade to that release instead.
    let is_previous = !raft.pool().read().cluster().can_lease() && !below(FEATURE_LEVEL).is_empty();
    let level = if is_previous { PEER_LEVEL_MIN } else { FEATURE_LEVEL };
    let behind = below(level);
    if !behind.is_empty() {
        let (version, behind) = (env!("CARGO_PKG_VERSION"), behind.join(", "));
        return Err(ApplyError::Refused(format!(
            "{version} has not answered in {behind}; upgrade or remove these first"
        )));
    }
    if let Some(waits_for) = waits_for {
        return Ok(UpgradeStep { done: false, waits_for: Some(waits_for.into()) });
    }
    match raft.propose(vec![Op::RaiseFeatureLevel(level)], Instant::now() + COMMIT_TIMEOUT).await {
        Ok(_) => {
            quorate_logging::info!(
                by,
                "audit: the upgrade is finished, and the cluster refuses earlier releases"
            );
            await_applied(|| admin.raft().pool().read().cluster().feature_level() >= level).await;
            Ok(done)
        }
        Err(ProposeError::TooNew { .. }) => {
            Ok(UpgradeStep { done: false, waits_for: Some("the leader to hear from every region".into()) })
        }
        Err(error) => Err(apply_error(error)),
    }
}
