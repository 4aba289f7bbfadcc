//! Tests the output and exit codes of `quorate validate`.

use quorate::cli::validate::{Args, Outcome, check};
use std::path::PathBuf;

fn validate(files: &[PathBuf], regions: &[&str], json: bool) -> (Outcome, String, String) {
    let args =
        Args { files: files.to_vec(), regions: regions.iter().map(ToString::to_string).collect(), json };
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let outcome = check(&args, &mut out, &mut err).unwrap();
    (outcome, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
}

fn repository(path: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(path)
}

struct Folder(tempfile::TempDir);

impl Folder {
    fn with(text: &str) -> (Self, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("policies.yaml");
        std::fs::write(&file, text).unwrap();
        (Self(folder), file)
    }

    fn path(&self) -> &std::path::Path {
        self.0.path()
    }
}

#[test]
fn the_examples_are_valid_and_say_what_they_guarantee() {
    let files = [repository("config/region.yaml"), repository("config/policies.yaml")];
    let (outcome, out, err) = validate(&files, &[], false);
    assert_eq!((outcome, err.as_str()), (Outcome::Valid, ""));
    assert!(
        out.contains("region.yaml: region `us-east` of cluster `prod` (ap-south, eu-west, us-east): valid\n"),
        "{out}"
    );
    assert!(out.contains("policies.yaml: 13 policies: valid\n"), "{out}");
    let first: String =
        out.split("\n\n").find(|block| block.starts_with("tenant-requests")).unwrap().to_owned();
    let expected = "\
tenant-requests (strict): 10/s, burst 100
  in any window of T seconds all regions together admit at most 100 + 10·T (burst + rate·T)
  in a partition each region keeps, less 1% for clocks:
    ap-south: 0.066/s, burst 1.667
    eu-west: 0.066/s, burst 1.667
    us-east: 0.066/s, burst 1.667
    and its lease, until its `liveness` ends: 12 s by default
  the pool leases the rest: 9.8/s, burst 95; one region alone can have 9.768/s, burst 96.667
  demand that moves between regions is carried up to 9.9/s (tokens take 450 ms to move: a round trip and the gap between asks)
  waits: where a bucket is new to a region, a request beyond the first token may wait a round trip for a lease, at most 1000 ms
    the lease stays, so later only a cost or spike beyond what the region holds waits; it takes two round trips if another region must give back
    a larger `reserve` lets more pass at once; with `mode: approximate` and `max_overshoot: 300%` no request within the limit waits
  matches tenant=* in domain api";
    assert_eq!(first, expected);
    let block =
        |name: &str| out.split("\n\n").find(|block| block.starts_with(name)).unwrap().trim_end().to_owned();
    let log = "\
password-resets (split): 5 per 15m, sliding_log
  in any window of 900 s, wherever it begins, all regions together admit at most 5, as their stores' clocks measure it
  each region has a part of its own, in a partition or not:
    ap-south: 1
    eu-west: 1
    us-east: 3
  the count is in each region's Redis alone: one that lost its data takes its part for used up, until the loss is 900 s ago
  matches account=*, op=reset in domain auth";
    assert_eq!(block("password-resets"), log);
    assert!(block("exports").contains("at any time at most 3 are in use, all regions together"), "{out}");
    assert!(block("llm-tokens").contains("in domain llm, and charges the cost `tokens`"), "{out}");
    assert!(block("llm-tokens").contains("at most what was under way when the limit was reached"), "{out}");
    assert!(out.contains("health-checks (unlimited): matches and never denies"), "{out}");
    let exempt =
        "preflights (exempt): lets through what it matches, and no other policy of its domain counts that";
    assert!(out.contains(exempt), "{out}");
    let month: String = out.split("\n\n").find(|block| block.starts_with("plan-month")).unwrap().to_owned();
    let expected = "\
plan-month (strict): 1000000 per month
  in any window (month, UTC), which turns by the clocks of a majority of the regions, all regions together admit at most 1000000
  around a turn up to 2000000 may pass in a short time, the end of one window's and the beginning of the next's
  in a partition each region keeps, as far as it has not spent it:
    ap-south: 16667
    eu-west: 16667
    us-east: 16666
    and what it has been allotted of the rest and not spent, mostly no more than 100000, until the window ends
  the rest, 950000, is allotted to the regions that ask for it; when little is left, idle regions return what they have, reserves too
  waits: in each window and region, a request beyond the first 16666 tokens may wait a round trip for a lease, at most 1000 ms
    later only a cost or spike beyond the allotment waits, or one of the quota's last requests; it takes two round trips if another region must give back
    a larger `reserve` lets more pass at once; with `mode: approximate` and `max_overshoot: 300%` no request within the limit waits
  matches tenant=* in domain billing";
    assert_eq!(month, expected);
    assert!(out.contains("admit at most 1000 + 100 + 500·T (burst + overshoot + rate·T)"), "{out}");
}

#[test]
fn errors_go_to_stderr_with_exit_code_1() {
    let invalid = repository("tests/config/wrong/policies-unlimied.yaml");
    let (outcome, out, err) = validate(&[invalid.clone(), repository("config/policies.yaml")], &[], false);
    assert_eq!(outcome, Outcome::Invalid);
    assert_eq!(
        err,
        format!("{}:5:5: unknown key `unlimied`; did you mean `unlimited`?\n", invalid.display())
    );
    assert!(out.contains("13 policies: valid"), "the other file is still checked: {out}");
}

#[test]
fn unreadable_input_gives_exit_code_2() {
    let (outcome, _, err) = validate(&[PathBuf::from("no/such.yaml")], &[], false);
    assert_eq!(outcome, Outcome::Unreadable);
    assert!(err.starts_with("no/such.yaml: cannot read it"), "{err}");
    let (outcome, _, err) = validate(&[repository("config/policies.yaml")], &["US"], false);
    assert_eq!(outcome, Outcome::Unreadable);
    assert!(err.starts_with("--regions: "), "{err}");
}

#[test]
fn file_kind_is_detected_from_its_keys() {
    for (text, expected) in [
        ("policies: []\n", None),
        ("policies:\n", Some("`policies` is empty; write a list")),
        ("policies: policies.yaml\nregion: a\n", Some("`cluster` is missing")),
        ("store: {}\n", Some("`region` is missing")),
        ("foo: 1\n", Some("neither a region file")),
        ("", Some("neither a region file")),
        ("- 1\n", Some("neither a region file")),
    ] {
        let (_folder, file) = Folder::with(text);
        let (outcome, _, err) = validate(&[file], &[], false);
        match expected {
            None => assert_eq!((outcome, err.as_str()), (Outcome::Valid, ""), "{text:?}"),
            Some(expected) => {
                assert!(outcome == Outcome::Invalid && err.contains(expected), "{text:?}: {err}")
            }
        }
    }
}

#[test]
fn weights_are_checked_against_the_region_file() {
    let (folder, file) = Folder::with(
        "policies: [{ name: a, domain: d, match: [{ key: k }], limit: { rate: 1/s }, mode: split, weights: { eu-wets: 1 } }]\n",
    );
    let (outcome, out, _) = validate(std::slice::from_ref(&file), &[], false);
    assert_eq!(outcome, Outcome::Valid);
    assert!(out.contains("eu-wets: 0.99/s, burst 1"), "{out}");
    let (outcome, _, err) = validate(std::slice::from_ref(&file), &["us-east", "eu-west"], false);
    assert_eq!(outcome, Outcome::Invalid);
    assert!(err.contains(
        "`weights` names `eu-wets`, which is not a region of the cluster; did you mean `eu-west`?"
    ));
    let region = folder.path().join("region.yaml");
    std::fs::write(
        &region,
        "region: eu-west\ncluster: { name: c, regions: { eu-west: 'http://127.0.0.1:1', us: 'http://127.0.0.1:2' } }\n",
    )
    .unwrap();
    let (outcome, _, err) = validate(&[file, region.clone()], &[], false);
    assert_eq!(outcome, Outcome::Invalid);
    assert!(err.contains("did you mean `eu-west`?"), "{err}");

    // The region file also supplies the round trip between regions.
    let text = std::fs::read_to_string(&region).unwrap().replace("name: c", "rtt_max: 80ms, name: c");
    std::fs::write(&region, text).unwrap();
    let (outcome, out, _) = validate(&[region, repository("config/policies.yaml")], &[], false);
    assert_eq!(outcome, Outcome::Invalid, "its weights name other regions");
    assert!(!out.contains("policies: valid"), "{out}");
    let simple = folder.path().join("simple.yaml");
    std::fs::write(
        &simple,
        "policies: [{ name: a, domain: d, match: [{ key: k }], limit: { rate: 1/s }, mode: strict }]\n",
    )
    .unwrap();
    let (outcome, out, _) = validate(&[simple, folder.path().join("region.yaml")], &[], false);
    assert_eq!(outcome, Outcome::Valid);
    assert!(out.contains("tokens take 280 ms to move") && out.contains("    eu-west: "), "{out}");
}

#[test]
fn caveats_of_a_policy_are_reported() {
    let (_folder, file) = Folder::with(
        "policies:\n\
         - { name: slow, domain: d, match: [{ key: a }], limit: { rate: 1/d }, mode: split }\n\
         - { name: tight, domain: d, match: [{ key: b }], limit: { rate: 100/s, burst: 20 }, mode: strict }\n\
         - name: open\n  domain: d\n  match: [{ key: c }]\n  limit: { rate: 100/s }\n  mode: approximate\n  \
           max_overshoot: 10%\n  on_store_failure: allow\n  shadow: true\n\
         - { name: small, domain: d, match: [{ key: e }], limit: { rate: 10/m, burst: 5 }, mode: approximate, max_overshoot: 10%, wait: 0 }\n",
    );
    let (outcome, out, _) = validate(&[file], &["a", "b"], false);
    assert_eq!(outcome, Outcome::Valid);
    assert!(out.contains("0.000011/s of it, 4.96% less than written"), "{out}");
    assert!(out.contains("carried up to 44/s") && out.contains("a burst of 45 or more"), "{out}");
    assert!(out.contains("its requests pass uncounted: the bound does not hold then"), "{out}");
    assert!(out.contains("and 5 above the limit") && out.contains("shadow:"), "{out}");
    assert_eq!(out.matches("or more, a larger reserve").count(), 1, "{out}");
    assert_eq!(out.matches("the first one for a bucket is denied").count(), 1, "{out}");
}

#[test]
fn quota_report_covers_shares_account_and_overshoot() {
    let (_folder, file) = Folder::with(
        "policies:\n\
         - { name: own, domain: d, match: [{ key: a }], limit: { quota: 10, per: 15m }, mode: split }\n\
         - { name: over, domain: d, match: [{ key: b }], limit: { quota: 100, per: 1s }, mode: approximate, max_overshoot: 10% }\n",
    );
    let (outcome, out, err) = validate(&[file], &["a", "b", "c"], false);
    assert_eq!((outcome, err.as_str()), (Outcome::Valid, ""));
    assert!(out.contains("own (split): 10 per 15m\n"), "{out}");
    assert!(
        out.contains("each region has:\n    a: 4\n    b: 3\n    c: 3\n  the daemon keeps an account"),
        "{out}"
    );
    assert!(out.contains("admit at most 100 + 10\n") && out.contains("a: 2, and 4 above the quota"), "{out}");
    assert!(out.contains("up to 220 may pass in a short time"), "{out}");
    assert_eq!(out.matches("hardly longer than tokens take to move").count(), 1, "{out}");
}

/// What `validate` says of one policy with these `settings` on `regions`: the text, and `waits` of the JSON.
fn waits(settings: &str, regions: &[&str]) -> (String, serde_json::Value) {
    let (_folder, file) =
        Folder::with(&format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], {settings} }}]"));
    let files = [file];
    let (outcome, text, err) = validate(&files, regions, false);
    assert_eq!((outcome, err.as_str()), (Outcome::Valid, ""), "{settings}");
    let json: serde_json::Value = serde_json::from_str(&validate(&files, regions, true).1).unwrap();
    (text, json["files"][0]["policies"][0]["waits"].clone())
}

