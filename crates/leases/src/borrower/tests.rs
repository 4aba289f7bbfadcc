//! A borrower in `A`, on a token bucket of 100 without reserves. Its store does not refill.

mod permits;
mod slots;

use super::{Borrower, BorrowerInput, LeaseCeiling, LeaseKind, LeasePlan, PreparedBucket, RequestContext};
use quorate_fixtures::cluster::{A, B, BUCKET, apply, limit, live_cluster_of, rate_ops, request, set};
use quorate_pool::{FEATURE_LEVEL, LeaseRequest, LeaseRetention, Op, Pool, ResetBucket, SetBucket, Stamp};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{RateAndBurst, ShrinkTarget};
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{OnPartition, Policy, Share};

struct Region {
    pool: Pool,
    borrower: Borrower,
    store: PreparedBucket,
    /// The largest kept part.
    kept: RateAndBurst,
    is_cut_off: bool,
}

#[derive(Clone, Copy)]
enum Caller {
    None,
    Waits(i64),
    Denied(i64),
}

/// Without callers or faults.
fn situation(pool: &Pool, level: Tokens) -> BorrowerInput<'_> {
    BorrowerInput {
        pool,
        policy: 0,
        bucket: BUCKET,
        window: None,
        kind: LeaseKind::Rate,
        region: A,
        share: Share::default(),
        now: pool.raft_time(),
        level,
        overdraft: Tokens::ZERO,
        queued: Tokens::ZERO,
        denied: Tokens::ZERO,
        queued_max: Tokens::ZERO,
        rtt: Micros::millis(50),
        stamp_age: Micros::ZERO,
        leases_doubted_before: Micros::ZERO,
        is_cut_off: false,
        is_short_of_ledgers: false,
    }
}

impl Region {
    fn refilling_per(per: Unit) -> Self {
        let limit_per = Limit::TokenBucket(TokenBucket { amount: 100, per, burst: 100 });
        let policy =
            Policy { limit: limit_per, on_partition: Some(OnPartition::Reserve), ..limit(100, 100, 0) };
        let pool = live_cluster_of(vec![policy], FEATURE_LEVEL, Micros::seconds(1_800_000_000));
        let (borrower, store) = (Borrower::new(pool.raft_time()), PreparedBucket::default());
        Self { borrower, pool, store, kept: RateAndBurst::NONE, is_cut_off: false }
    }

    /// The plan after this many milliseconds.
    fn plan(&mut self, later: i64, caller: Caller) -> Option<LeasePlan> {
        apply(&mut self.pool, later, Vec::new());
        let (queued, denied) = match caller {
            Caller::None => (Tokens::ZERO, Tokens::ZERO),
            Caller::Waits(cost) => (Tokens::whole(cost), Tokens::ZERO),
            Caller::Denied(cost) => (Tokens::whole(cost), Tokens::whole(cost)),
        };
        let now = self.pool.raft_time();
        self.borrower.observe(now, queued, queued, Micros::ZERO);
        let quiet = situation(&self.pool, self.store.level);
        let situation =
            BorrowerInput { queued, denied, queued_max: queued, is_cut_off: self.is_cut_off, ..quiet };
        self.borrower.consider(&situation).plan
    }

    fn send(&mut self, plan: &LeasePlan) {
        let request = self.request(plan);
        apply(&mut self.pool, 0, request);
    }

    fn request(&mut self, plan: &LeasePlan) -> Vec<Op> {
        let (LeaseCeiling::Rate(ceiling), store) = (plan.ceiling, &mut self.store) else {
            panic!("{plan:?}")
        };
        (store.burst, store.rate) = (store.burst.min(ceiling.burst), store.rate.min(ceiling.rate));
        store.returned = (store.level - ceiling.tokens.min(store.burst)).or_zero();
        store.level -= store.returned;
        let now = self.pool.raft_time();
        let context = RequestContext {
            region: A,
            epoch: 1,
            bucket: BUCKET,
            held_in: self.pool.record_incarnation(BUCKET, A),
            keeping: LeaseRetention { own: self.kept, all: self.kept },
            now,
            store_now: Micros::seconds(1_000),
            seen: Stamp { term: 1, raft_time: now },
            ..RequestContext::default()
        };
        self.borrower.request(plan, store, &context)
    }

    fn lease(&mut self, later: i64, caller: Caller) {
        let plan = self.plan(later, caller).expect("a plan");
        self.send(&plan);
        self.read();
    }

    fn read(&mut self) {
        let (record, liveness) = (self.pool.record(BUCKET, A).unwrap(), self.pool.cluster().liveness(A, 1));
        self.borrower.on_record(record, liveness, self.pool.raft_time());
        (self.store.burst, self.store.rate) = (record.burst, record.rate);
        self.store.level += record.granted;
    }

