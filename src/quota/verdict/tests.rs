//! Tests of verdicts, retry times and header fields.

use super::*;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::counted::CountOutcome;
use crate::quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use crate::quota::policy::{Charging, Fraction, Mode, OnStoreFailure, Policy, Reserve};
use proptest::prelude::*;
use std::collections::BTreeMap;

fn limit(amount: u64, per: Unit, burst: u64) -> TokenBucket {
    TokenBucket { amount, per, burst }
}

fn policy(name: &str, bucket: TokenBucket) -> Policy {
    Policy {
        name: name.into(),
        domain: "api".into(),
        matches: Vec::new(),
        limit: Limit::TokenBucket(bucket),
        mode: Mode::Split,
        reserve: Reserve::default(),
        weights: BTreeMap::new(),
        charge: Charging::Fitting,
        wait: Micros::ZERO,
        on_store_failure: OnStoreFailure::Deny,
        shadow: false,
        calendar: None,
        gateway: None,
        cost: None,
        plans: None,
        keeps_usage: None,
        scale: Default::default(),
        takes_overrides: false,
        counted_as: None,
        on_partition: None,
    }
}

/// The verdict for `cost` on a bucket at `level`, both in whole tokens.
fn verdict_for(policy: &Policy, descriptor: usize, cost: i64, level: i64) -> LimitVerdict {
    let Limit::TokenBucket(bucket) = policy.limit else { panic!("a limit") };
    let (cost, level) = (Tokens::whole(cost), Tokens::whole(level));
    let fits = cost <= level;
    let level = if fits { level - cost } else { level };
    let observed = ObservedBucket { fits, level, rate: bucket.rate(), cap: bucket.burst() };
    LimitVerdict::token_bucket(policy.into(), descriptor, cost, observed, None, Reason::OverLimit)
}

