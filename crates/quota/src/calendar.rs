//! Finds the quota window that contains a given time. Times are UTC without leap seconds, as on every Unix
//! clock.
//!
//! Dates follow the proleptic Gregorian calendar. The arithmetic starts each year in March, so the leap day
//! comes last (Hinnant, *chrono-Compatible Low-Level Date Algorithms*, 2013). Weeks begin on Monday (ISO
//! 8601).

use super::amount::{MICROS_PER_SECOND, Micros};
use super::limit::{Period, Unit};
use super::policy::SHORT_WINDOW_MAX;
use serde::{Deserialize, Serialize};

/// The latest valid wall-clock reading: the end of the year 9999.
pub const WALL_MAX: Micros = Micros::seconds(253_402_300_799);
/// If a wall clock and cluster time differ by more than this, one of them is wrong.
pub const CLOCK_MISMATCH_MIN: Micros = Micros::seconds(60);

pub(super) const DAY_S: i64 = 86_400;
const WEEK_DAYS: i64 = 7;
/// 1970-01-01 was a Thursday: the Monday before it was three days earlier.
const MONDAY_OFFSET_DAYS: i64 = 3;
/// Days from 0000-03-01 to 1970-01-01.
const EPOCH_DAYS: i64 = 719_468;
const ERA_YEARS: i64 = 400;
const ERA_DAYS: i64 = 146_097;

/// The interval `start..end`, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Window {
    pub start: Micros,
    pub end: Micros,
}

impl Window {
    #[must_use]
    pub fn length(&self) -> Micros {
        self.end - self.start
    }

    /// Whether the window lasts over a minute. Callers plan their spending by the remaining quota of such a
    /// window.
    #[must_use]
    pub fn is_budget(self) -> bool {
        self.length() > SHORT_WINDOW_MAX
    }
}

impl Period {
    /// The window that contains the Unix time `wall`, which is clamped to between 1970 and [`WALL_MAX`].
    #[must_use]
    pub fn window_at(self, wall: Micros) -> Window {
        let second = wall.max(Micros::ZERO).min(WALL_MAX).0.div_euclid(MICROS_PER_SECOND);
        let (start, end) = match self {
            Self::Length { .. } | Self::Never => aligned_span(second, self.seconds(), 0),
            Self::Calendar(unit @ (Unit::Second | Unit::Minute | Unit::Hour | Unit::Day)) => {
                aligned_span(second, unit.seconds(), 0)
            }
            Self::Calendar(Unit::Week) => aligned_span(
                second,
                WEEK_DAYS.saturating_mul(DAY_S),
                MONDAY_OFFSET_DAYS.saturating_mul(DAY_S),
            ),
            Self::Calendar(Unit::Month) => aligned_months(second, 1),
            Self::Calendar(Unit::Quarter) => aligned_months(second, 3),
            Self::Calendar(Unit::Year) => aligned_months(second, 12),
        };
        Window { start: Micros::seconds(start), end: Micros::seconds(end) }
    }

    /// Whether this period's windows begin at a customer's anchor (its billing date), if it has one. True for
    /// calendar days and longer units.
    #[must_use]
    pub fn follows_anchors(self) -> bool {
        matches!(self, Self::Calendar(unit) if unit.seconds() >= DAY_S)
    }

    /// Like [`Self::window_at`], for windows that begin on the day and at the hour of `anchor`. In a month
    /// without that day, they begin on its last.
    #[must_use]
    pub fn window_from(self, anchor: Micros, wall: Micros) -> Window {
        let [anchor, second] =
            [anchor, wall].map(|time| time.max(Micros::ZERO).min(WALL_MAX).0.div_euclid(MICROS_PER_SECOND));
        let (anchor, _) = aligned_span(anchor, Unit::Hour.seconds(), 0);
        let (start, end) = match self {
            Self::Calendar(Unit::Month) => anchored_months(second, 1, anchor),
            Self::Calendar(Unit::Quarter) => anchored_months(second, 3, anchor),
            Self::Calendar(Unit::Year) => anchored_months(second, 12, anchor),
            _ => aligned_span(second, self.seconds(), anchor.saturating_neg()),
        };
        Window { start: Micros::seconds(start), end: Micros::seconds(end) }
    }

