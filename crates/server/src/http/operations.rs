//! Builds the OpenAPI document of the HTTP listener that answers callers' rate limit requests.

use super::answer::AnswerJson;
use super::batch::{AnswersJson, BatchKind, CALLS_MAX, STALL_MS_MAX};
use super::request::{DecisionBody, PauseBody, PermitBody, SettleBody};
use super::response::{Granted, Paused, Released};
use crate::openapi::{Document, JSON, OperationBuilder};
use quorate_limiter::calls;
use schemars::JsonSchema;
use serde_json::{Value, json};
use std::sync::LazyLock;

const ABOUT: &str = "Asks a region whether a request may pass, on its `listen.http`. Ignore fields that you do \
                     not know: answers may gain some. `listen.admin` has a document of its own.";
const UNAUTHORIZED: (u16, &str) = (401, "The region requires a caller's token, and this is none.");
const NO_DECISION: &str = "No decision: the region is starting, or its Redis did not answer.";
const ID_IN_USE: (u16, &str) = (409, "The id belongs to another request, or is too old to be repeated.");
const NO_HANDLE: (u16, &str) = (404, "The handle has expired, was released, or is another region's.");
const SEND_AGAIN: (u16, &str) = (503, "The outcome is unknown. Send the request again.");
const LIMIT_HEADERS: [((&str, &str), &str); 8] = [
    (("RateLimit-Policy", "string"), "The tightest limit and its window in seconds."),
    (
        ("RateLimit", "string"),
        "What is left of it, and the seconds until there is more. Absent if that is unknown.",
    ),
    (("X-RateLimit-Limit", "integer"), "The tightest limit, or the one that the region has chosen."),
    (("X-RateLimit-Remaining", "integer"), "What is left of it. Absent if that is unknown."),
    (
        ("X-RateLimit-Reset", "integer"),
        "The seconds until there is more, or since the epoch if the region chooses. Absent if that is unknown.",
    ),
    (("RateLimit-Limit", "integer"), "Like `X-RateLimit-Limit`, if the region chooses this family."),
    (("RateLimit-Remaining", "integer"), "Like `X-RateLimit-Remaining`."),
    (("RateLimit-Reset", "integer"), "Like `X-RateLimit-Reset`."),
];

pub static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    let token = ("caller", "Needed if the region file has `caller_tokens_file`.");
    let mut api = Document::new("Quorate: decisions", ABOUT, &[token]);
    charges(&mut api);
    permits(&mut api);
    batches(&mut api);
    post(&mut api, "pause", "Stop the matching buckets for a time, in all regions")
        .takes::<PauseBody<'_>>(
            json!({ "domain": "outbound", "attributes": { "provider": "llm" }, "for_ms": 30000 }),
        )
        .answers::<Paused<'_>>(200, "Paused, as far as the policies have `pause_max`.")
        .fails(&[(503, "The region is starting.")]);
    post(&mut api, "explain", "Say why each policy applies to a request or not, and charge nothing")
        .takes::<DecisionBody<'_>>(json!({ "domain": "api", "attributes": { "tenant": "7" } }))
        .refuses(json!({ "allOf": [an_estimate(), { "anyOf": [past_usage(), a_refund()] }] }))
        .answers::<super::response::Reasons<'_>>(200, "The reasons.")
        .fails(&[(503, "The region is starting.")]);
    forward_auth(&mut api);
    api.operation("GET /v1/openapi.json", "getOpenApi", "Get this document")
        .answers_as(200, "This document.", (JSON, json!({ "type": "object" })))
        .fails(&[UNAUTHORIZED]);
    api.into_json()
});

