//! Lets a test play the callers, the network and the operator of one bucket, step by step.

use super::answer::Moment;
use super::cluster;
use super::ideal::Ideal;
use crate::customers::operator::set_surely;
use crate::faults::inject::{self, propose_in_background, set_bucket};
use crate::network::Link;
use crate::options::Options;
use crate::policies::base::{Target, base_policy};
use crate::policies::{everyday, quotas, sliding};
use crate::rng::SimRng;
use crate::setup::Setup;
use crate::world::World;
use anyhow::Context as _;
use quorate_clock::{self as clock, SteadyClock};
use quorate_config::policies::WAIT_DEFAULT;
use quorate_pool::{
    ChangeNote, GiveBack, GiveBackScope, Op, Pool, SetBack, SetBucket, SetPolicies, Withholding,
};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::{Algorithm, Limit};
use quorate_quota::matching::{bucket_id, window_bucket};
use quorate_quota::policy::{Mode, Policy, RegionName};
use quorate_quota::verdict::{LimitVerdict, Reason, Verdict};
use std::sync::{Arc, mpsc};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// The cluster forms in this time, which precedes the script's.
const START: Micros = Micros::seconds(5);
/// The wall time at which the cluster starts, 2024-02-29T12:00:00Z. An hourly quota outlasts most scripts.
const NOON: Micros = Micros::seconds(1_709_208_000);
/// The descriptor value of the bucket.
const VALUE: &str = sliding::TENANT;

/// One request of a script, and its answer.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub region: usize,
    /// Its [`Sender::number`].
    pub sender: usize,
    pub sent: Micros,
    /// `None` while the request waits.
    pub answered: Option<Micros>,
    pub admitted: bool,
    pub retry_after: Option<Micros>,
    pub reason: Option<Reason>,
    /// One bucket for all regions would have admitted it, with its rate discounted for drift as theirs is.
    pub is_ideal: bool,
}

/// Who sends a request of a script.
#[derive(Clone, Debug, Default)]
pub struct Sender {
    pub number: usize,
    pub region: usize,
    pub cost: Tokens,
    /// Beside the one that names the bucket.
    pub attributes: Vec<(&'static str, String)>,
    /// Set if it stays with one of its region's daemons. The member is the first.
    pub daemon: Option<usize>,
}

impl Call {
    #[must_use]
    pub fn is_denied(&self) -> bool {
        self.answered.is_some() && !self.admitted
    }

    /// Whether the answer did not come at once. The simulated store takes no time.
    #[must_use]
    pub fn has_waited(&self) -> bool {
        self.answered != Some(self.sent)
    }
}

/// A call's number, and the true time and verdict of its answer.
type Answered = (usize, Micros, Option<Verdict>);

/// A running cluster, in which region 0 leads. Its time begins at zero, and passes only in [`Self::play`],
/// [`Self::request`] and [`Self::set_left`]. These panic if the cluster has broken the bound, or if a request
/// got no verdict.
pub struct Script {
    runtime: Runtime,
    world: Arc<World>,
    policy: Policy,
    cost: Tokens,
    ideal: Ideal,
    calls: Vec<Call>,
    answers: (mpsc::Sender<Answered>, mpsc::Receiver<Answered>),
}

impl Script {
    /// A `strict` policy with the daemon's defaults, under the name that the checkers of its kind watch.
    #[must_use]
    pub fn policy(limit: Limit) -> Policy {
        let name = match limit {
            Limit::Quota(quota) if quota.algorithm == Algorithm::FixedWindow => quotas::NAME,
            Limit::Quota(_) => sliding::NAME,
            _ => everyday::BUCKET,
        };
        Policy { wait: Micros::from_duration(WAIT_DEFAULT), ..base_policy(name, limit, Mode::Strict) }
    }

    /// Starts one region for each row of `round_trips`, which are in milliseconds.
    ///
    /// # Errors
    /// If the policy has no limit, or the simulation cannot be set up.
    pub fn start(policy: Policy, round_trips: &[Vec<i64>], seed: u64) -> anyhow::Result<Self> {
        Self::start_with(policy, round_trips, seed, Options::default())
    }

