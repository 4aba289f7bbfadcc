//! Divides an overloaded bucket's rate fairly among priority classes, tenants and regions. A region's *mix*
//! says how its demand divides among classes and tenants.
//!
//! Classes are served in their order. Within a class, tenants get max-min fair shares of what is left, by
//! their demand in all regions together. A tenant's share goes to the regions in proportion to its demand
//! there. All of this is only advice: a wrong mix costs fairness, but never lets regions exceed the limit.

use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::{Class, Fraction, TenantInClass};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most groups of class and tenants that one region's demand is divided into.
pub const MIX_PARTS_MAX: usize = 64;

/// A region's demand on a bucket that several classes or tenants share, since the background task that takes
/// leases last sampled it.
#[derive(Clone, Debug, Default)]
pub struct ShareSample {
    /// The demand of each class, indexed by its rank.
    pub classes: Vec<ClassSample>,
    /// Low-priority requests must leave some tokens in the bucket. This is the lowest such floor among the
    /// requests that did not fit.
    pub kept_back: Option<Tokens>,
    /// The recent demand by class and tenant.
    pub parts: Arc<[DemandMixPart]>,
}

/// The total cost of one priority class's requests since the last sample, and the largest single cost.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClassSample {
    pub cost: Tokens,
    pub largest: Tokens,
}

/// How a region's demand divides among classes and tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemandMix(Arc<[DemandMixPart]>);

/// The share of a region's demand that comes from some tenants in one priority class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemandMixPart {
    pub class: Class,
    pub tenants: Tenants,
    /// These tenants' fraction of the region's demand.
    pub part: Fraction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tenants {
    /// One tenant, which may call other regions too. See [`TenantInClass::tenant`].
    One(u64),
    /// This many tenants with about equal demand, which count as calling only this region.
    Several(u32),
}

/// A region's demand on a bucket. Without a mix, it counts as that of one tenant in the highest priority
/// class.
#[derive(Clone, Copy, Debug, Default)]
pub struct RegionDemand<'a> {
    pub rate: Rate,
    pub mix: Option<&'a DemandMix>,
}

/// A tenant, or `count` tenants with equal demand. Each tenant gets one fair share.
#[derive(Default)]
struct Claimant {
    count: i64,
    /// The claimant's demand in each region, by the region's index.
    demands: Vec<(usize, Rate)>,
}

impl DemandMix {
    pub fn of(parts: impl IntoIterator<Item = DemandMixPart>) -> Self {
        Self(parts.into_iter().take(MIX_PARTS_MAX).collect())
    }

    #[must_use]
    pub fn parts(&self) -> &[DemandMixPart] {
        &self.0
    }

    /// This mix, with each tenant counting as `weight` tenants.
    #[must_use]
    pub fn weighted(&self, weight: u32) -> Self {
        let count = |tenants| if let Tenants::Several(count) = tenants { count } else { 1 };
        let part = |one: &DemandMixPart| DemandMixPart {
            tenants: Tenants::Several(count(one.tenants).saturating_mul(weight)),
            ..*one
        };
        if weight > 1 { Self(self.0.iter().map(part).collect()) } else { self.clone() }
    }
}

impl RegionDemand<'_> {
    /// The demand of each class and tenant. The sum is at most the region's demand.
    fn parts(self) -> impl Iterator<Item = (Class, Tenants, Rate)> {
        let parts = self.mix.map(DemandMix::parts).unwrap_or_default();
        let all = parts.iter().map(|one| i64::from(one.part.0)).fold(0, i64::saturating_add);
        let plain = (all == 0).then_some((Class::LIVE, Tenants::Several(1), self.rate));
        let of =
            move |one: &DemandMixPart| (one.class, one.tenants, self.rate.mul_div(one.part.0.into(), all));
        parts.iter().map(of).chain(plain).filter(|(.., rate)| rate.is_positive())
    }

    /// For each tenant that calls both this region and the `others`: the fraction of its demand that comes to
    /// this region.
    #[must_use]
    pub fn parts_here(self, others: &[Self]) -> Vec<(TenantInClass, Fraction)> {
        let one = |(class, tenants, here): (Class, Tenants, Rate)| {
            let Tenants::One(tenant) = tenants else { return None };
            let same =
                others.iter().flat_map(|other| other.parts()).filter(|of| (of.0, of.1) == (class, tenants));
            let elsewhere =
                Some(same.map(|(.., rate)| rate).sum::<Rate>()).filter(|rate| rate.is_positive())?;
            let part = Tokens(Fraction::ALL.0.into()).mul_div(here.0, (here + elsewhere).0);
            Some((TenantInClass { class, tenant }, Fraction(u32::try_from(part.0).ok()?.max(1))))
        };
        self.parts().filter_map(one).collect()
    }
}

