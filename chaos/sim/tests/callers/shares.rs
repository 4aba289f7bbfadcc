//! Who gets what of a flooded bucket: light regions, classes that yield, and tenants.

use crate::support::*;
use quorate_quota::limit::Limit;
use quorate_quota::policy::{KeyMatch, LEAVE_DEFAULT, Mode, Sharing, ValueMatch, Yield};
use quorate_quota::verdict::Reason;
use std::sync::Arc;

/// A stream of requests at random times.
#[derive(Clone)]
struct Flow {
    sender: Sender,
    /// What it asks for, in percent of the limit's rate.
    percent: i64,
}

/// What each flow has got, in percent.
struct Outcome {
    of_requests: Vec<f64>,
    of_rate: Vec<f64>,
}

fn live(region: usize, customer: &str, percent: i64) -> Flow {
    let attributes = vec![("customer", customer.to_owned())];
    Flow { sender: Sender { region, cost: Tokens::whole(1), attributes, ..Sender::default() }, percent }
}

fn batch(region: usize, percent: i64) -> Flow {
    let mut flow = live(region, "nightly", percent);
    flow.sender.attributes.push(("class", "batch".into()));
    flow
}

impl Flow {
    fn costing(mut self, cost: i64) -> Self {
        self.sender.cost = Tokens::whole(cost);
        self
    }

    fn at_daemon(mut self, daemon: usize) -> Self {
        self.sender.daemon = Some(daemon);
        self
    }
}

impl Outcome {
    fn used(&self) -> f64 {
        self.of_rate.iter().sum()
    }

    /// By how many percent the largest part of these flows exceeds the smallest.
    fn difference(&self) -> f64 {
        let parts = || self.of_rate.iter().copied();
        100.0 * (parts().fold(0.0, f64::max) / parts().fold(f64::MAX, f64::min) - 1.0)
    }

    fn figures(&self, case: &str) -> String {
        format!(
            "{case}: {:.1?}% pass, {:.1?}% of the rate, {:.1}% used",
            self.of_requests,
            self.of_rate,
            self.used()
        )
    }
}

fn sharing(yields: bool, is_fair: bool, policy: Policy) -> Policy {
    let when = KeyMatch { key: "class".into(), value: ValueMatch::Exact("batch".into()) };
    let yields = Vec::from_iter(yields.then_some(Yield { when, leave: LEAVE_DEFAULT }));
    let fair_by = is_fair.then(|| "customer".into());
    Policy { sharing: Some(Arc::new(Sharing { yields, fair_by, pause_max: None })), ..policy }
}

fn hundred() -> Policy {
    waiting(s(1), strict(100, Second, 100))
}

/// A hundred a second with and without waits and overshoot, each with its name.
fn variants() -> [(&'static str, Policy); 3] {
    let approximate = Policy { mode: Mode::APPROXIMATE, ..hundred() };
    [("strict", hundred()), ("no wait", waiting(Micros::ZERO, hundred())), ("approximate", approximate)]
}

fn send<'a>(
    sim: &'a mut Script,
    (policy, rng): (&Policy, &SimRng),
    flows: &[Flow],
    time: Micros,
) -> &'a [Call] {
    let (Limit::TokenBucket(limit), end) = (&policy.limit, sim.now() + time) else { panic!("no rate") };
    let mut arrivals = Vec::new();
    for (number, Flow { sender, percent }) in flows.iter().enumerate() {
        let rate = limit.rate().percent(*percent).mul_div(1, sender.cost.floor());
        arrivals.extend(
            random_times(rng, rate, sim.now(), end).map(|at| (at, Sender { number, ..sender.clone() })),
        );
    }
    sim.play_as(arrivals, end)
}

