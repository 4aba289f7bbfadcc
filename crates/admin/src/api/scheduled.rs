//! Describes the changes of a customer's plan or limits that are scheduled for a date, as JSON and in words.

use super::customers::time_text;
use quorate_config::customers::{settings_to_json, to_text};
use quorate_pool::ScheduledChangesWithNotes;
use quorate_quota::customers::{CustomerTerms, ScheduledChange, Setting};
use quorate_server::state::{ScheduledState, UnitState, amount_text};

/// Looks up a policy's display unit by the policy's name.
pub(super) type Units<'a> = &'a dyn Fn(&str) -> Option<UnitState>;

/// The scheduled changes of a customer with these `terms`, as the admin API shows them.
pub(super) fn states(
    noted: &ScheduledChangesWithNotes,
    terms: &CustomerTerms,
    units: Units<'_>,
) -> Vec<ScheduledState> {
    let (scheduled, lasting) = (&noted.scheduled, noted.scheduled.lasting(terms));
    let json = |settings: &[Setting]| {
        serde_json::from_value(settings_to_json(settings, time_text)).unwrap_or_default()
    };
    let state = |change: &ScheduledChange| {
        let hidden = change.settings.iter().filter(|_| change.is_running());
        let end = match scheduled.after_end_of(change.id, terms) {
            Some(after) => format!(", then {}", words(&after, units)),
            None if change.until.is_some() => ", but a later change ends it sooner".into(),
            None => String::new(),
        };
        let note = noted.notes.get(&change.id).cloned().unwrap_or_default();
        ScheduledState {
            id: change.id,
            at: change.at.map(time_text),
            until: change.until.map(time_text),
            period_end: change.awaits_period_end,
            set: json(&change.settings),
            before: json(&Vec::from_iter(hidden.map(|field| field.value_in(&lasting)))),
            change: describe(change, units) + &end,
            by: note.by.clone(),
            reason: note.reason.clone(),
        }
    };
    scheduled.changes().iter().map(state).collect()
}

/// A scheduled change in words, such as `plan pro from … until …`.
pub(super) fn describe(change: &ScheduledChange, units: Units<'_>) -> String {
    let times = [("from", change.at), ("until", change.until)];
    let times = times.into_iter().filter_map(|(word, time)| Some(format!("{word} {}", time_text(time?))));
    Vec::from_iter([words(&change.settings, units)].into_iter().chain(times)).join(" ")
}

/// A customer's `settings` in words, such as `plan pro, suspended`.
pub(super) fn words(settings: &[Setting], units: Units<'_>) -> String {
    let words = settings.iter().map(|setting| match setting {
        Setting::Plan(Some(plan)) => format!("plan {plan}"),
        Setting::Plan(None) => "no plan".into(),
        Setting::Anchor(Some(anchor)) => format!("anchor {}", time_text(*anchor)),
        Setting::Anchor(None) => "no anchor".into(),
        Setting::Suspended(true) => "suspended".into(),
        Setting::Suspended(false) => "active".into(),
        Setting::Limit(policy, Some(amount)) => {
            let unit = units(policy);
            format!("{policy}: {}", to_text(*amount, |tokens| amount_text(unit.as_ref(), tokens)))
        }
        Setting::Limit(policy, None) => format!("{policy}: no limit of its own"),
    });
    Vec::from_iter(words).join(", ")
}
