//! Parsing of the built-in scenarios and of invalid ones.

use super::*;
use crate::workload::Pace;
use quorate_checks::invariants::Measure;
use quorate_quota::policy::Fraction;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
}

fn errors(text: &str) -> Vec<String> {
    let errors = parse(Path::new("s.yaml"), text).expect_err("the scenario is invalid");
    errors.to_string().lines().map(str::to_owned).collect()
}

fn errors_of(file: &str) -> Vec<String> {
    errors(&std::fs::read_to_string(folder().join("wrong").join(file)).expect("a file"))
}

#[test]
fn every_scenario_file_is_built_in_and_valid() {
    let files = std::fs::read_dir(folder()).expect("a folder").flatten();
    let yaml = files.filter(|f| f.path().extension().is_some_and(|e| e == "yaml"));
    let names: BTreeSet<String> =
        yaml.map(|f| f.path().file_stem().expect("a name").to_string_lossy().into_owned()).collect();
    let built_in: BTreeSet<String> = BUILT_IN.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(names, built_in);
    let mut seconds = 0;
    for name in &names {
        let scenario = load(name).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(scenario.name, *name);
        assert!(!scenario.about.is_empty() && !scenario.expect.must.is_empty(), "{name}");
        assert!((30..=70).contains(&scenario.length.as_secs()), "{name}: {:?}", scenario.length);
        seconds += scenario.length.as_secs();
    }
    assert!(seconds < 23 * 60, "all of them take less than 23 minutes: {seconds} s");
}

#[test]
fn top_level_errors_have_a_position_and_a_hint() {
    assert_eq!(
        errors_of("faults.yaml"),
        [
            "s.yaml:3:1: unknown key `topologie`; did you mean `topology`?",
            "s.yaml:6:31: `topology.regions` is not a name: `US`; use 1 to 63 of a-z, 0-9 and `-`, such as `us-east`",
            "s.yaml:8:25: `topology.redis.persistence` is `sometimes`; it may be `none`, `rdb` or `aof`",
        ]
    );
}

#[test]
fn every_timeline_error_is_reported() {
    let reported = errors_of("timeline.yaml");
    let expected = [
        "8:15: `load.policy` is `q`, which is no policy here; did you mean `p`?",
        "9:28: unknown key `key` in `load.bucket`; it may be `k`",
        "9:26: `load.bucket.k` is missing; give a value to each key of `p`, such as `bucket: { k: a }`",
        "10:5: `load` has neither `rate` nor `callers`; `rate` is requests a second, `callers` is how many ask one request after the other; write one of them",
        "12:29: `cut` is `us-west`, which is neither a region nor a role; did you mean `eu-west`?",
        "13:24: unknown key `cutt` in `timeline`; did you mean `cut`?",
        "14:5: `flap` has no end; add `for`, such as `for: 10s`",
        "15:15: `flush` is over by itself; remove `for`",
        "16:5: this ends after the scenario does; make `length` longer",
        "18:5: `timeline.at` is missing; say when, such as `at: 10s`",
        "19:29: a connection cannot be reset one way; use `how: blackhole`, or leave `both_ways` out",
        "20:30: nothing is slow here; add `rtt`, `jitter` or `bandwidth`",
        "23:47: `clock_step.by` is not a duration: `2w`; write a number and `us`, `ms`, `s`, `m`, `h` or `d`, from 1ms to 31622400s",
        "24:30: `kill` names nobody; name a region, `leader`, `follower`, `all` or `others`",
        "26:10: `expect.must` is `strict-bond`, which is no invariant; did you mean `strict-bound`?",
        "27:10: `everything` is no invariant;",
        "28:13: `expect.recovery` is not a duration: `1`;",
    ];
    for error in expected {
        assert!(
            reported.iter().any(|line| line.starts_with(&format!("s.yaml:{error}"))),
            "{error}\nis not in\n{}",
            reported.join("\n")
        );
    }
    assert!(
        reported
            .iter()
            .any(|line| line.starts_with("s.yaml:17:5: an event has one kind of fault, and this has 2;")),
        "{reported:#?}"
    );
    assert_eq!(reported.len(), expected.len() + 1, "{}", reported.join("\n"));
}

