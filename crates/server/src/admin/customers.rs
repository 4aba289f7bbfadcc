//! The `/v1/customers` endpoints, and the router of all other billing endpoints: search, top-ups, usage,
//! statements and the audit.
//!
//! A *customer* is a tenant that is registered with a plan, its own limits or prepaid credit. The *back
//! office* is the operator's billing or support system. Its token allows changes only through these routes.

use super::access::Access;
use super::audit::{self, AuditQuery};
use super::erasure::{self, EraseRequest};
use super::handler::{
    bad_request, checked_reason, expected_version, flag, max_at_stake, read, refusal, requester,
};
use super::removals::{self, RemovalRequest};
use super::search::{self, CustomerSearch, PreparedSearch};
use super::source::{ApplyError, ResetError};
use super::subscriptions;
use super::usage::{self, UsageQuery, UsageScan};
use crate::problem::{BodyError, Problem, child};
use crate::state::{
    AuditPage, CustomerActivity, CustomerErased, CustomerPage, CustomerState, CustomersChanged,
    CustomersRemoved, ToppedUp,
};
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_config::customers::{FieldError, Fields, Intent, time};
use quorate_config::error::{did_you_mean, excerpt};
use quorate_quota::amount::Micros;
use quorate_quota::customers::NAME_BYTES_MAX;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The most customers in one request.
pub const BATCH_MAX: usize = 2_000;
/// The header which says that a request's customers are [imported from a file](Intent::Import).
pub const IMPORT_HEADER: &str = "quorate-import";
/// The page size of a listing if the query has no `limit`.
pub(super) const PAGE_DEFAULT: usize = 1_000;
/// The largest page size that a query's `limit` may ask for.
pub(super) const PAGE_MAX: usize = 10_000;
/// How many scans of all customers or all usage rows may run at once. Each scan occupies a core.
const SCANS_MAX: usize = 1;

/// The operations on customers and their usage that the daemon implements for these endpoints.
pub trait CustomerSource: Send + Sync + 'static {
    /// The customer with this name.
    ///
    /// # Errors
    /// There is no such customer.
    fn customer(&self, name: &str) -> Result<CustomerState, ApplyError>;

    /// Up to `limit` customers that follow the cursor `after`. It may take as long as a scan of all
    /// customers.
    ///
    /// # Errors
    /// The cursor is invalid.
    fn customers(
        &self,
        plan: Option<&str>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<CustomerPage, ApplyError>;

    /// Prepares a customer search: asks all regions for their counts of denied requests, and copies the data
    /// to search.
    fn search(&self, search: CustomerSearch) -> BoxFuture<'_, PreparedSearch>;

    /// Applies the `edits` atomically: all of them or none.
    fn edit(
        &self,
        edits: Vec<CustomerEdit>,
        options: WriteOptions,
    ) -> BoxFuture<'_, Result<CustomersChanged, CustomerError>>;

    /// Removes the named customers atomically. Names that are not registered are ignored.
    fn remove(&self, request: RemovalRequest) -> BoxFuture<'_, Result<CustomersRemoved, ApplyError>>;

    /// Adds tokens to a customer's quota or prepaid credit, or takes earlier top-ups back.
    fn top_up(&self, request: TopUpRequest) -> BoxFuture<'_, Result<ToppedUp, ResetError>>;

    /// Ends the customer's current quota windows, and starts its billing period anew from now. The call is
    /// idempotent by `id`, and returns whether that id was used before.
    fn restart<'a>(
        &'a self,
        name: &'a str,
        id: String,
        options: WriteOptions,
    ) -> BoxFuture<'a, Result<bool, ApplyError>>;

    /// Erases a customer's name, and the notes about it, from all data that the cluster keeps.
    fn erase(&self, request: EraseRequest) -> BoxFuture<'_, Result<CustomerErased, ApplyError>>;

    /// A tenant's balances and denied requests, gathered from all regions. The tenant need not be a
    /// registered customer. A `range` without bounds means the last hour.
    fn activity<'a>(
        &'a self,
        name: &'a str,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<CustomerActivity, ApplyError>>;

    /// A snapshot of the usage rows that the query selects.
    ///
    /// # Errors
    /// The query names something that has no usage.
    fn usage(&self, query: UsageQuery) -> Result<Box<dyn UsageScan>, ApplyError>;

    /// A snapshot of the monthly statements of prepaid credit that the query selects.
    ///
    /// # Errors
    /// The query names a customer or policy that has no statements.
    fn statements(&self, query: super::StatementQuery) -> Result<super::StatementScan, ApplyError>;

    /// Checks, for one page of buckets, that the tokens left in the pool and in all regions equal the limit
    /// minus the recorded usage.
    fn audit(&self, query: AuditQuery) -> BoxFuture<'_, Result<AuditPage, ApplyError>>;
}

