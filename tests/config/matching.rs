//! Tests matching precedence against a naive oracle, the uniqueness of bucket ids, and request validation.

use proptest::prelude::*;
use quorate_config::policies;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::matching::{
    ATTRIBUTES_MAX, CHARGES_MAX, COST_MAX, ChargeLimit, DESCRIPTORS_MAX, Descriptor, ENTRIES_MAX, Matched,
    MatchedCharge, Matcher, Request, RequestError, RequestPart, Subject, bucket_id, bucket_of,
};
use quorate_quota::policy::{KeyMatch, Policy, ValueMatch};
use quorate_quota::redaction::Redaction;
use std::collections::HashSet;
use std::path::Path;
use std::sync::LazyLock;

fn policy(name: &str, domain: &str, matches: Vec<KeyMatch>) -> Policy {
    static BASE: LazyLock<Policy> = LazyLock::new(|| {
        let text =
            "policies: [{ name: p, domain: d, match: [{ key: k }], mode: split, limit: { rate: 1/s } }]";
        policies::parse(Path::new("p.yaml"), text, None).unwrap().remove(0)
    });
    Policy { name: name.into(), domain: domain.into(), matches, ..BASE.clone() }
}

fn keys(pairs: &[(&str, &str)]) -> Vec<KeyMatch> {
    let value = |text: &str| match text.strip_suffix('*') {
        Some("") => ValueMatch::Any,
        Some(prefix) => ValueMatch::Prefix(prefix.into()),
        None => ValueMatch::Exact(text.into()),
    };
    pairs.iter().map(|(key, v)| KeyMatch { key: (*key).into(), value: value(v) }).collect()
}

fn matcher(policies: &[Policy]) -> Matcher {
    Matcher::new((0..).zip(policies))
}

fn descriptor<'a>(entries: &'a [(&'a str, &'a str)]) -> Descriptor<'a> {
    Descriptor { entries, cost: None, limit: None }
}

