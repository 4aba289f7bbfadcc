//! Why a request is denied. Most have a cost of 600 on a limit of 1,000, of which the pool has granted 700.

use crate::active::{ActivePolicies, ActivePolicy};
use crate::calls::Call;
use crate::demand::{BucketDemand, RequestState};
use crate::faults::Losses;
use crate::testing::{self, Region};
use crate::{Core, Decide as _};
use futures::FutureExt as _;
use quorate_fixtures::cluster::{A, B, apply, limit, live_cluster_of, rate_ops, request, set};
use quorate_fixtures::staying;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, DatasetOrigin, Lease, LeaseEnd, ReserveShape};
use quorate_quota::counted::CountKind;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::matching::{Request, Subject, bucket_id};
use quorate_quota::policy::{Fraction, Mode, OnPartition, Policy, Reserve, Share};
use quorate_quota::verdict::Reason;
use quorate_store::{Install, KeptLease, Prepare, Store as _};
use std::sync::Arc;

const POLICY: u32 = 1;

fn yearly(wait: Micros) -> Policy {
    let quota = Quota { quota: 1_000, per: Period::Calendar(Unit::Year), algorithm: Algorithm::FixedWindow };
    Policy { limit: Limit::Quota(quota), ..testing::policy("tenant", Mode::Strict, wait) }
}

/// An untouched pool, and the tenant's bucket in it.
async fn founded(policy: Policy) -> (Pool, Arc<BucketDemand>) {
    let probe = Region::with_time(&[Policy { wait: Micros::ZERO, ..policy.clone() }]);
    probe.check("tenant", 600).await;
    // The pool numbers its policies from 0, and a test region from 1.
    let pool = live_cluster_of(vec![limit(1, 1, 0), policy], FEATURE_LEVEL, testing::wall());
    (pool, probe.core.demand().take_flagged().pop().expect("the bucket is flagged"))
}

/// `A` is the region of the tests, and has yet to install its allotment. `B` reports its own as spent.
async fn allotted_to(region: RegionId) -> (Pool, BucketId) {
    let (mut pool, demand) = founded(yearly(Micros::ZERO)).await;
    let (bucket, start) = (demand.bucket, demand.window.unwrap().start);
    let (tokens, seen) = (Tokens::whole(700), Stamp { term: 1, raft_time: pool.raft_time() });
    let plain =
        |seq| LeaseRequest { policy: POLICY, bucket, seen, want: Tokens::ZERO, ..request(region, seq) };
    let spent = (region == B).then(|| LeaseRequest { held_burst: tokens, ..plain(2) });
    for request in [LeaseRequest { want: tokens, shortfall: tokens, ..plain(1) }].into_iter().chain(spent) {
        apply(&mut pool, 0, vec![Op::RequestAllotment(WindowLeaseRequest { start, request })]);
    }
    assert_eq!(pool.allotment(bucket, region, 1), Some(tokens));
    (pool, bucket)
}

/// The member of `A`. With `None` it cannot read its pool, as while Raft applies an entry.
fn member(pool: Option<Pool>, policy: Policy) -> Region {
    let wire =
        |core: Core| core.with_pool(move |read| pool.iter().for_each(|pool| read(pool, pool.raft_time(), A)));
    Region::wired(&[policy], Micros::ZERO, wire).knowing_time()
}

async fn reason(region: &Region) -> Reason {
    let denied = region.check("tenant", 600).await.limits.remove(0);
    assert!(denied.reason == Reason::OverLimit || denied.retry_after.unwrap() <= Micros::seconds(60));
    denied.reason
}

#[tokio::test(start_paused = true)]
async fn a_member_counts_an_allotment_on_its_way_while_its_pool_is_busy() {
    for (region, expected) in [(A, Reason::NoLease), (B, Reason::OverLimit)] {
        let ((pool, bucket), member) = (allotted_to(region).await, member(None, yearly(Micros::ZERO)));
        member.check("tenant", 600).await;
        let demand = member.core.demand().get(POLICY, &bucket).unwrap();
        demand.set_reach(pool.reach(POLICY, bucket, pool.raft_time(), A));
        for has_timed_out in [false, true] {
            demand.set_blocked(has_timed_out);
            assert_eq!(reason(&member).await, expected);
        }
    }
}

