//! The endpoints for monthly statements of prepaid credit, as JSON or CSV. A *statement* has one credit
//! balance's opening amount, purchases, spending and closing amount in one month.

use super::customers::{
    BackOffice, Parameters, page_size, parameter, query_problem, refuse_unknown_parameters,
};
use super::handler::bad_request;
use crate::problem::Problem;
use crate::state::{CreditStatement, StatementPage};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};
use quorate_config::error::excerpt;
use quorate_config::spreadsheet::to_cell;
use std::sync::Arc;

/// How many credit balances a CSV export reads and encodes at a time.
const BALANCES_PER_CSV_CHUNK: usize = 2_000;

/// Selects monthly statements of prepaid credit. Months are written as in a [`CreditStatement`], such as
/// `2027-03`, so they can be compared as text.
#[derive(Clone, Debug, Default)]
pub struct StatementQuery {
    pub customer: Option<String>,
    pub policy: Option<String>,
    /// The first and the last month to include.
    pub from: Option<String>,
    pub to: Option<String>,
}

/// A snapshot of the selected statements, as a function that returns one page. Its arguments are the cursor
/// and the number of credit balances per page. It returns `None` if the cursor is invalid.
pub type StatementScan = Arc<dyn Fn(Option<&str>, usize) -> Option<StatementPage> + Send + Sync>;

pub(super) async fn of_all(
    State(back_office): State<BackOffice>,
    Query(query): Parameters,
) -> Result<Response, Problem> {
    answer(back_office, None, &query).await
}

pub(super) async fn of_customer(
    State(back_office): State<BackOffice>,
    Path(name): Path<String>,
    Query(query): Parameters,
) -> Result<Response, Problem> {
    answer(back_office, Some(name), &query).await
}

/// Serves the statements of one `customer`, or of all: one page as JSON, or all pages as CSV.
async fn answer(
    back_office: BackOffice,
    customer: Option<String>,
    query: &[(String, String)],
) -> Result<Response, Problem> {
    refuse_unknown_parameters(query, &["policy", "from", "to", "after", "limit", "format"])?;
    let (from, to, policy) =
        (month(query, "from")?, month(query, "to")?, parameter(query, "policy").map(str::to_owned));
    if from.is_some() && to.is_some() && from > to {
        return Err(bad_request("from: is later than `to`; swap them".into()));
    }
    let selected = StatementQuery { customer, policy, from, to };
    let scan = back_office.source.statements(selected).map_err(|error| query_problem(&error))?;
    let page = move |after: Option<String>, limit: usize| {
        let (back_office, scan) = (back_office.clone(), Arc::clone(&scan));
        async move {
            let page = back_office.scan(move || scan(after.as_deref(), limit)).await?;
            page.ok_or_else(|| bad_request("after: is no cursor; send the `next` of the last page".into()))
        }
    };
    match parameter(query, "format") {
        None | Some("json") => {
            Ok(Json(page(parameter(query, "after").map(str::to_owned), page_size(query)?).await?)
                .into_response())
        }
        Some("csv") => {
            let rows = stream::try_unfold((Some(None), page), |(after, page)| async move {
                let Some(after) = after else { return Ok(None) };
                let found =
                    page(after, BALANCES_PER_CSV_CHUNK).await.map_err(|_| std::io::ErrorKind::Interrupted)?;
                Ok::<_, std::io::Error>(Some((
                    csv(found.statements.iter().map(cells)),
                    (found.next.map(Some), page),
                )))
            });
            let names = ["customer", "policy", "values", "month"].into_iter().chain(CreditStatement::AMOUNTS);
            let head = csv(std::iter::once(names.chain(["final"]).map(str::to_owned).collect()));
            let body = Body::from_stream(stream::iter([Ok(head)]).chain(rows));
            Ok(([(header::CONTENT_TYPE, "text/csv; charset=utf-8")], body).into_response())
        }
        Some(_) => Err(bad_request("format: is unknown; write json or csv".into())),
    }
}

fn month(query: &[(String, String)], name: &str) -> Result<Option<String>, Problem> {
    let Some(text) = parameter(query, name) else { return Ok(None) };
    let is_month =
        text.len() == "2027-03".len() && quorate_config::customers::time(&format!("{text}-01")).is_ok();
    let problem = || bad_request(format!("{name}: {} is no month; write one such as 2027-03", excerpt(text)));
    is_month.then(|| Some(text.to_owned())).ok_or_else(problem)
}

/// The cells of a statement's CSV row.
fn cells(of: &CreditStatement) -> Vec<String> {
    let texts =
        [&of.customer, &of.policy, &of.values_text(), &of.month].map(|text| to_cell(text).into_owned());
    texts
        .into_iter()
        .chain(of.amounts().map(|tokens| tokens.to_string()))
        .chain([of.is_final.to_string()])
        .collect()
}

/// Encodes rows as CSV (RFC 4180).
fn csv(mut rows: impl Iterator<Item = Vec<String>>) -> Vec<u8> {
    let mut out = csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).from_writer(Vec::new());
    // Writing rows of equal length to memory does not fail.
    let _ = rows.try_for_each(|row| out.write_record(row));
    out.into_inner().unwrap_or_default()
}
