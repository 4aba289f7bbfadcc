//! What each tenant of one shared bucket has lately taken (its *use*) and asked for (its *demand*). All
//! counts decay exponentially.
//!
//! A *shared bucket* is one that priority classes (`yield`) or tenants (`fair_by`) compete for. The *member*
//! is the region's Raft node, and *replicas* are the region's other daemons.
//!
//! A daemon sees only its own part of a tenant's requests. So it multiplies what the tenant has taken here by
//! its *spread*: what the tenant asks for in all daemons and regions, divided by what it asks for here. That
//! holds whether a tenant's connections stay with one daemon or not.

use super::overload::{Overloads, TenantDemand};
use quorate_pool::{DemandMixPart, Tenants};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::{Class, Fraction, TenantInClass};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most tenants that are tracked for one bucket. Beyond that, the half with the least demand is
/// forgotten, which does those tenants no harm.
const TENANTS_MAX: usize = 8_192;
/// The most tenants of one bucket while the daemon's table of shared buckets is full.
const TENANTS_IF_FULL: usize = 16;
/// The most tenants in [`Totals`].
const TOTALS_MAX: usize = 64;
/// The most tenants that are listed individually when a bucket's demand is reported to the pool. The others
/// are combined into at most `GROUPS_MAX` groups. Both limits are divided among the priority classes.
const NAMED_MAX: usize = 32;
const GROUPS_MAX: usize = 18;
/// Tenants that are not listed individually are grouped by demand. Each group's tenants ask for this many
/// times less than those of the group before it.
const GROUP_STEP: f64 = 3.0;
/// Demand decays this many times more slowly than use. Its half-life is clamped to the range
/// `DEMAND_HALF_LIFE`.
const DEMAND_HALF_LIFE_FACTOR: i64 = 4;
const DEMAND_HALF_LIFE: (Micros, Micros) = (Micros::millis(1_400), Micros::seconds(20));
/// A tenant is forgotten after this many half-lives without a request. The longer half-life counts, that of
/// use or that of demand.
const FORGOTTEN_AFTER: i64 = 12;

/// The summed costs of a tenant's requests: all that it asked for, and what was admitted.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RequestCosts {
    pub asked: Tokens,
    /// The largest cost of one request in `asked`.
    pub largest: Tokens,
    pub admitted: Tokens,
    /// The cost of the requests that were denied to leave tokens for other classes or tenants.
    pub yielded: Tokens,
}

/// What tenants have lately asked for in all daemons and regions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Totals {
    busiest: BTreeMap<TenantInClass, Tokens>,
    /// The demand of all other tenants together, in this region.
    rest: Tokens,
    /// The overloaded classes. Messages carry this separately, after the fields that earlier releases read.
    #[serde(skip)]
    pub overloads: Overloads,
}

/// A tenant's recent requests of one class, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantRates {
    pub class: Class,
    /// The tenant's name, after redaction. Empty for the requests that name none.
    pub name: Arc<str>,
    pub asked: Rate,
    pub admitted: Rate,
    pub yielded: Rate,
}

#[derive(Debug)]
pub(super) struct TenantTable {
    all: BTreeMap<TenantInClass, TenantCounts>,
    /// The half-lives of use and of demand.
    half_lives: (Micros, Micros),
    /// The spread (total demand divided by the demand in this daemon) of the tenants that [`Totals`] does not
    /// name.
    usual_spread: f64,
    /// For some tenants: the fraction of their demand that is in this region.
    parts_here: BTreeMap<TenantInClass, Fraction>,
    /// The overloaded classes, and the time until which that holds. It expires because only requests renew
    /// it.
    overloads: (Overloads, Micros),
}

#[derive(Debug, Default)]
struct TenantCounts {
    name: Arc<str>,
    /// The time up to which the counts have been decayed.
    at: Micros,
    /// The tenant's recent use through this daemon. `asked_here` is its recent demand in this daemon.
    taken_here: f64,
    asked_here: f64,
    /// The tenant's recent demand. On a member, `asked`, `admitted` and `yielded` include its replicas.
    asked: f64,
    admitted: f64,
    yielded: f64,
    /// The tenant's demand in all daemons and regions, divided by `asked_here`.
    spread: Option<f64>,
    /// The tenant's largest cost, and when it was last seen.
    largest: (Tokens, Micros),
}

