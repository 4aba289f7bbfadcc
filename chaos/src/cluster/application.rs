//! Real daemons, as an [application](quorate_checks::application) and its back office reach them over HTTP.

use super::admin::Admin;
use crate::workload::client;
use anyhow::Context as _;
use quorate_checks::application::{Api, Offer, Reply, Settled, TopUp};
use quorate_checks::ledger::{Bucket, Costs, Entry, Row};
use quorate_checks::oracle::Outcome;
use quorate_checks::play::Decision;
use quorate_config::customers::to_json;
use quorate_limiter::calls::Operation;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason;
use quorate_server::state::WithheldList;
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::cell::Cell;
use std::time::Duration;

/// Longer than any `wait`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// Of each customer in a run. A ledger keeps them all.
pub const REQUESTS_MAX: i64 = 5_000;
const REASON: &str = "quorate-chaos";

/// What an application sells, and to whom.
#[derive(Clone, Debug)]
pub struct Business {
    pub offer: Offer,
    /// Those that are dealt out to its customers.
    pub terms: Vec<CustomerTerms>,
}

pub struct Http {
    http: reqwest::Client,
    /// By region, the base URL of each daemon.
    daemons: Vec<Vec<String>>,
    admin: Admin,
    turn: Cell<usize>,
}

/// The answer to a check, an acquisition or a settlement.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Answer {
    limits: Vec<Entry>,
    outcome: Option<String>,
    receipt: Option<String>,
    open_ms: Option<u64>,
    settled: bool,
    lease: Option<String>,
}

impl Http {
    /// The regions are numbered alike in `daemons` and in `admin`.
    pub fn new(daemons: Vec<Vec<String>>, admin: Admin) -> anyhow::Result<Self> {
        Ok(Self { http: client(ANSWER_TIMEOUT)?, daemons, admin, turn: Cell::new(0) })
    }

    /// Like a load balancer, it passes over the daemons that take no connection.
    async fn post(&self, region: usize, path: &str, body: &Value) -> reqwest::Result<(StatusCode, Answer)> {
        let (daemons, turn) = (&self.daemons[region], self.turn.replace(self.turn.get() + 1));
        let mut tries = turn..turn + daemons.len() - 1;
        let mut at = tries.end;
        loop {
            let request = self.http.post(format!("{}/v1/{path}", daemons[at % daemons.len()]));
            match (
                request.header("content-type", "application/json").body(body.to_string()).send().await,
                tries.next(),
            ) {
                (Err(error), Some(next)) if error.is_connect() => at = next,
                (response, _) => {
                    let response = response?;
                    let status = response.status();
                    return Ok((
                        status,
                        serde_json::from_slice(&response.bytes().await?).unwrap_or_default(),
                    ));
                }
            }
        }
    }
}

impl Api for Http {
    async fn decide(&self, region: usize, decision: Decision<'_>) -> Reply {
        let path = if decision.operation == Operation::Acquire { "acquire" } else { "check" };
        let (status, answer) = match self.post(region, path, &body(decision)).await {
            Ok(answered) => answered,
            Err(error) => return Reply::none(!error.is_connect()),
        };
        let outcome = match status {
            StatusCode::OK => Outcome::Allowed,
            StatusCode::TOO_MANY_REQUESTS => Outcome::Denied,
            StatusCode::SERVICE_UNAVAILABLE => Outcome::Unavailable,
            _ => return Reply::none(true),
        };
        let is_in_doubt = answer.outcome.is_some() && outcome != Outcome::Allowed;
        let Answer { limits: entries, receipt, open_ms, lease: permits, .. } = answer;
        Reply { outcome, is_in_doubt, entries, receipt, is_open: open_ms.is_some(), permits }
    }

    async fn settle(&self, region: usize, receipt: &str, actual: &Costs) -> Option<Settled> {
        let body = match actual.named.is_empty() {
            true => json!({ "receipt": receipt, "cost": actual.plain }),
            false => json!({ "receipt": receipt, "costs": actual.named }),
        };
        let (status, answer) = self.post(region, "settle", &body).await.ok()?;
        (!status.is_server_error())
            .then_some(Settled { is_confirmed: answer.settled, entries: answer.limits })
    }

