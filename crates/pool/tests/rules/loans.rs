//! The rules for the loans of idle reserve in the logs of 0.2.0.

use quorate_fixtures::cluster::{A, B, BUCKET, ack, apply, cluster, limit, request, request_ops, set};
use quorate_pool::probes::LOAN_LENGTH;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate};
use quorate_quota::policy::{Mode, Policy};

/// The reserves are 10 each, of a limit of 100.
fn pool() -> Pool {
    cluster(vec![limit(100, 100, 20)])
}

fn high_demand(seq: u64) -> LeaseRequest {
    LeaseRequest { demand: Rate::per_second(200), ..request(A, seq) }
}

fn lend(pool: &Pool, seq: u64, rate: i64) -> LendReserve {
    let seen = Stamp { term: pool.term(), raft_time: pool.raft_time() };
    let request = LeaseRequest { seen, demand: Rate::ZERO, want: Default::default(), ..request(B, seq) };
    LendReserve {
        request,
        rate: Rate::per_second(rate),
        until: seen.raft_time + LOAN_LENGTH.percent(97),
        seen_term: seen.term,
    }
}

fn lent(pool: &Pool) -> Option<Rate> {
    probes::lent(pool, BUCKET, B)
}

/// The rate offered to region A.
fn granted(pool: &Pool) -> Rate {
    pool.record(BUCKET, A).unwrap().offer_rate
}

/// A pool in which A demands the whole limit and B lends 9/s.
fn lending() -> Pool {
    let mut pool = pool();
    let ops = request_ops(&pool, high_demand(1));
    apply(&mut pool, 10, ops);
    assert_eq!(granted(&pool), Rate::per_second(80));

    let op = Op::Legacy(LegacyOp::LendReserve(lend(&pool, 1, 9)));
    apply(&mut pool, 10, vec![op]);
    pool
}

#[test]
fn a_lender_whose_demand_returns_leases_its_loan_back() {
    let mut pool = lending();
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(LEVEL_LIVENESS_LEASES - 1)]);
    let ops = request_ops(&pool, LeaseRequest { region: B, ..high_demand(2) });
    apply(&mut pool, 10, ops);
    let ops = request_ops(&pool, high_demand(2));
    apply(&mut pool, 10, ops);
    let offers = [A, B].map(|region| pool.record(BUCKET, region).unwrap().offer_rate);
    assert_eq!(offers, [40, 49].map(Rate::per_second), "50 each, with the reserves");
}

#[test]
fn a_loan_is_pushed_to_regions_that_are_short() {
    let pool = lending();
    assert_eq!(lent(&pool), Some(Rate::per_second(9)));
    assert_eq!(granted(&pool), Rate::per_second(89), "the loan is pushed immediately");
    let balance = pool.balance(0, BUCKET, pool.raft_time()).unwrap();
    assert_eq!(
        balance.reserved.0 + balance.leased.iter().map(|l| l.0).sum::<Rate>() + balance.free.0,
        balance.whole.0
    );
    assert_eq!(balance.reserved.0, Rate::per_second(11));
}

#[test]
fn a_backed_lease_ends_before_its_loan() {
    let mut pool = lending();
    let until = pool.raft_time() + LOAN_LENGTH.percent(97);
    let backed = pool.record(BUCKET, A).unwrap().expires;
    assert!(backed <= until);
    for seq in 2..12 {
        let ops = request_ops(&pool, LeaseRequest { held_rate: granted(&pool), ..high_demand(seq) });
        apply(&mut pool, 4_000, ops);
        let record = pool.record(BUCKET, A).unwrap();
        let own = Rate::per_second(80);
        assert!(record.rate <= own || record.expires <= until, "{seq}: {record:?}");
        let balance = pool.balance(0, BUCKET, pool.raft_time()).unwrap();
        assert!(balance.free.0 >= Rate::ZERO, "{balance:?}");
    }
    assert_eq!((lent(&pool), granted(&pool)), (None, Rate::per_second(80)));
    assert!(!pool.has_loans(pool.raft_time()));
}

#[test]
fn a_new_term_voids_a_loan_but_keeps_its_record() {
    let mut pool = lending();
    let late = lend(&pool, 2, 9);
    let raft_time = pool.raft_time() + Micros::millis(10);
    pool.apply(2, &Entry { stamp: Stamp { term: 2, raft_time }, ops: vec![] });
    let balance = pool.balance(0, BUCKET, pool.raft_time()).unwrap();
    assert_eq!(balance.free.0, Rate::ZERO, "the backed lease is still in use");
    assert!(pool.has_loans(pool.raft_time()));
    // The void loan backs no new lease, and the pool ignores a loan timed in the previous term.
    let mut ops = request_ops(&pool, LeaseRequest { held_rate: Rate::per_second(89), ..high_demand(2) });
    ops.push(Op::Legacy(LegacyOp::LendReserve(late)));
    pool.apply(2, &Entry { stamp: Stamp { term: 2, raft_time: raft_time + Micros::millis(10) }, ops });
    assert_eq!(granted(&pool), Rate::per_second(80));
    assert_eq!(pool.record(BUCKET, B).unwrap().seq, 2, "the lease request is still applied");
    assert_eq!(pool.check(), Ok(()));
}

