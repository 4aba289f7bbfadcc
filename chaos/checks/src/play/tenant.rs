//! One tenant's callers and its support desk. They go by the answers alone.

use super::cluster::{Cluster, Place};
use super::recorder::{Recorder, Reply};
use super::{BEGIN_WITHIN, LAST_STEP, gap, limits, sleep};
use crate::judge::history::{Call, Change, Request, Sender};
use crate::judge::{Kind, size_of};
use crate::rng::SimRng;
use futures::future::join_all;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;

/// No caller waits for a retry after this time.
const LAST_RETRY: Micros = Micros::seconds(100);
/// What a request with named costs counts under the other policies.
const PLAIN_COST: i64 = 1;

#[derive(Clone, Copy, Debug)]
enum Step {
    Check,
    /// A check that is settled later, perhaps after an operator's action.
    Estimate,
    Report,
    Refund,
    Release,
    /// Spends most of what is left, and then the rest in small requests.
    Drain,
    /// Simultaneous requests, unless the caller waits for each answer.
    Spike,
    /// Pauses until the regions must agree, and reads in each.
    Compare,
    Operate,
    /// Requests of a few classes and users, one after another.
    Crowd,
    /// Stops its buckets, and looks at them from several daemons.
    Stop,
}

pub struct Tenant<'a, C> {
    recorder: &'a Recorder<'a, C>,
    rng: SimRng,
    number: usize,
    /// Its requests match these. Costs are chosen to suit the first.
    policies: Vec<usize>,
    first: Policy,
    /// Whether one of them has windows that a restart could end.
    restarts: bool,
    region: usize,
    /// Which of a region's daemons it calls.
    daemon: usize,
    roam_percent: i64,
    /// Set if one of its policies has `yield`, `fair_by` or `pause_max`.
    sender: Option<Sender>,
    /// As the last answer had it.
    remaining: i64,
    topped_up: i64,
    is_suspended: bool,
    permits: Vec<Reply>,
}

impl<'a, C: Cluster> Tenant<'a, C> {
    pub fn new(recorder: &'a Recorder<'a, C>, rng: SimRng, number: usize) -> Self {
        let all = recorder.history().policies.clone();
        let mut policies = Vec::from_iter(0..all.len());
        rng.shuffle(&mut policies);
        // A smaller limit beside the first would deny nearly everything.
        let first = all[policies[0]].clone();
        policies.retain(|other| size_of(&all[*other].limit) * 5 >= size_of(&first.limit));
        policies.truncate(rng.pick(&[1, 1, 2, 2, 3]));
        let (region, roam_percent) = (rng.index(recorder.regions()), rng.pick(&[0, 30, 100]));
        let (remaining, permits) = (size_of(&first.limit), Vec::new());
        let restarts =
            policies.iter().any(|own| all[*own].plans.is_some() && Kind::of(&all[*own]) == Kind::Quota);
        let sender = policies.iter().any(|own| all[*own].sharing.is_some()).then(Sender::default);
        Self {
            sender,
            recorder,
            rng,
            number,
            policies,
            first,
            region,
            daemon: 0,
            roam_percent,
            remaining,
            topped_up: 0,
            is_suspended: false,
            restarts,
            permits,
        }
    }

    /// Each tenant has only a few kinds of step, so that every pair of them is frequent in some.
    pub async fn play(mut self) {
        use Step::{Check, Compare, Drain, Estimate, Operate, Refund, Release, Report, Spike};
        let all =
            [Estimate, Estimate, Report, Refund, Refund, Release, Drain, Spike, Compare, Operate, Operate];
        let mut steps = vec![Check, self.rng.pick(&all), self.rng.pick(&all)];
        if self.sender.is_some() {
            let can_pause = |own: &usize| self.recorder.history().policies[*own].pause_max().is_some();
            steps.extend(
                [Step::Crowd].into_iter().chain(self.policies.iter().any(can_pause).then_some(Step::Stop)),
            );
        }
        let is_late = self.rng.percent(15);
        sleep(self.rng.time(Micros::ZERO, if is_late { LAST_STEP } else { BEGIN_WITHIN })).await;
        for _ in 0..self.rng.int(1, 9) {
            self.step(self.rng.pick(&steps)).await;
            self.pause().await;
            if self.recorder.now() > LAST_STEP {
                break;
            }
        }
        // Reading makes regions look at the bucket, which could hide a fault.
        match self.rng.percent(70) {
            true => self.compare().await,
            false => sleep(Micros::seconds(6)).await,
        }
        self.roam();
        self.check(self.random_cost()).await;
    }

