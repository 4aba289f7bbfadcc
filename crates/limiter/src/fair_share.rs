//! The state of one request on a bucket that is paused, or that priority classes (`yield`) or tenants
//! (`fair_by`) compete for.
//!
//! A request's *floor* is the tokens that it must leave in the bucket for other priority classes and tenants.
//! The *store* is the region's Redis, or its in-memory substitute.

use super::state::shares::SharedBucket;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::Overdraw;
use quorate_quota::policy::{Floor, Sharing, TenantInClass};
use std::sync::Arc;

/// Whether a request's bucket is paused, or is shared by `yield` or `fair_by`.
#[derive(Clone)]
pub enum SharingState {
    /// The bucket is paused, so the request is denied and costs nothing.
    Paused(Paused),
    Active(FairShare),
}

/// A request on a bucket that a caller has paused.
#[derive(Clone, Copy, Debug)]
pub struct Paused {
    /// The time until the pause ends.
    pub left: Micros,
    /// What the caller's retry will cost.
    pub cost: Tokens,
    /// The floor that the retry must leave.
    pub floor: Option<Floor>,
}

/// A request on a bucket with `yield` or `fair_by`.
#[derive(Clone)]
pub struct FairShare {
    pub bucket: Arc<SharedBucket>,
    /// The request's priority class and tenant.
    pub sharer: TenantInClass,
    /// The tenant's name for operators, after redaction.
    pub name: Arc<str>,
    /// The floor that the last attempt had to leave. `None` for reports and refunds, which are never held
    /// back.
    pub kept_back: Option<RequestFloor>,
    /// Whether the cost is counted in the tenant's recent use right now. It is while the store call is in
    /// flight, so that concurrent requests see each other.
    pub is_cost_in_flight: bool,
    /// Whether the cost has been counted as the tenant's demand.
    pub is_demand_counted: bool,
}

/// A request's floor, with the amounts that it is computed from. The floor applies to the region's store and
/// the pool's free tokens together. The store sees only its own tokens, so it is told how many the pool has.
#[derive(Clone, Copy, Debug)]
pub struct RequestFloor {
    pub floor: Floor,
    pub cost: Tokens,
    /// The burst of the region's store and the free pool together.
    pub size: Tokens,
    /// The pool's free tokens, and the capacity of the store's bucket when they were read. A later lease may
    /// have moved those tokens into the store.
    pub in_pool: Overdraw,
    /// The burst that the region would have if no other region held a lease.
    pub whole_size: Tokens,
}

impl FairShare {
    pub fn named_sharer(&self) -> (TenantInClass, &Arc<str>) {
        (self.sharer, &self.name)
    }

    /// The floor that the tenant's next request must leave in the bucket.
    pub fn floor(&self, sharing: &Sharing) -> Floor {
        self.take(sharing, Tokens::ZERO)
    }

    /// Counts a `cost` as the tenant's use, unless a failed attempt has counted it already. Returns the floor
    /// that the request must leave.
    pub fn take(&self, sharing: &Sharing, cost: Tokens) -> Floor {
        let (counted, new) = if self.is_cost_in_flight { (cost, Tokens::ZERO) } else { (Tokens::ZERO, cost) };
        let (recent_use, threshold) = self.bucket.take_with_threshold(self.named_sharer(), new);
        let floor = sharing.floor(self.sharer.class, recent_use - counted, self.bucket.limit);
        if sharing.fair_by.is_some() { floor.above(threshold) } else { floor }
    }
}

impl RequestFloor {
    /// The tokens that the request must leave in the store and the free pool together.
    pub fn tokens(&self) -> Tokens {
        self.floor.tokens(self.size, self.cost)
    }

    /// The tokens that the request must leave in all regions together.
    pub fn everywhere(&self) -> Tokens {
        self.floor.tokens(self.whole_size.max(self.size), self.cost)
    }

    /// The tokens still in the pool, if the store's bucket now has the capacity `cap`.
    pub fn still_in_pool(&self, cap: Tokens) -> Tokens {
        (self.in_pool.tokens - (cap - self.in_pool.beside_cap).or_zero()).or_zero()
    }

    /// The tokens that the request must leave in the store, if its bucket has the capacity `cap`.
    pub fn in_store(&self, cap: Tokens) -> Tokens {
        (self.tokens() - self.still_in_pool(cap)).or_zero()
    }

    /// How far the store may go below [`Self::tokens`], because the pool holds that part of the floor.
    pub fn overdraw(&self) -> Option<Overdraw> {
        let Overdraw { tokens: in_pool, beside_cap } = self.in_pool;
        let tokens = in_pool.min(self.tokens());
        tokens.is_positive().then_some(Overdraw { tokens, beside_cap: beside_cap + (in_pool - tokens) })
    }
}