    fn in_pool(&self) -> Tokens {
        self.pool.free(0, BUCKET, self.pool.raft_time())
    }
}

#[test]
fn the_tokens_of_an_answer_that_a_lapse_has_voided_are_not_lost() {
    let mut region = Region::refilling_per(Unit::Day);
    let unanswered = region.plan(10, Caller::Waits(40)).expect("a plan");
    region.send(&unanswered);
    assert!(region.in_pool() <= Tokens::whole(60));

    region.borrower.restart(region.pool.raft_time());
    region.lease(500, Caller::Waits(10));
    assert_eq!((region.store.level + region.in_pool()).floor(), 100);
}

#[test]
fn the_tokens_of_a_lost_return_reach_the_pool_once() {
    for arrives in [false, true] {
        let mut region = Region::refilling_per(Unit::Day);
        let plan = region.plan(10, Caller::Waits(40)).expect("a plan");
        region.send(&plan);
        region.read();
        let ceiling = LeaseCeiling::Rate(ShrinkTarget::RESERVE);
        let give_back = LeasePlan { ceiling, want: Tokens::ZERO, shortfall: Tokens::ZERO, ..plan };
        let first = region.request(&give_back);
        assert!(region.store.returned >= Tokens::whole(40));
        apply(&mut region.pool, 1_600, if arrives { first } else { Vec::new() });

        region.send(&give_back);
        assert_eq!(region.in_pool().floor(), 100, "{arrives}");
    }
}

#[test]
fn an_idle_lease_becomes_as_full_as_the_pool() {
    let mut region = Region::refilling_per(Unit::Minute);
    region.lease(10, Caller::Waits(30));
    region.store.level -= Tokens::whole(30);
    assert_eq!(region.plan(1_000, Caller::None), None);

    region.lease(1_100, Caller::None);
    let PreparedBucket { level, burst, .. } = region.store;
    let here = level.mul_div(100, burst.0).0;
    let in_pool = region.in_pool().mul_div(100, (Tokens::whole(100) - burst).0).0;
    assert!((here - in_pool).abs() <= 2, "the lease is {here}% full, and the pool {in_pool}%");
}

#[test]
fn a_region_asks_for_a_denied_caller_once_it_may_ask_again() {
    let mut region = Region::refilling_per(Unit::Minute);
    region.lease(10, Caller::Waits(1));
    assert_eq!(region.plan(20, Caller::Denied(90)), None, "the last request has just left");

    region.lease(200, Caller::None);
    assert!(region.store.level >= Tokens::whole(90), "{:?}", region.store);
}

/// Other regions have taken all the burst that may be kept, but not all the rate.
const RATE_ALONE: RateAndBurst = RateAndBurst { rate: Rate(100), burst: Tokens::ZERO };

#[test]
fn a_region_that_is_cut_off_returns_nothing_of_a_kept_rate() {
    let shrinks = [RateAndBurst::NONE, RATE_ALONE].map(|kept| {
        let mut region = Region { kept, ..Region::refilling_per(Unit::Day) };
        region.lease(10, Caller::Waits(30));
        assert_eq!(region.pool.lease(BUCKET, A).unwrap().kept, kept);
        region.store.level -= Tokens::whole(30);
        region.is_cut_off = true;
        let plan = region.plan(4_000, Caller::None).map(|plan| plan.ceiling);
        matches!(plan, Some(LeaseCeiling::Rate(ceiling)) if ceiling.rate < region.store.rate)
    });
    assert_eq!(shrinks, [true, false]);
}

#[test]
fn a_kept_lease_shrinks_to_a_lowered_limit_although_the_last_request_was_refused() {
    let kept = RateAndBurst { burst: Tokens::whole(30), ..RATE_ALONE };
    let mut region = Region { kept, ..Region::refilling_per(Unit::Second) };
    let plan = region.plan(10, Caller::Waits(30)).expect("a plan");
    region.send(&plan);
    region.read();
    region.request(&LeasePlan { ceiling: plan.ceiling.everything(), ..plan });
    region.borrower.void_request();

    apply(&mut region.pool, 1, set(vec![limit(2, 2, 0)]));
    region.lease(1_000, Caller::None);
    assert!(region.store.burst <= Tokens::whole(2), "{:?}", region.store);
}

#[test]
fn a_lost_request_is_repeated_if_it_has_lowered_a_kept_part() {
    let whole = RateAndBurst { burst: Tokens::whole(1), ..RATE_ALONE };
    let repeats = [whole, RATE_ALONE, RateAndBurst { rate: Rate(1), ..whole }].map(|lowered| {
        let mut region = Region { kept: whole, ..Region::refilling_per(Unit::Minute) };
        let plan = region.plan(10, Caller::Waits(1)).expect("a plan");
        region.send(&plan);
        region.read();
        region.kept = lowered;
        region.request(&LeasePlan { ceiling: plan.ceiling.everything(), ..plan });
        apply(&mut region.pool, 1_600, Vec::new());
        region.borrower.exchange.has_lost_return(&situation(&region.pool, region.store.level))
    });
    assert_eq!(repeats, [false, true, true]);
}

