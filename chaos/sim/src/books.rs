//! The `--books` run: one customer's calls and its operator's changes, for the judge of answers.
//!
//! There is no fault, and the callers mostly wait until the regions must agree. That leaves the judge hardly
//! any doubt about a number.

mod shape;

use super::answers::{CALM, Callers, Simulated};
use super::machine::sleep;
use super::options::Options;
use super::rng::SimRng;
use super::world::World;
use quorate_checks::judge::history::{Change, History, Request};
use quorate_checks::judge::{Edges, resized};
use quorate_checks::play::Reply;
use quorate_quota::amount::Micros;
use quorate_quota::limit::Unit;
use shape::{GRAIN, Kind, Shape, Sharing, random_size};
use std::sync::Arc;

/// No step begins this soon before its window ends.
const STEP_MAX: Micros = Micros::seconds(20);
/// After this long, a region has forgotten an idle bucket.
const FORGOTTEN_AFTER: Micros = Micros::seconds(70);

struct Customer<'a> {
    callers: Callers<'a>,
    rng: SimRng,
    /// With the policy as it was last applied.
    shape: Shape,
    /// Those that have yet to be settled.
    estimates: Vec<Reply>,
}

pub async fn run(seed: u64, options: Options) -> anyhow::Result<(Arc<World>, History)> {
    let rng = SimRng::new(seed);
    let shape = Shape::random(&rng, &options);
    let (setup, options) = (shape.setup(&rng), Options { replicas: shape.has_replicas, ..options });
    // The cluster has a stream of its own, so that a change of the daemon leaves the history alone.
    let cluster =
        Simulated::watch(World::with_setup(SimRng::new(!seed), &setup, options)?, setup.policies.clone());
    cluster.start(&setup, usize::from(shape.has_customers)).await;
    let mut customer =
        Customer { callers: Callers::new(&cluster, 1, rng.fork()), rng, shape, estimates: Vec::new() };
    customer.play().await?;
    Ok((Arc::clone(&cluster.world), customer.callers.recorder.into_history()))
}

