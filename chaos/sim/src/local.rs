//! The `--local` run: one limit with `on_partition: local`, one fault, and three kinds of tenant.
//!
//! - A1: of the requests of tenants within their limit, at most 0.5% are denied.
//! - A2: a tenant that floods one region gets its limit, and no second burst.
//! - A3: a tenant that floods all regions stays within the bound of `local`.
//!
//! All three go by the callers' answers alone.

use super::faults::inject::{crash, lose_data, partition};
use super::machine::sleep;
use super::policies::local::{NAME, SIZE};
use super::violation::Violation;
use super::world::World;
use futures::future::join_all;
use quorate_checks::reference::Reference;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::lease_times::CATCH_UP_MAX;
use quorate_quota::limit::Limit;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The cluster has formed by this time.
const START: Micros = Micros::seconds(10);
const FAULT_AT: Micros = Micros::seconds(40);
/// Callers go on for this long after the fault: through the catching up, and beyond.
const AFTERWARDS: Micros = Micros::seconds(90);
/// A region has noticed the end of a fault within this time.
const NOTICED_WITHIN: Micros = Micros::seconds(10);
const LAWFUL_TENANTS: usize = 24;
/// They use up to this part of their limit.
const LAWFUL_PERCENT: i64 = 80;
/// The tokens of a tenant in one region: the limit, its overshoot, and what is on its way when a fault ends.
const STAYING_PERCENT: i64 = 130;
const WHOLE: Tokens = Tokens::whole(SIZE.cast_signed());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    CutOff,
    NoMajority,
    Flapping,
    /// Cut off, and its store loses its data meanwhile.
    DataLoss,
    MemberAway,
}

/// One request and its answer.
#[derive(Clone, Copy, Debug)]
struct Call {
    at: Micros,
    window: Option<Micros>,
    cost: Tokens,
    reason: Option<Reason>,
}

struct Run {
    world: Arc<World>,
    policy: Policy,
    rate: Rate,
    fault: Fault,
    /// The region that the fault hits, and that most tenants call.
    home: usize,
    length: Micros,
}

/// Injects the fault, plays the tenants and judges their answers.
pub async fn run_local(world: Arc<World>) -> Option<Violation> {
    let (rng, policy) = (&world.rng, world.committed_policies().pop()?);
    let fault = match world.options.replicas && rng.percent(40) {
        true => Fault::MemberAway,
        false => rng.pick(&[Fault::CutOff, Fault::NoMajority, Fault::Flapping, Fault::DataLoss]),
    };
    // The gate of a store that can fail over would close.
    world.regions.iter().for_each(|region| region.store.set_can_fail_over(false));
    let length = Micros::seconds(if rng.percent(2) { 3_600 } else { rng.pick(&[5, 20, 90, 300]) });
    let rate = if let Limit::TokenBucket(bucket) = policy.limit { bucket.rate() } else { Rate::ZERO };
    let run =
        Run { home: rng.index(world.regions.len()), world: Arc::clone(&world), policy, rate, fault, length };
    sleep(START).await;
    let (lawful, staying, roaming, ()) = futures::join!(
        join_all((0..LAWFUL_TENANTS).map(|number| run.lawful(number))),
        join_all([("old", START), ("new", FAULT_AT + length.percent(20))].map(|of| run.flood(of, run.home))),
        join_all((0..world.regions.len()).map(|region| run.flood(("roaming", FAULT_AT), region))),
        run.inject(),
    );
    let found = staying.iter().find_map(|calls| run.check_staying(calls));
    let found = found.or_else(|| run.check_roaming(&roaming.concat())).or(run.check_lawful(&lawful.concat()));
    let about = format!("{}, {fault:?} in r{} for {length:?}", run.policy.limit, run.home);
    let found = found.map(|what| Violation { at: world.time.now(), message: format!("{what} ({about})") });
    world.violation().or(found)
}

impl Run {
    fn end(&self) -> Micros {
        FAULT_AT + self.length + AFTERWARDS
    }

    async fn inject(&self) {
        let Self { ref world, home, length, .. } = *self;
        world.time.until(FAULT_AT).await;
        match self.fault {
            Fault::CutOff => partition(world, &[home], false, length),
            Fault::NoMajority => (0..world.regions.len()).for_each(|r| partition(world, &[r], false, length)),
            Fault::MemberAway => crash(world, home, length),
            Fault::DataLoss => {
                partition(world, &[home], false, length);
                sleep(length.percent(60)).await;
                lose_data(world, home);
            }
            Fault::Flapping => {
                while let left @ Micros(1..) = FAULT_AT + length - world.time.now() {
                    let [down, up] =
                        [(); 2].map(|()| world.rng.time(Micros::seconds(2), Micros::seconds(15)));
                    partition(world, &[home], false, down.min(left));
                    sleep(down + up).await;
                }
            }
        }
    }

    fn window(&self, at: Micros) -> Option<Micros> {
        self.policy.window_at(self.world.wall_start? + at).map(|window| window.start)
    }

    /// Waits until a request's window is certain, whatever the region's clock shows and however long it
    /// waits.
    async fn keep_off_boundary(&self) {
        let window = |offset| self.window(self.world.time.now() + Micros::seconds(offset));
        while window(-1) != window(2) {
            sleep(Micros::millis(500)).await;
        }
    }

    async fn call(&self, tenant: &str, region: usize, cost: Tokens) -> Call {
        let verdict = self.world.regions[region].check(NAME, tenant, cost).await;
        let (at, reason) = (self.world.time.now(), verdict.and_then(|v| Some(v.limits.first()?.reason)));
        let call = Call { at, window: self.window(at), cost, reason };
        tracing::debug!(tenant, region, ?call, "answered");
        call
    }