#[test]
fn pass_marks_are_for_all_policies_or_for_some() {
    let with = |expect: &str| {
        format!(
            "title: t
length: 20s
topology: {{ regions: [a, b] }}
policies: [ {{ name: plan, domain: d, match: [ {{ key: k }} ], limit: {{ rate: 10/s }}, mode: strict }} ]
application: true
expect: {{ {expect} }}"
        )
    };
    let scenario = parse(Path::new("s.yaml"), &with("max_oversold: 0, max_denied: { plan: 1.5% }"));
    let marks = [
        ((Measure::Oversold, None), Fraction(0)),
        ((Measure::Denied, Some("plan".into())), Fraction(15_000)),
    ];
    assert_eq!(scenario.expect("a scenario").expect.pass_marks.0, marks.into());
    let reported = errors(&with("max_oversold: 5, max_denied: { plam: 1% }"));
    assert!(reported[0].starts_with("s.yaml:6:25: `expect.max_oversold` is not a percentage: `5`; write a"));
    assert_eq!(
        reported[1..],
        [
            "s.yaml:6:42: a mark of `expect.max_denied` is for `plam`, which is no policy here; did you mean `plan`?"
        ]
    );
}

#[test]
fn missing_prerequisites_of_events_are_reported() {
    let text = "
title: t
length: 20s
topology: { regions: [a, b] }
policies: [ { name: p, domain: d, match: [ { key: k } ], limit: { rate: 10/s, burst: 10 }, mode: strict } ]
load: [ { policy: p, bucket: { k: a }, rate: 5 } ]
timeline:
  - { at: 5s, for: 1s, redis_kill: { who: a, back: saved } }
  - { at: 5s, redis_failover: a }
";
    assert_eq!(
        errors(text),
        [
            "s.yaml:8:5: no snapshot has been saved by then; add a `redis_save` earlier in the timeline",
            "s.yaml:9:5: there is no replica; add `replica: true` to `topology.redis`",
        ]
    );
    let saved = text.replace("  - { at: 5s, redis_failover: a }", "  - { at: 1s, redis_save: a }");
    assert!(parse(Path::new("s.yaml"), &saved).is_ok());
    let aof = saved.replace("regions: [a, b]", "regions: [a, b], redis: { persistence: aof }");
    assert_eq!(errors(&aof).len(), 1);
}

#[test]
fn witnesses_sentinels_and_newcomers_are_refused_where_they_cannot_work() {
    let expected = [
        "10:42: `c` is a witness, which serves no callers; take it out",
        "11:5: `newcomers` have no pace; each of them asks once: remove `rate` and `callers`",
        "12:49: `one` has no bucket for each new tenant; name a policy with a key that takes any value",
        "14:5: a witness has no Redis; name another region",
        "15:5: there may be no Sentinel; name regions that are listed in `topology.sentinel`",
        "16:5: under Sentinel no proxy stands before Redis; name regions without it, or use `redis_pause` or `redis_kill`",
    ];
    assert_eq!(errors_of("layouts.yaml"), expected.map(|error| format!("s.yaml:{error}")));
    let text = std::fs::read_to_string(folder().join("wrong/layouts.yaml")).expect("a file");
    for (witnesses, error) in [
        ("[a, b, c]", "every region is a witness"),
        ("[a]", "take it out of `sentinel`"),
        ("[d]", "none of `regions`"),
    ] {
        assert!(errors(&text.replace("[c]", witnesses)).join("\n").contains(error), "{error}");
    }
}

#[test]
fn newcomers_ask_once_each_and_never_a_witness() {
    let text = "
title: t
length: 20s
topology: { regions: [a, b, c], witnesses: [b] }
policies: [ { name: p, domain: d, match: [ { key: k } ], limit: { rate: 10/s }, mode: strict } ]
load: [ { policy: p, bucket: { k: new }, newcomers: 2, from: 4s } ]
";
    let loads = parse(Path::new("s.yaml"), text).unwrap_or_else(|e| panic!("{e}")).loads;
    let asks = loads.iter().map(|load| {
        let region = load.pace.iter().position(|pace| *pace == Pace::Once).expect("a region");
        (load.bucket[0].1.as_str(), region, load.from.as_secs())
    });
    assert_eq!(Vec::from_iter(asks), [("new-1", 0, 4), ("new-2", 0, 12), ("new-3", 2, 4), ("new-4", 2, 12)]);
}

#[test]
fn an_unknown_region_in_an_rtt_pair_is_reported() {
    let reported = errors_of("policies.yaml");
    let expected = ["5:33: `us-east/mars` is no pair of regions; write `region/region: 80ms`"];
    for error in expected {
        assert!(
            reported.iter().any(|line| line.starts_with(&format!("s.yaml:{error}"))),
            "{error}\nis not in\n{}",
            reported.join("\n")
        );
    }
}

