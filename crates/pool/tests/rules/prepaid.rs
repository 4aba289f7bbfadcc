//! Prepaid credit in the pool.

use super::recovery::{NOON, at, give_back, lose_data};
use quorate_fixtures::cluster::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::policy::Policy;

fn credit(keys: &str) -> Result<Policy, String> {
    let yaml = format!(
        "policies: [{{ name: p, domain: d, match: [{{ key: c }}], customer_key: c,
          limit: {{ quota: 1000, per: never }}, {keys} }}]"
    );
    let parsed = quorate_config::policies::parse("p.yaml".as_ref(), &yaml, None);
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
        let held =
            pool.limits().layouts()[&0].holdings(&policy.limit, policy.scale, Some(Micros::ZERO)).unwrap();
        assert_eq!((held.division.overshoot(), held.pool.1), (Tokens(percent * 10), Tokens(1_000)));
    }
}

#[test]
fn lost_credit_is_given_back_once_whether_or_not_its_region_has_asked_again() {
    let policy = credit("mode: strict").unwrap();
    let start = policy.window_at(NOON).unwrap().start;
    let bucket = policy.window_bucket(CustomerId::of("acme").mark(BUCKET), start).unwrap();
    let ask = |pool: &mut Pool, region, seq, amounts: [i64; 3]| {
        let ([held_burst, level, want], epoch) = (amounts.map(Tokens), pool.epoch(region).0);
        let seen = Stamp { term: 1, raft_time: pool.raft_time() };
        let request = LeaseRequest { bucket, epoch, held_burst, level, want, seen, ..request(region, seq) };
        apply(pool, 1, vec![Op::RequestAllotment(WindowLeaseRequest { start, request })]);
    };
    let mut pool = cluster_at(FEATURE_LEVEL, policy);
    at(&mut pool, NOON);
    let changes =
        vec![CustomerChange { name: "acme".into(), expected: None, terms: Some(CustomerTerms::default()) }];
    apply(
        &mut pool,
        1,
        vec![Op::SetCustomers {
            set: Box::new(SetCustomers { changes, note: ChangeNote::default() }),
            scheduled: [].into(),
        }],
    );
    for region in [A, B] {
        ask(&mut pool, region, 1, [0, 0, 50]);
        ask(&mut pool, region, 2, [50, 20, 0]);
        lose_data(&mut pool, region);
    }
    ask(&mut pool, A, 3, [0, 0, 7]);
    assert_eq!(pool.free(0, bucket, pool.raft_time()), Tokens(893));
    assert!(give_back(&mut pool, 5_000, 1) && !give_back(&mut pool, 1, 1));
    assert_eq!(pool.free(0, bucket, pool.raft_time()), Tokens(933));
    ask(&mut pool, B, 3, [0, 0, 0]);
    lose_data(&mut pool, A);
    assert!(give_back(&mut pool, 5_000, 1));
    assert_eq!(pool.free(0, bucket, pool.raft_time()), Tokens(940));
}
