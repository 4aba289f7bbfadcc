//! A simulated cluster that records its calls and faults.

mod admin;

use crate::judge::history::{Answer, Call, Fault, History, Request, Said, Span, Trouble};
use crate::sim::daemon::Daemon;
use crate::sim::faults::inject;
use crate::sim::machine::sleep;
use crate::sim::options::Options;
use crate::sim::policies::base::DOMAIN;
use crate::sim::replay;
use crate::sim::rng::SimRng;
use crate::sim::setup::Setup;
use crate::sim::world::World;
use quorate::limiter::Decide as _;
use quorate::limiter::calls;
use quorate::limiter::receipt::ActualCosts;
use quorate::quota::amount::Micros;
use quorate::quota::matching::{self, Subject};
use quorate::quota::policy::{Mode, Policy};
use quorate::quota::verdict::Verdict;
use std::cell::RefCell;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The cluster forms in this time.
const START: Micros = Micros::seconds(5);
/// 2027-02-01T00:00:00Z, when windows of every length turn.
const TURN: Micros = Micros::seconds(1_801_440_000);
/// Longer than any `wait`.
const CALLER_TIMEOUT: Duration = Duration::from_secs(6);

pub struct Cluster {
    world: Arc<World>,
    history: RefCell<History>,
    /// By region: each member that starts, and the last of them.
    members: Vec<(mpsc::Receiver<Daemon>, RefCell<Option<Daemon>>)>,
}

/// A call as it was recorded, with what its caller needs to settle or release it.
#[derive(Clone)]
pub struct Reply {
    pub call: Call,
    pub receipt: Option<String>,
    pub permits: Option<String>,
}

impl Cluster {
    pub async fn start(rng: &SimRng, policies: Vec<Policy>, options: Options) -> anyhow::Result<Self> {
        let founders = options.regions.unwrap_or(rng.pick(&[1, 2, 3, 3, 3, 3, 3, 5]));
        let (delay, wall_start) = (
            Micros::millis(rng.pick(&[1, 20, 40, 40, 75])),
            TURN - Micros::seconds(rng.pick(&[45, 1_795, 1_795])),
        );
        let names = Vec::from_iter((0..founders).map(|number| format!("r{number}").into()));
        let replay = Setup::replay(rng, policies[0].clone());
        let setup = Setup { names, founders, delay, policies, wall_start: Some(wall_start), ..replay };
        let world = World::with_setup(rng.fork(), &setup, options)?;
        let members = Vec::from_iter(
            world.regions.iter().map(|region| (region.route.watch_starts(), RefCell::default())),
        );
        replay::cluster::start_regions(&world, &setup, |_, _| delay);
        world.consensus.force_election(0);
        // A store that takes time lets its calls overlap.
        let store_delay = Micros::millis(rng.pick(&[0, 0, 2, 8]));
        world.regions.iter().for_each(|region| region.store.set_slow(store_delay, 0));
        sleep(START).await;
        // A link that has healed is up to a fifth slower.
        let round_trip = (delay + delay).percent(120) + store_delay.percent(400);
        let history = History {
            regions: setup.names,
            round_trip,
            wall_start,
            policies: setup.policies,
            ..History::default()
        };
        Ok(Self { world, history: history.into(), members })
    }

    pub fn now(&self) -> Micros {
        self.world.time.now()
    }

    pub fn regions(&self) -> usize {
        self.world.regions.len()
    }

    pub fn round_trip(&self) -> Micros {
        self.history.borrow().round_trip
    }

    /// As they were at first.
    pub fn policies(&self) -> Vec<Policy> {
        self.history.borrow().policies.clone()
    }

    /// The region of the last fault.
    pub fn troubled(&self) -> Option<usize> {
        self.history.borrow().faults.last().map(|fault| fault.region)
    }

    pub fn limits_permits(&self, policy: usize) -> bool {
        self.history.borrow().policies[policy].permits().is_some()
    }

