//! Warns when a changed policy can no longer apply a customer's *own limit*: one that an operator has set for
//! that customer in place of its plan's.

use quorate_quota::customers::Customers;
use quorate_quota::limit::Amount;
use quorate_quota::policy::Policy;
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::Arc;

/// One warning for each policy in `next` that cannot apply some customer's own limit. The customers are
/// scanned only if a policy's kind of limit has changed, or its largest possible limit has shrunk.
pub(super) fn warnings(
    customer_map: &Customers,
    before: &[Arc<Policy>],
    next: &[Arc<Policy>],
) -> Vec<String> {
    let before: BTreeMap<&str, &Policy> = before.iter().map(|old| (&*old.name, &**old)).collect();
    let narrowed: BTreeMap<&str, (&Policy, &Policy)> = next
        .iter()
        .filter_map(|new| Some((&*new.name, (*before.get(&*new.name)?, &**new))))
        .filter(|(_, (old, new))| takes_other_amounts(old, new))
        .collect();
    if narrowed.is_empty() {
        return Vec::new();
    }
    // By policy name: how many customers lose their own limit, and the name of one of them.
    let mut losers = BTreeMap::<&str, (usize, &str)>::new();
    for (_, customer) in customer_map.after(None) {
        for (policy, amount) in customer.terms.iter().flat_map(|terms| &*terms.limits) {
            if narrowed.get(&**policy).is_some_and(|(old, new)| holds(old, *amount) && !holds(new, *amount)) {
                losers.entry(policy).or_insert((0, &customer.name)).0 += 1;
            }
        }
    }
    let warning = |(policy, (count, example)): (&str, (usize, &str))| {
        let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        format!(
            "`{policy}` cannot hold the own limit of customer {example:?}{others}, which is of another kind \
             or too large; the plan's or the policy's applies until `quorate customers set` gives a new one"
        )
    };
    losers.into_iter().map(warning).collect()
}

fn takes_other_amounts(old: &Policy, new: &Policy) -> bool {
    let is_other_kind = discriminant(&old.limit) != discriminant(&new.limit);
    old.plans.is_some()
        && new.plans.is_some()
        && (is_other_kind || new.limit.size_max(new.mode) < old.limit.size_max(old.mode))
}

/// Whether the policy can apply this `amount` as a customer's own limit.
fn holds(policy: &Policy, amount: Amount) -> bool {
    policy.limit.resized(amount, policy.mode).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::parse_policies;
    use quorate_quota::customers::{Customer, CustomerTerms};

    fn sold(keys: &str) -> Vec<Arc<Policy>> {
        let yaml =
            format!("policies: [{{ name: p, domain: d, match: [{{ key: c }}], customer_key: c, {keys} }}]");
        parse_policies(&yaml).into_iter().map(Arc::new).collect()
    }

    #[test]
    fn a_change_names_the_customers_who_lose_their_own_limits() {
        let mut customer_map = Customers::default();
        for (name, quota) in [("small", 500), ("large", 50_000)] {
            let mut customer = Customer::default();
            let limits = [("p".into(), Amount::Quota(quota))].into_iter().collect();
            (customer.name, customer.terms) =
                (name.into(), Some(CustomerTerms { limits, ..CustomerTerms::default() }));
            customer_map.put(customer);
        }
        let log =
            |mode| sold(&format!("mode: {mode}, limit: {{ quota: 100, per: 1m, algorithm: sliding_log }}"));
        let after = |next: Vec<Arc<Policy>>| warnings(&customer_map, &log("strict"), &next).concat();
        assert_eq!(after(log("approximate")), "");
        assert!(
            after(log("split")).starts_with("`p` cannot hold the own limit of customer \"large\", which")
        );
        assert!(after(sold("mode: strict, limit: { rate: 10/s }")).contains(" and 1 more, which"));
    }
}
