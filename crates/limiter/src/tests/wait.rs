//! Which requests wait, in a region whose leases never arrive.

use crate::calls::Call;
use crate::demand::{Queue, RequestState};
use crate::policy::active::{ActivePolicies, ActivePolicy};
use crate::testing::{self, Region};
use crate::{Core, Decide as _};
use futures::FutureExt as _;
use quorate_pool::{Pool, Reach, RegionId};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Fraction, Mode, OnPartition, OnStoreFailure, Policy, Share};
use quorate_quota::verdict::{Reason, Verdict};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The reserve is 10, and a lease takes a minute.
fn far_region(policy: Policy) -> Region {
    let region = Region::new(&[policy]);
    region.core.pool().set_lease_times(Micros::seconds(60), Micros::seconds(60));
    region
}

fn waiting(seconds: i64) -> Policy {
    testing::policy("tenant", Mode::Strict, Micros::seconds(seconds))
}

/// The verdict, unless the request waits.
fn at_once(region: &Region, cost: i64, deadline_s: Option<u64>) -> Option<Verdict> {
    let subject = Subject::Attributes(&[("tenant", "7")]);
    let request = Request { domain: "api", subject, cost };
    let call = Call { deadline: deadline_s.map(Duration::from_secs), ..Call::CHECK };
    region.limiter.call(&request, call).now_or_never().map(|answer| answer.unwrap().verdict)
}

#[tokio::test(start_paused = true)]
async fn a_request_with_too_little_time_is_answered_at_once_and_starts_the_lease() {
    for (wait, deadline) in [(100, Some(5)), (5, None), (5, Some(100))] {
        let region = far_region(waiting(wait));
        let denied = at_once(&region, 50, deadline).expect("no wait").limits.remove(0);
        assert_eq!((denied.reason, denied.retry_after), (Reason::NoLease, Some(Micros::seconds(60))));
        let demand = region.core.demand().take_flagged().pop().expect("the bucket is flagged");
        assert_eq!(demand.take_sample().denied, Tokens::whole(50));
    }
}

#[tokio::test(start_paused = true)]
async fn a_cost_above_one_limit_draws_no_lease_for_another() {
    for (burst, denied) in [(49, 0), (50, 50)] {
        let limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Second, burst });
        let small = Policy { limit, ..testing::policy("small", Mode::Split, Micros::ZERO) };
        let region = Region::new(&[waiting(0), small]);
        assert!(!region.check_all(&["tenant", "small"], 50).await.allowed);
        let demand = region.core.demand().take_flagged().pop().expect("the bucket is flagged");
        assert_eq!(demand.take_sample().denied, Tokens::whole(denied), "beside a burst of {burst}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_if_its_tokens_can_come_in_time() {
    assert_eq!(at_once(&far_region(waiting(100)), 50, Some(100)), None, "by a lease");
    assert_eq!(at_once(&Region::new(&[waiting(5)]), 50, Some(1)), None, "no lease has been timed yet");

    let limit = Limit::TokenBucket(TokenBucket { amount: 100, per: Unit::Second, burst: 400 });
    let refilling = far_region(Policy { limit, ..waiting(30) });
    assert!(at_once(&refilling, 10, None).is_some_and(|verdict| verdict.allowed));
    assert_eq!(at_once(&refilling, 10, None), None, "by refill");
}

