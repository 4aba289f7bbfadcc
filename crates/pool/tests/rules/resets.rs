//! A reset adds at most one burst of tokens, exactly once.

use quorate_fixtures::cluster::{A, B, BUCKET, apply, cluster, limit, request, request_ops, set};
use quorate_fixtures::support::policy;
use quorate_pool::*;
use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Limit, Unit};
use quorate_quota::policy::*;

fn reset(pool: &mut Pool) -> Result<u64, ResetRefusal> {
    let op = ResetBucket { policy: 0, bucket: BUCKET, by: "127.0.0.1".into(), reason: "a test".into() };
    outcome(&apply(pool, 1, vec![Op::Legacy(LegacyOp::ResetBucket(op))]))
}

fn outcome(applied: &Applied) -> Result<u64, ResetRefusal> {
    match applied.policies {
        Some(PolicyOutcome::Reset(number)) => Ok(number),
        Some(PolicyOutcome::NotReset(why)) => Err(why),
        ref other => panic!("{other:?}"),
    }
}

fn take(pool: &mut Pool, region: RegionId, epoch: u64, number: u64) {
    let op = TakeReset { region, epoch, bucket: BUCKET, number };
    apply(pool, 1, vec![Op::TakeReset(op)]);
}

fn newest_reset(pool: &Pool) -> &Reset {
    pool.resets().find(|(bucket, _)| *bucket == BUCKET).unwrap().1
}

fn whole(tokens: i64) -> Tokens {
    Tokens::whole(tokens)
}

/// A pool in which region A holds a lease, and A's record.
fn leased() -> (Pool, LeaseRecord) {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    let op = request_ops(&pool, LeaseRequest { level: whole(10), ..request(A, 1) });
    apply(&mut pool, 1, op);
    let record = pool.record(BUCKET, A).unwrap().clone();
    (pool, record)
}

/// A's next request, after it has read this record and kept the whole offer.
fn again(read: &LeaseRecord) -> LeaseRequest {
    LeaseRequest {
        read_seq: read.seq,
        read_granted: read.granted,
        held_burst: read.timed_offer(),
        held_rate: read.offer_rate,
        ..request(A, read.seq + 1)
    }
}

/// The reset's pending and taken parts, in whole tokens.
fn parts(pool: &Pool) -> i64 {
    let reset = newest_reset(pool);
    let taken: Tokens = [A, B].iter().filter_map(|region| reset.taken(*region, 1)).sum();
    taken.floor() + 10 * i64::try_from(reset.pending().count()).unwrap()
}

#[test]
fn a_reset_refills_pool_leases_and_reserves_once() {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    let op = request_ops(&pool, LeaseRequest { region: A, level: whole(10), ..request(A, 1) });
    apply(&mut pool, 1, op);
    let before = pool.record(BUCKET, A).unwrap().clone();
    assert!(before.granted.is_positive() && before.timed_offer().is_positive());

    assert_eq!(reset(&mut pool), Ok(1));
    let after = pool.record(BUCKET, A).unwrap().clone();
    assert_eq!(after.granted - before.granted, after.timed_offer(), "the lease gets its burst again");
    assert_eq!((after.seq, after.push), (before.seq, before.push + 1), "the tokens arrive as a push");
    assert_eq!((after.burst, after.rate, after.expires), (before.burst, before.rate, before.expires));
    let free = pool.balance(0, BUCKET, pool.raft_time()).unwrap().free.1;
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), free, "full");
    assert_eq!(newest_reset(&pool).pending().collect::<Vec<_>>(), [A, B]);
    let made = free.floor() + (after.granted - before.granted).floor() + parts(&pool);
    assert!(made <= 100, "{made}: no more than one burst, all together");

    take(&mut pool, A, 1, 1);
    assert_eq!((newest_reset(&pool).taken(A, 1), newest_reset(&pool).taken(A, 2)), (Some(whole(10)), None));
    take(&mut pool, A, 1, 1);
    assert_eq!(parts(&pool), 20, "a duplicate adds nothing");
    take(&mut pool, B, 2, 1);
    assert_eq!(newest_reset(&pool).pending().collect::<Vec<_>>(), [B], "the epoch must match");
    take(&mut pool, B, 1, 7);
    assert_eq!(newest_reset(&pool).pending().collect::<Vec<_>>(), [B], "the reset number must match");
}

