//! The calls and actions of a history as HTTP requests, and their answers as the judge reads them.

use crate::cluster::application::{body, object};
use crate::workload::client;
use anyhow::Context as _;
use quorate_checks::judge::history::{Action, Answer, Bill, Change, Said};
use quorate_checks::play::{self, Decision, Question, Response};
use quorate_limiter::calls::Operation;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason;
use reqwest::{Method, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Longer than a decision or a change may take.
const TIMEOUT: Duration = Duration::from_secs(12);

pub struct Client {
    http: reqwest::Client,
    /// Counts the acquisitions without an id of their own.
    acquisitions: Cell<u64>,
}

#[derive(Deserialize)]
struct AnswerJson {
    allowed: bool,
    limits: Vec<LimitJson>,
    outcome: Option<String>,
    receipt: Option<String>,
    settled: Option<bool>,
    lease: Option<String>,
    expires_ms: Option<i64>,
}

#[derive(Deserialize)]
struct LimitJson {
    policy: String,
    mode: String,
    allowed: bool,
    reason: Reason,
    remaining: i64,
    used: Option<i64>,
    not_refunded: Option<i64>,
    reset_ms: i64,
    full_ms: Option<i64>,
    retry_after_ms: Option<i64>,
}

#[derive(Deserialize)]
struct UsagePage {
    usage: Vec<UsageRow>,
    next: Option<String>,
}

#[derive(Deserialize)]
struct UsageRow {
    policy: String,
    values: BTreeMap<String, String>,
    used: i64,
}

impl Client {
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self { http: client(TIMEOUT)?, acquisitions: Cell::new(0) })
    }

    /// `None` if the outcome is unknown.
    pub async fn ask(&self, daemon: SocketAddr, question: Question<'_>) -> Option<Response> {
        let (path, body) = match question {
            Question::Decide(decision) => self.decision(decision),
            Question::Settle { receipt, cost: Some(cost), .. } => {
                ("settle", json!({ "receipt": receipt, "cost": cost }))
            }
            Question::Settle { receipt, costs, .. } => {
                ("settle", json!({ "receipt": receipt, "costs": object(costs) }))
            }
            Question::Release { permits } => ("release", json!({ "lease": permits })),
            Question::Pause { domain, attributes, length } => (
                "pause",
                json!({ "domain": domain, "attributes": object(attributes), "for_ms": length.ceil_millis() }),
            ),
        };
        let response = self.send(Method::POST, format!("http://{daemon}/v1/{path}"), &body).await?;
        if let Question::Release { .. } | Question::Pause { .. } = question {
            let answer = Answer { allowed: true, ..Answer::default() };
            return response.status().is_success().then(|| Response { answer, ..Response::default() });
        }
        let json: AnswerJson = serde_json::from_slice(&response.bytes().await.ok()?).ok()?;
        let answer = Answer {
            allowed: json.settled.unwrap_or(json.allowed),
            limits: json.limits.iter().filter_map(LimitJson::said).collect(),
            expires: json.expires_ms.map(Micros::millis),
        };
        json.outcome.is_none().then_some(Response { answer, receipt: json.receipt, permits: json.lease })
    }

    /// Sends any action but a change of policies to an admin listener. Returns whether it is confirmed.
    pub async fn act(&self, admin: &str, (action, policy): (&Action, &Policy), id: &str) -> bool {
        let (tenant, name, reason) = (play::tenant_name(action.tenant.unwrap_or(0)), &*policy.name, "test");
        let of_bucket = |verb: &str| format!("buckets/{name}/{verb}?{name}={tenant}");
        let (method, path, body) = match action.change {
            Change::Correct(None) => (Method::POST, of_bucket("reset"), json!({ "reason": reason })),
            Change::Correct(Some(left)) => {
                (Method::POST, of_bucket("set"), json!({ "left": left, "reason": reason }))
            }
            Change::TopUp(amount) => (Method::POST, of_bucket("add"), json!({ "amount": amount, "id": id })),
            Change::Plan(ref limit) => (
                Method::PATCH,
                format!("customers/{tenant}"),
                json!({ "limits": { name: limit.as_ref().map(play::amount) } }),
            ),
            Change::Suspend(is_suspended) => {
                (Method::PATCH, format!("customers/{tenant}"), json!({ "suspended": is_suspended }))
            }
            Change::Restart => (Method::POST, format!("customers/{tenant}/restart"), json!({ "id": id })),
            Change::GiveBack => {
                (Method::POST, "withheld/give-back".into(), json!({ "policy": name, "reason": reason }))
            }
            Change::Apply(_) => return false,
        };
        let response = self.send(method, format!("{admin}/v1/{path}"), &body).await;
        response.is_some_and(|response| response.status().is_success())
    }

    /// The policies that withhold tokens which can be given back.
    pub async fn withholding(&self, admin: &str) -> anyhow::Result<Vec<usize>> {
        let list: Value = self.get(Url::parse(&format!("{admin}/v1/withheld"))?).await?;
        let parts = list["withheld"].as_array().context("no list")?.iter();
        let parts = parts.filter(|part| part["can_be_given_back"] == true);
        Ok(parts.filter_map(|part| play::key_number(part["policy"].as_str()?)).collect())
    }

    /// Every row of usage.
    pub async fn rows(&self, admin: &str, at: Micros) -> anyhow::Result<Vec<Bill>> {
        let (first, mut rows) = (Url::parse(&format!("{admin}/v1/usage"))?, Vec::new());
        let mut url = first.clone();
        loop {
            let page: UsagePage = self.get(url).await?;
            for UsageRow { policy, values, used } in page.usage {
                let tenant = values.get(&policy).and_then(|name| play::tenant_number(name));
                let (tenant, policy) = tenant.zip(play::key_number(&policy)).context("a row of no tenant")?;
                rows.push(Bill { at, tenant, policy, used });
            }
            let Some(next) = page.next else { return Ok(rows) };
            url = Url::parse_with_params(first.as_str(), [("after", next)])?;
        }
    }

    /// The path and the body.
    fn decision(&self, decision: Decision<'_>) -> (&'static str, Value) {
        let mut body = body(decision);
        let path = match decision.operation {
            Operation::Check => "check",
            Operation::Report => "report",
            Operation::Acquire if decision.id.is_some() => "acquire",
            Operation::Acquire => {
                // Without an id, an admission would not list its limits.
                body["id"] = format!("a{}", self.acquisitions.replace(self.acquisitions.get() + 1)).into();
                "acquire?receipt=never"
            }
        };
        (path, body)
    }

    async fn send(&self, method: Method, url: String, body: &Value) -> Option<reqwest::Response> {
        let request = self.http.request(method, url).header("content-type", "application/json");
        request.body(body.to_string()).send().await.ok()
    }

    async fn get<T: DeserializeOwned>(&self, url: Url) -> anyhow::Result<T> {
        let response = self.http.get(url).send().await?.error_for_status()?;
        Ok(serde_json::from_slice(&response.bytes().await?)?)
    }
}

impl LimitJson {
    fn said(&self) -> Option<Said> {
        Some(Said {
            policy: play::key_number(&self.policy)?,
            is_split: self.mode == "split",
            allowed: self.allowed,
            reason: self.reason,
            remaining: self.remaining,
            used: self.used,
            not_refunded: self.not_refunded.unwrap_or(0),
            reset: Micros::millis(self.reset_ms),
            full: self.full_ms.map(Micros::millis),
            retry: self.retry_after_ms.filter(|_| !self.allowed).map(Micros::millis),
        })
    }
}
