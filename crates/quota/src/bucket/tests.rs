//! Tests of token buckets, including a comparison with a model whose buckets never expire.

mod allotments;
mod debts;
mod history;
mod liveness;
mod overdraft;

use super::*;
use crate::amount::{Level, Micros, Rate, Tokens};
use crate::calendar::Window;
use crate::policy::Fraction;
use proptest::prelude::*;
use std::collections::BTreeMap;

const SESSION: u64 = 7;
const FULL: DatasetOrigin = DatasetOrigin { start: Micros::ZERO, full: true };

impl Bucket {
    /// Like [`Self::advance`], if a larger `shape` counts only from `when`.
    fn advance_under(&mut self, shape: ReserveShape, session: u64, when: ClockInterval) {
        self.advance((shape, ReserveChangedAt { raised: when.now, changed: None }), session, when);
    }
}

fn shape(rate: i64, cap: i64) -> ReserveShape {
    ReserveShape::refilling(Rate::per_second(rate), Tokens::whole(cap))
}

fn at(seconds: i64) -> ClockInterval {
    ClockInterval::at(Micros::seconds(seconds))
}

fn bucket(shape: ReserveShape, level: i64) -> Bucket {
    let initial = InitialLevel { level: Tokens::whole(level), at: Micros::ZERO };
    Bucket::absent(shape, AbsentBucket::Level(initial), FULL, Micros::ZERO)
}

fn lease(seq: u64, push: u32, granted: i64, deadline: i64) -> Lease {
    let (granted, burst, rate) = (Tokens::whole(granted), Tokens::whole(10), Rate::per_second(2));
    Lease {
        seq,
        push,
        granted,
        burst,
        rate,
        end: LeaseEnd::At(Micros::seconds(deadline)),
        ..Lease::default()
    }
}

#[test]
fn slots_stay_occupied_through_a_call_without_their_shape() {
    let slide = SlotExpiry { span: Micros::seconds(60), grain: Micros::seconds(1) };
    let sliding = ReserveShape::sliding(slide, Tokens::whole(5));
    let load =
        |stored, shape, second| Bucket::load(stored, shape, AbsentBucket::Full, FULL, SESSION, at(second));
    let mut used = load(None, sliding, 0);
    used.log(Tokens::whole(3), Micros::ZERO, at(0));
    let retired = load(Some(used), ReserveShape::default(), 1);
    assert!(retired.keep_until() >= slide.span);
    assert_eq!(load(Some(retired), sliding, 2).level(), Tokens::whole(2));
}

#[test]
fn refills_piecewise_over_the_end_of_a_lease() {
    let s = shape(1, 5);
    let mut b = bucket(s, 0);
    b.install(&lease(1, 0, 3, 4), SESSION, at(0));
    assert_eq!((b.level(), b.cap(), b.rate()), (Tokens::whole(3), Tokens::whole(15), Rate::per_second(3)));
    b.advance_under(s, SESSION, at(2));
    assert_eq!(b.level(), Tokens::whole(9));
    b.advance_under(s, SESSION, at(4));
    assert_eq!((b.level(), b.cap(), b.rate()), (Tokens::whole(5), Tokens::whole(5), Rate::per_second(1)));
    assert_eq!(b.lease, None);
}

#[test]
fn a_lease_ends_by_the_later_clock_and_refills_by_the_earlier() {
    let s = shape(1, 5);
    let mut b = bucket(s, 0);
    b.install(&lease(1, 0, 0, 4), SESSION, at(0));
    b.advance_under(s, SESSION, ClockInterval { now: Micros::seconds(1), late: Micros::seconds(4) });
    assert_eq!((b.level(), b.cap(), b.rate()), (Tokens::whole(3), Tokens::whole(5), Rate::per_second(1)));
}

