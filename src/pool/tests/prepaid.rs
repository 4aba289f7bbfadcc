//! Prepaid credit in the pool.

use super::fixtures::*;
use crate::pool::*;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::policy::Policy;

fn credit(keys: &str) -> Result<Policy, String> {
    let yaml = format!(
        "policies: [{{ name: p, domain: d, match: [{{ key: c }}], customer_key: c,
          limit: {{ quota: 1000, per: never }}, {keys} }}]"
    );
    let parsed = crate::config::policies::parse("p.yaml".as_ref(), &yaml, None);
    parsed.map(|mut all| all.remove(0)).map_err(|errors| errors.to_string())
}

#[test]
fn prepaid_credit_gets_its_overshoot_at_once_and_keeps_its_balance() {
    assert!(credit("mode: split").unwrap_err().contains("`mode: approximate`"));
    let mut pool = cluster_at(FEATURE_LEVEL, credit("mode: strict").unwrap());
    for percent in [2, 10, 4] {
        let policy = credit(&format!("mode: approximate, max_overshoot: {percent}%")).unwrap();
        let change = set(vec![policy.clone()]);
        assert_eq!(change[0].feature_level(), 7);
        apply(&mut pool, 1, change);
        let held = pool.layouts()[&0].holdings(&policy.limit, policy.scale, Some(Micros::ZERO)).unwrap();
        assert_eq!((held.division.overshoot(), held.pool.1), (Tokens(percent * 10), Tokens(1_000)));
    }
}
