//! The `--everyday` run: typical limits in a well-run cluster, for the judge of answers.
//!
//! Only one caller, spike, fault or change is active at a time, and the cluster recovers from each. Callers
//! ask for all that the judge says must pass, and stay in a region while that may hold their tokens.

use super::answers::{CALM, Callers, Simulated};
use super::liveness::unsettled_reason;
use super::machine::sleep;
use super::policies::everyday::VALUES;
use super::rng::SimRng;
use super::violation::Violation;
use super::world::World;
use futures::future::join_all;
use quorate_checks::judge::history::{Change, History, Request, Trouble};
use quorate_checks::judge::{Kind, resized, size_of};
use quorate_checks::play::Reply;
use quorate_quota::amount::Micros;

const RUN_LENGTH: Micros = Micros::seconds(300);
/// A leader must last this long after a fault or a change.
const STABLE_FOR: Micros = Micros::seconds(2);
/// Far longer than any lease, and so than a change takes to settle.
const RECOVERY_MAX: Micros = Micros::seconds(600);
/// Time for regions to acknowledge a change.
const CHANGE_TIME: Micros = Micros::seconds(8);
/// The numbers of two of the policies.
const BUCKET: usize = 0;
const QUOTA: usize = 1;

struct Everyday<'a> {
    world: &'a World,
    callers: Callers<'a>,
    rng: SimRng,
    tenants: usize,
}

/// Alternates requests and faults, until the run ends or one of the simulation's own checks fails.
pub async fn run(cluster: &Simulated) -> anyhow::Result<(History, Option<Violation>)> {
    let (world, rng) = (&*cluster.world, cluster.world.rng.fork());
    let tenants = if world.options.sliding { 1 } else { VALUES };
    let run = Everyday { world, callers: Callers::new(cluster, tenants, rng.fork()), rng, tenants };
    let mut violation = recover(world).await;
    while violation.is_none() && world.time.now() < RUN_LENGTH {
        match run.rng.percent(10) {
            true => violation = run.disturb().await?,
            false => run.send_requests().await,
        }
        let rest = Micros::millis(run.rng.pick(&[1_000, 1_500, 4_000, 15_000]));
        violation = violation.or(world.run_until(world.time.now() + rest).await);
    }
    Ok((run.callers.recorder.into_history(), violation))
}

/// Waits until every region is up and uses the current policies, and a leader has led for a while.
async fn recover(world: &World) -> Option<Violation> {
    let mut term_before = None;
    let deadline = world.time.now() + RECOVERY_MAX;
    while world.time.now() < deadline {
        let violation = world.run_until(world.time.now() + STABLE_FOR).await;
        let term = world.consensus.stamp().map(|stamp| stamp.term);
        if violation.is_some() || term.is_some() && term == term_before && unsettled_reason(world).is_none() {
            return violation;
        }
        term_before = term;
    }
    let why = unsettled_reason(world).unwrap_or_else(|| "there is no leader".into());
    Some(Violation { at: world.time.now(), message: format!("L1: {why}") })
}

