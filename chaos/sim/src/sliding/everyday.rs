//! `--sliding --everyday`: one tenant in any region of a well-run cluster, beside an exact log.
//!
//! - D1: requests that fit beside the log and the reserves pass.
//! - D3: a denied request passes after its `Retry-After`.

use super::{Subject, described};
use crate::everyday::faults::recover;
use crate::faults::inject::{crash, partition, restart};
use crate::machine::sleep;
use crate::policies::sliding::{NAME, TENANT};
use crate::violation::Violation;
use crate::world::{Effect, World};
use futures::future::join_all;
use quorate_checks::reference::Reference;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::{RESERVE_BURST_DEFAULT, SHORT_WINDOW_MAX};
use quorate_quota::verdict::LimitVerdict;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const RUN_LENGTH: Micros = Micros::seconds(200);
/// A slot is free everywhere after this percentage of the window, and a report's way to the pool.
const FREE_AFTER: (i64, Micros) = (104, Micros::millis(500));
/// The Raft clock loses at most this in an election.
const ELECTION_MAX: Micros = Micros::seconds(5);

struct Tenant<'a> {
    world: &'a Arc<World>,
    subject: Subject,
    /// It runs on the Raft clock, at its slowest.
    log: Reference,
    /// How long that clock may have stood still.
    stalled: Micros,
}

pub async fn run(world: Arc<World>) -> Option<Violation> {
    let mut violation = recover(&world).await;
    let mut tenant = Tenant {
        world: &world,
        subject: Subject::of(&world)?,
        log: Reference::default(),
        stalled: Micros::ZERO,
    };
    while violation.is_none() && world.time.now() < RUN_LENGTH {
        sleep(Micros::millis(world.rng.pick(&[500, 1_000, 4_000, 9_000]))).await;
        let region = world.rng.index(world.regions.len());
        let failure = match world.rng.int(0, 19) {
            0 => tenant.suffer_fault(region).await,
            1 | 2 => tenant.exceed(region).await,
            _ => tenant.spend(region).await,
        };
        violation = world.violation().or(failure.map(|message| Violation { at: world.time.now(), message }));
    }
    described(&world, violation)
}

/// Sleeps for the retry time, which is exact on the store's clock. That drifts a little, and ticks in
/// milliseconds.
async fn obey(denial: &LimitVerdict) {
    let time = denial.retry_after.unwrap_or_default();
    sleep(time + time.mul_div(1, 5_000) + Micros::millis(1)).await;
}

impl Tenant<'_> {
    fn pool(&self) -> i64 {
        self.subject.size - RESERVE_BURST_DEFAULT.of_tokens(Tokens(self.subject.size)).0
    }

    fn left(&self) -> i64 {
        self.pool() - self.log.clone().advance(self.clock()).used().floor()
    }

    fn clock(&self) -> Micros {
        self.world.time.now() - self.stalled
    }

    /// A region that has a short window to itself does not report the last tenth.
    fn may_be_unreported(&self) -> bool {
        let ledger = self.world.bound.with_pool(|pool| pool.bucket(self.subject.bucket));
        self.subject.window <= SHORT_WINDOW_MAX && ledger.is_some_and(|ledger| ledger.records.len() == 1)
    }

    /// Sends simultaneous requests, and returns a denial if there is one.
    async fn send(&mut self, region: usize, count: i64, cost: i64) -> Option<LimitVerdict> {
        let world = self.world;
        let what = format!("{count} requests for {cost} in r{region}, where {} are left", self.left());
        world.record_fault(Micros::ZERO, &[], Effect::None, what);
        let answers =
            join_all((0..count).map(|_| world.regions[region].check(NAME, TENANT, Tokens::whole(cost))))
                .await;
        let (passed, mut denied): (Vec<_>, Vec<_>) =
            answers.into_iter().flatten().flat_map(|verdict| verdict.limits).partition(|limit| limit.allowed);
        let free_at = self.clock() + self.subject.window.percent(FREE_AFTER.0) + FREE_AFTER.1;
        self.log.charge(Tokens::whole(cost * passed.len() as i64), Some(free_at));
        world.must_pass.fetch_add(passed.len() as u64, Ordering::Relaxed);
        denied.pop()
    }

    async fn spend(&mut self, region: usize) -> Option<String> {
        let (rng, left) = (&self.world.rng, self.left());
        let amount = (left / rng.pick(&[1, 2, 5, 20, 20])).max(1).min(left);
        let count = rng.pick(&[1, 1, 3, 12]).min(amount);
        let cost = amount / count.max(1);
        let denial = self.send(region, count, cost).await?;
        Some(format!(
            "D1: r{region} denies one of {count} requests for {cost}, where {left} are left: {denial:?}"
        ))
    }

    async fn exceed(&mut self, region: usize) -> Option<String> {
        let cost = self.world.rng.int(self.left().max(1), self.pool());
        // By then the other regions have reported.
        sleep(Micros::seconds(2)).await;
        let may_be_unreported = self.may_be_unreported();
        let mut first = self.send(region, 1, cost).await?;
        if may_be_unreported {
            obey(&first).await;
            first = self.send(region, 1, cost).await?;
        }
        obey(&first).await;
        let second = self.send(region, 1, cost).await?;
        Some(format!("D3: r{region} denies {cost} again after {:?}: {second:?}", first.retry_after))
    }

    /// None of these may cost a slot. Occupied ones free later, if the Raft clock stands still.
    async fn suffer_fault(&mut self, region: usize) -> Option<String> {
        let (world, length) = (self.world, self.world.rng.time(Micros::seconds(4), Micros::seconds(20)));
        match world.rng.int(0, 2) {
            0 => restart(world, region),
            1 => crash(world, region, length),
            _ => partition(world, &[region], false, length),
        }
        self.log.advance(self.clock());
        self.stalled += ELECTION_MAX + if world.regions.len() == 2 { length } else { ELECTION_MAX };
        sleep(length + ELECTION_MAX).await;
        recover(world).await.map(|violation| violation.message)
    }
}
