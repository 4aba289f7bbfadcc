//! Quick token buckets where one region serves.

use quorate_fixtures::cluster::*;
use quorate_fixtures::support::regions;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::{Amount, TokenBucket, Unit};
use quorate_quota::policy::{Mode, Policy};

const POLICIES: &str = "
x-any: &any { domain: d, match: [{ key: c }], mode: strict, limit: { rate: 10/s, burst: 1200 } }
policies:
  - { <<: *any, name: quick }
  - { <<: *any, name: sold, customer_key: c, plans: { pro: { rate: 600/m } } }
  - { <<: *any, name: slow, limit: { rate: 10/s, burst: 1201 } }
  - { <<: *any, name: slow-plan, customer_key: c, plans: { pro: { rate: 1000/d } } }
  - { <<: *any, name: reserving, reserve: 10% }
";

fn policies() -> Vec<Policy> {
    quorate_config::policies::parse("p.yaml".as_ref(), POLICIES, None).unwrap()
}

fn founded(level: u32, count: usize) -> Pool {
    let mut pool = Pool::default();
    let found = Op::Found { regions: regions(count), witnesses: Vec::new(), policies: policies() };
    apply(&mut pool, 0, vec![Op::RaiseFeatureLevel(level), found]);
    pool
}

fn unpooled(pool: &Pool) -> Vec<&str> {
    assert_eq!(Vec::from_iter(pool.policies().map(|view| view.policy.as_written())), policies());
    assert!(pool.policies().all(|view| view.policy.mode_name() == "strict"));
    pool.policies().filter(|view| view.policy.mode == Mode::Split).map(|view| &*view.policy.name).collect()
}

#[test]
fn only_quick_buckets_of_a_sole_region_go_without_a_pool() {
    assert_eq!(unpooled(&founded(FEATURE_LEVEL, 1)), ["quick", "sold"]);
    assert_eq!(unpooled(&founded(FEATURE_LEVEL, 2)), [""; 0]);

    let mut upgraded = founded(LEVEL_EXACT_SINGLE_REGION - 1, 1);
    apply(&mut upgraded, 1, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)]);
    assert_eq!(unpooled(&upgraded), [""; 0]);
    apply(&mut upgraded, 1, set(policies()));
    assert_eq!(unpooled(&upgraded), ["quick", "sold"]);
}

#[test]
fn a_customer_s_own_slow_limit_brings_the_pool_back() {
    let mut pool = founded(FEATURE_LEVEL, 1);
    let limits =
        [("sold".into(), Amount::Rate(TokenBucket { amount: 50, per: Unit::Day, burst: 50 }))].into();
    let change = CustomerChange {
        name: "acme".into(),
        expected: None,
        terms: Some(CustomerTerms { limits, ..CustomerTerms::default() }),
    };
    let customers = SetCustomers { changes: vec![change], note: ChangeNote::default() };
    apply(&mut pool, 1, vec![Op::SetCustomers { set: Box::new(customers), scheduled: [].into() }]);
    assert_eq!(unpooled(&pool), ["quick"]);
    apply(&mut pool, 1, set(policies()));
    assert_eq!(unpooled(&pool), ["quick"]);
}

#[test]
fn the_pools_begin_empty_when_a_region_is_added() {
    let mut pool = founded(FEATURE_LEVEL, 1);
    apply(&mut pool, 600_000, vec![Op::AddRegion(AddRegion { name: "new".into(), previous: 0 })]);
    assert_eq!(unpooled(&pool), [""; 0]);
    let level = |policy: u32, seconds: i64| {
        probes::ledger_level(&pool, policy, BUCKET, pool.raft_time() + Micros::seconds(seconds)).unwrap()
    };
    for policy in [0, 1] {
        assert_eq!(level(policy, 0), Tokens::ZERO);
        assert!((90..=100).contains(&level(policy, 10).floor()), "{:?}", level(policy, 10));
        assert!(level(policy, 130) > Tokens::whole(1_100));
    }
    assert!(level(2, 0) > Tokens::whole(1_100), "a slow bucket has had its pool all along");
}
