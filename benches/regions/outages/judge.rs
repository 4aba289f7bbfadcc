//! Compares a policy's answers with the reference limiter, and with the bound.

use super::callers::{Call, Outcome, Tenant};
use super::rows::{Limit, Row};
use super::site::RTT;
use super::traces::Traffic;
use crate::reference::Reference;
use crate::support::meter::{Admitted, Bound};
use jiff::Timestamp;
use quorate_quota::amount::{Micros, Rate, Tokens};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub const COLUMNS: [&str; 8] = [
    "requests within the limit",
    "denied",
    "denied before",
    "last refusal",
    "without decisions",
    "waited",
    "tokens above the bound",
    "usage - callers' count",
];
/// A region's window may begin this much later than the callers'.
const WINDOW_LAG: Duration = Duration::from_secs(5);

/// The bound and usage cover the whole run, and the other figures the calls since `from`.
pub fn cells(row: &Row, calls: &[Call], from: Instant, usage: Option<i64>) -> [String; COLUMNS.len()] {
    let mut tenants = BTreeMap::<Tenant, Vec<&Call>>::new();
    for call in calls {
        tenants.entry(call.tenant).or_default().push(call);
    }
    let lawful = tenants.values().flat_map(|calls| lawful(row.limit, calls));
    let (before, since): (Vec<_>, Vec<_>) = lawful.partition(|call| call.sent < from);
    let is_denied = |call: &Call| call.outcome != Outcome::Admitted;
    let refusals = since.iter().filter(|call| matches!(call.outcome, Outcome::Refused | Outcome::Undecided));
    let counted = admitted_tokens(calls);
    [
        since.len().to_string(),
        share(&since, is_denied),
        share(&before, is_denied),
        refusals.map(|call| call.sent - from).max().map_or("none".into(), seconds),
        if row.traffic == Traffic::Steady { seconds(longest_silence(&since, from)) } else { String::new() },
        share(&since, |call| call.answered - call.sent >= RTT),
        tenants.values().map(|calls| excess(row, calls)).sum::<u64>().to_string(),
        usage.map(|used| format!("{:+} of {counted}", used - counted)).unwrap_or_default(),
    ]
}

pub fn admitted_tokens(calls: &[Call]) -> i64 {
    calls.iter().filter(|call| call.outcome == Outcome::Admitted).map(|call| i64::from(call.cost)).sum()
}

/// The calls of one tenant that an ideal limiter admits.
fn lawful<'a>(limit: Limit, calls: &[&'a Call]) -> Vec<&'a Call> {
    let rate = match limit {
        Limit::Rate(rate) => Rate::per_second(rate.amount.into()).mul_div(1, rate.per_seconds.into()),
        _ => Rate::ZERO,
    };
    let mut by_window = BTreeMap::new();
    let is_lawful = |call: &&Call| {
        let unused = || Reference::new(Tokens::whole(limit.capacity().into()), rate);
        let ideal = by_window.entry(window(limit, call.sent)).or_insert_with(unused);
        ideal
            .advance(Micros::from_duration(call.sent - calls[0].sent))
            .admit(Tokens::whole(call.cost.into()), None)
    };
    calls.iter().copied().filter(is_lawful).collect()
}

/// The tokens that one tenant has certainly got above its limit and overshoot.
fn excess(row: &Row, calls: &[&Call]) -> u64 {
    let most = row.limit.capacity() + row.overshoot();
    let admitted = calls.iter().filter(|call| call.outcome == Outcome::Admitted);
    if let Limit::Rate(bound) = row.limit {
        let admitted =
            admitted.map(|call| Admitted { sent: call.sent, answered: call.answered, cost: call.cost });
        return Bound { burst: most, ..bound }.tokens_above(&Vec::from_iter(admitted));
    }
    let mut windows = BTreeMap::<i64, u64>::new();
    for call in admitted {
        let latest = window(row.limit, call.answered);
        if window(row.limit, call.sent - WINDOW_LAG) == latest {
            *windows.entry(latest).or_default() += u64::from(call.cost);
        }
    }
    windows.values().map(|used| used.saturating_sub(most.into())).sum()
}

/// A number that changes with the quota's window.
fn window(limit: Limit, at: Instant) -> i64 {
    let wall = Timestamp::now() - at.elapsed();
    match limit {
        Limit::Minute(_) => wall.as_second() / 60,
        Limit::Month(_) => jiff::tz::Offset::UTC.to_datetime(wall).month().into(),
        Limit::Rate(_) | Limit::Prepaid(_) => 0,
    }
}

fn longest_silence(calls: &[&Call], from: Instant) -> Duration {
    let decided = calls.iter().filter(|call| call.outcome != Outcome::Undecided).map(|call| call.answered);
    let end = calls.iter().map(|call| call.sent).max();
    let mut times = Vec::from_iter(decided.chain([from]).chain(end));
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

fn share(calls: &[&Call], is_counted: impl Fn(&Call) -> bool) -> String {
    match calls.iter().filter(|call| is_counted(call)).count() {
        _ if calls.is_empty() => "no requests".into(),
        0 => "0".into(),
        count => format!("{:.2}%", 100.0 * count as f64 / calls.len() as f64),
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}
