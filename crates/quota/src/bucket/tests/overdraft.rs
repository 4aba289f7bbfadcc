//! Tests of the overdraft, and of capacity that moves between reserve and pool.

use super::{FULL, SESSION, at, lease};
use crate::amount::{Micros, Rate, Tokens};
use crate::bucket::{
    AbsentBucket, Bucket, BucketCharge, CapacityMoves, DebtRule, Overdraw, ReserveShape, ShrinkTarget,
    SlotExpiry, take,
};

/// A reserve of this many `own` tokens, which refills one a second.
fn shape(own: i64, overdraft: i64) -> ReserveShape {
    ReserveShape::refilling(Rate::per_second(1), Tokens::whole(own + overdraft))
        .with_overdraft(Tokens::whole(overdraft))
}

fn full(shape: ReserveShape) -> Bucket {
    Bucket::absent(shape, AbsentBucket::Full, FULL, Micros::ZERO)
}

/// Takes single tokens until one is denied, and counts them.
fn drain(bucket: &mut Bucket, overdraw: Option<Overdraw>) -> usize {
    let debt = DebtRule { must_leave: bucket.shape().overdraft, overdraw, ..DebtRule::default() };
    let charge = BucketCharge { bucket: 0, cost: Tokens::whole(1), enforce: true, debt };
    (0..1000).take_while(|_| take(std::slice::from_mut(bucket), &[charge]).0).count()
}

fn known(tokens: i64, bucket: &Bucket) -> Overdraw {
    Overdraw { tokens: Tokens::whole(tokens), beside_cap: bucket.cap() }
}

#[test]
fn the_overdraft_stands_in_only_for_tokens_that_are_known_to_be_left() {
    for (outside, admitted) in [(0, 0), (2, 2), (3, 3), (50, 3)] {
        let mut bucket = full(shape(5, 3));
        assert_eq!(drain(&mut bucket, None), 5);
        let overdraw = known(outside, &bucket);
        assert_eq!(drain(&mut bucket, Some(overdraw)), admitted, "{outside} outside");
    }
}

#[test]
fn tokens_that_a_lease_has_brought_meanwhile_count_once() {
    let mut bucket = full(shape(5, 3));
    drain(&mut bucket, None);
    let overdraw = known(10, &bucket);
    bucket.install(&lease(1, 0, 10, 9), SESSION, at(0));
    assert_eq!(drain(&mut bucket, Some(overdraw)), 10);
}

#[test]
fn another_overdraft_neither_adds_nor_takes_own_tokens() {
    for (before, after) in [(0, 50), (3, 50), (50, 3), (3, 0)] {
        let mut bucket = full(shape(5, before));
        let debt = DebtRule { must_leave: Tokens::whole(before), ..DebtRule::default() };
        let charge = BucketCharge { bucket: 0, cost: Tokens::whole(1), enforce: true, debt };
        take(std::slice::from_mut(&mut bucket), &[charge]);
        bucket.advance_under(shape(5, after), SESSION, at(0));
        assert_eq!(drain(&mut bucket, None), 4, "from {before} to {after}");
        let overdraw = known(100, &bucket);
        assert_eq!(drain(&mut bucket, Some(overdraw)), usize::try_from(before.min(after)).unwrap());
    }
}

/// A bucket of 0.5.0 notes no overdraft either, but it has the same rate and no pool.
#[test]
fn a_lowered_limit_s_first_overdraft_takes_no_tokens_if_the_capacity_stays() {
    let faster = ReserveShape::refilling(Rate::per_second(2), Tokens::whole(10));
    let beside_pool =
        shape(10, 0).after(CapacityMoves { pool: Tokens::whole(90), ..CapacityMoves::default() });
    for (before, left) in [(faster, 3), (beside_pool, 3), (shape(10, 0), 0)] {
        let mut bucket = full(before);
        let charge =
            BucketCharge { bucket: 0, cost: Tokens::whole(7), enforce: true, debt: DebtRule::default() };
        take(std::slice::from_mut(&mut bucket), &[charge]);
        bucket.advance_under(shape(5, 5), SESSION, at(0));
        assert_eq!(drain(&mut bucket, None), left, "from {before:?}");
    }
}

