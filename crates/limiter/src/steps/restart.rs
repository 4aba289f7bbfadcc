//! Says whether a request must start again, and until when it may wait then.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *member*
//! is the region's Raft node, and *replicas* are the region's other daemons. The *lease loop* is the
//! background task that leases tokens from the pool.
//!
//! A window may end, or a limit may change, while a request is being decided. A change reaches the pool
//! before it reaches the limiter's policies. An answer that mixed the old limit with the new pool would be
//! right for neither, and prepaid credit might pay although the new quota has tokens. So a request that has
//! been charged nothing waits for the change, and starts again.

use super::matching;
use crate::charge::ChargeRule;
use crate::judge::View;
use crate::line::Line;
use crate::look;
use crate::order::{Order, OrderOutcome};
use crate::policy::active::ActivePolicies;
use crate::state::Core;
use quorate_pool::Reach;
use quorate_quota::amount::{Micros, Tokens};
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait for the lease loop, or for a replica's member, to put a change in force.
const ACTIVATION_WAIT_MAX: Micros = Micros::millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Whether the order must start again: one of its windows has ended or a limit has changed, and it has taken
/// nothing yet.
pub fn is_due(core: &Core, order: &Order<'_>) -> bool {
    has_taken_nothing(order) && order.lines.iter().any(|line| matching::is_outdated(core, line))
}

/// Like `is_due`, for an `order` that is about to be answered. `made_under` are the policies that it was
/// built from. If the pool already has a change that the limiter lacks, this first waits briefly for that
/// change.
pub async fn is_due_after_change(
    (core, made_under): (&Core, &ActivePolicies),
    (order, views): (&Order<'_>, &[View]),
    deadline: Option<Instant>,
) -> bool {
    let pooled = || order.lines.iter().filter(|line| line.is_pooled());
    if pooled().next().is_none() || !has_taken_nothing(order) {
        return false;
    }
    // With several regions, a change of policies reaches the pool's buckets only as it settles.
    let in_pool = pooled().any(|line| line.policy.is_sole).then(|| core.pool().version()).flatten();
    let is_raised = order.lines.iter().zip(views).any(|(line, view)| shows_raised_limit(line, view));
    let (began, mut seen) = (Instant::now(), made_under.revision.number());
    loop {
        let active = core.active();
        let is_new = std::mem::replace(&mut seen, active.revision.number()) != seen;
        if is_new && order.lines.iter().any(|line| matching::is_outdated(core, line)) {
            return true;
        }
        let is_behind = is_raised || in_pool.is_some_and(|version| active.version < version);
        let has_time = began.elapsed() < ACTIVATION_WAIT_MAX.to_duration()
            && look::time_left(ACTIVATION_WAIT_MAX, deadline).to_duration() > POLL_INTERVAL + POLL_INTERVAL;
        if !is_behind || !has_time {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a quota denies although the pool holds more than the line's limit allows, which shows that the
/// limit has been raised.
fn shows_raised_limit(line: &Line<'_>, view: &View) -> bool {
    let is_larger =
        |reach: Reach| reach.with_lease() - reach.details().corrected > line.bound() - line.share().cap();
    line.denies() && line.window().is_some() && view.reach().is_some_and(is_larger)
}

fn has_taken_nothing(order: &Order<'_>) -> bool {
    match order.outcome {
        OrderOutcome::Denied | OrderOutcome::DeniedWithoutRetry => {
            order.lines.iter().all(|line| line.rule == ChargeRule::Fitting)
        }
        // A receipt would make the next attempt look like a retry.
        OrderOutcome::Admitted => {
            order.step.is_none() && order.lines.iter().all(|line| line.cost() == Tokens::ZERO)
        }
        _ => false,
    }
}

/// The deadline for lease waits, for an order that starts again because a limit has changed.
pub fn time_after_change(order: &Order<'_>, has_waited: bool, deadline: Option<Instant>) -> Instant {
    let wait = |line: &Line<'_>| if has_waited { line.policy.local_wait() } else { line.policy.wait() };
    from_now(order.lines.iter().map(wait).max(), deadline)
}

/// Extends the deadline `until` when a request starts again for the first time. The lease that it has waited
/// for was of no use. So in a cluster of one member it may wait its `local_wait` again, within the caller's
/// `deadline`.
pub fn prolonged(order: &Order<'_>, until: Instant, deadline: Option<Instant>) -> Instant {
    until.max(from_now(order.denying().map(|line| line.policy.local_wait()).min(), deadline))
}

/// The end of a `wait` that begins now, within the caller's `deadline`.
pub fn from_now(wait: Option<Micros>, deadline: Option<Instant>) -> Instant {
    Instant::now() + look::time_left(wait.unwrap_or_default(), deadline).to_duration()
}
