//! Tests counted limits against oracles that record every admission.

use super::*;
use crate::amount::{Micros, Tokens};
use crate::bucket::{BucketId, ClockInterval, DatasetOrigin};
use proptest::prelude::*;

const SECOND: i64 = 1_000_000;
const PERMIT: PermitId = PermitId([1; 16]);

/// One bucket and the history of its admissions.
struct Recorder {
    count: CountState,
    allowance: Allowance,
    admitted: Vec<(i64, i64)>,
}

impl Recorder {
    fn new(kind: CountKind, limit: i64, span: i64) -> Self {
        let allowance = Allowance { limit, span: Micros(span), ..Allowance::default() };
        Self { count: CountState::new(kind), allowance, admitted: Vec::new() }
    }

    fn act(&mut self, at: i64, cost: i64, act: CountAction) -> CountOutcome {
        self.charge(at, CountedCharge { bucket: 0, cost, action: act, enforce: true, debt_max: None })
    }

    fn charge(&mut self, at: i64, charge @ CountedCharge { cost, .. }: CountedCharge) -> CountOutcome {
        let when = ClockInterval::at(Micros(at));
        self.count.advance(self.allowance.span, when.now);
        let charges = [charge];
        let mut counts = [(self.count.clone(), self.allowance)];
        let checked = check(&counts, &charges, when);
        let (outcomes, _) = checked.commit(checked.allowed, &mut counts, &charges, when);
        self.count = counts[0].0.clone();
        if outcomes[0].fits && cost > 0 {
            self.admitted.push((at, cost));
        }
        outcomes[0]
    }

    fn take(&mut self, at: i64, cost: i64) -> CountOutcome {
        self.act(at, cost, CountAction::Count)
    }

    /// Admitted in (from, to].
    fn between(&self, from: i64, to: i64) -> i64 {
        self.admitted.iter().filter(|(at, _)| from < *at && *at <= to).map(|(_, cost)| cost).sum()
    }
}

/// Pairs of (gap, cost). Some requests are simultaneous, and some are a whole window apart.
fn traffic(span: i64) -> impl Strategy<Value = Vec<(i64, i64)>> {
    let gap = prop_oneof![0..span / 20, Just(0), Just(span), 0..2 * span];
    prop::collection::vec((gap, 0..4_i64), 1..120)
}

