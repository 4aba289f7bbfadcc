//! Tests that `quorate import envoy-ratelimit` preserves upstream's matching and counting, and reports
//! unsupported settings.

use proptest::prelude::*;
use quorate::cli::import::{As, EnvoyRatelimit, ImportOutcome, Mode, import};
use quorate_config::policies;
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Limit, TokenBucket};
use quorate_quota::matching::{Descriptor, Matcher, Request, Subject};
use quorate_quota::policy::Policy;
use std::path::{Path, PathBuf};

/// A node of an envoyproxy/ratelimit descriptor tree.
#[derive(Clone, Debug)]
struct Upstream {
    key: &'static str,
    value: &'static str,
    shared: bool,
    /// Requests per second. The random number also identifies the limit.
    limit: Option<u32>,
    children: Vec<Upstream>,
}

#[test]
fn examples_convert_to_the_expected_output() {
    let mut mismatches = String::new();
    for (name, files) in examples() {
        let (_, out, err) = run(&files, Mode::Strict, As::Auto);
        let found =
            format!("{out}{}", err.lines().map(|line| format!("# stderr: {line}\n")).collect::<String>());
        let file = folder().join(format!("{name}.out"));
        if std::env::var_os("WRITE_EXPECTED").is_some() {
            std::fs::write(&file, &found).unwrap();
        }
        let expected = std::fs::read_to_string(&file).unwrap_or_default();
        if found != expected {
            mismatches.push_str(&format!("{name} should have\n{found}\n"));
        }
    }
    assert!(mismatches.is_empty(), "{mismatches}");
}

#[test]
fn the_policy_limit_covers_all_domains_together() {
    let dir = tempfile::tempdir().unwrap();
    let descriptors: String = (0..100)
        .map(|i| format!("  - key: k{i}\n    rate_limit: {{ unit: second, requests_per_unit: 9 }}\n"))
        .collect();
    let write = |i| {
        let file = dir.path().join(format!("{i}.yaml"));
        std::fs::write(&file, format!("domain: d{i}\ndescriptors:\n{descriptors}")).unwrap();
        file
    };
    let files: Vec<PathBuf> = (0..policies::POLICIES_MAX / 100 + 2).map(write).collect();
    let (outcome, _, err) = run(&files, Mode::Strict, As::Auto);
    assert_eq!((outcome, err.lines().count()), (ImportOutcome::Incomplete, 1), "{err}");
    assert!(err.contains("`d100` needs 100 policies, and earlier domains 10000"), "{err}");
}

#[test]
fn output_is_a_valid_policy_file() {
    for (name, files) in examples() {
        for mode in [Mode::Strict, Mode::Approximate, Mode::Split] {
            for limits in [As::TokenBucket, As::Auto, As::Quota] {
                let (outcome, out, err) = run(&files, mode, limits);
                if let Err(errors) = policies::parse(Path::new(&name), &out, None) {
                    panic!("{mode:?} {limits:?}: {errors}\n{out}");
                }
                assert_eq!(outcome == ImportOutcome::Done, err.is_empty(), "{name}: {err}");
            }
        }
    }
}

/// Each file in `wrong/` lists its expected errors in comments.
#[test]
fn invalid_files_yield_the_expected_errors() {
    let mut files: Vec<_> =
        std::fs::read_dir(folder().join("wrong")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= 10);
    let mut mismatches = String::new();
    for path in files {
        let text = std::fs::read_to_string(&path).unwrap();
        let expected: Vec<&str> = text.lines().filter_map(|l| l.strip_prefix("# expect: ")).collect();
        let (outcome, out, err) = run(std::slice::from_ref(&path), Mode::Strict, As::Auto);
        assert_eq!((outcome, out.as_str()), (ImportOutcome::Incomplete, ""), "{}", path.display());
        let prefix = format!("{}:", path.display());
        let found: Vec<String> = err.replace(&prefix, "").lines().map(str::to_owned).collect();
        if found != expected {
            let found: String = found.iter().map(|line| format!("# expect: {line}\n")).collect();
            mismatches.push_str(&format!("{} should have\n{found}\n", path.display()));
        }
    }
    assert!(mismatches.is_empty(), "{mismatches}");
}

