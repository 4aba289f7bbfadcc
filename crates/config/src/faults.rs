//! Reads what a policy does when things fail: `on_partition`, `on_store_failure`, and `on_fault` for both.

use super::decode::{Mapping, ValueError, choice};
use super::error::Diagnostics;
use super::limits;
use quorate_quota::limit::{Algorithm, Limit, Quota};
use quorate_quota::policy::{Mode, OnPartition, OnStoreFailure, SHORT_WINDOW_MAX};

/// The settings that `on_fault: serve` stands for, as (key, value).
const SERVE: [(&str, &str); 2] = [("on_partition", "local"), ("on_store_failure", "allow_and_count")];

/// Reads a policy's `on_partition` and `on_store_failure`. `limit` and `mode` are `None` if they failed to
/// parse.
pub(super) fn read(
    fields: &Mapping<'_>,
    limit: Option<&Limit>,
    mode: Option<Mode>,
    errors: &mut Diagnostics,
) -> Option<(Option<OnPartition>, OnStoreFailure)> {
    let defaults = fields.read_or("on_fault", (None, OnStoreFailure::Deny), errors, |text| {
        choice(text, &[("serve", ())])?;
        check_serve(fields, mode)?;
        Ok((Some(OnPartition::Local), OnStoreFailure::AllowAndCount))
    });
    let (partition, store) = defaults.unwrap_or_default();
    let partition = fields.read_or("on_partition", partition, errors, |text| {
        let value = choice(text, &OnPartition::ALL.map(|value| (value.name(), value)))?;
        limit.zip(mode).map_or(Ok(()), |(limit, mode)| check_partition(value, limit, mode))?;
        Ok(Some(value))
    });
    let store = fields.read_or("on_store_failure", store, errors, |text| on_store_failure(text, limit, mode));
    defaults.and(partition.zip(store))
}

fn check_serve(fields: &Mapping<'_>, mode: Option<Mode>) -> Result<(), ValueError> {
    let (problem, hint) = match mode {
        Some(Mode::Strict) => {
            ("in `mode: strict`: it would not be strict", "write `mode: approximate`, or remove it")
        }
        Some(Mode::Split) => (
            "in `mode: split`, where a partition takes nothing from a region",
            "write `on_store_failure: allow_and_count` instead, or `mode: approximate`",
        ),
        _ => {
            let differs =
                |(key, meant): &(&str, &str)| fields.get(key).is_some_and(|own| own.text() != Some(meant));
            let Some((key, meant)) = SERVE.into_iter().find(differs) else { return Ok(()) };
            let problem = format!("is `serve`, which means `{key}: {meant}`, and `{key}` says otherwise");
            return Err(ValueError::new(
                problem,
                "write either `on_fault`, or `on_partition` and `on_store_failure`",
            ));
        }
    };
    Err(ValueError::new(format!("is `serve` {problem}"), hint))
}

fn on_store_failure(
    text: &str,
    limit: Option<&Limit>,
    mode: Option<Mode>,
) -> Result<OnStoreFailure, ValueError> {
    let choices = [
        ("deny", OnStoreFailure::Deny),
        ("allow", OnStoreFailure::Allow),
        ("allow_and_count", OnStoreFailure::AllowAndCount),
        ("local", OnStoreFailure::Local),
    ];
    let answer = choice(text, &choices)?;
    let has_no_reserve =
        matches!((limit, mode), (Some(Limit::Concurrent(_)), Some(Mode::Approximate { .. })));
    if answer == OnStoreFailure::Local && has_no_reserve {
        let problem = "is `local`, which serves a region's reserve, and `approximate` permits have none";
        return Err(ValueError::new(problem, "write `deny`, `allow` or `allow_and_count`"));
    }
    if mode == Some(Mode::Strict) && answer != OnStoreFailure::Deny {
        let problem = format!("is `{text}` in `mode: strict`: it would not be strict");
        return Err(ValueError::new(problem, "write `deny`, or change the mode to `approximate` or `split`"));
    }
    if answer == OnStoreFailure::Local && limit.is_some_and(limits::is_fixed_window) {
        let problem =
            "is `local`, and a bucket in memory, empty at first, would not fill before the window ends";
        return Err(ValueError::new(problem, "write `deny`, `allow` or `allow_and_count`"));
    }
    Ok(answer)
}

/// Refuses an `on_partition` that cannot work with this limit and mode, and suggests the nearest one that
/// can.
pub(super) fn check_partition(value: OnPartition, limit: &Limit, mode: Mode) -> Result<(), ValueError> {
    let (problem, hint) = match (value, limit, mode) {
        (_, _, Mode::Split) => (
            "in `mode: split`, where a partition takes nothing from a region",
            "remove it, or change the mode",
        ),
        (OnPartition::Keep, Limit::Concurrent(_), _) => (
            "for permits, whose leases must end soon so that other regions get them",
            "write `on_partition: local` in `mode: approximate`, or remove it",
        ),
        (OnPartition::Keep, Limit::Quota(Quota { per, algorithm: Algorithm::FixedWindow, .. }), _)
            if per.shortest() > SHORT_WINDOW_MAX =>
        {
            (
                "for a quota that lasts over a minute, of which a region always keeps what it holds",
                "remove it, or write `on_partition: local` in `mode: approximate` to serve more",
            )
        }
        (OnPartition::Local, _, Mode::Strict) => {
            ("in `mode: strict`: it would not be strict", "write `mode: approximate`, or remove it")
        }
        _ => return Ok(()),
    };
    Err(ValueError::new(format!("is `{}` {problem}", value.name()), hint))
}