/// The time range of the query parameters `from` and `to`. Either bound may be absent.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeRange {
    pub from: Option<Micros>,
    pub to: Option<Micros>,
}

impl TimeRange {
    pub(super) fn of(query: &[(String, String)]) -> Result<Self, Problem> {
        let time = |name| {
            parameter(query, name)
                .map(time)
                .transpose()
                .map_err(|error| bad_request(format!("{name}: {error}")))
        };
        let (from, to) = (time("from")?, time("to")?);
        if from.zip(to).is_some_and(|(from, to)| from > to) {
            return Err(bad_request("from: is later than `to`; swap them".to_owned()));
        }
        Ok(Self { from, to })
    }

    /// Whether neither `from` nor `to` is given.
    #[must_use]
    pub fn is_open(self) -> bool {
        self.from.or(self.to).is_none()
    }
}

/// A change of one customer.
#[derive(Clone, Debug)]
pub struct CustomerEdit {
    pub name: String,
    pub action: EditAction,
    pub expected: Expected,
}

/// What a [`CustomerEdit`] does to its customer.
#[derive(Clone, Debug)]
pub enum EditAction {
    /// Sets the customer's fields from this JSON object.
    Set(Value, Intent),
    /// Cancels the customer's scheduled (future) change with this id, if that change is still pending.
    Cancel(u64),
    Remove,
}

/// The precondition of a change: the state that the customer must be in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The customer may or may not exist.
    Any,
    /// The customer must exist, with any revision.
    Present,
    /// The customer must have this revision. An unknown customer has revision 0.
    Revision(u64),
}

/// The options that every change of customers has: its audit trail, and whether it is a dry run.
#[derive(Clone, Debug)]
pub struct WriteOptions {
    /// The requester, for the audit trail.
    pub by: String,
    pub reason: String,
    pub dry_run: bool,
}

/// Why customers were not changed.
#[derive(Debug)]
pub enum CustomerError {
    /// The invalid fields, each with the index of its edit in the request.
    Invalid(Vec<(usize, FieldError)>),
    /// The precondition failed: the customer has this revision, and not the expected one.
    Changed(u64),
    Apply(ApplyError),
}

