//! Sends a policy's traffic to a simulated cluster, through one fault.

use super::cost::Cost;
use super::fault::{Fault, HIT};
use super::traffic::Traffic;
use crate::faults::inject::propose_in_background;
use crate::machine::sleep;
use crate::options::Options;
use crate::policies::base::DOMAIN;
use crate::region::Region;
use crate::replay::answer::{Answer, Moment};
use crate::replay::cluster;
use crate::replay::ideal::hold_time;
use crate::replay::limit::KEY;
use crate::replay::trace::Arrival;
use crate::rng::SimRng;
use crate::setup::Setup;
use crate::world::World;
use quorate_checks::judge::history::Sender;
use quorate_pool::{ChangeNote, CustomerChange, Op, SetCustomers};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, CustomerTerms, Customers};
use quorate_quota::policy::{KeyMatch, Plans, Policy, Sharing, ValueMatch, Yield};
use quorate_quota::verdict::{Reason, Verdict};
use std::sync::Arc;

/// 2027-03-17T12:10:00Z: a fault of five minutes stays within its hour, and one of an hour does not.
pub(super) const WALL_START: Micros = Micros::seconds(1_805_285_400);
/// By this time the cluster has formed, and takes customers.
pub(super) const FORMED: Micros = Micros::seconds(10);
/// When the traffic begins.
const START: Micros = Micros::seconds(20);
/// The customers in one entry of the log.
const BATCH: usize = 500;

pub struct Run<'a> {
    pub policy: Policy,
    pub traffic: &'a Traffic,
    pub fault: Fault,
    pub has_replicas: bool,
    pub seed: u64,
}

/// What the requests of a run share.
struct Callers {
    world: Arc<World>,
    policy: Policy,
    customer_map: Customers,
}

impl Run<'_> {
    pub fn cost(&self) -> anyhow::Result<Cost> {
        let runtime = cluster::runtime()?;
        let cost = runtime.block_on(async {
            let callers = Arc::new(self.start().await?);
            let answers = self.send(&callers).await?;
            let mut cost = Cost::of(&self.policy, self.traffic, self.fault, &answers)?;
            cost.broken = cost.broken.or(callers.world.violation().map(|violation| violation.message));
            Ok(cost)
        });
        runtime.shutdown_background();
        cost
    }

    async fn start(&self) -> anyhow::Result<Callers> {
        let (rng, policy) = (SimRng::new(self.seed), staged(&self.policy));
        let setup = Setup {
            names: self.traffic.regions.clone(),
            founders: self.traffic.regions.len(),
            wall_start: Some(WALL_START),
            ..Setup::replay(&rng, policy.clone())
        };
        let replicas = self.has_replicas || self.fault == Fault::LostMember;
        let world = start(rng, &setup, Options { replicas, ..Options::default() })?;
        world.time.until(FORMED).await;
        let customers = self.customers();
        for batch in customers.chunks(BATCH) {
            let set = SetCustomers { changes: batch.to_vec(), note: ChangeNote::default() };
            propose_in_background(
                &world,
                HIT,
                [Op::SetCustomers { set: Box::new(set), scheduled: [].into() }],
            );
            sleep(Micros::millis(2)).await;
        }
        world.time.until(START).await;
        let customer_map = world.bound.with_pool(|pool| pool.customers().clone());
        anyhow::ensure!(
            customer_map.size() == customers.len(),
            "the simulated cluster did not take the customers"
        );
        Ok(Callers { world, policy, customer_map })
    }

    /// The cluster has only this policy, so terms lose what they say of others.
    fn customers(&self) -> Vec<CustomerChange> {
        let Some(plans) = &self.policy.plans else { return Vec::new() };
        let change = |number: usize, terms: &CustomerTerms| {
            let own = terms.limits.iter().filter(|(policy, _)| *policy == self.policy.name);
            let limits = own.map(|(_, amount)| (KEY.into(), *amount)).collect();
            let plan = terms.plan.clone().filter(|plan| plans.amounts.contains_key(plan));
            CustomerChange {
                name: number.to_string(),
                expected: None,
                terms: Some(CustomerTerms { plan, limits, ..terms.clone() }),
            }
        };
        let tenants = self.traffic.tenants.iter().enumerate();
        tenants.filter_map(|(number, tenant)| Some(change(number, tenant.terms.as_ref()?))).collect()
    }

    /// Returns an answer for each request of the traffic.
    async fn send(&self, callers: &Arc<Callers>) -> anyhow::Result<Vec<Answer>> {
        let (world, fault, span) = (Arc::clone(&callers.world), self.fault, self.traffic.fault.clone());
        // A load balancer takes a moment to see that a region is back.
        let away = span.start..span.end + Micros::seconds(5);
        tokio::spawn(async move {
            world.time.until(START + span.start).await;
            fault.begin(&world);
            world.time.until(START + span.end).await;
            fault.end(&world);
        });
        let mut running = Vec::new();
        for (place, &(arrival, mut region)) in self.traffic.requests.iter().enumerate() {
            if fault == Fault::LostRegion && region == HIT && away.contains(&arrival.at) {
                region = 1 + arrival.tenant / 2 % (self.traffic.regions.len() - 1);
            }
            callers.world.time.until(START + arrival.at).await;
            if let Some((_, length)) = self.traffic.pause.filter(|(first, _)| *first == place) {
                callers.world.regions[region].pause((KEY, &arrival.tenant.to_string()), length);
            }
            running.push(tokio::spawn(Box::pin(Arc::clone(callers).request(region, arrival))));
        }
        Ok(futures::future::try_join_all(running).await?)
    }
}