/// Whether each region should keep exactly to its fair share of an overloaded `rate`. Not if one request
/// costs over a second of the rate: such requests are too few to measure, and are better served from other
/// regions' spare tokens. With a `mix`, which sets priorities, regions always keep to their shares.
#[must_use]
pub fn keeps_to_fair_rate_share(rate: Rate, largest_cost: Tokens, mix: Option<&DemandMix>) -> bool {
    mix.is_some() || rate.during(Micros::seconds(1)) >= largest_cost
}

/// Divides `total` among regions with these `demands`. The shares never add up to more.
pub(crate) fn divide(total: Rate, demands: &[RegionDemand<'_>]) -> Vec<Rate> {
    let mut classes = BTreeMap::<Class, BTreeMap<(Tenants, usize), Claimant>>::new();
    for (region, demand) in demands.iter().enumerate() {
        for (class, tenants, rate) in demand.parts() {
            let claimants = classes.entry(class).or_default();
            let (apart, count) = match tenants {
                Tenants::One(_) => (0, 1),
                Tenants::Several(count) => (claimants.len(), count.max(1).into()),
            };
            let claimant = claimants.entry((tenants, apart)).or_default();
            claimant.count = count;
            claimant.demands.push((region, rate));
        }
    }
    let (mut shares, mut left) = (vec![Rate::ZERO; demands.len()], total.or_zero());
    for claimants in classes.into_values() {
        let mut claimants: Vec<Claimant> = claimants.into_values().collect();
        claimants.sort_by_key(|claimant| claimant.demand().mul_div(1, claimant.count));
        let mut unserved = claimants.iter().map(|claimant| claimant.count).fold(0, i64::saturating_add);
        for claimant in claimants {
            let demand = claimant.demand();
            let share = demand.min(left.mul_div(claimant.count, unserved));
            (left, unserved) = (left - share, unserved.saturating_sub(claimant.count));
            for (region, here) in claimant.demands {
                let part = if share == demand { here } else { share.mul_div(here.0, demand.0) };
                shares.get_mut(region).into_iter().for_each(|of_region| *of_region += part);
            }
        }
    }
    shares
}

impl Claimant {
    fn demand(&self) -> Rate {
        self.demands.iter().map(|(_, rate)| *rate).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::Tenants::{One, Several};
    use super::*;

    /// Each part has its class, its tenants and their demand a second.
    type Parts<'a> = &'a [(u8, Tenants, u32)];

    fn mix(parts: Parts<'_>) -> (Rate, DemandMix) {
        let one =
            |&(class, tenants, rate)| DemandMixPart { class: Class(class), tenants, part: Fraction(rate) };
        (
            Rate::per_second(parts.iter().map(|part| i64::from(part.2)).sum()),
            DemandMix::of(parts.iter().map(one)),
        )
    }

    fn demand((rate, mix): &(Rate, DemandMix)) -> RegionDemand<'_> {
        RegionDemand { rate: *rate, mix: Some(mix) }
    }

    fn shares_of_120(regions: [Parts<'_>; 2]) -> Vec<i64> {
        let mixes = regions.map(mix);
        let shares = divide(Rate::per_second(120), &mixes.each_ref().map(demand));
        shares
            .into_iter()
            .map(|rate| rate.during(quorate_quota::amount::Micros::seconds(1)).floor())
            .collect()
    }

    #[test]
    fn a_class_gets_what_those_before_it_leave() {
        assert_eq!(shares_of_120([&[(1, Several(1), 900)], &[(0, Several(1), 100)]]), [20, 100]);
        let both: [Parts<'_>; 2] = [&[(0, Several(1), 60), (1, Several(1), 900)], &[(1, Several(1), 50)]];
        assert_eq!(shares_of_120(both), [90, 30]);
    }

    #[test]
    fn tenants_get_equal_parts_wherever_they_call() {
        assert_eq!(shares_of_120([&[(0, One(1), 900), (0, One(2), 100)], &[(0, One(3), 100)]]), [80, 40]);
        assert_eq!(shares_of_120([&[(0, One(1), 300), (0, One(2), 300)], &[(0, One(1), 300)]]), [90, 30]);
        assert_eq!(shares_of_120([&[(0, Several(9), 90)], &[(0, One(1), 900)]]), [90, 30]);
        assert_eq!(shares_of_120([&[(0, Several(5), 900), (0, Several(5), 20)], &[]]), [120, 0]);
    }

    #[test]
    fn a_region_knows_its_part_of_a_tenant_that_calls_elsewhere_too() {
        let (here, there) =
            (mix(&[(0, One(1), 10), (0, One(2), 10)]), mix(&[(0, One(1), 30), (1, One(2), 5)]));
        let parts = demand(&here).parts_here(&[demand(&there)]);
        assert_eq!(parts, [(TenantInClass { class: Class::LIVE, tenant: 1 }, Fraction::percent(25))]);
    }
}