#[test]
fn duplicate_and_stale_leases_add_no_tokens() {
    let s = shape(0, 5);
    let mut b = bucket(s, 0);
    let mut level_after = |offer: Lease| {
        b.advance_under(s, SESSION, at(1));
        b.install(&offer, SESSION, at(1));
        b.level().floor()
    };
    assert_eq!(level_after(lease(2, 0, 3, 9)), 3);
    assert_eq!(level_after(lease(2, 0, 3, 9)), 3);
    assert_eq!(level_after(lease(2, 1, 4, 9)), 4);
    assert_eq!(level_after(lease(1, 9, 5, 99)), 4);
    assert_eq!(level_after(lease(3, 0, 2, 5)), 6);
    assert_eq!(level_after(lease(4, 0, 2, 1)), 6, "an expired lease is ignored");
    // The current lease has ended, but the older, longer lease may still arrive.
    b.advance_under(s, SESSION, at(6));
    b.install(&lease(2, 1, 4, 9), SESSION, at(6));
    assert_eq!((b.level().floor(), b.cap().floor()), (5, 5));
    assert!(b.keep_until() >= Micros::seconds(9));
}

#[test]
fn new_session_voids_the_lease_but_keeps_the_reserve() {
    let s = shape(1, 5);
    let mut b = bucket(s, 1);
    b.install(&lease(5, 0, 8, 9), SESSION, at(0));
    b.advance_under(s, 8, at(0));
    assert_eq!((b.level(), b.cap()), (Tokens::whole(5), Tokens::whole(5)));
    b.install(&lease(1, 0, 2, 9), 8, at(0));
    assert_eq!(b.level(), Tokens::whole(7));
}

#[test]
fn shrink_returns_excess_tokens_once() {
    let s = shape(0, 5);
    let mut b = bucket(s, 5);
    assert_eq!(b.shrink(ShrinkTarget::RESERVE), Shrunk::default());
    b.install(&lease(1, 0, 8, 9), SESSION, at(0));
    let (burst, rate) = (Tokens::whole(4), Rate::per_second(1));
    let first = b.shrink(ShrinkTarget { burst, rate, ..ShrinkTarget::ALL });
    assert_eq!(first, Shrunk { returned: Tokens::whole(4), burst, rate });
    assert_eq!(
        b.shrink(ShrinkTarget { burst, rate, ..ShrinkTarget::ALL }),
        Shrunk { returned: Tokens::ZERO, ..first }
    );
    assert_eq!(b.shrink(ShrinkTarget::RESERVE).returned, Tokens::whole(4));
    assert_eq!(b.shrink(ShrinkTarget::ALL), Shrunk::default(), "no lease is left");
    b.install(&lease(1, 0, 8, 9), SESSION, at(1));
    assert_eq!(b.level(), Tokens::whole(5), "reinstalling does not restore returned tokens");
}

#[test]
fn shrink_returns_no_more_tokens_than_the_burst_that_it_gives_up() {
    let shrink = |burst, tokens| {
        let mut b = bucket(shape(0, 5), 0);
        b.install(&lease(1, 0, 8, 9), SESSION, at(0));
        let hold =
            ShrinkTarget { burst: Tokens::whole(burst), tokens: Tokens::whole(tokens), ..ShrinkTarget::ALL };
        let returned = b.shrink(hold).returned;
        assert_eq!(b.shrink(hold).returned, Tokens::ZERO, "a second time");
        (returned.floor(), b.level().floor())
    };
    assert_eq!(shrink(5, 99), (0, 8));
    assert_eq!(shrink(5, 4), (4, 4));
    assert_eq!(shrink(5, 0), (5, 3));
    assert_eq!(shrink(10, 0), (0, 8));
    assert_eq!(shrink(0, 99), (3, 5), "the capacity still bounds the level");
}

#[test]
fn larger_shape_adds_no_tokens_and_smaller_shape_clips_at_once() {
    let mut b = bucket(shape(1, 10), 10);
    b.advance_under(shape(100, 1_000), SESSION, at(5));
    assert_eq!(b.level(), Tokens::whole(10));
    b.advance_under(shape(100, 1_000), SESSION, at(6));
    assert_eq!(b.level(), Tokens::whole(110));
    b.advance_under(shape(1, 10), SESSION, at(6));
    assert_eq!(b.level(), Tokens::whole(10));
}

#[test]
fn stored_bucket_refills_to_a_larger_shape_from_when_absent_ones_do() {
    let level = |initial: Option<i64>, dataset_origin| {
        let initial = initial.map(|at| InitialLevel { level: Tokens::whole(10), at: Micros::seconds(at) });
        let stored = Some(bucket(shape(1, 10), 0));
        Bucket::load(stored, shape(100, 1_000), initial.into(), dataset_origin, SESSION, at(5))
            .level()
            .floor()
    };
    assert_eq!([Some(3), Some(6), None].map(|initial| level(initial, FULL)), [203, 5, 500]);
    assert_eq!(level(None, DatasetOrigin { start: Micros::seconds(4), full: false }), 104);
}

