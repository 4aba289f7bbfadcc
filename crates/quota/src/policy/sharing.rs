//! Decides which requests get a busy bucket's tokens first: by priority class (`yield`), and by tenants'
//! recent use (`fair_by`). Also holds the setting that lets callers pause a bucket.
//!
//! Each request has a [`Floor`]: a part of the burst that it must leave in the bucket. So the request with
//! the lowest floor is served first, and a flood of requests drains the bucket only down to their floor. A
//! floor reduces the burst that a request can use, but not the rate. It can deny a request, but never admit
//! an extra one.

use super::{Fraction, KeyMatch};
use crate::amount::{Micros, Tokens};
use crate::limit::TokenBucket;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most entries in a policy's `yield`.
pub const YIELDS_MAX: usize = 8;
/// The fraction of the burst that a yielding request must leave in the bucket, unless the policy says
/// otherwise.
pub const LEAVE_DEFAULT: Fraction = Fraction::percent(30);
/// The half-life of a tenant's recent use, as a fraction of the time in which the bucket fills: ln 2 / 2. A
/// tenant that takes all of the rate then has half of the burst as its recent use.
const HALF_LIFE_PER_FILL: Fraction = Fraction(346_574);
/// The threshold to use, as a fraction of the bucket, if the one given to `Floor::above` exceeds the bucket.
/// If a flood of requests had to wait for a full bucket, it would lose rate and still leave too little.
const THRESHOLD_IF_UNREACHABLE: Fraction = Fraction::percent(80);

/// A policy's `yield`, `fair_by` and `pause_max`. At least one is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sharing {
    pub yields: Vec<Yield>,
    /// The key whose value names a tenant.
    pub fair_by: Option<Arc<str>>,
    pub pause_max: Option<Micros>,
}

/// One entry of `yield`: the matching requests pass only if they leave part of the bucket for others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Yield {
    pub when: KeyMatch,
    /// The fraction of the burst that these requests must leave in the bucket.
    pub leave: Fraction,
}

/// A priority class: all requests that must leave the same part of a bucket for others. A higher number means
/// a lower priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Class(pub u8);

impl Class {
    /// The highest priority: requests that match no entry of `yield`.
    pub const LIVE: Self = Self(0);
}

/// The requests of one tenant in one priority class, which compete with others for a bucket's tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TenantInClass {
    pub class: Class,
    /// A hash of the tenant's name, or 0 for all requests that name none.
    pub tenant: u64,
}

/// The part of a bucket that a request must leave unspent, for requests of higher priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floor {
    /// The fraction of the bucket that is left for classes of higher priority.
    pub fixed: Fraction,
    /// The extra part that the tenant must leave because of its recent use, in millionths of the bucket. It
    /// decays while the tenant takes nothing.
    recent: i64,
    /// The cap on the effect of `recent`: the gap to the next class's floor. A tenant above the cap keeps
    /// this floor until `recent` has decayed below it.
    room: Fraction,
    half_life: Micros,
    /// The level that the bucket must reach before the request passes. See [`Self::above`].
    threshold: Tokens,
}

impl Sharing {
    /// Whether some requests must leave tokens in the bucket for others, because of `yield` or `fair_by`.
    #[must_use]
    pub fn has_floors(&self) -> bool {
        !self.yields.is_empty() || self.fair_by.is_some()
    }

    /// The keys whose values determine a request's class and tenant.
    pub fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.yields.iter().map(|rule| &rule.when.key).chain(&self.fair_by)
    }

    /// The fraction of the burst that each class must leave, in the order of the classes.
    pub fn leaves(&self) -> impl Iterator<Item = Fraction> {
        let next = |below: &Fraction| self.yields.iter().map(|rule| rule.leave).filter(|l| l > below).min();
        std::iter::successors(Some(Fraction::NONE), next)
    }

    /// The class of a request. `has` tells whether the request matches an entry of `yield`. Of several
    /// entries, the one that leaves most counts.
    pub fn class_of(&self, has: impl Fn(&KeyMatch) -> bool) -> Class {
        let leave = self.yields.iter().filter(|rule| has(&rule.when)).map(|rule| rule.leave).max();
        let rank = leave.and_then(|leave| self.leaves().position(|of_class| of_class == leave));
        Class(rank.and_then(|rank| u8::try_from(rank).ok()).unwrap_or(0))
    }

    /// The name of a priority class for operators: `live` for the highest, or else the entries of `yield`
    /// that make it up.
    #[must_use]
    pub fn name_of(&self, class: Class) -> String {
        let leave = self.leaves().nth(class.0.into());
        let rules = self.yields.iter().filter(|rule| Some(rule.leave) == leave);
        let names = Vec::from_iter(rules.map(|rule| rule.when.to_string()));
        if names.is_empty() { "live".into() } else { names.join(", ") }
    }

    /// The floor of a request in this `class`, whose tenant has recently taken `lately` tokens of the
    /// `limit`.
    ///
    /// The floors of a class's tenants spread over the gap up to the next class's floor. So even the
    /// greediest tenant is served before all classes of lower priority.
    #[must_use]
    pub fn floor(&self, class: Class, lately: Tokens, limit: TokenBucket) -> Floor {
        let mut leaves = self.leaves().skip(class.0.into());
        let (fixed, next) = (leaves.next().unwrap_or(Fraction::NONE), leaves.next().unwrap_or(Fraction::ALL));
        let room = Fraction(next.0.saturating_sub(fixed.0));
        let lately = if self.fair_by.is_some() { lately.or_zero() } else { Tokens::ZERO };
        let recent = Tokens(room.0.into()).mul_div(lately.0, limit.burst().0).0;
        Floor { fixed, recent, room, half_life: Self::half_life(limit), threshold: Tokens::ZERO }
    }

    /// The half-life of a tenant's recent use of this `limit`.
    #[must_use]
    pub fn half_life(limit: TokenBucket) -> Micros {
        let fill = limit.rate().time_for(limit.burst()).unwrap_or(Micros::MAX);
        fill.mul_div(HALF_LIFE_PER_FILL.0.into(), Fraction::ALL.0.into()).max(Micros(1))
    }
}

