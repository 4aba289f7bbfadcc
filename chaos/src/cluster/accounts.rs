//! Finds the buckets that a scenario's loads charge, with the daemon's own matcher.

use super::versions::ConfigChange;
use crate::workload::Load;
use quorate_checks::application::is_behind_quota;
use quorate_checks::judge::size_of;
use quorate_checks::oracle::Account;
use quorate_quota::amount::Micros;
use quorate_quota::customers::limit_of;
use quorate_quota::matching::{Descriptor, Matcher, Request, Subject};
use quorate_quota::policy::Policy;

/// The rates and quotas that a request with these keys and values is charged to, without the credit
/// behind a quota.
pub fn charged<'p>(policies: &'p [Policy], domain: &str, bucket: &[(String, String)]) -> Vec<&'p Policy> {
    let entries = Vec::from_iter(bucket.iter().map(|(key, value)| (key.as_str(), value.as_str())));
    let descriptors = [Descriptor { entries: &entries, cost: None, limit: None }];
    let request = Request { domain, subject: Subject::Descriptors(&descriptors), cost: 1 };
    let matched = Matcher::new((0..).zip(policies).filter(|(_, policy)| !is_behind_quota(policies, policy)))
        .charges(&request)
        .unwrap_or_default();
    let policies = matched.charges.iter().filter_map(|charge| policies.get(charge.policy()? as usize));
    policies.filter(|policy| policy.limit.amount().is_some() && policy.permits().is_none()).collect()
}

/// `loads` come with the indices of their limits.
pub fn of(policies: &[Policy], loads: &[(Load, usize)], changes: &[ConfigChange]) -> Vec<Account> {
    let first_change = changes.first().map_or(Micros::MAX, |change| change.sent);
    let mut accounts = Vec::<Account>::new();
    for (load, limit) in loads {
        for policy in charged(policies, &load.domain, &load.bucket) {
            let account = account((policy, policies), load, *limit, first_change);
            match accounts.iter_mut().find(|known| known.name == account.name) {
                Some(known) if known.limits.contains(limit) => {}
                Some(known) => known.limits.push(*limit),
                None => accounts.push(account),
            }
        }
    }
    accounts
}

fn account((policy, all): (&Policy, &[Policy]), load: &Load, limit: usize, first_change: Micros) -> Account {
    let own = policy.matches.iter().zip(&load.bucket).filter(|(key, _)| key.value.shared_as().is_none());
    let values = Vec::from_iter(own.map(|(_, pair)| pair.clone()));
    let keys = Vec::from_iter(values.iter().map(|(key, value)| format!("{key}={value}")));
    let terms = load.terms_under(policy);
    let credit = all.iter().find(|credit| Some(&credit.name) == policy.then.as_ref());
    let credit = credit.filter(|credit| size_of(&limit_of(terms, credit)) > 0);
    // Without the credit's rows, the callers' count says nothing of the quota's.
    let keeps_usage = policy.keeps_usage.filter(|_| credit.is_none_or(|credit| credit.keeps_usage.is_some()));
    // The judge knows no credit, anchors, suspensions or limits of a gateway.
    let is_plain = credit.is_none()
        && policy.gateway.is_none()
        && terms.is_none_or(|terms| terms.anchor.is_none() && !terms.is_suspended);
    Account {
        name: format!("{} {}", policy.name, keys.join(",")),
        policy: Policy { limit: limit_of(terms, policy), keeps_usage, ..policy.clone() },
        values,
        limits: vec![limit],
        unchanged_until: if is_plain { first_change } else { Micros::ZERO },
        earlier: Vec::new(),
        usage: None,
    }
}

/// Whether requests are counted in the same rows of usage after every change.
pub fn keep_their_rows(policies: &[Policy], changes: &[ConfigChange]) -> bool {
    let counting = |p: &Policy| {
        (p.name.clone(), p.domain.clone(), p.matches.clone(), p.period(), p.keeps_usage, p.on_store_failure)
    };
    changes.iter().all(|change| change.policies.iter().map(counting).eq(policies.iter().map(counting)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::scenario::parse;
    use std::path::Path;

    #[test]
    fn a_load_charges_every_policy_with_its_match_and_a_shared_bucket_once() {
        let text = "title: t
length: 20s
topology: { regions: [a, b] }
policies:
  - { name: rate, domain: d, match: [ { key: k } ], limit: { rate: 9/s }, mode: strict }
  - { name: month, domain: d, match: [ { key: k } ], customer_key: k, limit: { quota: 50, per: month }, plans: { pro: { quota: 700 } }, mode: strict }
  - { name: all, domain: e, match: [ { key: k, shared: true } ], limit: { rate: 3/s }, mode: strict }
customers: [ { name: x, plan: pro } ]
load:
  - { policy: rate, bucket: { k: x }, rate: 1 }
  - { policy: all, bucket: { k: x }, rate: 1 }
  - { policy: all, bucket: { k: y }, rate: 1 }
";
        let scenario = parse(Path::new("s.yaml"), text).unwrap_or_else(|e| panic!("{e}"));
        let accounts = of(&scenario.policies, &Vec::from_iter(scenario.loads.into_iter().zip(0..)), &[]);
        let mut found =
            Vec::from_iter(accounts.iter().map(|a| (a.name.trim(), size_of(&a.policy.limit), &a.limits[..])));
        found.sort_unstable();
        assert_eq!(found, [("all", 3, &[1, 2][..]), ("month k=x", 700, &[0]), ("rate k=x", 9, &[0])]);
    }
}
