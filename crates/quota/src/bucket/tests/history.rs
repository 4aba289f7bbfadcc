//! Tests of buckets that have missed several changes.

use super::{FULL, SESSION, at, bucket, shape};
use crate::amount::{Micros, Rate, Tokens};
use crate::bucket::{AbsentBucket, Bucket, CapacityMoves, ReserveHistory, ReserveShape, STEPS_MAX};

/// The level in this `second`, after `changes` in theirs.
fn level(mut bucket: Bucket, changes: &[(i64, ReserveShape)], second: i64) -> i64 {
    let changes = Vec::from_iter(changes.iter().map(|(at, shape)| (Micros::seconds(*at), *shape)));
    let (last, shape) = changes[changes.len() - 1];
    bucket.catch_up(&ReserveHistory::new(&changes), FULL, SESSION, at(second));
    Bucket::load(Some(bucket), shape, AbsentBucket::Changed(last), FULL, SESSION, at(second)).level().floor()
}

/// An empty bucket that was last written in this `second`.
fn written(shape: ReserveShape, second: i64) -> Bucket {
    let mut stored = bucket(shape, 0);
    stored.advanced_to = Micros::seconds(second);
    stored
}

/// A reserve of 10 tokens without a rate, beside a pool of 90 with this `rate`.
fn pooled(count: u32, rate: i64) -> ReserveShape {
    shape(0, 10).after(CapacityMoves { count, pool: Tokens::whole(90), rate: Rate::per_second(rate) })
}

#[test]
fn each_rate_counts_for_its_own_time() {
    let usual = shape(2, 100);
    assert_eq!(level(written(usual, 0), &[(1, shape(10, 100)), (6, usual)], 8), 2 + 50 + 4);
    assert_eq!(level(written(usual, 0), &[(1, shape(0, 100)), (6, usual)], 8), 2 + 4);
}

#[test]
fn a_lower_burst_takes_tokens_while_it_lasts() {
    let usual = shape(1, 100);
    assert_eq!(level(bucket(usual, 80), &[(1, shape(1, 10)), (60, usual)], 62), 12);
}

#[test]
fn a_larger_burst_adds_at_most_its_difference() {
    assert_eq!(level(written(shape(1, 100), 0), &[(20, shape(50, 110))], 21), 20 + 10 + 50);
}

#[test]
fn a_bucket_has_the_pool_s_rate_in_every_step_since_a_move() {
    let (usual, changes) = (shape(1, 100), [(1, pooled(1, 2)), (6, pooled(1, 3))]);
    assert_eq!(level(written(usual, 0), &changes, 10) + 90, 1 + 10 + 12);
    let back = (10, usual.after(CapacityMoves { count: 2, ..CapacityMoves::default() }));
    assert_eq!(level(written(usual, 0), &[changes[0], changes[1], back], 12), 1 + 10 + 12 + 2);
}

#[test]
fn a_daemon_that_has_heard_of_a_change_earlier_or_later_does_no_harm() {
    let (usual, small) = (shape(1, 100), shape(0, 5));
    let changes = [(10, small), (30, usual)];
    assert_eq!(level(written(usual, 11), &changes, 40), 10, "written under the step before");
    assert_eq!(level(written(usual, 29), &changes, 40), 11, "written under the step after");
    let changes = [(10, usual), (12, pooled(1, 0))];
    assert_eq!(level(written(pooled(1, 0), 9), &changes, 40), 0, "written after a move");
}

#[test]
fn a_history_keeps_its_newest_steps() {
    let history =
        ReserveHistory::new(&Vec::from_iter((1..=40).map(|at| (Micros::seconds(at), shape(at, 100)))));
    assert_eq!((history.steps().len(), history.changed_at()), (STEPS_MAX, Micros::seconds(40)));
    assert_eq!(history.steps()[STEPS_MAX - 1].shape, shape(40, 100));
}
