//! Makes an application's customers, and the buckets that they charge.

use super::Setting;
use super::habits::{self, Buys, Habit, Spending, Tier};
use super::offer::{Offer, Route, is_shared};
use super::sizing::{Demand, Sizing, is_stock};
use crate::judge::size_of;
use crate::ledger::{Bucket, Customer, Ledger, Purchase};
use crate::prices::is_priced;
use quorate_quota::customers::{Catalogue, CustomerTerms, limit_of};
use quorate_quota::policy::{Mode, Policy};
use std::collections::BTreeSet;

/// Where nothing passes without credit, each customer buys at least this percentage of its estimates.
const CREDIT_MIN: i64 = 30;

/// What one customer does.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub habit: Habit,
    pub domain: String,
    pub attributes: Vec<(String, String)>,
    /// Most of its requests have this attribute too, and so yield to the others.
    pub yielding: Option<(String, String)>,
    pub acquires: bool,
    /// Whether a policy knows it as a customer.
    pub registers: bool,
    pub home: usize,
    pub demand: Demand,
    pub first_purchases: Vec<Purchase>,
    pub later_purchases: Vec<Purchase>,
    pub promotions: Vec<Purchase>,
}

struct Cast<'a> {
    offer: &'a Offer,
    setting: &'a Setting,
    parts: Vec<Part>,
    ledger: Ledger,
}

/// Each customer's part, and a ledger without calls.
pub(super) fn of(offer: &Offer, setting: &Setting) -> (Vec<Part>, Ledger) {
    let ledger = Ledger {
        policies: offer.policies.clone(),
        regions: setting.regions.clone(),
        is_fresh: setting.is_fresh,
        notes: offer.notes.clone(),
        ..Ledger::default()
    };
    let mut cast = Cast { offer, setting, parts: Vec::new(), ledger };
    for route in &offer.routes {
        let tiers = cast.tiers(route);
        for (habit, home) in cast.habits(route) {
            let turn = cast.parts.len() * tiers.len().div_ceil(habits::ALL.len()) % tiers.len();
            let terms = match habit.tier {
                Tier::Smallest => &tiers[0],
                Tier::InTurn => &tiers[turn],
                Tier::Largest => &tiers[tiers.len() - 1],
            };
            cast.add((route, false), (habit, home), terms, &tiers[tiers.len() - 1]);
        }
    }
    for (route, target) in &offer.direct {
        let (tests_shared, terms) = (is_shared(&offer.policies[*target]), cast.tiers(route).remove(0));
        for habit in cast.testers(route, tests_shared) {
            cast.add((route, tests_shared), (habit, 0), &terms, &terms);
        }
    }
    (cast.parts, cast.ledger)
}

