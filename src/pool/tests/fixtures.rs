//! A two-region pool and builders for its operations.

use super::support::{policy, regions};
use crate::pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::Unit;
use quorate_quota::policy::*;

pub(crate) const BUCKET: BucketId = BucketId([9; 16]);
pub(crate) const A: RegionId = RegionId(0);
pub(crate) const B: RegionId = RegionId(1);

/// A cluster of two regions that have joined.
pub(crate) fn cluster(policies: Vec<Policy>) -> Pool {
    let mut pool = Pool::default();
    let mut ops = vec![Op::Found { regions: regions(2), policies }];
    ops.extend([A, B].map(|region| Op::Join(Join { region, previous: 0, nonce: 5 })));
    let applied = apply(&mut pool, 0, ops);
    assert_eq!(applied.policies, Some(PolicyOutcome::Set(1)));
    assert_eq!(applied.joined, [A, B]);
    pool
}

/// Applies operations this long after the last entry.
pub(crate) fn apply(pool: &mut Pool, millis: i64, ops: Vec<Op>) -> Applied {
    let raft_time = pool.raft_time() + Micros::millis(millis);
    let applied = pool.apply(1, &Entry { stamp: Stamp { term: 1, raft_time }, ops });
    assert_eq!(pool.check(), Ok(()));
    applied
}

pub(crate) fn limit(amount: u64, burst: u64, reserve_percent: u32) -> Policy {
    let fraction = Fraction::percent(reserve_percent);
    policy("p", amount, Unit::Second, burst, Mode::Strict, Reserve { rate: fraction, burst: fraction })
}

pub(crate) fn set(policies: Vec<Policy>) -> Vec<Op> {
    vec![Op::SetPolicies(SetPolicies { expected: None, policies })]
}

pub(crate) fn ack(region: RegionId, version: u64) -> Op {
    Op::Ack(Ack { region, version })
}

pub(crate) fn request(region: RegionId, seq: u64) -> LeaseRequest {
    let demand = Rate::per_second(50);
    let (want, largest_cost) = (Tokens::whole(50), Tokens::whole(1));
    LeaseRequest {
        region,
        epoch: 1,
        bucket: BUCKET,
        seq,
        demand,
        want,
        largest_cost,
        ..LeaseRequest::default()
    }
}

pub(crate) fn request_ops(pool: &Pool, request: LeaseRequest) -> Vec<Op> {
    let seen = Stamp { term: 1, raft_time: pool.raft_time() };
    vec![Op::RequestLease(LeaseRequest { seen, ..request })]
}

pub(crate) fn usable(pool: &Pool, region: RegionId) -> (i64, i64) {
    let share = pool.limits().usable_reserve(0, region).unwrap();
    (share.rate.0 / 1_000_000, share.burst.floor())
}

/// Renews for 12 s from store time 1,000 s.
pub(crate) fn renewal(region: RegionId, nonce: u64) -> Op {
    let (sent, length) = (Micros::seconds(1_000), Micros::seconds(12));
    Op::RenewLiveness(RenewLiveness { region, nonce, sent, length, distrusts_leases: false })
}

pub(crate) fn rate_ops(pool: &Pool, request: LeaseRequest) -> Vec<Op> {
    let request = LeaseRequest { seen: Stamp { term: 1, raft_time: pool.raft_time() }, ..request };
    let held_in = pool.record_incarnation(request.bucket, request.region);
    let (request, terms) =
        (RateRequest { request, ..RateRequest::default() }, RateTerms { held_in, ..RateTerms::default() });
    match pool.cluster().feature_level() {
        NAMES_INCARNATIONS.. => vec![Op::RequestTokens(request, Box::new(terms))],
        _ => vec![Op::RequestRate(request)],
    }
}

/// The last feature level at which token buckets have timed leases, and the newest.
pub(super) const LEVELS: [u32; 2] = [LEASES_STAY - 1, FEATURE_LEVEL];

/// A [`cluster`] at this feature level, whose stores have dataset 1.
pub(super) fn cluster_at(feature_level: u32, policy: Policy) -> Pool {
    let mut pool = cluster(vec![policy]);
    let data = [A, B].map(|region| Op::NameDataset(NameDataset { region, nonce: 5, data: 1 }));
    apply(&mut pool, 1, [Op::RaiseFeatureLevel(feature_level)].into_iter().chain(data).collect());
    pool
}

/// A [`cluster`] at this feature `level` whose regions are live, with dataset 1 and reported clocks.
pub(crate) fn live_cluster_of(policies: Vec<Policy>, level: u32, wall_clock: Micros) -> Pool {
    let mut pool = cluster(policies);
    let mut ops = vec![Op::RaiseFeatureLevel(level)];
    ops.extend([A, B].map(|region| Op::NameDataset(NameDataset { region, nonce: 5, data: 1 })));
    ops.extend([A, B].map(|region| Op::ReportClock(ClockReport { region, wall_clock })));
    ops.extend([A, B].map(|region| renewal(region, 5)));
    apply(&mut pool, 0, ops);
    pool
}

/// A lease request for a token bucket, as a live region sends it at the pool's feature level.
pub(super) fn live_request_ops(pool: &Pool, request: LeaseRequest) -> Vec<Op> {
    if !pool.cluster().leases_stay() {
        return request_ops(pool, request);
    }
    let (_, nonce) = pool.epoch(request.region);
    [renewal(request.region, nonce)].into_iter().chain(rate_ops(pool, request)).collect()
}