#[test]
fn it_says_which_requests_wait_and_what_prevents_that() {
    let (rate, strict) =
        ("limit: { rate: 10/s, burst: 20 }", "limit: { rate: 10/s, burst: 20 }, mode: strict");
    let cases = [
        (
            format!("{strict}, reserve: 0%, wait: 200ms"),
            true,
            "the first request may wait a round trip for a lease, at most 200 ms",
        ),
        (
            format!("{strict}, wait: 0"),
            false,
            "none (`wait: 0`); where a bucket is new to a region, a request beyond the first token is denied",
        ),
        (format!("{strict}, shadow: true"), false, "waits, once it is enforced: "),
        (
            format!("{strict}, weights: {{ a: 2, b: 1 }}"),
            true,
            "`max_overshoot: 200%` at equal `weights` no request",
        ),
        (format!("{rate}, mode: approximate, max_overshoot: 100%"), true, "the overshoot is credit"),
        (
            format!("{rate}, mode: approximate, max_overshoot: 100%"),
            true,
            "beyond the first 11 tokens may wait",
        ),
        ("limit: { quota: 10, per: 1s }, mode: strict".into(), true, "keeps its fraction of every window"),
        (
            "limit: { concurrent: 10 }, mode: strict, reserve: 40%".into(),
            true,
            "beyond the first 2 permits may wait",
        ),
    ];
    for (settings, may_wait, words) in cases {
        let (text, json) = waits(&settings, &["a", "b"]);
        assert!(text.contains(words), "{text}");
        assert_eq!(json["within_limit"], may_wait, "{settings}");
    }
    let never = [
        (format!("{rate}, mode: split"), &["a", "b"][..]),
        (format!("{strict}, reserve: 100%"), &["a", "b"]),
        ("limit: { quota: 0, per: day }, mode: strict".into(), &["a", "b"]),
        (strict.into(), &["a"]),
    ];
    for (settings, regions) in never {
        let (text, json) = waits(&settings, regions);
        assert!(!text.contains("waits") && json.is_null(), "{text}");
    }
}

