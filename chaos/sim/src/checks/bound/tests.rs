use super::*;
use crate::policies::base::base_policy;
use quorate_pool::{LegacyOp, SetPolicies};
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::policy::{Mode, Policy, RegionName};

fn policy_with_burst(burst: u64) -> Policy {
    base_policy("p", Limit::TokenBucket(TokenBucket { amount: 30, per: Unit::Second, burst }), Mode::Strict)
}

#[test]
fn changes_committed_out_of_stamp_order_overlap() {
    let mut pool = Pool::default();
    let stamp = |raft_time| Stamp { term: 1, raft_time: Micros::seconds(raft_time) };
    let found = Op::Found {
        regions: ["a", "b"].map(RegionName::from).to_vec(),
        witnesses: Vec::new(),
        policies: vec![policy_with_burst(3)],
    };
    pool.apply(1, &Entry { stamp: stamp(0), ops: vec![found] });
    let checker = BoundChecker::new(pool, [(BucketId([1; 16]), "p".to_owned())]);
    let change = |stamped, burst| {
        let ops = vec![Op::Legacy(LegacyOp::SetPolicies(SetPolicies {
            expected: None,
            policies: vec![policy_with_burst(burst)],
        }))];
        checker.committed(Micros::seconds(9), 1, &Entry { stamp: stamp(1), ops }, Micros::seconds(stamped));
    };
    change(7, 100);
    change(5, 3);
    let last = checker.versions("p").pop().expect("a version");
    assert_eq!((last.from, last.burst), (Micros::seconds(5), Tokens::whole(100)));
}

#[test]
fn a_policy_replaced_within_one_entry_still_counts() {
    let mut pool = Pool::default();
    let stamp = |raft_time| Stamp { term: 1, raft_time: Micros::seconds(raft_time) };
    let found = Op::Found {
        regions: ["a", "b"].map(RegionName::from).to_vec(),
        witnesses: Vec::new(),
        policies: vec![policy_with_burst(3)],
    };
    pool.apply(1, &Entry { stamp: stamp(0), ops: vec![found] });
    let checker = BoundChecker::new(pool, [(BucketId([1; 16]), "p".to_owned())]);
    let to = |burst| {
        Op::Legacy(LegacyOp::SetPolicies(SetPolicies {
            expected: None,
            policies: vec![policy_with_burst(burst)],
        }))
    };
    let entry = Entry { stamp: stamp(1), ops: vec![to(100), to(3)] };
    checker.committed(Micros::seconds(1), 1, &entry, Micros::seconds(1));
    let inner = checker.inner();
    let bursts: Vec<Tokens> = inner.by_policy["p"].limits.iter().map(|(_, burst)| *burst).collect();
    assert_eq!(bursts, [3, 100, 3].map(Tokens::whole));
}
