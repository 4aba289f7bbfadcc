//! Allotments deny no caller while tokens remain, and grant no token twice. [`Net`] checks the quota on every
//! admission.

use super::net::*;
use super::support::*;
use crate::pool::*;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use crate::quota::policy::*;

const WAIT: Micros = Micros::millis(250);

pub(super) fn quota(quota: u64) -> Policy {
    let per = Period::Calendar(Unit::Hour);
    let limit = Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow });
    Policy { limit, ..policy("p", 1, Unit::Second, 1, Mode::Strict, Reserve::default()) }
}

pub(super) fn waiting(quota_size: u64, regions: usize) -> Net {
    let mut net = Net::apart(quota(quota_size), regions, 80);
    net.wait = WAIT;
    net.arrive(s(20), &mut |_, _, _| 0);
    net
}

/// Sends `count` simultaneous requests to a region. Returns how many it admits.
pub(super) fn spike(net: &mut Net, region: usize, count: usize) -> usize {
    let (from, mut left) = (net.outcomes.len(), count);
    let until = Micros(net.now) + s(1);
    net.arrive(until, &mut |_, i, _| if i == region { std::mem::take(&mut left) } else { 0 });
    net.outcomes[from..].iter().filter(|outcome| outcome.admitted).count()
}

#[test]
fn a_first_spike_is_admitted_in_any_region() {
    for (size, count) in [(1_000, 100), (20, 15), (10_000, 1_000), (50, 40), (5, 5)] {
        for (regions, region) in [(1, 0), (3, 0), (3, 1), (3, 2)] {
            let mut net = waiting(size, regions);
            assert_eq!(spike(&mut net, region, count), count, "{size}, region {region} of {regions}");
        }
    }
}

#[test]
fn an_idle_region_does_not_reduce_another_regions_spike() {
    let mut net = waiting(100, 3);
    assert_eq!(spike(&mut net, 1, 20), 20);
    let later = Micros(net.now) + s(30);
    net.arrive(later, &mut |_, _, _| 0);
    assert_eq!(spike(&mut net, 2, 70), 70);
}

#[test]
fn the_last_token_is_usable_anywhere() {
    for size in [4, 20, 100, 1_000] {
        for regions in [[0, 1, 2], [2, 1, 0], [1, 1, 1]] {
            let mut net = waiting(size, 3);
            let mut passed = 0;
            for region in regions {
                passed += spike(&mut net, region, size as usize / 4);
            }
            // Send single requests round-robin, one per second.
            let mut tries = 0;
            while passed < size as usize {
                passed += spike(&mut net, regions[tries % 3], 1);
                tries += 1;
                assert!(tries < 2 * size as usize + 10, "{passed} of {size} after {tries} more tries");
            }
            assert_eq!(spike(&mut net, 0, 3), 0);
        }
    }
}

#[test]
fn steady_demand_below_the_quota_is_never_denied() {
    // Random arrivals at 80% of an hourly quota, spread over the regions by weight.
    for (size, shares) in [(7_200, [1, 1, 1]), (7_200, [8, 1, 1]), (72_000, [0, 0, 1]), (720, [1, 3, 1])] {
        let mut net = waiting(size, 3);
        let all: i64 = shares.iter().sum();
        // In millionths of a request in each step.
        let rate = size as i64 * STEP * 80 / 100 / 3_600;
        net.arrive(s(920), &mut |rng, region, _| {
            usize::from(rng.int(0, 999_999) < rate * shares[region] / all)
        });
        let denied = net.outcomes.iter().filter(|outcome| !outcome.admitted).count();
        println!(
            "{size} {shares:?}: {denied} of {} denied, {} lease requests",
            net.outcomes.len(),
            net.lease_requests
        );
        assert_eq!(denied, 0, "of {} requests on {size}, {shares:?}", net.outcomes.len());
    }
}

#[test]
fn unspent_tokens_return_after_a_partition() {
    let mut net = waiting(1_000, 3);
    assert_eq!(spike(&mut net, 2, 30), 30);
    net.partitioned = Some(2);
    let alone = spike(&mut net, 2, 20);
    assert_eq!(alone, 20, "the partitioned region spends its allotment");
    let others = spike(&mut net, 0, 1_000);
    assert!(others + alone + 30 < 1_000, "{others}");
    net.heal();
    let mut rest = 0;
    for _ in 0..10 {
        rest += spike(&mut net, 1, 1_000 - alone - others);
    }
    assert_eq!(30 + alone + others + rest, 1_000);
}

