//! A change of policy may overtake a request where one region serves.
//!
//! The pool follows such a change at once, and the policies in force a moment later. An answer from the
//! store's old bucket and the new pool would fit neither limit. So a request that has taken nothing starts
//! again.

use super::matching;
use crate::limiter::charge::ChargeRule;
use crate::limiter::line::Line;
use crate::limiter::look;
use crate::limiter::order::{Order, Outcome};
use crate::limiter::state::Core;
use crate::quota::amount::{Micros, Tokens};
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait for the lease loop to put the pool's policies in force.
const ACTIVATION_WAIT_MAX: Micros = Micros::millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Whether an `order` that was made under this `version` of the policies must start again.
pub async fn is_by_change(core: &Core, order: &Order<'_>, version: u64, deadline: Option<Instant>) -> bool {
    let is_sole = |line: &&Line<'_>| line.is_pooled() && line.policy.is_sole;
    if !order.lines.iter().any(|line| is_sole(&line)) || !has_taken_nothing(order) {
        return false;
    }
    let newest = core.pool().version().unwrap_or(version);
    if newest > version {
        let until = Instant::now() + look::time_left(ACTIVATION_WAIT_MAX, deadline).to_duration();
        while core.active().version < newest && Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    core.active().version > version
        && order.lines.iter().filter(is_sole).any(|line| matching::is_outdated(core, line))
}

fn has_taken_nothing(order: &Order<'_>) -> bool {
    match order.outcome {
        Outcome::Denied => order.lines.iter().all(|line| line.rule == ChargeRule::Fitting),
        // A receipt would make the next attempt look like a retry.
        Outcome::Admitted => {
            order.step.is_none() && order.lines.iter().all(|line| line.cost() == Tokens::ZERO)
        }
        _ => false,
    }
}
