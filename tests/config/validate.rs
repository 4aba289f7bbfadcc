//! Tests the output and exit codes of `quorate validate`.

use quorate::cli::validate::{Args, Outcome, check};
use std::path::PathBuf;

/// The output with `--details`.
fn validate(files: &[PathBuf], regions: &[&str], json: bool) -> (Outcome, String, String) {
    let regions = regions.iter().map(ToString::to_string).collect();
    run(&Args { files: files.to_vec(), regions, json, details: true })
}

/// `first_files` tests the warnings that are left out here.
fn run(args: &Args) -> (Outcome, String, String) {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let outcome = check(args, &mut out, &mut err).unwrap();
    let err = String::from_utf8(err).unwrap();
    let is_expected = |line: &&str| line.contains("has not chosen") || line.contains("names no file here");
    let err = err.split_inclusive('\n').filter(|line| !is_expected(line)).collect();
    (outcome, String::from_utf8(out).unwrap(), err)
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
    assert!(out.contains("policies.yaml: 15 policies: valid\n"), "{out}");
    let block = |name: &str| out.split("\n\n").find(|block| block.starts_with(name)).unwrap();
    for (name, part) in [
        ("tenant-requests", "      ap-south: 0.066/s, burst 1.667\n"),
        ("tenant-requests", "the rest: 9.8/s, burst 95; one region alone can have 9.768/s, burst 96.667\n"),
        ("tenant-requests", "is carried up to 9.9/s (tokens take 450 ms to move"),
        ("tenant-requests", "with `mode: approximate` and `max_overshoot: 300%` no request"),
        ("search", "at most 1000 + 100 + 500·T in any T seconds"),
        ("password-resets", "at most 5 in any 900 s\n"),
        ("password-resets", "regions lease the other 5 from the pool\n"),
        ("exports", "at most 3 at a time\n"),
        ("llm-tokens", "in domain llm, and charges the cost `tokens`\n"),
        ("llm-tokens", "`charge: always` adds the requests in flight\n"),
        ("health-checks", "(unlimited): never denies; matches path=/healthz"),
        ("preflights", "(exempt): never denies, and no other policy counts the request"),
        ("plan-month", "at most 1000000 in each window\n"),
        ("plan-month", "a request beyond the first 16666 tokens may wait"),
        ("plan-month", "around a turn up to 2000000 may pass"),
        ("plan-month", "mostly no more than 100000, until the window ends\n    the rest, 950000,"),
        ("tokens-month", "pro: 50000000 per month\n"),
    ] {
        assert!(block(name).contains(part), "{part}\n{}", block(name));
    }
}

/// What `validate` says by default of one policy with these `settings`, and that policy's JSON.
fn summary(settings: &str, regions: &str) -> (String, serde_json::Value) {
    let (_folder, file) =
        Folder::with(&format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], {settings} }}]"));
    let args =
        Args { files: vec![file], regions: regions.split(',').map(Into::into).collect(), ..Args::default() };
    let (outcome, text, err) = run(&args);
    assert_eq!((outcome, err.as_str()), (Outcome::Valid, ""), "{settings}");
    let json: serde_json::Value = serde_json::from_str(&run(&Args { json: true, ..args }).1).unwrap();
    (text.split("\n\n").nth(1).unwrap().to_owned(), json["files"][0]["policies"][0].clone())
}

#[test]
fn a_plain_policy_takes_three_lines() {
    let expected = "\
p (strict): 10/s, burst 20; matches k=* in domain d
  bound:     at most 20 + 10·T in any T seconds
  waits:     where a bucket is new to a region, a request beyond the first token may wait a round trip, at most 1000 ms; the largest cost is 18, or 20 with `reserve: 0%`
  partition: returning tenants keep up to half of the pool for an hour, and new ones get only 0.066/s, burst 1; `on_partition: local` in `approximate` mode serves all";
    assert_eq!(summary("limit: { rate: 10/s, burst: 20 }, mode: strict", "a,b,c").0, expected);
}

#[test]
fn it_says_what_a_partition_costs_and_what_prevents_that() {
    for (limit, mode, regions, words) in [
        ("rate: 9/s", "strict, on_partition: keep", "a,b,c", "keep up to half of the pool for an hour"),
        ("rate: 9/s", "strict", "a", "keep their whole lease"),
        ("rate: 9/s", "strict, on_partition: reserve", "a", "after 12 s"),
        ("rate: 9/s", "strict, reserve: 100%", "a,b,c", "costs nothing"),
        ("rate: 9/s", "split", "a,b,c", "costs nothing"),
        (
            "quota: 600, per: minute",
            "strict, on_partition: reserve",
            "a,b,c",
            "above 10 a window; `on_partition: keep`",
        ),
        ("quota: 600, per: minute", "strict", "a,b,c", "in every window for an hour"),
        ("quota: 600, per: minute", "strict", "a", "in every window for an hour"),
        ("quota: 600, per: minute", "strict, on_partition: reserve", "a", "above 30 a window"),
        ("quota: 600, per: day", "strict", "a,b,c", "reserve of 10 and its allotment"),
        ("quota: 600, per: day", "approximate, max_overshoot: 5%", "a,b", "; `on_partition: local` prevents"),
        ("quota: 0, per: never", "strict, customer_key: k", "a,b,c", "credit that it holds is spent"),
        ("concurrent: 10", "strict, reserve: 40%", "a,b", "down to 2 at a time; `on_partition: local` in"),
    ] {
        let (text, json) = summary(&format!("limit: {{ {limit} }}, mode: {mode}"), regions);
        assert!(text.lines().any(|line| line.starts_with("  partition: ") && line.contains(words)), "{text}");
        assert_eq!(json["partition"]["bound_holds"], true, "{text}");
    }
}

