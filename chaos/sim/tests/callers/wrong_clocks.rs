//! Drawn steps of the wall clocks: short ones change nothing, and long ones end with a set-back.

use crate::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};

const HOLD: Micros = s(60);
const SEEDS: std::ops::Range<u64> = 0..8;

/// A cluster with a quota of 100 a minute, in which a majority of the clocks goes wrong.
struct Accident {
    sim: Script,
    rng: SimRng,
    regions: usize,
    wrong: Vec<usize>,
}

impl Accident {
    /// Two seeds in a row differ in their replicas.
    fn draw(seed: u64, hold: Micros) -> Self {
        let (rng, regions) = (SimRng::new(seed), [1, 2, 3, 5][seed as usize / 2 % 4]);
        let (per, algorithm) = (Period::Calendar(Minute), Algorithm::FixedWindow);
        let policy = Script::policy(Limit::Quota(Quota { quota: 100, per, algorithm }));
        let start = if seed.is_multiple_of(2) { Script::start } else { Script::with_replicas };
        let sim = start(policy, &apart(regions, 80), seed).expect("the simulation starts");
        sim.hold_clock_steps(hold);
        let (first, count) = (rng.index(regions), regions - rng.index(regions.div_ceil(2)));
        Self { sim, rng, regions, wrong: (first..first + count).map(|region| region % regions).collect() }
    }

    /// Steps the clocks for this `time`, during which one region restarts. Returns the denials.
    fn step_for(&mut self, by: Micros, time: Micros) -> usize {
        self.wrong.iter().for_each(|region| self.sim.step_wall_clock(*region, by));
        let mut denied = self.serve(time.percent(50));
        self.sim.restart(self.wrong[0]);
        idle(&mut self.sim, s(10));
        denied += self.serve(time.percent(50));
        self.wrong.iter().for_each(|region| self.sim.step_wall_clock(*region, -by));
        denied
    }

    /// Sends 60 requests a minute to the regions in turn. Returns the denials.
    fn serve(&mut self, time: Micros) -> usize {
        let (start, regions) = (self.sim.now(), self.regions);
        let arrivals = (0..time.ceil_seconds()).map(|second| (start + s(second), second as usize % regions));
        count(self.sim.play(arrivals, start + time + s(1)), Call::is_denied)
    }

    fn has_right_time(&self) -> bool {
        (0..self.regions).all(|region| (s(-1)..s(1)).contains(&self.sim.time_ahead(region)))
    }
}

#[test]
#[ignore = "long"]
fn a_short_step_changes_no_window() {
    let is_harmless = |seed, hold, direction: i64| {
        let mut accident = Accident::draw(seed, hold);
        let (by, time) = (s(direction * accident.rng.int(600, 4_000_000)), s(accident.rng.int(4, 40)));
        let denied = accident.serve(s(20)) + accident.step_for(by, time) + accident.serve(s(150));
        denied == 0 && accident.has_right_time()
    };
    for seed in SEEDS {
        assert!(is_harmless(seed, HOLD, 1) && is_harmless(seed, HOLD, -1), "seed {seed}");
    }
    assert!(!is_harmless(0, Micros::ZERO, 1), "without a hold, windows stop");
}

#[test]
#[ignore = "long"]
fn a_long_step_ends_with_a_set_back() {
    for seed in SEEDS {
        let mut accident = Accident::draw(seed, HOLD);
        let (by, time) = (s(accident.rng.int(600, 4_000_000)), s(accident.rng.int(90, 150)));
        assert_eq!(accident.step_for(by, time), 0, "seed {seed}");
        assert_eq!(accident.serve(s(200)), 0, "seed {seed}: windows turn until the operator comes");
        assert!(!accident.has_right_time(), "seed {seed}");
        // A minority may hear of it late.
        let late = accident.rng.pick(&[None, Some(accident.regions - 1)]).filter(|_| accident.regions > 2);
        late.inspect(|region| accident.sim.partition(*region));
        accident.sim.set_back();
        idle(&mut accident.sim, s(20));
        late.inspect(|region| accident.sim.heal(*region));
        idle(&mut accident.sim, s(10));
        assert_eq!(accident.serve(s(150)), 0, "seed {seed}");
        assert!(accident.has_right_time(), "seed {seed}");
        assert!(spike(&mut accident.sim, 0, 200) <= 100, "seed {seed}");
    }
}
