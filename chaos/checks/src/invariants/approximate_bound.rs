//! `approximate-bound`: the global bound with overshoot.

use super::bound;
use super::verdict::{Invariant, Verdict};
use crate::oracle::{History, Mode};

/// In any window of T seconds all regions together admit at most `burst + max_overshoot + rate·T`.
///
/// Covers every limit that was ever approximate. Its versions in other modes have no overshoot.
#[derive(Clone, Copy, Debug)]
pub struct ApproximateBound;

impl Invariant for ApproximateBound {
    fn name(&self) -> &'static str {
        "approximate-bound"
    }

    fn promise(&self) -> &'static str {
        "In any window of T seconds, all regions together admit at most burst + max_overshoot + rate × T tokens. \
         With on_partition: local, each region adds the limit while it is cut off. \
         What on_store_failure lets pass without Redis comes on top."
    }

    fn check(&self, history: &History) -> Verdict {
        let ever = |watched: &_| bound::ever_in_mode(watched, Mode::Approximate);
        bound::check(history, ever, "no limit was approximate")
    }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::{Outcome, Renewal};
    use quorate_quota::policy::OnPartition;
    use quorate_quota::policy::OnStoreFailure;
    use quorate_quota::verdict::Reason;

    /// 100/s with a burst of 50 and an overshoot of 5.
    fn approximate() -> LimitVersion {
        LimitVersion { overshoot: Tokens::whole(5), ..version(0, Mode::Approximate, 100, 50) }
    }

    #[test]
    fn burst_and_overshoot_at_once_pass() {
        let mut history = history_of(3, vec![approximate()]);
        (0..55).for_each(|i| history.add_request(i % 3, ms(0), ms(0), Outcome::Allowed));
        let verdict = ApproximateBound.check(&history);
        assert!(!verdict.is_broken() && verdict.detail().contains("55 of 55"), "{verdict:?}");
    }

    #[test]
    fn more_than_the_overshoot_is_a_breach() {
        let mut history = history_of(3, vec![approximate()]);
        (0..56).for_each(|i| history.add_request(i % 3, ms(0), ms(0), Outcome::Allowed));
        assert!(ApproximateBound.check(&history).is_broken());
    }

    #[test]
    fn the_overshoot_is_gone_once_the_limit_is_strict() {
        let strict = version(1_000, Mode::Strict, 100, 50);
        let mut history = history_of(3, vec![approximate(), strict]);
        (0..55).for_each(|i| history.add_request(i % 3, ms(900), ms(900), Outcome::Allowed));
        assert!(!ApproximateBound.check(&history).is_broken());
        (0..55).for_each(|i| history.add_request(i % 3, ms(2_000), ms(2_000), Outcome::Allowed));
        let verdict = ApproximateBound.check(&history);
        assert_eq!(verdict.breaches()[0].span, (ms(2_000), ms(2_000)), "{verdict:?}");
    }

    #[test]
    fn only_local_adds_a_limit_and_only_while_its_region_is_cut_off() {
        use OnPartition::{Keep, Local};
        for (on_partition, at, most) in
            [(Local, 5_000, 55), (Local, 25_000, 105), (Local, 40_000, 55), (Keep, 25_000, 55)]
        {
            let mut history =
                history_of(3, vec![LimitVersion { on_partition: Some(on_partition), ..approximate() }]);
            history.fault(0, ms(10_000), ms(30_000), "a partition").regions = vec![0, 1, 2];
            history.fault(2, ms(10_001), ms(29_999), "no quorum").isolates = true;
            (0..most).for_each(|i| history.add_request(i % 3, ms(at), ms(at), Outcome::Allowed));
            assert!(!ApproximateBound.check(&history).is_broken(), "{on_partition:?} at {at}");
            history.add_request(2, ms(at), ms(at), Outcome::Allowed);
            assert!(ApproximateBound.check(&history).is_broken(), "{on_partition:?} at {at}");
        }
    }

    #[test]
    fn a_quota_may_be_spent_on_both_sides_of_its_renewal() {
        let renewal = Some(Renewal::Fixed { first: ms(1_001), length: ms(60_000) });
        let mut history =
            history_of(1, vec![LimitVersion { renewal, ..version(0, Mode::Approximate, 0, 10) }]);
        (0..20).for_each(|i| history.add_request(0, ms(1_000 + i % 2), ms(1_000 + i % 2), Outcome::Allowed));
        assert!(!ApproximateBound.check(&history).is_broken());
        history.add_request(0, ms(2_000), ms(2_000), Outcome::Allowed);
        assert!(ApproximateBound.check(&history).is_broken());
    }

    #[test]
    fn does_not_apply_to_strict_limits() {
        let history = history_of(1, vec![version(0, Mode::Strict, 1, 1)]);
        assert!(matches!(ApproximateBound.check(&history), Verdict::NotApplicable { .. }));
    }

    #[test]
    fn allow_and_count_adds_what_passes_without_a_store_and_the_limit_after_a_loss() {
        let is_broken = |on_store_failure, (requests, without_store), has_lost: bool| {
            let mut history = history_of(1, vec![LimitVersion { on_store_failure, ..approximate() }]);
            (0..requests).for_each(|_| history.add_request(0, ms(9_000), ms(9_000), Outcome::Allowed));
            (0..without_store).for_each(|request| history.object(request, Reason::StoreUnavailable));
            history.fault(0, ms(8_000), ms(8_000), "a fault").disables = has_lost;
            ApproximateBound.check(&history).is_broken()
        };
        let counts = OnStoreFailure::AllowAndCount;
        assert!(!is_broken(counts, (255, 200), false) && is_broken(counts, (256, 200), false));
        assert!(!is_broken(counts, (105, 0), true) && is_broken(counts, (106, 0), true));
        assert!(is_broken(OnStoreFailure::Deny, (56, 56), true));
    }
}
