//! The `--answers` run: a simulated cluster, on which tenants [play] their histories.

mod admin;
mod callers;

pub use callers::{CALM, Callers};

use super::daemon::Daemon;
use super::faults::inject;
use super::machine::{Clock, sleep};
use super::options::Options;
use super::replay;
use super::rng::SimRng;
use super::setup::Setup;
use super::world::World;
use quorate_checks::judge::history::{Action, Answer, Bill, History, Said, Trouble};
use quorate_checks::play::{self, Cluster, Decision, Place, Policies, Question, Response};
use quorate_limiter::Decide as _;
use quorate_limiter::calls::Call;
use quorate_limiter::receipt::ActualCosts;
use quorate_quota::amount::Micros;
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{Mode, Policy};
use quorate_quota::verdict::Verdict;
use std::cell::RefCell;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// They share the cost of the daemons' timers.
const TENANTS: usize = 100;
/// The cluster forms in this time.
const START: Micros = Micros::seconds(5);
/// 2027-02-01T00:00:00Z, when windows of every length turn.
pub const TURN: Micros = Micros::seconds(1_801_440_000);
/// Longer than any `wait`.
const CALLER_TIMEOUT: Duration = Duration::from_secs(6);
/// Each as often as it is listed.
const TROUBLES: &[Trouble] = {
    use Trouble::{CutOff, DaemonDown, DataLoss, Election, StoreDown};
    &[CutOff, CutOff, CutOff, StoreDown, StoreDown, DataLoss, DataLoss, DaemonDown, Election]
};

/// A simulated cluster, as callers and operators reach it.
pub struct Simulated {
    pub world: Arc<World>,
    /// As they were at first.
    policies: Vec<Policy>,
    /// By region: each member that starts, and the last of them.
    members: Vec<(mpsc::Receiver<Daemon>, RefCell<Option<Daemon>>)>,
}

/// Plays the histories of one seed. A quarter of the seeds have replicas.
pub async fn run(seed: u64, options: Options) -> anyhow::Result<(Arc<World>, History)> {
    let (rng, replicas) = (SimRng::new(seed), options.replicas || seed % 8 >= 6);
    let policies = if options.sharing { Policies::shared(&rng) } else { Policies::random(&rng) };
    let (cluster, history) = Simulated::random(&rng, policies.all(), Options { replicas, ..options }).await?;
    let troubles = if play::has_faults(seed) { TROUBLES } else { &[] };
    let history = play::play(&cluster, history, (policies, troubles), &rng).await?;
    Ok((cluster.world, history))
}

impl Simulated {
    async fn random(
        rng: &SimRng,
        policies: Vec<Policy>,
        options: Options,
    ) -> anyhow::Result<(Self, History)> {
        let founders = options.regions.unwrap_or(rng.pick(&[1, 2, 3, 3, 3, 3, 3, 5]));
        let founders = if options.one_region { 1 } else { founders };
        let delay = Micros::millis(rng.pick(&[1, 20, 40, 40, 75]));
        let wall_start = TURN - Micros::seconds(rng.pick(&[45, 1_795, 1_795]));
        let names = Vec::from_iter((0..founders).map(|number| format!("r{number}").into()));
        let replay = Setup::replay(rng, policies[0].clone());
        let setup = Setup { names, founders, delay, policies, wall_start: Some(wall_start), ..replay };
        let cluster = Self::watch(World::with_setup(rng.fork(), &setup, options)?, setup.policies.clone());
        // A store that takes time lets its calls overlap, as on a busy machine.
        let store_delay = Micros::millis(rng.pick(&[0, 0, 2, 4, 8]));
        for region in &cluster.world.regions {
            region.store.set_can_fail_over(false);
            region.store.set_slow(store_delay, 0);
            for replica in &region.replicas {
                replica.machine.clocks().wall = Clock::reading(wall_start);
            }
        }
        cluster.start(&setup, TENANTS).await;
        let mut history = History { is_plain: options.one_region, ..cluster.history(TENANTS) };
        history.round_trip += store_delay.percent(400);
        Ok((cluster, history))
    }

    /// No region may have started yet.
    pub fn watch(world: Arc<World>, policies: Vec<Policy>) -> Self {
        let members = world.regions.iter().map(|region| (region.route.watch_starts(), RefCell::default()));
        Self { members: members.collect(), world, policies }
    }

