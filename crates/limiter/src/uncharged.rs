//! Counts the calls that wait for a lease and have charged nothing.
//!
//! A front end may safely drop such a call and let its caller make it again. At any other point a call may
//! have done half of its work.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

tokio::task_local! {
    static CURRENT: UnchargedWaits;
}

/// The number of calls within one [scope](Self::scope) that wait for a lease and have charged nothing.
#[derive(Clone, Debug, Default)]
pub struct UnchargedWaits(Arc<AtomicUsize>);

impl UnchargedWaits {
    /// Counts the waits of the calls that this future makes.
    pub fn scope<F: Future>(&self, calls: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), calls)
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.0.load(Relaxed)
    }
}

/// Counts one call in the current scope, if there is one, until this is dropped.
#[derive(Debug)]
pub struct UnchargedWait(Option<UnchargedWaits>);

impl UnchargedWait {
    #[must_use]
    pub fn begin() -> Self {
        let waits = CURRENT.try_with(UnchargedWaits::clone).ok();
        if let Some(waits) = &waits {
            waits.0.fetch_add(1, Relaxed);
        }
        Self(waits)
    }
}

impl Drop for UnchargedWait {
    fn drop(&mut self) {
        if let Some(waits) = &self.0 {
            waits.0.fetch_sub(1, Relaxed);
        }
    }
}
