//! `quorate-chaos rehearse`, as an operator runs it.

use serde_json::Value;
use std::process::{Command, Output};

const RATE: &str = "limit: { rate: 10/s, burst: 20 }, mode: strict";
const PLANS: &str = "customer_key: k, cost: tokens, limit: { quota: 10, per: day }, plans: { pro: { quota: 3000 } }, mode: strict";
const PREPAID: &str = "customer_key: k, limit: { quota: 0, per: never }, mode: strict";

/// Rehearses a policy `p` with these `keys`. Each of the `files` is given to the flag of its name.
fn rehearse(keys: &str, files: &[(&str, &str)], flags: &str) -> Output {
    let folder = tempfile::tempdir().expect("a folder");
    let policies = format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], {keys} }}]");
    for (name, text) in files.iter().chain([&("p.yaml", policies.as_str())]) {
        std::fs::write(folder.path().join(name), text).expect("a file");
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-chaos"));
    command
        .current_dir(&folder)
        .args(["rehearse", "p.yaml", "--threads", "1"])
        .args(flags.split_whitespace());
    command
        .args(files.iter().map(|(name, _)| format!("--{name}={name}")))
        .output()
        .expect("quorate-chaos starts")
}

fn printed(Output { status, stdout, stderr }: Output) -> String {
    let text = String::from_utf8_lossy(&stdout).into_owned();
    assert!(status.success(), "{text}{}", String::from_utf8_lossy(&stderr));
    text
}

/// The costs by variant and fault.
fn costs(keys: &str, files: &[(&str, &str)], flags: &str) -> Value {
    let json: Value =
        serde_json::from_str(&printed(rehearse(keys, files, &format!("--json {flags}")))).expect("JSON");
    let variants = json["policies"][0]["variants"].as_array().expect("variants").iter();
    variants.map(|variant| (variant["name"].as_str().expect("a name"), variant["faults"].clone())).collect()
}

/// The requests within the limit of these `tenants` that were denied, and all of them.
fn denied(cost: &Value, tenants: &str) -> (u64, u64) {
    let count = |key: &str| cost["lawful_denied"][tenants][key].as_u64().expect("a count");
    (count("part"), count("whole"))
}

fn denied_percent(cost: &Value, tenants: &str) -> f64 {
    let (part, whole) = denied(cost, tenants);
    assert!(whole > 0, "no request of {tenants} tenants was within the limit: {cost}");
    100.0 * part as f64 / whole as f64
}

/// Three tenants, each with a request of this `cost` every two seconds.
fn steady(cost: u32) -> String {
    let rows = Vec::from_iter((0..15).map(|n| format!("{},{},{cost}", n / 3 * 2_000 + n % 3, n % 3)));
    format!("t_ms,tenant,cost\n{}", rows.join("\n"))
}

#[test]
#[ignore = "long"]
fn each_fault_costs_the_tenants_that_it_reaches() {
    let all = costs(RATE, &[("trace", &steady(3))], "--for 40s --variant strict");
    let strict = &all["strict"];
    assert_eq!(denied(&strict["none"], "returning"), (0, 150));
    assert_eq!(strict["none"]["waited"]["whole"], 300);
    assert!(strict["none"]["waited"]["part"].as_u64() >= Some(3), "new tenants wait for a lease: {all}");
    // A tenant sends 20 requests during the fault. A lease outlasts the first few.
    for (fault, tenants, expected) in [
        ("partition", "returning", 12..=18),
        ("partition", "new_in_hit_region", 20..=22),
        ("lost-majority", "returning", 36..=54),
        ("lost-majority", "new", 60..=66),
        ("lost-region", "returning", 0..=9),
        ("lost-redis", "returning_in_hit_region", 20..=24),
    ] {
        assert!(
            expected.contains(&denied(&strict[fault], tenants).0),
            "{fault}, {tenants}: {}",
            strict[fault]
        );
        assert_eq!(strict[fault]["greedy_tokens_above_limit"], 0);
    }
}

#[test]
fn tokens_above_the_limit_are_counted() {
    let keys = "limit: { quota: 3, per: day }, mode: split, on_store_failure: allow";
    let trace = ("trace", "t_ms,tenant,cost\n0,a,0\n5000,a,1\n");
    let all = costs(keys, &[trace], "--for 1m --fault lost-redis --variant as-written,split");
    // Six requests of each twin fall into the fault. Besides, each has its region's one token.
    assert!(matches!(all["as-written"]["lost-redis"]["tokens_above_limit"].as_i64(), Some(7..=8)), "{all}");
    assert_eq!(all["split"]["lost-redis"]["tokens_above_limit"], 0);
}