impl Everyday<'_> {
    /// Injects one fault or change, and waits for the cluster to recover.
    async fn disturb(&self) -> anyhow::Result<Option<Violation>> {
        let Self { world, rng, callers: Callers { recorder, .. }, .. } = self;
        let (region, length) =
            (rng.index(world.regions.len()), rng.time(Micros::millis(500), Micros::seconds(20)));
        let restart = async {
            world.regions[region].drain(&world.consensus).await;
            world.regions[region].start(&world.consensus);
        };
        match rng.int(0, if world.options.sliding { 3 } else { 7 }) {
            0 => recorder.during(Trouble::DaemonDown, region, restart).await,
            1 => recorder.suffer(Trouble::DaemonDown, region, length).await?,
            2 => recorder.suffer(Trouble::CutOff, region, length).await?,
            3 => recorder.suffer(Trouble::Election, region, Micros::ZERO).await?,
            4 => recorder.suffer(Trouble::DataLoss, region, Micros::ZERO).await?,
            _ => return Ok(self.resize(rng.pick(&[BUCKET, QUOTA])).await),
        }
        Ok(recover(world).await)
    }

    /// Afterwards it asks for each quota that may be overdrawn, and again once those requests have spread.
    async fn resize(&self, number: usize) -> Option<Violation> {
        let Self { world, rng, callers, .. } = self;
        let mut policy = world.committed_policies().swap_remove(number);
        let size = size_of(&policy.limit) * rng.pick(&[50, 50, 80, 150, 300]) / 100;
        policy.limit = resized(&policy.limit, size.max(1));
        callers.recorder.act(rng, None, Some(number), Change::Apply(policy.into())).await;
        sleep(CHANGE_TIME).await;
        let violation = recover(world).await;
        for tenant in
            (0..self.tenants).filter(|tenant| number == QUOTA && callers.edges(*tenant, QUOTA, 0).used > size)
        {
            callers.ask_everywhere(tenant, QUOTA, i64::from(callers.edges(tenant, QUOTA, 0).most < 1)).await;
            sleep(CALM).await;
            callers.ask_everywhere(tenant, QUOTA, 1).await;
        }
        violation
    }

    /// Picks a bucket, often a used one, and sends one pattern of requests.
    async fn send_requests(&self) {
        let Self { rng, callers, .. } = self;
        let tenant = rng.index(if rng.percent(60) { self.tenants.min(2) } else { self.tenants });
        let policy = rng.index(callers.recorder.history().policies.len());
        let kind = Kind::of(&callers.recorder.history().policies[policy]);
        let is_split = callers.edges(tenant, policy, 0).is_split;
        let held_in = self.held_in(tenant, policy).filter(|_| !is_split);
        let region = held_in.unwrap_or(rng.index(callers.recorder.regions()));
        let edges = callers.edges(tenant, policy, region);
        match (kind, rng.int(0, 9)) {
            _ if is_split || kind == Kind::Permits => self.spike(tenant, &[policy], region).await,
            (Kind::Quota, 0) if edges.most > 0 => {
                callers.send(tenant, &[policy], region, Request::Report(edges.most + rng.int(1, 20))).await;
                sleep(Micros::seconds(2)).await;
                callers.ask_everywhere(tenant, policy, 0).await;
            }
            (Kind::Quota, 1 | 2) if edges.alone > 0 => {
                callers.send(tenant, &[policy], region, Request::Report(rng.int(1, edges.alone))).await;
            }
            (Kind::Sliding, 0) => self.exceed(region, rng.int(edges.alone.max(1), edges.size * 9 / 10)).await,
            (Kind::Bucket | Kind::Quota, 3 | 4) => self.trickle(tenant, policy, region).await,
            (Kind::Bucket, 5 | 6) if self.held_in(tenant, QUOTA).is_none_or(|held| held == region) => {
                self.spike(tenant, &[BUCKET, QUOTA], region).await;
            }
            _ => self.spike(tenant, &[policy], region).await,
        }
    }

    /// The region that may still hold a bucket's tokens for its last caller.
    fn held_in(&self, tenant: usize, policy: usize) -> Option<usize> {
        let history = self.callers.recorder.history();
        let since = self.world.time.now() - history.held_for(Kind::of(&history.policies[policy]));
        let last =
            history.calls.iter().rfind(|call| call.tenant == tenant && call.policies.contains(&policy));
        last.filter(|call| call.span.to >= since).map(|call| call.region)
    }

    /// Simultaneous requests for some or all that is left. Permits are released, and some tokens refunded.
    async fn spike(&self, tenant: usize, policies: &[usize], region: usize) {
        let Self { rng, callers, .. } = self;
        let left = policies.iter().map(|policy| callers.edges(tenant, *policy, region).at_once).min();
        let Some(left @ 1..) = left else { return };
        let amount = if rng.percent(50) { left } else { rng.int(1, (left / rng.pick(&[1, 5, 20])).max(1)) };
        let acquires = callers.recorder.history().policies[policies[0]].permits().is_some();
        let count = if acquires { amount } else { amount.min(rng.pick(&[1, 3, 12, 12, 40, 120])) };
        let request = if acquires { Request::Acquire(1) } else { Request::Check(amount / count) };
        let within = Micros::millis(rng.pick(&[0, 5, 50]));
        let replies: Vec<Reply> = join_all((0..count).map(|_| async move {
            sleep(rng.time(Micros::ZERO, within)).await;
            callers.send(tenant, policies, region, request).await
        }))
        .await;
        if acquires || rng.percent(25) {
            sleep(rng.time(Micros::ZERO, Micros::seconds(4))).await;
            join_all(replies.iter().map(|reply| callers.recorder.release(reply))).await;
            if !acquires {
                let refund = Request::Check(-rng.int(1, amount / count * count));
                callers.send(tenant, policies, region, refund).await;
            }
        }
    }

    /// One request after another, while tokens are left.
    async fn trickle(&self, tenant: usize, policy: usize, region: usize) {
        let (gap, most) = self.rng.pick(&[(20, 150), (100, 60), (700, 17)]);
        for _ in 0..self.rng.int(2, most) {
            let call = self.callers.call(tenant, &[policy], region, Request::Check(1));
            if self.callers.recorder.edges(&call).alone > 0 {
                self.callers.recorder.decide(call, false).await;
            }
            sleep(Micros::millis(gap)).await;
        }
    }

    /// Asks a sliding limit for more than is left, once the other regions have reported, and obeys the retry
    /// times. They are exact on the store's clock, which drifts a little and ticks in milliseconds.
    async fn exceed(&self, region: usize, cost: i64) {
        sleep(Micros::seconds(2)).await;
        for _ in 0..3 {
            let reply = self.callers.send(0, &[0], region, Request::Check(cost)).await;
            let Some(time) = reply.call.retry_after() else { return };
            sleep(time + time.mul_div(1, 5_000) + Micros::millis(1)).await;
        }
    }
}
