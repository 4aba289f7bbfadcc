//! Describes the recent changes of policies and customers, and the recent bucket resets, for the journal of
//! events that operators see.

use crate::overview::now_ms;
use quorate_config::error::excerpt;
use quorate_pool::{ChangeNote, CustomerEvent, CustomerEventKind, Pool, ResetNote};
use quorate_server::state::{UnitState, amount_text, rfc3339};
use std::collections::BTreeMap;

/// A message includes the time of the change only if the region notices it more than this late.
const LATE_MS: u64 = 10_000;

/// A message for each policy change after the version `seen`, by version.
pub fn changes_after(pool: &Pool, seen: u64) -> BTreeMap<u64, String> {
    let changes = pool.trail().changes().take_while(|change| change.version > seen);
    let described = changes.filter(|change| !change.note.by.is_empty()).map(|change| {
        let done =
            change.note.restores.map_or("applied".into(), |old| format!("restored from version {old}"));
        (
            change.version,
            format!("policies version {} is in force, {done} {}", change.version, attribution(&change.note)),
        )
    });
    described.collect()
}

/// A message for each bucket reset, give-back or order in the audit trail after the number `seen`, by number.
pub fn resets_after(pool: &Pool, seen: u64) -> BTreeMap<u64, String> {
    let noted = pool.trail().resets().filter(|(number, _)| *number > seen);
    noted.map(|(number, reset)| (number, describe(pool, reset))).collect()
}

/// A message for each change of customers after the revision `seen`, by revision.
pub fn customer_changes_after(pool: &Pool, seen: u64) -> BTreeMap<u64, String> {
    let describe = |CustomerEvent { revision, customer, count, change, note }: &CustomerEvent| {
        let done = match change {
            CustomerEventKind::Expired { policy } if *count == 1 => {
                format!("had credit of `{policy}` expire")
            }
            CustomerEventKind::Expired { .. } => format!("and {} more had credit expire", count - 1),
            _ if *count > 1 => format!("and {} more were changed", count - 1),
            CustomerEventKind::Set(_) => "was changed".into(),
            CustomerEventKind::Scheduled(_) => "had a change scheduled".into(),
            CustomerEventKind::Cancelled(_) => "had a scheduled change cancelled".into(),
            CustomerEventKind::Removed => "was removed".into(),
            CustomerEventKind::TopUp { policy, .. }
            | CustomerEventKind::DatedTopUp { policy, amount: 1.., .. } => {
                format!("got a top-up of `{policy}`")
            }
            CustomerEventKind::TakenBack { policy, .. } | CustomerEventKind::DatedTopUp { policy, .. } => {
                format!("had a top-up of `{policy}` taken back")
            }
            CustomerEventKind::Restarted { .. } => "was restarted".into(),
        };
        (
            *revision,
            format!("the customer {} {done} {}", excerpt(customer), attribution(note).trim_start())
                .trim_end()
                .into(),
        )
    };
    pool.customer_events().take_while(|event| event.revision > seen).map(describe).collect()
}

fn describe(pool: &Pool, reset @ ResetNote { policy, values, left, note, .. }: &ResetNote) -> String {
    if let Some(order) = reset.order() {
        return format!("{order} {}", attribution(note));
    }
    if reset.is_give_back() {
        return format!(
            "`{}`: what was withheld was given back {}",
            policy.replace(", ", "`, `"),
            attribution(note)
        );
    }
    let unit = pool
        .policies()
        .find(|view| *view.policy.name == **policy)
        .and_then(|view| UnitState::of(view.policy));
    let done = left.map_or_else(
        || "reset".into(),
        |left| format!("set to {}", amount_text(unit.as_ref(), left.floor())),
    );
    format!("`{policy}`: the bucket {values} was {done} {}", attribution(note))
}

/// Who made a change, where, when and why.
fn attribution(note: &ChangeNote) -> String {
    let late = note.at_ms().filter(|at_ms| now_ms().saturating_sub(*at_ms) > LATE_MS);
    let late = late.map(rfc3339).unwrap_or_default();
    let parts = [("by ", &note.by), (" via ", &note.region), (" at ", &late), (": ", &note.reason)];
    parts.into_iter().filter(|(_, text)| !text.is_empty()).flat_map(|(lead, text)| [lead, text]).collect()
}
