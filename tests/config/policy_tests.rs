//! Tests `quorate test`.

use std::path::Path;

/// The exit code, and all that the command prints.
fn run(files: &[&Path]) -> (i32, String) {
    let output =
        crate::quorate(&["test"]).args(files).current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Runs one test of these `steps`, which begin on line 12.
fn run_steps(steps: &str) -> (i32, String) {
    let folder = tempfile::tempdir().unwrap();
    let text = format!(
        "x-daily: &daily {{ domain: api, limit: {{ quota: 3, per: day }}, mode: strict }}
policies:
  - {{ <<: *daily, name: keys, match: [{{ key: key }}], except: {{ method: OPTIONS }}, prices: [{{ for: {{ op: s }}, cost: 2 }}] }}
  - {{ <<: *daily, name: anonymous, match: [{{ key: ip }}], only: {{ key: {{ absent: true }} }} }}
  - {{ <<: *daily, name: campus, match: [{{ key: ip }}], only: {{ ip: {{ network: 10.0.0.0/8 }} }}, replaces: anonymous }}
  - {{ <<: *daily, name: search, match: [{{ key: op, value: s }}], shadow: true }}
  - {{ <<: *daily, name: elsewhere, match: [{{ key: key }}], domain: other }}
tests:
  - name: one
    start: 2027-03-01T12:00:00Z
    steps:
      - {steps}"
    );
    let file = folder.path().join("t.yaml");
    std::fs::write(&file, text).unwrap();
    let (code, said) = run(&[&file]);
    (code, said.replace(&*file.to_string_lossy(), "t.yaml"))
}

#[test]
fn the_examples_pass_and_meet_every_policy() {
    let (code, said) = run(&[Path::new("config/policies.test.yaml")]);
    assert!(code == 0 && said.ends_with(" passed, 0 failed\nevery policy was met by a test\n"), "{said}");
}

#[test]
fn conditions_prices_and_customers_work_with_every_kind_of_limit() {
    for file in
        std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/config/policy_tests")).unwrap()
    {
        let (code, said) = run(&[&file.unwrap().path()]);
        assert!(code == 0 && said.contains("every policy was met"), "{said}");
    }
}

#[test]
fn a_failure_says_why_each_policy_applied_or_not() {
    let (code, said) = run_steps(
        "{ check: { domain: api, attributes: { key: 7, ip: 192.0.2.1, op: s } }, times: 3, expect: allowed }",
    );
    let expected = "FAILED  one
  t.yaml:12: request 2 of 3 was denied by `keys`, and should be allowed
    keys applies, at the price 2: 1 of 3 left, denies for 12 hours
    anonymous does not apply: `only` wants that key is absent
    campus does not apply: `only` wants that ip is in 10.0.0.0/8
    search applies: 2 of 3 left
0 passed, 1 failed
no test met: anonymous, campus, elsewhere
";
    assert_eq!((code, &*said), (1, expected));
}

#[test]
fn each_expectation_can_fail() {
    let of = |attributes: &str, rest: &str| {
        format!("{{ check: {{ domain: api, attributes: {{ {attributes} }} }}, {rest} }}")
    };
    for (step, told) in [
        (of("key: a", "expect: denied"), "was allowed, and should be denied"),
        (of("key: a", "by: keys"), "was allowed, and should be denied by `keys`"),
        (of("key: a", "remaining: { keys: 3 }"), "leaves 2 of `keys`, and should leave 3"),
        (of("key: a", "remaining: { campus: 3 }"), "met no limit of `campus`"),
        (of("key: a, op: s", "policies: [keys]"), "met `keys`, `search`, and should meet `keys`"),
        (of("op: s", "would_deny: search"), "would be denied by no policy, and not by `search`"),
        (of("ip: 10.0.0.1", "policies: [anonymous]"), "anonymous does not apply: `campus` replaces it"),
        (of("key: a, method: OPTIONS", "policies: keys"), "`except` holds, since method is OPTIONS"),
        (
            "{ check: { domain: apj, attributes: { key: a } }, policies: keys }".into(),
            "no policy has the request's domain",
        ),
        (
            "{ check: { domain: api, attribute: { key: a } } }".into(),
            "is refused: #/attribute: unknown field",
        ),
        ("{ release: 1 }".into(), "no acquisition is left"),
    ] {
        let (code, said) = run_steps(&step);
        assert!(code == 1 && said.contains("t.yaml:12: ") && said.contains(told), "{step}: {said}");
    }
}

#[test]
fn a_mistake_in_the_file_names_its_place_and_runs_nothing() {
    let check = "check: { domain: api, attributes: { key: a } }";
    for (step, told) in [
        (format!("{{ {check}, expct: allowed }}"), "did you mean `expect`?"),
        (format!("{{ {check}, expect: 200 }}"), "write `allowed` or `denied`"),
        (format!("{{ {check}, by: key }}"), "did you mean `keys`?"),
        (format!("{{ {check}, expect: allowed, by: keys }}"), "`by` names who denies"),
        (format!("{{ {check}, times: 0 }}"), "write 1 or more"),
        (format!("{{ {check}, wait: 1s }}"), "does not name one action"),
        ("{ wait: 1s, expect: denied }".into(), "`expect` means nothing beside `wait`"),
        ("{ wait: 1 month }".into(), "is not a duration"),
        ("{ request: { path: / } }".into(), "`request` needs a `forward_auth`"),
        ("{ customer: { name: a, plan: pro } }".into(), "is no plan of any policy"),
    ] {
        let (code, said) = run_steps(&step);
        assert!(code == 1 && said.starts_with("t.yaml:12:") && said.contains(told), "{step}: {said}");
        assert_eq!(said.lines().count(), 1, "{said}");
    }
    let (code, said) = run(&[Path::new("config/policies.yaml")]);
    assert!(code == 1 && said.contains("this file has no `tests`"), "{said}");
    assert_eq!(run(&[Path::new("absent.yaml")]).0, 2);
}
