//! `strict-bound`: the global bound, Quorate's central guarantee.

use super::bound;
use super::verdict::{Invariant, Verdict};
use crate::oracle::{History, Mode, WatchedLimit};

/// In any window of T seconds all regions together admit at most `burst + rate·T`.
///
/// Covers limits that were always strict. `approximate-bound` and `split-bound` cover the others, including
/// their strict versions.
#[derive(Clone, Copy, Debug)]
pub struct StrictBound;

impl Invariant for StrictBound {
    fn name(&self) -> &'static str {
        "strict-bound"
    }

    fn promise(&self) -> &'static str {
        "In any window of T seconds, all regions together admit at most burst + rate × T tokens."
    }

    fn check(&self, history: &History) -> Verdict {
        bound::check(history, always_strict, "no limit was strict all the time")
    }
}

fn always_strict(watched: &WatchedLimit) -> bool {
    !watched.editions.is_empty() && watched.editions.iter().all(|version| version.mode == Mode::Strict)
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::Outcome;

    /// 100/s with a burst of 50.
    fn history() -> History {
        history_of(3, vec![version(0, Mode::Strict, 100, 50)])
    }

    #[test]
    fn traffic_at_the_bound_passes_and_reports_its_margin() {
        let mut history = history();
        (0..50).for_each(|i| history.add_request(i % 3, ms(0), ms(0), Outcome::Allowed));
        (1..=200).for_each(|i| history.add_request(0, ms(i * 10 + 1), ms(i * 10 + 1), Outcome::Allowed));
        let verdict = StrictBound.check(&history);
        assert!(!verdict.is_broken(), "{verdict:?}");
        assert!(verdict.detail().contains("0 to spare"), "{}", verdict.detail());
        assert!(verdict.detail().contains("250 requests"), "{}", verdict.detail());
    }

    #[test]
    fn exceeding_the_burst_across_regions_is_a_breach() {
        let mut history = history();
        (0..60).for_each(|i| history.add_request(i % 2, ms(1_000), ms(1_010), Outcome::Allowed));
        let verdict = StrictBound.check(&history);
        let [breach] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!((breach.span, breach.limit), ((ms(1_000), ms(1_010)), Some(0)));
        assert!(breach.detail.contains("admitted 60 tokens within 0.01 s"), "{}", breach.detail);
        assert!(breach.detail.contains("allow 51: 9 too many"), "{}", breach.detail);
    }

    #[test]
    fn one_percent_too_fast_for_long_enough_is_a_breach() {
        let mut history = history();
        // 101/s for 60 s: 60 too many, ten more than the burst allows.
        (0..6_060).for_each(|i| {
            history.add_request(0, ms(i * 60_000 / 6_060), ms(i * 60_000 / 6_060), Outcome::Allowed)
        });
        assert!(StrictBound.check(&history).is_broken());
    }

    #[test]
    fn a_lowered_limit_counts_from_when_it_is_in_force() {
        let editions = vec![
            version(0, Mode::Strict, 100, 50),
            LimitVersion { changing: true, ..version(1_000, Mode::Strict, 100, 50) },
            version(5_000, Mode::Strict, 1, 5),
        ];
        let mut history = history_of(1, editions);
        (0..50).for_each(|_| history.add_request(0, ms(4_900), ms(4_900), Outcome::Allowed));
        assert!(!StrictBound.check(&history).is_broken(), "the old limit may still apply");
        (0..7).for_each(|_| history.add_request(0, ms(6_000), ms(6_001), Outcome::Allowed));
        let verdict = StrictBound.check(&history);
        assert_eq!(verdict.breaches()[0].span, (ms(6_000), ms(6_001)), "{verdict:?}");
    }

    #[test]
    fn an_unlimited_version_allows_any_traffic() {
        let editions = vec![
            version(0, Mode::Strict, 1, 5),
            LimitVersion::unlimited(ms(1_000)),
            version(9_000, Mode::Strict, 1, 5),
        ];
        let mut history = history_of(1, editions);
        (0..500).for_each(|i| history.add_request(0, ms(2_000 + i), ms(2_001 + i), Outcome::Allowed));
        assert!(!StrictBound.check(&history).is_broken());
        (0..6).for_each(|_| history.add_request(0, ms(9_100), ms(9_100), Outcome::Allowed));
        assert_eq!(StrictBound.check(&history).breaches()[0].span, (ms(9_100), ms(9_100)));
    }

    #[test]
    fn only_allowed_requests_count() {
        let mut history = history();
        for outcome in [Outcome::Denied, Outcome::Unavailable, Outcome::Unknown] {
            (0..100).for_each(|_| history.add_request(0, ms(0), ms(1), outcome));
        }
        assert!(!StrictBound.check(&history).is_broken());
    }

    #[test]
    fn does_not_apply_to_other_modes() {
        let history = history_of(1, vec![version(0, Mode::Split, 1, 1)]);
        assert!(matches!(StrictBound.check(&history), Verdict::NotApplicable { .. }));
    }
}
