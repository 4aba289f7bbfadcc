//! Reading a customer's JSON.

use super::*;

const POLICIES: &str = "
x-sold: &sold { domain: d, match: [{ key: c }], customer_key: c, mode: strict }
policies:
  - { <<: *sold, name: tokens, limit: { quota: 100, per: month }, plans: { pro: { quota: 500 } } }
  - { <<: *sold, name: requests, limit: { rate: 5/s } }
  - { <<: *sold, name: streams, limit: { concurrent: 2 } }
";

fn patch(before: &CustomerTerms, patch: &Value) -> Result<CustomerTerms, FieldError> {
    patched(
        ("acme", Some(before)),
        before.clone(),
        patch,
        &Catalogue::of(&crate::policies::parse("p.yaml".as_ref(), POLICIES, None).unwrap()),
    )
}

fn limits(terms: &CustomerTerms) -> Value {
    terms.limits.iter().map(|(policy, amount)| (policy.to_string(), to_json(*amount))).collect()
}

#[test]
fn an_amount_may_be_an_object_a_number_or_text() {
    let long = json!({
        "tokens": {"quota": 1_000_000_000_000_000_u64},
        "requests": {"rate": "10/s", "burst": 20},
        "streams": {"concurrent": 4},
    });
    let short = json!({"tokens": "1000000000000000", "requests": "10/s, burst 20", "streams": 4});
    for written in [&long, &short] {
        assert_eq!(limits(&patch(&CustomerTerms::default(), &json!({ "limits": written })).unwrap()), long);
    }
}

#[test]
fn absent_fields_stay_and_null_removes() {
    let all = json!({"plan": "pro", "anchor": "2026-03-17", "suspended": true, "limits": {"tokens": 7, "streams": 1}});
    let before = patch(&CustomerTerms::default(), &all).unwrap();
    assert_eq!(patch(&before, &json!({"name": "acme", "revision": 3})), Ok(before.clone()));
    let after = patch(&before, &json!({"plan": null, "limits": {"tokens": null}})).unwrap();
    assert_eq!(limits(&after), json!({"streams": {"concurrent": 1}}));
    assert_eq!(
        (after.plan, after.anchor, after.is_suspended),
        (None, Some(Micros::seconds(1_773_705_600)), true)
    );
}

#[test]
fn a_limit_whose_policy_is_gone_does_not_block_other_changes() {
    let before =
        CustomerTerms { limits: [("gone".into(), Amount::Quota(7))].into(), ..CustomerTerms::default() };
    assert!(patch(&before, &json!({"plan": "pro", "limits": limits(&before)})).is_ok());
    assert!(patch(&before, &json!({"limits": {"gone": 8}})).is_err());
}

#[test]
fn a_fault_names_its_field_and_the_mend() {
    for (body, path, mend) in [
        (json!([]), "", "send one such as"),
        (json!({"plann": "pro"}), "plann", "`plan`"),
        (json!({"plan": "prro"}), "plan", "`pro`"),
        (json!({"plan": 1}), "plan", "quotes"),
        (json!({"anchor": "17.03.2026"}), "anchor", "2026-03-17"),
        (json!({"anchor": "1969-12-31"}), "anchor", "2026-03-17"),
        (json!({"suspended": "yes"}), "suspended", "true"),
        (json!({"limits": {"token": 1}}), "limits.token", "`tokens`"),
        (json!({"limits": {"tokens": -1}}), "limits.tokens", "1000000000000000"),
        (json!({"limits": {"tokens": 1_000_000_000_000_001_u64}}), "limits.tokens", "1000000000000000"),
        (json!({"limits": {"tokens": {"quota": 1, "per": "day"}}}), "limits.tokens", r#"{"quota": 1000}"#),
        (json!({"limits": {"requests": {"quota": 1}}}), "limits.requests", r#""rate""#),
        (json!({"limits": {"requests": "1/s, burst 0"}}), "limits.requests", "both 0"),
    ] {
        let fault = patch(&CustomerTerms::default(), &body).unwrap_err();
        assert_eq!(fault.path.join("."), path, "{body}");
        assert!(fault.error.to_string().contains(mend), "{body}: {}", fault.error);
    }
}
