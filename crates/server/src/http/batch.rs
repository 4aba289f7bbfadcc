//! The batch endpoints, such as `POST /v1/checks`. A *batch* is one HTTP request with many calls of one kind.
//! Each call gets the answer that it would have got as a request of its own.
//!
//! This file parses batches and writes their responses. [`schedule`] decides when each call runs.

mod schedule;

use super::answer::AnswerJson;
use super::reply::Reply;
use super::request::{
    DecisionBody, MapValue, OrderedMap, PermitBody, SettleBody, parse, query_value, receipt_wanted,
};
use super::response::{json, too_large};
use super::{Endpoints, span, verdict_span};
use crate::body_limits::{BATCH_BODY_MAX, BODY_MAX};
use crate::problem::{BodyError, Problem, ProblemBody, child};
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use quorate_limiter::Decide;
use quorate_limiter::calls::{CallBuckets, Operation, ReceiptWanted};
use quorate_quota::verdict::Header;
use quorate_telemetry::trace;
use schedule::CallOutcome;
use schemars::{JsonSchema, Schema};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;
use tracing::Instrument as _;

/// The most calls in one batch.
pub const CALLS_MAX: usize = 1_000;
/// The largest value of the query parameter `stall_ms`: how long a batch's finished calls wait for others
/// that are waiting for a lease.
pub const STALL_MS_MAX: u64 = 10_000;

/// The kind of call that a batch consists of.
#[derive(Clone, Copy, Debug)]
pub enum BatchKind {
    /// Checks, usage reports or acquisitions of concurrency permits.
    Decisions(Operation),
    /// Calls that replace an estimated cost with the actual one.
    Settlements,
    /// Calls that release concurrency permits.
    Releases,
}

impl BatchKind {
    const ALL: [Self; 5] = [
        Self::Decisions(Operation::Check),
        Self::Decisions(Operation::Report),
        Self::Decisions(Operation::Acquire),
        Self::Settlements,
        Self::Releases,
    ];

    /// The kind of batch that is served at this URL path, if any.
    pub fn at(path: &str) -> Option<Self> {
        let name = path.strip_prefix("/v1/")?;
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// The batch's method and path.
    fn request(self) -> &'static str {
        match self {
            Self::Decisions(Operation::Check) => "POST /v1/checks",
            Self::Decisions(Operation::Report) => "POST /v1/reports",
            Self::Decisions(Operation::Acquire) => "POST /v1/acquisitions",
            Self::Settlements => "POST /v1/settlements",
            Self::Releases => "POST /v1/releases",
        }
    }

    /// The last segment of the batch's path, which is also the key of its list of calls.
    pub fn name(self) -> &'static str {
        self.request().trim_start_matches("POST /v1/")
    }
}

