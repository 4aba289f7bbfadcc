//! Does what the admin API does, and records it.

use super::{Cluster, tenant_name};
use crate::judge::history::{Action, Bill, Change, History, Span};
use crate::judge::resized;
use crate::sim::customers::operator::{self, set_surely};
use crate::sim::machine::sleep;
use crate::sim::rng::SimRng;
use crate::sim::world::World;
use futures::future::join_all;
use quorate::pool::{
    ChangeNote, GiveBack, Op, OpenWindow, PolicyOutcome, Pool, ResetBucket, Restart, SetBucket, SetPolicies,
    TopUp,
};
use quorate::quota::amount::Micros;
use quorate::quota::bucket::BucketId;
use quorate::quota::customers::{CustomerId, Terms};
use quorate::quota::matching::bucket_id;
use quorate::quota::policy::{Mode, Policy};
use quorate::raft::Log as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
const TRY_AGAIN_AFTER: Micros = Micros::millis(250);
/// An action that takes more tries is never confirmed, which leaves its buckets unjudged.
const TRIES_MAX: usize = 200;

impl Cluster {
    pub async fn register(&self, tenant: usize) {
        set_surely(&self.world, &tenant_name(tenant), Terms::default()).await;
    }

    /// Tries one region after another, until one confirms the change.
    pub async fn act(&self, rng: &SimRng, tenant: Option<usize>, policy: Option<usize>, change: Change) {
        let action = Action { span: Span { from: self.now(), to: Micros::MAX }, tenant, policy, change };
        let number = self.history.borrow().actions.len();
        self.history.borrow_mut().actions.push(action.clone());
        for _ in 0..TRIES_MAX {
            if self.commit(rng.index(self.regions()), &action, number.to_string()).await.is_some() {
                self.history.borrow_mut().actions[number].span.to = self.now();
                return;
            }
            sleep(TRY_AGAIN_AFTER).await;
        }
    }

    /// Gives back what each policy withholds, once that has settled.
    pub async fn give_back(&self, rng: &SimRng) {
        let withheld = |pool: &Pool| Some(pool.withheld(pool.cluster().time(pool.raft_time())?));
        sleep(Micros::seconds(3)).await;
        for number in 0..self.policies().len() {
            let (id, _) = self.policy(number);
            let parts = self.world.bound.with_pool(withheld).unwrap_or_default();
            if parts.iter().any(|part| part.id == id && part.can_be_given_back) {
                self.act(rng, None, Some(number), Change::GiveBack).await;
            }
        }
    }

    /// Adds the bills.
    pub fn finish(self, tenants: usize) -> (Arc<World>, History) {
        let (at, mut history) = (self.now(), self.history.take());
        for (number, policy) in
            history.policies.iter().enumerate().filter(|(_, policy)| policy.keeps_usage.is_some())
        {
            let mut bills =
                Vec::from_iter((0..tenants).map(|tenant| Bill { at, tenant, policy: number, used: 0 }));
            self.world.bound.with_pool(|pool| {
                for row in pool.usage().rows(None, None).filter(|row| row.period.policy == policy.name) {
                    let is_of = |bill: &&mut Bill| {
                        policy.window_bucket(name(policy, bill.tenant), row.period.window.start)
                            == Some(row.bucket)
                    };
                    bills.iter_mut().filter(is_of).for_each(|bill| bill.used += row.used);
                }
            });
            history.bills.extend(bills);
        }
        (self.world, history)
    }

    /// `None` if the region does not confirm it. The `id` makes it safe to repeat.
    async fn commit(&self, region: usize, action: &Action, id: String) -> Option<()> {
        self.member(region)?;
        let ops = self.operations(region, action, id).await?;
        let applied =
            self.world.consensus.log(region, 0)?.propose(ops, Instant::now() + COMMIT_TIMEOUT).await.ok()?;
        matches!(
            applied.policies?,
            PolicyOutcome::Set(_) | PolicyOutcome::Reset(_) | PolicyOutcome::Customers(Ok(_))
        )
        .then_some(())
    }