proptest! {
    /// A request is admitted if and only if it fits the preceding window, and no window exceeds the limit.
    #[test]
    fn a_sliding_log_is_exact(limit in 0_i64..20, span in 1_i64..50, traffic in traffic(40 * SECOND)) {
        let span = span * SECOND;
        let mut log = Recorder::new(CountKind::Log, limit, span);
        let mut now = 1_700_000_000 * SECOND;
        for (gap, cost) in traffic {
            now += gap;
            let before = log.between(now - span, now);
            let outcome = log.take(now, cost);
            prop_assert_eq!(outcome.fits, cost == 0 || before + cost <= limit);
            let after = log.between(now - span, now);
            prop_assert!(after <= limit);
            prop_assert_eq!(outcome.remaining, limit - after);
            // The limit also bounds the log's size.
            prop_assert!(log.count.entries() as i64 <= limit);
        }
    }

    /// A retry succeeds after the reported wait, and fails one microsecond earlier.
    #[test]
    fn the_wait_of_a_log_is_exact(limit in 1_i64..20, cost in 1_i64..25, traffic in traffic(10 * SECOND)) {
        let mut log = Recorder::new(CountKind::Log, limit, 10 * SECOND);
        let mut now = 1_700_000_000 * SECOND;
        for (gap, cost) in traffic {
            now += gap;
            log.take(now, cost);
        }
        let outcome = log.take(now, cost);
        if !outcome.fits {
            match outcome.wait {
                None => prop_assert!(cost > limit),
                Some(wait) => {
                    prop_assert!(!log.take(now + wait.0 - 1, cost).fits);
                    prop_assert!(log.take(now + wait.0, cost).fits);
                }
            }
        }
    }

    /// Any interval T admits at most N + N T / span.
    #[test]
    fn two_counters_keep_the_bound_of_a_token_bucket(
        limit in 1_i64..30,
        span in 1_i64..50,
        start in 0_i64..100,
        traffic in traffic(40 * SECOND),
    ) {
        let span = span * SECOND + 7;
        let mut counters = Recorder::new(CountKind::Counters, limit, span);
        let mut now = 1_700_000_000 * SECOND + start * SECOND / 3;
        for (gap, cost) in traffic {
            now += gap;
            counters.take(now, cost);
        }
        let all = counters.admitted.clone();
        for (i, (from, _)) in all.iter().enumerate() {
            let mut sum = 0;
            for (to, cost) in &all[i..] {
                sum += cost;
                prop_assert!((sum - limit) * span <= limit * (to - from), "{sum} in {}", to - from);
            }
        }
    }

    /// The wait is never too short, and is exact up to the rounding of weights to a millionth of the window.
    #[test]
    fn the_wait_of_two_counters_is_safe(
        limit in 1_i64..1_000,
        cost in 1_i64..1_100,
        costs in prop::collection::vec((0..2 * SECOND, 1..600_i64), 1..20),
    ) {
        let span = 10 * SECOND;
        let mut counters = Recorder::new(CountKind::Counters, limit, span);
        let mut now = 1_700_000_000 * SECOND;
        for (gap, cost) in costs {
            now += gap;
            counters.take(now, cost);
        }
        let outcome = counters.take(now, cost);
        if !outcome.fits {
            match outcome.wait {
                None => prop_assert!(cost > limit),
                Some(wait) => {
                    prop_assert!(wait.0 > 0 && wait.0 <= 2 * span);
                    prop_assert!(!counters.take(now + wait.0 - 1, cost).fits);
                    prop_assert!(counters.take(now + wait.0, cost).fits);
                }
            }
        }
    }

    /// The largest limits and longest windows neither overflow nor lose precision.
    #[test]
    fn large_numbers_are_exact(span in SECOND..366 * 86_400 * SECOND, part in 0_i64..1_000_000) {
        let mut counters = Recorder::new(CountKind::Counters, COUNT_MAX, span);
        let boundary = 1_700_000_000 * SECOND / span * span + span;
        prop_assert_eq!(counters.take(boundary - 1, COUNT_MAX).remaining, 0);
        let at = boundary + (i128::from(span) * i128::from(part) / 1_000_000) as i64;
        let left = counters.take(at, 0).remaining;
        let exact = (i128::from(COUNT_MAX) * i128::from(at - boundary) / i128::from(span)) as i64;
        prop_assert!(left <= exact && left >= exact - COUNT_MAX / 1_000_000 - 2, "{} {}", left, exact);
    }
}

/// Sends more than the limit at the end of one window and again at the start of the next.
#[test]
fn burst_around_a_window_boundary_stays_bounded() {
    let (limit, span) = (100, 60 * SECOND);
    let boundary = 1_700_000_000 * SECOND / span * span;
    let admitted = |kind| {
        let mut recorder = Recorder::new(kind, limit, span);
        for i in 0..300 {
            recorder.take(boundary - SECOND + i * SECOND / 150, 1);
        }
        recorder.between(boundary - SECOND - 1, boundary + SECOND)
    };
    assert_eq!(admitted(CountKind::Log), 100, "the log is exact");
    assert_eq!(admitted(CountKind::Counters), 101, "one second of the new window frees N / 60");

    // The worst case for two counters: N at the end of a window, then more as soon as it fits.
    let mut worst = Recorder::new(CountKind::Counters, limit, span);
    assert!(worst.take(boundary - 1, limit).fits);
    (0..6_000).for_each(|i| assert!(worst.take(boundary + i * SECOND / 100, 1).remaining <= limit));
    let most = worst.between(boundary - 2, boundary + span - 2);
    assert_eq!(most, 199);
    // Steady traffic of twice the limit gets the limit.
    let mut steady = Recorder::new(CountKind::Counters, limit, span);
    (0..2_000).for_each(|i| assert!(steady.take(boundary + i * span / 200, 1).remaining <= limit));
    let windows: Vec<i64> =
        (5..9).map(|w| steady.between(boundary + w * span, boundary + (w + 1) * span)).collect();
    assert!(windows.iter().all(|n| (99..=101).contains(n)), "{windows:?}");
}

