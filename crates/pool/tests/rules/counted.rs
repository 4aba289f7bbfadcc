//! How policy changes cap the shares of counted limits.

use quorate_fixtures::cluster::{A, B, ack, apply, cluster, set};
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::stored_ttl;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, Unit};
use quorate_quota::policy::*;

fn log(quota: u64, seconds: u32, weights: [u32; 2]) -> Policy {
    let quota = Quota { quota, per: Period::Length { seconds }, algorithm: Algorithm::SlidingLog };
    counted(Limit::Quota(quota), weights)
}

fn permits(permits: u64, ttl_s: i64, weights: [u32; 2]) -> Policy {
    counted(Limit::Concurrent(Concurrent { permits, ttl: Micros::seconds(ttl_s) }), weights)
}

fn counted(limit: Limit, [a, b]: [u32; 2]) -> Policy {
    let token_bucket = policy("p", 1, Unit::Second, 1, Mode::Split, Reserve::default());
    Policy { limit, weights: [("r0".into(), a), ("r1".into(), b)].into(), ..token_bucket }
}

fn shares(pool: &Pool) -> [i64; 2] {
    [A, B].map(|region| pool.limits().usable_reserve(0, region).unwrap().burst.floor())
}

/// Each region's cap and its age in seconds.
fn caps(pool: &Pool) -> [Option<(i64, i64)>; 2] {
    let one = |region| {
        let initial = pool.initial_level(0, region)?;
        Some((initial.level.floor(), (pool.raft_time() - initial.at).0 / 1_000_000))
    };
    [A, B].map(one)
}

/// Sets a policy, and lets it settle.
fn change(pool: &mut Pool, policy: Policy) {
    apply(pool, 1, set(vec![policy]));
    let version = pool.version();
    apply(pool, 1, vec![ack(A, version), ack(B, version)]);
    assert!(pool.is_settled(), "a split limit settles once all regions acknowledge");
}

#[test]
fn a_plain_raise_is_usable_once_it_settles() {
    let mut pool = cluster(vec![log(5, 60, [3, 2])]);
    assert_eq!((shares(&pool), caps(&pool)), ([3, 2], [None; 2]));
    apply(&mut pool, 1, set(vec![log(10, 60, [3, 2])]));
    assert_eq!(shares(&pool), [3, 2], "the raise waits for acknowledgements");
    change(&mut pool, log(20, 60, [3, 2]));
    assert_eq!((shares(&pool), caps(&pool)), ([12, 8], [None; 2]));
    apply(&mut pool, 1, set(vec![log(5, 60, [3, 2])]));
    assert_eq!((shares(&pool), caps(&pool)), ([3, 2], [None; 2]), "a reduction binds immediately");
    change(&mut pool, log(10, 60, [3, 2]));
    assert_eq!((shares(&pool), caps(&pool)), ([6, 4], [None; 2]));
}

#[test]
fn shares_moved_between_regions_are_capped_for_one_span() {
    let mut pool = cluster(vec![log(10, 60, [1, 1])]);
    apply(&mut pool, 1, set(vec![log(10, 60, [1, 4])]));
    assert_eq!((shares(&pool), caps(&pool)), ([2, 5], [None; 2]));
    change(&mut pool, log(10, 60, [1, 4]));
    assert_eq!((shares(&pool), caps(&pool)), ([2, 8], [None, Some((5, 0))]));
    apply(&mut pool, 30_000, vec![]);
    // Raising the limit does not lift the cap.
    change(&mut pool, log(20, 60, [1, 4]));
    assert_eq!((shares(&pool), caps(&pool)[1].map(|(level, _)| level)), ([4, 16], Some(5)));
    apply(&mut pool, 30_000, vec![]);
    change(&mut pool, log(20, 60, [4, 1]));
    assert_eq!(shares(&pool), [16, 4]);
    assert_eq!(caps(&pool), [Some((4, 0)), None], "the earlier cap has ended");
    // Changing the weights of permits also moves shares.
    let mut pool = cluster(vec![permits(9, 60, [1, 1])]);
    change(&mut pool, permits(12, 60, [3, 1]));
    assert_eq!((shares(&pool), caps(&pool)), ([9, 3], [Some((5, 0)), None]));
}

