//! Decides which quota windows the `from` and `to` of a query for usage select.

use quorate_quota::amount::Micros;
use quorate_quota::calendar::Window;
use quorate_quota::zone::Zone;
use quorate_server::admin::UsageQuery;

/// The rule by which a time range selects windows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WindowRule {
    /// Selects the windows that end in the range. Adjacent ranges then share no window, and a past range has
    /// only ended windows.
    #[default]
    End,
    Start,
    Overlap,
}

impl WindowRule {
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "end" => Some(Self::End),
            "start" => Some(Self::Start),
            "overlap" => Some(Self::Overlap),
            _ => None,
        }
    }

    /// Whether the `query` selects this `window` of a policy in this `zone`.
    pub fn selects(self, query: &UsageQuery, window: Window, zone: Option<&Zone>) -> bool {
        let in_zone = |time: Option<Micros>, is_local: bool| match zone.filter(|_| is_local) {
            Some(zone) => time.map(|time| zone.local_to_unix(time)),
            None => time,
        };
        let (from, to) = (
            in_zone(query.from, query.bounds_lack_utc_offset[0]),
            in_zone(query.to, query.bounds_lack_utc_offset[1]),
        );
        let (from, to) = (from.unwrap_or(-Micros::MAX), to.unwrap_or(Micros::MAX));
        match self {
            Self::End => from < window.end && window.end <= to,
            Self::Start => from <= window.start && window.start < to,
            Self::Overlap => from < window.end && window.start < to,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_config::customers::time;
    use quorate_quota::limit::{Period, Unit};

    const MONTHS: [&str; 5] = ["2026-10-01", "2026-11-01", "2026-12-01", "2027-01-01", "2027-02-01"];

    /// The first days of the months whose export has this `window`.
    fn exports(rule: WindowRule, window: Window, zone: Option<&Zone>) -> Vec<&'static str> {
        let has = |month: &&[&str]| {
            let (from, to) = (time(month[0]).ok(), time(month[1]).ok());
            rule.selects(
                &UsageQuery { from, to, bounds_lack_utc_offset: [true; 2], ..UsageQuery::default() },
                window,
                zone,
            )
        };
        MONTHS.windows(2).filter(has).map(|month| month[0]).collect()
    }

    #[test]
    fn an_anchored_month_is_in_one_export_unless_overlap_is_asked_for() {
        let window = Window { start: time("2026-11-17").unwrap(), end: time("2026-12-17").unwrap() };
        assert_eq!(exports(WindowRule::default(), window, None), ["2026-12-01"]);
        assert_eq!(exports(WindowRule::Start, window, None), ["2026-11-01"]);
        assert_eq!(exports(WindowRule::Overlap, window, None), ["2026-11-01", "2026-12-01"]);
    }

    #[test]
    fn a_calendar_month_is_in_its_own_export_in_every_zone() {
        for hours in [-11, -5, 0, 1, 14] {
            let zone = Zone::new("fixed", hours * 3_600, Vec::new());
            let window = zone.window_at(Period::Calendar(Unit::Month), time("2026-12-15").unwrap());
            for rule in [WindowRule::End, WindowRule::Start, WindowRule::Overlap] {
                assert_eq!(exports(rule, window, Some(&zone)), ["2026-12-01"], "{hours}: {rule:?}");
            }
        }
    }

    #[test]
    fn the_total_of_credit_is_in_no_month() {
        assert_eq!(exports(WindowRule::default(), Period::Never.window_at(Micros::ZERO), None), [""; 0]);
    }
}