    async fn release(&self, region: usize, permits: &str) -> bool {
        let answer = self.post(region, "release", &json!({ "lease": permits })).await;
        let has_store =
            |answer: &Answer| answer.limits.iter().all(|limit| limit.reason != Reason::StoreUnavailable);
        answer.is_ok_and(|(status, answer)| matches!(status.as_u16(), 200 | 404) && has_store(&answer))
    }

    async fn set_customer(&self, region: usize, name: &str, terms: &CustomerTerms) -> anyhow::Result<()> {
        self.admin.change(region, (Method::PUT, &["customers", name]), &[], &fields(terms)).await
    }

    async fn top_up(&self, region: usize, top_up: TopUp<'_>) -> anyhow::Result<()> {
        let TopUp { policy, bucket, amount, id, expires } = top_up;
        let mut body = json!({ "amount": amount, "id": id, "reason": REASON });
        if let Some(expires) = expires {
            body["expires"] = time_text(expires).context("the date is out of range")?.into();
        }
        let path = ["buckets", &policy.name, "add"];
        self.admin.change(region, (Method::POST, &path), &bucket.values, &body).await
    }

    async fn time(&self) -> anyhow::Result<Micros> {
        let state = self.admin.state(0).await?;
        Ok(Micros::millis(state.time_of_day_ms.unwrap_or(state.now_ms).try_into()?))
    }

    async fn expired(&self, policy: &Policy, bucket: &Bucket) -> anyhow::Result<Option<i64>> {
        let name = bucket.values.iter().find(|(key, _)| Some(&**key) == policy.customer_key());
        let customer = self.admin.customer(&name.context("no customer")?.1).await?;
        // Without `used`, the balance is of no particular bucket.
        let mut balances = customer.and_then(|customer| customer.balances).into_iter().flatten();
        let own = balances.find(|balance| *balance.policy == *policy.name && balance.used.is_some());
        Ok(own.map(|balance| balance.expired.cast_signed()))
    }

    async fn usage(&self, policy: &Policy, bucket: &Bucket) -> anyhow::Result<Row> {
        let own =
            policy.matches.iter().zip(&bucket.values).filter(|(key, _)| key.value.shared_as().is_none());
        let mut query = Vec::from_iter(own.map(|(_, pair)| pair.clone()));
        query.push(("policy".into(), policy.name.to_string()));
        let page = self.admin.usage(0, &query).await?;
        let rows = page.usage.iter().map(|row| Row {
            used: row.used,
            held: row.held,
            is_marked: !row.lost.is_empty(),
        });
        Ok(rows.reduce(Row::and).unwrap_or(Row { is_marked: !page.gaps.is_empty(), ..Row::default() }))
    }

    async fn withholding(&self) -> anyhow::Result<Vec<String>> {
        let list: WithheldList = self.admin.get(0, "/v1/withheld", &[]).await?;
        Ok(list.withheld.into_iter().map(|part| part.policy).collect())
    }

    async fn give_back(&self) -> anyhow::Result<()> {
        self.admin
            .change(0, (Method::POST, &["withheld", "give-back"]), &[], &json!({ "reason": REASON }))
            .await
    }
}

/// The body of a check, a report or an acquisition.
pub fn body(Decision { domain, attributes, cost, costs, id, is_estimate, .. }: Decision<'_>) -> Value {
    let mut body = json!({ "domain": domain, "attributes": object(attributes), "cost": cost });
    if let Some(costs) = costs {
        body["costs"] = object(costs);
    }
    if let Some(id) = id {
        body["id"] = id.into();
    }
    if is_estimate {
        body["estimate"] = true.into();
    }
    body
}

pub fn object<T: Copy + Into<Value>>(pairs: &[(&str, T)]) -> Value {
    Map::from_iter(pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).into()))).into()
}

/// A customer's terms, as the admin API takes them.
pub fn fields(terms: &CustomerTerms) -> Value {
    let limits =
        Map::from_iter(terms.limits.iter().map(|(policy, amount)| (policy.to_string(), to_json(*amount))));
    let anchor = terms.anchor.and_then(time_text);
    json!({ "plan": terms.plan, "anchor": anchor, "suspended": terms.is_suspended, "limits": limits })
}

fn time_text(time: Micros) -> Option<String> {
    jiff::Timestamp::from_microsecond(time.0).ok().map(|time| time.to_string())
}