    async fn operations(&self, region: usize, action: &Action, id: String) -> Option<Vec<Op>> {
        let (tenant, (policy_id, policy)) =
            (action.tenant.unwrap_or(0), self.policy(action.policy.unwrap_or(0)));
        let (customer, name, note) = (tenant_name(tenant), name(&policy, tenant), ChangeNote::default());
        let op = match &action.change {
            Change::Correct(left) => return self.correction(region, (policy_id, &policy), name, *left).await,
            Change::TopUp(amount) => {
                let top_up = Box::new(TopUp {
                    policy: policy_id,
                    name,
                    customer,
                    amount: amount.unsigned_abs(),
                    id,
                    note,
                });
                if *amount < 0 { Op::TakeBack(top_up) } else { Op::TopUp(top_up) }
            }
            Change::Resize(size) => {
                let (revision, terms) = operator::known(&self.world, &customer);
                let limits =
                    [(policy.name.clone(), resized(&policy.limit, *size).amount()?)].into_iter().collect();
                operator::set(&customer, revision, Some(Terms { limits, ..terms? }))
            }
            Change::Restart => Op::Restart(Box::new(Restart { customer, id, note })),
            Change::Apply(next) => {
                let mut policies = self.world.committed_policies();
                *policies.iter_mut().find(|policy| policy.name == next.name)? = Policy::clone(next);
                Op::SetPolicies(SetPolicies { expected: None, policies })
            }
            Change::GiveBack => {
                let version = self.world.bound.with_pool(Pool::version);
                Op::GiveBack(Box::new(GiveBack { policies: vec![policy_id], version, note }))
            }
        };
        Some(vec![op])
    }

    /// For a pooled quota, it first asks the regions that it reaches what they have spent.
    async fn correction(
        &self,
        region: usize,
        (id, policy): (u32, &Policy),
        name: BucketId,
        left: Option<i64>,
    ) -> Option<Vec<Op>> {
        let (world, active) = (&self.world, self.member(region)?.core.active());
        let window = active.window_at(active.policy(id)?, name, world.regions[region].cluster_time()?);
        let bucket = window.and_then(|window| policy.window_bucket(name, window.start)).unwrap_or(name);
        let start = window.map(|window| window.start);
        let is_pooled = active.policy_of(id, bucket, start)?.policy.mode != Mode::Split;
        let epochs: Vec<_> =
            world.bound.with_pool(|pool| pool.members().map(|m| (m.id, pool.epoch(m.id).0)).collect());
        let asked = world.regions.iter().zip(epochs).map(|(other, (member, epoch))| async move {
            let window = window.filter(|_| is_pooled)?;
            let delay = if other.number == region { Micros::ZERO } else { world.delay };
            if other.number != region && world.net.link(region, other.number).down {
                return None;
            }
            sleep(delay).await;
            let spent = other.spent_of(id, bucket, window).await;
            sleep(delay).await;
            Some((member, epoch, spent?))
        });
        let spent = join_all(asked).await.into_iter().flatten().collect();
        let open = start.filter(|_| policy.has_standing_allotments());
        let open = open.map(|start| Op::OpenWindow(OpenWindow { policy: id, name, start, ask: None }));
        let reset = ResetBucket { policy: id, bucket, by: "operator".into(), reason: "test".into() };
        let set = SetBucket { reset, start, left: left.map(|left| policy.scale.tokens(left)), spent };
        Some(open.into_iter().chain([Op::SetBucket(set)]).collect())
    }

    /// As it is committed, with its id.
    fn policy(&self, number: usize) -> (u32, Policy) {
        let name = self.history.borrow().policies[number].name.clone();
        let find = |pool: &Pool| {
            pool.policies()
                .find(|view| view.policy.name == name)
                .map(|view| (view.id, Policy::clone(view.policy)))
        };
        self.world.bound.with_pool(find).expect("no policy is removed")
    }
}

/// The id of a tenant's bucket, without a window.
fn name(policy: &Policy, tenant: usize) -> BucketId {
    let tenant = tenant_name(tenant);
    let name = bucket_id(&policy.bucket_name(), [(&*policy.name, &*tenant)]);
    if policy.plans.is_some() { CustomerId::of(&tenant).mark(name) } else { name }
}