#[test]
fn a_larger_overdraft_fills_from_the_refill_of_a_full_bucket() {
    let mut bucket = full(shape(5, 0));
    drain(&mut bucket, None);
    bucket.advance_under(shape(5, 10), SESSION, at(0));
    bucket.advance_under(shape(5, 10), SESSION, at(7));
    assert_eq!(drain(&mut bucket, None), 5);
    let overdraw = known(100, &bucket);
    assert_eq!(drain(&mut bucket, Some(overdraw)), 2);
}

#[test]
fn a_bucket_that_keeps_its_empty_burst_gives_up_only_as_much_as_it_returns() {
    for (granted, returned) in [(10, 6), (6, 2), (1, 0)] {
        let mut bucket = full(shape(5, 0));
        bucket.install(&lease(1, 0, granted, 9), SESSION, at(0));
        let (burst, tokens) = (Tokens::whole(4), Tokens::whole(5 + 4));
        let shrunk =
            bucket.shrink(ShrinkTarget { burst, tokens, keeps_empty_burst: true, ..ShrinkTarget::ALL });
        assert_eq!((shrunk.returned.floor(), shrunk.burst.floor()), (returned, 10 - returned));
    }
}

#[test]
fn a_bucket_lacks_as_much_after_a_move_as_before() {
    let mut bucket = full(shape(5, 0));
    bucket.install(&lease(1, 0, 3, 9), SESSION, at(0));
    assert_eq!((bucket.level().floor(), bucket.cap().floor()), (8, 15));
    for (count, reserve, level) in [(1, 20, 13), (2, 1, -6), (3, 20, 13)] {
        let moves = CapacityMoves { count, pool: Tokens::whole(20 - reserve), rate: Rate::ZERO };
        bucket.advance_under(shape(reserve, 0).after(moves), SESSION, at(0));
        assert_eq!((bucket.level().floor(), bucket.cap().floor()), (level, reserve));
    }
}

#[test]
fn a_decision_that_is_behind_a_move_leaves_the_lease_alone() {
    let before = shape(5, 0);
    let after = shape(1, 0).after(CapacityMoves { count: 1, pool: Tokens::whole(19), rate: Rate::ZERO });
    let mut bucket = full(after);
    assert_eq!(bucket.shape_for_decision(before), before, "without a lease a move back loses nothing");
    bucket.install(&lease(1, 0, 10, 9), SESSION, at(0));
    bucket.advance_under(bucket.shape_for_decision(before), SESSION, at(0));
    assert_eq!((bucket.level().floor(), bucket.cap().floor()), (11, 11));
    let next = shape(2, 0).after(CapacityMoves { count: 2, pool: Tokens::whole(18), rate: Rate::ZERO });
    assert_eq!(bucket.shape_for_decision(next), next);
}

#[test]
fn a_decision_that_is_behind_a_move_has_its_own_overdraft() {
    let after = shape(30, 5).after(CapacityMoves { count: 1, pool: Tokens::whole(70), rate: Rate::ZERO });
    let mut bucket = full(after);
    bucket.install(&lease(1, 0, 10, 9), SESSION, at(0));
    bucket.advance_under(bucket.shape_for_decision(shape(5, 1)), SESSION, at(0));
    assert_eq!((bucket.level().floor(), bucket.cap().floor()), (30 + 1 + 10, 30 + 1 + 10));
}

#[test]
fn a_decision_that_is_behind_a_sliding_limit_s_move_has_only_the_lease() {
    let slide = SlotExpiry { span: Micros::seconds(60), grain: Micros::seconds(1) };
    let before = ReserveShape::sliding(slide, Tokens::whole(5));
    let after = ReserveShape::sliding(slide, Tokens::whole(1))
        .after(CapacityMoves { count: 1, ..CapacityMoves::default() });
    let load = |stored, shape| Bucket::load(stored, shape, AbsentBucket::Full, FULL, SESSION, at(0));
    let mut bucket = load(None, after);
    bucket.install(&lease(1, 0, 0, 9), SESSION, at(0));
    let behind = bucket.shape_for_decision(before);
    let bucket = load(Some(bucket), behind);
    assert_eq!(bucket.level().floor(), 10);
    assert_eq!(load(Some(bucket), after).level().floor(), 11);
}

