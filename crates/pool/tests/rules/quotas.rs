//! Allotments lose no token, and grant none twice.

use quorate_fixtures::cluster::{A, B, BUCKET};
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::policy::*;

pub(super) fn quota(quota: u64) -> Policy {
    let per = Period::Calendar(Unit::Hour);
    let limit = Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow });
    Policy { limit, ..policy("p", 1, Unit::Second, 1, Mode::Strict, Reserve::default()) }
}

pub(super) const NOON: Micros = Micros::seconds(1_709_208_000);

/// A pool of two regions, without a network.
pub(super) struct QuotaCluster(pub(super) Pool);

impl QuotaCluster {
    /// `data` identifies the data in both stores.
    pub(super) fn new(policy: Policy, data: u64) -> Self {
        Self::at(FEATURE_LEVEL, policy, data)
    }

    pub(super) fn at(feature_level: u32, policy: Policy, data: u64) -> Self {
        let mut pool = Self(Pool::default());
        pool.apply(vec![
            Op::Found { regions: regions(2), witnesses: Vec::new(), policies: vec![policy] },
            Op::RaiseFeatureLevel(feature_level),
        ]);
        for region in [A, B] {
            pool.apply(vec![Op::ReportClock {
                report: ClockReport { region, wall_clock: NOON },
                set_backs: None,
            }]);
            pool.join(region, 1, data);
        }
        pool
    }

    pub(super) fn apply(&mut self, ops: Vec<Op>) {
        let raft_time = self.0.raft_time() + Micros::millis(1);
        let applied = self.0.apply(1, &Entry { stamp: Stamp { term: 1, raft_time }, ops });
        assert_eq!((applied.refused, applied.breached), (false, vec![]));
        assert_eq!(self.0.check(), Ok(()));
    }

    pub(super) fn join(&mut self, region: RegionId, nonce: u64, data: u64) {
        let previous = self.0.epoch(region).0;
        let join = Join { region, previous, nonce };
        self.apply(vec![
            Op::Join(join),
            Op::NameDataset { name: NameDataset { region, nonce, dataset_id: data }, stopped_in: None },
        ]);
    }

    /// Requests `shortfall` tokens for a store that counts `allotted` so far. Returns the new total.
    pub(super) fn request(
        &mut self,
        region: RegionId,
        seq: u64,
        allotted: i64,
        shortfall: i64,
    ) -> Option<i64> {
        let seen = Stamp { term: 1, raft_time: self.0.raft_time() };
        let (epoch, shortfall) = (self.0.epoch(region).0, Tokens::whole(shortfall));
        let request = LeaseRequest {
            region,
            epoch,
            bucket: BUCKET,
            seq,
            held_burst: Tokens::whole(allotted),
            shortfall,
            seen,
            ..LeaseRequest::default()
        };
        self.apply(vec![Op::RequestAllotment(WindowLeaseRequest { start: NOON, request })]);
        let record =
            self.0.record(BUCKET, region).filter(|record| (record.epoch, record.seq) == (epoch, seq));
        record.map(|record| record.burst.floor())
    }

    pub(super) fn left(&self) -> i64 {
        self.0
            .quota((0, BUCKET, KnownCapacity::default()), self.0.raft_time(), A)
            .map_or(-1, |view| view.left.floor())
    }
}

pub(super) fn without_reserve(size: u64) -> Policy {
    Policy { reserve: Reserve { rate: Fraction::NONE, burst: Fraction::NONE }, ..quota(size) }
}

#[test]
fn lost_requests_and_answers_lose_no_tokens() {
    let mut pool = QuotaCluster::new(without_reserve(1_000), 1);
    let first = pool.request(A, 1, 0, 200).unwrap();
    assert!(first >= 200);
    assert_eq!(pool.left(), 1_000 - first);
    // The answer is lost, so the store still counts no allotment.
    assert_eq!((pool.request(A, 2, 0, 0), pool.left()), (Some(0), 1_000));
    let second = pool.request(A, 3, 0, 200).unwrap();
    // The region returns 50 in a lost request and 10 in the next.
    assert_eq!((pool.request(A, 5, second - 60, 0), pool.left()), (Some(second - 60), 1_060 - second));
    // A duplicate of an older request changes nothing.
    assert_eq!((pool.request(A, 3, 0, 200), pool.left()), (None, 1_060 - second));
}