#[test]
fn a_cap_lasts_for_the_older_longer_ttl() {
    let mut pool = cluster(vec![permits(4, 100, [1, 1])]);
    change(&mut pool, permits(4, 10, [3, 1]));
    let cap = pool.initial_level(0, A).unwrap();
    assert_eq!(cap.level, Tokens::whole(2));
    assert_eq!(cap.at + stored_ttl(Micros::seconds(10)) - pool.raft_time(), stored_ttl(Micros::seconds(100)));
}

#[test]
fn a_shorter_ttl_does_not_end_a_cap_early() {
    let mut pool = cluster(vec![permits(4, 100, [1, 1])]);
    change(&mut pool, permits(4, 100, [3, 1]));
    let until = pool.raft_time() + stored_ttl(Micros::seconds(100));
    apply(&mut pool, 20_000, vec![]);
    for ttl in [10, 40, 1] {
        change(&mut pool, permits(4, ttl, [3, 1]));
        let cap = pool.initial_level(0, A).expect("B's permits keep their original TTL");
        assert_eq!(
            (cap.level, cap.at + stored_ttl(Micros::seconds(ttl))),
            (Tokens::whole(2), until),
            "{ttl}"
        );
    }
}

#[test]
fn lost_permits_keep_the_lifetime_they_were_issued_with() {
    let lifetime = |pool: &Pool| pool.limits().permit_lifetime(0, pool.raft_time());
    let [long, short] = [100, 10].map(|ttl| stored_ttl(Micros::seconds(ttl)));
    let mut pool = cluster(vec![permits(4, 100, [1, 1])]);
    apply(&mut pool, 1, set(vec![permits(4, 10, [1, 1])]));
    assert!(!pool.is_settled(), "regions issue the longer TTL until they acknowledge");
    apply(&mut pool, 200_000, vec![ack(A, 2)]);
    assert_eq!(lifetime(&pool), long);
    apply(&mut pool, 1, vec![ack(B, 2)]);
    assert!(pool.is_settled(), "split mode does not wait for permits to expire");
    assert_eq!((lifetime(&pool), pool.limits().permit_lifetime(0, pool.raft_time() + long)), (long, short));
    apply(&mut pool, 60_000, vec![]);
    change(&mut pool, permits(4, 1, [1, 1]));
    assert_eq!(lifetime(&pool), long, "the longest TTL still applies");
    apply(&mut pool, 103_000, vec![]);
    assert_eq!(lifetime(&pool), stored_ttl(Micros::seconds(1)));
    change(&mut pool, permits(4, 100, [1, 1]));
    assert_eq!(lifetime(&pool), long);
}

#[test]
fn a_different_kind_of_counting_starts_from_zero() {
    let bucket = policy("p", 10, Unit::Second, 10, Mode::Split, Reserve::default());
    let mut pool = cluster(vec![bucket.clone()]);
    apply(&mut pool, 1, set(vec![log(20, 60, [1, 1])]));
    assert_eq!((shares(&pool), caps(&pool)), ([5, 5], [None; 2]), "the smaller share applies, without a cap");
    change(&mut pool, log(20, 60, [3, 1]));
    assert_eq!(
        (shares(&pool), caps(&pool)),
        ([15, 5], [Some((5, 0)), None]),
        "the weights changed after counting began"
    );
    change(&mut pool, log(40, 61, [3, 1]));
    assert_eq!((shares(&pool), caps(&pool)), ([30, 10], [None; 2]), "another window has other buckets");
    change(&mut pool, bucket);
    assert_eq!(shares(&pool), [5, 5]);
}
