//! `GET /v1/usage`: exports usage for billing, as JSON or CSV. A usage *row* has the tokens that one bucket
//! has used in one quota window, current or past.

use super::customers::{BackOffice, Parameters, TimeRange, page_size, parameter, query_problem};
use super::handler::bad_request;
use crate::problem::Problem;
use crate::state::{UsagePage, UsageState};
use axum::Json;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use futures::stream;
use quorate_config::customers::has_offset;
use quorate_config::spreadsheet::to_cell;
use quorate_quota::amount::Micros;
use std::borrow::Cow;
use std::sync::Arc;

/// The endpoint's reserved query parameters. Any other parameter filters by a key that policies match, such
/// as `model`.
const OWN: &[&str] = &["policy", "customer", "from", "to", "after", "limit", "format"];
/// The CSV columns that come after the policy's name and the values of its keys.
const COLUMNS: [&str; 7] = ["start", "end", "used", "limit", "final", "lost", "incomplete"];
/// The last CSV columns. They count tokens that were charged as an estimate: still unsettled (`held`), or
/// refunded because nobody settled them (`abandoned`).
const ESTIMATE_COLUMNS: [&str; 2] = ["held", "abandoned"];
/// The two names of the CSV column with the customer's plan. The second is used if a policy has a key called
/// `plan`.
const PLAN_COLUMN: [&str; 2] = ["plan", "customer.plan"];
/// The response header with the number of gaps (periods for which usage may be missing), since a CSV body has
/// no place for them.
pub const GAPS_HEADER: &str = "usage-gaps";
/// The response header which says that rows that are not final may lack the latest requests. It is the CSV
/// form of [`UsagePage::stale`].
pub const STALE_HEADER: &str = "usage-stale";

/// The query parameters of `GET /v1/usage`, which select usage rows.
#[derive(Clone, Debug, Default)]
pub struct UsageQuery {
    pub policy: Option<String>,
    /// Selects one customer's rows. The name is compared with the value of each policy's `customer_key`, or
    /// else of its key `customer`.
    pub customer: Option<String>,
    /// The remaining query parameters: mostly other keys, with the values that a row must have.
    pub values: Vec<(String, String)>,
    /// `from` and `to` bound the quota windows to include. The parameter [`Self::SELECT_BY`] says which end
    /// of a window they apply to.
    pub from: Option<Micros>,
    pub to: Option<Micros>,
    /// Whether `from` and `to` were each written without a UTC offset, and so are in each policy's time zone.
    pub bounds_lack_utc_offset: [bool; 2],
}

impl UsageQuery {
    /// The two names of the parameter that selects rows which have used at least a given fraction of their
    /// limit. If a policy has a key with the short name, the key takes precedence. So this parameter and the
    /// next three arrive among the [values](Self::values).
    pub const ABOVE: [&str; 2] = ["above", "used.above"];
    /// The two names of the parameter that selects rows with fewer than a given number of tokens left.
    pub const LEFT_BELOW: [&str; 2] = ["left_below", "used.left_below"];
    /// The two names of the parameter that groups rows by some keys, and sums each group.
    pub const SUM_BY: [&str; 2] = ["sum_by", "used.sum_by"];
    /// The two names of the parameter that says whether `from` and `to` select windows by their `end`, their
    /// `start`, or any `overlap`.
    pub const SELECT_BY: [&str; 2] = ["select_by", "used.select_by"];
}

/// A snapshot of the usage rows that a query has selected. Each call may scan all rows.
pub trait UsageScan: Send + Sync {
    /// Up to `limit` rows that follow the cursor `after`. `None` if the cursor is invalid.
    fn page(&self, after: Option<&str>, limit: usize) -> Option<UsagePage>;

    /// The attribute keys that become CSV columns: those that the selected rows have, or that the selected
    /// policies would give them.
    fn keys(&self) -> Vec<String>;

    /// The number of rows that an export encodes at a time.
    fn chunk(&self) -> usize;
}