fn charge(matcher: &Matcher, domain: &str, descriptors: &[Descriptor<'_>]) -> Result<Matched, RequestError> {
    let subject = Subject::Descriptors(descriptors);
    matcher.charges(&Request { domain, subject, cost: 1 })
}

fn charge_map(matcher: &Matcher, attributes: &[(&str, &str)]) -> Result<Matched, RequestError> {
    let subject = Subject::Attributes(attributes);
    matcher.charges(&Request { domain: "d", subject, cost: 1 })
}

fn ids(matched: &Matched) -> Vec<u32> {
    matched.charges.iter().filter_map(MatchedCharge::policy).collect()
}

#[test]
fn most_specific_policy_wins_key_by_key() {
    let policies = [
        policy("any-any", "d", keys(&[("a", "*"), ("b", "*")])),
        policy("any-exact", "d", keys(&[("a", "*"), ("b", "x")])),
        policy("long-any", "d", keys(&[("a", "abc*"), ("b", "*")])),
        policy("short-exact", "d", keys(&[("a", "ab*"), ("b", "x")])),
        policy("exact-y", "d", keys(&[("a", "abcd"), ("b", "y")])),
        policy("one", "d", keys(&[("a", "*")])),
        policy("other-order", "d", keys(&[("b", "*"), ("a", "*")])),
    ];
    let matcher = matcher(&policies);
    let name = |entries: &[(&str, &str)]| {
        let found = charge(&matcher, "d", &[descriptor(entries)]).unwrap();
        found.charges.first().and_then(MatchedCharge::policy).map(|id| policies[id as usize].name.to_string())
    };
    assert_eq!(name(&[("a", "abcd"), ("b", "y")]).as_deref(), Some("exact-y"));
    // The exact first value has no policy for `x`, so the search backtracks to the longest prefix.
    assert_eq!(name(&[("a", "abcd"), ("b", "x")]).as_deref(), Some("long-any"));
    assert_eq!(name(&[("a", "abx"), ("b", "x")]).as_deref(), Some("short-exact"));
    assert_eq!(name(&[("a", "abx"), ("b", "z")]).as_deref(), Some("any-any"));
    assert_eq!(name(&[("a", ""), ("b", "x")]).as_deref(), Some("any-exact"));
    assert_eq!(name(&[("a", "q")]).as_deref(), Some("one"));
    assert_eq!(name(&[("b", "q"), ("a", "q")]).as_deref(), Some("other-order"));
    assert_eq!(name(&[("b", "q")]), None);
    assert_eq!(name(&[("a", "q"), ("b", "q"), ("c", "q")]), None);
}

#[test]
fn all_policies_with_the_same_match_apply() {
    let policies = [
        policy("a-second", "d", keys(&[("a", "*")])),
        policy("exact", "d", keys(&[("a", "x")])),
        policy("a-month", "d", keys(&[("a", "*")])),
    ];
    let matcher = matcher(&policies);
    let (any, exact) = ([("a", "1")], [("a", "x")]);
    let matched = charge(&matcher, "d", &[descriptor(&any), descriptor(&exact)]).unwrap();
    assert_eq!(ids(&matched), [0, 2, 1]);
    let of: Vec<usize> = matched.charges.iter().map(|charge| charge.descriptor).collect();
    assert_eq!(of, [0, 0, 1]);
    assert_ne!(matched.charges[0].bucket, matched.charges[1].bucket);
    assert_eq!(ids(&charge_map(&matcher, &any).unwrap()), [0, 2]);
    let limit = TokenBucket { amount: 7, per: Unit::Minute, burst: 7 };
    let overridden = Descriptor { limit: Some(limit), ..descriptor(&any) };
    assert_eq!(charge(&matcher, "d", &[overridden]).unwrap().charges.len(), 1, "an override replaces both");
    let shadow = Policy { shadow: true, ..policies[0].clone() };
    let beside = self::matcher(&[shadow, policies[2].clone()]);
    assert_eq!(ids(&charge(&beside, "d", &[overridden]).unwrap()), [1, 0], "a shadow goes on counting");
    // `CHARGES_MAX` applies to descriptors as well as attributes.
    let many: Vec<_> = (0..33).map(|n| policy(&n.to_string(), "d", keys(&[("a", "*")]))).collect();
    let matcher = Matcher::new((0..).zip(&many));
    assert_eq!(charge(&matcher, "d", &[descriptor(&any)]).unwrap().charges.len(), 33);
    assert_eq!(charge(&matcher, "d", &[descriptor(&any); 2]), Err(RequestError::TooManyCharges));
}

fn exempting(name: &str, domain: &str, matches: Vec<KeyMatch>) -> Policy {
    Policy { limit: Limit::Exempt, ..policy(name, domain, matches) }
}

#[test]
fn exempt_request_is_charged_to_no_other_policy() {
    let mut policies = vec![
        policy("tenants", "d", keys(&[("tenant", "*")])),
        exempting("preflights", "d", keys(&[("method", "OPTIONS")])),
        exempting("staff", "d", keys(&[("tenant", "staff-*"), ("office", "*")])),
        exempting("elsewhere", "e", keys(&[("tenant", "*")])),
    ];
    let of = |policies: &[Policy], attributes: &[(&str, &str)]| {
        let matched = charge_map(&matcher(policies), attributes).unwrap();
        assert!(matched.unmatched.is_empty(), "{attributes:?}");
        ids(&matched)
    };
    assert_eq!(of(&policies, &[("method", "GET"), ("tenant", "7")]), [0]);
    assert_eq!(of(&policies, &[("method", "OPTIONS"), ("tenant", "7")]), [1]);
    assert_eq!(of(&policies, &[("tenant", "staff-1")]), [0]);
    assert_eq!(of(&policies, &[("tenant", "staff-1"), ("office", "x")]), [2]);
    let both = [("office", "x"), ("tenant", "staff-1"), ("method", "OPTIONS")];
    assert_eq!(of(&policies, &both), [1], "the first exempting policy wins");
    // `CHARGES_MAX` does not apply to an exempt request.
    policies.extend((0..=CHARGES_MAX).map(|n| policy(&format!("more-{n}"), "d", keys(&[("tenant", "*")]))));
    assert_eq!(charge_map(&matcher(&policies), &[("tenant", "7")]), Err(RequestError::TooManyCharges));
    assert_eq!(of(&policies, &[("method", "OPTIONS"), ("tenant", "7")]), [1]);
}

#[test]
fn one_descriptor_exempts_the_whole_request() {
    let policies = [
        policy("paths", "d", keys(&[("path", "*")])),
        exempting("static", "d", keys(&[("path", "/static/*")])),
        policy("large", "d", keys(&[("path", "/static/large")])),
        exempting("preflights", "d", keys(&[("method", "OPTIONS")])),
    ];
    let matcher = matcher(&policies);
    let charged = |descriptors: &[Descriptor<'_>]| {
        let matched = charge(&matcher, "d", descriptors).unwrap();
        let of =
            matched.charges.iter().map(|charge| (charge.policy(), charge.descriptor)).collect::<Vec<_>>();
        (of, matched.unmatched)
    };
    let (path, options) = ([("path", "/a")], [("method", "OPTIONS")]);
    let (nothing, get) = ([("nobody", "1")], [("method", "GET")]);
    assert_eq!(charged(&[descriptor(&path), descriptor(&get)]), (vec![(Some(0), 0)], vec![1]));
    let all = [descriptor(&path), descriptor(&nothing), descriptor(&options)];
    assert_eq!(charged(&all), (vec![(Some(3), 2)], vec![]));
    // The exemption also covers limit overrides.
    let limit = Some(TokenBucket { amount: 7, per: Unit::Minute, burst: 7 });
    let overridden = all.map(|descriptor| Descriptor { limit, ..descriptor });
    assert_eq!(charged(&overridden), (vec![(Some(3), 2)], vec![]));
    // The most specific policy wins, whether or not it exempts.
    assert_eq!(charged(&[descriptor(&[("path", "/static/a")])]), (vec![(Some(1), 0)], vec![]));
    assert_eq!(charged(&[descriptor(&[("path", "/static/large")])]), (vec![(Some(2), 0)], vec![]));
}

#[test]
fn unmatched_descriptors_are_listed() {
    let matcher = matcher(&[policy("p", "d", keys(&[("a", "*")]))]);
    let (hit, miss) = ([("a", "1")], [("z", "1")]);
    let matched = charge(&matcher, "d", &[descriptor(&miss), descriptor(&hit), descriptor(&miss)]).unwrap();
    assert_eq!((matched.unmatched.as_slice(), matched.charges[0].descriptor), ([0, 2].as_slice(), 1));
    assert!(matched.domain_known && matcher.has_domain("d"));
    let matched = charge(&matcher, "elsewhere", &[descriptor(&hit)]).unwrap();
    assert_eq!((matched.unmatched.as_slice(), matched.charges.len()), ([0].as_slice(), 0));
    assert!(!matched.domain_known && !matcher.has_domain("elsewhere"));
    assert_eq!(charge_map(&matcher, &[("z", "1")]).unwrap().unmatched, [0]);
}

#[test]
fn an_override_has_a_bucket_of_its_own_in_known_domains_only() {
    let matcher = matcher(&[policy("p", "d", keys(&[("a", "*")]))]);
    let limit = TokenBucket { amount: 7, per: Unit::Minute, burst: 7 };
    let (hit, miss) = ([("a", "1")], [("z", "1")]);
    let with = |entries| Descriptor { limit: Some(limit), ..descriptor(entries) };
    let matched = charge(&matcher, "d", &[descriptor(&hit), with(&hit), with(&miss)]).unwrap();
    let limits: Vec<_> = matched.charges.iter().map(|c| c.limit).collect();
    let id = |domain, entries, unit| Redaction::default().override_bucket_id(domain, entries, unit);
    let replaced = |entries, policy| {
        let former = Redaction::default().former_override_bucket_id("d", entries, &limit);
        ChargeLimit::Override { limit, policy, former }
    };
    assert_eq!(limits, [ChargeLimit::Policy(0), replaced(&hit, Some(0)), replaced(&miss, None)]);
    let buckets: HashSet<BucketId> = matched.charges.iter().map(|c| c.bucket).collect();
    assert_eq!(buckets.len(), 3);
    assert_eq!(matched.charges[1].bucket, id("d", &hit, Unit::Minute));
    assert_ne!(id("d", &hit, Unit::Minute), id("d", &hit, Unit::Hour));
    assert_ne!(id("d", &hit, Unit::Minute), id("e", &hit, Unit::Minute));
    let matched = charge(&matcher, "elsewhere", &[with(&hit)]).unwrap();
    assert_eq!((matched.charges.len(), matched.unmatched.len()), (0, 1));
}

#[test]
fn costs_come_from_the_descriptor_or_the_request() {
    let matcher = matcher(&[policy("p", "d", keys(&[("a", "*")]))]);
    let hit = [("a", "1")];
    let costs = [None, Some(0), Some(-5)];
    let descriptors = costs.map(|cost| Descriptor { cost, ..descriptor(&hit) });
    let matched = charge(&matcher, "d", &descriptors).unwrap();
    let charged: Vec<_> = matched.charges.iter().map(|c| c.cost).collect();
    assert_eq!(charged, [Tokens::whole(1), Tokens::ZERO, Tokens::whole(-5)]);
    let subject = Subject::Descriptors(&descriptors);
    let too_much = Request { domain: "d", subject, cost: COST_MAX + 1 };
    assert_eq!(matcher.charges(&too_much), Err(RequestError::CostTooLarge { place: RequestPart::Request }));
    let too_little = [Descriptor { cost: Some(-COST_MAX - 1), ..descriptor(&hit) }];
    let place = RequestPart::Descriptor(0);
    assert_eq!(charge(&matcher, "d", &too_little), Err(RequestError::CostTooLarge { place }));
    let most = Request { domain: "d", subject, cost: COST_MAX };
    assert!(matcher.charges(&most).is_ok());
}

#[test]
fn malformed_requests_are_rejected_with_a_location() {
    let matcher = matcher(&[policy("p", "d", keys(&[("a", "*")]))]);
    let error = |domain: &str, descriptors: &[Descriptor<'_>]| {
        charge(&matcher, domain, descriptors).unwrap_err().to_string()
    };
    let hit = [("a", "1")];
    let nameless = [("a", "1"), ("", "hunter2")];
    let valid = descriptor(&hit);
    assert_eq!(error("", &[valid]), "domain is empty; name the domain of the policies to check");
    assert!(error(&"d".repeat(1_025), &[valid]).starts_with("domain has 1025 bytes"));
    assert_eq!(error("d", &[]), "descriptors is empty; give at least one descriptor");
    assert!(charge(&matcher, "d", &[valid, descriptor(&[])]).unwrap().unmatched.contains(&1));
    assert_eq!(
        error("d", &[valid, valid, descriptor(&nameless)]),
        "descriptors[2].entries[1].key is empty; give every value a key"
    );
    assert!(error("d", &vec![valid; DESCRIPTORS_MAX + 1]).contains("at most 1024"));
    assert!(charge(&matcher, "d", &vec![valid; CHARGES_MAX]).is_ok());
    assert!(charge(&matcher, "d", &vec![descriptor(&[]); DESCRIPTORS_MAX]).is_ok());
    let many = vec![("a", "1"); ENTRIES_MAX + 1];
    assert!(error("d", &[descriptor(&many)]).starts_with("descriptors[0] has 161 keys; at most 160"));
    let large = "x".repeat(64 * 1024);
    assert!(charge(&matcher, "d", &[descriptor(&[("a", &large)])]).is_ok());

    let twice = charge_map(&matcher, &[("a", "1"), ("b", "2"), ("a", "3")]).unwrap_err().to_string();
    assert_eq!(twice, "attributes[2].key is there twice; give every key once");
    assert_eq!(
        charge_map(&matcher, &[]).unwrap().unmatched,
        [0],
        "empty attributes are valid, because a proxied request may have none"
    );
    let names: Vec<String> = (0..=ATTRIBUTES_MAX).map(|n| n.to_string()).collect();
    let many: Vec<_> = names.iter().map(|name| (name.as_str(), "v")).collect();
    assert!(charge_map(&matcher, &many).unwrap_err().to_string().contains("at most 64"));
}

#[test]
fn attribute_charges_are_capped() {
    let all: Vec<Policy> = (0..=CHARGES_MAX)
        .map(|n| policy(&format!("p{n}"), "d", keys(&[("a", &format!("{}*", "x".repeat(n)))])))
        .collect();
    let value = "x".repeat(CHARGES_MAX + 1);
    assert_eq!(charge_map(&matcher(&all), &[("a", &value)]), Err(RequestError::TooManyCharges));
    let at_limit = charge_map(&matcher(&all[1..]), &[("a", &value)]).unwrap();
    assert_eq!(ids(&at_limit), (0..64).collect::<Vec<u32>>());
}

#[test]
fn separators_in_values_never_cause_id_collisions() {
    let long = "x".repeat(16_000);
    let parts = [
        "",
        "a",
        "b",
        "c",
        "a_b",
        "b_c",
        "_",
        ".",
        "|",
        ":",
        "{}",
        "/",
        "\n",
        "\0",
        "a\0",
        "\0a",
        "é",
        "e\u{301}",
        "🦀",
        "a=b",
        "=",
        "policy",
        "override",
        " ",
        long.as_str(),
    ];
    let mut seen = HashSet::new();
    for policy in ["p", "p2", "pa"] {
        assert!(seen.insert(bucket_id(policy, [])));
        for a in parts {
            for b in parts {
                assert!(seen.insert(bucket_id(policy, [(a, b)])), "{policy} {a:?}={b:?}");
                assert!(seen.insert(bucket_id(policy, [(a, b), (b, a)])), "{policy} {a:?}={b:?},{b:?}={a:?}");
            }
        }
    }
    // Ids must be stable across regions and versions, because stores and Raft logs contain them.
    assert_eq!(bucket_id("tenant-requests", [("tenant", "42")]).to_string(), PINNED);
}

const PINNED: &str = "32e84110f1722cddf1975ddf4d195657";

/// Policies over few keys and values, so that many of them overlap.
fn some_policies() -> impl Strategy<Value = Vec<Policy>> {
    let value = prop_oneof![
        Just(ValueMatch::Any),
        "[xy]{0,3}".prop_map(|s| ValueMatch::Exact(s.into())),
        "[xyé]{1,2}".prop_map(|s| ValueMatch::Prefix(s.into())),
        "[xyé]{0,2}".prop_map(|s| ValueMatch::Shared(s.into())),
    ];
    let matches = prop::collection::btree_map("[abc]", value, 1..4)
        .prop_map(|m| {
            m.into_iter().map(|(k, value)| KeyMatch { key: k.as_str().into(), value }).collect::<Vec<_>>()
        })
        .prop_shuffle();
    prop::collection::vec(matches, 0..40).prop_map(|all| {
        let mut seen = HashSet::new();
        // Treat policies that differ only in `shared` as duplicates.
        let alike = |matches: &[KeyMatch]| -> Vec<String> {
            matches.iter().map(|m| m.to_string().replace(" (shared)", "")).collect()
        };
        let distinct = all.into_iter().filter(|matches| seen.insert(alike(matches)));
        distinct.enumerate().map(|(n, matches)| policy(&format!("p{n}"), "d", matches)).collect()
    })
}

fn fits(rule: &ValueMatch, value: &str) -> bool {
    match rule {
        ValueMatch::Exact(text) => **text == *value,
        ValueMatch::Prefix(text) | ValueMatch::Shared(text) => value.starts_with(&**text),
        ValueMatch::Any => true,
        _ => unreachable!("`networks` and `conditions` test the others"),
    }
}

/// Orders exact values first, then prefixes from the longest, then any value.
fn rank(rule: &ValueMatch) -> (u8, usize) {
    match rule {
        ValueMatch::Exact(_) => (0, 0),
        ValueMatch::Shared(text) if text.is_empty() => (2, 0),
        ValueMatch::Prefix(text) | ValueMatch::Shared(text) => (1, usize::MAX - text.len()),
        ValueMatch::Any => (2, 0),
        _ => unreachable!("`networks` and `conditions` test the others"),
    }
}

/// Replaces each shared value with its prefix.
fn bucket_entries<'a>(policy: &'a Policy, entries: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let bucket_entries = policy.matches.iter().zip(entries).map(|(m, (key, value))| match &m.value {
        ValueMatch::Shared(text) => (*key, &**text),
        _ => (*key, *value),
    });
    bucket_entries.collect()
}

