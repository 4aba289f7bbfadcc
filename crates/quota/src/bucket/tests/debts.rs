//! Tests of unconditional charges, debts and write-offs.

use crate::amount::{Micros, Rate, Tokens};
use crate::bucket::{
    AbsentBucket, Bucket, BucketCharge, ClockInterval, DatasetOrigin, DebtRule, InitialLevel, ReserveShape,
    take, write_off,
};

const SESSION: u64 = 7;
const FULL: DatasetOrigin = DatasetOrigin { start: Micros::ZERO, full: true };

fn bucket(rate: i64, cap: i64) -> Bucket {
    let shape = ReserveShape::refilling(Rate::per_second(rate), Tokens::whole(cap));
    Bucket::absent(shape, AbsentBucket::Full, FULL, Micros::ZERO)
}

fn fitting(bucket: usize, cost: i64) -> BucketCharge {
    BucketCharge { bucket, cost: Tokens::whole(cost), enforce: true, debt: DebtRule::default() }
}

fn always(bucket: usize, cost: i64, debt_max: i64) -> BucketCharge {
    let debt = DebtRule { debt_max: Some(Tokens::whole(debt_max)), ..DebtRule::default() };
    BucketCharge { debt, ..fitting(bucket, cost) }
}

fn levels(buckets: &[Bucket]) -> Vec<i64> {
    buckets.iter().map(|bucket| bucket.level().floor()).collect()
}

#[test]
fn unconditional_charge_creates_debt_that_refill_repays() {
    let mut one = [bucket(10, 100)];
    assert_eq!(take(&mut one, &[always(0, 130, 100)]), (false, vec![false]));
    assert_eq!(levels(&one), [-30]);
    assert_eq!(take(&mut one, &[fitting(0, 0)]), (false, vec![false]), "debt denies even a zero cost");
    assert_eq!(take(&mut one, &[fitting(0, -5)]), (true, vec![true]), "debt does not block a refund");
    let shape = one[0].shape();
    one[0].advance_under(shape, SESSION, ClockInterval::at(Micros::millis(2_400)));
    assert!(!take(&mut one, &[fitting(0, 0)]).0);
    one[0].advance_under(shape, SESSION, ClockInterval::at(Micros::millis(2_500)));
    assert_eq!(take(&mut one, &[fitting(0, 0)]), (true, vec![true]));
}

#[test]
fn denied_request_pays_only_unconditional_charges() {
    let mut three = [bucket(0, 10), bucket(0, 10), bucket(0, 10)];
    let charges = [fitting(0, 4), always(1, 4, 10), fitting(2, 11)];
    assert_eq!(take(&mut three, &charges), (false, vec![true, true, false]));
    assert_eq!(levels(&three), [10, 6, 10]);
    assert_eq!(take(&mut three, &[fitting(0, 4), always(1, 7, 10)]), (false, vec![true, false]));
    assert_eq!(levels(&three), [10, -1, 10]);
}

#[test]
fn only_debt_beyond_the_maximum_is_written_off() {
    let mut one = [bucket(0, 10)];
    let charges = [always(0, 50, 10)];
    take(&mut one, &charges);
    assert_eq!(levels(&one), [-40], "the full debt is visible before the write-off");
    write_off(&mut one, &charges);
    assert_eq!(levels(&one), [-10]);
    write_off(&mut one, &[fitting(0, 0)]);
    assert_eq!(levels(&one), [-10]);
}

#[test]
fn charge_leaves_tokens_for_other_regions_debts() {
    let charge = |cost, must_leave| BucketCharge {
        debt: DebtRule { must_leave: Tokens::whole(must_leave), ..DebtRule::default() },
        ..fitting(0, cost)
    };
    let mut one = [bucket(0, 10)];
    assert!(!take(&mut one, &[charge(0, 11)]).0);
    assert!(!take(&mut one, &[charge(3, 8)]).0);
    assert!(take(&mut one, &[charge(2, 8)]).0);
    assert_eq!(levels(&one), [8]);
    // The pool covers this region's debt, so a zero-cost check need not wait for the tokens to arrive.
    let initial = AbsentBucket::Level(InitialLevel { level: Tokens::ZERO, at: Micros::ZERO });
    let shape = one[0].shape();
    let mut one = [Bucket::absent(shape, initial, FULL, Micros::ZERO)];
    take(&mut one, &[always(0, 5, 10)]);
    assert!(!take(&mut one, &[charge(0, -4)]).0);
    assert!(take(&mut one, &[charge(0, -5)]).0);
}