/// A request to add tokens to a customer's quota or prepaid credit.
#[derive(Clone, Debug)]
pub struct TopUpRequest {
    pub policy: String,
    /// The keys and values that pick the policy's bucket, such as `customer=acme`.
    pub values: Vec<(String, String)>,
    /// The tokens to add. A negative amount takes top-ups back.
    pub amount: i64,
    /// The idempotency key, such as an invoice number.
    pub id: String,
    /// When the unspent part of the top-up expires, by the wall-clock time that the regions agree on.
    pub expires: Option<Micros>,
    pub by: String,
    pub reason: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Batch {
    #[schemars(with = "Vec<Fields>", length(max = BATCH_MAX), transform = require_names)]
    customers: Vec<Value>,
}

/// Makes `name` required in the JSON Schema of each customer in a batch.
fn require_names(customers: &mut schemars::Schema) {
    let named = serde_json::json!({ "required": ["name"], "properties": { "name": Fields::name_schema() } });
    if let Some(items) = customers.get_mut("items") {
        *items = serde_json::json!({ "allOf": [items.take(), named] });
    }
}

/// The state that the billing endpoints' handlers share.
#[derive(Clone)]
pub(super) struct BackOffice {
    pub source: Arc<dyn CustomerSource>,
    pub access: Access,
    /// Limits the concurrent table scans to [`SCANS_MAX`].
    scans: Arc<Semaphore>,
}

/// The query string, as pairs of name and value.
pub(super) type Parameters = Query<Vec<(String, String)>>;

/// A member's routes for customers, usage, statements and the audit, to pass to [`router`](super::router).
pub fn routes(source: Arc<dyn CustomerSource>, access: Access) -> Router {
    Router::new()
        .route("/v1/customers", get(list).post(change_many))
        .route("/v1/customer-search", get(search::find))
        .route("/v1/customer-removals", post(removals::remove))
        .route("/v1/customers/{name}", get(show).put(change).patch(change).delete(change))
        .route("/v1/customers/{name}/activity", get(activity))
        .route("/v1/customers/{name}/restart", post(subscriptions::restart))
        .route("/v1/customers/{name}/scheduled/{id}/cancel", post(cancel))
        .route("/v1/customers/{name}/erase", post(erasure::erase))
        .route("/v1/buckets/{policy}/add", post(subscriptions::top_up))
        .route("/v1/customers/{name}/statement", get(super::statements::of_customer))
        .route("/v1/statements", get(super::statements::of_all))
        .route("/v1/usage", get(usage::list))
        .route("/v1/audit", get(audit::list))
        .with_state(BackOffice { source, access, scans: Arc::new(Semaphore::new(SCANS_MAX)) })
}

impl BackOffice {
    /// Runs a scan of all customers or usage rows on a blocking thread. On the async runtime, the scan would
    /// delay the task that renews the region's leases.
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        scan: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let permit = Arc::clone(&self.scans).acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || (scan(), drop(permit)).0).await;
        done.map_err(|_| {
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the daemon is stopping; ask another region")
        })
    }

    /// Checks that the client may change customers, and reads the query parameters `dry_run` and `reason`.
    pub(super) fn write_options(
        &self,
        peer: SocketAddr,
        query: &[(String, String)],
        headers: &HeaderMap,
    ) -> Result<WriteOptions, Problem> {
        self.access.check_customer_access(peer.ip(), headers)?;
        refuse_unknown_parameters(query, &["dry_run", "reason"])?;
        let flags: Vec<_> = query.iter().filter(|(key, _)| key == "dry_run").cloned().collect();
        let reason =
            parameter(query, "reason").filter(|reason| !reason.trim().is_empty()).map(checked_reason);
        let (by, reason) = (requester(&self.access, peer, headers), reason.transpose()?.unwrap_or_default());
        Ok(WriteOptions { by, reason, dry_run: flag(&flags, "dry_run")? })
    }

    /// Like [`Self::write_options`], and also returns the parameter `max_at_stake`: the most tokens of
    /// customers' money that the change may affect.
    pub(super) fn write_options_and_max_at_stake(
        &self,
        peer: SocketAddr,
        mut query: Vec<(String, String)>,
        headers: &HeaderMap,
    ) -> Result<(WriteOptions, u64), Problem> {
        self.access.check_customer_access(peer.ip(), headers)?;
        refuse_unknown_parameters(&query, &["dry_run", "max_at_stake", "reason"])?;
        let most = max_at_stake(parameter(&query, "max_at_stake"))?;
        query.retain(|(key, _)| key != "max_at_stake");
        Ok((self.write_options(peer, &query, headers)?, most))
    }
}

