//! Tests of verdicts, retry times and header fields.

use crate::Funds;
use proptest::prelude::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Fraction, Mode, Policy};
use quorate_quota::verdict::*;

fn limit(amount: u64, per: Unit, burst: u64) -> TokenBucket {
    TokenBucket { amount, per, burst }
}

fn policy(name: &str, bucket: TokenBucket) -> Policy {
    Policy { name: name.into(), domain: "api".into(), ..Policy::new(Limit::TokenBucket(bucket), Mode::Split) }
}

/// The verdict for `cost` on a bucket at `level`, both in whole tokens.
fn verdict_for(policy: &Policy, descriptor: usize, cost: i64, level: i64) -> LimitVerdict {
    let Limit::TokenBucket(bucket) = policy.limit else { panic!("a limit") };
    let (cost, level) = (Tokens::whole(cost), Tokens::whole(level));
    let fits = cost <= level;
    let level = if fits { level - cost } else { level };
    Funds::of_bucket(level, bucket.rate(), bucket.burst()).verdict(policy.into(), descriptor, cost, fits)
}

fn lines(verdict: &Verdict) -> Vec<String> {
    let mut lines = Vec::new();
    let add = |header: Header, value: &str| lines.push(format!("{}: {value}", header.name()));
    HeaderChoice::default().write(verdict, || Micros::ZERO, add);
    lines
}

#[test]
fn fields_of_an_allowed_request() {
    let p = policy("tenant-requests", limit(1000, Unit::Second, 2000));
    let mut limit = verdict_for(&p, 0, 1, 42);
    // 230 ms round up to one second.
    limit.reset = Micros::millis(230);
    let verdict = Verdict::new(vec![limit], 1, true);
    assert_eq!(verdict.status(), Status::Allowed);
    assert_eq!(
        lines(&verdict),
        [
            "ratelimit-policy: \"tenant-requests\";q=2000;w=2",
            "ratelimit: \"tenant-requests\";r=41;t=1;a=41;w=1",
            "x-ratelimit-limit: 2000",
            "x-ratelimit-remaining: 41",
            "x-ratelimit-reset: 1",
        ]
    );
}

#[test]
fn fields_of_a_denied_request() {
    let p = policy("slow", limit(1, Unit::Minute, 10));
    let verdict = Verdict::new(vec![verdict_for(&p, 0, 3, 1)], 1, true);
    assert_eq!(verdict.status().code(), 429);
    assert_eq!(
        lines(&verdict),
        [
            "ratelimit-policy: \"slow\";q=10;w=600",
            "ratelimit: \"slow\";r=1;t=61;a=1;w=61",
            "x-ratelimit-limit: 10",
            "x-ratelimit-remaining: 1",
            "x-ratelimit-reset: 61",
            "retry-after: 121",
        ],
        "1/m is 16,666 micro-tokens a second, rounded down: two tokens take a little more than 120 s"
    );
    let soon = policy("fast", limit(1_000_000, Unit::Second, 1_000_000));
    let verdict = Verdict::new(vec![verdict_for(&soon, 0, 2, 1)], 1, true);
    assert_eq!(verdict.header_fields().unwrap().retry_after, Some(1), "at least a second");
}

#[test]
fn large_burst_is_reported_per_fill_time() {
    let state = |bucket: TokenBucket, cost, level| {
        let verdict = Verdict::new(vec![verdict_for(&policy("p", bucket), 0, cost, level)], 1, true);
        let fields = verdict.header_fields().unwrap();
        (fields.policy, fields.state.unwrap(), fields.limit, fields.remaining_and_reset.unwrap().1)
    };
    let expected =
        |policy: &str, state: &str, limit, reset| (policy.to_owned(), state.to_owned(), limit, reset);
    let ten = |burst| limit(10, Unit::Second, burst);
    assert_eq!(state(ten(100), 5, 100), expected("\"p\";q=100;w=10", "\"p\";r=95;t=1;a=95;w=1", 100, 1));
    assert_eq!(
        state(ten(600), 1, 1),
        expected("\"p\";q=600;w=60", "\"p\";r=0;t=1;a=0;w=1", 600, 1),
        "reset is the time to the next token, not to a full bucket"
    );
    assert_eq!(state(ten(600), 200, 0).1, "\"p\";r=0;t=1;a=0;w=1", "Retry-After says when the cost fits");
    assert_eq!(
        state(ten(95), 0, 95),
        expected("\"p\";q=95;w=10", "\"p\";r=95;t=0;a=95;w=0", 95, 0),
        "a full bucket has no reset"
    );
    let slow = limit(2, Unit::Minute, 3);
    assert_eq!(state(slow, 3, 3), expected("\"p\";q=3;w=90", "\"p\";r=0;t=31;a=0;w=31", 3, 31));
    // If the amount per unit exceeds the burst, the fields report the amount.
    assert_eq!(
        state(limit(60, Unit::Minute, 5), 1, 5),
        expected("\"p\";q=60;w=60", "\"p\";r=4;t=1;a=4;w=1", 60, 1)
    );
}