    pub async fn call(
        &self,
        (tenant, region): (usize, usize),
        policies: Vec<usize>,
        request: Request,
        wants_receipt: bool,
    ) -> Reply {
        let (name, keys) =
            (tenant_name(tenant), Vec::from_iter(policies.iter().map(|policy| format!("p{policy}"))));
        let number = self.begin(Call {
            number: 0,
            span: Span::default(),
            tenant,
            region,
            policies,
            request,
            answer: None,
        });
        let (call, cost) = match request {
            Request::Acquire(cost) => (calls::Call::ACQUIRE, cost),
            Request::Report(cost) => (calls::Call::REPORT, cost),
            Request::Check(cost) => (calls::Call::CHECK, cost),
            Request::Settle { .. } | Request::Release { .. } => unreachable!("these need a reply"),
        };
        let (attributes, id) = (Vec::from_iter(keys.iter().map(|key| (&**key, &*name))), number.to_string());
        let request = matching::Request { domain: DOMAIN, subject: Subject::Attributes(&attributes), cost };
        let call = calls::Call { id: wants_receipt.then_some(&*id), ..call };
        let answer = self.ask(region, async |daemon| daemon.limiter.call(&request, call).await.ok()).await;
        let answer = answer.filter(|answer| !answer.verdict.is_uncertain);
        let (receipt, permits) =
            answer.clone().map_or((None, None), |answer| (answer.receipt, answer.permits));
        let expires = permits.as_ref().map(|permits| permits.expires);
        let call = self.end(number, answer.map(|answer| Answer { expires, ..seen(&answer.verdict) }));
        Reply { call, receipt, permits: permits.map(|permits| permits.token) }
    }

    pub async fn settle(&self, of: &Reply, cost: i64) {
        let Some(receipt) = &of.receipt else { return };
        let number = self.begin(Call {
            request: Request::Settle { call: of.call.number, cost },
            answer: None,
            ..of.call.clone()
        });
        let costs = ActualCosts { cost: Some(cost), costs: &[] };
        let settled =
            self.ask(of.call.region, async |daemon| daemon.limiter.settle(receipt, costs).await.ok()).await;
        self.end(
            number,
            settled.map(|settled| Answer { allowed: settled.is_settled, ..seen(&settled.verdict) }),
        );
    }

    pub async fn release(&self, of: &Reply) {
        let Some(permits) = &of.permits else { return };
        let number = self.begin(Call {
            request: Request::Release { call: of.call.number },
            answer: None,
            ..of.call.clone()
        });
        let released =
            self.ask(of.call.region, async |daemon| daemon.limiter.release(permits).await.ok()).await;
        self.end(number, released.map(|()| Answer { allowed: true, ..Answer::default() }));
    }

    /// Returns when the fault has ended.
    pub async fn suffer(&self, trouble: Trouble, region: usize, length: Micros) {
        let (world, from) = (&self.world, self.now());
        match trouble {
            Trouble::CutOff => inject::partition(world, &[region], false, length),
            Trouble::DaemonDown => inject::crash(world, region, length),
            Trouble::StoreDown => inject::stop_store(world, region, length),
            Trouble::DataLoss => inject::lose_data(world, region),
            Trouble::Election => world.consensus.force_election(region),
        }
        self.history.borrow_mut().faults.push(Fault {
            span: Span { from, to: from + length },
            region,
            trouble,
        });
        // The next fault must not begin before this one is mended.
        sleep(length + Micros::millis(1)).await;
    }

    /// `None` if the member is down, or gives no answer.
    async fn ask<T>(&self, region: usize, ask: impl AsyncFnOnce(&Daemon) -> Option<T>) -> Option<T> {
        let daemon = self.member(region)?;
        tokio::time::timeout(CALLER_TIMEOUT, daemon.machine.run(ask(&daemon))).await.ok()??
    }

    fn member(&self, region: usize) -> Option<Daemon> {
        let (starts, last) = &self.members[region];
        starts.try_iter().for_each(|daemon| *last.borrow_mut() = Some(daemon));
        last.borrow().clone().filter(|_| self.world.regions[region].is_up())
    }

    fn begin(&self, call: Call) -> usize {
        let calls = &mut self.history.borrow_mut().calls;
        calls.push(Call { number: calls.len(), span: Span { from: self.now(), to: Micros::MAX }, ..call });
        calls.len() - 1
    }

    fn end(&self, number: usize, answer: Option<Answer>) -> Call {
        let call = &mut self.history.borrow_mut().calls[number];
        (call.span.to, call.answer) = (self.now(), answer);
        call.clone()
    }
}

fn tenant_name(tenant: usize) -> String {
    format!("t{tenant}")
}

fn seen(verdict: &Verdict) -> Answer {
    let limits = verdict.limits.iter().filter_map(|limit| {
        Some(Said {
            policy: limit.policy.strip_prefix('p')?.parse().ok()?,
            is_split: limit.mode == Mode::Split,
            allowed: limit.allowed,
            reason: limit.reason,
            remaining: limit.remaining.cast_signed(),
            used: limit.used,
            not_refunded: limit.not_refunded.cast_signed(),
            reset: limit.reset,
            full: limit.until_full,
            retry: limit.retry_after,
        })
    });
    Answer { allowed: verdict.allowed, limits: limits.collect(), expires: None }
}