    /// Like [`Self::start`], but each region's requests go to its member and to two replicas in turn.
    ///
    /// # Errors
    /// As for [`Self::start`].
    pub fn with_replicas(policy: Policy, round_trips: &[Vec<i64>], seed: u64) -> anyhow::Result<Self> {
        Self::start_with(policy, round_trips, seed, Options { replicas: true, ..Options::default() })
    }

    fn start_with(
        policy: Policy,
        round_trips: &[Vec<i64>],
        seed: u64,
        options: Options,
    ) -> anyhow::Result<Self> {
        let (runtime, rng) = (cluster::runtime()?, SimRng::new(seed));
        let name = &*policy.name;
        let bucket = bucket_id(&policy.bucket_name(), [(name, VALUE)]);
        let setup = Setup {
            names: (0..round_trips.len()).map(|i| RegionName::from(format!("r{i}"))).collect(),
            founders: round_trips.len(),
            wall_start: Some(NOON),
            targets: vec![Target { policy: name.into(), value: VALUE.into(), bucket }],
            ..Setup::replay(&rng, policy.clone())
        };
        // The checker of quotas would take a local bucket, or another tenant's, for a window.
        let options = Options { quotas: name != sliding::NAME && !policy.is_token_bucket(), ..options };
        let world = runtime.block_on(async {
            let delay = |from: usize, to: usize| Micros::millis(round_trips[from][to]).percent(50);
            let world = cluster::start(rng, &setup, options, delay)?;
            world.consensus.force_election(0);
            world.time.until(START).await;
            anyhow::Ok(world)
        })?;
        let (ideal, cost) = (Ideal::new(&policy)?.discounted(), Tokens::whole(1));
        Ok(Self { runtime, world, policy, cost, ideal, calls: Vec::new(), answers: mpsc::channel() })
    }

    #[must_use]
    pub fn now(&self) -> Micros {
        let _context = self.runtime.enter();
        self.world.time.now() - START
    }

    /// All requests so far, in the order of sending.
    #[must_use]
    pub fn calls(&self) -> &[Call] {
        &self.calls
    }

    /// The lease requests of all regions so far.
    #[must_use]
    pub fn lease_requests(&self) -> u64 {
        cluster::lease_requests(&self.world)
    }

    /// The rate that the committed pool has leased to a region.
    #[must_use]
    pub fn leased_rate(&self, region: usize) -> Rate {
        self.world.bound.with_pool(|pool| {
            let id = pool.region(&self.world.regions[region].name);
            id.and_then(|id| pool.lease(self.world.targets[0].bucket, id))
                .map_or(Rate::ZERO, |lease| lease.rate)
        })
    }

    /// How often the committed pool has seen a region come back that was away.
    #[must_use]
    pub fn returns(&self) -> u64 {
        self.world.bound.with_pool(|pool| pool.cluster().returns())
    }

    /// Sets the cost of the following requests. It is one token at first.
    pub fn set_cost(&mut self, cost: Tokens) {
        self.cost = cost;
    }

    /// Sends a request for each time and region, whatever becomes of earlier ones, and runs until `end`.
    /// Times are rounded up to milliseconds. Returns these requests.
    pub fn play(&mut self, arrivals: impl IntoIterator<Item = (Micros, usize)>, end: Micros) -> &[Call] {
        let arrivals = Vec::from_iter(arrivals.into_iter().map(|(at, region)| (at, self.sender_in(region))));
        self.play_as(arrivals, end)
    }

    /// The same with a sender for each request.
    pub fn play_as(&mut self, mut arrivals: Vec<(Micros, Sender)>, end: Micros) -> &[Call] {
        let first = self.calls.len();
        arrivals.sort_by_key(|(at, sender)| (*at, sender.region));
        for (at, sender) in arrivals {
            if at > self.now() {
                self.run_until(at);
            }
            self.send(sender);
        }
        self.run_until(end);
        self.read_answers();
        &self.calls[first..]
    }

    /// Sends one request, and runs until it is answered.
    pub fn request(&mut self, region: usize) -> Call {
        self.request_as(self.sender_in(region))
    }

