//! Files, variables and flags as people write them.

use crate::quorate;
use std::fs::File;

const REGION: &str =
    "region: a\nlisten: { peer: 127.0.0.1:1 }\ncluster: { name: c, regions: { a: http://127.0.0.1:1 } }\n";
const DEFAULTS: &str = "x-all: &all { domain: api, mode: split, limit: { rate: 1/s } }\npolicies:\n";
const UPSTREAM: &str = "domain: shop\ndescriptors:\n  - { name: c, key: client, rate_limit: { unit: hour, requests_per_unit: 20 } }\n";

/// Runs a command in an empty folder with `input` on standard input. Returns its exit code and all output.
fn run(arguments: &[&str], variables: &[(&str, &str)], input: impl AsRef<[u8]>) -> (i32, String) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("input");
    std::fs::write(&file, input).unwrap();
    let mut command = quorate(arguments);
    command.envs(variables.iter().copied()).current_dir(&folder);
    let output = command.stdin(File::open(file).unwrap()).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stderr, output.stdout].concat()).unwrap())
}

fn validate(input: impl AsRef<[u8]>) -> (i32, String) {
    run(&["validate", "-"], &[], input)
}

#[track_caller]
fn assert_says((code, output): &(i32, String), expected: i32, text: &str) {
    assert!(
        *code == expected && output.contains(text),
        "want {expected} and {text:?}, got {code}: {output:.900}"
    );
}

/// A file with one policy for each value.
fn policies(values: impl IntoIterator<Item: std::fmt::Display>) -> String {
    let policy = |(n, value)| {
        format!("  - <<: *all\n    name: p{n}\n    match:\n      - key: op\n        value: {value}\n")
    };
    DEFAULTS.to_owned() + &values.into_iter().enumerate().map(policy).collect::<String>()
}

#[test]
fn markers_encodings_and_anchors_change_nothing() {
    let file = policies(["café"]);
    let expected = validate(&file);
    assert_says(&expected, 0, "matches op=café in domain api");
    assert_eq!(validate(format!("---\n# header\n---\n{file}...\n---\n")), expected);
    let windows = format!("\u{feff}{}", file.replace('\n', "\r\n"));
    for unit in [u16::to_le_bytes, u16::to_be_bytes] {
        assert_eq!(validate(windows.encode_utf16().flat_map(unit).collect::<Vec<_>>()), expected);
    }
    assert_says(&validate(policies(0..500)), 0, "500 policies: valid");
    assert_says(&validate(format!("{file}---\n{file}")), 1, "-:9:1: this is a second YAML document");
    assert_says(&validate(format!("```yaml\n{file}```\n")), 1, "Markdown fence on line 1");
    assert_says(&validate(file.replace("key: ", "key:\u{a0}")), 1, "no-break space on line 6");
}

#[test]
fn values_that_would_never_match_get_a_warning() {
    for (value, warning) in [
        ("/v1/*/pay", "literal star"),
        ("/v1/**", "literal star"),
        ("^/v1/.+", "regular expression"),
        ("“login”", "curly quotes"),
        ("reset\u{a0}", "no-break space"),
        ("re\u{200b}set", "invisible"),
        ("sign–up", "dash"),
        ("${OP}", "not expanded"),
        ("free|pro", "has a `|`"),
        ("/users/{id}", "placeholder"),
        ("/users/:id", "placeholder"),
        ("10.0.0.0/8", "write `network`"),
        ("2001:db8::1", "one IPv6 address"),
    ] {
        let result = validate(policies([value]));
        assert_says(&result, 0, "-:7:16: warning: ");
        assert_says(&result, 0, warning);
    }
    assert!(!validate(policies(["/v1/*", "x\\*", "10.0.*", "a b", "東京"])).1.contains("warning"));
    assert_says(&run(&["validate", "--json", "-"], &[], policies(["a*b"])), 0, "\"warnings\"");
}

#[test]
fn policies_that_a_cluster_cannot_use_are_invalid() {
    assert_says(&validate(policies(["same"; 64])), 0, "64 policies");
    assert_says(
        &validate(policies(["same"; 65])),
        1,
        "`p64` and 64 policies before it have the same `match`",
    );
    assert_says(&validate(policies((0..270).map(|n| format!("{n:x<4000}")))), 1, "outgrow the 1 MiB");
}

#[test]
fn an_odd_rate_points_to_an_equal_one() {
    for (rate, hint) in [
        ("0.5/s", "`30/m`"),
        ("1,5/h", "`36/d`"),
        ("5/10s", "`30/m`"),
        ("10r/s", "`10/s`"),
        ("1,000/s", "a whole"),
        ("1/0s", "an amount"),
        ("100/month", "a quota: `quota: 100, per: month`"),
    ] {
        let file = policies(["a"]).replace("1/s", &format!("'{rate}'"));
        assert_says(&validate(file), 1, &format!("write {hint}"));
    }
}

#[test]
fn a_number_with_a_comma_gets_its_mend_and_amounts_are_rounded() {
    let file = policies(["a"]).replace("rate: 1/s", "quota: 1,000, per: day");
    assert_says(&validate(file), 1, "write the number before it without any");
    let file = policies(["a"]).replace("split", "approximate, max_overshoot: 10%").replace("1/s", "40/s");
    assert_says(&run(&["validate", "--regions", "a,b,c", "-"], &[], file), 0, "at most 40 + 4 + ");
}