    async fn step(&mut self, step: Step) {
        self.roam();
        match step {
            Step::Estimate => self.estimate().await,
            Step::Report => drop(self.send(self.region, Request::Report(self.random_cost()), false).await),
            Step::Refund => self.refund().await,
            Step::Release if !self.permits.is_empty() => self.recorder.release(&self.permits.remove(0)).await,
            Step::Drain => self.drain().await,
            Step::Spike => self.spike().await,
            Step::Compare => self.compare().await,
            Step::Operate => self.operate().await,
            Step::Crowd => self.crowd().await,
            Step::Stop => self.stop().await,
            Step::Check | Step::Release => self.check(self.random_cost()).await,
        }
    }

    /// After a denial it may read beside it, and retry as it is told.
    async fn check(&mut self, cost: i64) {
        for _ in 0..3 {
            let reply = self.send(self.region, self.asking(cost), false).await;
            let Some(denial) = self.note(reply).filter(|reply| !reply.call.is_allowed()) else { return };
            if self.rng.percent(50) {
                self.read(self.region).await;
            }
            // The header has whole seconds, and the body milliseconds.
            let retry =
                if self.rng.percent(70) { denial.call.retry_header() } else { denial.call.retry_after() };
            let retry =
                retry.filter(|retry| self.recorder.now() + *retry <= LAST_RETRY && self.rng.percent(80));
            let Some(retry) = retry else { return };
            sleep(retry).await;
        }
    }

    async fn drain(&mut self) {
        let (count, pause) = (self.rng.int(2, 8), Micros::millis(self.rng.pick(&[0, 50, 400])));
        let cost = (self.remaining / 100).max(1);
        self.check((self.remaining - count * cost).max(1)).await;
        for _ in 0..count {
            self.roam();
            let reply = self.send(self.region, self.asking(cost), false).await;
            self.note(reply);
            sleep(pause).await;
        }
    }

    async fn crowd(&mut self) {
        let cost = (size_of(&self.first.limit) * self.rng.pick(&[5, 15, 25]) / 100).max(1);
        for _ in 0..self.rng.int(2, 6) {
            let reply = self.send(self.region, self.asking(cost), false).await;
            self.note(reply);
            sleep(Micros::millis(self.rng.pick(&[1, 50, 400]))).await;
            self.roam();
        }
        self.check(cost).await;
    }

    /// A second pause may be shorter than the first, and an operator may end both.
    async fn stop(&mut self) {
        for _ in 0..self.rng.int(1, 2) {
            let length = Micros::millis(self.rng.pick(&[300, 1_000, 4_000, 10_000, 20_000, 86_400_000]));
            let place = Place { region: self.region, daemon: self.daemon };
            self.recorder.pause(self.number, place, self.policies.clone(), length).await;
            for after in [1, self.rng.pick(&[100, 2_100, 2_100, 4_000])] {
                sleep(Micros::millis(after)).await;
                let reply = self.send(self.region, self.asking(self.random_cost()), false).await;
                self.note(reply);
                self.roam();
            }
        }
        if self.rng.percent(25) {
            self.act(Change::Correct(None)).await;
            self.pause().await;
        }
        self.check(self.random_cost()).await;
    }

    async fn spike(&mut self) {
        let request = self.asking(self.random_cost() / 2 + 1);
        if self.recorder.is_plain() {
            for _ in 0..3 {
                let reply = self.send(self.region, request, false).await;
                self.note(reply);
            }
            return;
        }
        let regions = (0..3).map(|_| {
            if self.roam_percent > 0 { self.rng.index(self.recorder.regions()) } else { self.region }
        });
        let replies = join_all(regions.map(|region| self.send(region, request, false))).await;
        for reply in replies {
            self.note(reply);
        }
    }

    async fn compare(&mut self) {
        sleep(Micros::millis(5_100)).await;
        for region in 0..self.recorder.regions() {
            self.read(region).await;
        }
    }

    async fn estimate(&mut self) {
        let cost = self.random_cost();
        let reply = self.send(self.region, self.asking(cost), true).await;
        let Some(estimate) = self.note(reply).filter(|reply| reply.receipt.is_some()) else { return };
        let is_interrupted = self.rng.percent(50);
        if !is_interrupted || self.rng.percent(50) {
            self.pause().await;
        }
        if is_interrupted {
            self.operate().await;
            self.pause().await;
        }
        self.recorder.settle(&estimate, cost * self.rng.pick(&[0, 20, 80, 80, 100, 180]) / 100).await;
    }

    /// Refunds in the region that it has just charged.
    async fn refund(&mut self) {
        let cost = self.random_cost();
        self.check(cost).await;
        self.pause().await;
        let amount = self.rng.pick(&[cost, cost, cost / 2 + 1, size_of(&self.first.limit)]);
        self.send(self.region, Request::Check(-amount), false).await;
    }

