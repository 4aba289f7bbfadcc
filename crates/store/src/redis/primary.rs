//! Polls the Sentinels, to notice a failover of the Redis primary.
//!
//! A planned failover leaves the old primary writable for several seconds, and breaks no connection. Once the
//! region's main daemon (its *member*) has moved on, whatever other daemons count on the old primary is lost.
//! So all daemons poll constantly.

use super::connection::Address;
use super::deployment::Deployment;
use super::error::CallError;
use super::sentinel::SentinelMajority;
use futures::StreamExt as _;
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How often a daemon asks each Sentinel.
const INTERVAL: Duration = Duration::from_millis(500);
/// How often a member asks each Sentinel while its primary is silent or gone, since the whole region waits.
const EAGER_INTERVAL: Duration = Duration::from_millis(100);
/// How long a member keeps polling at `EAGER_INTERVAL`: twice Sentinel's default time to suspect a primary.
const FAST_POLLING_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct PrimaryWatch {
    in_doubt_since: Mutex<Option<Instant>>,
    /// The primary that the Sentinels last named. `None` until they have answered, or without Sentinel.
    verdict: watch::Sender<Option<SentinelMajority>>,
}

impl PrimaryWatch {
    /// Notes whether the current primary is silent or gone. If so, a failover is noticed sooner.
    pub(super) fn set_in_doubt(&self, is_in_doubt: bool) {
        let mut since = self.in_doubt_since();
        *since = is_in_doubt.then(|| since.unwrap_or_else(Instant::now));
    }

    pub(super) async fn run(&self, deployment: &Deployment, is_member: bool) -> Infallible {
        let interval = || {
            let is_eager =
                is_member && self.in_doubt_since().is_some_and(|at| at.elapsed() < FAST_POLLING_FOR);
            if is_eager { EAGER_INTERVAL } else { INTERVAL }
        };
        let mut verdicts = deployment.poll_sentinels(&interval);
        while let Some(verdict) = verdicts.next().await {
            self.verdict.send_replace(Some(verdict));
        }
        std::future::pending().await
    }

    /// The primary of each shard. Under Sentinel, this reuses the result of the regular polling.
    pub(super) async fn locate(&self, deployment: &Deployment) -> Result<Vec<Address>, CallError> {
        let known = self.verdict.borrow().clone();
        match known {
            Some(verdict) => verdict.named.map(|address| vec![address]),
            None => deployment.locate().await,
        }
    }

    /// Waits until the Sentinels name a primary that is not among these `addresses`. While the current
    /// primary works, a majority must agree. Otherwise a stale Sentinel would decide whenever the others are
    /// slow.
    pub(super) async fn moved_from(&self, addresses: &[Address]) {
        let is_other = |verdict: &SentinelMajority| {
            verdict.named.as_ref().is_ok_and(|address| !addresses.contains(address))
                && (verdict.is_majority || self.in_doubt_since().is_some())
        };
        // Cannot fail, because `self` owns the sender.
        let _ = self.verdict.subscribe().wait_for(|verdict| verdict.as_ref().is_some_and(is_other)).await;
    }

    fn in_doubt_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.in_doubt_since.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
