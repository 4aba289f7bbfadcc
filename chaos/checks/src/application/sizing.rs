//! Gives a customer the pace and the costs that suit its limits.
//!
//! A *stock* is a quota that does not come back during the run. Every other limit is a *flow*. The pace keeps
//! most customers within their flows. Their costs make a stock end when their habit says. Where the flows do
//! not allow that, a customer gets a smaller stock of its own. So it does if several stocks name one credit,
//! so that each of them is the first to end for some customers.

use super::habits::{GAP, Habit, Spending, YIELDING};
use super::offer::is_shared;
use crate::judge::size_of;
use crate::ledger::Costs;
use quorate_quota::amount::Micros;
use quorate_quota::customers::{CustomerTerms, limit_of};
use quorate_quota::limit::{Amount, Limit};
use quorate_quota::policy::{Mode, Policy};
use std::collections::BTreeSet;

/// No customer's requests are closer, whatever a flow needs.
const GAP_MIN: Micros = Micros::millis(10);
/// The percentage of a flow that a busy customer asks for, and that a flood asks each region for.
const BUSY_PERCENT: i64 = 80;
const FLOOD_PERCENT: i64 = 150;
/// The estimate if no limit suggests another.
const ESTIMATE_USUAL: i64 = 1_000;
const ESTIMATE_MAX: i64 = 1_000_000_000;
/// The least and the most of an actual cost, as a percentage of its estimate.
const ACTUAL: (i64, i64) = (40, 110);

pub(super) struct Sizing<'a> {
    /// Those that the customer's requests match.
    pub policies: Vec<&'a Policy>,
    pub habit: Habit,
    pub terms: CustomerTerms,
    pub length: Micros,
    pub requests_max: i64,
    pub regions: i64,
    /// The customer's number, which picks the stock that ends first.
    pub turn: usize,
    /// So many customers call a shared bucket.
    pub sharers: i64,
    /// Its habit applies to the shared limits, and it stays within the others. Usually it is the reverse.
    pub tests_shared: bool,
    /// What other customers ask of the same bucket.
    pub asked_of: &'a dyn Fn(&Policy) -> i64,
    /// Whether it also sends requests that yield.
    pub yields: bool,
}

/// What a customer sends.
#[derive(Clone, Debug, Default)]
pub(super) struct Demand {
    pub requests: i64,
    pub estimate: Costs,
    /// The least and the most of an actual cost, in millionths of its estimate. `None` if it settles nothing.
    pub actual: Option<(i64, i64)>,
    /// With the stocks that were made smaller.
    pub terms: CustomerTerms,
    /// The stocks whose end it should reach, and cannot.
    pub out_of_reach: Vec<String>,
}

