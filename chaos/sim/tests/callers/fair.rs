//! Every connected region gets its fair share, through changes of demand, partitions and elections.

use crate::support::*;

fn without_wait(rate: u64, burst: u64) -> Policy {
    waiting(Micros::ZERO, strict(rate, Second, burst))
}

/// The stale demand of the region that is cut off must not withhold rate from the others.
#[test]
#[ignore = "long"]
fn a_partition_during_a_spike_does_not_starve_other_regions() {
    let (mut cases, usual, spike) = (Cases::default(), per_second(&[14; 3]), per_second(&[100; 3]));
    for length in [500, 1_000, 2_000, 3_000] {
        for seed in 0..10 {
            let mut sim = start(&reserving(15, without_wait(60, 60)), &apart(3, 110), seed);
            let rng = SimRng::new(seed);
            offer(&mut sim, &rng, &usual, s(7));
            offer(&mut sim, &rng, &spike, s(8));
            sim.partition(2);
            offer(&mut sim, &rng, &spike, s(8) + ms(length));
            offer(&mut sim, &rng, &usual, s(9) + ms(length));
            let calls = offer(&mut sim, &rng, &usual, s(17));
            for region in 0..2 {
                let (passed, offered) = (admitted_in(calls, region), count(calls, |c| c.region == region));
                let figures = format!("{length} ms, seed {seed}, region {region}: {passed} of {offered}");
                cases.check(passed * 100 >= offered * 85, figures);
            }
        }
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn a_leader_change_does_not_starve_regions() {
    let (mut sim, rng) = (start(&reserving(30, without_wait(60, 120)), &apart(5, 80), 1), SimRng::new(7));
    offer(&mut sim, &rng, &per_second(&[0, 0, 0, 60]), s(10));
    offer(&mut sim, &rng, &per_second(&[60; 5]), s(18));
    sim.elect(1);
    let second = |end| admitted(offer(&mut sim, &rng, &per_second(&[60; 5]), s(end)));
    let passed: Vec<usize> = (19..30).map(second).collect();
    assert!(passed.iter().all(|passed| *passed >= 54), "{passed:?}");
}

/// The region that is cut off holds most of the rate, and a second the rest. A third gets a part of that.
#[test]
#[ignore = "long"]
fn connected_regions_share_the_rate_outside_a_partition() {
    let (mut sim, rng) = (start(&without_wait(300, 300), &apart(4, 80), 1), SimRng::new(7));
    let (before, after) = (per_second(&[0, 0, 400, 75]), per_second(&[150, 0, 400, 75]));
    offer(&mut sim, &rng, &before, s(5));
    sim.partition(2);
    offer(&mut sim, &rng, &before, s(7));
    offer(&mut sim, &rng, &after, s(8));
    let passed = admitted_in(offer(&mut sim, &rng, &after, s(11)), 0);
    assert!(passed >= 3 * 25, "{passed} in 3 s");
}

const TICK: Micros = ms(500);
const PARTITION: Micros = s(25);
/// The lease of a region that is cut off ends within this time.
const LEASE: Micros = s(15);
/// Shares are judged only this long after the last change.
const SETTLE: Micros = s(5);
/// They are measured over this time.
const SPAN: Micros = s(2);

/// A cluster with random changes.
struct History {
    rng: SimRng,
    sim: Script,
    limit: Rate,
    reserves: Rate,
    loads: Vec<Rate>,
    partition: Option<Partition>,
    changed: Micros,
}

#[derive(Clone, Copy)]
struct Partition {
    region: usize,
    since: Micros,
    leased: Rate,
}

impl History {
    fn new(seed: u64) -> Self {
        let rng = SimRng::new(seed);
        let (regions, round_trip) = (3 + rng.index(3), rng.pick(&[40, 80, 110, 200]));
        let (rate, percent) = (rng.pick(&[20, 60, 300]), rng.pick(&[5, 10, 30]));
        let policy = reserving(percent, without_wait(rate, rate * rng.pick(&[1, 2, 5])));
        let (sim, limit) = (start(&policy, &apart(regions, round_trip), seed), Rate::per_second(rate as i64));
        let (reserves, loads) = (limit.percent(percent.into()), vec![Rate::ZERO; regions]);
        Self { rng, sim, limit, reserves, loads, partition: None, changed: Micros::ZERO }
    }

    fn change(&mut self) {
        let (rng, now, regions) = (&self.rng, self.sim.now(), self.loads.len());
        if rng.percent(10) {
            let load = self.limit.mul_div(rng.pick(&[0, 0, 10, 50, 80, 100, 200, 500]), 100 * regions as i64);
            match rng.percent(33) {
                true => self.loads.fill(load),
                false => self.loads[rng.index(regions)] = load,
            }
            self.changed = now;
        }
        if let Some(ended) = self.partition.take_if(|partition| now - partition.since > PARTITION) {
            self.sim.heal(ended.region);
            self.changed = now;
        } else if self.partition.is_none() && rng.percent(3) {
            let region = 1 + rng.index(regions - 1);
            self.partition = Some(Partition { region, since: now, leased: self.sim.leased_rate(region) });
            self.sim.partition(region);
            self.changed = now;
        }
        if rng.percent(2) {
            self.sim.elect(0);
            self.changed = now;
        }
    }

    /// Each connected region, with its fair share and its admissions in the last [`SPAN`]. A fair share is an
    /// even part of the rate outside the reserves and the partition, capped by demand.
    fn shares(&self) -> Vec<(usize, usize, usize)> {
        let is_connected = |region: &usize| self.partition.is_none_or(|cut| cut.region != *region);
        let (now, connected) = (self.sim.now(), Vec::from_iter((0..self.loads.len()).filter(is_connected)));
        let kept = self.partition.filter(|cut| now - cut.since < LEASE).map_or(Rate::ZERO, |cut| cut.leased);
        let rate = (self.limit - self.reserves - kept).or_zero().mul_div(1, connected.len() as i64);
        let (fair, calls) = (rate.during(SPAN).floor() as usize, self.sim.calls());
        let recent = &calls[calls.partition_point(|call| call.sent < now - SPAN)..];
        let due = |region| fair.min(count(recent, |call| call.region == region));
        connected.into_iter().map(|region| (region, due(region), admitted_in(recent, region))).collect()
    }
}

/// Skips small shares, where chance can deny a large part of the requests.
#[test]
#[ignore = "long"]
fn every_connected_region_gets_its_fair_share() {
    let (seeds, mut judged, mut missed) = (60, 0, Vec::new());
    for seed in 0..seeds {
        let mut history = History::new(seed);
        while history.sim.now() < s(90) {
            history.change();
            let end = history.sim.now() + TICK;
            offer(&mut history.sim, &history.rng, &history.loads, end);
            let shares = if end - history.changed < SETTLE { Vec::new() } else { history.shares() };
            for (region, due, passed) in shares.into_iter().filter(|(_, due, _)| *due >= 24) {
                judged += 1;
                if passed * 4 < due {
                    missed.push(format!("seed {seed}, region {region}, until {end:?}: {passed} of {due}"));
                }
            }
        }
    }
    assert!(missed.is_empty() && judged > 20 * seeds, "of {judged} shares: {missed:#?}");
}
