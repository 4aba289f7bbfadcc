//! A simulated cluster, as an application and its back office reach it.

use super::fault::HIT;
use crate::customers::operator;
use crate::daemon::Daemon;
use crate::world::World;
use anyhow::{Context as _, bail};
use quorate_checks::application::{self, Api, Reply, Settled};
use quorate_checks::ledger::{Bucket, Costs, Entry, Row};
use quorate_checks::oracle::Outcome;
use quorate_checks::play::Decision;
use quorate_limiter::Decide as _;
use quorate_limiter::calls::{Call, ReceiptWanted};
use quorate_limiter::receipt::ActualCosts;
use quorate_pool::{
    ChangeNote, GiveBack, GiveBackScope, Op, PolicyOutcome, Pool, TopUp, TopUpKind, Withholding,
};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::matching::{Request, Subject, bucket_of};
use quorate_quota::policy::Policy;
use quorate_quota::redaction::Redaction;
use quorate_quota::verdict::{Status, Verdict};
use quorate_raft::Log as _;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Longer than any `wait`.
const CALLER_TIMEOUT: Duration = Duration::from_secs(6);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Simulated {
    pub world: Arc<World>,
    /// The region that faults hit has stopped, so its callers go to the next.
    pub is_rerouted: Cell<bool>,
}

impl Simulated {
    /// `None` if no daemon is up, and `Some(None)` if one has not answered.
    async fn call<T>(&self, region: usize, ask: impl AsyncFnOnce(&Daemon) -> T) -> Option<Option<T>> {
        let daemon = self.world.regions[region].next_daemon()?;
        Some(timeout(CALLER_TIMEOUT, daemon.machine.run(ask(&daemon))).await.ok().flatten())
    }

    async fn commit(&self, region: usize, op: Op) -> anyhow::Result<Option<PolicyOutcome>> {
        let log = self.world.consensus.log(region, 0).context("the region is down")?;
        let applied = log.propose(vec![op], Instant::now() + COMMIT_TIMEOUT).await;
        Ok(applied.ok().context("the change is not confirmed")?.policies)
    }

    async fn change_customers(&self, region: usize, op: Op) -> anyhow::Result<()> {
        match self.commit(region, op).await? {
            Some(PolicyOutcome::Customers(Ok(_)) | PolicyOutcome::Repeated(_)) => Ok(()),
            other => bail!("the change is refused: {other:?}"),
        }
    }

    fn withheld(&self) -> Vec<Withholding> {
        let all = self.world.bound.with_pool(|pool| pool.withheld(now(pool)));
        all.into_iter().filter(|part| part.can_ever_be_given_back).collect()
    }
}

impl Api for Simulated {
    fn route(&self, region: usize) -> usize {
        if region == HIT && self.is_rerouted.get() { HIT + 1 } else { region }
    }

    async fn decide(&self, region: usize, decision: Decision<'_>) -> Reply {
        let Decision { operation, domain, attributes, cost, costs, id, is_estimate } = decision;
        let request = Request { domain, subject: Subject::Attributes(attributes), cost };
        let receipt = if is_estimate { ReceiptWanted::ForEstimate } else { ReceiptWanted::Always };
        let call = Call { operation, id, costs, receipt, ..Call::CHECK };
        let answer = self.call(region, async |daemon| daemon.limiter.call(&request, call).await).await;
        let Some(Some(Ok(answer))) = answer else { return Reply::none(answer.is_some()) };
        Reply {
            outcome: match answer.verdict.status() {
                Status::Allowed => Outcome::Allowed,
                Status::OverLimit => Outcome::Denied,
                Status::Unavailable => Outcome::Unavailable,
            },
            is_in_doubt: answer.verdict.is_uncertain && !answer.verdict.allowed,
            entries: entries(&answer.verdict),
            receipt: answer.receipt,
            is_open: answer.open_for.is_some(),
            permits: answer.permits.map(|permits| permits.token),
        }
    }

    async fn settle(&self, region: usize, receipt: &str, actual: &Costs) -> Option<Settled> {
        let costs = Vec::from_iter(actual.named.iter().map(|(name, cost)| (name.as_str(), *cost)));
        let actual = ActualCosts { cost: costs.is_empty().then_some(actual.plain), costs: &costs };
        let settled =
            self.call(region, async |daemon| daemon.limiter.settle(receipt, actual).await).await??.ok()?;
        let is_done = settled.verdict.status() != Status::Unavailable;
        is_done.then(|| Settled { is_confirmed: settled.is_settled, entries: entries(&settled.verdict) })
    }

