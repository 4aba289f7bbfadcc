//! A customer's history, in words.

use super::customers::time_text;
use super::dated;
use quorate_config::customers::to_text;
use quorate_pool::{ChangeNote, Corrected, CustomerEventKind, HISTORY_MAX, HistoryChange, Pool};
use quorate_quota::customers::CustomerId;
use quorate_server::state::{CustomerHistoryEntry, UnitState, amount_text, rfc3339};

/// Newest first.
pub(super) fn of(pool: &Pool, customer: CustomerId) -> Vec<CustomerHistoryEntry> {
    let mut expiries = dated::history(pool, customer);
    expiries.sort_by_key(|(at, _)| *at);
    // Regions' clocks may differ, so the changes keep the order of the log.
    let mut history = Vec::new();
    for (change, note) in pool.customer_history(customer) {
        let Some(change) = describe(pool, &change) else { continue };
        let later = expiries.partition_point(|(at, _)| *at <= note.at);
        history.extend(expiries.drain(later..).rev().map(|(_, expiry)| expiry).chain([entry(change, note)]));
    }
    history.extend(expiries.into_iter().rev().map(|(_, expiry)| expiry));
    history.truncate(HISTORY_MAX);
    history
}

fn entry(change: String, note: &ChangeNote) -> CustomerHistoryEntry {
    let (by, region, reason) = (note.by.clone(), note.region.clone(), note.reason.clone());
    CustomerHistoryEntry { at: note.at_ms().map(rfc3339), by, region, reason, change }
}

fn shown(pool: &Pool, policy: &str, tokens: u64) -> String {
    let unit = pool.policies().find(|of| *of.policy.name == *policy).and_then(|of| UnitState::of(of.policy));
    amount_text(unit.as_ref(), tokens)
}

fn describe(pool: &Pool, change: &HistoryChange) -> Option<String> {
    match change {
        HistoryChange::Made(change) => made(pool, change),
        HistoryChange::Repeated(change) => match &**change {
            CustomerEventKind::Restarted { id } => {
                Some(format!("the restart with the id {id} was repeated, and changed nothing"))
            }
            CustomerEventKind::TopUp { policy, id, .. }
            | CustomerEventKind::TakenBack { policy, id, .. }
            | CustomerEventKind::DatedTopUp { policy, id, .. } => {
                Some(format!("the top-up of {policy} with the id {id} was repeated, and changed nothing"))
            }
            _ => None,
        },
        HistoryChange::Corrected(corrected) => {
            let Corrected { policy, values, left } = &**corrected;
            let left = left.map(|left| shown(pool, policy, left.floor().unsigned_abs()));
            let done = left.map_or("reset".into(), |left| format!("set to {left} left"));
            Some(format!("{policy} was {done}, for {values}"))
        }
    }
}

/// `None` for an expiry, which [`dated::history`] tells with its amount.
fn made(pool: &Pool, change: &CustomerEventKind) -> Option<String> {
    let shown = |policy: &str, tokens: u64| shown(pool, policy, tokens);
    Some(match change {
        CustomerEventKind::Expired { .. } => return None,
        CustomerEventKind::DatedTopUp { policy, amount, id, expires } => {
            let done = if *amount < 0 { "taken back from" } else { "added to" };
            format!(
                "{} {done} {policy} until {}, with the id {id}",
                shown(policy, amount.unsigned_abs()),
                time_text(*expires)
            )
        }
        CustomerEventKind::Removed => "removed".into(),
        CustomerEventKind::TopUp { policy, amount, id } => {
            format!("{} added to {policy}, with the id {id}", shown(policy, *amount))
        }
        CustomerEventKind::TakenBack { policy, amount, id } => {
            format!("{} taken back from {policy}, with the id {id}", shown(policy, *amount))
        }
        CustomerEventKind::Restarted { id } => format!("restarted, with the id {id}"),
        CustomerEventKind::Set(terms) => {
            let plan = terms.plan.as_ref().map_or("no plan".into(), |plan| format!("plan {plan}"));
            let anchor = terms.anchor.map(|anchor| format!("anchor {}", time_text(anchor)));
            let limits = terms.limits.iter().map(|(policy, amount)| {
                format!("{policy}: {}", to_text(*amount, |tokens| shown(policy, tokens)))
            });
            let parts = [plan]
                .into_iter()
                .chain(anchor)
                .chain(terms.is_suspended.then(|| "suspended".into()))
                .chain(limits);
            parts.collect::<Vec<_>>().join(", ")
        }
    })
}