impl Callers {
    /// A request without an answer counts as denied.
    async fn request(
        self: Arc<Self>,
        region: usize,
        Arrival { tenant, sender, cost, .. }: Arrival,
    ) -> Answer {
        let (region, name) = (&self.world.regions[region], tenant.to_string());
        let sent = self.moment(region, &name);
        let Some(permits) = self.policy.permits() else {
            let further = Vec::from_iter(sender.attributes());
            let mut attributes = vec![(KEY, &*name)];
            attributes.extend(further.iter().map(|(key, value)| (*key, &**value)));
            let verdict = region.check_all(&attributes, cost).await;
            let (admitted, is_held_back) =
                verdict.map_or((false, false), |verdict| (verdict.allowed, holds_back(&verdict)));
            return Answer {
                tenant,
                cost,
                admitted,
                is_held_back,
                sent,
                answered: self.moment(region, &name),
            };
        };
        let answer = region.answer_to_acquire(KEY, &name, cost.floor()).await;
        let answered = self.moment(region, &name);
        let is_held_back = answer.as_ref().is_some_and(|answer| holds_back(&answer.verdict));
        let permit = answer.and_then(|answer| answer.permits).map(|permits| (permits.token, permits.expires));
        let admitted = hold(region, permit, hold_time(permits)).await.is_some();
        Answer { tenant, cost, admitted, is_held_back, sent, answered }
    }

    fn moment(&self, region: &Region, tenant: &str) -> Moment {
        let at = self.world.time.now();
        let window = self.policy.period().and_then(|_| {
            let bucket = CustomerId::of(tenant).mark(BucketId([0; 16]));
            self.customer_map.window_at(
                &self.policy,
                bucket,
                region.cluster_time().unwrap_or(WALL_START + at),
            )
        });
        Moment { at, window: window.map(|window| window.start) }
    }
}

fn holds_back(verdict: &Verdict) -> bool {
    verdict.limits.iter().any(|limit| matches!(limit.reason, Reason::Yielded | Reason::Paused))
}

/// Starts all daemons, and lets the region that faults hit lead.
pub(super) fn start(rng: SimRng, setup: &Setup, options: Options) -> anyhow::Result<Arc<World>> {
    let world = cluster::start(rng, setup, options, |_, _| setup.delay)?;
    for region in &world.regions {
        region.store.set_can_fail_over(false);
        region.replicas.iter().for_each(|replica| replica.start(&region.name));
    }
    world.consensus.force_election(HIT);
    Ok(world)
}

/// Holds a permit for `time`, and releases it. `None` if the work could not begin, or had to stop.
async fn hold(region: &Region, permit: Option<(String, Micros)>, mut time: Micros) -> Option<()> {
    let (handle, mut lifetime) = permit?;
    while lifetime < time {
        let pause = lifetime.percent(50).max(Micros::millis(10));
        sleep(pause).await;
        time -= pause;
        lifetime = region.renew(&handle).await?;
    }
    sleep(time).await;
    region.release(&handle).await;
    Some(())
}

/// The policy as it is enforced for every request of the simulated callers.
fn staged(policy: &Policy) -> Policy {
    let plans =
        policy.plans.as_deref().map(|plans| Arc::new(Plans { customer_key: KEY.into(), ..plans.clone() }));
    let matches = vec![KeyMatch { key: KEY.into(), value: ValueMatch::Any }];
    Policy {
        name: KEY.into(),
        domain: DOMAIN.into(),
        matches,
        plans,
        shadow: false,
        then: None,
        sharing: policy.sharing.as_deref().map(|sharing| by_senders(sharing).into()),
        ..policy.clone()
    }
}

/// The same terms for the attributes of a [`Sender`].
fn by_senders(sharing: &Sharing) -> Sharing {
    let class = |(class, rule): (usize, &Yield)| Yield {
        when: KeyMatch { key: Sender::CLASS.into(), value: ValueMatch::Exact(class.to_string().into()) },
        leave: rule.leave,
    };
    Sharing {
        yields: (1..).zip(&sharing.yields).map(class).collect(),
        fair_by: sharing.fair_by.as_ref().map(|_| Sender::USER.into()),
        pause_max: sharing.pause_max,
    }
}