    /// The length of the period's shortest window.
    #[must_use]
    pub fn shortest(self) -> Micros {
        match self {
            Self::Length { .. } | Self::Never => Micros::seconds(self.seconds()),
            Self::Calendar(Unit::Month) => Micros::seconds(28 * DAY_S),
            Self::Calendar(unit) => Micros::seconds(unit.seconds()),
        }
    }
}

/// The span of `length` seconds that contains `second`. Spans are aligned to `shift` seconds before 1970.
fn aligned_span(second: i64, length: i64, shift: i64) -> (i64, i64) {
    let length = length.max(1);
    let offset = second.saturating_add(shift).rem_euclid(length);
    let start = second.saturating_sub(offset);
    (start, start.saturating_add(length))
}

/// The span of `count` months that contains `second`. Spans are aligned to January.
fn aligned_months(second: i64, count: i64) -> (i64, i64) {
    let (start, end) = aligned_span(month_number(second), count, 0);
    (month_start(start), month_start(end))
}

/// The span of `count` months that contains `second`. One such span begins at `anchor`.
fn anchored_months(second: i64, count: i64, anchor: i64) -> (i64, i64) {
    let first = month_number(anchor);
    let (day, hour) = (anchor.saturating_sub(month_start(first)).div_euclid(DAY_S), anchor.rem_euclid(DAY_S));
    let begins = |month: i64| {
        let last_day = month_start(month.saturating_add(1)).saturating_sub(DAY_S);
        month_start(month).saturating_add(day.saturating_mul(DAY_S)).min(last_day).saturating_add(hour)
    };
    let (month, _) = aligned_span(month_number(second), count, first.saturating_neg());
    let month = if begins(month) <= second { month } else { month.saturating_sub(count) };
    (begins(month), begins(month.saturating_add(count)))
}

/// The month of a Unix time, counted from January of the year 0.
fn month_number(second: i64) -> i64 {
    let (year, month) = month_of(second.div_euclid(DAY_S));
    year.saturating_mul(12).saturating_add(month).saturating_sub(1)
}

/// The Unix time at which the month with this [number](month_number) begins.
fn month_start(month: i64) -> i64 {
    first_day(month.div_euclid(12), month.rem_euclid(12).saturating_add(1)).saturating_mul(DAY_S)
}

/// Year and month (1 to 12) of a day, counted from 1970-01-01.
pub(super) fn month_of(day: i64) -> (i64, i64) {
    let day = day.saturating_add(EPOCH_DAYS);
    let (era, of_era) = (day.div_euclid(ERA_DAYS), day.rem_euclid(ERA_DAYS));
    // Remove the leap days: one every 4 years, none every 100, and one again every 400.
    let without_leap_days = of_era
        .saturating_sub(of_era.div_euclid(1_460))
        .saturating_add(of_era.div_euclid(36_524))
        .saturating_sub(of_era.div_euclid(ERA_DAYS.saturating_sub(1)));
    let year_of_era = without_leap_days.div_euclid(365);
    let of_year = of_era.saturating_sub(days_before(year_of_era));
    // From March on, every five months have 153 days.
    let from_march = of_year.saturating_mul(5).saturating_add(2).div_euclid(153);
    let year = era.saturating_mul(ERA_YEARS).saturating_add(year_of_era);
    if from_march < 10 {
        (year, from_march.saturating_add(3))
    } else {
        (year.saturating_add(1), from_march.saturating_sub(9))
    }
}

/// The first day of a month, counted from 1970-01-01.
pub(super) fn first_day(year: i64, month: i64) -> i64 {
    let (year, from_march) = if month > 2 {
        (year, month.saturating_sub(3))
    } else {
        (year.saturating_sub(1), month.saturating_add(9))
    };
    let (era, of_era) = (year.div_euclid(ERA_YEARS), year.rem_euclid(ERA_YEARS));
    let of_year = from_march.saturating_mul(153).saturating_add(2).div_euclid(5);
    era.saturating_mul(ERA_DAYS)
        .saturating_add(days_before(of_era))
        .saturating_add(of_year)
        .saturating_sub(EPOCH_DAYS)
}