/// The last value of the query parameter `name`.
pub(super) fn parameter<'q>(query: &'q [(String, String)], name: &str) -> Option<&'q str> {
    query.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

/// Fails if the `query` has a parameter that is not among the `known` ones, and suggests the closest.
pub(super) fn refuse_unknown_parameters(query: &[(String, String)], known: &[&str]) -> Result<(), Problem> {
    let other = query.iter().find(|(key, _)| !known.contains(&key.as_str()));
    other.map_or(Ok(()), |(key, _)| {
        Err(bad_request(format!("{} is no parameter; {}", excerpt(key), did_you_mean(key, known))))
    })
}

pub(super) fn page_size(query: &[(String, String)]) -> Result<usize, Problem> {
    let size = parameter(query, "limit").map_or(Some(PAGE_DEFAULT), |text| text.parse().ok());
    size.filter(|size| (1..=PAGE_MAX).contains(size)).ok_or_else(|| {
        bad_request(format!("limit: is no size of a page; write 1 to {PAGE_MAX}, and follow `next`"))
    })
}

/// Converts the error of a read to an error response. Unlike [`refusal`], it joins the validation errors into
/// the message, and does not list them separately.
pub(super) fn query_problem(error: &ApplyError) -> Problem {
    if let ApplyError::Invalid(faults) = error { bad_request(faults.join("; ")) } else { refusal(error) }
}

async fn list(
    State(back_office): State<BackOffice>,
    Query(query): Parameters,
) -> Result<Json<CustomerPage>, Problem> {
    refuse_unknown_parameters(&query, &["plan", "after", "limit"])?;
    let (limit, source) = (page_size(&query)?, Arc::clone(&back_office.source));
    let page = back_office
        .scan(move || source.customers(parameter(&query, "plan"), parameter(&query, "after"), limit));
    page.await?.map(Json).map_err(|error| query_problem(&error))
}

async fn show(
    State(back_office): State<BackOffice>,
    Path(name): Path<String>,
    Query(query): Parameters,
) -> Result<Response, Problem> {
    let customer = back_office.source.customer(&name).map_err(|error| refusal(&error))?;
    let CustomerActivity { balances, denials, incomplete, .. } =
        back_office.source.activity(&name, TimeRange::of(&query)?).await.map_err(|error| refusal(&error))?;
    let (balances, denials, incomplete) = (Some(balances), Some(denials), Some(incomplete));
    Ok(with_etag(CustomerState { balances, denials, incomplete, ..customer }))
}

async fn activity(
    State(back_office): State<BackOffice>,
    Path(name): Path<String>,
    Query(query): Parameters,
) -> Result<Json<CustomerActivity>, Problem> {
    check_name(&name)?;
    back_office
        .source
        .activity(&name, TimeRange::of(&query)?)
        .await
        .map(Json)
        .map_err(|error| refusal(&error))
}

pub(super) fn check_name(name: &str) -> Result<(), Problem> {
    if name.len() > NAME_BYTES_MAX {
        let problem = format!("name: has {} bytes; a customer's has at most {NAME_BYTES_MAX}", name.len());
        return Err(Problem::new(StatusCode::BAD_REQUEST, problem));
    }
    Ok(())
}

/// A response with the customer as JSON, and its revision as the `ETag`.
pub(super) fn with_etag(customer: CustomerState) -> Response {
    ([(header::ETAG, format!("\"{}\"", customer.revision))], Json(customer)).into_response()
}