/// Measures for a `time`, once the flows have run for `before`.
fn measure(sim: &mut Script, policy: &Policy, flows: &[Flow], (before, time): (Micros, Micros)) -> Outcome {
    let (Limit::TokenBucket(limit), rng) = (&policy.limit, SimRng::new(7)) else { panic!("no rate") };
    send(sim, (policy, &rng), flows, before);
    let calls = send(sim, (policy, &rng), flows, time);
    let of = |number: usize, flow: &Flow| {
        let passed = count(calls, |call| call.sender == number && call.admitted) as f64;
        let answered = count(calls, |call| call.sender == number && call.answered.is_some()) as f64;
        (
            100.0 * passed / answered,
            100.0 * passed * flow.sender.cost.0 as f64 / limit.rate().during(time).0 as f64,
        )
    };
    let (of_requests, of_rate) = flows.iter().enumerate().map(|(number, flow)| of(number, flow)).unzip();
    Outcome { of_requests, of_rate }
}

fn in_three(policy: &Policy, flows: &[Flow]) -> Outcome {
    measure(&mut three(policy), policy, flows, (s(8), s(40)))
}

fn with_replicas(policy: &Policy, regions: usize, flows: &[Flow]) -> Outcome {
    let mut sim =
        Script::with_replicas(policy.clone(), &apart(regions, 80), 1).expect("the simulation starts");
    measure(&mut sim, policy, flows, (s(8), s(30)))
}

