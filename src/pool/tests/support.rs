//! A random generator, and builders of policies and regions.

use quorate_quota::amount::Micros;
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::policy::*;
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
        cost: None,
        plans: None,
        keeps_usage: None,
        scale: Default::default(),
        takes_overrides: false,
        counted_as: None,
        moves: 0,
        then: None,
        meter: None,
        pooling: Default::default(),
        on_partition: None,
    }
}

pub fn regions(n: usize) -> Vec<RegionName> {
    (0..n).map(|i| RegionName::from(format!("r{i}"))).collect()
}