#[test]
fn handles_zero_negative_and_oversized_costs() {
    for kind in [CountKind::Log, CountKind::Counters] {
        let mut recorder = Recorder::new(kind, 5, 60 * SECOND);
        let mut now = 1_700_000_000 * SECOND;
        assert_eq!(
            recorder.take(now, 6),
            CountOutcome { remaining: 5, ..CountOutcome::default() },
            "an oversized cost never fits and is not counted"
        );
        assert!(recorder.take(now, 0).fits);
        assert_eq!(recorder.take(now, 3).remaining, 2);
        now += SECOND;
        assert_eq!(recorder.take(now, 2).remaining, 0);
        assert!(recorder.take(now, 0).fits, "a zero cost fits an exhausted limit");
        assert_eq!(recorder.take(now, -1).remaining, 1);
        assert_eq!(recorder.take(now, -2).remaining, 3, "a refund can span two admissions");
        assert_eq!(recorder.take(now, -1_000).remaining, 5, "a refund is capped at the usage");
        assert_eq!(recorder.take(now, 5).remaining, 0);
    }
}

#[test]
fn reset_is_when_the_oldest_usage_expires() {
    let now = 1_700_000_040 * SECOND; // The start of a minute.
    for (kind, seconds) in [(CountKind::Log, 50), (CountKind::Counters, 62)] {
        let mut recorder = Recorder::new(kind, 5, 60 * SECOND);
        assert_eq!(recorder.take(now, 0).reset, Micros::ZERO, "an unused limit has no reset");
        recorder.take(now, 1);
        let spent = recorder.take(now + 10 * SECOND, 4);
        assert_eq!((spent.remaining, spent.reset.0 / SECOND), (0, seconds), "{kind:?}");
        let more = recorder.take(now + 10 * SECOND + spent.reset.0, 0);
        assert_eq!(more.remaining, 1, "{kind:?}");
    }
}

#[test]
fn log_refunds_the_newest_usage_first() {
    let (mut log, now) = (Recorder::new(CountKind::Log, 5, 60 * SECOND), 1_700_000_000 * SECOND);
    log.take(now, 2);
    log.take(now + 10 * SECOND, 3);
    let refunded = log.take(now + 20 * SECOND, -2);
    assert_eq!((refunded.remaining, refunded.reset), (2, Micros(40 * SECOND)));
    let none = log.take(now + 20 * SECOND, -1);
    assert_eq!((none.remaining, none.reset), (3, Micros(40 * SECOND)));
}

#[test]
fn data_loss_blocks_the_allowance_for_one_span() {
    for kind in [CountKind::Log, CountKind::Counters, CountKind::Permits] {
        let start = 1_700_000_000 * SECOND + 7;
        let lost = DatasetOrigin { start: Micros(start), full: false };
        let mut recorder = Recorder::new(kind, 5, 60 * SECOND);
        let act = if kind == CountKind::Permits { CountAction::Acquire(PERMIT) } else { CountAction::Count };
        let whole = recorder.allowance;
        for (after, fits) in [(0, false), (30 * SECOND, false), (60 * SECOND - 1, false), (60 * SECOND, true)]
        {
            recorder.allowance = whole.allowing_for_data_loss(lost, Micros(start + after));
            let outcome = recorder.act(start + after, 1, act);
            assert_eq!(outcome.fits, fits, "{kind:?} {after}");
            if !fits {
                assert_eq!((outcome.remaining, outcome.wait), (0, Some(Micros(60 * SECOND - after))));
            }
        }
        let intact = DatasetOrigin { full: true, ..lost };
        assert_eq!(whole.allowing_for_data_loss(intact, lost.start), whole);
    }
}

