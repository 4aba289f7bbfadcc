//! The only source of randomness in a run. Adding or reordering a draw changes the history of every seed.

use quorate_quota::amount::Micros;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use std::sync::{Arc, Mutex, PoisonError};

/// A seeded random stream, shared by its clones.
#[derive(Clone, Debug)]
pub struct SimRng(Arc<Mutex<ChaCha8Rng>>);

impl SimRng {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(ChaCha8Rng::seed_from_u64(seed))))
    }

    /// A separate stream, seeded by one draw from this one.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self::new(self.int(0, i64::MAX).unsigned_abs())
    }

    /// A number in `lo..=hi`.
    #[must_use]
    pub fn int(&self, lo: i64, hi: i64) -> i64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).random_range(lo..=hi.max(lo))
    }

    /// A number in `0..n`.
    #[must_use]
    pub fn index(&self, n: usize) -> usize {
        let last = i64::try_from(n).unwrap_or(i64::MAX).saturating_sub(1);
        usize::try_from(self.int(0, last)).unwrap_or(0)
    }

    /// True with a probability of `p` percent.
    #[must_use]
    pub fn percent(&self, p: i64) -> bool {
        self.int(0, 99) < p
    }

    /// An element of `from`, which must not be empty.
    #[must_use]
    pub fn pick<T: Copy>(&self, from: &[T]) -> T {
        from[self.index(from.len())]
    }

    /// A time in `lo..=hi`.
    #[must_use]
    pub fn time(&self, lo: Micros, hi: Micros) -> Micros {
        Micros(self.int(lo.0, hi.0))
    }

    pub fn shuffle<T>(&self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.index(last + 1));
        }
    }
}
