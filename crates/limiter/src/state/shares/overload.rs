//! Keeps `fair_by` fair when requests differ in cost. A priority class is *overloaded* while its requests are
//! being denied, and a tenant is *greedy* if it asks for more than an equal share.
//!
//! A request's *floor* is the tokens that it must leave in the bucket for other priority classes and tenants.
//!
//! Floors alone are fair only if all requests cost the same, since a cheap request fits earlier. So while a
//! class is overloaded, its greedy tenants and all classes that yield to it [pass only above one bucket
//! level](quorate_quota::policy::Floor::above), whatever they cost.

use quorate_quota::amount::Tokens;
use quorate_quota::policy::Class;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An overload ends once less than this fraction of its class's demand is denied.
const DENIED_MIN: f64 = 0.01;

/// What one tenant has lately asked for and got.
#[derive(Clone, Copy, Debug)]
pub(super) struct TenantDemand {
    pub class: Class,
    pub asked: f64,
    pub admitted: f64,
    pub largest: Tokens,
}

/// The overloaded priority classes of one bucket in a region. Requests of a class that is not listed need not
/// leave room for larger requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Overloads(BTreeMap<Class, Overload>);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Overload {
    /// A tenant whose recent demand is at least this counts as *greedy*: it wants more than an equal share.
    greedy_from: Tokens,
    /// The largest cost of a greedy tenant, in the class or in one that it yields to.
    greedy_cost: Tokens,
    /// The largest cost of a tenant that is not greedy, in the class or in one that it yields to.
    modest_cost: Tokens,
}

impl Overloads {
    /// The bucket level below which a tenant of this `class` is denied, if it has lately `asked` for this
    /// much. Zero unless the tenant is greedy. The level is so high that a greedy tenant's request leaves
    /// enough for a request of any tenant that is not greedy.
    pub(super) fn threshold_for(&self, class: Class, asked: f64) -> Tokens {
        let overload = self.0.get(&class).filter(|of| asked >= of.greedy_from.0 as f64);
        overload.map_or(Tokens::ZERO, |of| of.greedy_cost + of.modest_cost)
    }

    /// The next state of the overloads, given the recent demand of all `tenants`.
    pub(super) fn next(&self, mut tenants: Vec<TenantDemand>) -> Self {
        tenants.sort_by(|a, b| a.class.cmp(&b.class).then(b.asked.total_cmp(&a.asked)));
        let (mut next, mut count) = (BTreeMap::new(), 0);
        let (mut greedy_cost, mut modest_cost) = (Tokens::ZERO, Tokens::ZERO);
        let largest =
            |tenants: &[TenantDemand], least| tenants.iter().map(|of| of.largest).fold(least, Tokens::max);
        for own in tenants.chunk_by(|a, b| a.class == b.class) {
            let Some(&TenantDemand { class, .. }) = own.first() else { continue };
            count += own.len();
            let asked: f64 = own.iter().map(|of| of.asked).sum();
            let denied = asked - own.iter().map(|of| of.admitted).sum::<f64>();
            // One small denial starts no overload, since that would raise the floor of its own retry.
            let least = if self.0.contains_key(&class) { 0 } else { largest(own, modest_cost).0 / 2 };
            let is_denied = count > 1 && denied > (least as f64).max(asked * DENIED_MIN);
            let greedy_from =
                if next.is_empty() { is_denied.then(|| max_min_fair_share(own, denied)) } else { Some(0.0) };
            let (greedy, modest) =
                own.split_at(own.partition_point(|of| greedy_from.is_some_and(|from| of.asked >= from)));
            (greedy_cost, modest_cost) = (largest(greedy, greedy_cost), largest(modest, modest_cost));
            if let Some(from) = greedy_from {
                next.insert(class, Overload { greedy_from: Tokens(from as i64), greedy_cost, modest_cost });
            }
        }
        Self(next)
    }
}

/// The max-min fair share: what each greedy tenant gets if the `denied` tokens are all taken from the tenants
/// that ask for most. `tenants` is sorted by demand, the largest first.
fn max_min_fair_share(tenants: &[TenantDemand], denied: f64) -> f64 {
    let (mut asked, mut part) = (0.0, 0.0);
    for (tenant, count) in tenants.iter().zip(1..) {
        if tenant.asked <= part {
            break;
        }
        asked += tenant.asked;
        part = (asked - denied) / f64::from(count);
    }
    part
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: Class = Class(1);

    fn live(asked: f64, admitted: f64, largest: i64) -> TenantDemand {
        TenantDemand { class: Class::LIVE, asked, admitted, largest: Tokens(largest) }
    }

    #[test]
    fn only_greedy_tenants_and_lower_classes_leave_room() {
        let batch = TenantDemand { class: BATCH, ..live(10.0, 10.0, 1) };
        let tenants = vec![live(90.0, 90.0, 5), live(9_000.0, 1_400.0, 50), live(800.0, 400.0, 400), batch];
        let overloads = Overloads::default().next(tenants);
        let thresholds = [90.0, 800.0, 9_000.0].map(|asked| overloads.threshold_for(Class::LIVE, asked).0);
        assert_eq!(thresholds, [0, 0, 450]);
        assert_eq!(overloads.threshold_for(BATCH, 10.0), Tokens(450));
    }

    #[test]
    fn an_overload_begins_with_a_large_denial_and_lasts_while_any_go_on() {
        let after = |before: &Overloads, denied: f64| {
            before.next(vec![live(1_300.0, 1_300.0 - denied, 50), live(800.0, 800.0, 400)])
        };
        let leaves = |overloads: Overloads| overloads.threshold_for(Class::LIVE, 1_300.0).0;
        let (calm, begun) = (Overloads::default(), after(&Overloads::default(), 300.0));
        assert_eq!([after(&calm, 50.0), after(&begun, 50.0), after(&begun, 5.0)].map(leaves), [0, 450, 0]);
        assert_eq!(leaves(calm.next(vec![live(9_000.0, 1_000.0, 400)])), 0, "a tenant that is alone");
    }
}
