//! Debts: usage that is known only afterwards is charged even if it does not fit, and takes the bucket below
//! zero.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A line's
//! *terms* say which tokens it may use, and whether it may pass without fitting. The *store* is the region's
//! Redis, or its in-memory substitute. The *lease loop* is the background task that leases tokens from the
//! pool.
//!
//! `POST /v1/report` charges one request this way, and `charge: always` every request under a policy. A
//! bucket in debt denies every check, even one of zero cost:
//!
//! | debtor | denied by | until |
//! | --- | --- | --- |
//! | this region, beyond the pool | its store: the level is negative | it refills or the window ends |
//! | this region, within the pool | nobody: a zero-cost check need not wait for the lease | |
//! | another region, beyond the pool | this store, unless it holds debt plus cost | cleared or refilled |
//!
//! Only `charge: always` charges a denied request. A retry after waiting for a lease is not charged again,
//! and passes if the debt is gone.

use crate::charge::ChargeRule;
use crate::judge::View;
use crate::line::{Fallback, Line, TakeTerms, TokenSource};
use crate::look;
use crate::order::{Order, OrderOutcome};
use crate::state::Core;
use quorate_quota::amount::{Micros, Tokens};
use std::time::Duration;
use tokio::time::Instant;

/// The longest that a zero-cost request waits for a granted lease to reach the store.
const INSTALL_WAIT_MAX: Duration = Duration::from_millis(100);
/// The longest that a refund waits for the lease loop to take it to the pool.
const REPAYMENT_WAIT_MAX: Micros = Micros::millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Sets on each line the debt that other regions have on its bucket, and the pool's tokens that can cover a
/// debt of this region.
pub fn prepare(core: &Core, order: &mut Order<'_>) {
    let is_plain =
        |line: &Line<'_>| line.rule == ChargeRule::Fitting && line.cost() != Tokens::ZERO || line.is_idle();
    if core.pool().debts().is_empty() && order.lines.iter().all(is_plain) {
        return;
    }
    for line in order.lines.iter_mut().filter(|line| line.has_bucket() || line.is_permits()) {
        let owed = look::owed(core, line);
        line.owed = owed.unwrap_or_default();
        if is_plain(line) || !line.is_pooled() || line.is_permits() {
            continue;
        }
        line.in_pool = look::obtainable(core, line);
        let takes_nothing = line.cost() == Tokens::ZERO || line.rule == ChargeRule::Reported;
        // If the limit is now 0, the tokens that the pool still shows cannot be leased, and cover no debt.
        if takes_nothing && owed.is_none() && !line.meets_zero_limit() {
            line.terms = TakeTerms::owing(
                line.in_pool,
                if line.terms.is_alone() { Fallback::Alone } else { Fallback::Pool },
            );
        }
    }
}

/// Checks again a zero-cost request that passed only because the pool seemed to cover a debt. A lease may
/// have reached the store meanwhile, so that its tokens counted both in the pool and in the store. Returns
/// new terms for another attempt, or `None` if the answer stands.
pub async fn recount(core: &Core, order: &Order<'_>) -> Option<Vec<TakeTerms>> {
    let is_covered = |line: &Line<'_>| {
        line.terms.has(Fallback::Pool) && line.stored().is_some_and(|got| got.level < line.overdraft())
    };
    let is_reading = order.lines.iter().all(|line| line.cost() == Tokens::ZERO);
    if order.outcome != OrderOutcome::Admitted
        || order.is_skipped()
        || !is_reading
        || !order.lines.iter().any(is_covered)
    {
        return None;
    }
    let deadline = Instant::now() + INSTALL_WAIT_MAX;
    for demand in order.lines.iter().filter_map(|line| line.demand.as_ref()) {
        let installed = demand.changed.notified();
        if demand.incoming().is_positive() {
            tokio::time::timeout_at(deadline, installed).await.ok()?;
        }
    }
    let anew = |line: &Line<'_>| match line.terms.source {
        TokenSource::Owing { why: Fallback::Pool, .. } => {
            // A replica's copy of the pool's level may be older than the lease in the store's answer.
            let view = line.policy.is_sole.then(|| look::cached_view(core, line, order.now));
            let outside = view.and_then(|view| view.outside_sole_store(line));
            TakeTerms::owing(look::obtainable(core, line).min(outside.unwrap_or(Tokens::MAX)), Fallback::Pool)
        }
        _ => line.terms,
    };
    let terms: Vec<TakeTerms> = order.lines.iter().map(anew).collect();
    order.lines.iter().zip(&terms).any(|(line, terms)| line.terms != *terms).then_some(terms)
}

/// Delays the answer to a refund until the refund has reached the pool. This applies only if one region
/// serves, and the quota was lowered below its use. The pool is then in debt, and the caller's next request
/// must not spend the tokens that repay it.
pub async fn await_repayment(core: &Core, order: &Order<'_>, views: &[View], deadline: Option<Instant>) {
    let is_refund =
        |line: &Line<'_>| line.policy.is_sole && line.window().is_some() && line.cost() < Tokens::ZERO;
    let refunds = order.lines.iter().zip(views).filter(|(line, view)| is_refund(line) && !view.is_blocked);
    for (line, view) in refunds {
        let Some((stored, in_pool)) = line.stored().zip(view.level) else { continue };
        let repaid = (stored.level - line.overdraft()).min(-in_pool);
        if !repaid.is_positive() {
            continue;
        }
        let arrival = async {
            let reach = || look::current_reach(core, line.policy.id, line.bucket());
            while reach().await.is_some_and(|reach| reach.level() < in_pool + repaid) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // The wait is bounded: if the lease loop is late, at most the old limit is admitted.
        let time = look::time_to_spare(REPAYMENT_WAIT_MAX, deadline);
        let _ = tokio::time::timeout(time.to_duration(), arrival).await;
    }
}
