//! The reference limiter of a history, in whole tokens and by region.

use quorate_checks::reference::{Held, Reference};
use quorate_quota::amount::{Micros, Rate, Tokens};
use std::collections::BTreeMap;

/// One window of a quota, a sliding limit, or a token bucket without its refill.
#[derive(Clone, Debug)]
pub struct Counter {
    /// Its size includes the top-ups.
    pub reference: Reference,
    top_ups: i64,
    /// By region: charges less refunds, which no correction changes.
    billed: BTreeMap<usize, i64>,
    /// Under `split` each region has a part of its own, with this weight.
    split: Option<Vec<i64>>,
}

impl Counter {
    pub fn new(size: i64, split: Option<Vec<i64>>) -> Self {
        let reference = Reference::new(Tokens::whole(size), Rate::ZERO);
        Self { reference, top_ups: 0, billed: BTreeMap::new(), split }
    }

    pub fn is_split(&self) -> bool {
        self.split.is_some()
    }

    pub fn limit(&self) -> i64 {
        self.reference.size.floor()
    }

    pub fn billed(&self) -> i64 {
        self.billed.values().sum()
    }

    pub fn spent_in(&self, region: usize) -> i64 {
        self.reference.held().filter(|held| held.region == Some(region)).map(|held| held.cost.floor()).sum()
    }

    /// What a caller in this region can spend. Negative in debt.
    pub fn left(&self, region: usize) -> i64 {
        match self.split {
            Some(_) => self.part_of(self.limit(), region) - self.spent_in(region),
            None => self.reference.left().floor(),
        }
    }

    /// A negative cost is a refund.
    pub fn charge(&mut self, region: usize, cost: i64) {
        self.add(Some(region), cost);
        let billed = self.billed.entry(region).or_default();
        // A correction of a `split` limit makes room for refunds of what nobody was billed for.
        *billed += if self.split.is_some() { cost.max(-*billed) } else { cost };
    }

    pub fn resize(&mut self, size: i64) {
        self.reference.size = Tokens::whole(size + self.top_ups);
    }

    pub fn top_ups(&self) -> i64 {
        self.top_ups
    }

    /// A negative amount takes one back.
    pub fn top_up(&mut self, amount: i64) {
        self.top_ups += amount;
        self.reference.size += Tokens::whole(amount);
    }

    /// In a pool, regions can still refund what they have charged.
    pub fn set_left(&mut self, left: i64) {
        let Some(regions) = self.split.as_ref().map(Vec::len) else {
            return self.add(None, self.left(0) - left);
        };
        for region in 0..regions {
            self.add(Some(region), self.part_of(self.limit() - left, region) - self.spent_in(region));
        }
    }

    fn add(&mut self, region: Option<usize>, cost: i64) {
        self.reference.hold(Held { cost: Tokens::whole(cost), until: Micros::MAX, region });
    }

    fn part_of(&self, amount: i64, region: usize) -> i64 {
        self.split.as_ref().map_or(amount, |weights| amount * weights[region] / weights.iter().sum::<i64>())
    }
}
