//! Embeds the history in the report as JSON. Requests are stored in columns, which takes a third of the
//! space.

use crate::invariants::Judgement;
use crate::oracle::{History, Outcome, Request};
use serde::Serialize;

/// A larger history is thinned, so that the report stays below 3 MB.
const BYTES_MAX: usize = 2_300_000;
/// Thinning spares the requests within breaches, unless there are more than this.
const BREACH_REQUESTS_MAX: usize = 20_000;
const BEGIN: &str = r#"<script type="application/json" id="history">"#;
/// Cannot occur inside the JSON, where `<` is escaped.
const END: &str = "</script>";

#[derive(Clone, Debug, Default, Serialize)]
struct Embedded {
    /// The history without its requests, and without what only the judges of reasons and customers read.
    history: History,
    requests: Columns,
    /// The original numbers of requests and samples, if the history was thinned.
    thinned: Option<(usize, usize)>,
    judged: Vec<Judgement>,
}

/// One column per request field. Times are in microseconds, costs in micro-tokens.
#[derive(Clone, Debug, Default, Serialize)]
struct Columns {
    region: Vec<usize>,
    limit: Vec<usize>,
    cost: Vec<i64>,
    sent: Vec<i64>,
    answered: Vec<i64>,
    /// One [`letter`] per request.
    outcome: String,
}

impl Columns {
    fn of<'a>(requests: impl IntoIterator<Item = &'a Request>) -> Self {
        let mut columns = Self::default();
        for request in requests {
            columns.region.push(request.region);
            columns.limit.push(request.limit);
            columns.cost.push(request.cost.0);
            columns.sent.push(request.sent.0);
            columns.answered.push(request.answered.0);
            columns.outcome.push(letter(request.outcome));
        }
        columns
    }
}

fn letter(outcome: Outcome) -> char {
    match outcome {
        Outcome::Allowed => 'a',
        Outcome::Denied => 'd',
        Outcome::Unavailable => 'u',
        Outcome::Unknown => 'n',
    }
}

/// Returns the script element with the history, and the number of requests that it kept.
pub(super) fn embed(history: &History, judged: &[Judgement]) -> (String, usize) {
    let bare = |every: usize| History {
        requests: Vec::new(),
        objections: Default::default(),
        undelivered: Default::default(),
        ledger: None,
        accounts: history.accounts.iter().filter(|account| account.usage.is_some()).cloned().collect(),
        samples: history.samples.iter().step_by(every).cloned().collect(),
        ..history.clone()
    };
    let in_breach: Vec<bool> = history.requests.iter().map(|r| is_in_a_breach(r, judged)).collect();
    let keep_breaches = in_breach.iter().filter(|in_breach| **in_breach).count() <= BREACH_REQUESTS_MAX;
    let mut every = 1;
    loop {
        let kept: Vec<&Request> = (0..)
            .zip(history.requests.iter().zip(&in_breach))
            .filter(|(i, (_, in_breach))| i % every == 0 || (keep_breaches && **in_breach))
            .map(|(_, (request, _))| request)
            .collect();
        let embedded = Embedded {
            history: bare(every),
            requests: Columns::of(kept.iter().copied()),
            thinned: (every > 1).then_some((history.requests.len(), history.samples.len())),
            judged: judged.to_vec(),
        };
        let json = serde_json::to_string(&embedded).unwrap_or_default().replace('<', "\\u003c");
        if json.len() <= BYTES_MAX || every > history.requests.len().max(history.samples.len()) {
            return (format!("{BEGIN}{json}{END}"), kept.len());
        }
        every = every.max(json.len() * every / BYTES_MAX) + 1;
    }
}

fn is_in_a_breach(request: &Request, judged: &[Judgement]) -> bool {
    judged.iter().flat_map(|j| j.verdict.breaches()).any(|breach| {
        breach.limit.is_none_or(|limit| limit == request.limit)
            && request.sent <= breach.span.1
            && request.answered >= breach.span.0
    })
}