#[test]
fn a_quota_s_lost_return_is_repeated_although_a_later_request_was_lost_too() {
    let repeats = [false, true].map(|returns| {
        let mut region = Region::refilling_per(Unit::Day);
        let plan = region.plan(10, Caller::Waits(40)).expect("a plan");
        region.send(&plan);
        region.read();
        let keeps = LeasePlan { ceiling: plan.ceiling.everything(), ..plan };
        for lost in [
            if returns {
                LeasePlan { ceiling: LeaseCeiling::Rate(ShrinkTarget::RESERVE), ..plan }
            } else {
                keeps
            },
            keeps,
        ] {
            region.request(&lost);
            apply(&mut region.pool, 6_100, Vec::new());
        }
        let of_quota =
            BorrowerInput { kind: LeaseKind::Quota, ..situation(&region.pool, region.store.level) };
        region.borrower.exchange.has_lost_return(&of_quota)
    });
    assert_eq!(repeats, [false, true]);
}

#[test]
fn a_refund_of_slots_that_nobody_reads_lets_the_bucket_be_forgotten() {
    let quota = Quota { quota: 100, per: Period::Length { seconds: 60 }, algorithm: Algorithm::SlidingLog };
    let policy = Policy { limit: Limit::Quota(quota), ..limit(100, 100, 20) }.as_written();
    let mut pool = live_cluster_of(vec![policy], FEATURE_LEVEL, Micros::seconds(1_800_000_000));
    let mut borrower = Borrower::new(pool.raft_time());
    borrower.add_refund(Tokens::whole(1));
    apply(&mut pool, 61_000, Vec::new());

    let plan = borrower
        .consider(&BorrowerInput { kind: LeaseKind::Slots, ..situation(&pool, Tokens::whole(100)) })
        .plan;
    assert_eq!((plan, borrower.is_idle(pool.raft_time())), (None, true));
}

#[test]
fn a_correction_replaces_a_refund_that_is_on_its_way() {
    let mut region = Region::refilling_per(Unit::Day);
    region.lease(10, Caller::Waits(40));
    let reset = ResetBucket { policy: 0, bucket: BUCKET, by: "operator".into(), reason: "test".into() };
    let set = SetBucket { reset, start: None, left: Some(Tokens::whole(5)), spent: Vec::new() };
    apply(&mut region.pool, 1, vec![Op::SetBucket(set)]);

    region.borrower.add_refund(Tokens::whole(30));
    region.send(&LeasePlan::holding(LeaseCeiling::Rate(ShrinkTarget::ALL), Tokens::whole(1)));
    let record = region.pool.record(BUCKET, A).unwrap();
    assert!((region.in_pool() + record.granted).floor() <= 5, "{:?} {record:?}", region.in_pool());
}

#[test]
fn a_region_says_soon_that_a_waiting_request_has_left_its_tokens() {
    let reports = [0, 40].map(|spent| {
        let mut region = Region::refilling_per(Unit::Day);
        region.lease(10, Caller::Waits(40));
        region.store.level -= Tokens::whole(spent);
        region.plan(250, Caller::None).is_some_and(|plan| !plan.asks_more)
    });
    assert_eq!(reports, [true, false]);
}

#[test]
fn a_debt_gets_the_tokens_of_a_shared_pool_that_has_less_than_one_request() {
    let mut region = Region::refilling_per(Unit::Hour);
    let spent = Tokens::whole(40);
    let takes = LeaseRequest { want: spent, demand: Rate::ZERO, ..request(B, 1) };
    let leaves = LeaseRequest { seq: 2, read_seq: 1, read_granted: spent, want: Tokens::ZERO, ..takes };
    for request in [takes, leaves] {
        let ops = rate_ops(&region.pool, request);
        apply(&mut region.pool, 10, ops);
    }
    region.borrower.observe(region.pool.raft_time(), Tokens::whole(70), Tokens::whole(70), Micros::ZERO);
    region.store.level = Tokens::whole(-90);
    let plan = region.plan(10, Caller::None).expect("a plan");
    assert!(plan.asks_more, "{plan:?}");
    region.send(&plan);
    region.read();
    assert_eq!(region.store.level.floor(), -30);
}

/// A lease holder has one for each leased bucket.
#[test]
fn a_borrower_is_small() {
    assert!(size_of::<Borrower>() <= 424, "{}", size_of::<Borrower>());
}