impl Cast<'_> {
    fn policies<'r>(&'r self, route: &'r Route) -> impl Iterator<Item = &'r Policy> + Clone {
        route.policies.iter().map(|policy| &self.offer.policies[*policy])
    }

    /// The terms on offer, the smallest limits first.
    fn tiers(&self, route: &Route) -> Vec<CustomerTerms> {
        let mut tiers =
            Vec::from_iter(self.setting.terms.iter().filter(|terms| !terms.is_suspended).cloned());
        if tiers.is_empty() {
            let plans = Catalogue::of(self.policies(route)).plans.into_iter().map(Some);
            tiers.extend(
                [None]
                    .into_iter()
                    .chain(plans)
                    .map(|plan| CustomerTerms { plan, ..CustomerTerms::default() }),
            );
        }
        let sizes = |terms: &CustomerTerms| {
            Vec::from_iter(self.policies(route).map(|p| size_of(&limit_of(Some(terms), p))))
        };
        tiers.sort_by_cached_key(sizes);
        tiers.dedup();
        tiers
    }

    /// The customers that a route has use for, each with its region.
    fn habits(&self, route: &Route) -> Vec<(Habit, usize)> {
        let any = |has: fn(&Policy) -> bool| self.policies(route).any(has);
        let has_credit = any(|policy| policy.then.is_some() || policy.is_prepaid());
        let payer = |policy| self.offer.credit_of(policy).map_or(policy, |at| &self.offer.policies[at]);
        let suits = |habit: &Habit| match habit.buys {
            None if habit.promotion > 0 => self.policies(route).map(payer).any(takes_dates),
            Some(Buys::Credit) => has_credit,
            Some(Buys::LargerPlan) => any(|policy| policy.plans.is_some()),
            None if habit.spending == Spending::Overestimates => any(|policy| policy.then.is_some()),
            None => true,
        };
        let called = self.setting.called;
        let homes = |(number, habit): (usize, Habit)| {
            let homes = if habit.is_everywhere { 0..called } else { number % called..number % called + 1 };
            homes.map(move |home| (habit, home))
        };
        habits::ALL.into_iter().filter(suits).enumerate().flat_map(homes).collect()
    }

    /// The customers that test a direct route's shared limits, or else its others.
    fn testers(&self, route: &Route, tests_shared: bool) -> Vec<Habit> {
        // Strangers may depend on a shared limit.
        if tests_shared && !self.setting.is_fresh {
            return Vec::new();
        }
        let tested = self.policies(route).filter(|own| is_priced(own) && is_shared(own) == tests_shared);
        let (stocks, flows): (Vec<_>, Vec<_>) = tested.partition(|own| is_stock(own, self.setting.length));
        let (traveller, flood) = match tests_shared {
            true => (habits::SHARED_TRAVELLER, habits::SHARED_FLOOD),
            false => (habits::TRAVELLER, habits::FLOOD),
        };
        // Each stock of a plan ends first for one of them. Requests that yield are a flood already.
        let mut testers = vec![traveller; stocks.len()];
        testers.extend((!flows.is_empty()).then_some(habits::REGULAR));
        testers.extend((!flows.is_empty() && route.yielding.is_none()).then_some(flood));
        testers
    }

    /// What the customers so far ask of a policy's limit, if they all share it.
    fn asked_of(&self, policy: &Policy) -> i64 {
        let shared = self.ledger.buckets.iter().filter(|own| self.ledger.policy_of(own) == policy);
        let callers = shared.filter(|_| is_shared(policy)).flat_map(|bucket| &bucket.callers);
        let demands = callers.map(|caller| &self.parts[*caller].demand);
        demands.map(|demand| demand.requests * demand.estimate.under(policy)).sum()
    }

    fn add(
        &mut self,
        (route, tests_shared): (&Route, bool),
        (habit, home): (Habit, usize),
        terms: &CustomerTerms,
        largest: &CustomerTerms,
    ) {
        let (offer, number) = (self.offer, self.parts.len());
        let habit = Habit { gap: habit.gap.mul_div(100, self.setting.load_percent), ..habit };
        let given = format!("{}{}-{number}", self.setting.prefix, habit.role);
        let attributes = route.attributes(&given);
        let named =
            |policy: &Policy| attributes.iter().find(|(key, _)| Some(&**key) == policy.customer_key());
        let name =
            self.policies(route).filter_map(named).map(|(_, name)| name).find(|name| name.ends_with(&given));
        let yielding = route.yielding.clone().filter(|_| habit.spending == Spending::Busy);
        let demand = Sizing {
            policies: self.policies(route).collect(),
            habit,
            terms: if name.is_some() { terms.clone() } else { CustomerTerms::default() },
            length: self.setting.length,
            requests_max: self.setting.requests_max,
            regions: self.setting.regions.len() as i64,
            turn: number,
            sharers: (self.habits(route).len() * offer.routes.len()) as i64,
            tests_shared,
            asked_of: &|policy| self.asked_of(policy),
            yields: yielding.is_some(),
        }
        .demand();
        for policy in &demand.out_of_reach {
            let note =
                format!("Some customers do not reach the end of `{policy}`: other limits are too tight.");
            self.ledger.note(note);
        }
        let customer = Customer {
            name: name.unwrap_or(&given).clone(),
            terms: demand.terms.clone(),
            ..Customer::default()
        };
        self.ledger.customers.push(customer);
        let mut part = Part {
            habit,
            domain: route.domain.clone(),
            acquires: self.policies(route).any(|policy| policy.permits().is_some()),
            registers: name.is_some(),
            attributes: attributes.clone(),
            yielding,
            home,
            demand,
            first_purchases: Vec::new(),
            later_purchases: Vec::new(),
            promotions: Vec::new(),
        };
        // Several quotas may name one credit.
        let mut payers = BTreeSet::new();
        for policy in &route.policies {
            let bucket = self.bucket(*policy, &part);
            let credit = offer.credit_of(&offer.policies[*policy]).map(|credit| self.bucket(credit, &part));
            self.ledger.buckets[bucket].credit = credit;
            self.ledger.customers[number].buckets.push(bucket);
            payers.insert((credit.unwrap_or(bucket), credit.is_none()));
        }
        for (bucket, pays_alone) in payers {
            self.plan_credit(bucket, pays_alone, &mut part);
        }
        if habit.buys == Some(Buys::LargerPlan) && part.registers {
            part.later_purchases.push(Purchase::Plan(largest.clone()));
        }
        self.parts.push(part);
    }

    /// Finds or adds the bucket that the newest customer charges under this policy.
    fn bucket(&mut self, number: usize, part: &Part) -> usize {
        let (policy, customer) = (&self.offer.policies[number], self.parts.len());
        let value_of = |key: &str| part.attributes.iter().find(|(own, _)| own == key).cloned();
        let values = Vec::from_iter(policy.matches.iter().filter_map(|key| value_of(&key.key)));
        let is_same = |known: &Bucket| {
            let mut keys = policy.matches.iter().zip(known.values.iter().zip(&values));
            known.policy == number && keys.all(|(key, (a, b))| a == b || key.value.shared_as().is_some())
        };
        let at = self.ledger.buckets.iter().position(is_same).unwrap_or_else(|| {
            let named = policy.customer_key().and_then(value_of);
            let is_own = named.is_some_and(|(_, name)| name == self.ledger.customers[customer].name);
            self.ledger.buckets.push(Bucket {
                policy: number,
                values: values.clone(),
                owner: is_own.then_some(customer),
                is_shared: is_shared(policy)
                    || !values.iter().any(|(_, value)| value.contains(part.habit.role)),
                ..Bucket::default()
            });
            self.ledger.buckets.len() - 1
        });
        let callers = &mut self.ledger.buckets[at].callers;
        callers.extend((callers.last() != Some(&customer)).then_some(customer));
        at
    }

    /// Has the customer buy for this bucket, if it is its prepaid credit.
    fn plan_credit(&self, bucket: usize, pays_alone: bool, part: &mut Part) {
        let policy = self.ledger.policy_of(&self.ledger.buckets[bucket]);
        if !policy.is_prepaid() || self.ledger.buckets[bucket].owner.is_none() {
            return;
        }
        let all = part.demand.estimate.under(policy) * part.demand.requests;
        let promotion = if takes_dates(policy) { part.habit.promotion } else { 0 };
        let first = part.habit.credit.max(if pays_alone && promotion == 0 { CREDIT_MIN } else { 0 });
        // A top-up is refused if it takes the customer's starting credit above the largest limit.
        let limit = limit_of(Some(&part.demand.terms), policy);
        let mut room = limit.size_max(policy.mode) as i64 - size_of(&limit);
        let mut fitting = |percent: i64| {
            let amount = (percent > 0 && room > 0).then(|| (all * percent / 100).clamp(1, room))?;
            room -= amount;
            Some(amount)
        };
        let purchase = |amount| Purchase::Credit { bucket, amount };
        part.first_purchases.extend(fitting(first).map(purchase));
        part.promotions.extend(fitting(promotion).map(|amount| Purchase::Promotion { bucket, amount }));
        if part.habit.buys == Some(Buys::Credit) {
            part.later_purchases.extend(fitting(100).map(purchase));
        }
    }
}

/// Whether it is credit whose top-ups can expire, and which has one balance.
fn takes_dates(policy: &Policy) -> bool {
    policy.is_prepaid() && policy.keeps_usage.is_some() && policy.mode != Mode::Split && !policy.shadow
}
