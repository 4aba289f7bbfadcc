use super::*;
use crate::Decide as _;
use crate::calls::Call;
use crate::demand::RequestState;
use crate::testing::{Region, policy};
use quorate_quota::bucket::{AbsentBucket, DebtRule, InitialLevel, Refill};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Mode, Policy};
use quorate_quota::verdict::Reason;
use quorate_store::Store as _;
use std::sync::Arc;
use std::time::Duration;

const BUCKET: BucketId = BucketId([7; 16]);
const NOW: Micros = Micros::seconds(5);
const AT: Micros = Micros::seconds(1_000);

fn charge(cost: Tokens) -> TakeCharge {
    let shape = ReserveShape::refilling(Rate::per_second(10), Tokens::whole(10));
    TakeCharge {
        bucket: BUCKET,
        shape,
        initial: AbsentBucket::Full,
        cost,
        enforce: true,
        debt: DebtRule::default(),
    }
}

/// A store's denial at this level.
fn denied(level: Tokens) -> Taken {
    let shape = charge(Tokens::ZERO).shape;
    let result =
        TakenCharge { fits: false, level, rate: shape.rate(), cap: shape.cap, ..TakenCharge::default() };
    Taken {
        allowed: false,
        now: AT,
        outcomes: vec![ChargeOutcome::Bucket(result)],
        receipt: None,
        used: Default::default(),
    }
}

fn generation(denials: &DenialCache, charge: &TakeCharge, now: Micros) -> CacheGeneration {
    match denials.lookup(charge, now) {
        Lookup::Miss(generation) => generation,
        Lookup::Denied(taken) => panic!("expected a cache miss: {taken:?}"),
    }
}

/// A cache that saw the bucket at `level` at [`NOW`].
fn cache_at(level: Tokens) -> DenialCache {
    let (denials, one) = (DenialCache::default(), charge(Tokens::whole(1)));
    let generation = generation(&denials, &one, NOW);
    denials.insert(generation, &one, &denied(level), NOW);
    denials
}

fn level(denials: &DenialCache, charge: &TakeCharge, after: Micros) -> Option<(Tokens, Micros)> {
    match denials.lookup(charge, NOW + after) {
        Lookup::Denied(taken) => {
            assert!(!taken.allowed && !taken.outcomes[0].fits() && taken.outcomes.len() == 1);
            Some((taken.outcomes[0].level(), taken.now))
        }
        Lookup::Miss(_) => None,
    }
}

#[test]
fn a_cost_that_may_have_refilled_misses_the_cache() {
    // At ten a second, half a token refills in 50 ms. A clock that is 3% slow shows 48.5 ms by then.
    let (denials, one) = (cache_at(Tokens(500_000)), charge(Tokens::whole(1)));
    assert_eq!(level(&denials, &one, Micros::ZERO), Some((Tokens(500_000), AT)));
    assert_eq!(level(&denials, &one, Micros::millis(20)), Some((Tokens(700_000), AT + Micros::millis(20))));
    assert!(level(&denials, &one, Micros::millis(48)).is_some());
    assert_eq!(level(&denials, &one, Micros::millis(49)), None);
    // The entry also answers other costs.
    assert!(level(&denials, &charge(Tokens(1_100_000)), Micros::millis(57)).is_some());
    assert_eq!(level(&denials, &charge(Tokens(500_000)), Micros::ZERO), None);
    assert_eq!(level(&denials, &charge(Tokens(510_000)), Micros::millis(2)), None);
}

#[test]
fn entries_expire() {
    let (denials, ten) = (cache_at(Tokens::ZERO), charge(Tokens::whole(10)));
    assert!(level(&denials, &ten, DENIAL_TTL).is_some());
    assert_eq!(level(&denials, &ten, DENIAL_TTL + Micros(1)), None);
    // The TTL counts from before the store call, and the reported refill from the answer.
    let (denials, ten) = (DenialCache::default(), charge(Tokens::whole(10)));
    let generation = generation(&denials, &ten, NOW);
    denials.insert(generation, &ten, &denied(Tokens::ZERO), NOW + Micros::millis(60));
    assert_eq!(level(&denials, &ten, Micros::millis(80)), Some((Tokens(200_000), AT + Micros::millis(20))));
    assert_eq!(level(&denials, &ten, Micros::millis(101)), None);
}

