//! Time zones for calendar quotas. A *shift* is a change of a zone's offset from UTC, as for daylight saving
//! time.
//!
//! A policy carries its zone's rules, not just its name. All regions therefore compute the same windows,
//! whichever time zone database their binaries hold.

use super::amount::{MICROS_PER_SECOND, Micros};
use super::calendar::{DAY_S, WALL_MAX, Window, first_day, month_of};
use super::limit::Period;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A bound on offsets in seconds: no two zones differ by more, and no zone differs from UTC by as much.
pub const OFFSET_MAX_S: i64 = 26 * 3_600;
/// The Unix time, the start of 2160, up to which [`Zone::new`] needs a zone's offset changes.
pub const SHIFTS_UNTIL_S: i64 = 5_995_814_400;
/// The most offset changes that a zone lists individually, besides its yearly rule.
const SHIFTS_MAX: usize = 1_024;
/// Dates and weekdays repeat after this many years, so they suffice to find a yearly rule.
const CYCLE_YEARS: usize = 28;
const WEEK_S: i64 = 7 * DAY_S;
/// The time that regions get to learn of a change of time zone or of a customer's billing date. Windows that
/// begin within this time are not affected by the change.
pub(super) const NOTICE: Micros = Micros::seconds(30);

/// A time zone's rules. The default is UTC, without a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    /// The zone's name, as written in the policy file.
    pub name: Option<Arc<str>>,
    /// The offset from UTC before the first shift.
    offset_s: i64,
    /// The changes of the offset, in ascending order of time.
    shifts: Vec<Shift>,
    /// Daylight saving time after the last of `shifts`.
    yearly: Option<[YearlyShift; 2]>,
}

/// A change of a zone's offset from UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shift {
    /// When the offset changes, in Unix time.
    pub at_s: i64,
    /// The offset from then on.
    pub offset_s: i64,
}

/// A shift that recurs on the first given weekday on or after a date, such as the last Sunday of March.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct YearlyShift {
    /// The earliest time of the shift, in seconds after 1 March, so that leap days do not affect it.
    earliest_s: i64,
    /// The shift's Unix time modulo one week, which fixes its weekday and hour.
    of_week_s: i64,
    offset_s: i64,
}

/// The time zone in which a calendar quota's windows begin, and its last change. Only for quotas that are or
/// were outside UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calendar {
    pub zone: Zone,
    /// Set by the pool if the policy had another zone before.
    pub change: Option<ZoneChange>,
}

/// The transition of a quota from one time zone to another. Its windows have no gap and no overlap, so that
/// no day or month gets a second quota.
///
/// Running windows end as they would have. The next begins there and ends on the new zone's calendar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneChange {
    /// The policy version that changed the zone.
    pub version: u64,
    /// The last windows of the former zone.
    former: Vec<Window>,
    /// The transitional window, which begins on the former zone's calendar and ends on the new zone's.
    pub bridge: Window,
}

impl Zone {
    /// Builds a zone from its offset changes up to [`SHIFTS_UNTIL_S`], in ascending order. Changes that recur
    /// every year are replaced by one rule.
    #[must_use]
    pub fn new(name: &str, offset_s: i64, mut shifts: Vec<Shift>) -> Self {
        let recurs = shifts.last().is_some_and(|last| last.at_s > SHIFTS_UNTIL_S - 366 * DAY_S);
        let fit = |skip| YearlyShift::fit(shifts.iter().rev().skip(skip).step_by(2).take(CYCLE_YEARS));
        let yearly = fit(0).zip(fit(1)).filter(|_| recurs).map(<[YearlyShift; 2]>::from);
        while let (Some(yearly), [.., previous, last]) = (&yearly, &shifts[..])
            && shifts_around(yearly, previous.at_s).filter(|s| s.at_s > previous.at_s).min() == Some(*last)
        {
            shifts.pop();
        }
        Self { name: Some(name.into()), offset_s, shifts, yearly }
    }

