//! The read-write lock around this node's copy of the pool, the state machine that Raft replicates.

use quorate_pool::Pool;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};

/// A handle to the local pool. Clones share the pool.
#[derive(Clone, Debug, Default)]
pub struct SharedPool(Arc<RwLock<Pool>>);

impl SharedPool {
    pub(super) fn new(pool: Pool) -> Self {
        Self(Arc::new(RwLock::new(pool)))
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Pool> {
        PoolGuard::assert_none_held();
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the pool for reading. This delays new entries, so be brief and never hold the guard across an
    /// `await`.
    ///
    /// A thread must not lock twice: a writer that queues between the two locks would deadlock it. Debug
    /// builds assert this, because the race is rare.
    pub fn read(&self) -> PoolGuard<'_> {
        PoolGuard::assert_none_held();
        PoolGuard::new(self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Like [`Self::read`], but returns `None` instead of waiting while an entry is applied.
    #[must_use]
    pub fn try_read(&self) -> Option<PoolGuard<'_>> {
        match self.0.try_read() {
            Ok(pool) => Some(PoolGuard::new(pool)),
            Err(TryLockError::Poisoned(poisoned)) => Some(PoolGuard::new(poisoned.into_inner())),
            Err(TryLockError::WouldBlock) => None,
        }
    }
}

/// The pool, locked for reading.
#[derive(Debug)]
pub struct PoolGuard<'p>(RwLockReadGuard<'p, Pool>);

thread_local! {
    /// The [`PoolGuard`]s that this thread holds, over all pools. The simulation has many pools but locks one
    /// at a time.
    static GUARDS_HELD: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

impl<'p> PoolGuard<'p> {
    fn new(guard: RwLockReadGuard<'p, Pool>) -> Self {
        GUARDS_HELD.set(GUARDS_HELD.get().saturating_add(1));
        Self(guard)
    }

    fn assert_none_held() {
        debug_assert_eq!(
            GUARDS_HELD.get(),
            0,
            "this thread reads the pool already: it would wait for itself"
        );
    }
}

impl Drop for PoolGuard<'_> {
    fn drop(&mut self) {
        GUARDS_HELD.set(GUARDS_HELD.get().saturating_sub(1));
    }
}

impl std::ops::Deref for PoolGuard<'_> {
    type Target = Pool;

    fn deref(&self) -> &Pool {
        &self.0
    }
}