#[test]
fn a_region_gets_no_allotment_until_it_has_named_its_dataset() {
    let mut pool = QuotaCluster::new(without_reserve(1_000), 1);
    let held = pool.request(A, 1, 0, 200).unwrap();
    pool.apply(vec![Op::Join(Join { region: A, previous: 1, nonce: 2 })]);
    // Without this total the lease loop prepares no request either.
    assert_eq!(pool.0.allotment(BUCKET, A, 2), None);
    assert_eq!((pool.request(A, 2, 0, 200), pool.left()), (None, 1_000 - held));
    pool.apply(vec![Op::NameDataset {
        name: NameDataset { region: A, nonce: 2, dataset_id: 1 },
        stopped_in: None,
    }]);
    assert_eq!(pool.0.allotment(BUCKET, A, 2), Some(Tokens::whole(held)));
    assert!(pool.request(A, 3, held, 200).is_some_and(|total| total > held));
}

#[test]
fn an_allotment_survives_a_restart_but_not_data_loss() {
    let mut pool = QuotaCluster::new(without_reserve(1_000), 1);
    let had = pool.request(A, 1, 0, 200).unwrap();
    pool.join(A, 2, 1);
    assert_eq!((pool.request(A, 1, had - 150, 0), pool.left()), (Some(had - 150), 1_150 - had));
    pool.join(A, 3, 9);
    assert_eq!(
        (pool.request(A, 1, 0, 0), pool.left()),
        (Some(0), 1_150 - had),
        "the lost allotment is presumed spent"
    );
    assert!(pool.request(A, 2, 0, 10) >= Some(10), "the region gets a new allotment");
    // The pool ignores a region that has not identified its store's data.
    let join = Join { region: A, previous: pool.0.epoch(A).0, nonce: 4 };
    pool.apply(vec![Op::Join(join)]);
    assert_eq!(pool.request(A, 1, 0, 10), None);
}

#[test]
fn returned_tokens_go_to_a_waiting_region() {
    let mut pool = QuotaCluster::new(without_reserve(10), 1);
    let all = pool.request(A, 1, 0, 10).unwrap();
    assert_eq!((all, pool.request(B, 1, 0, 3)), (10, Some(0)));
    let view = pool.0.quota((0, BUCKET, KnownCapacity::default()), pool.0.raft_time(), A).unwrap();
    assert!(view.others_wait && view.unspent_here == Tokens::whole(10), "{view:?}");
    assert_eq!(pool.request(A, 2, 5, 0), Some(5));
    let record = pool.0.record(BUCKET, B).unwrap();
    assert_eq!((record.burst, record.push), (Tokens::whole(3), 1));
    assert_eq!(pool.left(), 2);
}

#[test]
fn an_unused_reserve_can_be_returned_once() {
    let mut pool = QuotaCluster::new(quota(1_000), 1);
    let (left, reserve) = (pool.left(), pool.0.limits().usable_reserve(0, A).unwrap().burst.floor());
    assert_eq!((pool.request(A, 1, -reserve, 0), pool.left()), (Some(-reserve), left + reserve));
    // The record must not expire, or the region could return its reserve twice.
    for _ in 0..100 {
        let stamp = Stamp { term: 1, raft_time: pool.0.raft_time() + Micros::seconds(10) };
        pool.0.apply(1, &Entry { stamp, ops: vec![] });
    }
    assert_eq!((pool.request(A, 2, -reserve, 0), pool.left()), (Some(-reserve), left + reserve));
    // A store that lost its data has forgotten the return, and has no reserve in this window.
    pool.join(A, 2, 9);
    assert_eq!((pool.request(A, 1, 0, 0), pool.left()), (Some(0), left + reserve));
}

