//! Reads a trace's times: ISO 8601, a Unix time in any usual unit, or a number in its column's unit.

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use quorate_quota::amount::Micros;
use std::ops::Range;

/// Nanoseconds.
type Unit = i128;
const SECOND: Unit = 1_000_000_000;
const MILLISECOND: Unit = 1_000_000;

/// The names of a column of times, with the unit that they state.
pub(super) const COLUMNS: [(&str, Option<Unit>); 6] = [
    ("t_ms", Some(MILLISECOND)),
    ("t_s", Some(SECOND)),
    ("time", None),
    ("timestamp", None),
    ("ts", None),
    ("t", None),
];
/// The Unix seconds of 1990 to 2049. A number falls in here in at most one unit.
const RECENT: Range<i128> = 631_152_000..2_524_608_000;
/// Leaves room for milliseconds since the Unix epoch.
const TIME_MAX: Micros = Micros::millis(999_999_999_999_999);

pub(super) struct Times {
    column: String,
    stated: Option<Unit>,
    /// The first number decides it for the whole file.
    unit: Option<Unit>,
    has_decimal_commas: bool,
}

impl Times {
    pub fn new(column: &str, delimiter: u8) -> Self {
        let stated = COLUMNS.iter().find(|(name, _)| *name == column).and_then(|(_, unit)| *unit);
        Self { column: column.to_owned(), stated, unit: None, has_decimal_commas: delimiter != b',' }
    }

    pub fn read(&mut self, text: &str) -> anyhow::Result<Micros> {
        let shown = || text.chars().take(40).collect::<String>();
        let nanos = match self.number(text) {
            None => iso(text).map(Timestamp::as_nanosecond),
            Some((whole, billionths)) => {
                let is_recent = |unit: &Unit| RECENT.contains(&(whole * unit / SECOND));
                let unix = || [SECOND, MILLISECOND, 1_000, 1].into_iter().find(is_recent);
                let Some(unit) = self.unit.or_else(unix).or(self.stated) else {
                    bail!(
                        "`{}` is {:?}, in an unknown unit; name the column `t_ms` or `t_s`",
                        self.column,
                        shown()
                    );
                };
                self.unit = Some(unit);
                // `1.250` milliseconds may be a thousands separator.
                (unit == SECOND || billionths == 0 && !text.contains(".000") && !text.contains(",000"))
                    .then(|| whole * unit + billionths)
            }
        };
        let micros = nanos.and_then(|nanos| i64::try_from(nanos / 1_000).ok()).map(Micros);
        micros.filter(|at| (Micros::ZERO..=TIME_MAX).contains(at)).with_context(|| {
            let hint = "write a whole number without separators, or a time such as 2026-03-01T09:30:00Z";
            format!("`{}` is {:?}; {hint}", self.column, shown())
        })
    }

    /// Says so if the numbers are not in the unit that their column states.
    pub fn note(&self) -> Option<String> {
        let unit = match self.unit.filter(|unit| self.stated.is_some_and(|stated| stated != *unit))? {
            SECOND => "seconds",
            MILLISECOND => "milliseconds",
            1 => "nanoseconds",
            _ => "microseconds",
        };
        Some(format!("`{}` is read as Unix {unit}. If that is wrong, let it begin at 0.", self.column))
    }

    /// The whole part and the billionths of a decimal number.
    fn number(&self, text: &str) -> Option<(i128, i128)> {
        let is_point = |c| c == '.' || c == ',' && self.has_decimal_commas;
        let (whole, decimals) = text.split_once(is_point).unwrap_or((text, ""));
        let billionths = format!("{decimals:0<9.9}").parse::<u32>().ok()?;
        decimals
            .bytes()
            .all(|b| b.is_ascii_digit())
            .then_some((whole.parse::<u64>().ok()?.into(), billionths.into()))
    }
}

/// A time without an offset is in UTC.
fn iso(text: &str) -> Option<Timestamp> {
    let text = text.strip_suffix(" UTC").unwrap_or(text);
    text.parse().or_else(|_| format!("{text}Z").parse()).ok()
}