    /// The same for this `sender`.
    pub fn request_as(&mut self, sender: Sender) -> Call {
        let (number, task) = (self.calls.len(), self.send(sender));
        self.runtime.block_on(task).expect("a request does not panic");
        self.read_answers();
        self.calls[number]
    }

    /// Pauses the bucket at a region's next daemon. Returns what is left of the pause.
    #[must_use]
    pub fn pause(&self, region: usize, length: Micros) -> Option<Micros> {
        let _context = self.runtime.enter();
        self.world.regions[region].pause((&self.policy.name, VALUE), length)
    }

    /// Resets a token bucket or sliding limit, as `quorate bucket reset` does at region 0.
    pub fn reset(&self) {
        let _context = self.runtime.enter();
        reset(&self.world, None);
    }

    /// Cuts all links of a region.
    pub fn partition(&self, region: usize) {
        self.change_links(region, |_, link| link.down = true);
    }

    /// Loses every message that a region sends, without its knowledge. It still receives.
    pub fn mute(&self, region: usize) {
        self.change_links(region, |from, link| link.lost_percent = if from == region { 100 } else { 0 });
    }

    /// Restores all links of a region.
    pub fn heal(&self, region: usize) {
        self.change_links(region, |_, link| (link.down, link.lost_percent) = (false, 0));
    }

    /// Lets all keys in a region's store expire. The region does not learn of it.
    pub fn expire_keys(&self, region: usize) {
        self.world.regions[region].store.expire_all();
    }

    /// Delays each command to a region's store, and each answer, by up to this time.
    pub fn slow_store(&self, region: usize, delay_max: Micros) {
        self.world.regions[region].store.set_slow(delay_max, 0);
    }

    /// Makes a region's store unreachable for this `time`.
    pub fn stop_store(&self, region: usize, time: Micros) {
        let _context = self.runtime.enter();
        inject::stop_store(&self.world, region, time);
    }

    /// Empties a region's store. The region notices it.
    pub fn lose_data(&self, region: usize) {
        let _context = self.runtime.enter();
        inject::lose_data(&self.world, region);
    }

    /// Stops a region's daemon gracefully, and starts it again.
    pub fn restart(&self, region: usize) {
        let _context = self.runtime.enter();
        inject::restart(&self.world, region);
    }

    /// Kills all daemons of a region, and starts them again.
    pub fn restart_all(&self, region: usize) {
        let (_context, region) = (self.runtime.enter(), &self.world.regions[region]);
        region.shut_down(&self.world.consensus);
        region.start(&self.world.consensus);
        region.start_others(&self.world.consensus);
    }

    /// Makes a region campaign for the next term.
    pub fn elect(&self, region: usize) {
        let _context = self.runtime.enter();
        self.world.consensus.force_election(region);
    }

    /// Sets a region's wall clock forward, or back.
    pub fn step_wall_clock(&self, region: usize, by: Micros) {
        let _context = self.runtime.enter();
        self.world.regions[region].machine.clocks().wall.step(self.world.time.now(), by);
    }

    /// Gives every member this `clock_hold`, in the place of none.
    pub fn hold_clock_steps(&self, hold: Micros) {
        let _context = self.runtime.enter();
        for region in &self.world.regions {
            let steady =
                Arc::new(region.machine.with_clocks(|| SteadyClock::new(hold.to_duration(), clock::wall())));
            region.daemon().inspect(|daemon| daemon.core.time().use_clock(Arc::clone(&steady)));
            *region.machine.steady_clock() = steady;
        }
    }

    /// How far a region's cluster time is ahead of true time.
    #[must_use]
    pub fn time_ahead(&self, region: usize) -> Micros {
        let _context = self.runtime.enter();
        self.world.regions[region].cluster_time().unwrap_or_default() - NOON - self.world.time.now()
    }

    /// Proposes at region 0 to set cluster time back to true time, as `quorate clock set-back` does.
    pub fn set_back(&self) {
        let (by, set_backs) =
            (self.time_ahead(0), self.world.bound.with_pool(|pool| pool.set_backs().count()));
        let _context = self.runtime.enter();
        let set_back = SetBack { by, set_backs, note: ChangeNote::default() };
        propose_in_background(&self.world, 0, [Op::SetBack(Box::new(set_back))]);
    }