#[test]
fn import_reads_counts_as_helm_prints_them_and_warns_of_a_missing_one() {
    let import = |input: String| run(&["import", "envoy-ratelimit", "-"], &[], input);
    assert_says(&import(UPSTREAM.replace("20", "1e+06")), 0, "quota: 1000000");
    assert_says(&import(UPSTREAM.replace("20", "1.5")), 1, "requests_per_unit");
    assert_says(&import(UPSTREAM.replace(", requests_per_unit: 20", "")), 0, "so it denies everything");
}

#[test]
fn import_reads_manifests_and_several_documents() {
    let import = |input: &str| run(&["import", "envoy-ratelimit", "-"], &[], input);
    let block: String = UPSTREAM.lines().map(|line| format!("    {line}\n")).collect();
    let map = format!("kind: ConfigMap\ndata:\n  LOG_LEVEL: debug\n  config.yaml: |\n{block}");
    let list =
        serde_json::json!({ "kind": "List", "items": [{ "kind": "ConfigMap", "data": { "a": UPSTREAM } }] });
    for input in [format!("{UPSTREAM}---\n"), format!("kind: Service\n---\n{map}"), list.to_string()] {
        assert_says(&import(&input), 0, "quota: 20");
    }
    let both = import(&format!("{UPSTREAM}---\n{}", UPSTREAM.replace("shop", "blog")));
    assert_says(&validate(both.1), 0, "2 policies");
    assert_says(&import(&map.replace("hour", "hours")), 1, "-:7:");
    assert_says(&import("kind: Service\n"), 1, "no ConfigMap");
    assert_says(&validate(UPSTREAM), 1, "quorate import envoy-ratelimit");
}

#[test]
fn mistakes_in_a_region_file_get_their_fix_and_show_no_secret() {
    for (line, hint) in [
        ("admin_token: !S3cret", "in quotes"),
        ("admin_token: *S3cret", "in quotes"),
        ("admin_token_file: S3cret0123456789abc", "not the secret itself"),
        ("store: { redis: { redis://:S3cret@h } }", "a space after the colon"),
        ("store: { redis: { url:redis://:S3cret@h } }", "a space after the colon"),
        ("store: { redis: { url_file: redis://:S3cret@h } }", "is a URL"),
        ("store: { redis: { timeout: redis://:S3cret@h } }", "`redis://…`"),
        ("store: { redis: { url: redis://:S3cret/x@h } }", "`%2F`"),
        ("store: { redis: { url: redis-cluster://u:S3cret#x@h } }", "`%23`"),
        ("store.redis.url: x", "nest the keys"),
        ("policies: missing.yaml", "-:4:11: `policies` names a file that cannot be read"),
        ("policies: input", "names an invalid file"),
        ("data_dir: $HOME/data", "only a shell would expand"),
        ("telemetry: { log_filter: quorate=verbose }", "write levels like"),
        ("admin_hosts: [https://a.example]", "without scheme"),
    ] {
        let result = validate(format!("{REGION}{line}\n"));
        assert_says(&result, 1, hint);
        assert!(!result.1.to_lowercase().contains("s3cret"), "{}", result.1);
    }
}

#[test]
fn variables_are_not_ignored_silently() {
    let with = |variables: &[(&str, &str)]| run(&["validate", "-"], variables, REGION);
    assert_says(&with(&[("QUORATE_STORE_REDIS_URL", "redis://h")]), 1, "QUORATE_STORE__REDIS__URL");
    assert_says(&with(&[("QUORATE_PORT", "25150")]), 0, "QUORATE_PORT: warning");
    let links =
        [("QUORATE_PORT", "tcp://h:80"), ("QUORATE_SERVICE_PORT", "80"), ("QUORATE_PORT_80_TCP_PORT", "80")];
    assert_eq!(with(&links), with(&[]));
    let empty = [("QUORATE_CA", ""), ("QUORATE_TOKEN_FILE", "")];
    assert_says(&run(&["policies", "show", "--admin", "ftp://h"], &empty, ""), 2, "--admin ftp://h");
}

#[test]
fn a_tilde_is_the_home_directory_unless_the_path_exists() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("{REGION}data_dir: ~/quorate\n");
    let data_dir =
        || quorate_config::region::parse(&folder.path().join("r.yaml"), &text, &[]).unwrap().data_dir;
    assert_eq!(data_dir(), std::env::home_dir().unwrap().join("quorate"));
    let literal = folder.path().join("~/quorate");
    std::fs::create_dir_all(&literal).unwrap();
    assert_eq!(data_dir(), literal);
}

#[test]
fn ten_thousand_caller_tokens_fit_their_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |count| {
        std::fs::write(&file, (0..count).map(|n| format!("caller-{n} {n:064}\n")).collect::<String>())
            .unwrap();
        quorate_config::caller_tokens(file.path())
    };
    assert_eq!(read(10_000).unwrap().len(), 10_000);
    assert!(read(10_001).unwrap_err().to_string().contains("too many tokens"));
}
