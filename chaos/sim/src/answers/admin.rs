//! Does what the admin API does.

use super::{Simulated, number_of};
use crate::customers::operator::{self, set_surely};
use crate::faults::inject::set_bucket;
use crate::machine::sleep;
use futures::future::join_all;
use quorate_checks::judge::history::{Action, Bill, Change};
use quorate_checks::play::tenant_name;
use quorate_pool::{
    ChangeNote, GiveBack, GiveBackScope, Op, OpenWindow, PolicyOutcome, Pool, Restart, SetBucket,
    SetPolicies, TopUp, TopUpKind,
};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::matching::bucket_id;
use quorate_quota::policy::{Mode, Policy};
use quorate_raft::Log as _;
use std::time::Duration;
use tokio::time::Instant;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

impl Simulated {
    pub(super) async fn register(&self, tenants: usize) {
        let register =
            async |tenant| set_surely(&self.world, &tenant_name(tenant), CustomerTerms::default()).await;
        join_all((0..tenants).map(&register)).await;
        // Replicas learn of them a little later.
        sleep(Micros::seconds(1)).await;
    }

    /// `None` if the region does not confirm it. The `id` makes it safe to repeat.
    pub(super) async fn commit(&self, region: usize, action: &Action, id: String) -> Option<()> {
        self.member(region)?;
        let ops = self.operations(region, action, id).await?;
        let applied =
            self.world.consensus.log(region, 0)?.propose(ops, Instant::now() + COMMIT_TIMEOUT).await.ok()?;
        match applied.policies? {
            PolicyOutcome::Set(_) | PolicyOutcome::Reset(_) | PolicyOutcome::Customers(Ok(_)) => Some(()),
            PolicyOutcome::Repeated(_) => Some(()),
            _ => (matches!(action.change, Change::GiveBack) && self.has_given_back(action)).then_some(()),
        }
    }

    /// Whether the action's policy withholds nothing, as one with `allow_and_count` soon does by itself.
    fn has_given_back(&self, action: &Action) -> bool {
        let (id, _) = self.policy(action.policy.unwrap_or(0));
        self.world.bound.with_pool(|pool| {
            let now = pool.cluster().time(pool.raft_time());
            now.is_some_and(|now| pool.withheld(now).iter().all(|part| part.id != id))
        })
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
                let kind = if *amount < 0 { TopUpKind::TakeBack } else { TopUpKind::Add };
                Op::TopUp { top_up, kind, expires: None }
            }
            Change::Plan(limit) => {
                let (revision, terms) = operator::known(&self.world, &customer);
                let limits =
                    limit.iter().filter_map(|own| Some((policy.name.clone(), own.amount()?))).collect();
                operator::set(&customer, revision, Some(CustomerTerms { limits, ..terms? }))
            }
            Change::Suspend(is_suspended) => {
                let (revision, terms) = operator::known(&self.world, &customer);
                operator::set(
                    &customer,
                    revision,
                    Some(CustomerTerms { is_suspended: *is_suspended, ..terms? }),
                )
            }
            Change::Restart => Op::Restart(Box::new(Restart { customer, id, note })),
            Change::Apply(next) => {
                let mut policies = self.world.committed_policies();
                *policies.iter_mut().find(|policy| policy.name == next.name)? = Policy::clone(next);
                let note = ChangeNote { at: self.world.regions[region].cluster_time()?, ..note };
                Op::ChangePolicies(SetPolicies { expected: None, policies }, Box::new(note))
            }
            Change::GiveBack => {
                let version = self.world.bound.with_pool(Pool::version);
                Op::GiveBack(
                    Box::new(GiveBack { policies: vec![policy_id], version, note }),
                    GiveBackScope::All,
                )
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
        let set =
            SetBucket { start, spent, ..set_bucket(id, bucket, left.map(|left| policy.scale.tokens(left))) };
        Some(open.into_iter().chain([Op::SetBucket(set)]).collect())
    }

    /// As it is committed, with its id.
    fn policy(&self, number: usize) -> (u32, Policy) {
        let find = |pool: &Pool| {
            let view = pool.policies().find(|view| view.policy.name == self.policies[number].name);
            view.map(|view| (view.id, Policy::clone(view.policy)))
        };
        self.world.bound.with_pool(find).expect("no policy is removed")
    }
}

/// The policies that withhold tokens which can be given back.
pub(super) fn withholding(pool: &Pool, numbered: &[Policy]) -> Vec<usize> {
    let parts = pool.cluster().time(pool.raft_time()).map(|now| pool.withheld(now)).unwrap_or_default();
    let withholds = |id: u32| parts.iter().any(|part| part.id == id && part.can_be_given_back);
    let policies = pool.policies().filter(|view| withholds(view.id));
    policies.filter_map(|view| number_of(&view.policy.name, numbered)).collect()
}

/// Every row of usage.
pub(super) fn rows(pool: &Pool, numbered: &[Policy], tenants: usize, at: Micros) -> Vec<Bill> {
    let mut rows = Vec::new();
    for view in pool.policies().filter(|view| view.policy.keeps_usage.is_some()) {
        let names = Vec::from_iter((0..tenants).map(|tenant| name(view.policy, tenant)));
        for row in pool.usage().rows(None, None).filter(|row| row.period.policy == view.policy.name) {
            let start = row.period.window.start;
            let tenant =
                names.iter().position(|name| view.policy.window_bucket(*name, start) == Some(row.bucket));
            let of = tenant.zip(number_of(&view.policy.name, numbered));
            rows.extend(of.map(|(tenant, policy)| Bill { at, tenant, policy, used: row.used }));
        }
    }
    rows
}

/// The id of a tenant's bucket, without a window.
fn name(policy: &Policy, tenant: usize) -> BucketId {
    let tenant = tenant_name(tenant);
    let name = bucket_id(&policy.bucket_name(), [(&*policy.name, &*tenant)]);
    if policy.plans.is_some() { CustomerId::of(&tenant).mark(name) } else { name }
}