    /// Starts the regions with exact clocks and delays, and registers the first tenants as `customers`.
    pub async fn start(&self, setup: &Setup, customers: usize) {
        replay::cluster::start_regions(&self.world, setup, |_, _| setup.delay);
        self.world.consensus.force_election(0);
        sleep(START).await;
        self.register(customers).await;
    }

    /// It has no event yet.
    fn history(&self, tenants: usize) -> History {
        let World { regions, delay, time, wall_start, .. } = &*self.world;
        History {
            regions: regions.iter().map(|region| region.name.clone()).collect(),
            replicas: regions[0].replicas.len(),
            tenants,
            // A link that has healed is up to a fifth slower.
            round_trip: (*delay + *delay).percent(120),
            wall_start: wall_start.unwrap_or_default(),
            store_start: regions[0].store.now() - time.now(),
            policies: self.policies.clone(),
            ..History::default()
        }
    }

    /// `None` if it is down.
    fn member(&self, region: usize) -> Option<Daemon> {
        let (starts, last) = &self.members[region];
        starts.try_iter().for_each(|daemon| *last.borrow_mut() = Some(daemon));
        last.borrow().clone().filter(|_| self.world.regions[region].is_up())
    }
}

impl Cluster for Simulated {
    fn now(&self) -> Micros {
        self.world.time.now()
    }

    async fn ask(&self, Place { region, daemon }: Place, question: Question<'_>) -> Option<Response> {
        let daemon = match daemon.checked_sub(1) {
            None => self.member(region)?,
            Some(replica) => self.world.regions[region].replicas[replica].daemon()?,
        };
        tokio::time::timeout(CALLER_TIMEOUT, daemon.machine.run(respond(&daemon, question, &self.policies)))
            .await
            .ok()??
    }

    async fn act(&self, region: usize, action: &Action, id: String) -> bool {
        self.commit(region, action, id).await.is_some()
    }

    async fn suffer(&self, trouble: Trouble, region: usize, length: Micros) -> anyhow::Result<()> {
        let world = &self.world;
        match trouble {
            Trouble::CutOff => inject::partition(world, &[region], false, length),
            Trouble::DaemonDown => inject::crash(world, region, length),
            Trouble::StoreDown => inject::stop_store(world, region, length),
            Trouble::DataLoss => inject::lose_data(world, region),
            Trouble::Election => world.consensus.force_election(region),
        }
        // Another task fixes it, which must come first.
        sleep(length + Micros::millis(1)).await;
        Ok(())
    }

    async fn withholding(&self) -> anyhow::Result<Vec<usize>> {
        Ok(self.world.bound.with_pool(|pool| admin::withholding(pool, &self.policies)))
    }

    async fn rows(&self) -> anyhow::Result<Vec<Bill>> {
        Ok(self.world.bound.with_pool(|pool| admin::rows(pool, &self.policies, TENANTS, self.now())))
    }
}

async fn respond(daemon: &Daemon, question: Question<'_>, policies: &[Policy]) -> Option<Response> {
    let answer = match question {
        Question::Decide(Decision { operation, domain, attributes, cost, costs, id, .. }) => {
            let request = Request { domain, subject: Subject::Attributes(attributes), cost };
            let done =
                daemon.limiter.call(&request, Call { operation, id, costs, ..Call::CHECK }).await.ok()?;
            let expires = done.permits.as_ref().map(|permits| permits.expires);
            return (!done.verdict.is_uncertain).then(|| Response {
                answer: Answer { expires, ..seen(&done.verdict, policies) },
                receipt: done.receipt,
                permits: done.permits.map(|permits| permits.token),
            });
        }
        Question::Settle { receipt, cost, costs } => {
            let settled = daemon.limiter.settle(receipt, ActualCosts { cost, costs }).await.ok()?;
            Answer { allowed: settled.is_settled, ..seen(&settled.verdict, policies) }
        }
        Question::Pause { domain, attributes, length } => {
            let request = Request { domain, subject: Subject::Attributes(attributes), cost: 0 };
            daemon.limiter.pause(&request, length).ok()?;
            Answer::default()
        }
        Question::Release { permits } => {
            daemon.limiter.release(permits).await.ok()?;
            Answer { allowed: true, ..Answer::default() }
        }
    };
    Some(Response { answer, ..Response::default() })
}

fn number_of(name: &str, policies: &[Policy]) -> Option<usize> {
    policies.iter().position(|policy| *policy.name == *name)
}

fn seen(verdict: &Verdict, policies: &[Policy]) -> Answer {
    let limits = verdict.limits.iter().filter_map(|limit| {
        Some(Said {
            policy: number_of(&limit.policy, policies)?,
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
