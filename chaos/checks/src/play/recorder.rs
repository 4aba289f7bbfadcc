//! Calls a cluster, and writes down what was asked and answered.

use super::cluster::{Cluster, Decision, Place, Question, Response, tenant_name};
use super::policies::COST_NAME;
use super::sleep;
use crate::judge::history::{Action, Bill, Call, Change, Fault, History, Pause, Request, Span, Trouble};
use crate::judge::{Edges, edges};
use crate::rng::SimRng;
use quorate_limiter::calls::Operation;
use quorate_quota::amount::Micros;
use std::cell::{Ref, RefCell};

const TRY_AGAIN_AFTER: Micros = Micros::millis(250);
/// An action that takes more tries is never confirmed, which leaves its buckets unjudged.
const TRIES_MAX: usize = 200;
/// What is withheld can be given back this long after a loss.
const LOSS_SETTLES: Micros = Micros::seconds(3);

pub struct Recorder<'a, C> {
    cluster: &'a C,
    history: RefCell<History>,
}

/// A call as it was recorded, with what its caller needs to settle or release it.
#[derive(Clone)]
pub struct Reply {
    pub call: Call,
    pub receipt: Option<String>,
    pub permits: Option<String>,
}

impl<'a, C: Cluster> Recorder<'a, C> {
    pub fn new(cluster: &'a C, history: History) -> Self {
        Self { cluster, history: history.into() }
    }

    pub fn now(&self) -> Micros {
        self.cluster.now()
    }