#[test]
fn request_is_charged_atomically() {
    let charge = |bucket, cost, enforce| BucketCharge {
        bucket,
        cost: Tokens::whole(cost),
        enforce,
        debt: DebtRule::default(),
    };
    let mut two = [bucket(shape(0, 10), 5), bucket(shape(0, 10), 1)];
    let before = two.clone();
    assert_eq!(
        take(&mut two, &[charge(0, 3, true), charge(0, 3, true)]),
        (false, vec![true, false]),
        "the second charge sees the level after the first"
    );
    assert_eq!(take(&mut two, &[charge(0, 1, true), charge(1, 2, true)]), (false, vec![true, false]));
    assert_eq!(take(&mut two, &[charge(0, 11, true)]), (false, vec![false]));
    assert_eq!(take(&mut two, &[charge(9, 0, true)]), (false, vec![false]));
    assert_eq!(two, before);
    assert_eq!(take(&mut two, &[charge(0, 5, true), charge(1, 2, false)]), (true, vec![true, false]));
    assert_eq!([two[0].level(), two[1].level()], [Tokens::ZERO, Tokens::whole(1)]);
    assert_eq!(take(&mut two, &[charge(0, 0, true)]), (true, vec![true]), "a zero cost fits an empty bucket");
    let refund = [charge(0, -99, true)];
    assert_eq!(take(&mut two, &refund), (true, vec![true]));
    assert_eq!(two[0].level(), Tokens::whole(99), "the excess refund is visible at first");
    write_off(&mut two, &refund);
    assert_eq!(two[0].level(), Tokens::whole(10), "the write-off clips to the capacity");
}

#[test]
fn absent_bucket_starts_empty_after_data_loss() {
    let lost = DatasetOrigin { start: Micros::seconds(100), full: false };
    let s = shape(2, 50);
    let level = |initial: Option<InitialLevel>, now| {
        let mut b = Bucket::absent(s, initial.into(), lost, Micros::seconds(now));
        b.advance_under(s, SESSION, at(now));
        b.level().floor()
    };
    assert_eq!(level(None, 100), 0);
    assert_eq!(level(None, 110), 20);
    assert_eq!(level(None, 1_000), 50);
    let initial = |level, at| Some(InitialLevel { level: Tokens::whole(level), at: Micros::seconds(at) });
    assert_eq!(level(initial(40, 90), 110), 20, "the later loss overrides the change");
    assert_eq!(level(initial(40, 105), 105), 10, "the loss gives the lower level");
    assert_eq!(level(initial(4, 105), 110), 14, "the change gives the lower level");
    assert_eq!(level(initial(4, 120), 110), 4, "no refill before `at`");
}

#[test]
fn extreme_values_do_not_overflow() {
    let largest = ReserveShape::refilling(Rate::MAX, Tokens::MAX);
    let mut b = Bucket::absent(largest, AbsentBucket::Full, FULL, Micros::ZERO);
    let offer = Lease { granted: Tokens::MAX, burst: Tokens::MAX, rate: Rate::MAX, ..lease(1, 0, 0, 9) };
    b.install(&offer, SESSION, at(0));
    b.advance_under(largest, SESSION, ClockInterval { now: Micros(i64::MIN), late: Micros(i64::MIN) });
    b.advance_under(largest, SESSION, ClockInterval::at(Micros::MAX));
    assert_eq!(b.level(), Tokens(EXACT_MAX));
    let refund = BucketCharge { bucket: 0, cost: Tokens(i64::MIN), enforce: true, debt: DebtRule::default() };
    assert!(take(std::slice::from_mut(&mut b), &[refund]).0);
    assert_eq!(b.level(), Tokens(EXACT_MAX));
}