    async fn operate(&mut self) {
        let (kind, size, is_customer) =
            (Kind::of(&self.first), size_of(&self.first.limit), self.first.plans.is_some());
        let change = match self.rng.int(0, 12) {
            number if is_customer && (self.is_suspended || number == 10) => {
                self.is_suspended = !self.is_suspended;
                Change::Suspend(self.is_suspended)
            }
            0..4 if self.restarts => Change::Restart,
            4 | 5 if is_customer && kind.has_windows() => {
                let takes_back = self.topped_up > 0 && kind == Kind::Prepaid && self.rng.percent(50);
                let amount = if takes_back { -self.topped_up } else { self.rng.int(1, size) };
                self.topped_up += amount;
                Change::TopUp(amount)
            }
            3 | 6 | 11 | 12 if is_customer => {
                Change::Plan(Some(limits::changed(&self.rng, &self.first.limit)))
            }
            _ if kind == Kind::Permits || self.rng.percent(60) => Change::Correct(None),
            _ => Change::Correct(Some(self.rng.int(0, size / 4))),
        };
        self.act(change).await;
    }

    /// Sometimes a request arrives while the action is under way.
    async fn act(&self, change: Change) {
        let policy = (!matches!(change, Change::Restart | Change::Suspend(_))).then_some(self.policies[0]);
        let (request, after) = (
            self.asking(self.random_cost()),
            self.rng.time(Micros::ZERO, self.recorder.round_trip().percent(300)),
        );
        let meanwhile = async {
            if self.rng.percent(25) && !self.recorder.is_plain() {
                sleep(after).await;
                self.send(self.region, request, false).await;
            }
        };
        futures::join!(self.recorder.act(&self.rng, Some(self.number), policy, change), meanwhile);
    }

    async fn read(&mut self, region: usize) {
        let reply = self.send(region, Request::Check(0), false).await;
        self.note(reply);
    }

    /// Reports and refunds leave out the permits. Costs have a name if the first policy asks for one.
    async fn send(&self, region: usize, request: Request, wants_receipt: bool) -> Option<Reply> {
        let mut policies = self.policies.clone();
        if matches!(request, Request::Report(_) | Request::Check(..0)) {
            policies.retain(|policy| !self.limits_permits(*policy));
        }
        if policies.is_empty() {
            return None;
        }
        let is_named = self.first.cost.is_some() && !matches!(request, Request::Check(..=0));
        let call = Call {
            tenant: self.number,
            region,
            daemon: self.daemon,
            policies,
            sender: self.sender.unwrap_or_default(),
            request,
            plain_cost: is_named.then_some(PLAIN_COST),
            ..Call::default()
        };
        Some(self.recorder.decide(call, wants_receipt).await)
    }

    fn limits_permits(&self, policy: usize) -> bool {
        self.recorder.history().policies[policy].permits().is_some()
    }

    fn note(&mut self, reply: Option<Reply>) -> Option<Reply> {
        let reply = reply?;
        self.remaining = reply.call.said(self.policies[0]).map_or(self.remaining, |said| said.remaining);
        self.permits.extend(reply.permits.is_some().then(|| reply.clone()));
        Some(reply)
    }

    fn asking(&self, cost: i64) -> Request {
        let acquires = self.policies.iter().any(|policy| self.limits_permits(*policy));
        if acquires { Request::Acquire(cost) } else { Request::Check(cost) }
    }

    /// Often at the edge of what is left, or of what can ever pass.
    fn random_cost(&self) -> i64 {
        let (size, left) = (size_of(&self.first.limit), self.remaining);
        let part = size * self.rng.pick(&[2, 5, 10, 30, 30, 45, 60, 90]) / 100;
        self.rng.pick(&[1, part, part, part, part, part, left, left + 1, size - 1, size + 1]).max(1)
    }

    /// Chooses the next request's daemon and sender. A region with a fault attracts callers.
    fn roam(&mut self) {
        if self.rng.percent(self.roam_percent) {
            self.region = self.rng.index(self.recorder.regions());
        }
        let history = self.recorder.history();
        let troubled = history.faults.last().filter(|_| self.rng.percent(20));
        self.region = troubled.map_or(self.region, |fault| fault.region);
        self.daemon = self.rng.index(history.replicas + 1);
        if let Some(sender) = self.sender.as_mut().filter(|_| self.rng.percent(60)) {
            *sender = Sender { class: self.rng.pick(&[0, 0, 1, 1, 2]), user: self.rng.index(3) };
        }
    }

    async fn pause(&self) {
        let left = (LAST_STEP - self.recorder.now()).max(Micros::seconds(2));
        sleep(gap(&self.rng, self.recorder.round_trip()).min(left)).await;
    }
}