impl RequestCosts {
    pub(super) fn add(&mut self, more: Self) {
        (self.asked, self.largest) = (self.asked + more.asked, self.largest.max(more.largest));
        (self.admitted, self.yielded) = (self.admitted + more.admitted, self.yielded + more.yielded);
    }
}

impl TenantCounts {
    /// The tenant's largest cost, or zero if that was last seen over `lifetime` ago.
    fn largest(&self, lifetime: Micros, now: Micros) -> Tokens {
        if now < self.largest.1 + lifetime { self.largest.0 } else { Tokens::ZERO }
    }
}

/// The factor by which a count has decayed after this `time`.
fn decay_factor(time: Micros, half_life: Micros) -> f64 {
    (-time.or_zero().0 as f64 / half_life.0 as f64).exp2()
}

impl TenantTable {
    pub(super) fn new(half_life: Micros) -> Self {
        let of_demand =
            half_life.mul_div(DEMAND_HALF_LIFE_FACTOR, 1).clamp(DEMAND_HALF_LIFE.0, DEMAND_HALF_LIFE.1);
        let (all, parts_here, overloads) = Default::default();
        Self { all, half_lives: (half_life, of_demand), usual_spread: 1.0, parts_here, overloads }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn name(&self, sharer: TenantInClass) -> Arc<str> {
        self.all.get(&sharer).map(|tenant| Arc::clone(&tenant.name)).unwrap_or_default()
    }

    /// The tenant, with its counts as of `now`.
    fn current(&mut self, (sharer, name): (TenantInClass, &Arc<str>), now: Micros) -> &mut TenantCounts {
        let new = || TenantCounts { name: Arc::clone(name), at: now, ..TenantCounts::default() };
        let tenant = self.all.entry(sharer).or_insert_with(new);
        let age = now - std::mem::replace(&mut tenant.at, now);
        let of_demand = decay_factor(age, self.half_lives.1);
        tenant.taken_here *= decay_factor(age, self.half_lives.0);
        for count in [&mut tenant.asked_here, &mut tenant.asked, &mut tenant.admitted, &mut tenant.yielded] {
            *count *= of_demand;
        }
        tenant
    }

    /// Adds `tokens` to the tenant's use, and returns its earlier use in all daemons and regions. See
    /// [`SharedBucket::take`](super::SharedBucket::take).
    pub(super) fn take(
        &mut self,
        named_sharer: (TenantInClass, &Arc<str>),
        tokens: Tokens,
        now: Micros,
    ) -> Tokens {
        let usual_spread = self.usual_spread;
        let tenant = self.current(named_sharer, now);
        let recent_use = tenant.taken_here * tenant.spread.unwrap_or(usual_spread);
        tenant.taken_here = (tenant.taken_here + tokens.0 as f64).max(0.0);
        Tokens(recent_use as i64)
    }

    pub(super) fn count(
        &mut self,
        named_sharer: (TenantInClass, &Arc<str>),
        counts: RequestCosts,
        is_here: bool,
        now: Micros,
    ) {
        let lifetime = self.lifetime();
        let tenant = self.current(named_sharer, now);
        if counts.largest.is_positive() && counts.largest >= tenant.largest(lifetime, now) {
            tenant.largest = (counts.largest, now);
        }
        tenant.asked += counts.asked.0 as f64;
        tenant.admitted += counts.admitted.0 as f64;
        tenant.yielded += counts.yielded.0 as f64;
        tenant.asked_here += if is_here { counts.asked.0 as f64 } else { 0.0 };
    }

    /// How long a tenant is remembered after its last request.
    fn lifetime(&self) -> Micros {
        self.half_lives.0.max(self.half_lives.1).mul_div(FORGOTTEN_AFTER, 1)
    }

    /// The bucket level below which this tenant is denied during an overload: see
    /// [`Overloads::threshold_for`]. Call this just after [`Self::take`].
    pub(super) fn threshold_for(&self, sharer: TenantInClass, now: Micros) -> Tokens {
        self.overloads(now).map_or(Tokens::ZERO, |of| of.threshold_for(sharer.class, self.asked(sharer)))
    }

    fn overloads(&self, now: Micros) -> Option<&Overloads> {
        (now < self.overloads.1).then_some(&self.overloads.0)
    }

    /// What a tenant has lately asked for in all daemons and regions.
    fn asked(&self, sharer: TenantInClass) -> f64 {
        self.all.get(&sharer).map_or(0.0, |of| of.asked_here * of.spread.unwrap_or(self.usual_spread))
    }

    /// All tenants with what they ask for, the most first.
    fn ranked(&self, now: Micros) -> Vec<(TenantInClass, f64)> {
        let asked = |(sharer, of): (&TenantInClass, &TenantCounts)| {
            (*sharer, of.asked * decay_factor(now - of.at, self.half_lives.1))
        };
        let mut all = Vec::from_iter(self.all.iter().map(asked));
        all.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        all
    }

    /// Forgets the tenants that have left, and if need be those that ask for least.
    pub(super) fn make_room(&mut self, is_full: bool, now: Micros) {
        // Sweep only when the table's size doubles, which keeps adding a tenant cheap.
        if self.len().is_power_of_two() {
            let lifetime = self.lifetime();
            self.all.retain(|_, tenant| now < tenant.at + lifetime);
        }
        if self.len() > if is_full { TENANTS_IF_FULL } else { TENANTS_MAX } {
            for (sharer, _) in self.ranked(now).split_off(self.len() / 2) {
                self.all.remove(&sharer);
            }
        }
    }

    pub(super) fn set_parts_here(&mut self, parts: Vec<(TenantInClass, Fraction)>) {
        self.parts_here = parts.into_iter().collect();
    }

    pub(super) fn totals(&self, now: Micros) -> Totals {
        let ranked = self.ranked(now);
        let (busiest, rest) = ranked.split_at(ranked.len().min(TOTALS_MAX));
        let everywhere = |&(sharer, asked): &(TenantInClass, f64)| {
            let here = self.parts_here.get(&sharer).unwrap_or(&Fraction::ALL);
            (sharer, Tokens(asked as i64).mul_div(Fraction::ALL.0.into(), here.0.into()))
        };
        let rest = Tokens(rest.iter().map(|(_, asked)| asked).sum::<f64>() as i64);
        let demand_of = |(sharer, of): (&TenantInClass, &TenantCounts)| {
            let (left, largest) =
                (decay_factor(now - of.at, self.half_lives.1), of.largest(self.lifetime(), now));
            let (asked, admitted) = (of.asked * left, of.admitted * left);
            largest.is_positive().then_some(TenantDemand { class: sharer.class, asked, admitted, largest })
        };
        let overloads = self.overloads.0.next(self.all.iter().filter_map(demand_of).collect());
        Totals { busiest: busiest.iter().map(everywhere).collect(), rest, overloads }
    }

    /// Computes each tenant's spread from the `totals`. `daemons` is the number of daemons in the region.
    pub(super) fn follow(&mut self, totals: &Totals, daemons: usize, now: Micros) {
        let (mut rest_here, spread) = (0.0, |all: Tokens, here: f64| (all.0 as f64 / here.max(1.0)).max(1.0));
        for (sharer, tenant) in &mut self.all {
            let here = tenant.asked_here * decay_factor(now - tenant.at, self.half_lives.1);
            // The first request here of a tenant that calls elsewhere has no spread yet.
            let total = totals.busiest.get(sharer).filter(|_| here >= 1.0);
            tenant.spread = total.map(|total| spread(*total, here));
            rest_here += if total.is_none() { here } else { 0.0 };
        }
        self.usual_spread = spread(totals.rest, rest_here).min(daemons as f64);
        self.overloads = (totals.overloads.clone(), now + self.half_lives.1);
    }

    /// Each class's demand by tenant: the busiest by name, and the others in groups that ask for about the
    /// same.
    pub(super) fn parts(&self, now: Micros) -> Vec<DemandMixPart> {
        let mut classes = BTreeMap::<Class, Vec<(u64, f64)>>::new();
        for (TenantInClass { class, tenant }, asked) in
            self.ranked(now).into_iter().filter(|(_, asked)| *asked >= 1.0)
        {
            classes.entry(class).or_default().push((tenant, asked));
        }
        let (named_max, groups_max) = (NAMED_MAX / classes.len().max(2), GROUPS_MAX / classes.len().max(2));
        let mut parts = Vec::new();
        for (class, tenants) in classes {
            let all: f64 = tenants.iter().map(|(_, asked)| asked).sum();
            let part = |tenants, asked: f64| DemandMixPart {
                class,
                tenants,
                part: Fraction((asked / all * f64::from(Fraction::ALL.0)) as u32),
            };
            let (named, others) = tenants.split_at(tenants.len().min(named_max));
            parts.extend(named.iter().map(|(tenant, asked)| part(Tenants::One(*tenant), *asked)));
            let most = others.first().map_or(0.0, |(_, asked)| *asked);
            let group = |asked: f64| ((most / asked).log(GROUP_STEP) as usize).min(groups_max - 1);
            for same in others.chunk_by(|(_, a), (_, b)| group(*a) == group(*b)) {
                parts.push(part(
                    Tenants::Several(same.len() as u32),
                    same.iter().map(|(_, asked)| asked).sum(),
                ));
            }
        }
        parts
    }

    pub(super) fn rates(&self, now: Micros) -> Vec<TenantRates> {
        let per_second = std::f64::consts::LN_2 / self.half_lives.1.to_duration().as_secs_f64();
        let rates = |(sharer, tenant): (&TenantInClass, &TenantCounts)| {
            let factor = decay_factor(now - tenant.at, self.half_lives.1) * per_second;
            let [asked, admitted, yielded] =
                [tenant.asked, tenant.admitted, tenant.yielded].map(|count| Rate((count * factor) as i64));
            TenantRates { class: sharer.class, name: Arc::clone(&tenant.name), asked, admitted, yielded }
        };
        self.all.iter().map(rates).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Micros = Micros::seconds(100);

    fn sharer(tenant: u64) -> TenantInClass {
        TenantInClass { class: Class::LIVE, tenant }
    }

    fn ask(table: &mut TenantTable, tenant: u64, tokens: i64, is_here: bool) {
        let counts = RequestCosts { asked: Tokens::whole(tokens), ..RequestCosts::default() };
        table.count((sharer(tenant), &"".into()), counts, is_here, NOW);
    }

    #[test]
    fn a_tenant_s_use_counts_for_all_daemons_and_regions_and_fades() {
        let mut table = TenantTable::new(Micros::seconds(1));
        for (tenant, here, in_replicas) in [(1, 100, 0), (2, 100, 200), (3, 100, 100)] {
            ask(&mut table, tenant, here, true);
            ask(&mut table, tenant, in_replicas, false);
            table.take((sharer(tenant), &"".into()), Tokens::whole(10), NOW);
        }
        table.set_parts_here(vec![(sharer(3), Fraction::percent(25))]);
        table.follow(&table.totals(NOW), 3, NOW);
        let later = NOW + Micros::seconds(1);
        let recent_use =
            [1, 2, 3].map(|tenant| table.take((sharer(tenant), &"".into()), Tokens::ZERO, later));
        assert_eq!(recent_use, [5, 15, 40].map(Tokens::whole));
    }

    #[test]
    fn a_flood_of_names_does_not_displace_the_busiest() {
        let mut table = TenantTable::new(Micros::seconds(1));
        ask(&mut table, u64::MAX, 500, true);
        for tenant in 0..3 * TENANTS_MAX as u64 {
            ask(&mut table, tenant, 1, true);
            table.make_room(false, NOW);
        }
        assert!(table.len() <= TENANTS_MAX);
        let parts = table.parts(NOW);
        assert!(parts.len() <= quorate_pool::MIX_PARTS_MAX && parts[0].tenants == Tenants::One(u64::MAX));
    }

    #[test]
    fn unnamed_tenants_are_grouped_by_what_they_ask_for() {
        let mut table = TenantTable::new(Micros::seconds(1));
        (0..220).for_each(|tenant| ask(&mut table, tenant, if tenant < 20 { 250 } else { 1 }, true));
        let groups = Vec::from_iter(table.parts(NOW).into_iter().skip(16).map(|part| part.tenants));
        assert_eq!(groups, [Tenants::Several(4), Tenants::Several(200)]);
    }
}