    /// Whether the rules are ordered and in range.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let yearly = self.yearly.iter().flatten().map(|rule| rule.offset_s);
        let mut offsets = self.shifts.iter().map(|shift| shift.offset_s).chain(yearly).chain([self.offset_s]);
        self.shifts.len() <= SHIFTS_MAX
            && self.shifts.is_sorted()
            && offsets.all(|offset_s| offset_s.saturating_abs() < OFFSET_MAX_S)
    }

    /// The offset at a Unix time, and when it next changes.
    fn offset_at(&self, at_s: i64) -> (i64, i64) {
        let passed = self.shifts.partition_point(|shift| shift.at_s <= at_s);
        let mut last = passed.checked_sub(1).and_then(|index| self.shifts.get(index)).copied();
        let mut next_s = self.shifts.get(passed).map_or(i64::MAX, |shift| shift.at_s);
        if let Some(yearly) = self.yearly.as_ref().filter(|_| passed == self.shifts.len()) {
            for shift in shifts_around(yearly, at_s) {
                if shift.at_s > at_s {
                    next_s = next_s.min(shift.at_s);
                } else if last.is_none_or(|last| shift.at_s > last.at_s) {
                    last = Some(shift);
                }
            }
        }
        (last.map_or(self.offset_s, |shift| shift.offset_s), next_s)
    }

    /// What local clocks show at the Unix time `wall`, in microseconds since they showed the start of 1970.
    #[must_use]
    pub fn local(&self, wall: Micros) -> Micros {
        wall + Micros::seconds(self.offset_at(wall.0.div_euclid(MICROS_PER_SECOND)).0)
    }

    /// The Unix time at which local clocks first show `local`, or pass over it.
    #[must_use]
    pub fn local_to_unix(&self, local: Micros) -> Micros {
        local_to_unix(local, |at| {
            let (offset_s, next_s) = self.offset_at(at.0.div_euclid(MICROS_PER_SECOND));
            (Micros::seconds(offset_s), Micros(next_s.saturating_mul(MICROS_PER_SECOND)))
        })
    }

    /// The window that contains `wall`. A day begins when local clocks first show its date, so days have 23
    /// or 25 hours when daylight saving time starts or ends. A repeated hour is a window of its own.
    #[must_use]
    pub fn window_at(&self, period: Period, wall: Micros) -> Window {
        self.local_window(period, wall, |local| period.window_at(local))
    }

    /// Like [`Period::window_from`], by local days and hours.
    #[must_use]
    pub fn window_from(&self, period: Period, anchor: Micros, wall: Micros) -> Window {
        let anchor = self.local(anchor);
        self.local_window(period, wall, |local| period.window_from(anchor, local))
    }

    /// The window that contains `wall`, given a function `window_at` that finds windows in local time.
    fn local_window(&self, period: Period, wall: Micros, window_at: impl Fn(Micros) -> Window) -> Window {
        let wall = wall.max(Micros::ZERO).min(WALL_MAX);
        let length_s = period.seconds().max(1);
        let offset_at = |at: Micros| {
            let (offset_s, next_s) = self.offset_at(at.0.div_euclid(MICROS_PER_SECOND));
            let offset_s = if length_s < DAY_S { offset_s.rem_euclid(length_s) } else { offset_s };
            (Micros::seconds(offset_s), Micros(next_s.saturating_mul(MICROS_PER_SECOND)))
        };
        let local_to_unix = |local| local_to_unix(local, offset_at);
        let local = window_at(wall + offset_at(wall).0);
        match local_to_unix(local.end) {
            end if wall < end => Window { start: local_to_unix(local.start), end },
            // Clocks were set back across a boundary.
            start => Window { start, end: local_to_unix(window_at(local.end).end) },
        }
    }
}

/// When clocks first show `local`. `offset_at` gives their offset at a Unix time, and when it next changes.
fn local_to_unix(local: Micros, offset_at: impl Fn(Micros) -> (Micros, Micros)) -> Micros {
    let mut from = local - Micros::seconds(OFFSET_MAX_S);
    loop {
        let (offset, next) = offset_at(from);
        if local - offset < next || next <= from {
            return from.max(local - offset);
        }
        from = next;
    }
}

impl YearlyShift {
    /// Derives a yearly rule from the same offset change in several years.
    fn fit<'a>(shifts: impl Iterator<Item = &'a Shift>) -> Option<Self> {
        let rules = shifts.map(|&Shift { at_s, offset_s }| Self {
            earliest_s: at_s.saturating_sub(first_of_march_s(year_of(at_s))),
            of_week_s: at_s.rem_euclid(WEEK_S),
            offset_s,
        });
        rules.min_by_key(|rule| rule.earliest_s)
    }

    fn in_year(self, year: i64) -> Shift {
        let earliest_s = first_of_march_s(year).saturating_add(self.earliest_s);
        let later_s = self.of_week_s.saturating_sub(earliest_s).rem_euclid(WEEK_S);
        Shift { at_s: earliest_s.saturating_add(later_s), offset_s: self.offset_s }
    }
}

/// The shifts of the year that contains `at_s` and of both its neighbours.
fn shifts_around(yearly: &[YearlyShift; 2], at_s: i64) -> impl Iterator<Item = Shift> {
    let year = year_of(at_s);
    (year.saturating_sub(1)..=year.saturating_add(1)).flat_map(|year| yearly.map(|rule| rule.in_year(year)))
}

/// The year of the last 1 March at or before the Unix time `at_s`.
fn year_of(at_s: i64) -> i64 {
    let (year, month) = month_of(at_s.div_euclid(DAY_S));
    year.saturating_sub((month < 3).into())
}

fn first_of_march_s(year: i64) -> i64 {
    first_day(year, 3).saturating_mul(DAY_S)
}

impl Calendar {
    /// The window that contains `wall`.
    #[must_use]
    pub fn window_at(&self, period: Period, wall: Micros) -> Window {
        let Some(change) = self.change.as_ref().filter(|change| wall < change.bridge.end) else {
            return self.zone.window_at(period, wall);
        };
        *change.former.iter().find(|window| wall < window.end).unwrap_or(&change.bridge)
    }

    /// The calendar that continues this one in `zone`, for a change at cluster time `now`.
    #[must_use]
    pub fn moved_to(&self, zone: Zone, period: Period, now: Micros, version: u64) -> Self {
        let running = self.window_at(period, now);
        let last = self.window_at(period, now + NOTICE);
        let mut former = vec![self.window_at(period, running.start - Micros(1)), running, last];
        former.dedup();
        // End the transitional window at the boundary that makes its length closest to one period.
        let usual_end = last.end + Micros::seconds(period.seconds());
        let Window { start, end } = zone.window_at(period, usual_end);
        let end = if usual_end - start < end - usual_end { start } else { end };
        Self { zone, change: Some(ZoneChange { version, former, bridge: Window { start: last.end, end } }) }
    }
}

impl Period {
    /// Like [`Self::window_at`], on a policy's calendar.
    #[must_use]
    pub fn window_on(self, calendar: Option<&Calendar>, wall: Micros) -> Window {
        calendar.map_or_else(|| self.window_at(wall), |calendar| calendar.window_at(self, wall))
    }
}