#[test]
fn fields_of_quotas_and_permits() {
    let (bucket, day) = (limit(1, Unit::Second, 1), Micros::seconds(86_400));
    let fields = |limit: Limit, window, retry_after| {
        let policy = Policy { limit, ..policy("p", bucket) };
        let plain = LimitVerdict::unlimited((&policy).into(), 0);
        let denial = LimitVerdict { allowed: false, remaining: 3, reset: day, window, retry_after, ..plain };
        lines(&Verdict::new(vec![denial], 1, true))
    };
    let quota = |per, algorithm| Limit::Quota(Quota { quota: 5, per, algorithm });
    let month = Period::Calendar(Unit::Month);
    let february = Some(month.window_at(Micros::seconds(1_709_164_800)).length());
    assert_eq!(
        fields(quota(month, Algorithm::FixedWindow), february, Some(day)),
        [
            "ratelimit-policy: \"p\";q=5;w=2505600",
            "ratelimit: \"p\";r=3;t=86400;a=3;w=86400",
            "x-ratelimit-limit: 5",
            "x-ratelimit-remaining: 3",
            "x-ratelimit-reset: 86400",
            "retry-after: 86400",
        ]
    );
    assert_eq!(
        fields(quota(Period::Length { seconds: 900 }, Algorithm::SlidingLog), None, None),
        [
            "ratelimit-policy: \"p\";q=5;w=900",
            "ratelimit: \"p\";r=3;a=3",
            "x-ratelimit-limit: 5",
            "x-ratelimit-remaining: 3",
            "x-ratelimit-reset: 86400",
        ],
        "a cost that never fits"
    );
    let permits = Limit::Concurrent(Concurrent { permits: 4, ttl: Micros::seconds(60) });
    assert_eq!(fields(permits, None, None)[0], "ratelimit-policy: \"p\";q=4;qu=\"concurrent-requests\"");
}

#[test]
fn cost_that_never_fits_has_no_retry_after() {
    for (bucket, cost) in [(limit(0, Unit::Hour, 0), 1), (limit(5, Unit::Second, 5), 6)] {
        let p = policy("p", bucket);
        let level = i64::try_from(bucket.burst).unwrap();
        let verdict = Verdict::new(vec![verdict_for(&p, 0, cost, level)], 1, true);
        assert_eq!(verdict.status(), Status::OverLimit);
        assert_eq!(verdict.limits[0].remaining, bucket.burst, "nothing is charged");
        let fields = verdict.header_fields().unwrap();
        assert_eq!(fields.retry_after, None);
        assert_eq!(fields.state.unwrap(), format!("\"p\";r={level};a={level}"));
        assert!(fields.remaining_and_reset.unwrap().1 > 0, "a reset of 0 invites an immediate retry");
    }
    let half = verdict_for(&policy("p", limit(1, Unit::Second, 5)), 0, 6, 3);
    assert_eq!((half.retry_after, half.reset.ceil_seconds()), (None, 1), "the reset is still reported");
}

#[test]
fn most_restrictive_limit_is_binding() {
    let bucket = limit(1, Unit::Second, 100);
    let p = policy("p", bucket);
    let (little, plenty) = (verdict_for(&p, 0, 1, 5), verdict_for(&p, 0, 1, 50));
    let (short, long) = (verdict_for(&p, 1, 10, 5), verdict_for(&p, 1, 50, 5));
    let never = verdict_for(&p, 1, 101, 100);
    let unlimited = LimitVerdict::unlimited(ReportedLimit { limit: None, ..ReportedLimit::from(&p) }, 0);
    let mut shadow = verdict_for(&policy("s", limit(1, Unit::Second, 1)), 0, 1, 1);
    shadow.shadow = true;
    let binding = |limits: &[&LimitVerdict]| {
        let forward = Verdict::new(limits.iter().map(|&l| l.clone()).collect(), 2, true);
        let reversed = Verdict::new(limits.iter().rev().map(|&l| l.clone()).collect(), 2, true);
        assert_eq!(forward.binding(), reversed.binding());
        forward.binding().unwrap().clone()
    };
    assert_eq!(binding(&[&little, &plenty, &unlimited, &shadow]), little);
    assert_eq!(binding(&[&little, &short, &long]), long);
    assert_eq!(binding(&[&long, &never]), never);
    assert_eq!(binding(&[&unlimited, &shadow]), shadow);
    assert_eq!(Verdict::new(vec![unlimited], 1, true).header_fields(), None);
}

