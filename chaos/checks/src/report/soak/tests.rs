//! Reports of made-up soaks.

use super::*;
use crate::invariants::synthetic::*;
use crate::invariants::{Measure, PassMarks, judge};
use crate::oracle::{Account, History, Mode, Outcome, RunInfo, Usage, WatchedLimit};
use quorate_quota::policy::Fraction;
use quorate_quota::verdict::Reason;

/// A tenant within its limit is admitted twice and billed once, and is then told `over_limit`. A greedy one
/// gets 3 too many.
fn bad_round() -> History {
    let mut history = history_of(1, vec![version(0, Mode::Strict, 0, 100)]);
    history.limits[0].name = "p k=x".into();
    history
        .limits
        .push(WatchedLimit { name: "login k=<y>".into(), editions: vec![version(0, Mode::Strict, 0, 2)] });
    history.serving = vec![0];
    history.wall_start = Micros::seconds(1_800_000_000);
    for outcome in [Outcome::Allowed, Outcome::Allowed, Outcome::Denied, Outcome::Unknown] {
        history.add_request(0, ms(10_000), ms(10_001), outcome);
    }
    history.object(2, Reason::OverLimit);
    (0..5).for_each(|_| history.add_request(0, ms(1), ms(2), Outcome::Allowed));
    history.requests[4..].iter_mut().for_each(|request| request.limit = 1);
    let usage = Some(Usage { used: 1, ..Usage::default() });
    history.accounts.push(Account { usage, ..account("limit: { quota: 100, per: month }, mode: strict") });
    history.fault(0, ms(5_000), ms(9_000), "a cut");
    history.notes.push("<script>".into());
    history
}

/// The memory of `us-east` grows by 6 MiB an hour, and its files do not.
fn soak(minutes: i64) -> Tally {
    let (mut tally, history) = (Tally::new(RunInfo::default(), &["us-east".into()], Vec::new()), bad_round());
    let judged = judge(&history);
    let cost = Cost::of(&history, &judged);
    for minute in 0..minutes {
        let start = Micros::seconds(60 * minute);
        tally.sample(Resource::Memory, "us-east", start, 10.0 + minute as f64 / 10.0);
        tally.sample(Resource::Files, "us-east", start, 30.0);
        tally.add("cut", start, &history, &judged, &cost);
    }
    tally
}

#[test]
fn the_report_has_each_cost_and_each_trend() {
    let text = text(&soak(120), false);
    for line in [
        "Still rising: us-east by 6 MiB an hour.",
        "Open files     Levelled off. Peak: 30 files.",
        "denied within the limit: p 120 of 480; unanswered: 120; served above the limit: login 360; \
         usage less the callers' count: −120; short rows: 120 unmarked; false reasons: 120\n",
        "true-reasons in 120 rounds, usage-exact in 120 rounds",
    ] {
        assert!(text.contains(line), "{line}\nis not in\n{text}");
    }
}

#[test]
fn the_page_opens_with_the_charts_and_stays_small_for_a_month() {
    let page = html(&soak(43_200));
    let places =
        ["Daemon memory", "What the faults cost", "<h2>Promises"].map(|part| page.find(part).expect(part));
    assert!(places.is_sorted() && page.len() < 100_000, "{places:?}, {} bytes", page.len());
    assert!(page.contains("round 1, cut: &lt;script&gt;") && !page.contains("k=<y>"));
}

#[test]
fn the_headline_tells_a_missed_pass_mark_from_a_broken_promise() {
    for (percent, verdict) in [(1, "✗ FAILED your pass marks: max-denied in 1 round."), (90, "✓ Passed your")]
    {
        let (mut tally, history) = (soak(0), bad_round());
        let (cost, marks) =
            (Cost::of(&history, &[]), [((Measure::Denied, None), Fraction::percent(percent))]);
        let judged = PassMarks(marks.into()).judge(&cost.prices, history.end);
        tally.add("cut", Micros::ZERO, &history, &judged, &cost);
        assert!(headline(&tally).text.starts_with(verdict), "{}", headline(&tally).text);
    }
}

#[test]
fn a_soak_without_a_round_has_no_verdict() {
    assert!(html(&soak(0)).contains("? No verdict"));
}
