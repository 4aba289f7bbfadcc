//! Gives back what quotas withhold, and finishes an upgrade, at an operator's request.

use super::proposal::{COMMIT_TIMEOUT, apply_error, catch_up, note};
use crate::node::member::MemberDaemon;
use crate::node::status::bucket::policy_id;
use crate::node::status::withheld::withheld_with_plans;
use quorate_clock as clock;
use quorate_pool::{FEATURE_LEVEL, GiveBack, Op, PolicyOutcome};
use quorate_raft::ProposeError;
use quorate_server::admin::{ApplyError, GiveBackRequest};
use quorate_server::state::{GivenBack, UpgradeStep};
use tokio::time::Instant;

pub async fn give_back(daemon: &MemberDaemon, request: GiveBackRequest) -> Result<GivenBack, ApplyError> {
    let GiveBackRequest { policy, dry_run, by, reason } = request;
    let named = policy.map(|name| policy_id(daemon, &name)).transpose();
    let named = named.map_err(|error| ApplyError::NotFound(error.to_string()))?;
    if daemon.core().time().now().is_none() && daemon.raft().pool().read().unsettled_restore().is_some() {
        let why = "the restore has not settled yet; try again about 15 s after all regions are up";
        return Err(ApplyError::Unavailable(why.into()));
    }
    let (version, mut all) = withheld_with_plans(daemon);
    all.retain(|(id, _)| named.is_none_or(|named| named == *id));
    let (due, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, part)| part.can_be_given_back);
    let (policies, given_back): (Vec<_>, Vec<_>) = due.into_iter().unzip();
    let answer =
        GivenBack { dry_run, given_back, still_withheld: others.into_iter().map(|(_, part)| part).collect() };
    if dry_run || policies.is_empty() {
        return Ok(answer);
    }
    let op = Op::GiveBack(Box::new(GiveBack { policies, version, note: note(daemon, by, reason) }));
    let applied =
        daemon.raft().propose(vec![op], Instant::now() + COMMIT_TIMEOUT).await.map_err(apply_error)?;
    let Some(PolicyOutcome::Reset(number)) = applied.policies else {
        return Err(ApplyError::Unavailable("what is withheld has just changed; try again".into()));
    };
    catch_up(|| daemon.raft().pool().read().trail().resets().any(|(known, _)| known >= number)).await;
    Ok(answer)
}

pub async fn finish_upgrade(daemon: &MemberDaemon, by: String) -> Result<UpgradeStep, ApplyError> {
    let (raft, done) = (daemon.raft(), UpgradeStep { done: true, waits_for: None });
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
    let behind =
        status.peers.iter().filter(|peer| peer.feature_level.is_none_or(|level| level < FEATURE_LEVEL));
    let behind: Vec<&str> = behind.map(|peer| &*peer.region).collect();
    if !behind.is_empty() {
        let (version, behind) = (env!("CARGO_PKG_VERSION"), behind.join(", "));
        return Err(ApplyError::Refused(format!(
            "{version} has not answered in {behind}; upgrade or remove these first"
        )));
    }
    if let Some(waits_for) = waits_for {
        return Ok(UpgradeStep { done: false, waits_for: Some(waits_for.into()) });
    }
    match raft.propose(vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)], Instant::now() + COMMIT_TIMEOUT).await {
        Ok(_) => {
            quorate_logging::info!(
                by,
                "audit: the upgrade is finished, and the cluster refuses earlier releases"
            );
            catch_up(|| daemon.raft().pool().read().cluster().feature_level() >= FEATURE_LEVEL).await;
            Ok(done)
        }
        Err(ProposeError::TooNew { .. }) => {
            Ok(UpgradeStep { done: false, waits_for: Some("the leader to hear from every region".into()) })
        }
        Err(error) => Err(apply_error(error)),
    }
}