impl Floor {
    /// The tokens that a request of this `cost` must leave in a bucket of this `size`. The result never
    /// exceeds `size - cost`, so a full bucket admits the request.
    #[must_use]
    pub fn tokens(self, size: Tokens, cost: Tokens) -> Tokens {
        let own = self.fixed.of_tokens(size) + self.fairness_fraction().of_tokens(size);
        let from =
            if self.threshold <= size { self.threshold } else { THRESHOLD_IF_UNREACHABLE.of_tokens(size) };
        // Compress the floors into the space above the threshold, so that they keep their order and do not
        // fill it.
        let squeezed = (size - from).mul_div((size + own).0, size.0).percent(50);
        let raised = if cost.is_positive() && cost < from { from - cost + own.min(squeezed) } else { own };
        own.max(raised).min(size - cost).or_zero()
    }

    /// This floor for a request that passes only once the bucket holds `threshold`, as if it cost that much.
    /// Otherwise small requests would take each token before a large request with a lower floor finds enough.
    #[must_use]
    pub fn above(self, threshold: Tokens) -> Self {
        Self { threshold, ..self }
    }

    /// The part of the floor that is left for tenants with less recent use.
    #[must_use]
    pub fn fairness_fraction(self) -> Fraction {
        u32::try_from(self.recent).map_or(self.room, Fraction).min(self.room)
    }

    /// Whether the floor falls over time, as the tenant's recent use decays.
    #[must_use]
    pub fn decays(self) -> bool {
        self.recent > 0
    }

    /// An upper bound on the floor after this `time`, if the tenant takes nothing meanwhile.
    #[must_use]
    pub fn after(self, time: Micros) -> Self {
        let halvings = time.or_zero().0.checked_div(self.half_life.0).and_then(|n| u32::try_from(n).ok());
        let begun = time.or_zero().0.checked_rem(self.half_life.0).unwrap_or(0);
        let halved = Tokens(halvings.and_then(|n| self.recent.checked_shr(n)).unwrap_or(0));
        // Interpolate linearly between halvings, which stays above the exponential curve.
        let left = halved - halved.mul_div(begun, self.half_life.0).percent(50);
        Self { recent: left.0, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::Unit;
    use crate::policy::ValueMatch;

    const LIMIT: TokenBucket = TokenBucket { amount: 100, per: Unit::Second, burst: 100 };

    fn sharing() -> Sharing {
        let rule = |key: &str, leave| Yield {
            when: KeyMatch { key: key.into(), value: ValueMatch::Any },
            leave: Fraction::percent(leave),
        };
        let yields = vec![rule("idle", 60), rule("batch", 20), rule("bulk", 20)];
        Sharing { yields, fair_by: Some("customer".into()), pause_max: None }
    }

    #[test]
    fn classes_rank_by_what_they_leave() {
        let class = |keys: &[&str]| sharing().class_of(|rule| keys.contains(&&*rule.key)).0;
        let classes = [class(&[]), class(&["batch"]), class(&["bulk"]), class(&["bulk", "idle"])];
        assert_eq!(classes, [0, 1, 1, 2]);
    }

    #[test]
    fn no_tenant_leaves_more_than_the_next_class() {
        let leaves = |class, lately| {
            let floor = sharing().floor(Class(class), Tokens::whole(lately), LIMIT);
            floor.tokens(LIMIT.burst(), Tokens::whole(1)).floor()
        };
        assert_eq!([leaves(0, 0), leaves(0, 50), leaves(0, 900)], [0, 10, 20]);
        assert_eq!([leaves(1, 0), leaves(1, 50), leaves(1, 900)], [20, 40, 60]);
        assert_eq!([leaves(2, 0), leaves(2, 50), leaves(2, 900)], [60, 80, 99]);
    }

    #[test]
    fn above_a_threshold_marks_keep_their_order_and_need_no_full_bucket() {
        let fair = Sharing { yields: Vec::new(), ..sharing() };
        let leaves = |lately, threshold| {
            let floor = fair.floor(Class::LIVE, Tokens::whole(lately), LIMIT).above(Tokens::whole(threshold));
            floor.tokens(LIMIT.burst(), Tokens::whole(5)).floor()
        };
        assert_eq!([0, 30, 60].map(|lately| leaves(lately, 5)), [0, 30, 60]);
        assert_eq!([0, 30, 60].map(|lately| leaves(lately, 40)), [35, 65, 83]);
        assert_eq!([0, 30, 60].map(|lately| leaves(lately, 95)), [90, 93, 94]);
        assert_eq!([0, 30, 60].map(|lately| leaves(lately, 105)), [75, 88, 91]);
    }

    #[test]
    fn a_mark_never_falls_sooner_than_its_tenant_s_use() {
        let fair = Sharing { yields: Vec::new(), ..sharing() };
        let after = |lately| {
            let floor = fair.floor(Class::LIVE, Tokens::whole(lately), LIMIT);
            let left =
                |halves| floor.after(floor.half_life.mul_div(halves, 2)).tokens(LIMIT.burst(), Tokens::ZERO);
            [0, 1, 2, 4, 900].map(|halves| left(halves).floor())
        };
        assert_eq!(after(80), [80, 60, 40, 20, 0]);
        assert_eq!(after(320), [100, 100, 100, 80, 0], "a use beyond the burst");
    }
}
