//! How the counter of a sliding limit gets its charges back.

use super::history::{History, STEP_MAX};
use crate::machine::sleep;
use quorate_checks::judge::AGREE_WITHIN;
use quorate_checks::reference::Held;
use quorate_quota::amount::{Micros, Tokens};

impl History<'_> {
    /// A refund frees the newest slots of its region.
    pub fn charge(&mut self, region: usize, cost: i64) {
        self.amend(region, cost, Micros::MAX);
    }

    /// Changes the cost of a request that was admitted `at` this time.
    pub fn amend(&mut self, region: usize, more: i64, at: Micros) {
        let Some(window) = self.shape.slides_over() else { return self.counter.charge(region, more) };
        let (log, cost, region) = (&mut self.counter.reference, Tokens::whole(more), Some(region));
        match more > 0 {
            true => log.hold(Held { cost, until: self.world.time.now() + window, region }),
            false => log.cancel(-cost, |held| held.region == region && held.until <= at + window),
        }
    }

    /// A correction of a sliding limit keeps some of the slots, or occupies new ones.
    pub fn set_left(&mut self, left: i64) {
        let Some(window) = self.shape.slides_over() else { return self.counter.set_left(left) };
        let until = self.world.time.now() + window;
        self.corrected_until = self.first_held().map_or(until - AGREE_WITHIN, |(soonest, _)| soonest);
        self.counter.reference.set_left(Tokens::whole(left), Some(until));
    }

    /// Whether the counter cannot know which region has slots to refund.
    pub fn is_log_corrected(&self) -> bool {
        self.shape.slides() && self.counter.reference.held().any(|held| held.region.is_none())
    }

    /// Waits out the charges that would free during the next step.
    pub async fn follow_log(&mut self) {
        let (Some(window), time) = (self.shape.slides_over(), self.world.time) else { return };
        while let Some((_, first)) = self.first_held().filter(|(soonest, _)| *soonest < time.now() + STEP_MAX)
        {
            sleep((first.until + window.percent(4) - time.now()).or_zero()).await;
            self.note(format!("{} have freed", first.cost.floor()));
            self.counter.reference.advance(first.until);
        }
    }

    /// With the soonest time at which it frees.
    fn first_held(&self) -> Option<(Micros, Held)> {
        let first = *self.counter.reference.held().next()?;
        Some((if first.region.is_none() { self.corrected_until } else { first.until }, first))
    }
}