#[test]
fn an_entry_matches_only_the_same_bucket_and_shape() {
    let (denials, one) = (cache_at(Tokens::ZERO), charge(Tokens::whole(1)));
    let other = |change: &dyn Fn(&mut TakeCharge)| {
        let mut other = one;
        change(&mut other);
        level(&denials, &other, Micros::ZERO)
    };
    assert!(other(&|_| ()).is_some());
    assert_eq!(other(&|c| c.shape.refill = Refill::At(Rate::per_second(11))), None);
    assert_eq!(other(&|c| c.shape.cap = Tokens::whole(9)), None);
    assert_eq!(other(&|c| c.initial = AbsentBucket::Level(InitialLevel::default())), None);
    assert_eq!(other(&|c| c.bucket = BucketId([8; 16])), None);
    // Another bucket in the same slot.
    assert_eq!(other(&|c| c.bucket.0[15] = 0), None);
    denials.invalidate(&BucketId([8; 16]));
    assert!(other(&|_| ()).is_some());
}

#[test]
fn an_answer_in_flight_during_invalidation_is_not_cached() {
    let one = charge(Tokens::whole(1));
    for invalidate in
        [&|d: &DenialCache| d.invalidate(&BUCKET) as _, &DenialCache::invalidate_all as &dyn Fn(&DenialCache)]
    {
        let denials = cache_at(Tokens::ZERO);
        invalidate(&denials);
        let before = generation(&denials, &one, NOW);
        invalidate(&denials);
        denials.insert(before, &one, &denied(Tokens::ZERO), NOW);
        let after = generation(&denials, &one, NOW);
        denials.insert(after, &one, &denied(Tokens::ZERO), NOW);
        assert!(level(&denials, &one, Micros::ZERO).is_some());
    }
}

#[test]
fn the_cache_takes_464_kib() {
    assert_eq!(size_of::<CacheSlot>() * SHARDS * SLOTS, 464 << 10);
}

fn split(name: &str) -> Policy {
    policy(name, Mode::Split, Micros::ZERO)
}

#[tokio::test(start_paused = true)]
async fn an_empty_bucket_calls_the_store_ten_times_a_second() {
    let region = Region::new(&[split("tenant")]);
    assert!(region.check("tenant", 200).await.allowed);
    let mut last = region.check("tenant", 1).await;
    for _ in 0..1_000 {
        tokio::time::sleep(Duration::from_millis(1)).await;
        last = region.check("tenant", 1).await;
    }
    assert!((10..=12).contains(&region.takes()), "{} calls", region.takes());
    assert_eq!(region.cache_hits() + region.takes(), 1_002, "each request is a cache hit or a store call");
    let [limit] = &last.limits[..] else { panic!("{last:?}") };
    assert_eq!((last.allowed, limit.reason, limit.remaining), (false, Reason::OverLimit, 0));
}

#[tokio::test(start_paused = true)]
async fn only_single_enforced_charges_are_cached() {
    let region = Region::new(&[split("tenant"), Policy { shadow: true, ..split("shadow") }]);
    region.check("tenant", 200).await;
    region.check("shadow", 200).await;
    region.deny_from_cache("tenant", 1).await;
    let (takes, cache_hits) = (region.takes(), region.cache_hits());
    assert!(region.check("tenant", 0).await.allowed, "a zero-cost check passes");
    for _ in 0..3 {
        assert!(region.check("shadow", 1).await.allowed);
        let attributes = [("shadow", "7"), ("tenant", "7")];
        let subject = Subject::Attributes(&attributes);
        let both = Request { domain: "api", subject, cost: 1 };
        assert!(!region.limiter.call(&both, Call::CHECK).await.unwrap().verdict.allowed);
    }
    assert_eq!((region.takes() - takes, region.cache_hits()), (7, cache_hits));
}