#[test]
#[ignore = "long"]
fn generated_traffic_suits_every_kind_of_limit() {
    for keys in [
        "limit: { rate: 100000/m }, mode: approximate, max_overshoot: 5%",
        "limit: { quota: 600, per: minute }, mode: strict",
        "limit: { quota: 9000000000000, per: month, time_zone: Europe/Berlin }, mode: strict",
        "limit: { quota: 50, per: 15m, algorithm: sliding_log }, mode: split, weights: { a: 0, b: 1 }",
        "limit: { quota: 900, per: hour, algorithm: sliding_window }, mode: split",
        "limit: { quota: 60, per: minute, algorithm: sliding_window }, mode: strict",
        "limit: { concurrent: 3 }, mode: strict",
        PREPAID,
    ] {
        let all = costs(keys, &[], "--for 30s --requests 1 --fault none --variant as-written");
        let cost = &all.as_object().and_then(|all| all.values().next()).expect("a variant")["none"];
        assert!(
            denied_percent(cost, "returning") <= 5.0 && denied_percent(cost, "new") <= 5.0,
            "{keys}: {cost}"
        );
    }
}

#[test]
#[ignore = "long"]
fn customers_have_their_own_limits_and_pay_the_named_cost() {
    let customers = "name,plan,suspended,p\nbig,pro,,\nown,,,250\ngone,pro,true,\n";
    let trace = "t_ms,tenant,cost,tokens\n0,big,1,100\n1,own,1,100\n2,gone,1,100\n3,stranger,1,100\n";
    let all = costs(
        PLANS,
        &[("customers", customers), ("trace", trace)],
        "--for 10s --fault none --variant strict",
    );
    assert_eq!(denied(&all["strict"]["none"], "new"), (0, 7 + 2));
    assert_eq!(all["strict"]["none"]["tokens_admitted"]["part"], 1_700);
}

#[test]
fn variants_are_those_that_the_daemon_accepts() {
    let yaml = printed(rehearse("limit: { concurrent: 9 }, mode: strict, reserve: 40%", &[], "--yaml"));
    assert_eq!(
        Vec::from_iter(yaml.lines().filter(|line| line.starts_with('#'))),
        ["# strict", "# split", "# split+count"]
    );
    let keys = "limit: { rate: 5/s }, mode: approximate, max_overshoot: 30%, wait: 50ms";
    let yaml = printed(rehearse(keys, &[], "--yaml --variant approximate+local"));
    assert!(yaml.ends_with("max_overshoot: 30%\n    wait: 50ms\n    on_partition: local\n"), "{yaml}");
}

#[test]
#[ignore = "long"]
fn a_quota_with_credit_has_variants_and_its_customers_reach_the_end_of_the_plan() {
    let credit = "{ name: c, domain: d, match: [{ key: k }], customer_key: k, cost: tokens, limit: { quota: 0, per: never }, mode: strict";
    let keys = format!("{PLANS}, then: c }}, {credit}");
    let yaml = printed(rehearse(&keys, &[], "--yaml --policy p --variant approximate+local"));
    assert!(yaml.contains("on_partition: local") && yaml.contains("name: c"), "{yaml}");
    let flags = "--json --for 40s --fault partition --variant as-written --requests 1";
    let json: Value = serde_json::from_str(&printed(rehearse(&keys, &[], flags))).expect("JSON");
    let findings = json["together"][0]["faults"]["partition"]["findings"].as_array().expect("findings");
    let by_credit =
        findings.iter().filter(|found| found["policy"] == "c" && found["harm"]["denied"] == "no_lease");
    assert!(by_credit.filter_map(|found| found["count"].as_u64()).sum::<u64>() > 20, "{findings:#?}");
}

#[test]
fn a_meter_has_no_table_of_its_own() {
    let meter = "{ name: m, domain: d, match: [{ key: k }], customer_key: k, unlimited: true, usage: { per: day, keep: 9d }";
    let flags = "--for 1s --fault none --variant as-written --requests 1";
    let text = printed(rehearse(&format!("{RATE} }}, {meter}"), &[], flags));
    assert!(text.contains("No fault changes the answers of: m.") && text.contains("together"), "{text}");
}

