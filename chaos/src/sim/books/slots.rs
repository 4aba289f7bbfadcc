//! The log by which the counter of a sliding limit gets its charges back.

use super::history::{AGREE_WITHIN, History, STEP_MAX};
use super::shape::Kind;
use crate::sim::machine::sleep;
use quorate::quota::amount::Micros;

/// One charge that still counts.
#[derive(Clone, Copy, Debug)]
pub struct Occupied {
    /// `None` for what a correction has left in use, in any regions.
    region: Option<usize>,
    /// It was charged between these times.
    charged: (Micros, Micros),
    cost: i64,
}

impl History<'_> {
    /// A refund frees the newest slots of its region.
    pub fn charge(&mut self, region: usize, cost: i64) {
        self.amend(region, cost, Micros::MAX);
    }

    /// Changes the cost of a request that was admitted `at` this time.
    pub fn amend(&mut self, region: usize, mut more: i64, at: Micros) {
        if !self.shape.slides() {
            return self.counter.charge(region, more);
        }
        let now = self.world.time.now();
        if more > 0 {
            self.log.push(Occupied { region: Some(region), charged: (now, now), cost: more });
            return self.counter.charge(region, more);
        }
        for own in self.log.iter_mut().rev().filter(|own| own.region == Some(region) && own.charged.1 <= at) {
            let freed = own.cost.min(-more);
            (own.cost, more) = (own.cost - freed, more + freed);
            self.counter.charge(region, -freed);
        }
    }

    /// A correction keeps some of the slots, or occupies new ones.
    pub fn correct_log(&mut self, left: i64) {
        let (now, cost) = (self.world.time.now(), self.counter.limit() - left);
        let oldest = self.log.first().map_or(now - AGREE_WITHIN, |first| first.charged.0);
        self.log = vec![Occupied { region: None, charged: (oldest, now), cost }];
    }

    /// Whether the counter cannot know which region has slots to refund.
    pub fn is_log_corrected(&self) -> bool {
        self.log.iter().any(|occupied| occupied.region.is_none())
    }

    /// Waits out the charges that would free during the next step.
    pub async fn follow_log(&mut self) {
        let Kind::Sliding(_, seconds) = self.shape.kind else { return };
        let (time, window) = (self.world.time, Micros::seconds(seconds.into()));
        while self.log.first().is_some_and(|first| first.charged.0 + window < time.now() + STEP_MAX) {
            let Occupied { region, charged, cost } = self.log.remove(0);
            sleep((charged.1 + window.percent(104) - time.now()).or_zero()).await;
            self.note(format!("{cost} have freed"));
            self.counter.charge(region.unwrap_or(0), -cost);
            if region.is_none() {
                self.counter.recount(self.log.iter().filter_map(|later| Some((later.region?, later.cost))));
            }
        }
    }
}
