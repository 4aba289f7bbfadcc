//! Reads a CSV cell with a date as people and spreadsheets write it. Refuses an ambiguous date, such as
//! `3/4/2026`.

use jiff::civil::Time;
use quorate_config::error::excerpt;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// Turns `17.03.2026`, `2026/03/17`, `3/17/2026` and `17 Mar 2026`, with or without a time, and Unix times
/// into ISO 8601. Anything else stays as it is.
pub(super) fn read(cell: &str) -> Result<String, String> {
    if let Some(time) = unix_time(cell) {
        return Ok(time.to_string());
    }
    let in_utc = ["UTC", "GMT"].iter().find_map(|zone| cell.strip_suffix(zone)).map(str::trim_end);
    let text = in_utc.unwrap_or(cell);
    // The time is the word with the first colon, and all after it.
    let time_at = text.find(':').and_then(|colon| text[..colon].rfind(' '));
    let (day, time) = time_at.map_or((text, None), |at| (&text[..at], Some(text[at..].trim())));
    let invalid =
        |problem| format!("`anchor` {problem}: {}; format the column as 2026-03-17 21:00", excerpt(cell));
    let Some(day) = with_named_month(day).or_else(|| parse_numeric_date(day.trim_end_matches([',', ' '])))
    else {
        return Ok(cell.to_owned());
    };
    let (year, month, day) = day.ok_or_else(|| invalid("could be more than one day"))?;
    if month > 12 {
        return Err(invalid("is no time"));
    }
    let mut time = time.map(time_of_day).or_else(|| in_utc.map(|_| "00:00".to_owned()));
    if let Some(time) = time.as_mut().filter(|time| in_utc.is_some() && !time.contains(['+', '-'])) {
        time.push('Z');
    }
    Ok(format!("{year}-{month:02}-{day:02}{}", time.map(|time| format!("T{time}")).unwrap_or_default()))
}

/// A year, month and day, or `None` if their order in the text is ambiguous.
type Day = Option<(u32, u32, u32)>;

fn parse_numeric_date(text: &str) -> Option<Day> {
    let parts: Vec<u32> = text.split(['.', '/', '-']).map(|part| part.parse().ok()).collect::<Option<_>>()?;
    Some(match parts[..] {
        [year @ 1_000..=9_999, month, day] => Some((year, month, day)),
        [day, month, year @ 1_000..=9_999] if text.contains('.') || day > 12 || day == month => {
            Some((year, month, day))
        }
        [month, day @ 13..=31, year @ 1_000..=9_999] => Some((year, month, day)),
        [_, _, _] => None,
        _ => return None,
    })
}

fn with_named_month(text: &str) -> Option<Day> {
    let text = text.to_lowercase();
    let named =
        |names: &[&str], word: &str| names.iter().position(|name| word.len() >= 3 && name.starts_with(word));
    let is_filler = |word: &str| ["", "at", "of"].contains(&word) || named(&WEEKDAYS, word).is_some();
    let (mut months, mut numbers) = (Vec::new(), Vec::new());
    for word in text.split(|c: char| !c.is_alphanumeric()).filter(|word| !is_filler(word)) {
        let digits = ["st", "nd", "rd", "th"].iter().find_map(|end| word.strip_suffix(end)).unwrap_or(word);
        match named(&MONTHS, word) {
            Some(month) => months.push(u32::try_from(month).ok()? + 1),
            None => numbers.push(digits.parse::<u32>().ok()?),
        }
    }
    Some(match (&months[..], &numbers[..]) {
        (&[month], &[day @ ..=31, year @ 1_000..=9_999] | &[year @ 1_000..=9_999, day @ ..=31]) => {
            Some((year, month, day))
        }
        ([_], [_] | [_, _]) => None,
        _ => return None,
    })
}

fn time_of_day(text: &str) -> String {
    let joined = text.replace(' ', "");
    let with_pm = ["%I:%M%p", "%I:%M:%S%p"].iter().find_map(|format| Time::strptime(format, &joined).ok());
    let zero = if joined.find(':') == Some(1) { "0" } else { "" };
    with_pm.map_or_else(|| format!("{zero}{joined}"), |time| time.to_string())
}

/// Parses seconds or milliseconds since 1970. A number of under nine digits is not accepted: it may be a
/// date, or a spreadsheet's count of days.
fn unix_time(cell: &str) -> Option<jiff::Timestamp> {
    let number = cell.parse::<u64>().ok()?.try_into().ok()?;
    match cell.len() {
        9 | 10 => jiff::Timestamp::from_second(number).ok(),
        13 => jiff::Timestamp::from_millisecond(number).ok(),
        _ => None,
    }
}