/// Days in the first `years` years of an era.
fn days_before(years: i64) -> i64 {
    years.saturating_mul(365).saturating_add(years.div_euclid(4)).saturating_sub(years.div_euclid(100))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(day: i64) -> Micros {
        Micros::seconds(day * DAY_S)
    }

    fn is_leap(year: i64) -> bool {
        year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)
    }

    /// Counts through 430 years day by day. That exceeds one 400-year era, so it covers every case.
    #[test]
    fn every_day_is_in_its_month_year_and_week() {
        let (mut today, mut weekday) = (0_i64, 3); // Thursday
        let mut year_began = 0;
        for year in 1970..2400 {
            let days = if is_leap(year) { 366 } else { 365 };
            let year_window = Window { start: day(year_began), end: day(year_began + days) };
            let mut month_began = year_began;
            for month in 1..=12 {
                let length = match month {
                    2 if is_leap(year) => 29,
                    2 => 28,
                    4 | 6 | 9 | 11 => 30,
                    _ => 31,
                };
                let month_window = Window { start: day(month_began), end: day(month_began + length) };
                for _ in 0..length {
                    let monday = today - weekday;
                    for at in [day(today), day(today + 1) - Micros(1)] {
                        assert_eq!(
                            Period::Calendar(Unit::Month).window_at(at),
                            month_window,
                            "{year}-{month}"
                        );
                        assert_eq!(Period::Calendar(Unit::Year).window_at(at), year_window, "{year}");
                        let week = Period::Calendar(Unit::Week).window_at(at);
                        assert_eq!(week, Window { start: day(monday), end: day(monday + 7) });
                        let all_day = Period::Calendar(Unit::Day).window_at(at);
                        assert_eq!(all_day, Window { start: day(today), end: day(today + 1) });
                    }
                    today += 1;
                    weekday = (weekday + 1) % 7;
                }
                month_began += length;
            }
            year_began += days;
        }
    }

    #[test]
    fn windows_match_known_dates() {
        let month = Period::Calendar(Unit::Month);
        // date -ud @1709164800: 2024-02-29; 951782400: 2000-02-29; 4107542400: 2100-03-01.
        let leap = month.window_at(Micros::seconds(1_709_164_800));
        assert_eq!(
            leap,
            Window { start: Micros::seconds(1_706_745_600), end: Micros::seconds(1_709_251_200) }
        );
        assert_eq!(month.window_at(Micros::seconds(951_782_400)).length(), day(29));
        assert_eq!(month.window_at(Micros::seconds(4_107_542_400)).start, Micros::seconds(4_107_542_400));
        let last = Period::Calendar(Unit::Year).window_at(Micros::MAX);
        assert_eq!(last.end, WALL_MAX + Micros::seconds(1), "the year 9999 is the last");
    }

    #[test]
    fn windows_follow_one_another_without_gaps() {
        let periods = Unit::ALL.map(Period::Calendar);
        let lengths = [1, 7, 60, 90, 900, 86_400, 31_622_400].map(|seconds| Period::Length { seconds });
        for period in periods.into_iter().chain(lengths) {
            let mut at = Micros::seconds(1_700_000_000) + Micros(123);
            for _ in 0..500 {
                let window = period.window_at(at);
                assert!(
                    window.start <= at && at < window.end && window.length() >= period.shortest(),
                    "{period:?}"
                );
                assert_eq!(period.window_at(window.start), window);
                assert_eq!(period.window_at(window.end).start, window.end, "{period:?}");
                assert_eq!(period.window_at(window.end - Micros(1)), window);
                at = window.end + Micros(window.length().0 / 3);
            }
        }
        assert_eq!(Period::Length { seconds: 60 }.window_at(Micros(-5)).start, Micros::ZERO);
    }
}