/// One call of a batch, parsed.
enum BatchCall<'b> {
    Decision(DecisionBody<'b>, Operation, ReceiptWanted),
    Settlement(SettleBody<'b>),
    Release(PermitBody<'b>),
    Invalid(Problem),
}

impl<'b> BatchCall<'b> {
    fn parse(kind: BatchKind, receipt: ReceiptWanted, text: &'b RawValue) -> Self {
        let bytes = text.get().as_bytes();
        let parsed = match kind {
            _ if bytes.len() > BODY_MAX => Err(too_large(BODY_MAX)),
            BatchKind::Decisions(operation) => {
                parse(bytes).map(|body| Self::Decision(body, operation, receipt))
            }
            BatchKind::Settlements => parse(bytes).map(Self::Settlement),
            BatchKind::Releases => parse(bytes).map(Self::Release),
        };
        parsed.unwrap_or_else(Self::Invalid)
    }

    /// The buckets that the call would charge. Calls that share a bucket must run in order.
    fn buckets(&self, decide: &impl Decide) -> CallBuckets {
        match self {
            Self::Decision(body, ..) => body.buckets(decide),
            Self::Settlement(body) => body.buckets(decide),
            // Releases have the same effect in any order.
            Self::Release(_) | Self::Invalid(_) => CallBuckets::new(),
        }
    }
}

impl<D: Decide> Endpoints<D> {
    /// `POST /v1/checks`, `/v1/reports`, `/v1/acquisitions`, `/v1/settlements` and `/v1/releases`.
    pub(super) async fn batch(
        &self,
        request: http::Request<Incoming>,
        kind: BatchKind,
    ) -> Result<Response<Full<Bytes>>, Problem> {
        let span = span(request.headers(), kind.request());
        self.answer_all(request, kind).instrument(span).await
    }

    async fn answer_all(
        &self,
        request: http::Request<Incoming>,
        kind: BatchKind,
    ) -> Result<Response<Full<Bytes>>, Problem> {
        let query = request.uri().query();
        let (receipt, stall) = (receipt_wanted(query)?, stall(query)?);
        let bytes = self.read_body(request, BATCH_BODY_MAX).await?;
        let began = Instant::now();
        let calls =
            Vec::from_iter(list(kind, &bytes)?.into_iter().map(|text| BatchCall::parse(kind, receipt, text)));
        // A caller that sets `stall_ms` has merged unrelated calls, so their order need not be kept.
        let buckets_of = |call: &BatchCall<'_>| {
            if stall.is_none() { call.buckets(&self.decide) } else { CallBuckets::new() }
        };
        let buckets = Vec::from_iter(calls.iter().map(buckets_of));
        let start = |index: usize| {
            self.answer(&calls[index], began).instrument(trace::child(|| verdict_span("call", "internal")))
        };
        let outcomes = schedule::run(&buckets, stall, began + self.timeout, start).await;
        let answers = Vec::from_iter(outcomes.into_iter().map(|outcome| match outcome {
            CallOutcome::Done(Ok(answer)) => answer,
            CallOutcome::Done(Err(problem)) => {
                self.count_refusal(&problem, began);
                problem_json(&problem)
            }
            CallOutcome::Stalled => problem_json(&stalled()),
            CallOutcome::TimedOut => problem_json(&self.timed_out()),
        }));
        Ok(json(Response::default(), [br#"{"answers":["#, &answers.join(&b',')[..], b"]}"].concat()))
    }

    async fn answer(&self, call: &BatchCall<'_>, began: Instant) -> Result<Vec<u8>, Problem> {
        match call {
            BatchCall::Decision(body, operation, receipt) => {
                let answer = pin!(body.decide(&self.decide, *operation, *receipt)).await?;
                Ok(self
                    .count_decision(body.domain(), *operation, &answer, began)?
                    .to_batch_item(&self.header_choice))
            }
            // Boxed, because they would enlarge the future of every check.
            BatchCall::Settlement(body) => {
                let settlement = Box::pin(body.settle(&self.decide)).await?;
                Ok(self.count_settlement(&settlement, began).to_batch_item(&self.header_choice))
            }
            BatchCall::Release(body) => {
                Box::pin(body.release(&self.decide)).await?;
                Ok(Reply::Released.to_batch_item(&self.header_choice))
            }
            BatchCall::Invalid(problem) => Err(problem.clone()),
        }
    }
}

/// Reads the query parameter `stall_ms`: how long finished calls wait for others that are waiting for a
/// lease.
fn stall(query: Option<&str>) -> Result<Option<Duration>, Problem> {
    match query_value(query, "stall_ms").map(str::parse) {
        None => Ok(None),
        Some(Ok(millis @ 1..=STALL_MS_MAX)) => Ok(Some(Duration::from_millis(millis))),
        Some(_) => Err(Problem::new(
            StatusCode::BAD_REQUEST,
            format!("`stall_ms` in the query is invalid; use a whole number from 1 to {STALL_MS_MAX}"),
        )),
    }
}

impl MapValue for Vec<&RawValue> {
    const MAP: &'static str = "an object with a list";
}

/// Splits a batch into its calls. They stay unparsed, so that an invalid call does not fail the others.
fn list(kind: BatchKind, bytes: &[u8]) -> Result<Vec<&RawValue>, Problem> {
    let name = kind.name();
    let hint = || format!(r#"send {{"{name}": [...]}} with nothing beside it"#);
    let OrderedMap::<'_, Vec<&RawValue>>(mut members) =
        parse(bytes).map_err(|problem| problem.with_hint(&hint()))?;
    match members.iter().enumerate().find(|(at, (key, _))| *at > 0 || key.as_str() != name) {
        Some((_, (key, _))) => {
            Err(Problem::at(child("#".into(), key.as_str()), format!("is unexpected; {}", hint())))
        }
        None => match members.pop() {
            None => Err(Problem::at("#", format!("is empty; {}", hint()))),
            Some((_, calls)) if calls.len() > CALLS_MAX => {
                let error = format!("has {} calls; send at most {CALLS_MAX} in one batch", calls.len());
                Err(Problem::at(child("#".into(), name), error))
            }
            Some((_, calls)) => Ok(calls),
        },
    }
}

/// The 425 error for a call that was dropped uncharged after `stall_ms`.
fn stalled() -> Problem {
    let detail = "its wait for a lease would hold up the batch; nothing is charged, so send it again alone";
    Problem::new(StatusCode::TOO_EARLY, detail)
}

/// Encodes the error of one call as an item of the batch's response, with its own HTTP status and headers.
fn problem_json(problem: &Problem) -> Vec<u8> {
    #[derive(serde::Serialize)]
    struct Failed<'a> {
        headers: BTreeMap<&'static str, &'static str>,
        #[serde(flatten)]
        problem: ProblemBody<'a>,
    }
    let headers =
        BTreeMap::from_iter(problem.retry_after().map(|seconds| (Header::RetryAfter.name(), seconds)));
    serde_json::to_vec(&Failed { headers, problem: problem.body() }).unwrap_or_default()
}

/// One for each call of a batch, in its order.
#[derive(JsonSchema)]
#[schemars(rename = "Answers")]
#[expect(dead_code, reason = "only its schema is used")]
pub struct AnswersJson<'a> {
    answers: Vec<BatchAnswerJson<'a>>,
}

/// What the call would have got alone: the fields of a decision, or else those of a problem.
#[derive(JsonSchema)]
#[schemars(rename = "BatchAnswer", transform = require_status_and_headers)]
#[expect(dead_code, reason = "only its schema is used")]
struct BatchAnswerJson<'a> {
    /// The call's own HTTP status, or 425 after `stall_ms`.
    status: u16,
    /// Its rate limit headers and `retry-after`, by their names in lower case.
    headers: BTreeMap<String, String>,
    #[serde(flatten)]
    decision: AnswerJson<'a>,
    /// From `/v1/release`.
    released: bool,
    /// For a problem: the error and how to fix it.
    detail: &'a str,
    /// For a problem. Each pointer begins at the call, and not at the batch.
    errors: Vec<BodyError>,
}

/// Makes `status` and `headers` the only required fields in the schema of a batch's answer.
fn require_status_and_headers(schema: &mut Schema) {
    schema.insert("required".into(), ["status", "headers"].into());
}

/// Splits an arbitrary body into calls and parses them, for fuzzing.
pub(super) fn fuzz(bytes: &[u8], decide: &impl Decide) {
    for kind in [BatchKind::Decisions(Operation::Check), BatchKind::Settlements] {
        for text in list(kind, bytes).unwrap_or_default() {
            drop(BatchCall::parse(kind, ReceiptWanted::Always, text).buckets(decide));
        }
    }
}