#[test]
fn a_loan_is_clamped_in_rate_and_length() {
    let mut pool = lending();
    let more = LendReserve { rate: Rate::MAX, until: Micros::MAX, ..lend(&pool, 2, 0) };
    let old = lend(&pool, 1, 5);
    apply(&mut pool, 10, vec![Op::Legacy(LegacyOp::LendReserve(more))]);
    let end = pool.raft_time() + LOAN_LENGTH;
    assert_eq!(lent(&pool), Some(Rate::per_second(10)));
    assert!(pool.has_loans(end - Micros(1)) && !pool.has_loans(end));
    apply(&mut pool, 10, vec![Op::Legacy(LegacyOp::LendReserve(old))]);
    assert_eq!(lent(&pool), Some(Rate::per_second(10)), "a late duplicate changes nothing");
    let stale_epoch =
        LendReserve { request: LeaseRequest { epoch: 0, ..lend(&pool, 9, 1).request }, ..lend(&pool, 9, 1) };
    apply(&mut pool, 10, vec![Op::Legacy(LegacyOp::LendReserve(stale_epoch))]);
    assert_eq!(lent(&pool), Some(Rate::per_second(10)));
}

#[test]
fn a_smaller_reserve_reduces_a_loan_permanently() {
    let mut pool = lending();

    apply(&mut pool, 10, set(vec![limit(100, 100, 4)]));
    apply(&mut pool, 10, vec![ack(A, 2), ack(B, 2)]);
    assert_eq!(lent(&pool), Some(Rate::per_second(2)));
    apply(&mut pool, 10, set(vec![limit(100, 100, 20)]));
    apply(&mut pool, 10, vec![ack(A, 3), ack(B, 3)]);
    assert_eq!(lent(&pool), Some(Rate::per_second(2)));
}

/// Until then, absent buckets are treated as lenders.
#[test]
fn a_change_to_split_mode_settles_after_loans_end() {
    let mut pool = lending();
    let split = Policy { mode: Mode::Split, ..limit(100, 100, 20) };
    apply(&mut pool, 10, set(vec![split.clone()]));
    apply(&mut pool, 20_000, vec![ack(A, 2), ack(B, 2)]);
    apply(&mut pool, LOAN_LENGTH.0 / 1_000, vec![]);
    assert!(!pool.is_settled());
    apply(&mut pool, LOAN_LENGTH.0 / 25_000, vec![]);
    assert!(pool.is_settled());
    // Without loans, a change settles immediately.
    apply(&mut pool, 10, set(vec![split.clone(), Policy { name: "q".into(), ..split }]));
    apply(&mut pool, 10, vec![ack(A, 3), ack(B, 3)]);
    assert!(pool.is_settled());
}

#[test]
fn a_recreated_policy_inherits_no_loans() {
    let mut pool = lending();
    for (version, policies) in [(2, vec![]), (3, vec![limit(100, 100, 4)])] {
        apply(&mut pool, 10, set(policies));
        apply(&mut pool, 10, vec![ack(A, version), ack(B, version)]);
        apply(&mut pool, 10_100, vec![]);
    }
    let policy = pool.policies().next().unwrap().id;
    assert!(policy > 0 && pool.is_settled());
    let ops = request_ops(&pool, LeaseRequest { policy, ..high_demand(3) });
    apply(&mut pool, 10, ops);
    assert_eq!((lent(&pool), granted(&pool)), (None, Rate::per_second(96)));
}

/// Loans are timed by the old cluster's Raft clock.
#[test]
fn a_restored_pool_has_no_loans() {
    let pool = lending();
    let names = pool.regions().to_vec();
    let restored = pool.clone().restored(&names, &[], AssumeSpent::AsKnown).unwrap();
    assert!(pool.has_loans(pool.raft_time()) && !restored.has_loans(pool.raft_time()));
    assert_eq!(lent(&restored), None);
}

#[test]
fn loans_survive_a_snapshot() {
    let pool = lending();
    let bytes = postcard::to_stdvec(&pool).unwrap();
    assert_eq!(postcard::from_bytes::<Pool>(&bytes).unwrap(), pool);
}