    /// So far. Drop it before the next `await`.
    pub fn history(&self) -> Ref<'_, History> {
        self.history.borrow()
    }

    pub fn regions(&self) -> usize {
        self.history().regions.len()
    }

    pub fn is_plain(&self) -> bool {
        self.history().is_plain
    }

    pub fn round_trip(&self) -> Micros {
        self.history().round_trip
    }

    /// What the judge would hold this call to, under its first policy.
    pub fn edges(&self, call: &Call) -> Edges {
        let (history, now) = (self.history(), self.now());
        let next = Call { number: history.calls.len(), span: Span { from: now, to: now }, ..call.clone() };
        edges(&history, &next, call.policies[0])
    }

    /// Sends a check, a report or an acquisition.
    pub async fn decide(&self, call: Call, wants_receipt: bool) -> Reply {
        let number = self.history().calls.len();
        // The daemon would draw an id for named costs, and the run would not repeat.
        let id = (wants_receipt || call.plain_cost.is_some()).then(|| number.to_string());
        self.record(&call, self.ask_decision(&call, id)).await
    }

    /// Sends a request that has a receipt again. That must change nothing, so the history does not have it.
    pub async fn repeat(&self, of: &Reply) {
        self.ask_decision(&of.call, Some(of.call.number.to_string())).await;
    }

    async fn ask_decision(&self, call: &Call, id: Option<String>) -> Option<Response> {
        let (operation, amount) = match call.request {
            Request::Check(cost) => (Operation::Check, cost),
            Request::Acquire(cost) => (Operation::Acquire, cost),
            Request::Report(cost) => (Operation::Report, cost),
            Request::Settle { .. } | Request::Release { .. } => unreachable!("these need a reply"),
        };
        let (name, (domain, keys)) = (tenant_name(call.tenant), self.keys(&call.policies));
        let (further, named) = (Vec::from_iter(call.sender.attributes()), [(COST_NAME, amount)]);
        let mut attributes = Vec::from_iter(keys.iter().map(|key| (&**key, &*name)));
        attributes.extend(further.iter().map(|(key, value)| (*key, &**value)));
        let decision = Decision {
            operation,
            domain: &domain,
            attributes: &attributes,
            cost: call.plain_cost.unwrap_or(amount),
            costs: call.plain_cost.map(|_| &named[..]),
            id: id.as_deref(),
            is_estimate: false,
        };
        self.ask(call, Question::Decide(decision)).await
    }

    pub async fn settle(&self, of: &Reply, cost: i64) {
        let Some(receipt) = &of.receipt else { return };
        let named = [(COST_NAME, cost)];
        let question = match of.call.plain_cost {
            Some(_) => Question::Settle { receipt, cost: None, costs: &named },
            None => Question::Settle { receipt, cost: Some(cost), costs: &[] },
        };
        let request = Request::Settle { call: of.call.number, cost };
        self.record(&Call { request, ..of.call.clone() }, self.ask(&of.call, question)).await;
    }

    pub async fn release(&self, of: &Reply) {
        let Some(permits) = &of.permits else { return };
        let request = Request::Release { call: of.call.number };
        self.record(&Call { request, ..of.call.clone() }, self.ask(&of.call, Question::Release { permits }))
            .await;
    }

    /// Stops a tenant's buckets under these `policies`.
    pub async fn pause(&self, tenant: usize, place: Place, policies: Vec<usize>, length: Micros) {
        let (name, (domain, keys)) = (tenant_name(tenant), self.keys(&policies));
        let attributes = Vec::from_iter(keys.iter().map(|key| (&**key, &*name)));
        let (Place { region, daemon }, number) = (place, self.history().pauses.len());
        let pause =
            Pause { span: self.open(), tenant, region, daemon, policies, length, is_confirmed: false };
        self.history.borrow_mut().pauses.push(pause);
        let response = self
            .cluster
            .ask(place, Question::Pause { domain: &domain, attributes: &attributes, length })
            .await;
        let pause = &mut self.history.borrow_mut().pauses[number];
        (pause.span.to, pause.is_confirmed) = (self.now(), response.is_some());
    }

    /// Tries one region after another, until one confirms the change.
    pub async fn act(&self, rng: &SimRng, tenant: Option<usize>, policy: Option<usize>, change: Change) {
        let (action, number) =
            (Action { span: self.open(), tenant, policy, change }, self.history().actions.len());
        self.history.borrow_mut().actions.push(action.clone());
        for _ in 0..TRIES_MAX {
            if self.cluster.act(rng.index(self.regions()), &action, number.to_string()).await {
                self.history.borrow_mut().actions[number].span.to = self.now();
                return;
            }
            sleep(TRY_AGAIN_AFTER).await;
        }
    }

    /// Sends the last action again, which must change nothing.
    pub async fn repeat_action(&self, region: usize) {
        let last = self.history().actions.iter().cloned().enumerate().next_back();
        if let Some((number, action)) = last {
            self.cluster.act(region, &action, number.to_string()).await;
        }
    }

    /// Gives back what each policy withholds.
    pub async fn give_back(&self, rng: &SimRng) -> anyhow::Result<()> {
        sleep(LOSS_SETTLES).await;
        for policy in self.cluster.withholding().await? {
            self.act(rng, None, Some(policy), Change::GiveBack).await;
        }
        Ok(())
    }

    /// Returns when the fault has ended.
    pub async fn suffer(&self, trouble: Trouble, region: usize, length: Micros) -> anyhow::Result<()> {
        self.during(trouble, region, self.cluster.suffer(trouble, region, length)).await
    }

    /// Records a fault that lasts as long as this `injection`.
    pub async fn during<T>(&self, trouble: Trouble, region: usize, injection: impl Future<Output = T>) -> T {
        let number = self.history().faults.len();
        self.history.borrow_mut().faults.push(Fault { span: self.open(), region, trouble });
        let result = injection.await;
        self.history.borrow_mut().faults[number].span.to = self.now();
        result
    }

    /// Adds the bills as they are now. A tenant without a row is billed nothing.
    pub async fn read_bills(&self) -> anyhow::Result<()> {
        let (at, rows) = (self.now(), self.cluster.rows().await?);
        let History { policies, tenants, bills, .. } = &mut *self.history.borrow_mut();
        for (policy, _) in policies.iter().enumerate().filter(|(_, policy)| policy.keeps_usage.is_some()) {
            bills.extend((0..*tenants).map(|tenant| {
                let own = rows.iter().filter(|row| (row.tenant, row.policy) == (tenant, policy));
                Bill { at, tenant, policy, used: own.map(|row| row.used).sum() }
            }));
        }
        Ok(())
    }

    pub fn into_history(self) -> History {
        self.history.into_inner()
    }

    /// The domain of all policies, and the keys of these. A policy's only key is its name.
    fn keys(&self, policies: &[usize]) -> (String, Vec<String>) {
        let all = &self.history().policies;
        (all[0].domain.to_string(), policies.iter().map(|policy| all[*policy].name.to_string()).collect())
    }

    async fn ask(&self, call: &Call, question: Question<'_>) -> Option<Response> {
        self.cluster.ask(Place { region: call.region, daemon: call.daemon }, question).await
    }

    async fn record(&self, call: &Call, response: impl Future<Output = Option<Response>>) -> Reply {
        let number = self.history().calls.len();
        self.history.borrow_mut().calls.push(Call {
            number,
            span: self.open(),
            answer: None,
            ..call.clone()
        });
        let (answer, receipt, permits) = match response.await {
            Some(Response { answer, receipt, permits }) => (Some(answer), receipt, permits),
            None => (None, None, None),
        };
        let call = &mut self.history.borrow_mut().calls[number];
        (call.span.to, call.answer) = (self.now(), answer);
        Reply { call: call.clone(), receipt, permits }
    }

    /// A span that begins now.
    fn open(&self) -> Span {
        Span { from: self.now(), to: Micros::MAX }
    }
}
