//! Publishes and logs whether the daemon is ready.

use super::role::Role;
use quorate_server::FIRST_ACCEPT_DELAY_MAX;
use quorate_server::admin::HealthSource as _;
use quorate_store::AnyStore;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The polling interval during a normal start. It is short, because the first callers are waiting.
const STARTING_INTERVAL: Duration = Duration::from_millis(5);
/// A daemon that is not ready this long after its start logs a warning.
const USUAL_START: Duration = Duration::from_secs(3);
/// A daemon that runs Raft logs a warning if it is not ready this long after its start. It gets longer than
/// others, since its start may include an election.
const USUAL_MEMBER_START: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Readiness {
    is_ready: watch::Sender<bool>,
    can_decide: watch::Sender<bool>,
    has_started: AtomicBool,
}

impl Readiness {
    pub fn is_ready(&self) -> watch::Receiver<bool> {
        self.is_ready.subscribe()
    }

    /// Becomes true, and stays so, once [`Role::can_decide`] holds.
    pub fn can_decide(&self) -> watch::Receiver<bool> {
        self.can_decide.subscribe()
    }

    /// Whether the daemon has finished starting: it has been ready once, or has answered callers while
    /// lacking only its Redis. Stays true afterwards.
    pub fn has_started(&self) -> bool {
        self.has_started.load(Ordering::Relaxed)
    }

    /// Keeps the flags `is_ready`, `can_decide` and `has_started` up to date, and reports a fatal error of
    /// Raft.
    pub async fn monitor(&self, role: &Role) {
        let (parts, began) = (role.parts(), Instant::now());
        let usual_start = if role.member().is_some() { USUAL_MEMBER_START } else { USUAL_START };
        let (mut why, mut is_starting, mut logged) = (role.not_ready(), true, None);
        if !why.is_empty() {
            quorate_logging::info!(waits_for = why.join("; "), "starting");
        }
        loop {
            let is_ready = why.is_empty();
            is_starting &= !is_ready && began.elapsed() < usual_start;
            if !is_starting && logged.replace(subjects(&why)) != logged {
                match is_ready {
                    true => quorate_logging::info!(after_ms = parts.uptime_ms(), "ready"),
                    false => quorate_logging::warn!(why = why.join("; "), "not ready"),
                }
            }
            parts.update_gauges();
            parts.core().metrics().ready.set(is_ready.into());
            let takes_callers = began.elapsed() >= FIRST_ACCEPT_DELAY_MAX;
            if !self.has_started() && (is_ready || takes_callers && lacks_only_redis(role, &why)) {
                self.has_started.store(true, Ordering::Relaxed);
            }
            self.is_ready.send_if_modified(|was| std::mem::replace(was, is_ready) != is_ready);
            let can_decide = !*self.can_decide.borrow() && role.can_decide();
            // Check Redis' eviction policy before callers are let in, so that none is served from an
            // unchecked store.
            parts.check_eviction();
            if can_decide {
                self.can_decide.send_replace(true);
            }
            if let Some(error) = role.raft().and_then(|raft| raft.status().fatal_error) {
                parts.fail(format!("raft has stopped: {error}"));
            }
            tokio::time::sleep(if is_starting { STARTING_INTERVAL } else { CHECK_INTERVAL }).await;
            why = role.not_ready();
        }
    }
}

/// Whether the daemon lacks only Redis, so that `on_store_failure` decides. False for a replica that has
/// never reached Redis, since it has no policies.
fn lacks_only_redis(role: &Role, why: &[String]) -> bool {
    let parts = role.parts();
    matches!(parts.store(), AnyStore::Redis(store) if store.is_failing())
        && parts.core().active().is_known()
        && subjects(why).iter().all(|subject| subject == "store")
}

/// The prefix of each reason for not being ready, such as `store`. The rest of a reason may change with every
/// attempt.
fn subjects(why: &[String]) -> Vec<String> {
    why.iter().filter_map(|reason| reason.split(':').next()).map(str::to_owned).collect()
}
