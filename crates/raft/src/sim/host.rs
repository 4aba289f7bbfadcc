//! The simulated machine of a region, and the binding of tasks to it.

use futures::future::BoxFuture;
use quorate_pool::{Entry, Pool, Stamp};
use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// The simulated machine that runs a region's daemon.
pub trait SimHost: Send + Sync + 'static {
    /// Binds a task to this host. The task sees the host's clocks, pauses with it and ends when it crashes.
    fn run(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;

    /// The next number from the seeded generator.
    fn random(&self) -> u64;

    /// Draws the duration of one disk sync.
    fn sync_latency(&self) -> Duration;

    /// Called when the leader on this host stamps an entry.
    fn stamped(&self, _stamp: Stamp) {}

    /// Called after this host applies the log entry `index`, which the leader of `term` wrote. `entry` is
    /// `None` for blank and membership entries.
    fn applied(&self, _index: u64, _term: u64, _entry: Option<&Entry>, _pool: &Pool) {}

    /// Called after this host installs a snapshot that ends at entry `index`.
    fn restored(&self, _index: u64, _pool: &Pool) {}
}

thread_local! {
    static CURRENT_HOST: RefCell<Option<Arc<dyn SimHost>>> = const { RefCell::new(None) };
}

/// The host of the running task.
pub(crate) fn current_host() -> Option<Arc<dyn SimHost>> {
    let host = CURRENT_HOST.with_borrow(Option::clone);
    assert!(
        host.is_some() || !quorate_clock::is_simulated(),
        "a task of a simulated region would leave its machine"
    );
    host
}

/// Whether the running task is in a simulation but is not one of Raft's own, such as the task that takes
/// leases.
pub(crate) fn is_simulated_outside_raft() -> bool {
    quorate_clock::is_simulated() && CURRENT_HOST.with_borrow(Option::is_none)
}

/// Binds `task`, and every task that it spawns, to `host`.
pub(crate) fn run_on(
    host: &Arc<dyn SimHost>,
    task: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, ()> {
    host.run(Box::pin(HostedTask { host: Arc::clone(host), task: Box::pin(task) }))
}

struct HostedTask {
    host: Arc<dyn SimHost>,
    task: BoxFuture<'static, ()>,
}

impl Future for HostedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let previous = CURRENT_HOST.replace(Some(Arc::clone(&self.host)));
        let polled = self.task.as_mut().poll(context);
        CURRENT_HOST.set(previous);
        polled
    }
}