#[test]
fn regions_are_numbered_by_name_and_a_matrix_is_symmetric() {
    let text = "
title: t
length: 20s
topology:
  regions: [us-east, ap-south, eu-west]
  later: [af-south]
  rtt: { us-east/eu-west: 80ms, us-east/ap-south: 160ms, eu-west/ap-south: 110ms, af-south/us-east: 1ms, af-south/eu-west: 2ms, af-south/ap-south: 3ms }
policies: [ { name: p, domain: d, match: [ { key: k }, { key: l } ], limit: { rate: 10/s, burst: 10 }, mode: strict } ]
load:
  - { policy: p, bucket: { l: b, k: a }, rate: { eu-west: 5 }, to: 60s }
  - { policy: p, bucket: { l: b, k: a }, callers: 3 }
timeline:
  - { at: 5s, for: 1s, cut: { from: [leader, us-east], to: others, both_ways: false } }
";
    let scenario = parse(Path::new("s.yaml"), text).unwrap_or_else(|e| panic!("{e}"));
    let Topology { regions, founders, rtt, .. } = &scenario.topology;
    let names: Vec<&str> = regions.iter().map(|r| &**r).collect();
    assert_eq!((names, *founders), (vec!["ap-south", "eu-west", "us-east", "af-south"], 3));
    assert_eq!(
        (rtt[0][1], rtt[1][0], rtt[2][3]),
        (Duration::from_millis(110), Duration::from_millis(110), Duration::from_millis(1))
    );
    let [first, second] = scenario.loads.as_slice() else { panic!("{:?}", scenario.loads) };
    assert_eq!(first.limit_name(), "p k=a,l=b");
    assert_eq!(first.pace, [Pace::Open(0), Pace::Open(5), Pace::Open(0), Pace::Open(0)]);
    assert_eq!((first.to, second.pace[3]), (scenario.length, Pace::Closed(3)));
    let Fault::Cut(links, PartitionKind::Blackhole) = &scenario.timeline[0].fault else {
        panic!("{:?}", scenario.timeline)
    };
    assert_eq!(links.from, Selector(vec![Role::Leader, Role::Region(2)]));
    assert!(!links.both_ways && links.to == Selector(vec![Role::Others]));
}

#[test]
fn loads_that_could_prove_nothing_are_refused_with_the_mend() {
    let text = "title: t
length: 20s
topology: { regions: [a, b] }
policies:
  - { name: p, domain: d, match: [ { key: k } ], customer_key: k, limit: { rate: 1/s }, plans: { pro: { rate: 9/s } }, mode: strict }
  - { name: credit, domain: d, match: [ { key: k } ], customer_key: k, limit: { quota: 0, per: never }, mode: strict }
  - { name: jobs, domain: e, match: [ { key: k } ], limit: { concurrent: 3 }, mode: strict }
load: [ { policy: p, bucket: { k: acme }, rate: 5 } ]
";
    let unpaid = errors(text).remove(0);
    assert!(unpaid.starts_with("s.yaml:8:9: `acme` has no prepaid credit under `credit`"), "{unpaid}");
    let fixed = format!("{text}{}", unpaid.rsplit('`').nth(1).expect("a fix"));
    assert_eq!(parse(Path::new("s.yaml"), &fixed).expect(&fixed).customers.len(), 1);
    for (text, expected) in [
        (fixed.replace("limits:", "plan: pr0, limits:"), "s.yaml:9:35: `customers.plan`"),
        (fixed.replace("100000", "lots"), "`customers.limits.credit"),
        (format!("{text}customers: [{{ name: a }}, {{ name: a }}]"), "`a` is there twice"),
        (text.replace("policy: p", "policy: jobs"), "or use `quorate-chaos rehearse`"),
    ] {
        assert!(errors(&text).join("\n").contains(expected), "{expected}: {:?}", errors(&text));
    }
}

#[test]
fn an_application_and_maintenance_are_refused_where_they_cannot_work() {
    let text = "title: t
length: 20s
topology: { regions: [a, b], cluster: [b] }
policies: [ { name: p, domain: d, match: [ { key: k, shared: true } ], limit: { rate: 9/s }, mode: strict } ]
application: true
";
    assert!(parse(Path::new("s.yaml"), text).is_ok_and(|scenario| scenario.application.is_some()));
    for (text, expected) in [
        (
            format!("{text}load: [{{ policy: p, bucket: {{ k: x }}, rate: 1 }}]"),
            "would share the bucket of `p`",
        ),
        (format!("{text}timeline: [{{ at: 1s, region_remove: a }}]"), "does not follow `region_remove`"),
        (format!("{text}timeline: [{{ at: 1s, reshard: a }}]"), "listed in `topology.cluster`"),
        (format!("{text}timeline: [{{ at: 1s, redis_switchover: a }}]"), "there is no replica"),
        (format!("{text}timeline: [{{ at: 1s, redis_cut: b }}]"), "no proxy stands before a Redis Cluster"),
        (format!("{text}customers: gone.csv"), "s.yaml:6:12: the customers cannot be read"),
        (text.replace("application: true", "application: false"), "or add `application: true`"),
    ] {
        assert!(errors(&text).join("\n").contains(expected), "{expected}: {:?}", errors(&text));
    }
}
