//! The types that hold a policy's earlier limits. `changes.rs` computes them.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *reserve* is the part of a limit that
//! a region may spend without a lease.

use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{ReserveHistory, ReserveShape, STEPS_MAX};
use quorate_quota::policy::{Layouts, Policy};
use std::sync::Arc;

/// The former values of a policy or a customer, oldest first. Each comes with the monotonic time at which it
/// was replaced.
#[derive(Debug)]
pub(super) struct FormerValues<T>(pub(super) Vec<(Micros, Arc<T>)>);

impl<T> Default for FormerValues<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Clone for FormerValues<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> FormerValues<T> {
    pub(super) fn with(&self, until: Micros, value: T) -> Self {
        let kept = self.0.iter().skip((self.0.len() + 1).saturating_sub(STEPS_MAX)).cloned();
        Self(kept.chain([(until, Arc::new(value))]).collect())
    }

    pub(super) fn times(&self) -> impl Iterator<Item = Micros> {
        self.0.iter().map(|(until, _)| *until)
    }

    /// The value that was in force just before the time `at`. `None` if that is the current value.
    pub(super) fn before(&self, at: Micros) -> Option<&T> {
        self.0.iter().find(|(until, _)| at <= *until).map(|(_, value)| &**value)
    }
}

/// A former version of a policy.
#[derive(Debug)]
pub(super) struct FormerPolicy {
    pub(super) policy: Arc<Policy>,
    pub(super) shape: ReserveShape,
    pub(super) layouts: Option<Layouts>,
}

/// When a bucket's limit last changed, and its earlier reserves. The store needs them to refill the bucket
/// correctly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LimitChanges {
    pub(super) last: Option<Micros>,
    /// The bucket's earlier reserves, and the time after which no stored bucket needs them.
    pub(super) history: Option<(ReserveHistory, Micros)>,
}

impl LimitChanges {
    pub(super) fn last(&self) -> Option<Micros> {
        self.last
    }

    #[inline]
    pub(super) fn history(&self) -> Option<&ReserveHistory> {
        self.history.as_ref().filter(|(_, until)| clock::now() < *until).map(|(history, _)| history)
    }
}
