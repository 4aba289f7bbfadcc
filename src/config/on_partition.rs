//! Reads `on_partition`, and says where each of its values cannot work.

use super::decode::{ValueError, choice};
use crate::quota::limit::{Algorithm, Limit, Quota};
use crate::quota::policy::{Mode, OnPartition, SHORT_WINDOW_MAX};

/// `limit` and `mode` are `None` if they have errors of their own.
pub(super) fn read(text: &str, limit: Option<&Limit>, mode: Option<Mode>) -> Result<OnPartition, ValueError> {
    let value = choice(text, &OnPartition::ALL.map(|value| (value.name(), value)))?;
    if let (Some(limit), Some(mode)) = (limit, mode) {
        check(value, limit, mode)?;
    }
    Ok(value)
}

/// Refuses a combination that cannot work, with the nearest one that can.
pub(super) fn check(value: OnPartition, limit: &Limit, mode: Mode) -> Result<(), ValueError> {
    let (problem, hint) = match (value, limit, mode) {
        (_, _, Mode::Split) => (
            "in `mode: split`, where a partition takes nothing from a region",
            "remove it, or change the mode",
        ),
        (OnPartition::Keep | OnPartition::Local, Limit::Concurrent(_), _) => (
            "for permits, whose leases must end soon so that other regions get them",
            "remove it, and write a larger `reserve` or `mode: split`",
        ),
        (OnPartition::Keep, Limit::Quota(Quota { per, algorithm: Algorithm::FixedWindow, .. }), _)
            if per.shortest() > SHORT_WINDOW_MAX =>
        {
            (
                "for a quota that lasts over a minute, of which a region always keeps what it holds",
                "remove it, or write `on_partition: local` in `mode: approximate` to serve more",
            )
        }
        (OnPartition::Local, _, Mode::Strict) => (
            "in `mode: strict`: it would not be strict",
            "write `mode: approximate` with a `max_overshoot`, or for a rate or a short window `on_partition: keep`",
        ),
        _ => return Ok(()),
    };
    Err(ValueError::new(format!("is `{}` {problem}", value.name()), hint))
}