#[test]
fn temporary_cap_limits_admission_and_extends_waits() {
    let now = 1_700_000_000 * SECOND;
    let mut log = Recorder::new(CountKind::Log, 10, 60 * SECOND);
    log.allowance = Allowance { cap: 4, capped_until: Micros(now + 5 * SECOND), ..log.allowance };
    assert_eq!(log.take(now, 3).remaining, 1);
    let outcome = log.take(now, 3);
    assert_eq!(outcome.wait, Some(Micros(5 * SECOND)), "the cap ends before any usage expires");
    assert!(log.take(now + 5 * SECOND, 3).fits);
    log.allowance.capped_until = Micros(now + 80 * SECOND);
    let outcome = log.take(now + 10 * SECOND, 2);
    assert_eq!(
        (outcome.remaining, outcome.wait),
        (-2, Some(Micros(55 * SECOND))),
        "enough usage expires before the cap ends"
    );
    assert_eq!(log.take(now + 10 * SECOND, 5).wait, Some(Micros(70 * SECOND)));
    assert_eq!(log.take(now + 10 * SECOND, 11).wait, None);
}

#[test]
fn permits_are_freed_by_release_or_expiry() {
    let (mut permits, now) = (Recorder::new(CountKind::Permits, 3, 60 * SECOND), 1_700_000_000 * SECOND);
    let permit = |n| PermitId([n; 16]);
    assert_eq!(permits.act(now, 2, CountAction::Acquire(permit(1))).remaining, 1);
    assert!(permits.take(now, 1).fits, "a check acquires no permit");
    assert_eq!(permits.act(now + SECOND, 1, CountAction::Acquire(permit(2))).remaining, 0);
    assert!(!permits.take(now + SECOND, 1).fits);
    let denied = permits.act(now + 2 * SECOND, 3, CountAction::Acquire(permit(3)));
    assert_eq!((denied.fits, denied.wait), (false, Some(Micros(59 * SECOND))), "both holders must expire");
    assert_eq!(
        permits.act(now + 2 * SECOND, 4, CountAction::Acquire(permit(3))).wait,
        None,
        "exceeds the limit"
    );

    for _ in 0..2 {
        let renewed = permits.act(now + 50 * SECOND, 2, CountAction::Renew(permit(1)));
        assert_eq!((renewed.fits, renewed.remaining, renewed.reset), (true, 0, Micros(11 * SECOND)));
    }
    assert_eq!(
        permits.act(now + 50 * SECOND, 1, CountAction::Renew(permit(1))).wait,
        None,
        "the count must match"
    );
    assert!(!permits.act(now + 50 * SECOND, 1, CountAction::Renew(permit(9))).fits, "unknown id");
    let after = now + 61 * SECOND;
    assert_eq!(permits.act(after, 1, CountAction::Renew(permit(2))).wait, None, "the permit has expired");
    assert_eq!(permits.act(after, 1, CountAction::Acquire(permit(4))).remaining, 0);
    assert_eq!(permits.act(after, 2, CountAction::Release(permit(1))).remaining, 2);
    assert!(!permits.act(after, 2, CountAction::Release(permit(1))).fits, "a second release fails");
    assert_eq!(permits.act(after, 0, CountAction::Count).remaining, 2);
    assert_eq!(permits.count.entries(), 1);
}

#[test]
fn renewals_are_refused_above_a_lowered_limit() {
    let (mut permits, now) = (Recorder::new(CountKind::Permits, 3, 60 * SECOND), 1_700_000_000 * SECOND);
    let permit = |n| PermitId([n; 16]);
    (1..=3).for_each(|n| assert!(permits.act(now + i64::from(n), 1, CountAction::Acquire(permit(n))).fits));
    permits.allowance.limit = 2;
    let refused = permits.act(now + SECOND, 1, CountAction::Renew(permit(2)));
    assert_eq!((refused.fits, refused.wait), (false, Some(Micros(59 * SECOND + 2))), "the permit stays live");
    assert!(permits.act(now + SECOND, 1, CountAction::Release(permit(2))).fits);
    assert!(permits.act(now + SECOND, 1, CountAction::Renew(permit(1))).fits);
    assert!(!permits.act(now + SECOND, 1, CountAction::Acquire(permit(4))).fits);
}

