//! Tests of leases that are tied to liveness.

use super::{FULL, SESSION, at, bucket, lease, shape};
use crate::amount::{Micros, Rate, Tokens};
use crate::bucket::{
    AbsentBucket, Bucket, Incarnation, KEEP_MARGIN, Lease, LeaseEnd, Liveness, RateAndBurst,
    SESSIONS_PER_NODE, ShrinkTarget,
};
use crate::lease_times::{KEPT_IN_STORE, LEASE_MAX, STORED_LEASE_MAX};

/// An empty reserve of 5 that never refills, with a lease of 10 at 2 a second until second 4.
fn leased(tied_incarnation: Option<u64>, session: u64) -> Bucket {
    let mut b = bucket(shape(0, 5), 0);
    let timed = lease(1, 0, 0, 4);
    let end = tied_incarnation.and_then(|number| live(number, 4)).map_or(timed.end, LeaseEnd::WithLiveness);
    b.install(&Lease { end, ..timed }, session, at(0));
    b
}

fn live(incarnation: u64, until: i64) -> Option<Liveness> {
    Some(Liveness::new(Incarnation::numbered(incarnation), Micros::seconds(until)))
}

fn load(b: Bucket, liveness: Option<Liveness>, session: u64, second: i64) -> Bucket {
    Bucket::load(Some(b.extended(liveness)), shape(0, 5), AbsentBucket::Full, FULL, session, at(second))
}

#[test]
fn a_lease_stays_only_in_its_own_incarnation() {
    let level = |tied_incarnation, liveness| {
        load(leased(tied_incarnation, SESSION), liveness, SESSION, 6).level().floor()
    };
    assert_eq!(level(Some(1), live(1, 7)), 12);
    assert_eq!(level(Some(1), live(1, 6)), 5, "the liveness has lapsed");
    assert_eq!(level(Some(1), live(2, 7)), 5);
    assert_eq!(level(Some(1), None), 5);
    assert_eq!(level(None, live(1, 7)), 5, "a timed lease");
}

#[test]
fn a_renewal_does_not_bring_back_a_lease_that_was_seen_to_end() {
    let ended = load(leased(Some(1), SESSION), live(1, 6), SESSION, 6);
    assert!(!load(ended, live(1, 20), SESSION, 7).has_liveness_lease());
}

#[test]
fn a_lease_outlasts_a_fence_and_a_restart_but_not_its_node() {
    let mut b = leased(Some(1), SESSIONS_PER_NODE);
    b.fence(9, SESSIONS_PER_NODE, at(0));
    let restarted = load(b.clone(), None, SESSIONS_PER_NODE + 1, 1);
    assert!(load(restarted, live(1, 20), SESSIONS_PER_NODE + 1, 10).has_liveness_lease());
    assert!(!load(b, live(1, 20), 2 * SESSIONS_PER_NODE, 10).has_liveness_lease());
}

#[test]
fn a_lease_ends_before_its_bucket_may_be_evicted() {
    let (b, last) = (leased(Some(1), SESSION), 4 + STORED_LEASE_MAX.0 / 1_000_000);
    let full = load(b, live(1, last + 60), SESSION, last - 1);
    assert!(full.has_liveness_lease());
    assert_eq!(full.keep_until(), Micros::seconds(last) + KEEP_MARGIN);
    assert!(!load(full, live(1, last + 60), SESSION, last).has_liveness_lease());
}

#[test]
fn a_bucket_that_returns_its_lease_is_not_kept_for_long() {
    let mut b = load(leased(Some(1), SESSION), live(1, 20), SESSION, 10);
    b.shrink(ShrinkTarget::RESERVE);
    b.fence(2, SESSION, at(10));
    assert_eq!(b.keep_until(), Micros::seconds(10) + LEASE_MAX + KEEP_MARGIN);
}

#[test]
fn incarnations_wrap_without_reaching_zero() {
    let last = Incarnation::numbered(Incarnation::MAX.into());
    assert_eq!((last.number(), last.next().number()), (Incarnation::MAX, 1));
    let [first, second, third] = [1, 2, 3].map(Incarnation::numbered);
    assert!(first.is_between(last, second) && !third.is_between(last, second));
}

const KEPT: RateAndBurst = RateAndBurst { rate: Rate::per_second(1), burst: Tokens::whole(5) };

/// Like [`leased`] in incarnation 1, of which half is kept.
fn half_kept() -> Bucket {
    let (mut b, end) = (bucket(shape(0, 5), 0), LeaseEnd::WithLiveness(live(1, 4).unwrap()));
    b.install(&Lease { end, kept: KEPT, ..lease(1, 0, 0, 4) }, SESSION, at(0));
    b
}

fn run(first: u64, incarnation: u64, until: i64) -> Option<Liveness> {
    Some(Liveness { first_kept_incarnation: Some(Incarnation::numbered(first)), ..live(incarnation, until)? })
}

#[test]
fn the_kept_part_refills_from_the_deadline_on_for_an_hour() {
    let level = |second| load(half_kept(), run(1, 1, 4), SESSION, second).level().floor();
    let end = 4 + KEPT_IN_STORE.ceil_seconds();
    assert_eq!([4, 5, 60, end - 1, end].map(level), [8, 9, 10, 10, 5]);
}

#[test]
fn a_later_incarnation_renews_only_the_kept_part_and_only_in_its_run() {
    let leased = |liveness| load(half_kept(), liveness, SESSION, 10_000).leased();
    assert_eq!(leased(run(1, 3, 10_010)), (KEPT.rate, KEPT.burst));
    assert_eq!(leased(run(2, 3, 10_010)), Default::default());
}