#[test]
fn descriptor_verdicts_follow_request_order() {
    let p = policy("p", limit(1, Unit::Second, 10));
    let limits = vec![verdict_for(&p, 2, 1, 9), verdict_for(&p, 0, 1, 0), verdict_for(&p, 2, 1, 3)];
    let verdict = Verdict::new(limits, 4, true);
    assert!(!verdict.allowed);
    let expected = [(false, Some(1)), (true, None), (true, Some(2)), (true, None)];
    let expected = expected.map(|(allowed, limit)| DescriptorVerdict { allowed, limit });
    assert_eq!(verdict.descriptors, expected);

    let unmatched = Verdict::new(Vec::new(), 2, false);
    assert!(!unmatched.allowed);
    assert_eq!(unmatched.status(), Status::OverLimit);
    assert_eq!(unmatched.header_fields(), None);
}

#[test]
fn store_outage_is_distinct_from_over_limit() {
    let bucket = limit(10, Unit::Second, 10);
    let p = policy("p", bucket);
    let unavailable = LimitVerdict::unavailable((&p).into(), 0, Tokens::whole(1), false);
    let over = verdict_for(&p, 1, 5, 1);
    let fine = verdict_for(&p, 1, 1, 5);
    let status = |limits: Vec<LimitVerdict>| Verdict::new(limits, 2, true).status();
    assert_eq!(status(vec![unavailable.clone()]), Status::Unavailable);
    assert_eq!(status(vec![unavailable.clone(), fine]), Status::Unavailable);
    assert_eq!(status(vec![unavailable.clone(), over]), Status::OverLimit);
    assert_eq!(Verdict::new(vec![unavailable.clone()], 2, false).status(), Status::OverLimit);
    assert_eq!(HeaderFields::new(&unavailable).retry_after, Some(1));

    let never = LimitVerdict::unavailable((&p).into(), 0, Tokens::whole(11), false);
    assert_eq!(HeaderFields::new(&never).retry_after, None);
    let allowed = LimitVerdict::unavailable((&p).into(), 0, Tokens::whole(1), true);
    assert_eq!((allowed.allowed, allowed.reason), (true, Reason::StoreUnavailable));
    let approximate =
        Policy { mode: Mode::Approximate { max_overshoot: Fraction::percent(10) }, ..policy("a", bucket) };
    let fits = LimitVerdict::unavailable((&approximate).into(), 0, Tokens::whole(11), false);
    assert_eq!(fits.retry_after, Some(RETRY_HINT), "the cost fits within the overshoot");
}

#[test]
fn an_unknown_count_is_in_no_field_and_yields_to_a_known_one() {
    let p = policy("p", limit(10, Unit::Second, 10));
    let unknown = |allow| LimitVerdict::unavailable((&p).into(), 0, Tokens::whole(1), allow);
    let limit_only = ["ratelimit-policy: \"p\";q=10;w=1", "x-ratelimit-limit: 10"];
    assert_eq!(lines(&Verdict::new(vec![unknown(true)], 1, true)), limit_only);
    let denied = [limit_only[1], "retry-after: 1", "x-ratelimit-reason: store_unavailable"];
    assert_eq!(lines(&Verdict::new(vec![unknown(false)], 1, true))[1..], denied);
    let known = verdict_for(&p, 0, 1, 8);
    assert_eq!(Verdict::new(vec![unknown(true), known.clone()], 1, true).binding(), Some(&known));
}

#[test]
fn the_reset_of_a_denial_that_a_fault_has_caused_is_its_retry() {
    let over = verdict_for(&policy("p", limit(1, Unit::Second, 1)), 0, 1, 0);
    for reason in [Reason::Withheld, Reason::NoLease, Reason::StoreUnavailable] {
        for reset in [0, 1, 2_578_473].map(Micros::seconds) {
            let denial =
                LimitVerdict { reason, reset, retry_after: Some(Micros::seconds(10)), ..over.clone() };
            let fields = HeaderFields::new(&denial);
            assert_eq!((fields.remaining_and_reset, fields.retry_after), (Some((0, 10)), Some(10)));
            assert_eq!(fields.state.unwrap(), "\"p\";r=0;t=10;a=0;w=10");
        }
    }
}

#[test]
fn a_reset_since_the_epoch_is_never_early_and_exact_for_a_window() {
    let choice = HeaderChoice { reset: ResetFormat::Epoch, ..HeaderChoice::default() };
    let reset = |limit: LimitVerdict| {
        let fields = choice.fields(&Verdict::new(vec![limit], 1, true), || Micros::millis(1_000_300));
        fields.unwrap().remaining_and_reset.unwrap().1
    };
    let p = policy("p", limit(1, Unit::Second, 1));
    let after = |ms| LimitVerdict { reset: Micros::millis(ms), ..verdict_for(&p, 0, 1, 1) };
    assert_eq!([0, 700, 701].map(after).map(reset), [1_001, 1_001, 1_002]);
    let ending = |ms| LimitVerdict {
        window: Some(Micros::seconds(60)),
        until_full: Some(Micros::millis(ms)),
        ..after(ms)
    };
    assert_eq!([19_600, 19_700, 19_800].map(ending).map(reset), [1_020; 3]);
    let denied = LimitVerdict { allowed: false, retry_after: Some(Micros::millis(1)), ..ending(1) };
    assert_eq!(reset(denied), 1_001, "a denial's reset is in the future");
}

