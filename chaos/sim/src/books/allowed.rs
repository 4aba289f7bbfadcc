//! The differences from the counter that `docs/design/rare-cases.md` allows, under "One set of books".

use super::history::History;
use super::shape::Kind;
use quorate_quota::amount::Tokens;
use quorate_quota::limit::Unit;
use std::ops::RangeInclusive;

impl History<'_> {
    /// What a region may say is left.
    pub fn allowed_remaining(&self, region: usize) -> RangeInclusive<i64> {
        let (left, limit) = (self.counter.left(region), self.counter.limit());
        let (least, most) = match self.shape.kind {
            Kind::Bucket => (left - self.out_of_reach(), left + self.refill()),
            _ if self.counter.is_split() || self.shape.keeps_usage => (left, left),
            Kind::Quota(Unit::Minute) => (0, limit),
            Kind::Sliding(_, ..=60) => (left - self.reserves(Some(region)), left + limit / 10),
            Kind::Quota(_) | Kind::Prepaid | Kind::Sliding(..) => (left - self.reserves(Some(region)), left),
        };
        least.clamp(0, limit)..=most.clamp(0, limit)
    }

    /// What a caller may be able to spend in a region, in as many requests as it takes.
    pub fn allowed_spending(&self, region: usize) -> RangeInclusive<i64> {
        let left = self.counter.left(region);
        let overshoot =
            if self.has_overshoot && !self.counter.is_split() { self.counter.limit() / 10 } else { 0 };
        (left - self.out_of_reach()).max(0)..=(left + self.refill()).max(0) + overshoot
    }

    /// The largest cost that must pass. No single request gets the other regions' reserves.
    pub fn largest_lawful(&self, region: usize) -> i64 {
        (*self.allowed_spending(region).start()).min(self.counter.limit() - self.reserves(Some(region)))
    }

    /// How much of a refund a region may take.
    pub fn allowed_refund(&self, region: usize, amount: i64) -> RangeInclusive<i64> {
        if self.shape.slides() {
            let freed = amount.min(self.counter.spent_in(region));
            return freed..=freed;
        }
        let room = match self.shape.kind {
            Kind::Bucket if !self.counter.is_split() => self.counter.limit() - self.counter.left(region),
            _ => self.counter.spent_in(region),
        };
        (room - self.out_of_reach() - self.refill() - self.idle_room()).clamp(0, amount)
            ..=room.clamp(0, amount)
    }

    /// Whether a lowered quota counts what a region has spent only from the next request there.
    pub fn may_overlook_spending(&self) -> bool {
        !self.shape.keeps_usage
    }

    /// A region that has been idle for a minute may keep 1% of a token bucket empty.
    fn idle_room(&self) -> i64 {
        let may_be_idle = self.shape.kind == Kind::Bucket && self.world.time.now().ceil_seconds() > 55;
        if may_be_idle { self.counter.limit() * (self.shape.regions() as i64 - 1) / 100 } else { 0 }
    }

    /// The reserves of token buckets and sliding limits stay in their regions.
    fn out_of_reach(&self) -> i64 {
        match self.shape.kind {
            Kind::Bucket => self.reserves(None) + 1,
            Kind::Sliding(..) => self.reserves(None),
            Kind::Quota(_) | Kind::Prepaid => 0,
        }
    }

    /// The most that a token bucket has gained since the history began.
    fn refill(&self) -> i64 {
        let gained = self.counter.limit() * self.world.time.now().ceil_seconds() / 86_400 + 1;
        if self.shape.kind == Kind::Bucket { gained } else { 0 }
    }

    /// The regions' reserves, each rounded up.
    fn reserves(&self, except: Option<usize>) -> i64 {
        let all = self.sharing.reserve.burst.of_tokens(Tokens(self.counter.limit())).0;
        if self.counter.is_split() || all == 0 {
            return 0;
        }
        let weights = &self.sharing.weights;
        let counted = (0..weights.len()).filter(|region| Some(*region) != except);
        counted.map(|region| all * weights[region] / weights.iter().sum::<i64>() + 1).sum()
    }
}