/// `PUT`, `PATCH` and `DELETE /v1/customers/{name}`.
async fn change(
    State(back_office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(name): Path<String>,
    Query(query): Parameters,
    (method, headers): (Method, HeaderMap),
    body: Bytes,
) -> Result<Response, Problem> {
    let options = back_office.write_options(peer, &query, &headers)?;
    let intent = if method == Method::PATCH { Intent::Patch } else { Intent::Replace };
    let action = match method {
        Method::DELETE => EditAction::Remove,
        _ => EditAction::Set(read(&body, r#"{"plan": "pro"}"#)?, intent),
    };
    let expected = match expected_version(&headers, "/v1/customers/NAME")? {
        Some(revision) => Expected::Revision(revision),
        None if headers.get(header::IF_NONE_MATCH).is_some_and(|tag| tag == "*") => Expected::Revision(0),
        None if method != Method::PUT || headers.contains_key(header::IF_MATCH) => Expected::Present,
        None => Expected::Any,
    };
    let edit = CustomerEdit { name: name.clone(), action, expected };
    let changed =
        back_office.source.edit(vec![edit], options).await.map_err(|error| problem(error, |_| "#".into()))?;
    // If this region has not applied the change from the Raft log yet, it cannot show the customer.
    let shown =
        back_office.source.customer(&name).ok().filter(|_| !changed.dry_run && method != Method::DELETE);
    Ok(shown.map_or_else(|| Json(changed).into_response(), with_etag))
}

async fn change_many(
    State(back_office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Query(query): Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<CustomersChanged>, Problem> {
    let options = back_office.write_options(peer, &query, &headers)?;
    let Batch { customers } = read(&body, r#"{"customers": [{"name": "acme", "plan": "pro"}]}"#)?;
    check_batch("#/customers", customers.len())?;
    let intent = if headers.contains_key(IMPORT_HEADER) { Intent::Import } else { Intent::Patch };
    let edit = |fields: Value| {
        let name = fields.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
        CustomerEdit { name, action: EditAction::Set(fields, intent), expected: Expected::Any }
    };
    let changed = back_office.source.edit(customers.into_iter().map(edit).collect(), options).await;
    changed.map(Json).map_err(|error| problem(error, |index| format!("#/customers/{index}")))
}

/// Refuses a list of more than [`BATCH_MAX`] customers. `pointer` is the list's JSON pointer in the body.
pub(super) fn check_batch(pointer: &str, size: usize) -> Result<(), Problem> {
    if size > BATCH_MAX {
        return Err(Problem::at(pointer, format!("has {size}; send at most {BATCH_MAX} at a time")));
    }
    Ok(())
}

async fn cancel(
    State(back_office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path((name, id)): Path<(String, String)>,
    Query(query): Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<CustomersChanged>, Problem> {
    let options =
        subscriptions::with_reason_from_body(&body, back_office.write_options(peer, &query, &headers)?)?;
    let no_id = |_| bad_request("id: is no number; give an `id` of the customer's `scheduled`".into());
    let action = EditAction::Cancel(id.parse().map_err(no_id)?);
    let changed =
        back_office.source.edit(vec![CustomerEdit { name, action, expected: Expected::Present }], options);
    changed.await.map(Json).map_err(|error| problem(error, |_| "#".into()))
}

/// Converts `error` to a response. `pointer` maps the index of an edit to its JSON pointer in the request
/// body.
fn problem(error: CustomerError, pointer: impl Fn(usize) -> String) -> Problem {
    let faults = match error {
        CustomerError::Invalid(faults) => faults,
        CustomerError::Apply(error) => return refusal(&error),
        CustomerError::Changed(revision) => {
            let detail = format!(
                "the customer has revision {revision}, not the expected one; read it and apply your change to that"
            );
            return Problem::new(StatusCode::PRECONDITION_FAILED, detail);
        }
    };
    let describe = |(index, FieldError { path, error }): (usize, FieldError)| {
        let pointer = path.iter().fold(pointer(index), |pointer, name| child(pointer, name));
        BodyError { pointer: Some(pointer), detail: error.to_string() }
    };
    let errors: Vec<BodyError> = faults.into_iter().map(describe).collect();
    let first =
        errors.first().map(|first| format!("{}: {}", first.pointer.as_deref().unwrap_or("#"), first.detail));
    bad_request(first.unwrap_or_default()).with_errors(errors)
}
