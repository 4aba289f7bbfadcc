//! Describes one customer's history for an operator: the changes of its plan and limits, its top-ups, and the
//! expiries of its credit.

use super::customers::time_text;
use super::{expiring_credit, scheduled};
use quorate_pool::{ChangeNote, Corrected, CustomerEventKind, CustomerHistoryEvent, HISTORY_MAX, Pool};
use quorate_quota::customers::{CustomerId, CustomerTerms, Setting};
use quorate_server::state::{CustomerHistoryEntry, UnitState, amount_text, rfc3339};

/// The customer's history, newest first.
pub(super) fn entries(pool: &Pool, customer: CustomerId) -> Vec<CustomerHistoryEntry> {
    let mut expiries = expiring_credit::history(pool, customer);
    expiries.sort_by_key(|(at, _)| *at);
    // Regions' clocks may differ, so the changes stay in the order of the Raft log and are not sorted by
    // time.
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

fn unit(pool: &Pool, policy: &str) -> Option<UnitState> {
    UnitState::of(pool.policies().find(|of| *of.policy.name == *policy)?.policy)
}

/// An amount of `tokens` as text, in the policy's unit if it has one.
fn shown(pool: &Pool, policy: &str, tokens: u64) -> String {
    amount_text(unit(pool, policy).as_ref(), tokens)
}

fn describe(pool: &Pool, change: &CustomerHistoryEvent) -> Option<String> {
    match change {
        CustomerHistoryEvent::Made(change) => describe_event(pool, change),
        CustomerHistoryEvent::Repeated(change) => match &**change {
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
        CustomerHistoryEvent::Corrected(corrected) => {
            let Corrected { policy, values, left } = &**corrected;
            let left = left.map(|left| shown(pool, policy, left.floor().unsigned_abs()));
            let done = left.map_or("reset".into(), |left| format!("set to {left} left"));
            Some(format!("{policy} was {done}, for {values}"))
        }
    }
}

/// Describes a change in words. `None` for an expiry, which [`expiring_credit::history`] describes with its
/// amount.
fn describe_event(pool: &Pool, change: &CustomerEventKind) -> Option<String> {
    let shown = |policy: &str, tokens: u64| shown(pool, policy, tokens);
    let units = &|policy: &str| unit(pool, policy);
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
            scheduled::words(&terms.settings(&CustomerTerms::default(), &[Setting::Plan(None)]), units)
        }
        CustomerEventKind::Scheduled(change) => format!("scheduled: {}", scheduled::describe(change, units)),
        CustomerEventKind::Cancelled(change) if change.is_running() => {
            format!("cancelled: the end of {}", scheduled::describe(change, units))
        }
        CustomerEventKind::Cancelled(change) => format!("cancelled: {}", scheduled::describe(change, units)),
    })
}