#[test]
fn demand_of_twice_the_quota_uses_all_of_it() {
    for weights in [[2, 0, 0], [0, 0, 2], [1, 1, 1]] {
        let mut net = waiting(3_000, 3);
        let count: i64 = weights.iter().sum();
        net.offer(s(80), &|region, _| 100 * weights[region] / count);
        let passed = net.outcomes.iter().filter(|outcome| outcome.admitted).count();
        assert_eq!(passed, 3_000, "{weights:?}");
    }
}

pub(super) const NOON: Micros = Micros::seconds(1_709_208_000);
pub(super) const A: RegionId = RegionId(0);
pub(super) const B: RegionId = RegionId(1);

/// A pool of two regions, without a network.
pub(super) struct QuotaCluster(pub(super) Pool);

impl QuotaCluster {
    /// `data` identifies the data in both stores.
    pub(super) fn new(policy: Policy, data: u64) -> Self {
        let mut pool = Self(Pool::default());
        pool.apply(vec![
            Op::Found { regions: regions(2), policies: vec![policy] },
            Op::RaiseFeatureLevel(FEATURE_LEVEL),
        ]);
        for region in [A, B] {
            pool.apply(vec![Op::ReportClock(ClockReport { region, wall_clock: NOON })]);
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
        self.apply(vec![Op::Join(join), Op::StoreData(StoreData { region, nonce, data })]);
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
        self.0.quota(0, BUCKET, self.0.raft_time(), A).map_or(-1, |view| view.left.floor())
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
    let view = pool.0.quota(0, BUCKET, pool.0.raft_time(), A).unwrap();
    assert!(view.others_wait && view.claimed == Tokens::whole(10), "{view:?}");
    assert_eq!(pool.request(A, 2, 5, 0), Some(5));
    let record = pool.0.record(BUCKET, B).unwrap();
    assert_eq!((record.burst, record.push), (Tokens::whole(3), 1));
    assert_eq!(pool.left(), 2);
}

#[test]
fn an_unused_reserve_can_be_returned_once() {
    let mut pool = QuotaCluster::new(quota(1_000), 1);
    let (left, reserve) = (pool.left(), pool.0.usable_reserve(0, A).unwrap().burst.floor());
    assert_eq!((pool.request(A, 1, -reserve, 0), pool.left()), (Some(-reserve), left + reserve));
    // The record must not expire, or the region could return its reserve twice.
    for _ in 0..100 {
        let stamp = Stamp { term: 1, raft_time: pool.0.raft_time() + Micros::seconds(10) };
        pool.0.apply(1, &Entry { stamp, ops: vec![] });
    }
    assert_eq!((pool.request(A, 2, -reserve, 0), pool.left()), (Some(-reserve), left + reserve));
    // A store that lost its data has forgotten the return.
    pool.join(A, 2, 9);
    assert_eq!((pool.request(A, 1, 0, 0), pool.left()), (Some(0), left));
}

/// A region returns its reserve and then the quota shrinks. The total must fit the new quota.
#[test]
fn a_reserve_returned_before_a_reduction_is_not_counted_twice() {
    let mut pool = QuotaCluster::new(quota(1_000), 1);
    let reserve = pool.0.usable_reserve(0, A).unwrap().burst.floor();
    assert_eq!(pool.request(A, 1, -reserve, 0), Some(-reserve));
    let set = SetPolicies { expected: None, policies: vec![quota(100)] };
    pool.apply(vec![Op::SetPolicies(set)]);
    let version = pool.0.version();
    pool.apply([A, B].map(|region| Op::Ack(Ack { region, version })).to_vec());
    let stamp = Stamp { term: 1, raft_time: pool.0.raft_time() + Micros::seconds(70) };
    pool.0.apply(1, &Entry { stamp, ops: vec![] });
    let others = pool.0.usable_reserve(0, B).unwrap().burst.floor();
    let got = pool.request(B, 1, 0, 1_000).unwrap();
    assert_eq!(got + others, 100);
    // The region that returned too much ends with no tokens.
    assert_eq!(
        pool.request(A, 2, -reserve, 1_000).unwrap() + pool.0.usable_reserve(0, A).unwrap().burst.floor(),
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
        pool.apply(vec![Op::SetPolicies(set)]);
        assert_eq!(pool.0.overdrawn_window(0, BUCKET).is_some(), is_overdrawn, "lowered to {size}");
    }
}
