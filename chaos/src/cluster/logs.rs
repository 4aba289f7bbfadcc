//! Extracts warnings, errors and panics from a daemon's log, and the times at which its leases were late.

use quorate_checks::oracle::{LogLevel, LogLine};
use quorate_leases::LATE_LEASE_LOG_MESSAGE;
use quorate_quota::amount::Micros;
use quorate_telemetry::repeats;
use std::collections::BTreeMap;
use std::path::Path;

/// Beyond this many distinct lines of one daemon, new warnings are dropped.
const LINES_MAX: usize = 60;
/// Longer lines are truncated.
const CHARS_MAX: usize = 400;

/// The text of a log. One that cannot be read has none.
#[must_use]
pub fn read(file: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned()
}

/// The spans of Unix time in which the daemon began to decide `local` policies alone, since a lease was late.
pub fn late_leases(text: &str) -> impl Iterator<Item = (Micros, Micros)> {
    text.lines().filter(|line| line.contains(LATE_LEASE_LOG_MESSAGE)).filter_map(|line| {
        let at = Micros(line.split_once(' ')?.0.parse::<jiff::Timestamp>().ok()?.as_microsecond());
        // A daemon tells of a line's repeats at the end of their window.
        Some((if line.contains("again: ") { at - Micros::from_duration(repeats::WINDOW) } else { at }, at))
    })
}

/// Summarizes a log, most severe first. An ERROR line is expected if it contains one of `expected`.
#[must_use]
pub fn summary(region: usize, text: &str, expected: &[String]) -> Vec<LogLine> {
    let mut kinds: BTreeMap<(LogLevel, String), LogLine> = BTreeMap::new();
    for line in text.lines() {
        let Some((level, text)) = parse_problem(line) else { continue };
        let kind = (level, without_numbers(text));
        let full = kinds.len() >= LINES_MAX;
        match kinds.get_mut(&kind) {
            Some(known) => known.count += 1,
            None if full && level == LogLevel::Warn => {}
            None => {
                let expected = level == LogLevel::Error && expected.iter().any(|e| text.contains(e));
                let text = text.chars().take(CHARS_MAX).collect();
                kinds.insert(kind, LogLine { region, level, text, count: 1, expected });
            }
        }
    }
    let mut lines: Vec<LogLine> = kinds.into_values().collect();
    lines.sort_by_key(|line| std::cmp::Reverse((line.level, line.count)));
    lines
}

/// Adds the lines of a later summary. Beyond [`LINES_MAX`] of one daemon and level, new ones are dropped.
pub fn merge(all: &mut Vec<LogLine>, later: &[LogLine]) {
    for line in later {
        let is_peer = |known: &LogLine| (known.region, known.level) == (line.region, line.level);
        let (has_room, kind) =
            (all.iter().filter(|l| is_peer(l)).count() < LINES_MAX, without_numbers(&line.text));
        match all.iter_mut().find(|known| is_peer(known) && without_numbers(&known.text) == kind) {
            Some(known) => known.count += line.count,
            None if has_room => all.push(line.clone()),
            None => {}
        }
    }
}

/// The level and message of a warning, error or panic.
fn parse_problem(line: &str) -> Option<(LogLevel, &str)> {
    // Panic messages bypass the tracing subscriber, so they have no time or level.
    if line.starts_with("thread '") && line.contains("panicked at") {
        return Some((LogLevel::Panic, line));
    }
    let (_time, rest) = line.split_once(char::is_whitespace)?;
    let rest = rest.trim_start();
    let (level, text) = rest.split_once(' ')?;
    match level {
        "ERROR" => Some((LogLevel::Error, text.trim_start())),
        "WARN" => Some((LogLevel::Warn, text.trim_start())),
        _ => None,
    }
}

/// Masks numbers, so that lines that differ only in numbers are counted together.
fn without_numbers(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        if !c.is_ascii_digit() {
            plain.push(c);
        } else if !plain.ends_with('#') {
            plain.push('#');
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "\
2026-01-01T00:00:00.000001Z  INFO quorate::node: ready after_ms=3
2026-01-01T00:00:00.100000Z  WARN quorate::raft: peer 1 is away for 20 ms
2026-01-01T00:00:00.200000Z  WARN quorate::raft: peer 2 is away for 1 ms
2026-01-01T00:00:01.000000Z ERROR quorate::raft: disk full
thread 'control' (7) panicked at src/x.rs:1:2:
2026-01-01T00:00:01.000000Z  INFO quorate: not an ERROR at all
";

    #[test]
    fn a_late_lease_has_the_time_of_its_line_and_a_repeat_that_before_its_summary() {
        let spans =
            [(2_500, 2_500), (3_000, 13_000)].map(|(from, to)| (Micros::millis(from), Micros::millis(to)));
        let log = format!(
            "{LOG}1970-01-01T00:00:02.500000Z  INFO quorate::leases::run: {LATE_LEASE_LOG_MESSAGE}\n\
             1970-01-01T00:00:13.000000Z  INFO quorate::repeats: again: {LATE_LEASE_LOG_MESSAGE} repeated=1\n"
        );
        assert_eq!(Vec::from_iter(late_leases(&log)), spans);
    }

    #[test]
    fn lines_are_grouped_and_sorted_by_severity() {
        let lines = summary(2, LOG, &[]);
        let seen: Vec<(LogLevel, u64, bool)> = lines.iter().map(|l| (l.level, l.count, l.expected)).collect();
        let expected = [(LogLevel::Panic, 1, false), (LogLevel::Error, 1, false), (LogLevel::Warn, 2, false)];
        assert_eq!(seen, expected);
        assert_eq!(lines[2].text, "quorate::raft: peer 1 is away for 20 ms");
        assert!(lines.iter().all(|l| l.region == 2));
    }

    #[test]
    fn errors_can_be_expected_but_panics_cannot() {
        let lines = summary(0, LOG, &["disk full".to_owned(), "panicked".to_owned()]);
        let expected: Vec<(LogLevel, bool)> = lines.iter().map(|l| (l.level, l.expected)).collect();
        assert_eq!(expected, [(LogLevel::Panic, false), (LogLevel::Error, true), (LogLevel::Warn, false)]);
    }
}
