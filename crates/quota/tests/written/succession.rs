//! What a policy keeps of those before it.

use quorate_config::envoy_ratelimit::from_files;
use quorate_config::policies;
use quorate_quota::amount::Scale;
use quorate_quota::policy::{Policy, share_counts};
use std::collections::BTreeMap;
use std::sync::Arc;

fn written(more: &str) -> Policy {
    let yaml = format!("policies: [{{ name: p, domain: d, match: [{{ key: c }}], mode: strict, {more} }}]");
    policies::parse("p.yaml".as_ref(), &yaml, None).unwrap().remove(0)
}

#[test]
fn a_quota_keeps_its_scale_while_it_can() {
    let small = written("limit: { quota: 100, per: day }");
    let large = written("limit: { quota: 1000000000000000, per: day }");
    let counted = written("limit: { quota: 100, per: day }, usage: { keep: 1d }");
    assert_eq!([small.scale, large.scale, counted.scale], [Scale::Micro, Scale::Whole, Scale::Whole]);
    assert_eq!(counted.continuing(&small).scale, Scale::Micro);
    assert_eq!(small.clone().continuing(&large).scale, Scale::Whole);
    assert_eq!(large.continuing(&small).scale, Scale::Whole);
}

/// Each rule's value, and that of the rule whose buckets it uses.
fn counted_in(rules: &[(&str, &str)], known: &[&str]) -> Vec<(String, String)> {
    let rule = |(value, unit): &(&str, &str)| {
        format!("{{ key: c, value: '{value}', rate_limit: {{ unit: {unit}, requests_per_unit: 9 }} }}")
    };
    let yaml =
        format!("{{ domain: d, descriptors: [{}] }}", rules.iter().map(rule).collect::<Vec<_>>().join(", "));
    let mut policies = from_files(&[("f".into(), yaml)]).unwrap().policies;
    let values: BTreeMap<Arc<str>, String> = (policies.iter())
        .map(|policy| (Arc::clone(&policy.name), policy.gateway.as_ref().unwrap().path[0].value.to_string()))
        .collect();
    share_counts(&mut policies, |name| known.contains(&values[name].as_str()).then_some(None));
    let mut pairs: Vec<_> = policies
        .iter()
        .map(|policy| (values[&policy.name].clone(), values[policy.counting_name()].clone()))
        .collect();
    pairs.retain(|(own, used)| own != used);
    pairs.sort();
    pairs
}

#[test]
fn a_new_rule_counts_where_its_descriptors_did() {
    let rules = [("", "day"), ("a*", "day"), ("acme", "day"), ("beta", "day"), ("hourly", "hour")];
    let pairs =
        |pairs: &[(&str, &str)]| Vec::from_iter(pairs.iter().map(|&(a, b)| (a.to_owned(), b.to_owned())));
    assert_eq!(counted_in(&rules, &[]), pairs(&[("a*", ""), ("acme", ""), ("beta", "")]));
    // Rules that already have buckets keep them.
    assert_eq!(counted_in(&rules, &["", "a*", "beta"]), pairs(&[("acme", "a*")]));
}