#[test]
fn a_reset_refills_a_lease_that_was_about_to_shrink() {
    let (mut pool, first) = leased();
    // The pool offers A less, and A does not confirm before the reset.
    let less = LeaseRequest { demand: Rate::ZERO, want: Tokens::ZERO, ..again(&first) };
    let op = request_ops(&pool, less);
    apply(&mut pool, 1, op);
    let shrinking = pool.record(BUCKET, A).unwrap().clone();
    assert!(shrinking.timed_offer() < shrinking.burst, "{shrinking:?}");

    reset(&mut pool).unwrap();
    let after = pool.record(BUCKET, A).unwrap().clone();
    let in_pool = pool.free(0, BUCKET, pool.raft_time());
    assert_eq!(
        in_pool + (after.granted - shrinking.granted),
        whole(80),
        "the whole burst outside the reserves: {after:?}"
    );
    assert_eq!(
        (after.timed_offer(), after.burst),
        (shrinking.burst, shrinking.burst),
        "the offer has space for the tokens"
    );
}

#[test]
fn unread_reset_tokens_return_with_the_lease() {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    let op = request_ops(&pool, LeaseRequest { level: whole(10), ..request(A, 1) });
    apply(&mut pool, 1, op);
    let granted = pool.record(BUCKET, A).unwrap().granted;
    reset(&mut pool).unwrap();
    let full = pool.free(0, BUCKET, pool.raft_time());
    // A spends its first grant and returns its lease without having seen the reset.
    let empty = LeaseRequest {
        read_seq: 1,
        read_granted: granted,
        demand: Rate::ZERO,
        want: Tokens::ZERO,
        ..request(A, 2)
    };
    let op = request_ops(&pool, empty);
    apply(&mut pool, 1, op);
    let balance = pool.balance(0, BUCKET, pool.raft_time()).unwrap();
    assert!(balance.level <= balance.free.1 && balance.level >= full, "{balance:?}");
}

#[test]
fn a_request_racing_a_reset_gets_the_tokens_in_its_answer() {
    let (mut pool, first) = leased();
    reset(&mut pool).unwrap();
    // A spends its tokens, keeps its lease, and requests more without having seen the reset.
    let more = |seq, read: &LeaseRecord| LeaseRequest {
        read_seq: read.seq,
        read_granted: read.granted,
        held_burst: first.timed_offer(),
        held_rate: first.offer_rate,
        ..request(A, seq)
    };
    let in_pool = pool.free(0, BUCKET, pool.raft_time());
    let op = request_ops(&pool, more(2, &first));
    apply(&mut pool, 1, op);
    let second = pool.record(BUCKET, A).unwrap().clone();
    let left = pool.free(0, BUCKET, pool.raft_time());
    assert_eq!(second.granted, first.timed_offer() + (in_pool - left), "{second:?}");
    assert!(second.granted >= first.timed_offer(), "{second:?}");
    assert!(pool.balance(0, BUCKET, pool.raft_time()).is_some_and(|balance| !balance.frozen));
    // The next answer does not repeat the reset's tokens.
    let op = request_ops(&pool, more(3, &second));
    apply(&mut pool, 1, op);
    let third = pool.record(BUCKET, A).unwrap().granted;
    assert!(third <= left, "{third:?} of {left:?}");
}

#[test]
fn tokens_granted_during_a_reset_fit_the_bucket() {
    for want in [0, 5, 40] {
        let (mut pool, first) = leased();
        // A has spent its lease and its reserve, and its request predates the reset.
        let spent = LeaseRequest { level: whole(-10), want: whole(want), ..again(&first) };
        let op = request_ops(&pool, spent);
        reset(&mut pool).unwrap();
        apply(&mut pool, 1, op);
        let record = pool.record(BUCKET, A).unwrap().clone();
        assert!(
            record.granted >= first.timed_offer(),
            "{want}: the lease keeps its reset tokens: {record:?}"
        );
        assert!(
            record.granted <= record.timed_offer(),
            "{want}: the grant fits the leased burst: {record:?}"
        );
        // After seeing the reset, A gets only the tokens that it still lacks.
        let knows = LeaseRequest {
            read_seq: 2,
            read_granted: record.granted,
            held_burst: record.timed_offer(),
            ..request(A, 3)
        };
        let op = request_ops(
            &pool,
            LeaseRequest { level: record.timed_offer(), want: Tokens::ZERO, demand: Rate::ZERO, ..knows },
        );
        apply(&mut pool, 1, op);
        assert_eq!(pool.record(BUCKET, A).unwrap().granted, Tokens::ZERO);
    }
}

