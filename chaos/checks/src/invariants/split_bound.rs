//! `split-bound`: each region stays within its own share.

use super::bound::{Findings, ever_in_mode};
use super::verdict::{Invariant, Verdict};
use crate::oracle::{History, Mode};

/// In any window of T seconds all regions together admit at most `burst + rate·T`, and each region at most
/// its share.
///
/// Covers every limit that was ever split. In other modes, and while the mode changes, only the whole limit
/// binds a region.
#[derive(Clone, Copy, Debug)]
pub struct SplitBound;

impl Invariant for SplitBound {
    fn name(&self) -> &'static str {
        "split-bound"
    }

    fn promise(&self) -> &'static str {
        "In any window of T seconds, each region admits at most its own part of burst + rate × T tokens, and so all regions \
         together at most the whole."
    }

    fn check(&self, history: &History) -> Verdict {
        let mut found = Findings::default();
        for (limit, watched) in
            history.limits.iter().enumerate().filter(|(_, w)| ever_in_mode(w, Mode::Split))
        {
            found.check_global(history, limit, watched);
            (0..history.regions.len()).for_each(|region| found.check_region(history, limit, watched, region));
        }
        found.verdict("no limit was split")
    }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::Outcome;

    /// Each of two regions has 10/s with a burst of 20.
    fn split(from_ms: i64) -> LimitVersion {
        let part = (Rate::per_second(10), Tokens::whole(20));
        LimitVersion { reserves: vec![part, part], ..version(from_ms, Mode::Split, 20, 40) }
    }

    #[test]
    fn regions_within_their_shares_pass() {
        let mut history = history_of(2, vec![split(0)]);
        (0..40).for_each(|i| history.add_request(i % 2, ms(0), ms(1), Outcome::Allowed));
        (1..100).for_each(|i| history.add_request(i % 2, ms(i * 100), ms(i * 100), Outcome::Allowed));
        let verdict = SplitBound.check(&history);
        assert!(matches!(verdict, Verdict::Held { .. }), "{verdict:?}");
    }

    #[test]
    fn exceeding_a_share_is_a_breach_even_within_the_global_bound() {
        let mut history = history_of(2, vec![split(0)]);
        (0..21).for_each(|_| history.add_request(1, ms(0), ms(1), Outcome::Allowed));
        let verdict = SplitBound.check(&history);
        let [breach] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!(breach.region, Some(1));
        assert!(breach.detail.contains("in eu-west"), "{}", breach.detail);
    }

    #[test]
    fn shares_that_exceed_the_limit_are_a_breach() {
        let generous = LimitVersion { burst: Tokens::whole(30), ..split(0) };
        let mut history = history_of(2, vec![generous]);
        (0..40).for_each(|i| history.add_request(i % 2, ms(0), ms(1), Outcome::Allowed));
        let verdict = SplitBound.check(&history);
        let [breach] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!(breach.region, None, "each region is within its share");
    }

    #[test]
    fn the_larger_share_applies_until_a_change_settles() {
        let parts = |a, b| vec![(Rate::ZERO, Tokens::whole(a)), (Rate::ZERO, Tokens::whole(b))];
        let (old, new) = (
            LimitVersion { reserves: parts(30, 10), ..split(0) },
            LimitVersion { reserves: parts(10, 30), ..split(2_000) },
        );
        let mut history = history_of(2, vec![old.clone(), old.changing_to(ms(1_000), &new), new]);
        (0..20).for_each(|_| history.add_request(0, ms(1_500), ms(1_500), Outcome::Allowed));
        assert!(!SplitBound.check(&history).is_broken(), "the old share may still apply");
        (0..20).for_each(|_| history.add_request(0, ms(2_500), ms(2_500), Outcome::Allowed));
        assert_eq!(SplitBound.check(&history).breaches()[0].region, Some(0));
    }

    #[test]
    fn does_not_apply_to_strict_limits() {
        let history = history_of(1, vec![version(0, Mode::Strict, 1, 1)]);
        assert!(matches!(SplitBound.check(&history), Verdict::NotApplicable { .. }));
    }
}
