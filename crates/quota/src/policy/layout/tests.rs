//! The properties that let a bucket change its size without an acknowledgement.

use super::*;
use crate::limit::Unit;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

fn layout(rng: &mut StdRng) -> Layout {
    let fraction = |rng: &mut StdRng| Fraction::percent(rng.random_range(0..=100));
    let mode =
        [Mode::Strict, Mode::Split, Mode::Approximate { max_overshoot: fraction(rng) }, Mode::APPROXIMATE];
    let reserve = [Reserve::default(), Reserve { rate: fraction(rng), burst: fraction(rng) }];
    let weights =
        (0..rng.random_range(1..6)).map(|region| rng.random_range(u32::from(region == 0)..9)).collect();
    Layout { mode: mode[rng.random_range(0..mode.len())], reserve: reserve[rng.random_range(0..2)], weights }
}

fn quota(quota: u64, per: Unit) -> Limit {
    Limit::Quota(Quota { quota, per: Period::Calendar(per), algorithm: Algorithm::FixedWindow })
}

fn rate(amount: u64, burst: u64) -> Limit {
    Limit::TokenBucket(TokenBucket { amount, per: Unit::Second, burst })
}

/// The rate and tokens of the pool and of each region.
fn parts(held: &Holdings) -> Vec<(Rate, Tokens)> {
    [held.pool]
        .into_iter()
        .chain(held.division.shares.iter().map(|share| (share.rate, share.cap())))
        .collect()
}

#[test]
fn no_holder_s_part_shrinks_when_the_limit_grows() {
    type OfSize = fn(u64) -> Limit;
    let kinds: [(OfSize, Scale); 5] = [
        (|size| quota(size, Unit::Month), Scale::Whole),
        (|size| quota(size, Unit::Minute), Scale::Whole),
        (|size| rate(size, size), Scale::Micro),
        (|size| rate(size, 50), Scale::Micro),
        (|size| rate(50, size), Scale::Micro),
    ];
    for seed in 0..200 {
        let layouts = Layouts::new(layout(&mut StdRng::seed_from_u64(seed)));
        for (limit, scale) in kinds {
            let held = |size| parts(&layouts.holdings(&limit(size), scale, None).unwrap());
            for size in (1..150).chain([9_999, 1_000_000]) {
                let grows = held(size).into_iter().zip(held(size + 1)).all(|(a, b)| a.0 <= b.0 && a.1 <= b.1);
                assert!(grows, "{seed}: {layouts:?} {}: {:?} {:?}", limit(size), held(size), held(size + 1));
            }
        }
    }
}

#[test]
fn during_a_change_nobody_has_more_than_under_either_layout() {
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (before, limit) = (layout(&mut rng), quota(rng.random_range(0..100_000), Unit::Day));
        let after = Layout { weights: before.weights.iter().map(|w| w * w).collect(), ..layout(&mut rng) };
        let mut layouts = Layouts::new(before.clone());
        layouts.change_to(after.clone());
        let held =
            |layouts: &Layouts| parts(&layouts.holdings(&limit, Scale::Whole, Some(Micros(5))).unwrap());
        for alone in [before, after].map(Layouts::new) {
            assert!(held(&layouts).into_iter().zip(held(&alone)).all(|(a, b)| a.1 <= b.1), "{seed}");
        }
    }
}

#[test]
fn a_former_layout_ends_with_its_windows_and_its_span() {
    let strict = Layout { mode: Mode::Strict, reserve: Reserve::default(), weights: vec![1, 1] };
    let mut layouts = Layouts::new(strict.clone());
    layouts.change_to(Layout { weights: vec![1, 1, 0], ..strict.clone() });
    assert!(!layouts.is_changing(), "a witness changes no share");

    layouts.change_to(Layout { mode: Mode::Split, ..strict });
    layouts.settle_windows(Micros(100));
    layouts.settle(Micros(10), Micros(5));
    let capped =
        |layouts: &Layouts| [None, Some(Micros(99)), Some(Micros(100))].map(|at| layouts.is_capped(at));
    assert_eq!(capped(&layouts), [true, true, false]);
    layouts.settle(Micros(15), Micros(5));
    assert_eq!(capped(&layouts), [false, true, false]);
    layouts.forget_before(Micros(100));
    assert_eq!(layouts.former, []);
}

#[test]
fn too_many_changes_leave_nothing_until_they_have_settled() {
    let weighted =
        |weight| Layout { mode: Mode::Split, reserve: Reserve::default(), weights: vec![100, weight] };
    let mut layouts = Layouts::new(weighted(100));
    (101..=101 + u32::try_from(FORMER_MAX).unwrap()).for_each(|weight| layouts.change_to(weighted(weight)));
    let held = layouts.holdings(&quota(1_000, Unit::Day), Scale::Whole, Some(Micros(5))).unwrap();
    assert_eq!(parts(&held), [(Rate(0), Tokens::ZERO); 3]);
}

#[test]
fn the_default_overshoot_gives_each_region_a_token_of_a_limit_of_any_size() {
    for regions in [1, 2, 3, 9, 64] {
        // The last member is a witness.
        let weights = (1..=regions).map(|region| region * region).chain([0]).collect();
        let layout = Layout { mode: Mode::APPROXIMATE, reserve: Reserve::NONE, weights };
        for size in [0, 1, 2, 5, 60, 1_000, 1_000_000] {
            for (limit, scale) in [(quota(size, Unit::Month), Scale::Whole), (rate(1, size), Scale::Micro)] {
                let division = layout.divide(&limit, scale).unwrap();
                let (witness, serving) = division.shares.split_last().unwrap();
                assert_eq!(witness.overdraft, Tokens::ZERO);
                assert!(
                    serving.iter().all(|share| (share.overdraft >= scale.one()) == (size > 0)),
                    "{division:?}"
                );
                let most =
                    Mode::APPROXIMATE.overshoot().of_tokens(division.burst) + scale.tokens(regions.into());
                assert!(division.overshoot() <= most, "{division:?}");
            }
        }
    }
}

#[test]
fn only_a_change_that_takes_from_no_region_widens_the_default_overshoot() {
    let layout = |mode| Layout { mode, reserve: Reserve::default(), weights: vec![1; 9] };
    let [small, large] =
        [Fraction(1), Fraction::ALL].map(|max_overshoot| layout(Mode::Approximate { max_overshoot }));
    let default = layout(Mode::APPROXIMATE);
    assert!(default.widens(&layout(Mode::Strict)) && default.widens(&small));
    // All of a limit of 5 leaves four regions without the token that they had.
    assert!(!default.widens(&large) && !large.widens(&default));
}