#[test]
fn duplicate_descriptors_and_missing_files_are_rejected() {
    let file = folder().join("merged-1.yaml");
    let (outcome, out, err) = run(&[file.clone(), file.clone()], Mode::Strict, As::Auto);
    assert_eq!((outcome, out.as_str()), (ImportOutcome::Incomplete, ""));
    let file = file.display();
    let expected = format!(
        "{file}:3:5: the descriptor `key1` with the value `value1` is there twice; remove this one or the one at {file}:3:5\n"
    );
    assert_eq!(err, expected);
    let (outcome, _, err) = run(&["no/such.yaml".into()], Mode::Strict, As::Auto);
    assert_eq!(outcome, ImportOutcome::Unreadable);
    assert!(err.starts_with("no/such.yaml: cannot read it"), "{err}");
}

#[test]
fn output_file_equals_stdout() {
    let folder = tempfile::tempdir().unwrap();
    let output = folder.path().join("policies.yaml");
    let files = vec![self::folder().join("messaging.yaml")];
    let args = EnvoyRatelimit {
        files: files.clone(),
        output: Some(output.clone()),
        mode: Mode::Split,
        limits: As::Auto,
    };
    let mut out = Vec::new();
    assert_eq!(import(&args, &mut out, &mut Vec::new(), &mut Vec::new()).unwrap(), ImportOutcome::Done);
    assert!(out.is_empty());
    assert_eq!(std::fs::read_to_string(output).unwrap(), run(&files, Mode::Split, As::Auto).1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    /// Each request gets upstream's limit, and requests share a bucket exactly if they share an upstream
    /// counter.
    #[test]
    fn imported_policies_match_and_count_like_upstream(
        upstream in level(3),
        requests in prop::collection::vec(prop::collection::vec((key(), request_value()), 1..4), 2..20),
    ) {
        let yaml = format!("domain: d\ndescriptors:\n{}", to_yaml(&upstream, 1));
        let policies = imported(&yaml);
        let matcher = Matcher::new((0..).zip(&policies));
        let mut seen: Vec<(Vec<(&str, &str)>, BucketId)> = Vec::new();
        for entries in &requests {
            let limit = upstream_limit(&upstream, entries);
            let imported_limit = imported_limit(&policies, &matcher, entries);
            prop_assert_eq!(imported_limit.map(|imported_limit| imported_limit.0), limit.as_ref().map(|limit| limit.0), "{:?}\n{}", entries, yaml);
            let (Some((_, counter)), Some((_, bucket))) = (limit, imported_limit) else { continue };
            for (other, of_other) in &seen {
                prop_assert_eq!(&counter == other, bucket == *of_other, "{:?} {:?}\n{}", counter, other, yaml);
            }
            seen.push((counter, bucket));
        }
    }
}

/// Models upstream's `GetLimit`, including wildcards. Returns the limit and the counter to charge.
fn upstream_limit<'t>(
    level: &'t [Upstream],
    entries: &[(&'static str, &'static str)],
) -> Option<(u32, Vec<(&'t str, &'t str)>)> {
    let mut level = level;
    let mut counter = Vec::new();
    for (at, (key, value)) in entries.iter().enumerate() {
        let of_key = || level.iter().filter(|upstream| upstream.key == *key);
        let exact = of_key().find(|upstream| upstream.value == *value && !value.is_empty());
        let wildcard =
            of_key().find(|t| t.value.strip_suffix('*').is_some_and(|start| value.starts_with(start)));
        let found = exact.or(wildcard).or_else(|| of_key().find(|upstream| upstream.value.is_empty()))?;
        let shared = found.shared && found.value.ends_with('*') && exact.is_none();
        counter.push((*key, if shared { found.value } else { *value }));
        if at + 1 == entries.len() {
            return found.limit.map(|limit| (limit, counter));
        }
        level = &found.children;
    }
    None
}