/// With an `id` or `costs`, it is a decision too.
#[derive(JsonSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only its schema is used")]
enum Acquired<'a> {
    Granted(Granted<'a>),
    Answer(AnswerJson<'a>),
}

fn charges(api: &mut Document) {
    let request =
        json!({ "domain": "llm", "attributes": { "customer": "acme" }, "costs": { "tokens": 4000 } });
    let check = post(api, "check", "Charge a request to every matching limit, or to none")
        .takes::<DecisionBody<'_>>(request.clone())
        .refuses(json!({ "anyOf": [past_usage(), { "allOf": [an_estimate(), a_refund()] }] }))
        .answers::<AnswerJson<'_>>(200, "Admitted.");
    may_deny(with_receipt(check));
    let report = post(api, "report", "Charge what was used, even if it does not fit")
        .takes::<DecisionBody<'_>>(request)
        .refuses(an_estimate())
        .answers::<AnswerJson<'_>>(200, "Charged.")
        .answers::<AnswerJson<'_>>(503, NO_DECISION)
        .fails(&[ID_IN_USE, (503, NO_DECISION)]);
    with_limit_headers(report, 200);
    post(api, "progress", "Keep an open estimate open, and say what its call has cost so far")
        .takes::<SettleBody<'_>>(json!({ "receipt": "from-the-check", "costs": { "tokens": 900 } }))
        .answers::<super::response::KeptOpen>(200, "If the estimate lapses, it is billed at this cost.")
        .fails(&[(421, "It is another region's."), SEND_AGAIN]);
    post(api, "settle", "Replace an admitted request's estimate with what it cost")
        .takes::<SettleBody<'_>>(json!({ "receipt": "from-the-check", "costs": { "tokens": 2650 } }))
        .answers::<AnswerJson<'_>>(200, "Settled now or earlier, unless `settled` is false.")
        .fails(&[(409, "It was settled with other costs."), (421, "It is another region's."), SEND_AGAIN]);
}

/// The schema of a body whose cost is an estimate.
fn an_estimate() -> Value {
    with_field("estimate", &json!({ "const": true }))
}

/// The schema of a body whose usage lies in the past.
fn past_usage() -> Value {
    with_field("age_ms", &json!({ "type": "integer" }))
}

/// The schema of a body with a negative cost.
fn a_refund() -> Value {
    let named = json!({ "type": "object", "not": { "additionalProperties": { "minimum": 0 } } });
    let plain = json!({ "type": "integer", "maximum": -1 });
    json!({ "anyOf": [with_field("cost", &plain), with_field("costs", &named)] })
}

fn with_field(name: &str, schema: &Value) -> Value {
    json!({ "required": [name], "properties": { name: schema } })
}

/// Adds the query parameter `receipt`.
fn with_receipt(operation: OperationBuilder<'_>) -> OperationBuilder<'_> {
    let schema = json!({ "type": "string", "enum": ["always", "named_costs", "never"], "default": "always" });
    let about = "When the admission needs a receipt; `named_costs` means if a matching policy names a cost. \
                 Without one, its id may be forgotten after 60 s.";
    operation.parameter(("query", "receipt"), schema, about)
}

fn permits(api: &mut Document) {
    let acquire = post(api, "acquire", "Check a request, and take as many permits as its `cost`")
        .takes::<DecisionBody<'_>>(json!({ "domain": "api", "attributes": { "tenant": "7" } }))
        .narrowed(json!({
            "properties": { "cost": { "minimum": 1 }, "costs": { "additionalProperties": { "minimum": 0 } } },
            "not": past_usage(),
        }))
        .answers::<Acquired<'_>>(200, "Admitted.");
    may_deny(with_receipt(acquire));
    let handle = json!({ "lease": "from-the-acquisition" });
    post(api, "renew", "Keep permits for another `ttl`")
        .takes::<PermitBody<'_>>(handle.clone())
        .answers::<Granted<'_>>(200, "Renewed.")
        .fails(&[NO_HANDLE, (409, "A lowered `split` limit is exceeded."), SEND_AGAIN]);
    post(api, "release", "Give permits back")
        .takes::<PermitBody<'_>>(handle)
        .answers::<Released>(200, "Released.")
        .fails(&[NO_HANDLE, SEND_AGAIN]);
}

fn batches(api: &mut Document) {
    let charge = json!({ "domain": "api", "attributes": { "tenant": "7" } });
    for (operation, single) in [
        (calls::Operation::Check, "check"),
        (calls::Operation::Acquire, "acquire"),
        (calls::Operation::Report, "report"),
    ] {
        let batch = batch::<DecisionBody<'_>>(api, BatchKind::Decisions(operation), single, &charge);
        if operation != calls::Operation::Report {
            with_receipt(batch);
        }
    }
    let settlement = json!({ "receipt": "from-the-check", "costs": { "tokens": 2650 } });
    batch::<SettleBody<'_>>(api, BatchKind::Settlements, "settle", &settlement);
    batch::<PermitBody<'_>>(api, BatchKind::Releases, "release", &json!({ "lease": "from-the-acquisition" }));
}

/// Describes the batch form of the endpoint `/v1/{single}`. `T` is the body of one call.
fn batch<'d, T: JsonSchema>(
    api: &'d mut Document,
    kind: BatchKind,
    single: &str,
    example: &Value,
) -> OperationBuilder<'d> {
    let stall = json!({ "type": "integer", "minimum": 1, "maximum": STALL_MS_MAX });
    let about_stall = "Lets no call hold up another. They run in any order. Once some have ended, and no other \
                       does for this long, those that only wait for a lease get 425, uncharged.";
    post(api, kind.name(), &format!("Make many calls of `/v1/{single}`, each by itself and in order"))
        .takes_list::<T>(kind.name(), CALLS_MAX, example)
        .parameter(("query", "stall_ms"), stall, about_stall)
        .answers::<AnswersJson<'_>>(200, "Each call has its own status, also one that is invalid.")
        .fails(&[(503, "Too many bodies arrive in pieces. Nothing is charged.")])
}

