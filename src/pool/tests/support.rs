//! Test fixtures: a random generator, an exact meter and a single-bucket store.

use crate::leases::borrower::{Holding, LeasePlan, PreparedBucket};
use crate::quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use crate::quota::bucket::{
    self, Bucket, BucketCharge, DebtRule, Generation, Hold, InitialLevel, Liveness, Moment, ReserveShape,
};

use crate::quota::limit::{Limit, TokenBucket, Unit};
use crate::quota::policy::*;
use std::collections::BTreeMap;

/// A seeded generator (splitmix64).
#[derive(Clone)]
pub struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        x ^ (x >> 31)
    }
    /// A number in `lo..=hi`.
    pub fn int(&mut self, lo: i64, hi: i64) -> i64 {
        lo + (self.next() % (hi - lo + 1) as u64) as i64
    }
    pub fn percent(&mut self, p: i64) -> bool {
        self.int(0, 99) < p
    }
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.int(0, from.len() as i64 - 1) as usize]
    }
}

/// A leaky bucket that admissions fill and the limit's rate drains. Its level stays within the burst exactly
/// if *every* interval admits at most `burst + rate * time`.
#[derive(Clone, Default)]
pub struct Meter {
    /// Micro-tokens times 1,000,000.
    level: i128,
    at: i64,
}

impl Meter {
    pub fn level(&mut self, rate: Rate, now: Micros) -> Tokens {
        self.level = (self.level - i128::from(rate.0) * i128::from(now.0 - self.at)).max(0);
        self.at = now.0;
        Tokens(((self.level + 999_999) / 1_000_000) as i64)
    }
    pub fn add(&mut self, cost: Tokens, rate: Rate, now: Micros) {
        self.level(rate, now);
        self.level += i128::from(cost.0) * 1_000_000;
    }
    pub fn empty(&mut self) {
        self.level = 0;
    }
}

/// A region's store with one bucket. Rates are discounted already.
#[derive(Clone, Default)]
pub struct StoreBucket(Option<Bucket>);

/// The parameters that the daemon passes with each store call.
#[derive(Clone, Copy, Default)]
pub struct BucketParams {
    pub shape: ReserveShape,
    pub initial: Option<InitialLevel>,
    pub generation: Generation,
    pub session: u64,
    pub liveness: Option<Liveness>,
}

impl StoreBucket {
    fn bucket(&mut self, params: &BucketParams, now: Micros) -> &mut Bucket {
        let bucket = self
            .0
            .get_or_insert_with(|| Bucket::absent(params.shape, params.initial, params.generation, now));
        *bucket = bucket.extended(params.liveness);
        bucket.settle(params.shape, params.session, Moment::at(now));
        bucket
    }

    /// A copy of the bucket at `now`.
    pub fn peek(&self, params: &BucketParams, now: Micros) -> Bucket {
        *self.clone().bucket(params, now)
    }

    pub fn level(&self, params: &BucketParams, now: Micros) -> Tokens {
        self.peek(params, now).level()
    }

    pub fn take(&mut self, params: &BucketParams, cost: Tokens, now: Micros) -> bool {
        let bucket = self.bucket(params, now);
        let charge = BucketCharge { bucket: 0, cost, enforce: true, debt: DebtRule::default() };
        bucket::take(std::slice::from_mut(bucket), &[charge]).0
    }

    /// Stops using the capacity that the plan releases. `fence` is the lease request's sequence number.
    pub fn prepare(
        &mut self,
        params: &BucketParams,
        plan: &LeasePlan,
        fence: u64,
        now: Micros,
    ) -> PreparedBucket {
        let (bucket, when) = (self.bucket(params, now), Moment::at(now));
        let shrunk = match plan.hold {
            Holding::Quota(tokens) => {
                bucket.shrink_allotment(tokens, Tokens::ZERO, fence, params.session, when)
            }
            Holding::Rate(hold) => bucket.shrink(Hold { rate: hold.rate.discount(DRIFT_PPM), ..hold }),
            Holding::Permits(_) => panic!("this store has no permits"),
        };
        bucket.fence(fence, params.session, when);
        let (returned, burst, rate) = (shrunk.returned, shrunk.burst, shrunk.rate.undiscount(DRIFT_PPM));
        PreparedBucket { level: bucket.level(), returned, burst, rate }
    }

    pub fn install(&mut self, params: &BucketParams, lease: &bucket::Lease, now: Micros) {
        self.bucket(params, now).install(lease, params.session, Moment::at(now));
    }
}

/// A policy of this name that allows `amount`/`per` with `burst`.
pub fn policy(name: &str, amount: u64, per: Unit, burst: u64, mode: Mode, reserve: Reserve) -> Policy {
    Policy {
        name: name.into(),
        domain: "test".into(),
        matches: vec![KeyMatch { key: "k".into(), value: ValueMatch::Any }],
        limit: Limit::TokenBucket(TokenBucket { amount, per, burst }),
        mode,
        reserve,
        weights: BTreeMap::new(),
        charge: Charging::Fitting,
        wait: Micros::ZERO,
        on_store_failure: OnStoreFailure::Deny,
        shadow: false,
        calendar: None,
        gateway: None,
    }
}

pub fn regions(n: usize) -> Vec<RegionName> {
    (0..n).map(|i| RegionName::from(format!("r{i}"))).collect()
}