#[test]
fn a_bucket_keeps_its_tokens_if_it_shrinks_as_it_moves() {
    let mut bucket = full(shape(100, 0));
    assert_eq!(drain(&mut bucket, None), 100);
    bucket.advance_under(
        shape(1, 0).after(CapacityMoves { count: 1, pool: Tokens::whole(9), rate: Rate::ZERO }),
        SESSION,
        at(6),
    );
    assert_eq!(bucket.level().floor(), 1 - 4, "it has 6 of 10, and the pool starts with 9");
}

#[test]
fn a_bucket_keeps_the_tokens_of_its_pool_if_it_shrinks_as_it_moves() {
    let moves = |count, pool| CapacityMoves { count, pool: Tokens::whole(pool), rate: Rate::ZERO };
    for (pool, tokens) in [(95, 70), (75, 70), (45, 50), (195, 170)] {
        let mut bucket = full(shape(30, 0).after(moves(0, 70)));
        assert_eq!(drain(&mut bucket, None), 30);
        bucket.advance_under(shape(5, 0).after(moves(1, pool)), SESSION, at(0));
        assert_eq!(bucket.level().floor() + pool, tokens, "it had 70 of 100, and its burst is {}", 5 + pool);
    }
}

#[test]
fn a_bucket_has_refilled_at_the_whole_rate_before_a_move() {
    let mut bucket = full(shape(50, 0));
    assert_eq!(drain(&mut bucket, None), 50);
    let whole = ReserveShape::refilling(Rate::per_second(20), Tokens::whole(1_000));
    bucket.advance_under(
        whole.after(CapacityMoves { count: 1, pool: Tokens::ZERO, rate: Rate::ZERO }),
        SESSION,
        at(2),
    );
    assert_eq!(bucket.level().floor(), 990);
}

#[test]
fn a_bucket_that_missed_a_move_has_its_new_whole_rate_since_its_limit_changed() {
    let mut bucket = full(ReserveShape::refilling(Rate::per_second(10), Tokens::whole(100)));
    assert_eq!(drain(&mut bucket, None), 100);
    let moves = CapacityMoves { count: 1, pool: Tokens::whole(90), rate: Rate::per_second(3) };
    let (slower, changed) = (shape(10, 0).after(moves), AbsentBucket::Changed(Micros::seconds(2)));
    let bucket = Bucket::load(Some(bucket), slower, changed, FULL, SESSION, at(7));
    assert_eq!(bucket.level().floor() + 90, 2 * 10 + 5 * (1 + 3));
}

#[test]
fn a_rate_counts_from_the_time_of_its_change_if_that_is_known() {
    let of_rate = |rate| ReserveShape::refilling(Rate::per_second(rate), Tokens::whole(100));
    let changed = AbsentBucket::Changed(Micros::seconds(3));
    for (old, new, initial, level) in
        [(10, 1, changed, 32), (1, 10, changed, 23), (10, 1, AbsentBucket::Full, 5)]
    {
        let mut bucket = full(of_rate(old));
        assert_eq!(drain(&mut bucket, None), 100);
        let bucket = Bucket::load(Some(bucket), of_rate(new), initial, FULL, SESSION, at(5));
        assert_eq!(bucket.level().floor(), level, "from {old} to {new} a second");
    }
}

#[test]
fn a_larger_burst_keeps_the_refill_from_before_the_rate_fell() {
    let of = |rate, burst| ReserveShape::refilling(Rate::per_second(rate), Tokens::whole(burst));
    let mut bucket = full(of(10, 100));
    assert_eq!(drain(&mut bucket, None), 100);
    let changed = AbsentBucket::Changed(Micros::seconds(3));
    assert_eq!(Bucket::load(Some(bucket), of(1, 200), changed, FULL, SESSION, at(5)).level().floor(), 32);
}

#[test]
fn an_empty_lease_does_not_hold_a_larger_burst_back() {
    let mut bucket = full(shape(5, 0));
    bucket.fence(1, SESSION, at(0));
    bucket.install(&lease(1, 0, 0, 9), SESSION, at(0));
    bucket.shrink(ShrinkTarget::RESERVE);
    let bucket = Bucket::load(Some(bucket), shape(10, 0), AbsentBucket::Full, FULL, SESSION, at(4));
    assert_eq!(bucket.level().floor(), 9);
}
