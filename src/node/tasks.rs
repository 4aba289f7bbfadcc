//! A region's small background tasks: the peer listener, readiness and the store's key count.

use super::daemon::Daemon;
use crate::limiter::Core;
use crate::raft::Raft;
use crate::store::{AnyStore, RegionStore as _, Store as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const READINESS_INTERVAL: Duration = Duration::from_millis(50);
/// A start that takes longer than this logs a warning.
const SLOW_START: Duration = Duration::from_secs(10);
const KEY_COUNT_INTERVAL: Duration = Duration::from_secs(1);

pub async fn serve_peers(raft: Raft, listener: std::net::TcpListener, fail: watch::Sender<Option<String>>) {
    match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => raft.serve_peers(listener).await,
        Err(error) => {
            fail.send_replace(Some(format!("peer listener: {error}")));
        }
    }
}

/// Signals once the region knows the policies and has a store session. It may spend the tokens that it holds
/// before it has joined the cluster.
pub async fn signal_can_decide(
    daemon: Arc<Daemon>,
    set_can_decide: watch::Sender<bool>,
    mut stopping: watch::Receiver<bool>,
) {
    let (mut progress, mut session) = (daemon.progress.clone(), daemon.store.session());
    let both = async {
        let _ = progress.wait_for(|p| p.policies > 0).await;
        let _ = session.wait_for(|s| s.session().is_some()).await;
        let core = &daemon.core;
        let _ = progress.wait_for(|_| !core.active().awaits_store).await;
        // A proxy may not have noticed the restart, and would pass on a denial that no replica gives.
        while core.replicas().are_expected() && core.active().has_windows && core.time().now().is_none() {
            tokio::time::sleep(READINESS_INTERVAL).await;
        }
    };
    tokio::select! {
        () = both => { set_can_decide.send_replace(true); }
        _ = stopping.wait_for(|stop| *stop) => {}
    }
}

/// Reports the store's key count to the limit on new buckets.
pub async fn count_keys(store: AnyStore, core: Arc<Core>, mut stopping: watch::Receiver<bool>) {
    loop {
        // On failure keep the last count. The decision path detects an outage by itself.
        if let Ok((stored, _)) = store.contains(Vec::new()).await {
            core.new_buckets().set_stored(stored);
        }
        tokio::select! {
            () = tokio::time::sleep(KEY_COUNT_INTERVAL) => {}
            _ = stopping.wait_for(|stop| *stop) => return,
        }
    }
}

/// Publishes and logs changes of readiness, and reports a fatal Raft error.
pub async fn monitor_readiness(
    daemon: Arc<Daemon>,
    ready: watch::Sender<bool>,
    mut stopping: watch::Receiver<bool>,
    fail: watch::Sender<Option<String>>,
) {
    let mut last: Option<Vec<String>> = None;
    let (mut was_ready, mut warned) = (false, false);
    loop {
        let why = daemon.not_ready();
        if last.as_ref() != Some(&why) {
            if why.is_empty() {
                let after_ms = u64::try_from(daemon.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
                tracing::info!(after_ms, "ready");
            } else if last.is_none() {
                tracing::info!(waits_for = why.join("; "), "starting");
            } else if last.is_some_and(|last| last.is_empty()) {
                tracing::warn!(why = why.join("; "), "not ready");
            }
            was_ready |= why.is_empty();
            ready.send_replace(why.is_empty());
            daemon.core.metrics().ready.set(i64::from(why.is_empty()));
            last = Some(why);
        } else if !was_ready && !warned && daemon.started_at.elapsed() > SLOW_START {
            tracing::warn!(why = why.join("; "), "still not ready");
            warned = true;
        }
        if let Some(error) = daemon.raft.status().fatal_error {
            fail.send_replace(Some(format!("raft has stopped: {error}")));
        }
        tokio::select! {
            () = tokio::time::sleep(READINESS_INTERVAL) => {}
            _ = stopping.wait_for(|stop| *stop) => return,
        }
    }
}
