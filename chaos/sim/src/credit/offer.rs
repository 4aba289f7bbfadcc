//! What a customer of the run has: its quotas, and its credit. All times are the simulation's.

use crate::rng::SimRng;
use quorate_quota::amount::Micros;

pub const QUOTA: i64 = 1_000;
/// With `--plans`, the quota of each hour. Either that or [`QUOTA`] may be used up first.
pub const HOURLY: i64 = 600;
/// When that hour turns, in the middle of the calls.
pub const TURN: Micros = Micros::seconds(88);
/// A call that begins within this time of the turn may be in either hour.
const NEAR: Micros = Micros::seconds(2);
/// The date of a promotion that outlasts the run.
pub const NEVER_REACHED: Micros = Micros::seconds(86_400);

#[derive(Clone, Debug, Default)]
pub struct Offer {
    pub quota: i64,
    pub hourly: Option<i64>,
    pub bought: i64,
    /// By their dates.
    pub promotions: Vec<Promotion>,
}

#[derive(Clone, Copy, Debug)]
pub struct Promotion {
    pub amount: i64,
    pub expires: Micros,
}

impl Offer {
    pub fn draw(rng: &SimRng, has_plans: bool) -> Self {
        let plain = Self { quota: QUOTA, bought: rng.pick(&[0, 150, 700, 700, 5_000]), ..Self::default() };
        if !has_plans {
            return plain;
        }
        let dates = [Micros::seconds(rng.int(74, 90)), Micros::seconds(rng.int(91, 105)), NEVER_REACHED];
        let promotion = |expires| Promotion { amount: rng.pick(&[100, 400, 1_500]), expires };
        let promotions = dates.into_iter().filter(|_| rng.percent(60)).map(promotion).collect();
        Self { hourly: Some(HOURLY), bought: rng.pick(&[0, plain.bought]), promotions, ..plain }
    }

    /// The credit that is not yet expired at this time, spent or not.
    pub fn credit_at(&self, time: Micros) -> i64 {
        self.bought + self.promotions.iter().filter(|of| time < of.expires).map(|of| of.amount).sum::<i64>()
    }

    /// The hours that a call may be in if it `began` then. Without an hourly quota all are in one.
    pub fn hours_at(&self, began: Micros) -> [bool; 2] {
        if self.hourly.is_some() { [began < TURN + NEAR, began > TURN - NEAR] } else { [true, false] }
    }
}