#[test]
fn shadow_policies_never_deny() {
    let bucket = limit(1, Unit::Second, 1);
    let p = Policy { shadow: true, ..policy("p", bucket) };
    let verdict = verdict_for(&p, 0, 1, 0);
    assert_eq!((verdict.allowed, verdict.reason, verdict.retry_after), (true, Reason::Shadow, None));
}

#[test]
fn names_are_structured_field_strings() {
    let p = policy("a\"b\\c\u{e9}\n", limit(u64::MAX, Unit::Day, 1));
    let fields = HeaderFields::new(&verdict_for(&p, 0, 0, 1));
    assert_eq!(fields.policy, r#""a\"b\\c__";q=999999999999999;w=86400"#);
    assert!(fields.policy.is_ascii() && fields.state.is_some_and(|state| state.is_ascii()));
}

proptest! {
    #[test]
    fn reported_limit_covers_remaining_and_never_overstates_the_rate(
        amount in 1_u64..1 << 32,
        burst in 1_u64..1 << 32,
        unit in 0_usize..4,
        spent in 0_i64..1 << 32,
    ) {
        let (per, full) = (Unit::ALL[unit], i64::try_from(burst).unwrap());
        let verdict = verdict_for(&policy("p", limit(amount, per, burst)), 0, spent.min(full), full);
        prop_assert!(verdict.remaining <= verdict.limit);
        let time = u128::try_from(verdict.per.unwrap().seconds()).unwrap();
        let per = u128::try_from(per.seconds()).unwrap();
        if time < u128::from(u32::MAX) {
            prop_assert!(u128::from(verdict.limit) * per <= u128::from(amount) * time);
        }
    }

    /// The cost fits after the wait, and does not fit one microsecond earlier.
    #[test]
    fn the_wait_is_exact(
        cost in 1_i64..1 << 40,
        level in 0_i64..1 << 40,
        rate in 0_i64..1 << 45,
        cap in 0_i64..1 << 40,
    ) {
        let (cost, level, rate, cap) = (Tokens(cost), Tokens(level.min(cap)), Rate(rate), Tokens(cap));
        prop_assume!(cost > level);
        let p = policy("p", limit(1, Unit::Second, 1));
        match Funds::of_bucket(level, rate, cap).verdict((&p).into(), 0, cost, false).retry_after {
            None => prop_assert!(cost > cap || rate == Rate::ZERO),
            Some(wait) => {
                prop_assert!(level + rate.during(wait) >= cost);
                prop_assert!(level + rate.during(wait - Micros(1)) < cost);
            }
        }
    }

    #[test]
    fn retry_after_and_reset_agree(seconds in 0_i64..1 << 33) {
        let p = policy("p", limit(1, Unit::Second, 1));
        let mut limit = verdict_for(&p, 0, 1, 0);
        limit.reset = Micros(seconds);
        limit.retry_after = Some(Micros(seconds));
        let fields = HeaderFields::new(&limit);
        let (_, reset) = fields.remaining_and_reset.unwrap();
        prop_assert_eq!(Some(reset), fields.retry_after);
        prop_assert!(i64::try_from(reset).unwrap() * 1_000_000 >= seconds.max(1));
    }
}

#[test]
fn a_denial_names_its_cause_only_if_no_limit_denies_by_right() {
    let p = policy("p", limit(10, Unit::Second, 10));
    let cause = |reasons: &[Reason]| {
        let limit = |&reason: &Reason| {
            let allowed = matches!(reason, Reason::Ok | Reason::Shadow);
            LimitVerdict { allowed, reason, ..verdict_for(&p, 0, 1, 0) }
        };
        let lines = lines(&Verdict::new(reasons.iter().map(limit).collect(), 1, true));
        lines.iter().find_map(|line| Some(line.strip_prefix("x-ratelimit-reason: ")?.to_owned()))
    };
    let named = Vec::from_iter(Reason::ALL.into_iter().filter_map(|reason| cause(&[Reason::Ok, reason])));
    assert_eq!(named, ["no_lease", "store_unavailable", "too_many_buckets", "withheld"]);
    assert_eq!(cause(&[Reason::NoLease, Reason::OverLimit]), None);
    assert_eq!(lines(&Verdict::undecided(1)), ["x-ratelimit-reason: no_policies"]);
}