/// A log of 0.4.0 must replay to the state that it had.
#[test]
fn the_former_feature_level_drops_a_return_with_the_store_s_data() {
    let mut pool = QuotaCluster::at(LEVEL_RECOVERS_LOST_TOKENS - 1, quota(1_000), 1);
    let (left, reserve) = (pool.left(), pool.0.limits().usable_reserve(0, A).unwrap().burst.floor());
    assert_eq!(pool.request(A, 1, -reserve, 0), Some(-reserve));
    pool.join(A, 2, 9);
    assert_eq!((pool.request(A, 1, 0, 0), pool.left()), (Some(0), left));
}

/// A region returns its reserve and then the quota shrinks. The total must fit the new quota.
#[test]
fn a_reserve_returned_before_a_reduction_is_not_counted_twice() {
    let mut pool = QuotaCluster::new(quota(1_000), 1);
    let reserve = pool.0.limits().usable_reserve(0, A).unwrap().burst.floor();
    assert_eq!(pool.request(A, 1, -reserve, 0), Some(-reserve));
    let set = SetPolicies { expected: None, policies: vec![quota(100)] };
    pool.apply(vec![Op::Legacy(LegacyOp::SetPolicies(set))]);
    let version = pool.0.version();
    pool.apply([A, B].map(|region| Op::Ack { ack: Ack { region, version }, reached: None }).to_vec());
    let stamp = Stamp { term: 1, raft_time: pool.0.raft_time() + Micros::seconds(70) };
    pool.0.apply(1, &Entry { stamp, ops: vec![] });
    let others = pool.0.limits().usable_reserve(0, B).unwrap().burst.floor();
    let got = pool.request(B, 1, 0, 1_000).unwrap();
    assert_eq!(got + others, 100);
    // The region that returned too much ends with no tokens.
    assert_eq!(
        pool.request(A, 2, -reserve, 1_000).unwrap()
            + pool.0.limits().usable_reserve(0, A).unwrap().burst.floor(),
        0
    );
}

/// A bucket that has expired early starts from this total.
#[test]
fn a_region_reads_the_total_that_the_pool_counts_for_its_data() {
    let mut pool = QuotaCluster::new(without_reserve(100), 1);
    let counted = |pool: &QuotaCluster| pool.0.allotment(BUCKET, A, pool.0.epoch(A).0).map(Tokens::floor);
    assert_eq!(counted(&pool), Some(0));
    assert!(pool.request(A, 1, 0, 30) >= Some(30));
    assert_eq!(pool.request(A, 2, 30, 0), Some(30), "A returned the rest");
    pool.join(A, 2, 1);
    assert_eq!(counted(&pool), Some(30));
    assert_eq!((pool.request(A, 1, 30, 0), pool.left()), (Some(30), 70));
    pool.join(A, 3, 9);
    assert_eq!(counted(&pool), Some(0), "other data starts a new count");
    let join = Join { region: A, previous: pool.0.epoch(A).0, nonce: 4 };
    pool.apply(vec![Op::Join(join)]);
    assert_eq!(counted(&pool), None);
}

#[test]
fn a_reduction_overdraws_a_window_that_has_allotted_more() {
    for (size, is_overdrawn) in [(30, false), (29, true)] {
        let mut pool = QuotaCluster::new(without_reserve(100), 1);
        pool.request(A, 1, 0, 30);
        assert_eq!(pool.request(A, 2, 30, 0), Some(30));
        let set = SetPolicies { expected: None, policies: vec![without_reserve(size)] };
        pool.apply(vec![Op::Legacy(LegacyOp::SetPolicies(set))]);
        assert_eq!(pool.0.overdrawn_window(0, BUCKET).is_some(), is_overdrawn, "lowered to {size}");
    }
}