    /// Every second tenant first comes during the fault.
    async fn lawful(&self, number: usize) -> Vec<Call> {
        let Self { world, .. } = self;
        if number % 2 == 1 {
            world.time.until(world.rng.time(FAULT_AT, FAULT_AT + self.length)).await;
        }
        let (tenant, mut used, mut calls) = (format!("t{number}"), Used::default(), Vec::new());
        let largest = world.rng.pick(&[100, 1_000, 6_000]);
        while world.time.now() < self.end() {
            sleep(world.rng.time(Micros::ZERO, Micros::seconds(4))).await;
            self.keep_off_boundary().await;
            let (at, cost) = (world.time.now(), Tokens::whole(world.rng.int(1, largest)));
            let (rate, window) = (self.rate.percent(LAWFUL_PERCENT), self.window(at));
            if used.add(rate, (at, window), Tokens::ZERO) + cost <= WHOLE.percent(LAWFUL_PERCENT) {
                used.add(rate, (at, window), cost);
                calls.push(self.call(&tenant, self.home, cost).await);
            }
        }
        calls
    }

    async fn flood(&self, (tenant, from): (&str, Micros), region: usize) -> Vec<Call> {
        self.world.time.until(from).await;
        let mut calls = Vec::new();
        while self.world.time.now() < self.end() {
            self.keep_off_boundary().await;
            let call = self.call(tenant, region, WHOLE.percent(5)).await;
            sleep(Micros::millis(if call.reason == Some(Reason::Ok) { 50 } else { 700 })).await;
            calls.push(call);
        }
        calls
    }

    /// The most that was admitted in a window, or in any time beyond this `rate`.
    fn peak(calls: &[Call], rate: impl Fn(Micros) -> Rate) -> Tokens {
        let mut admitted: Vec<_> = calls.iter().filter(|call| call.reason == Some(Reason::Ok)).collect();
        admitted.sort_by_key(|call| call.at);
        let mut used = Used::default();
        admitted.iter().map(|c| used.add(rate(c.at), (c.at, c.window), c.cost)).max().unwrap_or_default()
    }

    fn check_lawful(&self, calls: &[Call]) -> Option<String> {
        if self.fault == Fault::DataLoss {
            return None;
        }
        // A daemon that has crashed or is starting gives no verdict of its own.
        let is_decided = |call: &&Call| call.reason.is_some_and(|reason| reason != Reason::StoreUnavailable);
        let judged: Vec<_> = calls.iter().filter(|call| call.at >= FAULT_AT).filter(is_decided).collect();
        let denied: Vec<_> = judged.iter().filter(|call| call.reason != Some(Reason::Ok)).collect();
        self.world.must_pass.fetch_add(judged.len() as u64, Ordering::Relaxed);
        self.world.denied.fetch_add(denied.len() as u64, Ordering::Relaxed);
        let first = denied.first().filter(|_| denied.len() * 200 > judged.len())?;
        Some(format!(
            "A1: {} of {} requests within the limit were denied, first {first:?}",
            denied.len(),
            judged.len()
        ))
    }

    fn check_staying(&self, calls: &[Call]) -> Option<String> {
        // A debt that was lost with the store's data never reaches the pool.
        let until = if self.fault == Fault::DataLoss { FAULT_AT + self.length } else { Micros::MAX };
        let peak = Self::peak(&calls[..calls.partition_point(|call| call.at < until)], |_| self.rate);
        if peak > WHOLE.percent(STAYING_PERCENT) {
            return Some(format!("A2: a tenant in one region got {} of {SIZE} at once", peak.floor()));
        }
        let got: Tokens = calls.iter().filter(|c| c.reason == Some(Reason::Ok)).map(|c| c.cost).sum();
        let turns = calls.windows(2).filter(|pair| pair[0].window != pair[1].window).count() as i64;
        let due = WHOLE.mul_div((turns - 1).max(1), 1) + self.rate.during(self.end() - calls.first()?.at);
        (self.fault != Fault::DataLoss && got < due.percent(90))
            .then(|| format!("A2: a tenant in one region got only {} of {}", got.floor(), due.floor()))
    }

    fn check_roaming(&self, calls: &[Call]) -> Option<String> {
        // The others may be without a leader for a moment, and a majority of two needs both.
        let regions = self.world.regions.len() as i64;
        let has_majority = self.fault != Fault::NoMajority && self.fault != Fault::Flapping && regions > 2;
        let alone = |at| match at {
            _ if at > FAULT_AT + self.length + NOTICED_WITHIN + CATCH_UP_MAX => 0,
            _ if has_majority && at > FAULT_AT + NOTICED_WITHIN + NOTICED_WITHIN => 1,
            _ => regions,
        };
        let peak = Self::peak(calls, |at| self.rate.mul_div(1 + alone(at), 1));
        let bound = WHOLE.percent(110) + WHOLE.mul_div(regions, 1);
        (peak > bound).then(|| format!("A3: {} admitted, but the bound is {}", peak.floor(), bound.floor()))
    }
}

/// What the reference limiter lacks, by window.
#[derive(Default)]
struct Used(BTreeMap<Option<Micros>, Reference>);

impl Used {
    fn add(&mut self, rate: Rate, (at, window): (Micros, Option<Micros>), cost: Tokens) -> Tokens {
        let bucket = self.0.entry(window).or_default();
        bucket.rate = rate;
        bucket.advance(at).charge(cost, None);
        bucket.used()
    }
}