#[tokio::test(start_paused = true)]
async fn a_refund_invalidates_the_denial() {
    let region = Region::new(&[split("tenant")]);
    region.check("tenant", 200).await;
    for _ in 0..20 {
        region.deny_from_cache("tenant", 1).await;
        assert!(region.check("tenant", -1).await.allowed);
        assert!(region.check("tenant", 1).await.allowed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_denial_shows_what_a_report_or_several_limits_have_taken() {
    let region = Region::new(&[split("tenant"), split("user")]);
    region.check("tenant", 100).await;
    let remaining = async || region.deny_from_cache("tenant", 150).await.limits[0].remaining;
    let before = remaining().await;
    region.report("tenant", 30).await;
    assert_eq!(remaining().await, before - 30);
    assert!(region.check_all(&["tenant", "user"], 20).await.allowed);
    assert_eq!(remaining().await, before - 50);
}

#[tokio::test(start_paused = true)]
async fn the_cache_does_not_hide_a_store_outage() {
    let region = Region::new(&[split("tenant"), split("user")]);
    region.check("tenant", 200).await;
    region.deny_from_cache("tenant", 1).await;
    region.store.down.store(true, Ordering::Relaxed);
    // A store error on one bucket invalidates all buckets.
    assert_eq!(region.check("user", 1).await.limits[0].reason, Reason::StoreUnavailable);
    assert_eq!(region.check("tenant", 1).await.limits[0].reason, Reason::StoreUnavailable);
    region.store.down.store(false, Ordering::Relaxed);
    region.deny_from_cache("tenant", 1).await;
    region.store.down.store(true, Ordering::Relaxed);
    tokio::time::sleep((DENIAL_TTL + Micros(1)).to_duration()).await;
    assert_eq!(region.check("tenant", 1).await.limits[0].reason, Reason::StoreUnavailable);
}

#[tokio::test(start_paused = true)]
async fn cached_denials_count_as_demand() {
    let region = Region::new(&[policy("strict", Mode::Strict, Micros::ZERO)]);
    while region.check("strict", 1).await.allowed {}
    let [demand] = &region.core.demand().take_flagged()[..] else { panic!("expected one flagged bucket") };
    demand.set_request_state(RequestState::Idle);
    demand.take_sample();
    let before = region.takes() + region.cache_hits();
    region.deny_from_cache("strict", 1).await;
    assert_eq!(region.core.demand().take_flagged().len(), 1, "the bucket is flagged again");
    let requests = i64::try_from(region.takes() + region.cache_hits() - before).expect("a small number");
    let offered = demand.take_sample();
    assert_eq!((offered.cost, offered.denied), (Tokens::whole(requests), Tokens::whole(requests)));
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_bypass_the_cache() {
    let region = Arc::new(Region::new(&[policy("strict", Mode::Strict, Micros::seconds(60))]));
    let active = region.core.active();
    let policy = active.policy(1).expect("present");
    let all = policy.shape.cap;
    assert!(region.check("strict", all.floor()).await.allowed);
    let mut waiting = Vec::new();
    // Until the cache has answered one.
    let takes = region.takes();
    while region.takes() - takes == u64::try_from(waiting.len()).expect("a small number") {
        let region = Arc::clone(&region);
        waiting.push(tokio::spawn(async move { region.check("strict", 1).await }));
        tokio::task::yield_now().await;
    }
    let most = usize::try_from(all.floor()).expect("a small number");
    assert!((2..=most).contains(&waiting.len()), "{} of {most}", waiting.len());
    let [demand] = &region.core.demand().take_flagged()[..] else { panic!("expected one flagged bucket") };
    assert_eq!(region.core.demand().waiting(), waiting.len());
    // Add tokens without invalidating the cache.
    region.store.memory.take(policy.take(demand.bucket, -all)).await.expect("present");
    demand.notify_installed();
    for one in waiting {
        let verdict = tokio::time::timeout(Duration::from_secs(30), one).await.expect("the wait ends");
        assert!(verdict.expect("no panic").allowed);
    }
}
