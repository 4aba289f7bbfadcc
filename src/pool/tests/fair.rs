//! Every connected region gets its fair share, across random histories of demand changes, partitions and
//! leader changes.

use super::net::*;
use super::support::*;
use crate::pool::*;
use crate::quota::amount::{Micros, Rate};
use crate::quota::limit::Unit;
use crate::quota::policy::*;

const TICK_MS: i64 = 500;
const PARTITION_MS: i64 = 25_000;
/// A partitioned region's lease expires within this time.
const LEASE_MS: i64 = 15_000;
/// Shares are checked only this long after the last change.
const SETTLE_MS: i64 = 5_000;

struct History {
    rng: Rng,
    net: Net,
    /// The limit's rate and its reserved part.
    limit: (Rate, Rate),
    /// Requests per second, by region.
    loads: Vec<i64>,
    /// The partitioned region, the start of the partition, and the region's leased rate.
    partition: Option<(usize, i64, Rate)>,
    changed: i64,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let count = rng.int(3, 5) as usize;
        let rtt = rng.pick(&[40, 80, 110, 200]);
        let rate = rng.pick(&[20, 60, 300]);
        let burst = rate * rng.pick(&[1, 2, 5]);
        let percent = rng.pick(&[5, 10, 30]);
        let share = Fraction::percent(percent);
        let policy = strict(rate, Unit::Second, burst);
        let mut net =
            Net::apart(Policy { reserve: Reserve { rate: share, burst: share }, ..policy }, count, rtt);
        net.rng = Rng(seed);
        let rate = Rate::per_second(rate as i64);
        let limit = (rate, rate.percent(i64::from(percent)));
        Self { rng, net, limit, loads: vec![0; count], partition: None, changed: 0 }
    }

    fn change(&mut self, at: i64) {
        let count = self.loads.len() as i64;
        if self.rng.percent(10) {
            let percent = self.rng.pick(&[0, 0, 10, 50, 80, 100, 200, 500]);
            let target = self.rng.int(0, count - 1) as usize;
            let all = self.rng.percent(33);
            let load = self.limit.0.percent(percent).mul_div(1, count).0 / 1_000_000;
            let some = self.loads.iter_mut().enumerate().filter(|(region, _)| all || *region == target);
            some.for_each(|(_, old)| *old = load);
            self.changed = at;
        }
        if self.partition.is_some_and(|(_, since, _)| at - since > PARTITION_MS) {
            self.partition = None;
            self.net.heal();
            self.changed = at;
        } else if self.partition.is_none() && self.rng.percent(3) {
            let target = self.rng.int(1, count - 1) as usize;
            let record = self.net.regions[0].local.record(BUCKET, RegionId(target as u16));
            self.partition = Some((target, at, record.map_or(Rate::ZERO, |record| record.rate)));
            self.net.partitioned = Some(target);
            self.changed = at;
        }
        if self.rng.percent(2) {
            self.net.term += 1;
            self.changed = at;
        }
    }

    /// Each connected region, its fair share and its admissions over the two seconds before `to`.
    ///
    /// The fair share is an even part of the rate outside reserves and the partitioned region, capped by
    /// demand.
    fn shares(&self, to: i64) -> Vec<(usize, i64, i64)> {
        let (from, to) = (Micros::millis(to) - s(2), Micros::millis(to));
        let connected = || {
            (0..self.loads.len())
                .filter(|region| self.partition.is_none_or(|partition| partition.0 != *region))
        };
        let kept = self
            .partition
            .filter(|(_, since, _)| to.0 / MS - since < LEASE_MS)
            .map_or(Rate::ZERO, |partition| partition.2);
        let (rate, reserves) = self.limit;
        let fair = (rate - reserves - kept).or_zero().mul_div(1, connected().count() as i64);
        let recent = || self.net.outcomes.iter().rev().take_while(|o| o.at >= from.0);
        let share = |region| {
            let offered = recent().filter(|o| o.region == region).count() as i64;
            (region, fair.during(s(2)).floor().min(offered), self.net.count(from, to, Some(region)))
        };
        connected().map(share).collect()
    }
}

/// Skips small shares, where chance can deny a large part of the requests.
#[test]
fn every_connected_region_gets_its_fair_share() {
    let count = std::env::var("QUORATE_SEEDS").ok().and_then(|s| s.parse().ok()).unwrap_or(60);
    let mut checked = 0;
    for seed in 0..count {
        let mut history = History::new(seed);
        for at in (0..90_000).step_by(TICK_MS as usize) {
            history.change(at);
            let (loads, to) = (history.loads.clone(), at + TICK_MS);
            history.net.offer(Micros::millis(to), &|region, _| loads[region]);
            if to - history.changed < SETTLE_MS {
                continue;
            }
            for (region, due, admitted) in history.shares(to).into_iter().filter(|(_, due, _)| *due >= 24) {
                checked += 1;
                assert!(
                    admitted * 4 >= due,
                    "seed {seed}, region {region}, until {to} ms: {admitted} of {due} and more; {:?}",
                    history.loads
                );
            }
        }
    }
    assert!(checked > 20 * count, "{checked} shares judged");
}
