//! Tests of a region's allotment of a quota window.

use crate::amount::{Micros, Rate, Tokens};
use crate::bucket::{
    AbsentBucket, Bucket, BucketCharge, ClockInterval, DatasetOrigin, DebtRule, Lease, LeaseEnd,
    ReserveShape, StoreWindow, WindowStart, take, write_off,
};
use crate::calendar::Window;

const HOUR: Window = Window { start: Micros(1), end: Micros::seconds(3_600) };

fn at(second: i64) -> ClockInterval {
    ClockInterval::at(Micros::seconds(second))
}

fn bucket(reserve: i64) -> (ReserveShape, Bucket) {
    let shape = ReserveShape::windowed(Tokens::whole(reserve));
    let full = DatasetOrigin { full: true, ..DatasetOrigin::default() };
    (
        shape,
        Bucket::absent(
            shape,
            AbsentBucket::Window(StoreWindow::between(HOUR.start, HOUR.end)),
            full,
            Micros::seconds(1),
        ),
    )
}

fn allotted(seq: u64, push: u32, tokens: i64) -> Lease {
    let burst = Tokens::whole(tokens);
    Lease {
        seq,
        push,
        granted: burst,
        burst,
        rate: Rate::ZERO,
        end: LeaseEnd::WithWindow,
        ..Lease::default()
    }
}

#[test]
fn allotment_installs_once_and_lasts_until_returned() {
    let (shape, mut b) = bucket(5);
    let first = b.shrink_allotment(Tokens::whole(5), Tokens::ZERO, 1, 7, at(1));
    assert_eq!(first.burst, Tokens::ZERO);
    b.install(&allotted(1, 0, 20), 7, at(1));
    b.install(&allotted(1, 0, 20), 7, at(2));
    assert_eq!(b.level(), Tokens::whole(25));
    b.install(&allotted(1, 1, 22), 7, at(3));
    assert_eq!(b.level(), Tokens::whole(27), "a push adds only the difference");
    // The allotment outlasts any lease and survives a new session.
    b.advance_under(shape, 8, at(3_000));
    assert_eq!(b.level(), Tokens::whole(27));
    let shrunk = b.shrink_allotment(Tokens::whole(2), Tokens::ZERO, 1, 8, at(3_000));
    assert_eq!(
        (shrunk.returned, shrunk.burst),
        (Tokens::whole(25), Tokens::whole(-3)),
        "the reserve is returned too"
    );
    assert_eq!(b.level(), Tokens::whole(2));
}

#[test]
fn answer_to_an_older_lease_request_is_ignored() {
    let (_, mut b) = bucket(0);
    b.shrink_allotment(Tokens::ZERO, Tokens::ZERO, 4, 7, at(1));
    b.shrink_allotment(Tokens::ZERO, Tokens::ZERO, 5, 7, at(1));
    b.install(&allotted(4, 9, 20), 7, at(1));
    assert_eq!(b.level(), Tokens::ZERO);
    b.install(&allotted(5, 0, 3), 7, at(1));
    assert_eq!(b.level(), Tokens::whole(3));
}

#[test]
fn refunds_restore_at_most_the_spent_tokens() {
    let (_, mut b) = bucket(5);
    b.shrink_allotment(Tokens::MAX, Tokens::ZERO, 1, 7, at(1));
    b.install(&allotted(1, 0, 95), 7, at(1));
    let debt = DebtRule::default();
    let cost = |cost| BucketCharge { bucket: 0, cost: Tokens::whole(cost), enforce: true, debt };
    let mut all = [b];
    assert!(take(&mut all, &[cost(60)]).0);
    assert_eq!(
        all[0].shrink_allotment(Tokens::whole(10), Tokens::ZERO, 2, 7, at(5)).burst,
        Tokens::whole(65)
    );
    assert!(take(&mut all, &[cost(-55)]).0);
    assert_eq!(all[0].level(), Tokens::whole(65));
    assert!(take(&mut all, &[cost(-55)]).0);
    assert_eq!(all[0].level(), Tokens::whole(120), "the store reports the excess");
    write_off(&mut all, &[cost(-55)]);
    assert_eq!(all[0].level(), Tokens::whole(70), "capped at reserve plus allotment");
}

#[test]
fn a_new_bucket_starts_from_the_pools_total_without_its_tokens() {
    for (counted, level) in [(20, 5), (-3, 2)] {
        let (_, mut b) = bucket(5);
        let first = b.shrink_allotment(Tokens::MAX, Tokens::whole(counted), 1, 7, at(1));
        assert_eq!((first.burst.floor(), b.level().floor()), (counted, level));
        // That answer is lost. From now on the bucket's own total counts.
        let second = b.shrink_allotment(Tokens::MAX, Tokens::whole(99), 2, 7, at(2));
        assert_eq!(second.burst.floor(), counted);
        b.install(&allotted(2, 0, counted + 4), 7, at(2));
        assert_eq!(b.level().floor(), level + 4);
    }
}

#[test]
fn prepaid_credit_that_was_marked_as_lost_gets_its_overshoot() {
    let load = |stored, start, cap| {
        let (shape, initial) =
            (ReserveShape::windowed(Tokens(cap)), AbsentBucket::Window(StoreWindow { start, end: HOUR.end }));
        Bucket::load(stored, shape, initial, DatasetOrigin::default(), 1, at(1))
    };
    let marked = load(None, WindowStart::At(Micros::ZERO), 0);
    assert!(marked.is_reserve_lost());
    assert_eq!(
        [None, Some(marked)].map(|stored| load(stored, WindowStart::Endless, 30).level()),
        [Tokens(30); 2]
    );
}