#[tokio::test(start_paused = true)]
async fn a_decision_counts_as_waited_only_for_the_limit_that_held_it() {
    let region = Region::new(&[waiting(5), testing::policy("split", Mode::Split, Micros::ZERO)]);
    assert!(region.check_all(&["tenant", "split"], 1).await.allowed);
    assert!(region.check("tenant", 0).await.allowed);
    assert!(!region.check("tenant", 401).await.allowed, "no lease could cover it");
    assert!(!region.check_all(&["tenant", "split"], 50).await.allowed, "no lease arrives");
    region.report("tenant", 1).await;

    let decisions = region.core.meter().read().decisions;
    assert_eq!([1, 2].map(|id| (decisions[&id].all, decisions[&id].waited)), [(4, 1), (1, 0)]);
    let text = region.core.metrics().encode().unwrap();
    for (policy, waited) in [("tenant", 1), ("split", 0)] {
        let line =
            format!("quorate_decisions_waited_total{{region=\"here\",policy=\"{policy}\"}} {waited}\n");
        assert!(text.contains(&line), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_denial_stands_only_if_its_retry_was_certainly_not_charged() {
    for is_late in [false, true] {
        let region = Region::new(&[Policy { on_store_failure: OnStoreFailure::Deny, ..waiting(5) }]);
        let mut request = std::pin::pin!(region.check("tenant", 50));
        assert!((&mut request).now_or_never().is_none(), "it waits");
        if is_late { &region.store.late } else { &region.store.down }.store(true, Ordering::Relaxed);

        let verdict = request.await;
        assert_eq!((verdict.allowed, verdict.is_uncertain), (false, is_late));
        assert_eq!(verdict.limits[0].reason == Reason::StoreUnavailable, is_late);
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_asks_once_more_if_the_pool_has_what_the_store_lacks() {
    for (pool, expected) in [(39, 1), (40, 2)] {
        let region = Region::new(&[waiting(5)]);
        let mut request = std::pin::pin!(region.check("tenant", 50));
        let mut asked = 0;
        while (&mut request).now_or_never().is_none() {
            // The lease loop finds no need, as if it had counted tokens that were spent.
            let demand = region.core.demand().take_flagged().pop().expect("the bucket is flagged");
            demand.set_pool_level(Tokens::whole(pool));
            demand.set_request_state(RequestState::Idle);
            asked += 1;
        }
        assert_eq!(asked, expected, "the store has 10, and the pool {pool}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_goes_on_waiting_if_the_lease_loop_has_decided_without_it() {
    let region = Region::new(&[waiting(5)]);
    assert_eq!(at_once(&region, 50, None), None);
    let demand = region.core.demand().take_flagged().pop().expect("the bucket is flagged");
    // Only other regions have tokens.
    demand.set_pool_level(Tokens::ZERO);
    assert_eq!(demand.take_sample().queued, Tokens::ZERO);
    let mut request = std::pin::pin!(region.check("tenant", 50));
    assert!((&mut request).now_or_never().is_none());
    demand.set_request_state(RequestState::Idle);
    assert!((&mut request).now_or_never().is_none(), "the lease loop has not seen it");

    assert_eq!((region.core.demand().take_flagged().len(), demand.take_sample().queued.floor()), (1, 50));
    demand.set_request_state(RequestState::Idle);
    assert!((&mut request).now_or_never().is_some_and(|verdict| !verdict.allowed));
}

#[tokio::test(start_paused = true)]
async fn only_requests_of_its_own_fill_a_daemon_s_queue() {
    for (queue, waits) in [(Queue::Here, false), (Queue::Reported, true)] {
        let region = Region::new(&[waiting(5)]);
        assert_eq!(at_once(&region, 50, None), None);
        let demand = region.core.demand().take_flagged().pop().expect("the bucket is flagged");

        let _all = demand.queue(queue, Tokens::whole(400));
        assert_eq!(at_once(&region, 50, None).is_none(), waits, "{queue:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_overdraft_that_grows_during_the_wait_adds_no_tokens() {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(10) };
    let policy = testing::policy("tenant", mode, Micros::seconds(5));
    let (region, division) = (
        Region::new(std::slice::from_ref(&policy)),
        policy.divide(&["here".into(), "there".into()]).unwrap(),
    );
    let activate = |share| {
        let metrics = region.core.metrics();
        let active = ActivePolicy::new(1, Arc::new(policy.clone()), Some(&division), share, None, metrics);
        region.core.activate(ActivePolicies::new(1, vec![active], true, metrics));
    };
    activate(Share { overdraft: Tokens::ZERO, ..division.shares[0] });
    let mut request = std::pin::pin!(region.check("tenant", 50));
    assert!((&mut request).now_or_never().is_none(), "it waits");

    activate(division.shares[0]);
    region.core.demand().take_flagged().pop().expect("the bucket is flagged").notify_installed();
    assert_eq!(request.await.limits[0].remaining, 10, "the reserve");
}

#[tokio::test(start_paused = true)]
async fn one_slow_lease_keeps_no_request_from_waiting() {
    let region = Region::new(&[waiting(5)]);

    region.core.pool().note_lease(Micros::seconds(20), Micros::seconds(60));
    assert_eq!(at_once(&region, 50, None), None);
    (0..400).for_each(|_| region.core.pool().note_lease(Micros::seconds(20), Micros::seconds(60)));
    assert!(at_once(&region, 50, None).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_balance_waits_for_a_pool_that_is_applying_an_entry() {
    let free_at = tokio::time::Instant::now() + Micros::millis(5).to_duration();
    let spent = |core: Core| {
        core.with_pool(move |read| {
            if tokio::time::Instant::now() >= free_at {
                read(&Pool::default(), Micros::ZERO, RegionId(0));
            }
        })
    };
    let policy = waiting(5);
    let member = Region::wired(std::slice::from_ref(&policy), Micros::ZERO, spent);
    assert_eq!(member.check(&policy.name, 0).await.limits[0].remaining, 10, "only the reserve is left");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_nothing_could_serve_is_denied_at_once_and_counts_as_demand() {
    let empty = |core: Core| core.with_pool(|read| read(&Pool::default(), Micros::ZERO, RegionId(0)));
    let member = Region::wired(&[waiting(5)], Micros::ZERO, empty);
    let denied = at_once(&member, 50, None).expect("no wait").limits.remove(0);
    assert_eq!((denied.reason, denied.remaining), (Reason::OverLimit, 10));
    let demand = member.core.demand().take_flagged().pop().expect("the bucket is flagged");
    assert_eq!(demand.take_sample().denied, Tokens::whole(50));

    let replica = Region::wired(&[waiting(5)], Micros::ZERO, Core::for_replica);
    for (reach, waits) in [(None, true), (Some(Reach::default()), false)] {
        replica
            .core
            .pool()
            .remote()
            .unwrap()
            .set_levels([(demand.bucket, Tokens::ZERO, reach, false)].into_iter());
        assert_eq!(at_once(&replica, 50, None).is_none(), waits);
    }
    tokio::time::sleep(Duration::from_millis(260)).await;
    assert_eq!(at_once(&replica, 50, None), None, "the member's word is too old");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_serves_through_faults_does_not_deny_for_a_silent_member() {
    // A member's own lease loop tells whether its leases are late.
    for case @ (is_replica, is_sole, has_other_news, wait_ms, passes) in [
        (true, true, true, 1_000, true),
        (true, true, false, 500, false),
        (true, false, false, 1_000, true),
        (true, false, true, 1_000, false),
        (false, true, false, 1_000, false),
    ] {
        let mode = Mode::Approximate { max_overshoot: Fraction::percent(1) };
        let served = testing::policy("tenant", mode, Micros::millis(wait_ms));
        let served = Policy { on_partition: Some(OnPartition::Local), ..served };
        let wire = |core: crate::Core| if is_replica { core.for_replica() } else { core };
        let region = Region::wired(&[served], Micros::seconds(1_000), wire);
        region.set_sole(is_sole);
        let news = async {
            tokio::time::sleep(Duration::from_millis(600)).await;
            let pool = region.core.pool().remote().filter(|_| has_other_news);
            pool.inspect(|pool| pool.set_levels(std::iter::empty()));
        };
        assert_eq!(tokio::join!(region.check("tenant", 50), news).0.allowed, passes, "{case:?}");
    }
}