impl Sizing<'_> {
    pub fn demand(&self) -> Demand {
        let mut demand = Demand { requests: self.requests(), terms: self.terms.clone(), ..Demand::default() };
        let names = BTreeSet::from_iter(self.policies.iter().filter_map(|policy| policy.cost.as_deref()));
        for name in &names {
            let estimate = self.estimate(Some(name), ESTIMATE_MAX, &mut demand);
            demand.estimate.named.insert((*name).to_owned(), estimate);
        }
        demand.estimate.plain =
            self.estimate(None, if self.counts_requests() { 1 } else { ESTIMATE_MAX }, &mut demand);
        if self.fills_flows() {
            // Costs were rounded down, by up to half.
            let fitting = |policy: &&Policy| Some(self.allowance(policy)? / demand.estimate.under(policy));
            let most = self.requests_most().min(2 * demand.requests);
            demand.requests = self.policies.iter().filter_map(fitting).fold(most, i64::min).max(1);
            demand.requests *= self.classes();
        }
        let is_billed =
            self.policies.iter().any(|policy| policy.keeps_usage.is_some() || policy.then.is_some());
        let settles = !names.is_empty() || is_billed && demand.estimate.plain > 1;
        demand.actual = settles.then(|| match self.habit.spending {
            Spending::Overestimates => (0, 1_000_000 / demand.requests),
            _ => (ACTUAL.0 * 10_000, ACTUAL.1 * 10_000),
        });
        demand
    }

    /// Whether the plain cost must be 1.
    fn counts_requests(&self) -> bool {
        self.policies.iter().any(|policy| policy.permits().is_some() || policy.cost.is_some())
    }

    fn fills_flows(&self) -> bool {
        matches!(self.habit.spending, Spending::Busy | Spending::Floods)
    }

    /// As many as fit every flow, at a cost of 1. To fill a flow it may need more than its habit has.
    fn requests(&self) -> i64 {
        let needed = |policy: &&Policy| {
            // It competes for a shared limit with requests about as small as the others'.
            let competes = self.tests_shared && self.habit.spending == Spending::Busy;
            let is_one = competes || policy.cost.is_none() && self.counts_requests();
            let cost = if is_one { 1 } else { self.largest_cost(policy) };
            Some(self.allowance(policy).filter(|_| self.fills_flows() && self.tests(policy))? / cost.max(1))
        };
        let wanted = self.policies.iter().filter_map(needed).fold(self.time().0 / self.habit.gap.0, i64::max);
        let allowed = self.policies.iter().filter_map(|policy| self.allowance(policy));
        allowed.fold(wanted.min(self.requests_most()), i64::min).max(1)
    }

    /// Near its limit, a customer with larger costs would be denied without any fault.
    fn largest_cost(&self, policy: &Policy) -> i64 {
        self.size(policy) / if self.habit.spending == Spending::Busy { 10 } else { 4 }
    }

    /// Without those that yield.
    fn requests_most(&self) -> i64 {
        (self.time().0 / GAP_MIN.0).min(self.requests_max) / self.classes()
    }

    /// Its requests for each that does not yield.
    fn classes(&self) -> i64 {
        if self.yields { 1 + YIELDING } else { 1 }
    }

    fn time(&self) -> Micros {
        self.habit.time(self.length)
    }

    /// Whether its habit applies to this limit.
    fn tests(&self, policy: &Policy) -> bool {
        is_shared(policy) == self.tests_shared
    }

    /// The estimate for the policies that charge the cost of this `name`.
    fn estimate(&self, name: Option<&str>, most: i64, demand: &mut Demand) -> i64 {
        let charging = || self.policies.iter().copied().filter(|policy| policy.cost.as_deref() == name);
        let fitting = |policy: &Policy| {
            Some((self.allowance(policy)? / demand.requests).min(self.largest_cost(policy)))
        };
        let most = charging().filter_map(fitting).fold(most, i64::min).max(1);
        let own = || charging().filter(|policy| self.tests(policy) && policy.limit.amount().is_some());
        let stocks =
            || own().filter(|policy| self.is_stock(policy) && !policy.is_prepaid() && self.size(policy) > 0);
        let Some(stock) = stocks().min_by_key(|stock| self.size(stock)) else {
            let flows = own().filter(|policy| !self.is_stock(policy));
            if self.fills_flows() && flows.clone().next().is_some() {
                return most;
            }
            let greedy =
                flows.map(|flow| (2 * self.total(flow) / demand.requests).min(self.size(flow) / 4)).min();
            let is_money = name.is_some() || own().any(Policy::is_prepaid);
            let usual = if is_money { ESTIMATE_USUAL } else { 1 };
            return greedy
                .filter(|_| self.habit.spending == Spending::Greedy)
                .unwrap_or(usual)
                .clamp(1, most);
        };
        // A quota without credit would end the requests before the one with credit does.
        let is_target = stock.then.is_some() || self.policies.iter().all(|policy| policy.then.is_none());
        let spending = if is_target { self.habit.spending } else { Spending::Modest };
        // In hundredths of an estimate.
        let lasts = match spending {
            Spending::Modest | Spending::Busy | Spending::Floods => 300 * demand.requests * self.classes(),
            Spending::UsesUp(at) => (demand.requests * at * (ACTUAL.0 + ACTUAL.1) / 200).max(200),
            Spending::OnCredit => 200,
            Spending::Overestimates => 170,
            Spending::Greedy => 30 * demand.requests,
        };
        let ends = !matches!(spending, Spending::Modest | Spending::Greedy) && !self.fills_flows();
        let plan = Vec::from_iter(stocks().filter(|other| stock.then.is_some() && other.then == stock.then));
        let in_turn = plan.get(self.turn % plan.len().max(1)).copied();
        let other = in_turn.filter(|other| ends && other.plans.is_some() && other.name != stock.name);
        let size = if other.is_some() { (self.size(stock) / 2).max(1) } else { self.size(stock) };
        let wanted = size.saturating_mul(100) / lasts;
        // Half of a large plan would be no likely estimate.
        let is_scaled = spending == Spending::OnCredit && stock.plans.is_some();
        let most = if is_scaled { most.min(wanted / 100).max(1) } else { most };
        if wanted > most && ends {
            self.shrink(other.unwrap_or(stock), (most * lasts / 100).max(1), demand);
        } else if let Some(other) = other {
            self.shrink(other, size, demand);
        }
        wanted.clamp(1, most)
    }

    /// Gives the customer this much of a stock, if a customer can have a limit of its own.
    fn shrink(&self, stock: &Policy, size: i64, demand: &mut Demand) {
        if stock.plans.is_none() {
            demand.out_of_reach.push(stock.name.to_string());
            return;
        }
        let mut limits =
            Vec::from_iter(demand.terms.limits.iter().filter(|own| own.0 != stock.name).cloned());
        limits.push((stock.name.clone(), Amount::Quota((size * self.parts(stock)).unsigned_abs())));
        limits.sort_by(|a, b| a.0.cmp(&b.0));
        demand.terms.limits = limits.into();
    }

    /// What it may use of a limit in the whole run. `None` if that is to be used up, or limits nothing.
    fn allowance(&self, policy: &Policy) -> Option<i64> {
        policy.limit.amount()?;
        let total = self.total(policy);
        match self.habit.spending {
            _ if !self.tests(policy) => Some(total / 2 / if self.tests_shared { 1 } else { self.sharers }),
            _ if self.is_stock(policy) => None,
            Spending::Greedy => None,
            Spending::Busy => {
                let burst = if policy.is_token_bucket() { self.size(policy) / 2 } else { 0 };
                let steady = (total - burst).saturating_mul(self.parts(policy));
                Some(steady.saturating_mul(BUSY_PERCENT) / 100 - (self.asked_of)(policy))
            }
            Spending::Floods => Some(total.saturating_mul(FLOOD_PERCENT * self.regions) / 100),
            _ => Some(total / 2),
        }
    }

    /// What passes a limit in the whole run, at an even pace.
    fn total(&self, policy: &Policy) -> i64 {
        let times = |lasts: Micros| {
            self.size(policy).saturating_mul(self.time().0 / 1_000) / (lasts.0 / 1_000).max(1)
        };
        match self.limit(policy) {
            Limit::TokenBucket(bucket) => {
                bucket.rate().during(self.time()).floor() / self.parts(policy) + self.size(policy) / 2
            }
            Limit::Quota(quota) if !self.is_stock(policy) => times(Micros::seconds(quota.per.seconds())),
            Limit::Concurrent(_) => times(self.habit.work + GAP),
            _ => self.size(policy),
        }
    }

    fn is_stock(&self, policy: &Policy) -> bool {
        is_stock(policy, self.length)
    }

    /// What one region can have of the limit at once.
    fn size(&self, policy: &Policy) -> i64 {
        size_of(&self.limit(policy)) / self.parts(policy)
    }

    fn parts(&self, policy: &Policy) -> i64 {
        if policy.mode == Mode::Split { self.regions } else { 1 }
    }

    fn limit(&self, policy: &Policy) -> Limit {
        limit_of(policy.plans.is_some().then_some(&self.terms), policy)
    }
}

/// Whether it is a quota that does not come back in a run of this `length`.
pub(super) fn is_stock(policy: &Policy, length: Micros) -> bool {
    matches!(policy.limit, Limit::Quota(quota) if Micros::seconds(quota.per.seconds()) > length)
}
