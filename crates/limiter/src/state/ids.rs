//! The random ids of permits and receipts.
//!
//! The order of the ids decides which call reaches the store first, so a simulation must draw them from its
//! seed.

use crate::lock;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use std::sync::{Mutex, OnceLock};

/// The source of random 128-bit ids. A simulation can seed it.
#[derive(Debug, Default)]
pub struct Ids {
    seeded: OnceLock<Mutex<SmallRng>>,
}

impl Ids {
    /// Makes the ids predictable, which only a simulation may do. Each daemon needs a `seed` of its own.
    pub fn simulate(&self, seed: u64) {
        self.seeded.get_or_init(|| Mutex::new(SmallRng::seed_from_u64(seed)));
    }

    pub(crate) fn draw(&self) -> [u8; 16] {
        self.seeded.get().map_or_else(rand::random, |seeded| lock(seeded).random())
    }
}
