//! Background tasks that stop together.

use futures::FutureExt as _;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A set of background tasks. Dropping it aborts them all.
#[derive(Default)]
pub struct Tasks {
    stopping: watch::Sender<bool>,
    abortable: JoinSet<()>,
    graceful: JoinSet<()>,
}

impl Tasks {
    /// Runs a task that is safe to abort at any `await`.
    pub fn spawn(&mut self, task: impl Future<Output: Send> + Send + 'static) {
        // Boxed, so that tokio's code for spawning is compiled once for all tasks.
        self.abortable.spawn(task.map(drop).boxed());
    }

    /// Runs a task that ends by itself once the stop signal that it is given becomes true.
    pub fn spawn_graceful<F>(&mut self, task: impl FnOnce(watch::Receiver<bool>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.graceful.spawn(task(self.stopping.subscribe()).boxed());
    }

    /// Tells the graceful tasks to end, and waits until the other tasks are aborted.
    pub async fn stop(&mut self, within: Duration) {
        self.stopping.send_replace(true);
        // Aborting takes time only if a task blocks its thread.
        let _ = timeout(within, self.abortable.shutdown()).await;
    }

    /// Stops the tasks, and returns whether the graceful ones ended in time.
    pub async fn finish(&mut self, within: Duration) -> bool {
        self.stop(within).await;
        timeout(within, async { while self.graceful.join_next().await.is_some() {} }).await.is_ok()
    }
}
