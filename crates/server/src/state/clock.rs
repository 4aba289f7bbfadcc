//! The admin API's JSON types for the regions' wall clocks, and for setting cluster time back. *Cluster time*
//! is the wall-clock time that a majority of the regions agrees on.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A region's wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClockState {
    /// How far it is ahead of cluster time. Negative if it is behind.
    pub offset_ms: i64,
    /// How often that cluster time has been set back.
    pub set_backs: u64,
}

/// `POST /v1/clock/set-back`. Times are in RFC 3339.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TimeSetBack {
    pub dry_run: bool,
    /// How far. 0 if cluster time is not far ahead, and nothing changes.
    pub by_ms: i64,
    /// Cluster time before and after.
    pub from: String,
    pub to: String,
    /// How far each region's wall clock was ahead of cluster time. Null if it did not answer.
    pub offsets_ms: BTreeMap<String, Option<i64>>,
    /// Since when cluster time was ahead. Null if that is unknown.
    pub wrong_since: Option<String>,
    /// The usage since then was billed to the windows from this time until `from`.
    pub billed_from: Option<String>,
    /// The quotas whose running window had ended. Each bucket may spend its quota twice in it.
    pub spendable_twice: Vec<String>,
    /// How many rows of usage get `wrong_clock`. Later rows of the same windows get it too.
    pub rows_marked: u64,
}

/// Formats a duration in its two largest units, such as `2 h 5 min`.
#[must_use]
pub fn span_text(ms: i64) -> String {
    let seconds = ms.unsigned_abs().saturating_add(500) / 1_000;
    let minutes = (seconds + 30) / 60;
    let hours = (minutes + 30) / 60;
    let parts = match seconds {
        0..600 => [(seconds / 60, "min"), (seconds % 60, "s")],
        600..86_400 => [(minutes / 60, "h"), (minutes % 60, "min")],
        _ => [(hours / 24, "d"), (hours % 24, "h")],
    };
    let named: Vec<_> =
        parts.iter().filter(|(count, _)| *count > 0).map(|(n, of)| format!("{n} {of}")).collect();
    if named.is_empty() { "0 s".into() } else { named.join(" ") }
}

/// Formats a wall clock's offset from cluster time, such as `2 h behind`.
#[must_use]
pub fn offset_text(ms: i64) -> String {
    format!("{} {}", span_text(ms), if ms < 0 { "behind" } else { "ahead" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_is_rounded_to_two_units() {
        let texts = [0, -61_400, 7_199_700, 7_500_000, 45 * 86_400_000 - 300].map(span_text);
        assert_eq!(texts, ["0 s", "1 min 1 s", "2 h", "2 h 5 min", "45 d"]);
        assert!(span_text(i64::MIN).contains(" d"));
    }
}