fn forward_auth(api: &mut Document) {
    let about =
        "It takes any method. `forward_auth` in the region file says which headers become attributes.";
    let ask = api
        .operation("GET /v1/forward-auth", "forwardAuth", "Decide about a request that a proxy describes")
        .with("description", about.into())
        .answers_empty(200, "Admitted.")
        .answers_empty(429, "Denied. Under a policy with `explain`, a problem in the body says why.")
        .answers_empty(503, NO_DECISION)
        .fails(&[
            (400, "The forwarded headers contradict each other, or have too many readings."),
            UNAUTHORIZED,
            (404, "The region file has no `forward_auth`."),
        ]);
    with_denial_headers(ask);
}

fn post<'d>(api: &'d mut Document, name: &str, summary: &str) -> OperationBuilder<'d> {
    api.operation(&format!("POST /v1/{name}"), name, summary).fails(&[
        (400, "The body is invalid. `errors` points to the place."),
        UNAUTHORIZED,
        (403, "The request comes from a web page."),
        (408, "The body did not arrive in time."),
        (413, "The body is too large."),
    ])
}

/// Adds the responses 429, 409 and 503 of an endpoint that can deny a request, and their headers.
fn may_deny(operation: OperationBuilder<'_>) {
    let operation = operation
        .answers::<AnswerJson<'_>>(429, "Denied. Nothing is charged.")
        .answers::<AnswerJson<'_>>(503, NO_DECISION)
        .fails(&[ID_IN_USE, (503, NO_DECISION)]);
    with_denial_headers(operation);
}

fn with_denial_headers(operation: OperationBuilder<'_>) {
    let retry = "The seconds until the cost fits. Absent if it never can.";
    let reason = "Sent only if the cause is Quorate's, and not the tenant's limit: `no_lease`, `withheld`, \
                  `too_many_buckets`, `store_unavailable`, and to proxies also `no_policies` or `timeout`.";
    with_limit_headers(with_limit_headers(operation, 200), 429)
        .sends(429, ("Retry-After", "integer"), retry)
        .sends(429, ("X-RateLimit-Reason", "string"), reason)
        .sends(503, ("X-RateLimit-Reason", "string"), reason);
}

fn with_limit_headers(operation: OperationBuilder<'_>, status: u16) -> OperationBuilder<'_> {
    LIMIT_HEADERS.iter().fold(operation, |operation, &(header, about)| operation.sends(status, header, about))
}