/// The pool follows a change before the policies in force do, and a request keeps those that it began with.
#[tokio::test(start_paused = true)]
async fn a_pool_that_has_gone_with_its_limit_does_not_count_as_spent() {
    let quota = Quota { quota: 1_000, per: Period::Length { seconds: 20 }, algorithm: Algorithm::SlidingLog };
    let sliding = Policy { limit: Limit::Quota(quota), ..yearly(Micros::ZERO) }.as_written();
    let split = Policy { mode: Mode::Split, ..sliding.clone() };
    let bucket = testing::policy("tenant", Mode::Strict, Micros::ZERO);
    let unlimited = Policy { limit: Limit::Unlimited, ..bucket.clone() };
    for (before, after) in [(sliding.clone(), Some(split)), (sliding, None), (bucket, Some(unlimited))] {
        let mut pool = live_cluster_of(vec![limit(1, 1, 0), before.clone()], FEATURE_LEVEL, testing::wall());
        let unchanged = pool.clone();
        let applied = apply(&mut pool, 0, set([limit(1, 1, 0)].into_iter().chain(after.clone()).collect()));
        assert!(matches!(applied.policies, Some(PolicyOutcome::Set(_))));
        for is_sole in [true, false] {
            let remaining = async |pool: &Pool| {
                let member = member(Some(pool.clone()), before.clone());
                member.set_sole(is_sole);
                let charged = member.check("tenant", 2).await.limits[0].remaining;
                [charged, member.check("tenant", -1).await.limits[0].remaining]
            };
            let expected = remaining(&unchanged).await;
            assert!(expected[0] > 300, "the pool counts: {expected:?}");
            assert_eq!(remaining(&pool).await, expected, "sole: {is_sole}, {after:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_decides_alone_beside_a_busy_pool_admits_only_what_is_unspent() {
    for (region, expected) in [(A, true), (B, false)] {
        let local = Policy { on_partition: Some(OnPartition::Local), ..yearly(Micros::ZERO) };
        let ((pool, bucket), member) = (allotted_to(region).await, member(None, local));
        member.check("tenant", 600).await;
        let demand = member.core.demand().get(POLICY, &bucket).unwrap();
        demand.set_reach(pool.reach(POLICY, bucket, pool.raft_time(), A));
        member.core.faults().set_cut_off(true);
        let is_allowed = member.check("tenant", 600).await.limits[0].allowed;
        assert_eq!(is_allowed, expected, "allotted to {region:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_times_out_beside_a_busy_pool_lacks_its_lease() {
    let member = member(None, yearly(Micros::seconds(1)));
    let grant = async { member.core.demand().take_flagged()[0].set_pool_level(Tokens::whole(250)) };
    assert_eq!(tokio::join!(biased; reason(&member), grant).0, Reason::NoLease);
}

#[tokio::test(start_paused = true)]
async fn a_replica_counts_an_allotment_on_its_way_although_its_news_is_old() {
    for (region, expected) in [(A, Reason::NoLease), (B, Reason::OverLimit)] {
        let (pool, bucket) = allotted_to(region).await;
        let replica =
            Region::wired(&[yearly(Micros::millis(300))], Micros::ZERO, Core::for_replica).knowing_time();
        let reach = pool.reach(POLICY, bucket, pool.raft_time(), A);
        let news = [(bucket, reach.level(), Some(reach), false)];
        replica.core.pool().remote().unwrap().set_levels(news.into_iter());
        assert_eq!(reason(&replica).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_its_member_does_not_take_a_returned_reserve_for_a_spent_quota() {
    let demand = founded(yearly(Micros::ZERO)).await.1;
    let replica = Region::wired(&[yearly(Micros::ZERO)], Micros::ZERO, Core::for_replica).knowing_time();
    let window = demand.window.unwrap();
    let shape = replica.core.active().policy(POLICY).unwrap().shape_in(window);
    let has_returned_all = Prepare {
        bucket: demand.bucket,
        shape,
        initial: AbsentBucket::Window(replica.core.time().for_store(window).unwrap()),
        seq: 1,
        keep: KeptLease::Allotment { tokens: Tokens::ZERO, counted: -shape.cap },
    };
    assert!(replica.store.prepare(vec![has_returned_all]).await.unwrap().1[0].burst < Tokens::ZERO);
    replica.core.faults().set_cut_off(true);
    assert_eq!(reason(&replica).await, Reason::NoLease);
}

#[tokio::test(start_paused = true)]
async fn a_token_bucket_counts_a_grant_that_came_too_late() {
    let limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Minute, burst: 1_000 });
    let policy = Policy { limit, ..yearly(Micros::seconds(1)) };
    let ((mut pool, demand), tokens) = (founded(policy.clone()).await, Tokens::whole(700));
    let (bucket, want, shortfall) = (demand.bucket, tokens, tokens);
    let ops = rate_ops(&pool, LeaseRequest { policy: POLICY, bucket, want, shortfall, ..request(A, 1) });
    apply(&mut pool, 0, ops);
    assert!(pool.reach(POLICY, bucket, pool.raft_time(), A).level() < Tokens::whole(300));
    assert_eq!(reason(&member(Some(pool), policy)).await, Reason::NoLease);
}

#[tokio::test(start_paused = true)]
async fn tokens_that_do_not_come_are_spent_only_if_other_requests_compete_for_them() {
    for (has_rival, expected) in [(false, Reason::NoLease), (true, Reason::OverLimit)] {
        let limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Minute, burst: 1_000 });
        let policy = Policy { limit, ..yearly(Micros::seconds(5)) };
        let member = member(Some(founded(policy.clone()).await.0), policy);
        let mut request = std::pin::pin!(reason(&member));
        let found = loop {
            if let Some(found) = (&mut request).now_or_never() {
                break found;
            }
            // The lease loop has got nothing, although the pool shows all of its tokens.
            let demand = member.core.demand().take_flagged().pop().expect("the bucket is flagged");
            demand.count_verdict(Tokens::whole(has_rival.into()), true, true);
            demand.set_request_state(RequestState::Idle);
        };
        assert_eq!(found, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_asks_its_member_before_it_denies_a_cost_that_can_never_pass() {
    let (pool, bucket) = allotted_to(B).await;
    let replica = Region::wired(&[yearly(Micros::ZERO)], Micros::ZERO, Core::for_replica).knowing_time();
    let (remote, reach) =
        (replica.core.pool().remote().unwrap(), pool.reach(POLICY, bucket, pool.raft_time(), A));
    // Young enough for a request that passes.
    remote.set_levels([(bucket, Tokens::whole(950), None, false)].into_iter());
    tokio::time::sleep(Micros::seconds(1).to_duration()).await;
    let member = async {
        tokio::time::sleep(Micros::millis(20).to_duration()).await;
        assert_eq!(remote.take_inquiries(), [(POLICY, bucket)]);
        remote.set_levels([(bucket, reach.level(), Some(reach), false)].into_iter());
    };
    let denied = tokio::join!(replica.check("tenant", 1_001), member).0.limits.remove(0);
    assert!(denied.remaining <= 300, "{denied:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_hears_of_a_quota_s_repayment_asks_about_the_credit_before_it_denies() {
    let ((untouched, _), (spent, bucket)) = (founded(yearly(Micros::ZERO)).await, allotted_to(B).await);
    let [full, low] = [untouched, spent].map(|pool| pool.reach(POLICY, bucket, pool.raft_time(), A));
    let endless = Quota { quota: 1_000, per: Period::Never, algorithm: Algorithm::FixedWindow };
    let credit = Policy { name: "credit".into(), limit: Limit::Quota(endless), ..yearly(Micros::ZERO) };
    let plan = Policy { then: Some("credit".into()), ..yearly(Micros::ZERO) };
    let replica = Region::wired(&[plan, credit], Micros::ZERO, Core::for_replica).knowing_time();
    let remote = replica.core.pool().remote().unwrap();
    let tell = |inquiries: &[(u32, BucketId)], [quota, credit]: [Reach; 2]| {
        let reach = |policy| if policy == POLICY { quota } else { credit };
        remote.set_levels(inquiries.iter().map(|&(of, id)| (id, reach(of).level(), Some(reach(of)), false)));
    };
    replica.check("tenant", 0).await;
    tell(&remote.take_inquiries(), [full, low]);
    // The second news is the newer one.
    tokio::time::sleep(Micros::millis(1).to_duration()).await;
    tell(&[(POLICY, bucket)], [low, full]);

    let member = async {
        loop {
            tokio::time::sleep(Micros::millis(1).to_duration()).await;
            tell(&remote.take_inquiries(), [low, full]);
        }
    };
    let verdict = tokio::select! { verdict = replica.check("tenant", 900) => verdict, () = member => return };
    assert_eq!(verdict.binding().map(|limit| limit.reason), Some(Reason::NoLease), "{verdict:?}");
}

#[tokio::test(start_paused = true)]
async fn the_times_of_a_quota_count_from_the_end_of_the_wait() {
    let member = member(None, yearly(Micros::millis(300)));
    let before = member.check("tenant", 0).await.limits[0].until_full.unwrap();
    let after = member.check("tenant", 600).await.limits[0].until_full.unwrap();
    assert!(after <= before - Micros::millis(290), "{before:?} and then {after:?}");
}
#[tokio::test(start_paused = true)]
async fn a_cut_off_region_goes_by_the_permits_in_use_and_not_by_the_pool() {
    let (ttl, none) = (Micros::seconds(60), Fraction::percent(0));
    let (limit, reserve) =
        (Limit::Concurrent(Concurrent { permits: 3, ttl }), Reserve { rate: none, burst: none });
    let policy = Policy { limit, reserve, ..yearly(Micros::ZERO) };
    let one = Request { domain: "api", subject: Subject::Attributes(&[("tenant", "7")]), cost: 1 };
    let bucket = CountKind::Permits.bucket_id(bucket_id("tenant", [("tenant", "7")]), ttl);
    // In the first case the store has returned two, and the pool has not heard of it.
    for (held, expected) in [(1, Reason::NoLease), (3, Reason::OverLimit)] {
        let mut pool =
            live_cluster_of(vec![self::limit(1, 1, 0), policy.clone()], FEATURE_LEVEL, testing::wall());
        let (want, seen) = (Tokens::whole(3), Stamp { term: 1, raft_time: pool.raft_time() });
        let asked = LeaseRequest { policy: POLICY, bucket, want, seen, demand: Rate(1), ..request(A, 1) };
        apply(&mut pool, 0, vec![Op::RequestLease(asked)]);
        assert_eq!(pool.reach(POLICY, bucket, pool.raft_time(), A).counted(), want);

        let region = member(Some(pool), policy.clone());
        let end = LeaseEnd::At(region.store.memory.now() + ttl + ttl);
        let lease = Lease { seq: 1, burst: Tokens::whole(held), end, ..Lease::default() };
        let permits = region.core.active().policy(POLICY).map(|active| active.allowance(ttl));
        let install =
            Install { bucket, shape: ReserveShape::default(), initial: AbsentBucket::Full, lease, permits };
        region.store.install(vec![install]).await.unwrap();
        region.core.faults().set_cut_off(true);
        let acquire =
            async || region.limiter.call(&one, Call::ACQUIRE).await.unwrap().verdict.limits[0].reason;
        for _ in 0..held {
            assert_eq!(acquire().await, Reason::Ok);
        }
        assert_eq!(acquire().await, expected, "with {held} in use");
    }
}

/// The region notices the cut late, so time has run on in its copy of the pool.
#[tokio::test(start_paused = true)]
async fn a_region_that_finds_itself_away_counts_the_use_of_its_lease_once() {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(10) };
    let policy =
        Policy { on_partition: Some(OnPartition::Local), ..testing::policy("tenant", mode, Micros::ZERO) };
    let bucket = bucket_id("tenant", [("tenant", "7")]);
    for (silent_seconds, away) in [(1, vec![]), (5, vec![A])] {
        let mut pool = live_cluster_of(vec![limit(1, 1, 0), policy.clone()], FEATURE_LEVEL, testing::wall());
        let want = Tokens::whole(200);
        staying::ask(&mut pool, LeaseRequest { policy: POLICY, bucket, want, ..request(A, 1) });
        let record = pool.lease(bucket, A).expect("a lease").clone();
        assert!(record.granted >= want, "{record:?}");
        staying::live(&mut pool, silent_seconds, &[B]);
        assert_eq!(Vec::from_iter(pool.cluster().away(pool.raft_time())), away);

        let region = member(Some(pool), policy.clone());
        let lease = record.lease(LeaseEnd::At(region.store.memory.now() + Micros::seconds(60)));
        let shape = region.core.active().policy(POLICY).expect("the policy").shape;
        let install = Install { bucket, shape, initial: AbsentBucket::Full, lease, permits: None };
        region.store.install(vec![install]).await.unwrap();
        assert!(region.check("tenant", 150).await.allowed);

        region.core.faults().set_cut_off(true);
        let rest = region.check("tenant", 245).await;
        assert!(rest.allowed, "250 of 400 are left after {silent_seconds} s: {rest:?}");
        assert_eq!(region.check("tenant", 10).await.limits[0].reason, Reason::OverLimit);
    }
}

#[tokio::test(start_paused = true)]
async fn a_split_share_that_is_still_to_come_adds_to_a_lost_one_and_gives_a_retry() {
    let policy = testing::policy("tenant", Mode::Split, Micros::ZERO);
    let (region, start) = (Region::new(std::slice::from_ref(&policy)), Micros::seconds(1_000));
    let (core, division) = (&region.core, policy.divide(&["here".into(), "there".into()]).unwrap());
    let usable = Share { burst: Tokens::whole(10), ..division.shares[0] };
    let mut active =
        ActivePolicy::new(POLICY, Arc::new(policy), Some(&division), usable, None, core.metrics());
    active.settled_share = division.shares[0];
    core.activate(ActivePolicies::new(2, vec![active], true, core.metrics()));
    assert!(region.check("tenant", 10).await.allowed);

    let denied = region.check("tenant", 195).await.limits.remove(0);
    assert_eq!(denied.reason, Reason::OverLimit);
    assert!(denied.retry_after.is_some(), "{denied:?}");

    // Now the ten tokens may not be the tenant's own use.
    core.faults().set_losses(Losses::default(), DatasetOrigin { start, full: false });
    assert_eq!(region.check("tenant", 195).await.limits[0].reason, Reason::Withheld);
}