impl Customer<'_> {
    async fn play(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.rng.int(2, 14) {
            self.keep_off_boundary().await;
            self.step().await?;
            sleep(Micros::millis(self.rng.pick(&[0, 0, 30, 300, 2_500]))).await;
        }
        sleep(CALM).await;
        self.keep_off_boundary().await;
        // Reading the numbers makes regions look at the bucket, which could hide a fault.
        if self.rng.percent(70) {
            self.compare().await?;
        }
        let (count, one) = (self.shape.regions(), self.rng.index(self.shape.regions()));
        for region in if self.edges(one).is_split { 0..count } else { one..one + 1 } {
            self.spend_all(region).await;
        }
        Ok(())
    }

    async fn step(&mut self) -> anyhow::Result<()> {
        let (region, Shape { kind, has_customers, .. }) =
            (self.rng.index(self.shape.regions()), self.shape.clone());
        match self.rng.int(0, 99) {
            0..14 => self.estimate(region, self.random_cost()).await,
            14..26 => self.settle().await,
            26..34 => {
                let cost = self.chargeable(region, self.random_cost() * self.rng.int(1, 2));
                self.send(region, Request::Report(cost)).await;
                sleep(CALM).await;
            }
            34..44 => self.refund(region).await,
            44..50 if matches!(kind, Kind::Sliding(..)) => sleep(Micros::seconds(30)).await,
            44..50 if has_customers && kind != Kind::Bucket => {
                let (added, amount) = (self.edges(region).top_ups, random_size(&self.rng));
                let is_chargeback = added > 0 && self.rng.percent(60);
                self.act(Change::TopUp(if is_chargeback { -added.min(amount) } else { amount })).await;
            }
            50..58 if has_customers && kind != Kind::Bucket => {
                let own = resized(&self.shape.policy().limit, random_size(&self.rng));
                self.act(Change::Plan(self.rng.percent(80).then_some(own))).await;
            }
            58..63 if kind != Kind::Bucket => {
                self.shape.size = random_size(&self.rng);
                self.act(Change::Apply(self.shape.policy().into())).await;
            }
            63..69 if matches!(kind, Kind::Quota(_)) => {
                self.shape.sharing = Sharing::random(&self.rng, kind, self.shape.regions());
                self.act(Change::Apply(self.shape.policy().into())).await;
            }
            69..73 => {
                // The estimates count as settled by that.
                self.estimates.clear();
                sleep(Micros::seconds(1)).await;
                self.act(Change::Correct(Some(GRAIN * self.rng.int(0, self.edges(region).size / GRAIN))))
                    .await;
            }
            73..78 => {
                sleep(CALM).await;
                self.compare().await?;
            }
            78 => sleep(FORGOTTEN_AFTER).await,
            79..83 if has_customers && kind == Kind::Quota(Unit::Day) => self.act(Change::Restart).await,
            83..88 => self.stream(region, self.random_cost()).await,
            // Their refunds may be more than the pool has room for.
            44..69 if kind == Kind::Bucket => {
                self.stream(region, (self.edges(region).alone / 4).max(1)).await
            }
            _ => self.check(region, self.random_cost()).await,
        }
        Ok(())
    }

    /// Waits out a window that is about to end.
    async fn keep_off_boundary(&self) {
        let wall = self.callers.recorder.history().wall_start + self.callers.recorder.now();
        let window = self.shape.policy().window_at(wall - Micros::seconds(2));
        if let Some(left) = window.map(|window| window.end - wall).filter(|left| *left < STEP_MAX) {
            sleep(left + Micros::seconds(2)).await;
        }
    }

    /// The last tokens may be in another region, so a request that may fit gets a retry in a calm.
    async fn check(&self, region: usize, cost: i64) {
        if !self.send(region, Request::Check(cost)).await && cost <= self.edges(region).most {
            sleep(CALM).await;
            self.send(region, Request::Check(cost)).await;
        }
    }

    async fn stream(&mut self, region: usize, cost: i64) {
        self.estimate(region, cost).await;
        sleep(Micros::seconds(self.rng.pick(&[0, 1, 6]))).await;
        self.settle().await;
    }

    /// Sends a few checks with ids, some of them twice.
    async fn estimate(&mut self, region: usize, cost: i64) {
        let (call, recorder) =
            (self.callers.call(0, &[0], region, Request::Check(cost)), &self.callers.recorder);
        for _ in 0..self.rng.int(1, 3) {
            let reply = recorder.decide(call.clone(), true).await;
            if reply.receipt.is_none() {
                break;
            }
            if self.rng.percent(30) {
                recorder.repeat(&reply).await;
            }
            self.estimates.push(reply);
        }
    }

    /// Settles all estimates, together or one by one.
    async fn settle(&mut self) {
        let (gap, usual) = (Micros::millis(self.rng.pick(&[0, 2, 50, 300])), self.rng.pick(&[0, 1, 1, 50]));
        for estimate in std::mem::take(&mut self.estimates) {
            let cost = estimate.call.asked().unwrap_or(0);
            let more = cost * self.rng.pick(&[usual, usual, usual, usual, 100, 150]) / 100 - cost;
            self.callers.recorder.settle(&estimate, cost + self.chargeable(estimate.call.region, more)).await;
            sleep(gap).await;
        }
        sleep(CALM).await;
    }

    /// Refunds in any region, and sometimes more than was charged. The estimates count as settled by that.
    async fn refund(&mut self, region: usize) {
        self.estimates.clear();
        if self.shape.kind == Kind::Bucket {
            // Its room may be in any region, which tells the others within this time.
            sleep(CALM).await;
        }
        let Edges { used, size, .. } = self.edges(region);
        self.send(region, Request::Check(-(used * self.rng.pick(&[5, 50, 100, 120]) / 100).max(1))).await;
        if used > size || self.shape.kind == Kind::Bucket {
            // Until it has reached the pool, it would pay for what is charged meanwhile.
            sleep(Micros::seconds(1)).await;
        }
    }

    /// Top-ups and restarts are sent twice. Only a request makes a region look at a lowered limit.
    async fn act(&self, change: Change) {
        let (recorder, before) = (&self.callers.recorder, self.edges(0).size);
        let is_repeated = matches!(change, Change::TopUp(_) | Change::Restart);
        if self.rng.percent(30) {
            // Only its region's store knows of a cost that fits the reserve.
            self.send(self.rng.index(self.shape.regions()), Request::Check(before / 100 + 1)).await;
        }
        recorder.act(&self.rng, Some(0), Some(0), change).await;
        if is_repeated {
            recorder.repeat_action(self.rng.index(self.shape.regions())).await;
        }
        sleep(CALM).await;
        if self.edges(0).size < before && !self.shape.keeps_usage && self.rng.percent(70) {
            self.callers.ask_everywhere(0, 0, 0).await;
            sleep(CALM).await;
        }
    }

    async fn compare(&self) -> anyhow::Result<()> {
        self.callers.ask_everywhere(0, 0, 0).await;
        self.callers.recorder.read_bills().await?;
        // The bills do not have the next call.
        sleep(Micros::millis(1)).await;
        Ok(())
    }

    /// Spends all that must pass, and then asks for a token more than may.
    async fn spend_all(&self, region: usize) {
        for _ in 0..4 {
            let Edges { alone: left @ 1.., size, .. } = self.edges(region) else { break };
            self.check(region, left.min(size / 2)).await;
            if self.edges(region).alone < self.edges(region).most {
                sleep(CALM).await;
            }
        }
        self.send(region, Request::Check(self.edges(region).most.max(0) + 1)).await;
    }

    async fn send(&self, region: usize, request: Request) -> bool {
        self.callers.send(0, &[0], region, request).await.call.is_allowed()
    }

    fn edges(&self, region: usize) -> Edges {
        self.callers.edges(0, 0, region)
    }

    fn random_cost(&self) -> i64 {
        (self.edges(0).size * self.rng.pick(&[1, 5, 12, 40, 60, 200, 200, 450, 900]) / 1_000).max(1)
    }

    /// A token bucket forgives a large debt, so its callers make none.
    fn chargeable(&self, region: usize, cost: i64) -> i64 {
        if self.shape.kind == Kind::Bucket { cost.min(self.edges(region).alone.max(0)) } else { cost }
    }
}
