//! Gives the tenants of a rehearsal the terms of customers.

use crate::rng::SimRng;
use quorate_quota::customers::{CustomerTerms, limit_of};
use quorate_quota::limit::Amount;
use quorate_quota::policy::Policy;
use std::collections::BTreeMap;

pub struct Customers {
    /// Empty without a file.
    pub by_name: BTreeMap<String, CustomerTerms>,
    /// The balance of a prepaid customer whose terms give it none.
    pub credit: u64,
}

impl Customers {
    /// The terms of `count` tenants, which may have `names`. `None` stands for one that is not registered.
    pub fn terms(
        &self,
        policy: &Policy,
        count: usize,
        names: &[String],
        notes: &mut Vec<String>,
    ) -> Vec<Option<CustomerTerms>> {
        let Some(plans) = &policy.plans else { return vec![None; count] };
        let known = names.iter().filter(|name| self.by_name.contains_key(*name)).count();
        let mut all: Vec<Option<CustomerTerms>> = if known > 0 {
            notes.push(format!("{known} of the trace's {count} tenants are customers of the file."));
            names.iter().map(|name| self.by_name.get(name).cloned()).collect()
        } else if self.by_name.is_empty() {
            notes.extend(
                (!plans.amounts.is_empty()).then(|| "Tenants have each plan, or none, in turn.".into()),
            );
            let plans = plans.amounts.keys().cloned().map(Some).chain([None]);
            plans
                .map(|plan| Some(CustomerTerms { plan, ..CustomerTerms::default() }))
                .cycle()
                .take(count)
                .collect()
        } else {
            notes.push("Tenants have the terms of the file's customers in turn.".into());
            let mut terms = Vec::from_iter(self.by_name.values());
            SimRng::new(0).shuffle(&mut terms);
            terms.into_iter().cycle().take(count).cloned().map(Some).collect()
        };
        let is_empty =
            |terms: &CustomerTerms| limit_of(Some(terms), policy).amount() == Some(Amount::Quota(0));
        if policy.is_prepaid() && all.iter().flatten().any(is_empty) {
            notes.push(format!("Customers without a balance have bought {} (--credit).", self.credit));
            for terms in all.iter_mut().flatten().filter(|terms| is_empty(terms)) {
                terms.limits = [(policy.name.clone(), Amount::Quota(self.credit))].into();
            }
        }
        all
    }
}
