//! Sets *cluster time*, the clock that all regions share for quota windows, back to the regions' wall clocks.
//! An operator asks for this after wrong clocks have pushed it into the future.

use super::customers::time_text;
use super::proposal::{COMMIT_TIMEOUT, apply_error, audit_note, await_applied, check_feature_level};
use crate::Admin;
use crate::clocks::WallClocks;
use quorate_clock as clock;
use quorate_pool::{Op, PolicyOutcome, Pool, SetBack, WrongClockPeriod};
use quorate_quota::limit::Period;
use quorate_quota::policy::Policy;
use quorate_server::admin::{ApplyError, SetBackRequest};
use quorate_server::state::TimeSetBack;
use tokio::time::Instant;

pub async fn set_back(admin: &Admin, request: SetBackRequest) -> Result<TimeSetBack, ApplyError> {
    let SetBackRequest { dry_run, by, reason } = request;
    let unknown = || ApplyError::Unavailable("cluster time is not known yet; is there a leader?".into());
    let (now, clocks) = (admin.core().time().now().ok_or_else(unknown)?, WallClocks::read(admin));
    let (from, offsets_ms) = (time_text(now), clocks.offsets_ms.clone());
    let unchanged = TimeSetBack { dry_run, to: from.clone(), from, offsets_ms, ..TimeSetBack::default() };
    let Some(lead) = clocks.time_ahead() else { return Ok(unchanged) };
    if !clocks.is_majority_behind() {
        return Err(ApplyError::Refused(clocks.problem().unwrap_or_default()));
    }
    let set_back = SetBack { by: lead, set_backs: clocks.set_backs, note: audit_note(admin, by, reason) };
    let op = Op::SetBack(Box::new(set_back));
    check_feature_level(admin, &op)?;
    let (wrong, spendable_twice, usage) = {
        let (pool, applied_at) = (admin.raft().pool(), admin.raft().applied_at());
        let pool = pool.read();
        let wrong = pool.wrong_time(lead, applied_at.raft_time(&pool, clock::now())).ok_or_else(unknown)?;
        let spendable_twice = spendable_twice(&pool, &wrong);
        (wrong, spendable_twice, pool.usage().clone())
    };
    let answer = TimeSetBack {
        by_ms: lead.ceil_millis(),
        from: time_text(wrong.shown.end),
        to: time_text(wrong.real.end),
        wrong_since: wrong.real.start.is_positive().then(|| time_text(wrong.real.start)),
        billed_from: Some(time_text(wrong.shown.start)),
        spendable_twice,
        ..unchanged
    };
    // Count on another thread: the table may have millions of rows, and this runtime also runs the lease
    // loop.
    let count = move || usage.rows(None, None).filter(|row| wrong.concerns(row.period.window)).count() as u64;
    let marked = tokio::task::spawn_blocking(count);
    if !dry_run {
        let applied =
            admin.raft().propose(vec![op], Instant::now() + COMMIT_TIMEOUT).await.map_err(apply_error)?;
        let Some(PolicyOutcome::Reset(_)) = applied.policies else {
            return Err(ApplyError::Unavailable("cluster time has just been set back; try again".into()));
        };
        await_applied(|| admin.core().time().set_backs() > clocks.set_backs).await;
    }
    Ok(TimeSetBack { rows_marked: marked.await.unwrap_or_default(), ..answer })
}

/// The quotas that may be spent twice once cluster time is set back, because the wrong time had already ended
/// their current window. If customers have anchors (their own start dates for windows), any window may have
/// ended.
fn spendable_twice(pool: &Pool, wrong: &WrongClockPeriod) -> Vec<String> {
    let had_ended = |policy: &&Policy| {
        let has_anchors = policy.plans.is_some()
            && policy.window_period().is_some_and(Period::follows_anchors)
            && pool.limits().has_anchors();
        has_anchors || policy.window_at(wrong.real.end).is_some_and(|window| window.end <= wrong.shown.end)
    };
    let quotas = pool.policies().map(|view| &**view.policy).filter(|policy| policy.window_period().is_some());
    quotas.filter(had_ended).map(|policy| policy.name.to_string()).collect()
}
