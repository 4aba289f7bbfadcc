//! Tests `only`, `except`, `replaces`, `prices` and `group` against a matcher that tries every policy in
//! turn.

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use quorate_config::{policies, print, warnings, yaml};
use quorate_quota::limit::Limit;
use quorate_quota::matching::{Audience, Descriptor, Matcher, Request, Subject, WHOLE_REQUEST};
use quorate_quota::policy::{Clause, Condition, Policy, loose_path};
use std::collections::BTreeMap;
use std::path::Path;

type Entries<'a> = Vec<(&'a str, &'a str)>;
/// The cost at each policy.
type Costs = BTreeMap<u32, i64>;

const LIMIT: &str = "limit: { rate: 9/s }, mode: split";
const CLAUSES: [&[&str]; 4] = [
    &["method: GET", "method: [POST, PUT]", "method: 'P*'", "method: { absent: false }"],
    &["key: { absent: true }", "key: [a, { absent: true }]", "key: b"],
    &["ip: { network: [10.0.0.0/8, '::/1'] }", "ip: [{ network: 10.1.0.0/16 }, 9.9.9.9]"],
    &[
        "path: /u/7",
        "path: '/U/*'",
        "path: { route: '/u/{id}' }",
        "path: { route: ['/u/{id}/x', '/u/me/'] }",
        "path: { route: '/{a}/{b}.json' }",
        "path: { route: '/u/{*rest}' }",
    ],
];
const VALUES: [(&str, &[&str]); 4] = [
    ("method", &["GET", "POST", "PUT", ""]),
    ("key", &["a", "b", ""]),
    ("ip", &["10.1.0.1", "10.2.0.1", "9.9.9.9", "2001:db8::1", "x"]),
    (
        "path",
        &[
            "/u/7",
            "/u/7/",
            "/U/7",
            "/u/me",
            "/u/me/",
            "/u/7/x",
            "/u/7/%78",
            "/u/7.json",
            "/u/7?q",
            "/u/",
            "u",
        ],
    ),
];

fn parse(text: &str) -> Vec<Policy> {
    policies::parse(Path::new("p.yaml"), text, None).unwrap_or_else(|errors| panic!("{errors}\n{text}"))
}

fn conditions() -> impl Strategy<Value = String> {
    let clauses = subsequence(CLAUSES.to_vec(), 1..=2)
        .prop_flat_map(|keys| Vec::from_iter(keys.into_iter().map(select)));
    let condition = clauses.prop_map(|clauses| format!("{{ {} }}", clauses.join(", ")));
    prop::collection::vec(condition, 1..=2).prop_map(|all| format!("[{}]", all.join(", ")))
}

/// Each replaces only earlier ones, so that there is no circle.
fn some_policies() -> impl Strategy<Value = Vec<Policy>> {
    let matches = select(&["{ key: key }", "{ key: key, value: a }", "{ key: ip, group: { v4: 8 } }"][..]);
    let (maybe, prices) =
        (|| prop::option::of(conditions()), prop::collection::vec((conditions(), 0..4), 0..3));
    let one = (matches, maybe(), maybe(), prices, 0..12_usize, 0..12);
    prop::collection::vec(one, 1..12).prop_map(|all| {
        let mut text = "policies:\n".to_owned();
        for (number, (matches, only, except, prices, replaced, kind)) in all.iter().enumerate() {
            let mut keys = vec![format!("name: p{number}, domain: d, match: [{matches}]")];
            keys.extend(only.iter().map(|only| format!("only: {only}")));
            keys.extend(except.iter().map(|except| format!("except: {except}")));
            let prices =
                Vec::from_iter(prices.iter().map(|(when, cost)| format!("{{ for: {when}, cost: {cost} }}")));
            if *kind == 0 {
                keys.push("exempt: true".into());
            } else {
                keys.push(format!("{LIMIT}, shadow: {}", *kind == 1));
                keys.extend((!prices.is_empty()).then(|| format!("prices: [{}]", prices.join(", "))));
                keys.extend(
                    (*replaced < number && all[*replaced].5 != 0).then(|| format!("replaces: p{replaced}")),
                );
            }
            text += &format!("  - {{ {} }}\n", keys.join(", "));
        }
        parse(&text)
    })
}