    /// Proposes another version of the policy at region 0. [`Call::is_ideal`] goes on with the first.
    pub fn change_policy(&mut self, policy: Policy) {
        let _context = self.runtime.enter();
        let set = SetPolicies { expected: None, policies: vec![policy.clone()] };
        let note = ChangeNote { at: NOON + START + self.now(), ..ChangeNote::default() };
        propose_in_background(&self.world, 0, [Op::ChangePolicies(set, Box::new(note))]);
        self.policy = policy;
    }

    /// What `quorate withheld list` would show of the policy. Its times are the script's.
    #[must_use]
    pub fn withheld(&self) -> Option<Withholding> {
        let of_pool = |pool: &Pool| pool.withheld(pool.cluster().time(pool.raft_time())?).pop();
        let part = self.world.bound.with_pool(of_pool)?;
        Some(Withholding { until: part.until - NOON - START, ..part })
    }

    /// Proposes at region 0 to give that back.
    pub fn give_back(&self) {
        let (policies, version) =
            (self.withheld().iter().map(|part| part.id).collect(), self.world.bound.with_pool(Pool::version));
        let give = GiveBack { policies, version, note: ChangeNote::default() };
        let _context = self.runtime.enter();
        propose_in_background(&self.world, 0, [Op::GiveBack(Box::new(give), GiveBackScope::All)]);
    }

    /// Registers the bucket's customer, for a policy whose `customer_key` is its name.
    pub fn register(&self) {
        self.set_terms(CustomerTerms::default());
    }

    /// Like [`Self::register`], on these `terms`. The checks allow no quota above the policy's own.
    pub fn set_terms(&self, terms: CustomerTerms) {
        self.runtime.block_on(set_surely(&self.world, VALUE, terms));
    }

    /// Like [`Self::set_terms`], for these `customers`. The checks do not watch their buckets.
    pub fn set_terms_of(&self, customers: &[String], terms: &CustomerTerms) {
        let set = |customer: &String| {
            let (world, customer, terms) = (Arc::clone(&self.world), customer.clone(), terms.clone());
            self.runtime.spawn(async move { set_surely(&world, &customer, terms).await })
        };
        for task in Vec::from_iter(customers.iter().map(set)) {
            self.runtime.block_on(task).expect("a change does not panic");
        }
    }

    /// What a check without a cost says is left.
    #[must_use]
    pub fn remaining(&self, region: usize) -> Option<u64> {
        Some(self.verdict(region, Tokens::ZERO)?.remaining)
    }

    /// The whole answer to one request, which [`Self::calls`] leaves out.
    #[must_use]
    pub fn verdict(&self, region: usize, cost: Tokens) -> Option<LimitVerdict> {
        self.verdict_of(region, VALUE, cost)
    }

    /// The same for any `tenant`.
    #[must_use]
    pub fn verdict_of(&self, region: usize, tenant: &str, cost: Tokens) -> Option<LimitVerdict> {
        let check = self.world.regions[region].check(&self.policy.name, tenant, cost);
        self.runtime.block_on(check)?.limits.pop()
    }

    /// The same for permits, which nobody releases.
    #[must_use]
    pub fn acquire(&self, region: usize, cost: i64) -> Option<LimitVerdict> {
        let acquisition = self.world.regions[region].answer_to_acquire(&self.policy.name, VALUE, cost);
        self.runtime.block_on(acquisition)?.verdict.limits.pop()
    }

    /// Acquires one permit, and returns its handle.
    #[must_use]
    pub fn hold(&self, region: usize) -> Option<String> {
        Some(self.runtime.block_on(self.world.regions[region].acquire(&self.policy.name, VALUE, 1))?.0)
    }

    /// Returns the permit's new lifetime.
    #[must_use]
    pub fn renew(&self, region: usize, handle: &str) -> Option<Micros> {
        self.runtime.block_on(self.world.regions[region].renew(handle))
    }

    pub fn release(&self, region: usize, handle: &str) {
        self.runtime.block_on(self.world.regions[region].release(handle));
    }

