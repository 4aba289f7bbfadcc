//! A line's place among those who share its bucket.

use super::state::shares::SharedBucket;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::Overdraw;
use quorate_quota::policy::{Floor, Sharer, Sharing};
use std::sync::Arc;

#[derive(Clone)]
pub enum SharingState {
    /// The request is denied, and costs nothing.
    Paused(Paused),
    Active(FairShare),
}

#[derive(Clone, Copy, Debug)]
pub struct Paused {
    pub left: Micros,
    /// What the caller's retry will cost, and what it must leave.
    pub cost: Tokens,
    pub floor: Option<Floor>,
}

/// A request on a bucket with `yield` or `fair_by`.
#[derive(Clone)]
pub struct FairShare {
    pub bucket: Arc<SharedBucket>,
    pub sharer: Sharer,
    pub name: Arc<str>,
    /// For the last attempt. `None` for reports and refunds, which are never held back.
    pub kept_back: Option<KeptBack>,
    /// The cost counts as taken while the store is asked, so that requests in flight see each other.
    pub is_taking: bool,
    /// The cost has been counted as demand.
    pub has_asked: bool,
}

/// What a request must leave of the tokens that its region has to itself: those in its store, and those in
/// the pool that nobody holds. The store can check only its own, so it is told of the others.
#[derive(Clone, Copy, Debug)]
pub struct KeptBack {
    pub floor: Floor,
    pub cost: Tokens,
    /// The burst of both together.
    pub size: Tokens,
    /// The tokens in the pool, and the store's capacity beside them. A lease since may have moved them.
    pub in_pool: Overdraw,
    /// The burst that the region would have if no other held a lease.
    pub whole_size: Tokens,
}

impl FairShare {
    pub fn named_sharer(&self) -> (Sharer, &Arc<str>) {
        (self.sharer, &self.name)
    }

    /// What the tenant's next request must leave.
    pub fn floor(&self, sharing: &Sharing) -> Floor {
        self.take(sharing, Tokens::ZERO)
    }

    /// Counts a `cost` as taken, unless an attempt that has failed did. Returns what its request must leave.
    pub fn take(&self, sharing: &Sharing, cost: Tokens) -> Floor {
        let (counted, new) = if self.is_taking { (cost, Tokens::ZERO) } else { (Tokens::ZERO, cost) };
        let (lately, threshold) = self.bucket.take_with_threshold(self.named_sharer(), new);
        let floor = sharing.floor(self.sharer.class, lately - counted, self.bucket.limit);
        if sharing.fair_by.is_some() { floor.above(threshold) } else { floor }
    }
}

impl KeptBack {
    /// In store and pool together.
    pub fn tokens(&self) -> Tokens {
        self.floor.tokens(self.size, self.cost)
    }

    /// In all regions together.
    pub fn everywhere(&self) -> Tokens {
        self.floor.tokens(self.whole_size.max(self.size), self.cost)
    }

    /// The pool's tokens, beside a store with this `cap`.
    pub fn outside(&self, cap: Tokens) -> Tokens {
        (self.in_pool.tokens - (cap - self.in_pool.beside_cap).or_zero()).or_zero()
    }

    /// In a store with this `cap`.
    pub fn in_store(&self, cap: Tokens) -> Tokens {
        (self.tokens() - self.outside(cap)).or_zero()
    }

    /// Lets a store go below [`Self::tokens`] by what the pool has of them.
    pub fn overdraw(&self) -> Option<Overdraw> {
        let Overdraw { tokens: in_pool, beside_cap } = self.in_pool;
        let tokens = in_pool.min(self.tokens());
        tokens.is_positive().then_some(Overdraw { tokens, beside_cap: beside_cap + (in_pool - tokens) })
    }
}