fn lines(verdict: &Verdict) -> Vec<String> {
    let f = verdict.header_fields().unwrap();
    let mut lines = vec![
        format!("{}: {}", HeaderFields::POLICY, f.policy),
        format!("{}: {}", HeaderFields::STATE, f.state),
        format!("{}: {}", HeaderFields::X_LIMIT, f.limit),
        format!("{}: {}", HeaderFields::X_REMAINING, f.remaining),
        format!("{}: {}", HeaderFields::X_RESET, f.reset),
    ];
    lines.extend(f.retry_after.map(|s| format!("{}: {s}", HeaderFields::RETRY_AFTER)));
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
        (fields.policy, fields.state, fields.limit, fields.reset)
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
fn quota_resets_when_its_window_ends() {
    let per = Period::Calendar(Unit::Month);
    let quota = Limit::Quota(Quota { quota: 5, per, algorithm: Algorithm::FixedWindow });
    let plan = Policy { limit: quota, ..policy("plan", limit(1, Unit::Second, 1)) };
    // February 2024, half a second before its end.
    let window = per.window_at(Micros::seconds(1_709_164_800));
    let now = window.end - Micros::millis(500);
    let observed =
        ObservedQuota { window, now, grant_delay: Some(Micros::millis(250)), ..ObservedQuota::default() };
    let answer = |observed: &ObservedQuota, cost| {
        let verdict =
            LimitVerdict::fixed_window((&plan).into(), 0, Tokens::whole(cost), observed, Reason::OverLimit);
        lines(&Verdict::new(vec![verdict], 1, true))
    };
    let plan_lines = |state: &str, remaining: u32, retry: Option<&str>| {
        let mut lines = vec![
            "ratelimit-policy: \"plan\";q=5;w=2505600".to_owned(),
            format!("ratelimit: \"plan\";r={remaining}{state};a={remaining}{}", state.replace("t=", "w=")),
            "x-ratelimit-limit: 5".to_owned(),
            format!("x-ratelimit-remaining: {remaining}"),
            // A cost that never fits reports the time until the window ends.
            format!("x-ratelimit-reset: {}", state.strip_prefix(";t=").unwrap_or("86400")),
        ];
        lines.extend(retry.map(|t| format!("retry-after: {t}")));
        lines
    };
    assert_eq!(answer(&observed, 1), plan_lines(";t=1", 0, Some("1")));
    let early = ObservedQuota { now: window.end - Micros::seconds(86_400), ..observed };
    assert_eq!(answer(&early, 1), plan_lines(";t=86400", 0, Some("86400")));
    let pooled = ObservedQuota { remaining: Tokens::whole(3), ..early };
    assert_eq!(answer(&pooled, 3), plan_lines(";t=1", 3, Some("1")), "the pool can cover the cost");
    assert_eq!(answer(&pooled, 4), plan_lines(";t=86400", 3, Some("86400")));
    assert_eq!(answer(&pooled, 6), plan_lines("", 3, None), "a cost above the quota never fits");
    assert_eq!(answer(&ObservedQuota { fits: true, ..pooled }, 3), plan_lines(";t=86400", 3, None));
    let over = ObservedQuota { remaining: Tokens::whole(-2), grant_delay: None, ..early };
    assert_eq!(
        answer(&over, 0),
        plan_lines(";t=86400", 0, Some("86400")),
        "the quota was lowered below the usage"
    );
}

#[test]
fn fields_of_counted_limits() {
    let bucket = limit(1, Unit::Second, 1);
    let per = Period::Length { seconds: 900 };
    let quota = Quota { quota: 5, per, algorithm: Algorithm::SlidingLog };
    let login = Policy { limit: Limit::Quota(quota), ..policy("login", bucket) };
    let full = CountOutcome {
        fits: false,
        remaining: 0,
        wait: Some(Micros::millis(899_001)),
        reset: Micros::seconds(700),
        lifetime: Micros::ZERO,
    };
    let counted = |policy: &Policy, outcome: &CountOutcome| {
        Verdict::new(vec![LimitVerdict::counted(policy.into(), 0, outcome, Reason::OverLimit)], 1, true)
    };
    assert_eq!(
        lines(&counted(&login, &full)),
        [
            "ratelimit-policy: \"login\";q=5;w=900",
            "ratelimit: \"login\";r=0;t=700;a=0;w=700",
            "x-ratelimit-limit: 5",
            "x-ratelimit-remaining: 0",
            "x-ratelimit-reset: 700",
            "retry-after: 900",
        ]
    );
    let never = counted(&login, &CountOutcome { wait: None, ..full }).header_fields().unwrap();
    assert_eq!((never.retry_after, never.state.as_str()), (None, "\"login\";r=0;a=0"));
    let permits = Concurrent { permits: 3, ttl: Micros::seconds(60) };
    let exports = Policy { limit: Limit::Concurrent(permits), ..policy("exports", bucket) };
    let free =
        CountOutcome { fits: true, remaining: 2, reset: Micros::seconds(60), ..CountOutcome::default() };
    assert_eq!(
        lines(&counted(&exports, &free))[..2],
        [
            "ratelimit-policy: \"exports\";q=3;qu=\"concurrent-requests\"",
            "ratelimit: \"exports\";r=2;t=60;a=2;w=60"
        ]
    );
    let shadow = counted(&Policy { shadow: true, ..login }, &full);
    assert_eq!((shadow.allowed, shadow.limits[0].reason), (true, Reason::Shadow));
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
        assert_eq!(fields.state, format!("\"p\";r={level};a={level}"));
        assert!(fields.reset > 0, "a reset of 0 invites an immediate retry");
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
    assert!(fields.policy.is_ascii() && fields.state.is_ascii());
}

#[test]
fn pool_estimate_shortens_the_wait_only_if_a_lease_helps() {
    let second = Micros::seconds(1);
    let observed = ObservedBucket {
        fits: false,
        level: Tokens::ZERO,
        rate: Rate::per_second(1),
        cap: Tokens::whole(10),
    };
    let lease = PoolEstimate {
        level: Tokens::ZERO,
        rate: Rate::per_second(100),
        cap: Tokens::whole(50),
        grant_delay: second,
    };
    assert_eq!(retry_after(Tokens::whole(10), observed, None), Some(Micros::seconds(10)));
    assert_eq!(retry_after(Tokens::whole(10), observed, Some(lease)), Some(Micros::millis(1_100)));
    assert_eq!(retry_after(Tokens::whole(50), observed, None), None);
    assert_eq!(retry_after(Tokens::whole(50), observed, Some(lease)), Some(Micros::millis(1_500)));
    assert_eq!(retry_after(Tokens::whole(51), observed, Some(lease)), None);
    let leased = ObservedBucket { rate: Rate::per_second(200), ..observed };
    assert_eq!(retry_after(Tokens::whole(10), leased, Some(lease)), Some(Micros::millis(50)));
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
        let observed = ObservedBucket { fits: false, level, rate, cap };
        match retry_after(cost, observed, None) {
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
        prop_assert_eq!(Some(fields.reset), fields.retry_after);
        prop_assert!(i64::try_from(fields.reset).unwrap() * 1_000_000 >= seconds.max(1));
    }
}