    async fn release(&self, region: usize, permits: &str) -> bool {
        matches!(
            self.call(region, async |daemon| daemon.limiter.release(permits).await).await,
            Some(Some(Ok(_)))
        )
    }

    async fn set_customer(&self, region: usize, name: &str, terms: &CustomerTerms) -> anyhow::Result<()> {
        let (revision, _) = operator::known(&self.world, name);
        self.change_customers(region, operator::set(name, revision, Some(terms.clone()))).await
    }

    async fn top_up(&self, region: usize, top_up: application::TopUp<'_>) -> anyhow::Result<()> {
        let application::TopUp { policy, bucket, amount, id, expires } = top_up;
        let customer = bucket.values.iter().find(|(key, _)| Some(&**key) == policy.customer_key());
        let number =
            |pool: &Pool| pool.policies().find(|view| view.policy.name == policy.name).map(|view| view.id);
        let top_up = TopUp {
            policy: self.world.bound.with_pool(number).context("no such policy")?,
            name: name_of(policy, bucket)?,
            customer: customer.context("no customer")?.1.clone(),
            amount: amount.unsigned_abs(),
            id: id.into(),
            note: ChangeNote::default(),
        };
        let op = Op::TopUp { top_up: Box::new(top_up), kind: TopUpKind::Add, expires };
        self.change_customers(region, op).await
    }

    async fn time(&self) -> anyhow::Result<Micros> {
        Ok(self.world.wall_start.context("the world has no time of day")? + self.world.time.now())
    }

    async fn expired(&self, policy: &Policy, bucket: &Bucket) -> anyhow::Result<Option<i64>> {
        let name = name_of(policy, bucket)?;
        Ok(self.world.bound.with_pool(|pool| {
            let bucket = policy.window_bucket(name, policy.window_at(now(pool))?.start)?;
            Some(pool.dated_credit(bucket).map_or(0, |credit| credit.expired()))
        }))
    }

    async fn usage(&self, policy: &Policy, bucket: &Bucket) -> anyhow::Result<Row> {
        let name = name_of(policy, bucket)?;
        Ok(self.world.bound.with_pool(|pool| {
            let (usage, gaps) = (pool.usage(), pool.usage_gaps());
            let rows = usage.rows(None, None).filter(|row| row.period.policy == policy.name);
            let rows =
                rows.filter(|row| policy.window_bucket(name, row.period.window.start) == Some(row.bucket));
            let rows = rows.map(|row| Row {
                used: row.used.max(0),
                held: row.held,
                is_marked: gaps.marking(&row, (None, None), now(pool)).next().is_some()
                    || !usage.lost_in(row.period.window).is_empty(),
            });
            rows.reduce(Row::and).unwrap_or(Row { is_marked: gaps.all().next().is_some(), ..Row::default() })
        }))
    }

    async fn withholding(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.withheld().iter().map(|part| part.policy.to_string()).collect())
    }

    async fn give_back(&self) -> anyhow::Result<()> {
        let policies =
            self.withheld().iter().filter(|part| part.can_be_given_back).map(|part| part.id).collect();
        let (version, note) = (self.world.bound.with_pool(Pool::version), ChangeNote::default());
        self.commit(HIT, Op::GiveBack(Box::new(GiveBack { policies, version, note }), GiveBackScope::All))
            .await
            .map(drop)
    }
}

fn entries(verdict: &Verdict) -> Vec<Entry> {
    let entries = verdict.limits.iter().map(|limit| Entry {
        policy: limit.policy.to_string(),
        allowed: limit.allowed,
        reason: limit.reason,
        remaining: (!limit.unlimited).then(|| limit.remaining.cast_signed()),
        paid: limit.payment.map(|payment| payment.paid),
    });
    entries.collect()
}

/// The bucket's id without a window.
fn name_of(policy: &Policy, bucket: &Bucket) -> anyhow::Result<BucketId> {
    let values = Vec::from_iter(bucket.values.iter().map(|(key, value)| (key.as_str(), value.as_str())));
    bucket_of(&Redaction::default(), policy, &values).context("the values select no bucket")
}

fn now(pool: &Pool) -> Micros {
    pool.cluster().time(pool.raft_time()).unwrap_or_default()
}
