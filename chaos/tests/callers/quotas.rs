//! A quota denies no caller while tokens remain.

use crate::support::*;
use quorate::quota::limit::{Algorithm, Limit, Period, Quota};
use quorate::quota::policy::Mode;

#[test]
fn a_first_spike_is_admitted_in_any_region() {
    for (size, count) in [(1_000, 100), (20, 15), (10_000, 1_000), (50, 40), (5, 5)] {
        for (regions, region) in [(1, 0), (3, 0), (3, 1), (3, 2)] {
            let mut sim = start(&hourly_quota(size), &apart(regions, 80), 1);
            assert_eq!(spike(&mut sim, region, count), count, "{size}, region {region} of {regions}");
        }
    }
}

#[test]
fn an_idle_region_does_not_reduce_another_regions_spike() {
    for (size, first, pause, second) in [(100, 20, 30, 70), (10_000, 200, 7, 9_000)] {
        let mut sim = three(&hourly_quota(size));
        assert_eq!(spike(&mut sim, 1, first), first);
        idle(&mut sim, s(pause));
        assert_eq!(spike(&mut sim, 2, second), second);
    }
}

#[test]
fn a_spike_on_credit_gets_the_standing_allotment_of_an_idle_region() {
    let (per, algorithm) = (Period::Calendar(Minute), Algorithm::FixedWindow);
    let limit = Limit::Quota(Quota { quota: 100, per, algorithm });
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(20) };
    let mut sim = start(&Policy { limit, mode, ..hourly_quota(100) }, &apart(3, 40), 1);
    assert_eq!(spike(&mut sim, 1, 16), 16);
    idle(&mut sim, s(119));
    assert_eq!(spike(&mut sim, 2, 95), 95);
}

#[test]
fn the_last_token_is_usable_anywhere() {
    for size in [4, 20, 100, 1_000] {
        for regions in [[0, 1, 2], [2, 1, 0], [1, 1, 1]] {
            let mut sim = three(&hourly_quota(size as u64));
            let mut passed: usize = regions.iter().map(|region| spike(&mut sim, *region, size / 4)).sum();
            let mut turns = regions.into_iter().cycle().take(2 * size + 9);
            while let Some(region) = turns.next().filter(|_| passed < size) {
                passed += spike(&mut sim, region, 1);
            }
            assert_eq!((passed, spike(&mut sim, 0, 3)), (size, 0), "{regions:?}");
        }
    }
}

#[test]
fn unspent_tokens_return_after_a_partition() {
    let mut sim = three(&hourly_quota(1_000));
    assert_eq!(spike(&mut sim, 2, 30), 30);
    sim.partition(2);
    assert_eq!(spike(&mut sim, 2, 20), 20, "the partitioned region spends its allotment");
    let others = spike(&mut sim, 0, 1_000);
    assert!(others < 950, "{others}");
    sim.heal(2);
    for _ in 0..10 {
        spike(&mut sim, 1, 980 - others);
    }
    assert_eq!(admitted(sim.calls()), 1_000);
}
