//! Graceful shutdown: a stopping node refuses new calls and lets those in flight finish.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, watch};
use tokio::time::timeout;

/// Admits calls until the node stops. Clones share the gate.
#[derive(Clone, Debug)]
pub(super) struct ShutdownGate {
    stop: Arc<watch::Sender<bool>>,
    /// Read-locked by every task that owes a peer a reply or awaits one from openraft.
    calls: Arc<RwLock<()>>,
}

/// Marks a call as in flight until it is dropped.
#[derive(Debug)]
pub(super) struct CallGuard(#[expect(dead_code, reason = "held, not read")] OwnedRwLockReadGuard<()>);

impl Default for ShutdownGate {
    fn default() -> Self {
        Self { stop: Arc::new(watch::Sender::new(false)), calls: Arc::default() }
    }
}

impl ShutdownGate {
    /// Returns a guard to hold during a call, or `None` if the node is stopping.
    pub fn enter(&self) -> Option<CallGuard> {
        let call = Arc::clone(&self.calls).try_read_owned().ok()?;
        (!self.is_stopping()).then_some(CallGuard(call))
    }

    pub fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    /// A channel that turns true when shutdown begins.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Refuses new calls, then waits up to `max_wait` for those in flight.
    pub async fn close(&self, max_wait: Duration) {
        self.stop.send_replace(true);
        let _ = timeout(max_wait, self.calls.write()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn closing_waits_for_calls_in_flight_and_refuses_new_ones() {
        const MAX_WAIT: Duration = Duration::from_secs(1);
        let gate = ShutdownGate::default();
        let call = gate.enter().expect("the gate is open");
        let mut closing = std::pin::pin!(gate.close(MAX_WAIT));
        assert!(closing.as_mut().now_or_never().is_none(), "a call is under way");
        assert!(gate.enter().is_none());
        drop(call);
        assert!(closing.now_or_never().is_some());
        assert!(gate.enter().is_none(), "the gate stays closed");
    }

    #[tokio::test(start_paused = true)]
    async fn closing_gives_up_on_a_stuck_call() {
        const MAX_WAIT: Duration = Duration::from_secs(1);
        let gate = ShutdownGate::default();
        let _call = gate.enter();
        let began = tokio::time::Instant::now();
        gate.close(MAX_WAIT).await;
        assert_eq!(began.elapsed(), MAX_WAIT);
    }
}
