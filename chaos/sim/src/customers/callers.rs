//! The customers' callers. They give each request an id, retry it in their region, and keep their own count.

use crate::lock::lock;
use crate::machine::sleep;
use crate::phase::Phase;
use crate::policies::customers::{CUSTOMERS, PERMITS, QUOTA, RATE};
use crate::region::Region;
use crate::world::World;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::Amount;
use quorate_quota::verdict::Status;
use std::sync::{Arc, Mutex};
use tokio::task::JoinSet;

/// They all fall within the time for which an id repeats its admission.
const ATTEMPTS: usize = 8;
/// How often an answer gets lost on its way to the caller.
const LOST_PERCENT: i64 = 15;

/// What a customer's callers have been charged. The two differ by the requests that never got an answer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bill {
    pub least: i64,
    pub most: i64,
}

/// Sends one region's requests during the fault phase, and returns when all are done.
pub async fn run(world: Arc<World>, region: usize, bills: Arc<[Mutex<Bill>; 3]>) {
    let quota = world
        .committed_policies()
        .iter()
        .find(|policy| &*policy.name == QUOTA)
        .and_then(|policy| policy.limit.amount());
    // With `keep` the windows are short, and must run out all the same.
    let units = if world.options.keep { 20 } else { 60 };
    let unit = if let Some(Amount::Quota(quota)) = quota { quota.cast_signed() / units } else { 1 };
    let (mut running, mut gap_max, mut number) = (JoinSet::new(), Micros::ZERO, 0);
    while world.phase() == Phase::Faults {
        if number % 40 == 0 {
            gap_max = Micros::millis(world.rng.pick(&[30, 200, 200, 1_500]));
        }
        sleep(world.rng.time(Micros::millis(2), gap_max)).await;
        number += 1;
        let (world, bills, customer) =
            (Arc::clone(&world), Arc::clone(&bills), world.rng.index(CUSTOMERS.len()));
        running.spawn(async move {
            let (name, own) = (CUSTOMERS[customer], &world.regions[region]);
            match world.rng.int(0, 3) {
                _ if !own.is_member() => {}
                0 => hold(&world, own, name).await,
                1 => {
                    let (least, most) = charge(
                        &world,
                        own,
                        (name, &format!("{region}-{number}")),
                        unit * world.rng.int(1, 4),
                    )
                    .await;
                    let mut bill = lock(&bills[customer]);
                    *bill = Bill { least: bill.least + least, most: bill.most + most };
                }
                _ => drop(own.check(RATE, name, Tokens::whole(world.rng.pick(&[1, 1, 3]))).await),
            }
        });
        while running.try_join_next().is_some() {}
    }
    running.join_all().await;
}

/// Charges an `estimate` and mostly settles it. Returns the least and the most that this has cost.
async fn charge(world: &World, region: &Region, (name, id): (&str, &str), estimate: i64) -> (i64, i64) {
    let mut is_in_doubt = false;
    for _ in 0..ATTEMPTS {
        let answer =
            region.check_once((QUOTA, name), estimate, id).await.filter(|_| !world.rng.percent(LOST_PERCENT));
        match answer {
            Some(answer) if answer.verdict.allowed => {
                let Some(receipt) = answer.receipt.filter(|_| world.rng.percent(85)) else {
                    return (estimate, estimate);
                };
                return settle(world, region, &receipt, estimate).await;
            }
            Some(answer) if answer.verdict.status() != Status::Unavailable => break,
            _ => is_in_doubt = true,
        }
        sleep(world.rng.time(Micros::millis(10), Micros::seconds(2))).await;
    }
    (0, if is_in_doubt { estimate } else { 0 })
}

async fn settle(world: &World, region: &Region, receipt: &str, estimate: i64) -> (i64, i64) {
    let actual = world.rng.int(0, estimate + estimate / 2);
    for _ in 0..ATTEMPTS {
        sleep(world.rng.time(Micros::millis(10), Micros::seconds(4))).await;
        match region.settle(receipt, actual).await.filter(|_| !world.rng.percent(LOST_PERCENT)) {
            Some(true) => return (actual, actual),
            Some(false) => return (estimate, estimate),
            None => {}
        }
    }
    (estimate.min(actual), estimate.max(actual))
}

/// Holds a permit for a part of its lifetime, counted from before the request.
async fn hold(world: &World, region: &Region, name: &str) {
    let sent = world.time.now();
    world.customers.held(sent, name, 0);
    let Some((handle, ttl)) = region.acquire(PERMITS, name, 1).await else { return };
    let left = sent + ttl.percent(world.rng.int(20, 95)) - world.time.now();
    if left.is_positive() {
        world.customers.held(world.time.now(), name, 1);
        sleep(left).await;
        world.customers.held(world.time.now(), name, -1);
    }
    region.release(&handle).await;
}