fn some_attributes() -> impl Strategy<Value = Entries<'static>> {
    let entry = |(key, values): (&'static str, &'static [&'static str])| (Just(key), select(values));
    subsequence(VALUES.to_vec(), 1..=4).prop_flat_map(move |keys| Vec::from_iter(keys.into_iter().map(entry)))
}

/// The costs of one reading, and whether it is exempt.
fn plainly(policies: &[Policy], attributes: &[(&str, &str)], is_loose: bool) -> (Costs, bool) {
    let value = |key: &str| attributes.iter().find(|(of, _)| *of == key).map(|(_, value)| *value);
    let holds = |clause: &Clause| {
        let patterns = clause.patterns.iter().filter_map(|pattern| pattern.loosened()).collect();
        let path = value(&clause.key).and_then(loose_path).filter(|_| is_loose);
        clause.accepts(value(&clause.key))
            || path.is_some() && Clause { patterns, ..clause.clone() }.accepts(path.as_deref())
    };
    let any = |of: &[Condition]| of.iter().any(|all| all.0.iter().all(holds));
    let fits = |policy: &Policy| {
        let scope = policy.scope();
        policy.matches.iter().all(|m| value(&m.key).is_some_and(|value| m.value.accepts(value)))
            && (scope.only.is_empty() || any(&scope.only))
            && !any(&scope.except)
    };
    let fitting = Vec::from_iter((0..).zip(policies).filter(|(_, policy)| fits(policy)));
    let is_replaced =
        |name| fitting.iter().any(|(_, other)| !other.shadow && other.scope().replaces.contains(name));
    let charged =
        fitting.iter().filter(|(_, policy)| policy.limit != Limit::Exempt && !is_replaced(&policy.name));
    let price = |policy: &Policy| {
        policy.scope().prices.iter().find(|price| any(&price.when)).map_or(1, |price| price.cost)
    };
    let costs = charged.map(|(id, policy)| (*id, 2 * i64::from(price(policy)))).collect();
    (costs, fitting.iter().any(|(_, policy)| policy.limit == Limit::Exempt))
}

/// The highest cost of any reading. `None` if all are exempt.
fn expected(policies: &[Policy], readings: &[&Entries<'_>]) -> Option<Costs> {
    let all = readings
        .iter()
        .flat_map(|reading| [false, true].map(|is_loose| plainly(policies, reading, is_loose)));
    let (mut most, mut is_exempt) = (Costs::new(), true);
    for (costs, exempt) in all {
        is_exempt &= exempt;
        for (id, cost) in costs {
            most.insert(id, cost.max(most.get(&id).copied().unwrap_or(0)));
        }
    }
    (!is_exempt).then_some(most)
}

/// What the indexed matcher charges for a cost of 2. Its reasons must agree with that.
fn indexed(policies: &[Policy], subject: Subject<'_>) -> Option<Costs> {
    let (numbered, request) =
        (Vec::from_iter((0..).zip(policies)), Request { domain: "d", subject, cost: 2 });
    let matcher = Matcher::new(numbered.iter().copied());
    let charges = matcher.charges(&request).unwrap().charges;
    let costs: Costs = charges.iter().map(|charge| (charge.policy().unwrap(), charge.cost.floor())).collect();
    assert_eq!(costs.len(), charges.len(), "a bucket is charged once");
    for reason in matcher.explain(&numbered, &request, Audience::Operator).unwrap() {
        let is_of_descriptor =
            matches!(subject, Subject::Descriptors([one, ..]) if one.whole_request().is_none());
        assert!(is_of_descriptor || !reason.text.contains("descriptor"), "{reason:?}");
    }
    costs.keys().all(|id| policies[*id as usize].limit != Limit::Exempt).then_some(costs)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn the_index_agrees_with_trying_every_policy(
        policies in some_policies(),
        requests in prop::collection::vec((some_attributes(), select(VALUES[3].1)), 16),
    ) {
        prop_assert_eq!(&parse(&print::policies(&policies)), &policies);
        for (attributes, other_path) in &requests {
            let plain = expected(&policies, &[attributes]);
            prop_assert_eq!(&indexed(&policies, Subject::Attributes(attributes)), &plain, "{:?}", attributes);
            let entries = [&[WHOLE_REQUEST], &attributes[..]].concat();
            let whole = [Descriptor { entries: &entries, cost: None, limit: None }];
            prop_assert_eq!(&indexed(&policies, Subject::Descriptors(&whole)), &plain, "{:?}", attributes);
            if let Some((("path", _), rest)) = attributes.split_last() {
                let [other, both] = [rest, attributes].map(|start| [start, &[("path", *other_path)]].concat());
                let either = expected(&policies, &[attributes, &other]);
                prop_assert_eq!(indexed(&policies, Subject::Readings(&both)), either, "{:?}", both);
            }
        }
    }

    /// All policies have the same `match` here, so that none is more exact than another.
    #[test]
    fn conditions_read_the_other_descriptors(mut policies in some_policies(), attributes in some_attributes()) {
        let first = policies[0].matches.clone();
        policies.iter_mut().for_each(|policy| policy.matches.clone_from(&first));
        let apart = attributes.chunks(1).map(|entries| Descriptor { entries, cost: None, limit: None });
        let found = indexed(&policies, Subject::Descriptors(&Vec::from_iter(apart)));
        prop_assert_eq!(found, expected(&policies, &[&attributes]));
    }
}

#[test]
fn a_group_has_one_bucket_however_its_addresses_are_spelt() {
    let policies = parse(&format!(
        "policies: [{{ name: p, domain: d, match: [{{ key: ip, group: {{ v4: 24, v6: 56 }} }}], {LIMIT} }}]"
    ));
    let matcher = Matcher::new((0..).zip(&policies));
    let bucket = |ip: &str| {
        let request = Request { domain: "d", subject: Subject::Attributes(&[("ip", ip)]), cost: 1 };
        matcher.charges(&request).unwrap().charges[0].bucket
    };
    let groups = [
        &[
            "192.0.2.1",
            "192.0.2.255",
            "::ffff:192.0.2.9",
            "::FFFF:c000:209",
            "64:ff9b::192.0.2.3",
            "192.0.2.0/24",
            "192.0.2.1:80",
        ][..],
        &["192.0.3.1"],
        &[
            "2001:db8:0:100::1",
            "2001:DB8:0:1FF:0:0:0:2",
            "2001:db8:0:1aa::/64",
            "[2001:db8:0:100::1]",
            "[2001:db8:0:100::1]:443",
        ],
        &["2001:db8:0:200::1"],
        &["unknown"],
    ];
    for group in groups {
        group.iter().for_each(|ip| assert_eq!(bucket(ip), bucket(group[0]), "{ip}"));
    }
    assert_eq!(
        std::collections::HashSet::<_>::from_iter(groups.map(|group| bucket(group[0]))).len(),
        groups.len()
    );
}

#[test]
fn a_caller_is_told_no_value_of_a_policy() {
    let text = format!(
        "policies:
  - {{ name: partner, domain: d, match: [{{ key: key, value: sk-1 }}], {LIMIT} }}
  - {{ name: staff, domain: d, match: [{{ key: key }}], only: {{ key: [sk-2, 'sk-3*'] }}, {LIMIT} }}"
    );
    let (policies, subject) = (parse(&text), Subject::Attributes(&[("key", "mine")]));
    let numbered = Vec::from_iter((0..).zip(&policies));
    let told = |audience| {
        let request = Request { domain: "d", subject, cost: 1 };
        format!(
            "{:?}",
            Matcher::new(numbered.iter().copied()).explain(&numbered, &request, audience).unwrap()
        )
    };
    assert_eq!(
        [Audience::Operator, Audience::Caller].map(|audience| told(audience).matches("sk-").count()),
        [3, 0]
    );
}

#[test]
fn a_higher_limit_that_never_takes_effect_gets_a_warning() {
    let (network, daily) =
        ("match: [{ key: ip, network: 10.0.0.0/8 }]", "limit: { quota: 10, per: day }, mode: strict");
    for (narrow, warns) in [
        (format!("{network}, {daily}"), true),
        (format!("{network}, unlimited: true"), true),
        (format!("match: [{{ key: ip }}], only: {{ method: GET }}, {daily}"), true),
        (format!("{network}, {daily}, replaces: [all]"), false),
        (format!("{network}, limit: {{ quota: 2, per: day }}, mode: strict"), false),
        (format!("{network}, limit: {{ quota: 50, per: month }}, mode: strict"), false),
        (format!("match: [{{ key: ip, network: 10.0.0.0/8, shared: true }}], {daily}"), false),
    ] {
        let text = format!(
            "policies:\n  - {{ name: all, domain: d, match: [{{ key: ip }}], limit: {{ quota: 3, per: day }}, mode: strict }}
  - {{ name: campus, domain: d, {narrow} }}"
        );
        let (file, policies) = (Path::new("p.yaml"), parse(&text));
        let mut said = quorate_config::Diagnostics::new(file);
        warnings::warn_of_unreachable_limits(&yaml::parse(file, &text).unwrap(), &policies, &mut said);
        assert_eq!(said.to_string().contains("add `replaces: [all]`"), warns, "{narrow}: {said}");
    }
}

#[test]
fn validate_warns_of_a_key_that_forward_auth_never_sends() {
    let folder = tempfile::tempdir().unwrap();
    let (region, policies) = (folder.path().join("region.yaml"), folder.path().join("policies.yaml"));
    let policy =
        format!("{{ name: p, domain: d, match: [{{ key: api_key }}], except: {{ metod: GET }}, {LIMIT} }}");
    std::fs::write(&policies, format!("policies: [{policy}]")).unwrap();
    let section = "forward_auth: { domain: d, attributes: { api_key: 'header:x-key', method: method } }";
    std::fs::write(&region, format!("region: a\npolicies: policies.yaml\nstore: {{ embedded: }}\n{section}"))
        .unwrap();
    for files in [vec![&region], vec![&policies, &region]] {
        let output = crate::quorate(&["validate"]).args(files).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && said.matches("never sends").count() == 1, "{said}");
        assert!(
            said.contains("`p` reads the key \"metod\"") && said.contains("did you mean `method`?"),
            "{said}"
        );
    }
}