    /// Reports a cost after the fact. The checks allow no debt of a token bucket.
    pub fn report(&self, region: usize, cost: Tokens) {
        self.runtime.block_on(self.world.regions[region].report(&self.policy.name, VALUE, cost));
    }

    /// Sets what is left, as `quorate bucket set` does at region 0. The regions that it reaches
    /// say at once what they have spent.
    ///
    /// # Errors
    /// If the limit has no current window.
    pub fn set_left(&mut self, left: Tokens) -> anyhow::Result<()> {
        self.runtime.block_on(set_left(&self.world, &self.policy, left)).context("a quota's window")?;
        self.read_answers();
        Ok(())
    }

    fn change_links(&self, region: usize, change: impl Fn(usize, &mut Link)) {
        for (from, to) in self.world.links_of(region) {
            self.world.net.change(from, to, |link| change(from, link));
        }
    }

    fn run_until(&self, at: Micros) {
        self.runtime.block_on(self.world.time.until(START + at));
    }

    fn sender_in(&self, region: usize) -> Sender {
        Sender { region, cost: self.cost, ..Sender::default() }
    }

    fn send(&mut self, sender: Sender) -> JoinHandle<()> {
        let (number, sent, Sender { region, cost, .. }) = (self.calls.len(), self.now(), &sender);
        let (region, cost) = (*region, *cost);
        let window = self.policy.window_at(NOON + START + sent).map(|window| window.start);
        let is_ideal = self.ideal.decide(0, Moment { at: sent, window }, cost);
        self.calls.push(Call {
            region,
            sender: sender.number,
            sent,
            answered: None,
            admitted: false,
            retry_after: None,
            reason: None,
            is_ideal,
        });
        let (world, answers) = (Arc::clone(&self.world), self.answers.0.clone());
        self.runtime.spawn(async move {
            let further = sender.attributes.iter().map(|(key, value)| (*key, value.as_str()));
            let attributes = Vec::from_iter(further.chain([(&*world.targets[0].policy, VALUE)]));
            let verdict = world.regions[region].check_at(sender.daemon, &attributes, cost).await;
            // The script may have ended.
            let _ = answers.send((number, world.time.now(), verdict));
        })
    }

    fn read_answers(&mut self) {
        for (number, at, verdict) in self.answers.1.try_iter() {
            let call = &mut self.calls[number];
            let Some(verdict) = verdict.filter(|verdict| !verdict.undecided) else {
                panic!("no verdict for {call:?}")
            };
            (call.answered, call.admitted) = (Some(at - START), verdict.allowed);
            call.retry_after = verdict.binding().and_then(|limit| limit.retry_after);
            call.reason = verdict.binding().map(|limit| limit.reason);
        }
        let _context = self.runtime.enter();
        if let Some(violation) = self.world.violation() {
            panic!("{} at {:?}", violation.message, violation.at - START);
        }
    }
}

fn reset(world: &World, left: Option<Tokens>) -> Option<()> {
    let policy = world.bound.with_pool(|pool| Some(pool.policies().next()?.id))?;
    propose_in_background(world, 0, [Op::SetBucket(set_bucket(policy, world.targets[0].bucket, left))]);
    Some(())
}

async fn set_left(world: &World, policy: &Policy, left: Tokens) -> Option<()> {
    if policy.period().is_none() {
        return reset(world, Some(left));
    }
    let window = policy.window_at(world.regions[0].cluster_time()?)?;
    let bucket = window_bucket(world.targets[0].bucket, policy.period()?, window.start);
    let (id, members): (_, Vec<_>) = world.bound.with_pool(|pool| {
        let members = pool.members().map(|member| (member.id, pool.epoch(member.id).0));
        Some((pool.policies().next()?.id, members.collect()))
    })?;
    let mut spent = Vec::new();
    for (region, (member, epoch)) in world.regions.iter().zip(members) {
        if !world.net.link(0, region.number).down {
            spent.push((member, epoch, region.spent_of(id, bucket, window).await?));
        }
    }
    let set = SetBucket { start: Some(window.start), spent, ..set_bucket(id, bucket, Some(left)) };
    propose_in_background(world, 0, [Op::SetBucket(set)]);
    Some(())
}
