//! `answered`: a live region answers every request.

use super::spans::{disabled, join};
use super::verdict::{Breach, Invariant, Verdict};
use crate::figures::{count, seconds};
use crate::oracle::{History, Outcome, Request};

/// A region that is not disabled leaves no [`Outcome::Unknown`], and answers within
/// [`Params::deadline`](crate::oracle::Params::deadline).
///
/// A request is exempt if it overlaps a fault that disables its region, or the
/// [`Params::restart`](crate::oracle::Params::restart) after one. A 503 counts as an answer here;
/// `reserve-available` judges those.
#[derive(Clone, Copy, Debug)]
pub struct Answered;

impl Invariant for Answered {
    fn name(&self) -> &'static str {
        "answered"
    }

    fn promise(&self) -> &'static str {
        "A region whose daemon and store are alive answers every request in time, whatever the network between regions does."
    }

    fn check(&self, history: &History) -> Verdict {
        let mut judged = 0;
        let mut breaches = Vec::new();
        for (region, name) in history.regions.iter().enumerate() {
            let disabled = disabled(history, region);
            let mut requests: Vec<&Request> = history
                .requests
                .iter()
                .filter(|r| r.region == region && !disabled.overlaps(r.sent, r.answered))
                .collect();
            judged += requests.len();
            requests.retain(|r| is_late(history, r));
            requests.sort_unstable_by_key(|r| r.sent);
            let silences = requests.iter().map(|r| ((r.sent, r.answered), 1_usize));
            breaches.extend(join(silences, |sum, n| *sum += n).into_iter().map(|silence| {
                let detail = format!("{name} left {} without an answer", count(silence.total, "request"));
                (silence.total, Breach { detail, span: silence.span, limit: None, region: Some(region) })
            }));
        }
        if judged == 0 {
            return Verdict::NotApplicable { why: "nobody asked a region that was not disabled".into() };
        }
        breaches.sort_by_key(|(n, _)| std::cmp::Reverse(*n));
        let breaches = breaches.into_iter().map(|(_, breach)| breach).collect();
        Verdict::from_breaches(breaches, || Verdict::Held { detail: slowest(history, judged) })
    }
}

fn is_late(history: &History, request: &Request) -> bool {
    let took = request.answered - request.sent;
    request.outcome == Outcome::Unknown || history.params.deadline.is_some_and(|deadline| took > deadline)
}

fn slowest(history: &History, judged: usize) -> String {
    let answered = history.requests.iter().filter(|r| r.outcome != Outcome::Unknown);
    let slowest = answered.map(|r| r.answered - r.sent).max().unwrap_or_default();
    format!("{} answered, the slowest of all in {}", count(judged, "request"), seconds(slowest))
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::Mode;

    fn history() -> History {
        let mut history = history_of(2, vec![version(0, Mode::Strict, 100, 50)]);
        (0..100).for_each(|i| history.add_request(i % 2, ms(i * 100), ms(i * 100 + 3), Outcome::Allowed));
        history
    }

    #[test]
    fn denials_and_503s_count_as_answers() {
        let mut history = history();
        history.add_request(0, ms(500), ms(503), Outcome::Denied);
        history.add_request(0, ms(500), ms(504), Outcome::Unavailable);
        let verdict = Answered.check(&history);
        assert!(matches!(&verdict, Verdict::Held { detail } if detail.contains("0.004 s")), "{verdict:?}");
    }

    #[test]
    fn unanswered_requests_are_a_breach() {
        let mut history = history();
        history.add_request(1, ms(2_000), ms(4_000), Outcome::Unknown);
        history.add_request(1, ms(2_100), ms(4_100), Outcome::Unknown);
        history.add_request(1, ms(9_000), ms(9_100), Outcome::Unknown);
        let verdict = Answered.check(&history);
        let [worst, other] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!((worst.span, worst.region), ((ms(2_000), ms(4_100)), Some(1)));
        assert_eq!(worst.detail, "eu-west left 2 requests without an answer");
        assert_eq!(other.span, (ms(9_000), ms(9_100)));
    }

    #[test]
    fn an_answer_after_the_deadline_is_a_breach() {
        let mut history = history();
        history.add_request(0, ms(500), ms(900), Outcome::Denied);
        assert!(!Answered.check(&history).is_broken());
        history.params.deadline = Some(ms(399));
        assert!(Answered.check(&history).is_broken());
    }

    #[test]
    fn a_disabled_region_is_exempt_but_a_partitioned_one_is_not() {
        let mut history = history();
        history.add_request(0, ms(5_000), ms(7_000), Outcome::Unknown);
        history.fault(0, ms(6_000), ms(8_000), "partitioned").isolates = true;
        assert!(Answered.check(&history).is_broken());
        history.faults[0].disables = true;
        assert!(!Answered.check(&history).is_broken());
        history.add_request(0, ms(10_900), ms(11_200), Outcome::Unknown);
        assert!(!Answered.check(&history).is_broken(), "the region is still restarting");
        history.add_request(0, ms(11_100), ms(11_200), Outcome::Unknown);
        assert!(Answered.check(&history).is_broken());
    }

    #[test]
    fn does_not_apply_without_requests() {
        let history = history_of(1, vec![]);
        assert!(matches!(Answered.check(&history), Verdict::NotApplicable { .. }));
    }
}
