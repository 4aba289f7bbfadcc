//! Hash maps for the decision path, keyed by bucket or by policy number.
//!
//! A bucket id is already a digest, but callers can search for ids that collide in a map. So the maps need a
//! hash with a secret key. ahash is much cheaper than the standard SipHash, and a decision hashes a dozen
//! times.

use quorate_quota::bucket::BucketId;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::LazyLock;

/// ahash with random keys drawn once per process, which makes creating a map cheap.
#[derive(Clone, Debug)]
pub struct ProcessKeyedHasher(ahash::RandomState);

impl Default for ProcessKeyedHasher {
    fn default() -> Self {
        static KEYS: LazyLock<ahash::RandomState> = LazyLock::new(ahash::RandomState::new);
        Self(KEYS.clone())
    }
}

impl BuildHasher for ProcessKeyedHasher {
    type Hasher = ahash::AHasher;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}

pub type BucketMap<V> = HashMap<BucketId, V, ProcessKeyedHasher>;
pub type PolicyMap<V> = HashMap<u32, V, ProcessKeyedHasher>;
