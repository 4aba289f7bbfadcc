//! Property tests: the parsers never panic, and printed policies parse back unchanged.

use proptest::prelude::*;
use quorate_config::{policies, print, region};
use quorate_quota::amount::{Micros, TOKENS_MAX};
use quorate_quota::limit::{Algorithm, LENGTH_MAX_S, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{
    Charging, Denomination, Fraction, KeyMatch, Mode, OnStoreFailure, Policy, Reserve, Sharing, ValueMatch,
    Wording, Yield,
};
use std::collections::{BTreeMap, HashSet};
use std::path::Path;

/// Generates nearly valid text: file fragments in any order, mixed with noise.
fn nearly_yaml() -> impl Strategy<Value = String> {
    let piece = prop_oneof![
        Just("policies:\n  - name: a\n    domain: d\n    match: [{ key: k }]\n".to_owned()),
        Just("    limit: { rate: 10/s, burst: 5 }\n    mode: strict\n".to_owned()),
        Just("region: a\nstore: { redis: { url: 'redis://h' } }\n".to_owned()),
        Just("cluster: { name: c, regions: { a: 'http://127.0.0.1:1' } }\n".to_owned()),
        Just("listen:\n  admin: 0.0.0.0:1\nforward_auth: { attributes: { a: path } }\n".to_owned()),
        Just("weights: &x { a: 1 }\nreserve: *x\n<<: *x\n".to_owned()),
        Just("? [a]\n: b\n".to_owned()),
        Just("!!binary aGk=\n".to_owned()),
        "[-:{}\\[\\],&*#?|>'\"%@`! \n\t0-9a-z/é🦀\u{0}\u{feff}]{0,12}",
        any::<String>(),
    ];
    prop::collection::vec(piece, 0..8).prop_map(|pieces| pieces.concat())
}

fn text(chars: &'static str) -> impl Strategy<Value = String> {
    proptest::string::string_regex(chars).unwrap()
}

fn value() -> impl Strategy<Value = ValueMatch> {
    // A prefix that ends with a backslash cannot be written: `\*` is a star.
    let prefix = || {
        text("[^\u{0}-\u{1f}\u{7f}-\u{9f}]{1,6}").prop_filter("ends with a backslash", |s| !s.ends_with('\\'))
    };
    prop_oneof![
        Just(ValueMatch::Any),
        any::<String>().prop_map(|s| ValueMatch::Exact(s.into())),
        text("[a-z0-9*\\\\]{0,4}").prop_map(|s| ValueMatch::Exact(s.into())),
        prefix().prop_map(|s| ValueMatch::Prefix(s.into())),
        prop_oneof![Just(String::new()), prefix()].prop_map(|s| ValueMatch::Shared(s.into())),
    ]
}

/// Generates fixed-window quotas only, because every mode accepts them.
fn quota() -> impl Strategy<Value = Quota> {
    let unit = prop::sample::select(&Unit::ALL[..]).prop_map(Period::Calendar);
    let length = (1..=LENGTH_MAX_S).prop_map(|seconds| Period::Length { seconds });
    (0..=TOKENS_MAX.unsigned_abs(), prop_oneof![unit, length]).prop_map(|(quota, per)| Quota {
        quota,
        per,
        algorithm: Algorithm::FixedWindow,
    })
}

fn limit() -> impl Strategy<Value = Limit> {
    prop_oneof![bucket().prop_map(Limit::TokenBucket), quota().prop_map(Limit::Quota)]
}

fn bucket() -> impl Strategy<Value = TokenBucket> {
    let max = TOKENS_MAX.unsigned_abs();
    let unit = prop_oneof![Just(Unit::Second), Just(Unit::Minute), Just(Unit::Hour), Just(Unit::Day)];
    let full =
        (1..=max, unit.clone(), 1..=max).prop_map(|(amount, per, burst)| TokenBucket { amount, per, burst });
    prop_oneof![9 => full, 1 => unit.prop_map(|per| TokenBucket { amount: 0, per, burst: 0 })]
}

/// Its keys are longer than those of a policy's `match`, which they must not repeat.
fn sharing() -> impl Strategy<Value = Option<Sharing>> {
    let key = || text("\\PC{9,12}");
    let value = value().prop_filter("is for buckets", |value| !matches!(value, ValueMatch::Shared(_)));
    let yields = prop::collection::btree_map(key(), (value, 10_000..=900_000_u32), 0..3);
    (yields, prop::option::of(key()), prop::option::of(1..=3_600_i64)).prop_map(|(yields, fair_by, pause)| {
        let rule = |(key, (value, leave)): (String, _)| Yield {
            when: KeyMatch { key: key.into(), value },
            leave: Fraction(leave),
        };
        let yields = yields.into_iter().map(rule).collect();
        let sharing =
            Sharing { yields, fair_by: fair_by.map(Into::into), pause_max: pause.map(Micros::seconds) };
        (sharing != Sharing::default()).then_some(sharing)
    })
}

fn wording() -> impl Strategy<Value = Option<Wording>> {
    let unit = ("[$€¥#&*'\":{%a-zA-Z]{1,16}", 0..=15_u32)
        .prop_map(|(symbol, decimals)| Denomination { symbol: symbol.into(), per: 10_u64.pow(decimals) });
    (prop::option::of(unit), any::<bool>())
        .prop_map(|(unit, explains)| Some(Wording { unit, explains }).filter(|of| *of != Wording::default()))
}

fn policy() -> impl Strategy<Value = Policy> {
    let fraction = || (0..=1_000_000_u32).prop_map(Fraction);
    let mode = prop_oneof![
        Just(Mode::Strict),
        Just(Mode::Split),
        (1..=1_000_000_u32).prop_map(|s| Mode::Approximate { max_overshoot: Fraction(s) }),
        Just(Mode::APPROXIMATE),
    ];
    let matches = prop::collection::btree_map(text("\\PC{1,8}"), value(), 1..4);
    let weights = prop::collection::btree_map(text("[a-z0-9-]{1,9}"), 1..9_u32, 0..4);
    let names = (text("[a-zA-Z0-9._/:-]{1,20}"), text("\\PC{1,12}"));
    let failure =
        prop_oneof![Just(OnStoreFailure::Deny), Just(OnStoreFailure::Allow), Just(OnStoreFailure::Local)];
    let rest = (fraction(), fraction(), 0..=5_000_000_i64, failure, any::<bool>(), any::<bool>());
    (names, matches, prop::option::weighted(0.9, limit()), mode, weights, rest, sharing(), wording())
        .prop_map(|((name, domain), matches, limit, mode, weights, rest, sharing, wording)| {
            let (rate, burst, wait, failure, shadow, always) = rest;
            let mode = if limit.is_some() { mode } else { Mode::Split };
            let limited = limit.is_some();
            // A quota has no rate and does not support `on_store_failure: local`.
            let quota = matches!(limit, Some(Limit::Quota(_)));
            let rate = if quota { burst } else { rate };
            let failure =
                if quota && failure == OnStoreFailure::Local { OnStoreFailure::Allow } else { failure };
            Policy {
                name: name.into(),
                domain: domain.into(),
                matches: matches
                    .into_iter()
                    .map(|(key, value)| KeyMatch { key: key.into(), value })
                    .collect(),

                reserve: if mode == Mode::Split { Reserve::default() } else { Reserve { rate, burst } },
                weights: if limited {
                    weights.into_iter().map(|(region, weight)| (region.into(), weight)).collect()
                } else {
                    BTreeMap::new()
                },
                charge: if limited && always { Charging::Always } else { Charging::Fitting },
                wait: if mode == Mode::Strict { Micros(wait) } else { Micros::ZERO },
                on_store_failure: if limited && mode != Mode::Strict {
                    failure
                } else {
                    OnStoreFailure::Deny
                },
                shadow: limited && shadow,

                sharing: sharing.filter(|_| limited && !quota).map(Into::into),
                wording: wording.filter(|_| limited).map(Into::into),
                ..Policy::new(limit.unwrap_or(if shadow { Limit::Exempt } else { Limit::Unlimited }), mode)
            }
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn parsers_never_panic(text in nearly_yaml()) {
        let file = Path::new("f.yaml");
        for message in [
            policies::parse(file, &text, None).err().map(|f| f.to_string()),
            region::parse(file, &text, &[]).err().map(|f| f.to_string()),
        ].into_iter().flatten() {
            // Each error is one line that begins with its location.
            for line in message.lines() {
                prop_assert!(line.starts_with("f.yaml:") && line.contains("; "), "{}", message);
            }
        }
    }

    #[test]
    fn printed_policies_parse_back_unchanged(all in prop::collection::vec(policy(), 0..6)) {
        let (mut names, mut matches) = (HashSet::new(), HashSet::new());
        let all: Vec<Policy> = all
            .into_iter()
            .filter(|p| {
                let alike: Vec<String> = p.matches.iter().map(|m| m.to_string().replace(" (shared)", "")).collect();
                names.insert(p.name.clone()) && matches.insert((p.domain.clone(), alike))
            })
            .collect();
        let printed = print::policies(&all);
        let read = policies::parse(Path::new("f.yaml"), &printed, None);
        prop_assert_eq!(read.as_ref().map_err(ToString::to_string), Ok(&all), "{}", printed);
        for policy in &all {
            let line = print::policy(policy);
            let read = policies::parse(Path::new("f.yaml"), &format!("policies: [{line}]"), None);
            prop_assert_eq!(read.as_deref().ok(), Some(std::slice::from_ref(policy)), "{}", line);
        }
    }

    #[test]
    fn variables_never_make_the_reader_panic(
        name in "[A-Z_]{0,6}(REDIS|CLUSTER|REGIONS|LISTEN|STORE|__){0,4}[A-Z_é]{0,4}",
        value in any::<String>(),
    ) {
        let text = "region: a\ncluster: { name: c, regions: { a: 'http://127.0.0.1:8082' } }\n";
        let set = [(format!("QUORATE_{name}").into(), value.into())];
        let _ = region::parse(Path::new("f.yaml"), text, &set);
    }
}