#[test]
fn it_says_what_one_region_gets_of_permits_and_what_serving_them_adds() {
    let said = |mode: &str| summary(&format!("limit: {{ concurrent: 30 }}, mode: {mode}"), "a,b,c").0;
    assert!(said("strict").contains("one region alone gets 29, or 30 with"), "{}", said("strict"));
    let served = said("approximate, on_fault: serve");
    let bound =
        "at most 30 at a time; `local` adds up to 30 for each region while it is cut off, and up to 138 s";
    assert!(
        served.contains(bound) && served.contains("counted later") && !served.contains("alone"),
        "{served}"
    );
}

#[test]
fn the_term_of_local_stands_apart_from_the_overshoot() {
    for (limit, bound) in [
        (
            "{ rate: 10/s, burst: 20 }",
            "20 + 2 + 10·T in any T seconds; `local` adds up to 20 + 10·T for each",
        ),
        ("{ quota: 600, per: day }", "600 + 60 in each window; `local` adds up to 600 for each"),
    ] {
        let settings = format!("limit: {limit}, mode: approximate, max_overshoot: 10%, on_partition: local");
        let (text, json) = summary(&settings, "a,b");
        assert!(text.contains(bound) && text.contains("serves the whole limit"), "{text}");
        assert_eq!(json["partition"], serde_json::json!({ "on_partition": "local", "bound_holds": false }));
    }
}

#[test]
fn the_policies_of_when_things_fail_do_what_the_page_says() {
    let read = |page| std::fs::read_to_string(repository(page)).unwrap();
    let quickstart = read("docs/quickstart.md").replace("Write `policies.yaml`", "## The plan\n");
    let page = read("docs/failures.md") + &quickstart;
    for (job, in_a_partition, passes_without_redis) in [
        ("The plan", "serves the whole limit", true),
        ("A fragile backend", "keep up to half of the pool for an hour", false),
        ("Logins", "serves the whole limit", false),
    ] {
        let (_, section) = page.split_once(&format!("## {job}\n")).unwrap();
        let (_folder, file) =
            Folder::with(section.split("```").nth(1).unwrap().strip_prefix("yaml").unwrap());
        let (outcome, out, err) = run(&Args { files: vec![file], ..Args::default() });
        assert_eq!((outcome, err.as_str()), (Outcome::Valid, ""), "{job}");
        assert!(out.contains(in_a_partition), "{out}");
        assert_eq!(out.contains("no Redis:  requests pass"), passes_without_redis, "{out}");
        assert_eq!(out.contains("While Redis is down, limits deny"), !passes_without_redis, "{out}");
    }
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
    assert!(out.contains("15 policies: valid"), "the other file is still checked: {out}");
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
        ("policies: policies.yaml\nrole: standby\n", Some("`cluster` is missing")),
        ("store: {}\n", Some("`policies` is missing")),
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
    assert!(out.contains("eu-wets: 1/s, burst 1"), "{out}");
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
    assert!(out.contains("own (split): 10 per 15m;"), "{out}");
    assert!(
        out.contains("each region has:\n      a: 4\n      b: 3\n      c: 3\n    the daemon keeps an account"),
        "{out}"
    );
    assert!(
        out.contains("at most 100 + 10 in each window\n") && out.contains("a: 2, and 4 above the quota"),
        "{out}"
    );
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
            "the first request may wait a round trip, at most 200 ms",
        ),
        (
            format!("{strict}, wait: 0"),
            false,
            "none (`wait: 0`); where a bucket is new to a region, a request beyond the first token is denied",
        ),
        (format!("{strict}, shadow: true"), false, "the rest applies once it is enforced"),
        (
            format!("{strict}, weights: {{ a: 2, b: 1 }}"),
            true,
            "`max_overshoot: 200%` at equal `weights` no request",
        ),
        (format!("{rate}, mode: approximate, max_overshoot: 100%"), true, "overshoot ahead of a lease"),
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
        assert!(text.contains("waits:     none for another region") && json.is_null(), "{text}");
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
        "w (split): 1000 per hour, sliding_window;",
        "at most 1000 + 1000·T/3600 in any T seconds\n",
        "1000 at once, up to 2000 in 3600 s around the turn of a window, and 1000 in 3600 s where traffic is steady\n",
        "(for 3 regions alike; name yours with --regions or a region file):\n      region-1: 334\n      region-2: 333\n",
        "the daemon counts in memory, as if its part were used up until that is 3600 s ago",
        "c (split): 1 at a time, ttl 60s;",
        "no share:  every request is denied in b\n",
        "    a: 1\n      b: nothing: it denies everything\n",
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