#[test]
#[ignore = "long"]
fn a_light_region_gets_its_share_beside_a_flood() {
    let mut cases = Cases::default();
    for (name, policy) in variants() {
        for percent in [1, 10, 40] {
            let flows = [live(1, "", 300), live(2, "", percent)];
            let got =
                measure(&mut three(&policy), &policy, &flows, (s(8), s(if percent < 10 { 100 } else { 40 })));
            cases.check(got.of_requests[1] >= 90.0 && got.used() >= 95.0, got.figures(name));
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn live_requests_pass_beside_a_flood_of_batch() {
    let mut cases = Cases::default();
    for (name, policy) in variants() {
        for is_fair in [false, true] {
            let policy = sharing(true, is_fair, policy.clone());
            for (flow, least) in [(live(1, "a", 50), 99.0), (live(2, "a", 65), 95.0), (live(2, "a", 5), 95.0)]
            {
                let got = in_three(&policy, &[batch(1, 300), flow]);
                cases.check(got.of_requests[1] >= least && got.used() >= 95.0, got.figures(name));
            }
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn batch_alone_gets_the_whole_rate() {
    let mut cases = Cases::default();
    for (name, policy) in variants() {
        let policy = sharing(true, true, policy);
        for flows in [&[batch(1, 300)][..], &[batch(0, 100), batch(1, 100), batch(2, 100)]] {
            let got = in_three(&policy, flows);
            cases.check(got.used() >= 95.0, got.figures(name));
        }
    }
    let got = in_three(&sharing(true, true, hundred()), &[batch(1, 40), batch(2, 20)]);
    cases.check(got.of_requests.iter().all(|passed| *passed >= 99.5), got.figures("within the rate"));
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn large_live_requests_pass_beside_small_batch() {
    let (mut cases, provider) = (Cases::default(), waiting(s(1), strict(2_000_000, Minute, 2_000_000)));
    let policy = sharing(true, true, provider);
    for flow in [live(1, "a", 10), live(2, "a", 10), live(2, "a", 65)] {
        let flows = [batch(1, 300).costing(4_000), flow.costing(20_000)];
        let got = measure(&mut three(&policy), &policy, &flows, (s(120), s(600)));
        cases.check(got.of_requests[1] >= 98.0 && got.used() >= 95.0, got.figures("tokens a minute"));
    }
    cases.assert_all_met();
}

/// Tenants in the `floods`' regions ask for 50, so many times a second each.
fn floods_in(
    regions: &[usize],
    times: i64,
    rng: &SimRng,
    (from, end): (Micros, Micros),
) -> Vec<(Micros, Sender)> {
    let mut arrivals = Vec::new();
    for (region, number) in regions.iter().zip(1..) {
        let sender = Sender { number, ..live(*region, &format!("flood-{number}"), 0).costing(50).sender };
        arrivals.extend(random_times(rng, per_second(&[times])[0], from, end).map(|at| (at, sender.clone())));
    }
    arrivals
}

/// Beside floods of 200 requests a second, a tenant in this `region` asks for a `cost` at this `period`.
/// Returns the percentages of its requests that pass, and of the rate that is used.
fn large_beside_floods(
    sim: &mut Script,
    floods: &[usize],
    (region, cost, period): (usize, i64, Micros),
    time: Micros,
) -> [f64; 2] {
    let rng = SimRng::new(7);
    let [_, measured] = [s(6).max(period + period), time].map(|time| {
        let (from, end) = (sim.now(), sim.now() + time);
        let sender = live(region, "large", 0).costing(cost).sender;
        let times = std::iter::successors(Some(from), |at| Some(*at + period)).take_while(|at| *at < end);
        let arrivals = times.map(|at| (at, sender.clone())).chain(floods_in(floods, 200, &rng, (from, end)));
        let calls = sim.play_as(arrivals.collect(), end);
        let passed = count(calls, |call| call.sender == 0 && call.admitted) as f64;
        let asked = count(calls, |call| call.sender == 0 && call.answered.is_some()) as f64;
        let used = passed * cost as f64 + 50.0 * count(calls, |call| call.sender > 0 && call.admitted) as f64;
        [100.0 * passed / asked, used / 10.0 / time.to_duration().as_secs_f64()]
    });
    measured
}

fn thousand(wait: Micros) -> Policy {
    sharing(false, true, waiting(wait, strict(1_000, Second, 1_000)))
}

#[test]
fn a_tenant_with_large_costs_gets_what_it_wants_beside_a_flood_of_small_ones() {
    for (cost, period) in [(400, s(1)), (900, s(2))] {
        let mut sim = start(&thousand(Micros::ZERO), &apart(1, 80), 1);
        let [passed, used] = large_beside_floods(&mut sim, &[0], (0, cost, period), s(10));
        assert!(passed == 100.0 && used >= 95.0, "{cost}: {passed}% pass, {used}% used");
    }
}

#[test]
#[ignore = "long"]
fn large_costs_pass_beside_floods_in_any_region() {
    let mut cases = Cases::default();
    for (wait, has_replicas) in [(Micros::ZERO, false), (s(1), false), (s(1), true)] {
        for (regions, floods, large) in [
            (1, &[0][..], (0, 400, s(1))),
            (1, &[0], (0, 700, s(2))),
            (1, &[0, 0, 0], (0, 400, s(2))),
            (1, &[0], (0, 850, s(2))),
            (3, &[1], (1, 850, s(2))),
            (3, &[1], (1, 400, s(1))),
            (3, &[1], (2, 400, s(1))),
            (3, &[0, 1, 2], (2, 400, s(2))),
        ] {
            let start = if has_replicas { Script::with_replicas } else { Script::start };
            let mut sim = start(thousand(wait), &apart(regions, 80), 1).expect("the simulation starts");
            let [passed, used] = large_beside_floods(&mut sim, floods, large, s(30));
            let case =
                format!("wait {wait:?}, replicas: {has_replicas}, {regions} regions, {floods:?}, {large:?}");
            cases
                .check(passed >= 95.0 && used >= 90.0, format!("{case}: {passed:.0}% pass, {used:.0}% used"));
        }
    }
    cases.assert_all_met();
}

/// The lease that holds one such request has more rate than the tenant uses, which is lost.
#[test]
#[ignore = "long"]
fn a_region_gets_room_for_a_large_cost_although_that_is_more_than_an_equal_part() {
    let mut cases = Cases::default();
    for wait in [Micros::ZERO, s(1)] {
        for (floods, period, least_used) in [(&[0, 1][..], s(2), 70.0), (&[0, 0, 1, 1], s(4), 60.0)] {
            let mut sim = start(&thousand(wait), &apart(3, 80), 1);
            let [passed, used] = large_beside_floods(&mut sim, floods, (2, 400, period), s(20));
            let figures = format!("wait {wait:?}, {floods:?}: {passed:.0}% pass, {used:.0}% used");
            cases.check(passed == 100.0 && used >= least_used, figures);
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_cost_above_half_of_the_burst_passes_after_retries() {
    let mut cases = Cases::default();
    for (floods, cost) in [(&[1][..], 600), (&[1], 850), (&[2], 850), (&[2], 960)] {
        let (mut sim, rng) = (start(&thousand(s(1)), &apart(3, 80), 1), SimRng::new(7));
        let mut wait = s(3);
        let tries = std::iter::repeat_with(|| {
            let (from, at) = (sim.now(), sim.now() + wait);
            let mut arrivals = floods_in(floods, 40, &rng, (from, at + s(1)));
            arrivals.push((at, live(2, "large", 0).costing(cost).sender));
            let call = *sim.play_as(arrivals, at + s(1)).iter().find(|call| call.sender == 0).unwrap();
            wait = s(call.retry_after.unwrap_or_default().ceil_seconds() - 1).or_zero();
            call
        });
        let tries = Vec::from_iter(tries.take(8));
        let is_told = |call: &Call| !call.is_denied() || call.retry_after.is_some();
        let is_met = admitted(&tries) > 0 && tries.iter().all(is_told);
        let seen = Vec::from_iter(tries.iter().map(|call| (call.reason, call.retry_after)));
        cases.check(is_met, format!("{floods:?}, {cost}: {seen:?}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn quiet_tenants_pass_beside_a_flood_with_replicas() {
    let (mut cases, policy) = (Cases::default(), sharing(false, true, hundred()));
    for (regions, quiet_in) in [(1, 0), (3, 0), (3, 1)] {
        let quiet = (0..9).map(|number| live(quiet_in, &format!("quiet-{number}"), 5));
        let got = with_replicas(
            &policy,
            regions,
            &Vec::from_iter([live(0, "flood", 300)].into_iter().chain(quiet)),
        );
        let is_met = got.of_requests[1..].iter().all(|passed| *passed >= 95.0) && got.used() >= 95.0;
        cases.check(is_met, got.figures(&format!("{regions} regions")));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn greedy_tenants_get_equal_parts_wherever_they_call() {
    let mut cases = Cases::default();
    for (name, policy) in variants() {
        let got = in_three(
            &sharing(false, true, policy),
            &[live(1, "a", 60), live(1, "b", 300), live(2, "c", 100)],
        );
        cases.check(got.difference() <= 15.0 && got.used() >= 95.0, got.figures(name));
    }
    let policy = sharing(false, true, hundred());
    let got = in_three(&policy, &[live(1, "a", 150), live(1, "b", 150), live(2, "b", 150)]);
    cases.check((45.0..53.0).contains(&got.of_rate[0]), got.figures("one tenant in two regions"));
    let got = with_replicas(
        &policy,
        1,
        &[live(0, "a", 100).at_daemon(0), live(0, "b", 100).at_daemon(2), live(0, "c", 100)],
    );
    cases.check(got.difference() <= 15.0 && got.used() >= 95.0, got.figures("two stay with one daemon"));
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn each_region_shares_its_own_part_of_a_split_limit() {
    let split = Policy { mode: Mode::Split, ..waiting(Micros::ZERO, strict(300, Second, 300)) };
    let got = in_three(
        &sharing(true, true, split),
        &[batch(1, 100), live(1, "a", 16), live(2, "a", 100), live(2, "b", 5)],
    );
    assert!(
        got.of_requests[1] >= 99.0 && got.of_requests[3] >= 99.0 && got.used() >= 65.0,
        "{}",
        got.figures("")
    );
}

/// An hour's limit has a pool even in one region, and small leases in several.
#[test]
#[ignore = "long"]
fn a_spike_of_batch_leaves_the_mark() {
    let mut cases = Cases::default();
    for (regions, per) in [(1, Second), (1, Hour), (3, Minute), (3, Hour)] {
        let policy =
            sharing(true, false, waiting(s(1), strict(if per == Second { 10 } else { 1_000 }, per, 1_000)));
        let mut sim = start(&policy, &apart(regions, 80), 1);
        let mut spike = |flow: Flow, requests: usize| {
            let now = sim.now();
            admitted(sim.play_as(vec![(now, flow.sender); requests], now + s(1)))
        };
        let (of_batch, of_live) = (spike(batch(0, 0), 900), spike(live(regions - 1, "a", 0), 280));
        let figures = format!("{regions} regions, {}: {of_batch} batch, then {of_live} live", name(&policy));
        cases.check((660..=720).contains(&of_batch) && of_live == 280, figures);
    }
    cases.assert_all_met();
}

#[test]
fn a_request_that_yields_passes_at_its_retry_time_and_not_much_sooner() {
    let mut cases = Cases::default();
    for (regions, is_fair) in [(1, false), (1, true), (3, false), (3, true)] {
        let policy = sharing(true, is_fair, waiting(s(1), strict(10, Second, 200)));
        let drained = || {
            let (mut sim, sender) = (start(&policy, &apart(regions, 80), 1), batch(0, 0).costing(20).sender);
            let denial =
                std::iter::repeat_with(|| sim.request_as(sender.clone())).find(|call| !call.admitted);
            (sim, sender, denial.expect("a denial"))
        };
        let passes_after = |percent: i64| {
            let (mut sim, sender, denial) = drained();
            idle(&mut sim, denial.retry_after.expect("a retry time").percent(percent));
            sim.request_as(sender).admitted
        };
        let (denial, passes) = (drained().2, [60, 100].map(passes_after));
        let is_met = denial.reason == Some(Reason::Yielded) && passes == [false, true];
        cases.check(is_met, format!("{regions} regions, fair: {is_fair}, {denial:?}, passes: {passes:?}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_region_that_is_cut_off_still_serves_live_first() {
    let policy = sharing(true, false, reserving(60, hundred()));
    let mut sim = three(&policy);
    sim.partition(2);
    let got = measure(&mut sim, &policy, &[batch(2, 300), live(2, "a", 8)], (s(15), s(30)));
    assert!(got.of_requests[1] >= 98.0 && got.used() >= 19.0, "{}", got.figures("cut off"));
}

#[test]
#[ignore = "long"]
fn a_replica_s_first_request_leaves_the_mark_in_a_pool_that_another_region_has_drained() {
    let policy = sharing(true, false, waiting(s(1), strict(1_000, Hour, 1_000)));
    let mut sim = Script::with_replicas(policy, &apart(3, 80), 1).expect("the simulation starts");
    idle(&mut sim, s(3));
    assert!(sim.request_as(live(1, "a", 0).costing(800).sender).admitted);
    idle(&mut sim, s(5));
    for daemon in 0..3 {
        let call = sim.request_as(batch(0, 0).at_daemon(daemon).sender);
        assert_eq!(call.reason, Some(Reason::Yielded), "daemon {daemon}");
    }
}

#[test]
#[ignore = "long"]
fn a_flooded_region_that_loses_its_data_soon_serves_live_again() {
    let mut cases = Cases::default();
    // With replicas, the lost lease may be in use until its deadline.
    for (has_replicas, percent) in [(false, 65), (false, 20), (true, 20)] {
        let (policy, flows) = (sharing(true, false, hundred()), [batch(1, 300), live(2, "a", percent)]);
        let start = if has_replicas { Script::with_replicas } else { Script::start };
        let mut sim = start(policy.clone(), &apart(3, 80), 1).expect("the simulation starts");
        measure(&mut sim, &policy, &flows, (s(8), s(4)));
        sim.lose_data(2);
        let got = measure(&mut sim, &policy, &flows, (s(3), s(7)));
        cases
            .check(got.of_requests[1] >= 90.0, got.figures(&format!("{percent}%, replicas: {has_replicas}")));
    }
    cases.assert_all_met();
}