#[test]
fn json_output_has_bounds_and_errors() {
    let invalid = repository("tests/config/wrong/policies-unlimied.yaml");
    let missing = PathBuf::from("no/such.yaml");
    let files = [repository("config/policies.yaml"), repository("config/region.yaml"), invalid, missing];
    let (outcome, out, err) = validate(&files, &[], true);
    assert_eq!((outcome, err.as_str()), (Outcome::Unreadable, ""));
    let json: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(json["valid"], false);
    let policy = &json["files"][0]["policies"][0];
    assert_eq!(policy["name"], "tenant-requests");
    assert_eq!(policy["bound"]["burst_micro"], 100_000_000);
    assert_eq!(policy["in_a_partition"][0]["region"], "ap-south");
    assert_eq!(policy["pool"]["rate_micro_per_s"], 9_800_002);
    let month =
        json["files"][0]["policies"].as_array().unwrap().iter().find(|p| p["name"] == "plan-month").unwrap();
    assert_eq!(month["quota"]["quota_micro"], 1_000_000_000_000_i64);
    assert_eq!(month["quota"]["around_a_turn_micro"], 2_000_000_000_000_i64);
    assert_eq!(month["in_a_partition"][2]["burst_micro"], 16_666_000_000_i64);
    assert_eq!(month["pool"]["loan_max_micro"], 100_000_000_000_i64);
    assert_eq!(json["files"][1]["region"], "us-east");
    let error = &json["files"][2]["faults"][0];
    assert_eq!((&error["line"], &error["column"]), (&5.into(), &5.into()));
    assert_eq!(error["mend"], "did you mean `unlimited`?");
    assert!(json["files"][3]["unreadable"].is_string());
}