/// Applies the documented matching rules by scanning every policy.
fn oracle(policies: &[Policy], entries: &[(&str, &str)]) -> Option<u32> {
    let same_keys = |p: &&(u32, &Policy)| {
        p.1.matches.len() == entries.len()
            && p.1.matches.iter().zip(entries).all(|(m, (k, v))| *m.key == **k && fits(&m.value, v))
    };
    let all: Vec<(u32, &Policy)> = (0..).zip(policies).collect();
    let best = all
        .iter()
        .filter(same_keys)
        .min_by_key(|p| p.1.matches.iter().map(|m| rank(&m.value)).collect::<Vec<_>>());
    best.map(|(id, _)| *id)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn descriptor_matching_agrees_with_the_oracle(
        policies in some_policies(),
        entries in prop::collection::vec(("[abc]", "[xyé]{0,3}"), 1..4),
    ) {
        let entries: Vec<(&str, &str)> = entries.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        let matched = charge(&matcher(&policies), "d", &[descriptor(&entries)]).unwrap();
        let expected = oracle(&policies, &entries);
        prop_assert_eq!(matched.charges.first().and_then(MatchedCharge::policy), expected);
        if let Some(charge) = matched.charges.first() {
            let policy = &policies[charge.policy().unwrap() as usize];
            prop_assert_eq!(charge.bucket, bucket_id(&policy.name, bucket_entries(policy, &entries)));
            prop_assert_eq!(Some(charge.bucket), bucket_of(&Redaction::default(), policy, &entries));
        }
    }

    #[test]
    fn attributes_match_every_policy_whose_keys_are_there(
        policies in some_policies(),
        attributes in prop::collection::btree_map("[abcd]", "[xyé]{0,3}", 1..5),
        reversed in any::<bool>(),
    ) {
        let mut given: Vec<(&str, &str)> = attributes.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        if reversed {
            given.reverse();
        }
        let expected: Vec<u32> = (0..)
            .zip(&policies)
            .filter(|(_, p)| p.matches.iter().all(|m| attributes.get(&*m.key).is_some_and(|v| fits(&m.value, v))))
            .map(|(id, _)| id)
            .collect();
        let matched = charge_map(&matcher(&policies), &given).unwrap();
        prop_assert_eq!(ids(&matched), expected);
        for charge in &matched.charges {
            let p = &policies[charge.policy().unwrap() as usize];
            let entries: Vec<(&str, &str)> =
                p.matches.iter().map(|m| (&*m.key, attributes[&*m.key].as_str())).collect();
            prop_assert_eq!(charge.bucket, bucket_id(&p.name, bucket_entries(p, &entries)));
            prop_assert_eq!(Some(charge.bucket), bucket_of(&Redaction::default(), p, &given));
        }
    }

    #[test]
    fn different_entries_never_share_a_bucket(
        a in (".{0,3}", prop::collection::vec((".{0,3}", ".{0,3}"), 0..3)),
        b in (".{0,3}", prop::collection::vec((".{0,3}", ".{0,3}"), 0..3)),
    ) {
        let id = |(policy, entries): &(String, Vec<(String, String)>)| {
            bucket_id(policy, entries.iter().map(|(k, v)| (k.as_str(), v.as_str())))
        };
        prop_assert_eq!(id(&a) == id(&b), a == b);
    }
}

#[test]
fn policy_with_a_repeated_key_matches_only_descriptors() {
    let matcher = matcher(&[policy("p", "d", keys(&[("k", "a"), ("k", "*")]))]);
    assert_eq!(ids(&charge(&matcher, "d", &[descriptor(&[("k", "a"), ("k", "b")])]).unwrap()), [0]);
    assert_eq!(charge(&matcher, "d", &[descriptor(&[("k", "b"), ("k", "a")])]).unwrap().unmatched, [0]);
    assert_eq!(charge_map(&matcher, &[("k", "a")]).unwrap().unmatched, [0]);
}

#[test]
fn the_last_of_ten_thousand_policies_is_found() {
    let policies: Vec<Policy> = (0..10_000)
        .map(|n| policy(&format!("p{n}"), "d", keys(&[("a", &format!("v{n}")), ("b", "*")])))
        .collect();
    let matcher = matcher(&policies);
    let entries = [("a", "v9999"), ("b", "x")];
    let matched = charge(&matcher, "d", &[descriptor(&entries)]).unwrap();
    assert_eq!(ids(&matched), [9_999]);
    assert_eq!(ids(&charge_map(&matcher, &entries).unwrap()), [9_999]);
}
