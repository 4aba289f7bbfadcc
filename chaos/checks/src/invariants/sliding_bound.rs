//! A pooled sliding limit admits at most its size and overshoot in any span of one window.

use super::Invariant;
use super::bound::admitted;
use super::verdict::{Breach, Verdict};
use crate::figures::{span, tokens};
use crate::oracle::{History, LimitVersion, Mode, Renewal, WatchedLimit};
use quorate_quota::amount::{Micros, Tokens};

#[derive(Clone, Copy, Debug)]
pub struct SlidingBound;

impl Invariant for SlidingBound {
    fn name(&self) -> &'static str {
        "sliding-bound"
    }

    fn promise(&self) -> &'static str {
        "In any span of one window, all regions together admit at most a sliding limit and its overshoot."
    }

    fn check(&self, history: &History) -> Verdict {
        let fullest: Vec<_> = (0..history.limits.len()).filter_map(|limit| fullest(history, limit)).collect();
        let Some((_, closest)) = fullest.iter().max_by_key(|(excess, _)| *excess) else {
            return Verdict::NotApplicable { why: "no pooled sliding limit has admitted anything".into() };
        };
        let detail = format!("closest in {}: {}", span(closest.span), closest.detail);
        let broken = fullest.into_iter().filter(|(excess, _)| excess.is_positive());
        Verdict::from_breaches(broken.map(|(_, breach)| breach).collect(), || Verdict::Held { detail })
    }
}

/// The span with the largest excess. A request counts only if it was sent and answered within it.
fn fullest(history: &History, limit: usize) -> Option<(Tokens, Breach)> {
    let watched = &history.limits[limit];
    let (length, mut admitted) = (window_of(watched)?, admitted(history, limit, None));
    admitted.sort_by_key(|request| request.sent);
    let spans = admitted.iter().enumerate().filter_map(|(at, first)| {
        let (opens, closes) = (first.sent, first.sent + length);
        let sent = admitted[at..].iter().take_while(|request| request.sent < closes);
        let used: Tokens = sent.filter(|request| request.answered < closes).map(|request| request.cost).sum();
        let later = watched.editions.iter().filter(|version| (opens..closes).contains(&version.from));
        let allowed = later.chain(watched.version_at(opens)).map(LimitVersion::cap).max()?;
        Some((used - allowed, used, (opens, closes)))
    });
    let (excess, used, span) = spans.max()?;
    let detail = format!("`{}` admitted {} of {} tokens", watched.name, tokens(used), tokens(used - excess));
    Some((excess, Breach { detail, span, limit: Some(limit), region: None }))
}

/// `None` unless every version promises this bound.
fn window_of(watched: &WatchedLimit) -> Option<Micros> {
    let Renewal::Sliding { length } = watched.editions.first()?.renewal? else { return None };
    watched
        .editions
        .iter()
        .all(|version| version.mode != Mode::Split && !version.is_local())
        .then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::synthetic::*;
    use crate::oracle::Outcome;

    #[test]
    fn a_token_counts_for_exactly_one_window() {
        let renewal = Some(Renewal::Sliding { length: ms(1_000) });
        for (third, is_broken) in [(1_499, true), (1_500, false)] {
            let mut history = history_of(1, vec![LimitVersion { renewal, ..version(0, Mode::Strict, 0, 2) }]);
            for at in [500, 900, third] {
                history.add_request(0, ms(at), ms(at), Outcome::Allowed);
            }
            assert_eq!(SlidingBound.check(&history).is_broken(), is_broken);
        }
    }
}