#[test]
fn counted_limits_report_the_bounds_of_their_algorithm() {
    let (_folder, file) = Folder::with(
        "policies:
  - name: w
    domain: d
    match: [ { key: k } ]
    limit: { quota: 1000, per: hour, algorithm: sliding_window }
    mode: split
    on_store_failure: local
  - name: c
    domain: d
    match: [ { key: k }, { key: l } ]
    limit: { concurrent: 1 }
    mode: split
    weights: { a: 1, b: 1 }
",
    );
    let (outcome, out, err) = validate(std::slice::from_ref(&file), &[], false);
    assert_eq!((outcome, err.as_str()), (Outcome::Valid, ""));
    for part in [
        "w (split): 1000 per hour, sliding_window\n",
        "at most 1000 + 1000·T/3600: 1000 at once, up to 2000 in 3600 s around the turn of a window, and 1000 in 3600 s where traffic is steady\n",
        "(for 3 regions alike; name yours with --regions or a region file):\n    region-1: 334\n    region-2: 333\n",
        "the daemon counts in memory, as if its part were used up until that is 3600 s ago",
        "c (split): 1 at a time, ttl 60s\n",
        "    a: 1\n    b: nothing: it denies everything\n",
    ] {
        assert!(out.contains(part), "{part}\n{out}");
    }
    let (_, json, _) = validate(&[file], &[], true);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let policies = json.pointer("/files/0/policies").or(json.pointer("/0/policies")).unwrap();
    assert_eq!(policies[0]["bound"]["in_one_window"], 2000);
    assert_eq!(
        (&policies[1]["bound"]["algorithm"], &policies[1]["bound"]["whole"]),
        (&"concurrent".into(), &1.into())
    );
}