#[test]
fn a_later_reset_replaces_a_pending_one() {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    assert_eq!(reset(&mut pool), Ok(1));
    take(&mut pool, A, 1, 1);
    assert_eq!(reset(&mut pool), Ok(2));
    take(&mut pool, B, 1, 1);
    assert_eq!(newest_reset(&pool).pending().collect::<Vec<_>>(), [A, B]);
    take(&mut pool, B, 1, 2);
    assert_eq!(newest_reset(&pool).taken(B, 1), Some(whole(10)));
}

#[test]
fn a_regions_part_is_its_reserve_at_the_time_of_the_reset() {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    reset(&mut pool).unwrap();
    apply(&mut pool, 1, set(vec![limit(100, 100, 4)]));
    take(&mut pool, B, 1, 1);
    assert_eq!(newest_reset(&pool).taken(B, 1), Some(whole(10)));
    let add = AddRegion { name: "new".into(), previous: 0 };
    apply(&mut pool, 1, vec![Op::AddRegion(add)]);
    assert!(newest_reset(&pool).pending().all(|region| region == A), "a region added later gets no part");
}

#[test]
fn split_resets_need_no_ledger_and_unlimited_ones_are_refused() {
    let mut split = limit(100, 100, 20);
    split.mode = Mode::Split;
    let mut pool = cluster(vec![split]);
    assert_eq!(reset(&mut pool), Ok(1));
    assert_eq!(pool.bucket_count(), 0);
    take(&mut pool, A, 1, 1);
    assert_eq!(newest_reset(&pool).taken(A, 1), Some(whole(50)));

    let mut free = policy("p", 1, Unit::Second, 1, Mode::Split, Reserve::default());
    free.limit = Limit::Unlimited;
    assert_eq!(reset(&mut cluster(vec![free])), Err(ResetRefusal::NoLimit));
    assert_eq!(reset(&mut cluster(vec![])), Err(ResetRefusal::NoLimit));
}

#[test]
fn taken_resets_are_dropped_and_excess_ones_refused() {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    let op = |n: u128| {
        let (by, reason) = ("me".to_owned(), "why".to_owned());
        Op::Legacy(LegacyOp::ResetBucket(ResetBucket {
            policy: 0,
            bucket: BucketId(n.to_be_bytes()),
            by,
            reason,
        }))
    };
    for n in 0..u128::try_from(RESETS_MAX).unwrap() {
        assert!(outcome(&apply(&mut pool, 0, vec![op(n)])).is_ok());
    }
    assert_eq!(outcome(&apply(&mut pool, 0, vec![op(1 << 40)])), Err(ResetRefusal::TooMany));
    assert!(outcome(&apply(&mut pool, 0, vec![op(0)])).is_ok(), "a repeated reset reuses its slot");
    let all: Vec<(BucketId, u64)> = pool.resets().map(|(bucket, reset)| (bucket, reset.number)).collect();
    for (bucket, number) in all {
        let take = |region| Op::TakeReset(TakeReset { region, epoch: 1, bucket, number });
        apply(&mut pool, 0, vec![take(A), take(B)]);
    }
    assert_eq!(
        outcome(&apply(&mut pool, 0, vec![op(1 << 40)])),
        Err(ResetRefusal::TooMany),
        "taken resets are kept for a while"
    );
    assert!(outcome(&apply(&mut pool, 31_000, vec![op(1 << 40)])).is_ok());
    assert_eq!(pool.resets().count(), 1);
    let long =
        ResetBucket { policy: 0, bucket: BUCKET, by: "x".repeat(RESET_TEXT_MAX + 1), reason: "y".into() };
    assert_eq!(
        outcome(&apply(&mut pool, 0, vec![Op::Legacy(LegacyOp::ResetBucket(long))])),
        Err(ResetRefusal::TooLong)
    );
}