fn imported_limit(
    policies: &[Policy],
    matcher: &Matcher,
    entries: &[(&str, &str)],
) -> Option<(u32, BucketId)> {
    let descriptor = Descriptor { entries, cost: None, limit: None };
    let request = Request { domain: "d", subject: Subject::Descriptors(&[descriptor]), cost: 0 };
    let matched = matcher.charges(&request).unwrap();
    let charge = matched.charges.first()?;
    match policies[charge.policy()? as usize].limit {
        Limit::TokenBucket(TokenBucket { amount, .. }) => {
            Some((u32::try_from(amount).unwrap(), charge.bucket))
        }
        _ => None,
    }
}

fn imported(yaml: &str) -> Vec<Policy> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("theirs.yaml");
    std::fs::write(&file, yaml).unwrap();
    let (outcome, out, err) = run(&[file], Mode::Strict, As::TokenBucket);
    assert_eq!((outcome, err.as_str()), (ImportOutcome::Done, ""), "{yaml}");
    policies::parse(Path::new("out"), &out, None).unwrap_or_else(|errors| panic!("{errors}\n{out}\n{yaml}"))
}

fn key() -> impl Strategy<Value = &'static str> {
    prop_oneof![Just("a"), Just("b")]
}

fn request_value() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["x", "xy", "xyz", "y", "z", ""])
}

/// Generates sibling descriptors with random, almost certainly distinct limits.
fn level(depth: u32) -> impl Strategy<Value = Vec<Upstream>> {
    let value = prop::sample::select(vec!["", "x", "xy", "y", "x*", "xy*", "*"]);
    let leaf = (key(), value.clone(), any::<bool>(), prop::option::weighted(0.7, 1..1_000_000_u32))
        .prop_map(|(key, value, shared, limit)| Upstream { key, value, shared, limit, children: Vec::new() });
    let tree = leaf.prop_recursive(depth, 24, 4, move |children| {
        (
            key(),
            value.clone(),
            any::<bool>(),
            prop::option::of(1..1_000_000_u32),
            prop::collection::vec(children, 0..4),
        )
            .prop_map(|(key, value, shared, limit, children)| Upstream {
                key,
                value,
                shared,
                limit,
                children: distinct(children),
            })
    });
    prop::collection::vec(tree, 0..6).prop_map(distinct)
}

fn distinct(all: Vec<Upstream>) -> Vec<Upstream> {
    let mut seen = std::collections::HashSet::new();
    all.into_iter().filter(|upstream| seen.insert((upstream.key, upstream.value))).collect()
}

fn to_yaml(level: &[Upstream], depth: usize) -> String {
    let indent = "  ".repeat(depth);
    let mut text = String::new();
    for Upstream { key, value, shared, limit, children } in level {
        text.push_str(&format!("{indent}- key: {key}\n"));
        if !value.is_empty() {
            text.push_str(&format!("{indent}  value: '{value}'\n"));
        }
        if value.ends_with('*') && *shared {
            text.push_str(&format!("{indent}  share_threshold: true\n"));
        }
        if let Some(limit) = limit {
            text.push_str(&format!("{indent}  rate_limit: {{ unit: second, requests_per_unit: {limit} }}\n"));
        }
        if !children.is_empty() {
            text.push_str(&format!("{indent}  descriptors:\n{}", to_yaml(children, depth + 2)));
        }
    }
    text
}

fn run(files: &[PathBuf], mode: Mode, limits: As) -> (ImportOutcome, String, String) {
    let args = EnvoyRatelimit { files: files.to_vec(), output: None, mode, limits };
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let outcome = import(&args, &mut out, &mut err, &mut Vec::new()).unwrap();
    (outcome, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
}

/// The example files, grouped by the name of their expected output.
fn examples() -> Vec<(String, Vec<PathBuf>)> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(folder())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "yaml"))
        .collect();
    files.sort();
    let mut groups: Vec<(String, Vec<PathBuf>)> = Vec::new();
    for file in files {
        let stem = file.file_stem().unwrap().to_str().unwrap();
        let name = stem.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches('-').to_owned();
        match groups.iter_mut().find(|(other, _)| *other == name) {
            Some((_, files)) => files.push(file),
            None => groups.push((name, vec![file])),
        }
    }
    assert!(groups.len() >= 12);
    groups
}

fn folder() -> PathBuf {
    PathBuf::from("tests/config/envoy_ratelimit")
}