#[test]
fn lower_rate_scales_the_initial_level_and_a_raise_preserves_it() {
    let now = Micros::seconds(50);
    let after = |old, new, before| InitialLevel::after_change(old, new, Micros::ZERO, before, now);
    let lowered = after(shape(10, 100), shape(1, 100), None);
    assert_eq!(lowered, Some(InitialLevel { level: Tokens::whole(10), at: Micros::seconds(60) }));
    assert_eq!(after(shape(1, 10), shape(100, 10), None), None);
    assert_eq!(after(shape(10, 100), shape(10, 50), None), None, "a smaller capacity is still full");
    let raise = after(shape(1, 10), shape(100, 1_000), None);
    assert_eq!(raise, Some(InitialLevel { level: Tokens::whole(10), at: Micros::seconds(60) }));
    assert_eq!(after(shape(1, 10), shape(1, 10), lowered), lowered);
    let never = after(shape(0, 10), shape(5, 20), None);
    assert_eq!(never, Some(InitialLevel { level: Tokens::whole(10), at: now }));
}

#[test]
fn absent_buckets_refill_at_the_former_rate_while_the_region_keeps_its_part() {
    let (half, third) = (Fraction::percent(50), Fraction::percent(33));
    let at = |seconds| ChangeContext {
        dataset_origin: FULL,
        now: Micros::seconds(seconds),
        delay: Micros::ZERO,
        pool_holds_rate_share: true,
    };
    let after = |old, new, part| AbsentLevel::new(old, half, [None; 2]).changed(new, part, at(50));
    let initial = |level, at| Some(InitialLevel { level: Tokens::whole(level), at: Micros::seconds(at) });
    let lowered = after(shape(10, 100), shape(1, 100), half);
    assert_eq!(lowered.levels(), [None, initial(10, 60)]);
    assert_eq!(lowered.changed(shape(1, 100), third, at(51)).levels(), [initial(10, 60); 2]);
    assert_eq!(after(shape(10, 100), shape(1, 100), third).levels(), [initial(10, 60); 2]);
    assert_eq!(after(shape(10, 100), shape(5, 50), third).levels(), [None; 2], "both fall alike");
    assert_eq!(
        after(shape(1, 10), shape(2, 30), half).levels(),
        [initial(10, 55); 2],
        "a raise adds no tokens"
    );
    assert_eq!(after(shape(10, 10), shape(1, 30), half).levels(), [initial(10, 51), initial(1, 51)]);
}

#[test]
fn a_bucket_that_starts_with_tokens_refills_at_once() {
    for (level, later) in [(7, 12), (0, 0)] {
        let initial = InitialLevel { level: Tokens::whole(level), at: Micros::seconds(3_600) };
        let mut b = Bucket::absent(shape(1, 100), AbsentBucket::Level(initial), FULL, Micros::ZERO);
        b.advance_under(shape(1, 100), SESSION, ClockInterval::at(Micros::seconds(5)));
        assert_eq!(b.level(), Tokens::whole(later));
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Wait(i64),
    Spend(u8, i64),
    /// The new rate and capacity.
    Change(i64, i64),
    Lose,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0_i64..20_000_000).prop_map(Step::Wait),
        1 => (0_i64..200_000_000).prop_map(Step::Wait),
        6 => (0_u8..4, 1_i64..30_000_000).prop_map(|(id, cost)| Step::Spend(id, cost)),
        2 => (0_i64..5_000_000, 0_i64..40_000_000).prop_map(|(rate, cap)| Step::Change(rate, cap)),
        1 => Just(Step::Lose),
    ]
}

/// Buckets that never expire and follow every policy change at once.
struct Model {
    shape: ReserveShape,
    /// If set, the fastest rate so far, at which the buckets refill instead.
    fastest: Option<Rate>,
    buckets: BTreeMap<u8, Level>,
}

