//! One call of a customer: its estimate, what becomes of its caller, and what that has told the daemons.

use super::super::closing::{Row, row};
use super::super::{Conditions, FINAL_AFTER, HOUR, KEY, POLICIES};
use super::{GRACE, LIFETIME};
use crate::machine::sleep;
use crate::region::Region;
use crate::rng::SimRng;
use crate::world::World;
use quorate_limiter::calls::{self, ReceiptWanted};
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Status;

/// The pause before a settlement is sent again.
const RESEND_AFTER: Micros = Micros::seconds(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Settles,
    /// It sends its settlement twice, some time apart.
    Repeats,
    /// It dies before it has told anything.
    Dies,
    /// It dies after a sign of life.
    DiesMidway,
    /// It outlasts its receipt, with signs of life, and then settles.
    Lasts,
    /// It sends one sign of life, and settles around or after its lapse.
    ReturnsLate,
}

#[derive(Clone, Debug)]
pub struct Call {
    region: usize,
    fate: Fate,
    estimate: i64,
    cost: i64,
    /// How long it waits before its check, and how long it takes from there.
    delay: Micros,
    length: Micros,
    pub began: Micros,
    /// `None` if its check was not answered.
    is_admitted: Option<bool>,
    /// The least and the most of what the daemons have been told that it costs.
    pub confirmed: [i64; 2],
    is_settled: bool,
    /// A rule that it has seen broken.
    pub failure: Option<&'static str>,
}

impl Call {
    pub fn draw(rng: &SimRng, world: &World) -> Self {
        use Fate::*;
        let fate = rng.pick(&[Settles, Settles, Settles, Repeats, Dies, DiesMidway, Lasts, ReturnsLate]);
        let estimate = rng.pick(&[1, 30, 90, 140, 260, 600]);
        let length = match fate {
            Lasts if world.options.plans && rng.percent(10) => FINAL_AFTER + LIFETIME + LIFETIME,
            Lasts | ReturnsLate => rng.time(LIFETIME - Micros::seconds(10), LIFETIME + LIFETIME + GRACE),
            _ => Micros::millis(rng.pick(&[0, 20, 300, 1_500, 9_000, 30_000])),
        };
        let most = rng.pick(&[estimate / 10, estimate + estimate / 2]);
        Self {
            region: rng.index(world.regions.len()),
            fate,
            estimate,
            cost: rng.int(0, most),
            delay: rng.time(Micros::ZERO, Micros::seconds(45)),
            length,
            began: Micros::ZERO,
            is_admitted: Some(false),
            confirmed: [0, 0],
            is_settled: false,
            failure: None,
        }
    }

    /// The least and the most that it has given back by a lapse.
    pub fn abandoned(&self) -> [i64; 2] {
        let [least, most] = self.confirmed.map(|confirmed| (self.estimate - confirmed).max(0));
        match self.is_admitted {
            None => [0, self.estimate],
            Some(true) if !self.is_settled => [most, least],
            Some(_) => [0, 0],
        }
    }

    pub async fn play(&mut self, conditions: &Conditions, customer: &str, number: usize) {
        sleep(self.delay).await;
        let (region, id) = (&conditions.world.regions[self.region], format!("{customer}-{number}"));
        if !region.is_up() {
            return;
        }
        self.began = conditions.world.time.now();
        let check = calls::Call { id: Some(&id), receipt: ReceiptWanted::ForEstimate, ..calls::Call::CHECK };
        let answer = region.call((KEY, customer), self.estimate, check).await;
        // A store that has failed may have taken the charge of a denied request.
        let answer = answer.filter(|answer| answer.verdict.status() != Status::Unavailable);
        self.is_admitted = answer.as_ref().map(|answer| answer.verdict.allowed);
        let Some(answer) = answer.filter(|answer| answer.verdict.allowed) else { return };
        let Some(receipt) = answer.receipt.filter(|_| answer.open_for.is_some()) else {
            self.failure = Some("O1: an admitted estimate is not open");
            return;
        };
        if matches!(self.fate, Fate::DiesMidway | Fate::ReturnsLate) {
            self.show_life(region, &receipt, self.cost / 2).await;
        }
        match self.fate {
            Fate::Dies | Fate::DiesMidway => return,
            Fate::Lasts => self.last(conditions, customer, &receipt).await,
            _ => sleep(self.length).await,
        }
        self.settle(region, &receipt).await;
        if self.fate == Fate::Repeats {
            sleep(self.delay + self.delay).await;
            self.settle(region, &receipt).await;
        }
    }

    async fn show_life(&mut self, region: &Region, receipt: &str, so_far: i64) -> bool {
        self.confirmed[1] = so_far;
        let is_heard = region.keep_open(receipt, so_far).await.is_some();
        self.confirmed[0] = if is_heard { so_far } else { self.confirmed[0] };
        is_heard
    }

    async fn last(&mut self, conditions: &Conditions, customer: &str, receipt: &str) {
        let (world, end) = (&conditions.world, self.began + self.length);
        while world.time.now() < end {
            sleep(LIFETIME.mul_div(1, 3).min(end - world.time.now())).await;
            while !self.show_life(&world.regions[self.region], receipt, self.cost / 3).await {
                sleep(RESEND_AFTER).await;
            }
        }
        let time = world.wall_start.unwrap_or_default() + self.began;
        let read = |policy| world.bound.with_pool(|pool| row(pool, (policy, time), customer));
        let (meter, hour) = (read(POLICIES[2]), read(HOUR));
        if meter.held < self.estimate && !meter.is_marked {
            self.failure = Some("O5: an estimate has lapsed although its caller lives");
        } else if matches!(hour, Row { is_final: true, held: 1.., .. }) {
            self.failure = Some("O6: a row is final although it holds an estimate");
        }
    }

    async fn settle(&mut self, region: &Region, receipt: &str) {
        loop {
            match region.settle(receipt, self.cost).await {
                Some(true) => break,
                Some(false) => return self.failure = Some("O4: a settlement in time is refused"),
                None => sleep(RESEND_AFTER).await,
            }
        }
        (self.confirmed, self.is_settled) = ([self.cost; 2], true);
    }
}
