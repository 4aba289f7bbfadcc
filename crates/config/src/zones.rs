//! Looks up a quota's `time_zone` in the IANA database that is built into the binary.

use super::decode::ValueError;
use super::error::excerpt;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use quorate_quota::zone::{SHIFTS_UNTIL_S, Shift, Zone};

/// The start of 2024. No current quota window began earlier, so earlier changes of a zone's UTC offset are
/// left out.
const SHIFTS_FROM: Timestamp = Timestamp::constant(1_704_067_200, 0);

/// Parses a name such as `Europe/Berlin`, or a fixed offset such as `+05:30`. `UTC` yields `None`.
pub fn zone(text: &str) -> Result<Option<Zone>, ValueError> {
    if text.eq_ignore_ascii_case("UTC") {
        return Ok(None);
    }
    if let Some(offset_s) = fixed_offset_s(text) {
        return Ok(Some(Zone::new(text, offset_s, Vec::new())));
    }
    let known = TimeZone::get(text).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| unknown(text))?;
    let shifts = known.following(SHIFTS_FROM).map(|shift| Shift {
        at_s: shift.timestamp().as_second(),
        offset_s: shift.offset().seconds().into(),
    });
    let shifts = shifts.take_while(|shift| shift.at_s < SHIFTS_UNTIL_S).collect();
    let offset_s = known.to_offset(SHIFTS_FROM).seconds().into();
    Ok(Some(Zone::new(known.iana_name().unwrap_or(text), offset_s, shifts)))
}

/// Parses `-12:00` to `+14:00`.
fn fixed_offset_s(text: &str) -> Option<i64> {
    let (hours, minutes) = text.strip_prefix(['+', '-'])?.split_once(':')?;
    let number = |digits: &str| {
        let two_digits = digits.len() == 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse().ok().filter(|number: &i64| two_digits && *number < 60)
    };
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let minutes = sign * (number(hours)? * 60 + number(minutes)?);
    (-12 * 60..=14 * 60).contains(&minutes).then_some(minutes * 60)
}

fn unknown(text: &str) -> ValueError {
    let city = |name: &str| name.rsplit('/').next().unwrap_or(name).replace(' ', "_").to_lowercase();
    let wanted = city(text);
    let hint = match jiff::tz::db().available().find(|name| city(name.as_str()) == wanted) {
        Some(name) => format!("did you mean `{name}`?"),
        None => "write an IANA name such as `Europe/Berlin`, or an offset from `-12:00` to `+14:00`".into(),
    };
    ValueError::new(format!("is not a known time zone: {}", excerpt(text)), hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::amount::Micros;
    use quorate_quota::limit::{Period, Unit};

    fn named(name: &str) -> Zone {
        zone(name).ok().unwrap().unwrap()
    }

    /// Covers the days around each shift, also in years after those from which the yearly rule was derived.
    #[test]
    fn days_match_the_database_in_every_zone() {
        let mut checked = 0;
        for name in jiff::tz::db().available().filter(|name| name.as_str() != "UTC") {
            let (ours, theirs) = (named(name.as_str()), TimeZone::get(name.as_str()).unwrap());
            assert!(ours.is_valid(), "{name}");
            let after = |at_s| theirs.following(Timestamp::from_second(at_s).unwrap()).take(30);
            let shifts = after(1_735_689_600).chain(after(7_100_000_000));
            for shift_s in shifts.map(|shift| shift.timestamp().as_second()).chain([1_800_000_000]) {
                for at_s in [shift_s - 1, shift_s, shift_s + 86_400] {
                    let date =
                        |at: Micros| theirs.to_datetime(Timestamp::from_microsecond(at.0).unwrap()).date();
                    let at = Micros::seconds(at_s);
                    let day = ours.window_at(Period::Calendar(Unit::Day), at);
                    let today = date(at);
                    assert_eq!([date(day.start), date(day.end - Micros(1))], [today; 2], "{name}");
                    assert!(date(day.start - Micros(1)) < today && today < date(day.end), "{name} {today}");
                    checked += 1;
                }
            }
        }
        assert!(checked > 20_000, "{checked}");
    }

    #[test]
    fn windows_follow_one_another_across_shifts() {
        for name in ["Australia/Lord_Howe", "America/Havana", "America/Santiago", "Africa/Casablanca"] {
            let zone = named(name);
            for (unit, count) in [(Unit::Hour, 9_000), (Unit::Day, 800), (Unit::Week, 99), (Unit::Month, 99)]
            {
                let window_at = |at| zone.window_at(Period::Calendar(unit), at);
                let mut window = window_at(Micros::seconds(1_800_000_000));
                for _ in 0..count {
                    let (middle, next) =
                        (window.start + Micros(window.length().0 / 2), window_at(window.end));
                    assert_eq!([window_at(middle), window_at(window.end - Micros(1))], [window; 2], "{name}");
                    assert!(next.start == window.end && next.end > next.start, "{name} {window:?}");
                    window = next;
                }
            }
        }
    }

    #[test]
    fn windows_begin_at_local_times() {
        let time = |text: &str| Micros(text.parse::<Timestamp>().unwrap().as_microsecond());
        for (name, unit, start, end) in [
            ("Europe/Berlin", Unit::Day, "2027-03-28T00:00+01", "2027-03-29T00:00+02"),
            ("Europe/Berlin", Unit::Hour, "2027-10-31T02:00+02", "2027-10-31T02:00+01"),
            ("America/New_York", Unit::Month, "2027-11-01T00:00-04", "2027-12-01T00:00-05"),
            ("Asia/Kolkata", Unit::Hour, "2027-01-01T10:30Z", "2027-01-01T11:30Z"),
            ("Asia/Tokyo", Unit::Week, "2027-01-04T00:00+09", "2027-01-11T00:00+09"),
            ("Europe/Berlin", Unit::Quarter, "2027-01-01T00:00+01", "2027-04-01T00:00+02"),
            ("+05:30", Unit::Quarter, "2027-10-01T00:00+05:30", "2028-01-01T00:00+05:30"),
            ("-03:30", Unit::Year, "2027-01-01T03:30Z", "2028-01-01T03:30Z"),
        ] {
            let window = named(name).window_at(Period::Calendar(unit), time(start) + Micros(5));
            assert_eq!((window.start, window.end), (time(start), time(end)), "{name}");
        }
        assert!(postcard::to_stdvec(&named("Europe/Berlin")).unwrap().len() < 50);
    }

    #[test]
    fn an_unknown_zone_gets_a_hint() {
        assert_eq!(zone("new york").unwrap_err().hint(), "did you mean `America/New_York`?");
        for wrong in ["", "CEST", "+15:00", "+5:30", "+01:60", "+-1:00", "Etc/Unknown", "../etc/localtime"] {
            assert!(zone(wrong).is_err(), "{wrong}");
        }
    }
}