impl Model {
    fn wait(&mut self, time: Micros) {
        let (rate, cap) = (self.fastest.unwrap_or(self.shape.rate()), self.shape.cap);
        self.buckets.values_mut().for_each(|level| level.accrue(rate, time, cap));
    }
    fn change(&mut self, new: ReserveShape) {
        (self.shape, self.fastest) = (new, self.fastest.map(|rate| rate.max(new.rate())));
        self.buckets.values_mut().for_each(|level| level.clip(new.cap));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// A bucket recreated from an `InitialLevel` never holds more than the model's, through any policy
    /// changes, expiries and data losses.
    #[test]
    fn expiry_never_creates_tokens(steps in prop::collection::vec(step(), 1..60), rate in 1_i64..5_000_000, cap in 1_i64..40_000_000, pool_holds_rate_share: bool, asks_pool: bool) {
        let first = ReserveShape::refilling(Rate(rate), Tokens(cap));
        let mut absent = AbsentLevel::new(first, Fraction::ALL, [None; 2]);
        let buckets = (0..4).map(|id| (id, Level::new(first.cap))).collect();
        let mut model = Model { shape: first, fastest: (pool_holds_rate_share && !asks_pool).then_some(first.rate()), buckets };
        // Each bucket with the expiry that its last use set.
        let mut stored: BTreeMap<u8, (Bucket, Micros)> = BTreeMap::new();
        let (mut now, mut initial, mut dataset_origin) = (Micros::seconds(1_000), None, FULL);
        for step in steps {
            match step {
                Step::Wait(time) => {
                    now += Micros(time);
                    model.wait(Micros(time));
                    stored.retain(|_, (_, expires)| *expires > now);
                }
                Step::Change(rate, cap) => {
                    let new = ReserveShape::refilling(Rate(rate), Tokens(cap));
                    let before = dataset_origin.initial_level(model.shape, initial, now);
                    absent = absent.changed(new, Fraction::ALL, ChangeContext { dataset_origin, now, delay: Micros::ZERO, pool_holds_rate_share });
                    initial = if asks_pool { InitialLevel::after_change(model.shape, new, Micros::ZERO, before, now) } else { absent.levels()[0] };
                    // Advance every bucket, because one that is idle through two changes misses the first.
                    for (b, _) in stored.values_mut() {
                        b.advance_under(model.shape, SESSION, ClockInterval::at(now));
                        b.advance_under(new, SESSION, ClockInterval::at(now));
                    }
                    model.change(new);
                }
                Step::Lose => {
                    stored.clear();
                    dataset_origin = DatasetOrigin { start: now, full: false };
                }
                Step::Spend(id, cost) => {
                    let mut b = stored.get(&id).map(|(b, _)| b.clone()).unwrap_or_else(|| Bucket::absent(model.shape, initial.into(), dataset_origin, now));
                    b.advance_under(model.shape, SESSION, ClockInterval::at(now));
                    let expected = model.buckets.get_mut(&id).unwrap();
                    prop_assert!(b.level() <= expected.tokens, "{} > {}", b.level().0, expected.tokens.0);
                    let cost = Tokens(cost).min(b.level());
                    take(std::slice::from_mut(&mut b), &[BucketCharge { bucket: 0, cost, enforce: true, debt: DebtRule::default() }]);
                    expected.tokens -= cost;
                    // The worst case has no margin.
                    stored.insert(id, (b.clone(), b.keep_until() - KEEP_MARGIN));
                }
            }
        }
    }

    /// Advancing many times gives the same state as advancing once.
    #[test]
    fn advancing_is_path_independent(
        rate in 0_i64..5_000_000, cap in 0_i64..40_000_000, burst in 0_i64..9_000_000, leased_rate in 0_i64..9_000_000,
        deadline in 1_i64..9_000_000, mut times in prop::collection::vec(0_i64..10_000_000, 1..9),
    ) {
        times.sort_unstable();
        let s = ReserveShape::refilling(Rate(rate), Tokens(cap));
        let mut often = bucket(s, 0);
        let offer = Lease { burst: Tokens(burst), rate: Rate(leased_rate), end: LeaseEnd::At(Micros(deadline)), ..lease(1, 0, 1, 0) };
        often.install(&offer, SESSION, at(0));
        let mut once = often.clone();
        for time in &times {
            often.advance_under(s, SESSION, ClockInterval::at(Micros(*time)));
        }
        once.advance_under(s, SESSION, ClockInterval::at(Micros(times[times.len() - 1])));
        prop_assert_eq!(often, once);
    }
}

#[test]
fn window_remembers_spending_across_quota_changes() {
    let of = |cap| ReserveShape::windowed(Tokens::whole(cap));
    let window = Window { start: Micros::seconds(10), end: Micros::seconds(40) };
    let initial = AbsentBucket::Window(StoreWindow::between(window.start, window.end));
    let mut b = Bucket::absent(of(10), initial, FULL, Micros::seconds(20));
    let mut level_after = |cap, cost: i64| {
        b.advance_under(of(cap), SESSION, at(20));
        let charge =
            BucketCharge { bucket: 0, cost: Tokens::whole(cost), enforce: true, debt: DebtRule::default() };
        (take(std::slice::from_mut(&mut b), &[charge]).0, b.level().floor())
    };
    assert_eq!(level_after(10, 10), (true, 0));
    assert_eq!(level_after(10, 1), (false, 0), "a window never refills");
    assert_eq!(level_after(20, 4), (true, 6), "a raise adds only the difference");
    assert_eq!(level_after(12, 1), (false, -2), "earlier spending counts against a lower quota");
    assert_eq!(level_after(14, 0), (true, 0));
    assert_eq!(level_after(15, 1), (true, 0), "15 of 15 are spent despite the changes");
    assert_eq!(level_after(15, -3), (true, 3), "a refund restores tokens");
    assert_eq!(b.keep_until(), window.end + KEEP_MARGIN);
}

#[test]
fn a_window_is_full_only_if_it_began_after_a_loss_of_data() {
    let began = |start: i64, full| {
        let dataset_origin = DatasetOrigin { start: Micros::seconds(5), full };
        let initial = AbsentBucket::Window(StoreWindow::between(Micros::seconds(start), Micros::seconds(99)));
        Bucket::absent(ReserveShape::windowed(Tokens::whole(3)), initial, dataset_origin, Micros::seconds(20))
            .level()
            .floor()
    };
    assert_eq!([began(4, false), began(5, false), began(6, false), began(4, true)], [0, 0, 3, 3]);
}

#[test]
fn a_reserve_lost_with_the_data_stays_spent_at_any_size() {
    let lost = DatasetOrigin { start: Micros::seconds(15), full: false };
    let window = Window { start: Micros::seconds(10), end: Micros::seconds(40) };
    let mut stored = None;
    for cap in [1, 9, 4, 20] {
        let shape = ReserveShape::windowed(Tokens::whole(cap));
        let bucket = Bucket::load(
            stored,
            shape,
            AbsentBucket::Window(StoreWindow::between(window.start, window.end)),
            lost,
            SESSION,
            at(20),
        );
        assert_eq!((bucket.level(), bucket.cap()), (Tokens::ZERO, shape.cap));
        stored = Some(bucket);
    }
}

#[test]
fn a_quota_is_kept_until_the_newest_estimate_of_its_windows_end() {
    let load = |stored, end| {
        let initial = AbsentBucket::Window(StoreWindow::between(Micros::seconds(10), end));
        Bucket::load(stored, ReserveShape::windowed(Tokens::whole(5)), initial, FULL, SESSION, at(20))
    };
    let (first, later) = (Micros::seconds(40), Micros::seconds(70));
    assert_eq!(load(Some(load(None, first)), later).keep_until(), later + KEEP_MARGIN);
}

#[test]
fn a_full_bucket_is_kept_until_absent_ones_are_full() {
    let lost = DatasetOrigin { start: Micros::seconds(15), full: false };
    let raised = InitialLevel { level: Tokens::whole(50), at: Micros::seconds(10) };
    let s = shape(1, 100);
    for (dataset_origin, initial, until) in [(FULL, None, 20), (lost, None, 115), (FULL, Some(raised), 60)] {
        let kept = Bucket::load(Some(bucket(s, 100)), s, initial.into(), dataset_origin, SESSION, at(20));
        assert_eq!(kept.keep_until(), Micros::seconds(until) + KEEP_MARGIN);
    }
}

#[test]
fn expired_lease_in_a_window_is_clipped_to_the_reserve() {
    let s = ReserveShape::windowed(Tokens::whole(4));
    let mut b = Bucket::absent(s, AbsentBucket::Full, DatasetOrigin::default(), Micros::ZERO);
    let tokens_only = |seq| Lease { rate: Rate::ZERO, ..lease(seq, 0, 6, 5) };
    b.install(&tokens_only(1), SESSION, at(0));
    assert_eq!((b.level(), b.cap(), b.rate()), (Tokens::whole(6), Tokens::whole(14), Rate::ZERO));
    b.advance_under(s, SESSION, at(6));
    assert_eq!(b.level(), Tokens::whole(4), "expiry clips the level to the reserve");
}