#[test]
fn the_table_repeats_and_marks_the_policy_as_written() {
    let table = || {
        printed(rehearse(RATE, &[("trace", &steady(8))], "--for 1s --fault none --variant strict+keep,split"))
    };
    let first = table();
    let words = Vec::from_iter(first.split_whitespace()).join(" ");
    assert!(words.contains("new tenants * strict+keep 0 split 100% / 100%"), "{first}");
    assert_eq!(first, table());
}

#[test]
fn wrong_input_is_explained() {
    let costly = ("trace", "t_ms,tenant,cost\n0,a,9000\n");
    for (keys, file, flags, expected) in [
        ("limit: { rate: 1/s }, mode: strickt", None, "", "p.yaml:1:"),
        ("unlimited: true", None, "", "nothing to rehearse"),
        (RATE, None, "--policy q", "has no policy `q`"),
        (RATE, None, "--hit mars", "there is no region `mars`"),
        (RATE, None, "--regions 1 --fault partition", "needs several regions"),
        (RATE, None, "--for 7h", "--for"),
        (RATE, Some(("customers", "name\na\n")), "", "no policy has a `customer_key`"),
        (RATE, Some(("trace", "t_ms,tenant,cost\nsoon,a,1\n")), "", "trace: line 2: `t_ms`"),
        (PLANS, Some(("customers", "name,plan\na,pro\nb,pr0\n")), "", "customers:3: `plan`"),
        (PLANS, Some(costly), "--for 1s --fault none --variant split", "proves nothing"),
        (PREPAID, None, "--variant split", "`p` can only be strict"),
        (
            "limit: { rate: 9/s }, mode: split, weights: { a: 1, b: 1 }",
            None,
            "--regions 1",
            "raise `--regions`",
        ),
    ] {
        let output = rehearse(keys, file.as_slice(), flags);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(expected), "{keys} {flags}: {error}");
    }
}

#[test]
fn a_trace_keeps_its_classes_and_no_request_that_yields_or_is_paused_counts_as_denied() {
    let keys = format!("{RATE}, yield: [{{ key: job, value: batch }}], pause_max: 4s");
    let rows = (0..200).map(|n| format!("{},a,{}\n", n * 50, if n % 5 == 0 { "chat" } else { "batch" }));
    let trace = format!("t_ms,tenant,job\n{}", String::from_iter(rows));
    let all = costs(&keys, &[("trace", &trace)], "--for 6s --fault none --variant strict --regions 1");
    let cost = &all["strict"]["none"];
    let percent = |ratio: &Value| Some(100 * ratio["part"].as_u64()? / ratio["whole"].as_u64()?);
    // Each of the two tenants asks for 4 live and 16 other tokens a second, and has 10.
    for (place, (name, expected)) in [("live", 95..=99), ("job=batch", 33..=42)].into_iter().enumerate() {
        let share = &cost["shares"][place];
        assert_eq!(share["name"], name);
        for of in ["admitted", "admitted_by_ideal"] {
            assert!(percent(&share[of]).is_some_and(|got| expected.contains(&got)), "{share}");
        }
    }
    assert_eq!([denied(cost, "returning").0, denied(cost, "new").0], [0, 0]);
    assert_eq!(cost["admitted_in_pause"], serde_json::json!({ "part": 0, "whole": 80 }));
}

#[test]
#[ignore = "long"]
fn generated_traffic_floods_a_shared_bucket_and_a_cut_off_region_pauses_alone() {
    let folder = tempfile::tempdir().expect("a folder");
    let policy = "policies: [{ name: p, domain: d, match: [{ key: k, shared: true }], mode: strict, \
                  limit: { rate: 4/s, burst: 100 }, yield: [{ key: job }], fair_by: org, pause_max: 1m }]";
    std::fs::write(folder.path().join("p.yaml"), policy).expect("a file");
    let flags = "rehearse p.yaml --for 40s --fault none,partition --variant strict".split(' ');
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-chaos")).current_dir(&folder).args(flags).output();
    let text = printed(output.expect("quorate-chaos starts"));
    let percents = |after: &str, lines: usize| {
        let line = text.lines().skip_while(|line| !line.contains(after)).nth(lines).expect(&text);
        Vec::from_iter(line.split([' ', '%']).filter_map(|word| word.parse::<f64>().ok()))
    };
    let (live, flood) = (percents("what each class", 1), percents("job=*, busiest", 0));
    assert!(live[0] > 80.0 && flood[0] < 50.0, "{text}");
    let in_pause = percents("during the pause", 1);
    assert!(in_pause[0] < 5.0 && in_pause[1] > 10.0, "{text}");
}