#[test]
fn request_is_charged_atomically() {
    let when = ClockInterval::at(Micros(1_700_000_000 * SECOND));
    let allowance = |limit| Allowance { limit, span: Micros(SECOND), ..Allowance::default() };
    let mut counts = [
        (CountState::new(CountKind::Log), allowance(5)),
        (CountState::new(CountKind::Counters), allowance(3)),
        (CountState::new(CountKind::Permits), allowance(1)),
    ];
    let charge =
        |bucket, cost, act| CountedCharge { bucket, cost, action: act, enforce: true, debt_max: None };
    let acquire = charge(2, 1, CountAction::Acquire(PERMIT));
    let too_much = [
        charge(0, 4, CountAction::Count),
        charge(0, 2, CountAction::Count),
        charge(1, 1, CountAction::Count),
        acquire,
    ];
    let before = counts.clone();
    let checked = check(&counts, &too_much, when);
    let (outcomes, changed) = checked.commit(checked.allowed, &mut counts, &too_much, when);
    assert_eq!(outcomes.iter().map(|s| s.fits).collect::<Vec<_>>(), [true, false, true, true]);
    assert_eq!(outcomes[1].wait, None, "six tokens never fit a limit of five");
    assert_eq!((&counts, changed), (&before, vec![false; 3]));

    let mut fits = too_much;
    fits[1].cost = 1;
    let checked = check(&counts, &fits, when);
    assert!(checked.allowed);
    // A charge on another kind of limit denies the request.
    checked.commit(false, &mut counts, &fits, when);
    assert_eq!(counts, before);
    let (outcomes, changed) = checked.commit(true, &mut counts, &fits, when);
    assert_eq!(outcomes.iter().map(|s| s.remaining).collect::<Vec<_>>(), [0, 0, 2, 0]);
    assert_eq!(changed, [true; 3]);

    // A shadow charge that does not fit is skipped, and the others are committed.
    let mut shadowed = [charge(1, 1, CountAction::Count), charge(0, 1, CountAction::Count)];
    shadowed[1].enforce = false;
    let checked = check(&counts, &shadowed, when);
    let (outcomes, changed) = checked.commit(checked.allowed, &mut counts, &shadowed, when);
    assert_eq!(
        (outcomes[0].fits, outcomes[0].remaining, outcomes[1].fits, changed[1]),
        (true, 1, false, true)
    );
}

#[test]
fn bucket_id_depends_on_kind_and_span() {
    let id = BucketId([9; 16]);
    let (minute, hour) = (Micros::seconds(60), Micros::seconds(3_600));
    let all = [
        (CountKind::Log, minute),
        (CountKind::Log, hour),
        (CountKind::Counters, minute),
        (CountKind::Permits, minute),
    ];
    let mut buckets: Vec<BucketId> = all.iter().map(|(kind, span)| kind.bucket_id(id, *span)).collect();
    buckets.push(id);
    buckets.sort_unstable();
    buckets.dedup();
    assert_eq!(buckets.len(), 5);
    assert_eq!(
        CountKind::Permits.bucket_id(id, minute),
        CountKind::Permits.bucket_id(id, hour),
        "permits keep their bucket when the span changes"
    );
    assert_eq!(
        [
            whole_cost(Tokens(1)),
            whole_cost(Tokens::whole(2)),
            whole_cost(Tokens(-1)),
            whole_cost(Tokens::whole(-2))
        ],
        [1, 2, 0, -2]
    );
}

#[test]
fn a_report_forgives_no_earlier_use_that_a_lowered_limit_has_made_a_debt() {
    for kind in [CountKind::Counters, CountKind::Log] {
        let mut count = Recorder::new(kind, 100, 20 * SECOND);
        assert!(count.take(0, 90).fits);
        count.allowance.limit = 10;
        for (cost, used) in [(-18, 72), (0, 72), (5, 72)] {
            let report = CountedCharge {
                bucket: 0,
                cost,
                action: CountAction::Count,
                enforce: false,
                debt_max: Some(10),
            };
            assert_eq!(count.charge(SECOND, report).used, used, "{kind:?} after {cost}");
        }
    }
}