pub(super) async fn list(
    State(back_office): State<BackOffice>,
    Query(query): Parameters,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let accepts_csv =
        headers.get(header::ACCEPT).is_some_and(|kinds| kinds.as_bytes().starts_with(b"text/csv"));
    let is_csv = match parameter(&query, "format") {
        None => accepts_csv,
        Some(format @ ("csv" | "json")) => format == "csv",
        Some(_) => return Err(bad_request("format: is unknown; write json or csv".into())),
    };
    let (selected, source) = (selection(&query)?, Arc::clone(&back_office.source));
    let scan: Arc<dyn UsageScan> = back_office
        .scan(move || source.usage(selected))
        .await?
        .map_err(|error| query_problem(&error))?
        .into();
    // CSV without a `limit` streams all pages. If an export ended after the first page, invoices would go
    // missing.
    let is_whole = is_csv && parameter(&query, "limit").is_none();
    let (after, size) = (
        parameter(&query, "after").map(str::to_owned),
        if is_whole { scan.chunk() } else { page_size(&query)? },
    );
    let first = page(&back_office, &scan, after, size).await?;
    if !is_csv {
        return Ok(Json(first).into_response());
    }
    let keys = Arc::new(
        back_office
            .scan({
                let scan = Arc::clone(&scan);
                move || scan.keys()
            })
            .await?,
    );
    let (head, next) = (csv(&first.usage, &keys, true), first.next);
    let mut fields =
        HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static("text/csv; charset=utf-8"))]);
    fields.insert(GAPS_HEADER, first.gaps.len().into());
    if !first.stale.is_empty() {
        fields.insert(STALE_HEADER, HeaderValue::from_static("true"));
    }
    fields.extend(
        next.as_ref()
            .filter(|_| !is_whole)
            .and_then(|next| link(&query, next))
            .map(|link| (header::LINK, link)),
    );
    let rest = stream::try_unfold(next.filter(|_| is_whole), move |after| {
        let (back_office, scan, keys) = (back_office.clone(), Arc::clone(&scan), Arc::clone(&keys));
        async move {
            let Some(after) = after else { return Ok(None) };
            let chunk = move || {
                scan.page(Some(&after), scan.chunk()).map(|page| (csv(&page.usage, &keys, false), page.next))
            };
            back_office.scan(chunk).await.map_err(|_| std::io::Error::from(std::io::ErrorKind::Interrupted))
        }
    });
    Ok((fields, Body::from_stream(stream::iter([Ok(head)]).chain(rest))).into_response())
}

fn selection(query: &[(String, String)]) -> Result<UsageQuery, Problem> {
    let text = |name| parameter(query, name).map(str::to_owned);
    let values = query.iter().filter(|(key, _)| !OWN.contains(&key.as_str())).cloned().collect();
    let TimeRange { from, to } = TimeRange::of(query)?;
    let bounds_lack_utc_offset =
        ["from", "to"].map(|name| parameter(query, name).is_some_and(|time| !has_offset(time)));
    Ok(UsageQuery {
        policy: text("policy"),
        customer: text("customer"),
        values,
        from,
        to,
        bounds_lack_utc_offset,
    })
}

async fn page(
    back_office: &BackOffice,
    scan: &Arc<dyn UsageScan>,
    after: Option<String>,
    size: usize,
) -> Result<UsagePage, Problem> {
    let scan = Arc::clone(scan);
    let page = back_office.scan(move || scan.page(after.as_deref(), size)).await?;
    page.ok_or_else(|| bad_request("after: is no cursor; send the `next` of the last page".into()))
}

/// The `Link` header (RFC 8288) that leads to the page at the cursor `next`.
fn link(query: &[(String, String)], next: &str) -> Option<HeaderValue> {
    let mut link = url::form_urlencoded::Serializer::new(String::new());
    link.extend_pairs(query.iter().filter(|(key, _)| key != "after")).append_pair("after", next);
    HeaderValue::from_str(&format!("<?{}>; rel=\"next\"", link.finish())).ok()
}

/// Encodes `rows` as CSV (RFC 4180), with a column for each of `keys`.
fn csv(rows: &[UsageState], keys: &[String], has_header: bool) -> Vec<u8> {
    let mut out = csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).from_writer(Vec::new());
    // Writing rows of equal length to memory does not fail.
    if has_header {
        let plan = PLAN_COLUMN[usize::from(keys.iter().any(|key| key == PLAN_COLUMN[0]))];
        let is_taken = |key: &str| {
            key == "policy" || key == plan || COLUMNS.contains(&key) || ESTIMATE_COLUMNS.contains(&key)
        };
        let keys = keys
            .iter()
            .map(|key| if is_taken(key) { format!("values.{key}") } else { to_cell(key).into_owned() });
        let rest = COLUMNS.into_iter().chain([plan]).chain(ESTIMATE_COLUMNS).map(str::to_owned);
        let _ = out.write_record(["policy".to_owned()].into_iter().chain(keys).chain(rest));
    }
    for row in rows {
        let values = keys.iter().map(|key| row.values.get(key).map_or("", String::as_str));
        let texts = [&*row.policy].into_iter().chain(values).map(to_cell);
        let times = [&row.start, &row.end].map(|time| time.clone().unwrap_or_default());
        let lost = to_cell(&row.lost.join(" ")).into_owned();
        let rest = [
            row.used.to_string(),
            row.limit.map(|limit| limit.to_string()).unwrap_or_default(),
            row.is_final.to_string(),
            lost,
            row.incomplete.to_string(),
            to_cell(row.plan.as_deref().unwrap_or_default()).into_owned(),
            row.held.to_string(),
            row.abandoned.to_string(),
        ];
        let _ =
            out.write_record(texts.chain(times.into_iter().chain(rest).map(Cow::Owned)).map(Cow::into_owned));
    }
    out.into_inner().unwrap_or_default()
}
