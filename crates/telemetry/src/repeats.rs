//! The log throttle: writes a repeated line once, and later a summary with its count.
//!
//! Two lines are equal if they have the same call site and text. Numeric fields distinguish lines only at
//! INFO, where a version or an index is the point of the line.
//!
//! Within ten seconds, a line is written again only if its module logged something else in between, and at
//! most five times. The summary follows when the ten seconds end. DEBUG and TRACE are never throttled.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Context, Filter};

/// How long the repeats of a log line are suppressed after it is first written.
pub const WINDOW: Duration = Duration::from_secs(10);
/// The most times that one log line is written per [`WINDOW`], if other lines come between its repeats.
const WRITES_PER_WINDOW_MAX: u32 = 5;
/// The most distinct lines that are tracked. Further lines are not throttled.
const LINES_MAX: usize = 512;
/// The most characters of a line that its summary quotes.
const TEXT_CHARS_MAX: usize = 400;
/// The log target of summaries. It is a literal, so it does not depend on the crate's name.
const TARGET: &str = "quorate::repeats";

/// The event name for a refused connection or call: `quorate_logging::error!(name: REFUSAL_EVENT, ...)`.
///
/// The remote side controls the fields of such a line, like its port or headers, and could defeat the
/// throttle by varying them. So two such lines count as equal if they have the same call site and `refusal`
/// field.
pub const REFUSAL_EVENT: &str = "refusal";

static WARNINGS: AtomicU64 = AtomicU64::new(0);
static ERRORS: AtomicU64 = AtomicU64::new(0);
static SUPPRESSED: AtomicU64 = AtomicU64::new(0);

/// Totals of this process' log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogCounts {
    /// WARN lines, including suppressed ones.
    pub warnings: u64,
    /// ERROR lines, including suppressed ones.
    pub errors: u64,
    /// Lines that the throttle suppressed.
    pub suppressed: u64,
}

/// The totals since the process started.
#[must_use]
pub fn counts() -> LogCounts {
    LogCounts {
        warnings: WARNINGS.load(Ordering::Relaxed),
        errors: ERRORS.load(Ordering::Relaxed),
        suppressed: SUPPRESSED.load(Ordering::Relaxed),
    }
}

/// The log throttle's state: the lines that were written recently, and how often each has repeated.
#[derive(Debug)]
pub struct Repeats {
    recent: Mutex<RecentLines>,
    clock: fn() -> Duration,
}

impl Default for Repeats {
    fn default() -> Self {
        Self { recent: Mutex::default(), clock: now }
    }
}

/// Applies [`Repeats`] to a subscriber layer.
#[derive(Debug)]
pub struct RepeatsFilter(pub std::sync::Arc<Repeats>);

#[derive(Debug, Default)]
struct RecentLines {
    /// The tracked lines, by the hash that identifies each.
    known: HashMap<u64, RecentLine>,
    /// For each module, the hash of the line that it wrote last.
    last: HashMap<&'static str, u64>,
}

#[derive(Debug)]
struct RecentLine {
    level: Level,
    target: &'static str,
    text: String,
    /// When the line's current window began.
    since: Duration,
    /// How often the line was written in this window.
    written: u32,
    /// How many repeats were left out of the log since the last summary.
    suppressed: u64,
}

impl<S> Filter<S> for RepeatsFilter {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    /// Allows every level. With the default, `None`, the combined filter would lose the other filter's
    /// maximum level.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let metadata = event.metadata();
        match *metadata.level() {
            Level::WARN => WARNINGS.fetch_add(1, Ordering::Relaxed),
            Level::ERROR => ERRORS.fetch_add(1, Ordering::Relaxed),
            Level::INFO => 0,
            _ => return true,
        };
        if metadata.target() == TARGET {
            return true;
        }
        let mut text = LineVisitor::new(metadata);
        metadata.callsite().hash(&mut text.hash);
        event.record(&mut text);
        self.0.should_write(text.hash.finish(), metadata, text.text, (self.0.clock)())
    }
}

impl Repeats {
    fn should_write(&self, key: u64, metadata: &Metadata<'static>, text: String, now: Duration) -> bool {
        let mut lines = self.lines();
        let interleaved = lines.last.get(metadata.target()) != Some(&key);
        let Some(line) = lines.known.get_mut(&key).filter(|line| now < line.since + WINDOW) else {
            // Lines about refused connections are tracked even in a full table: anyone can cause them, and
            // there are few distinct ones.
            if lines.known.len() < LINES_MAX
                || metadata.name() == REFUSAL_EVENT
                || lines.known.contains_key(&key)
            {
                // Carry over a count that no summary has reported yet.
                let suppressed = lines.known.get(&key).map_or(0, |line| line.suppressed);
                let (level, target) = (*metadata.level(), metadata.target());
                let line = RecentLine { level, target, text, since: now, written: 1, suppressed };
                lines.known.insert(key, line);
                lines.last.insert(metadata.target(), key);
            }
            return true;
        };
        if interleaved && line.written < WRITES_PER_WINDOW_MAX {
            line.written += 1;
            lines.last.insert(metadata.target(), key);
            return true;
        }
        line.suppressed += 1;
        SUPPRESSED.fetch_add(1, Ordering::Relaxed);
        false
    }

    /// Logs how often each line was suppressed, for the lines whose window has ended. With `all`, as at
    /// shutdown, it does so for every line.
    pub fn write_summaries(&self, all: bool) {
        let expired = {
            let mut lines = self.lines();
            let now = (self.clock)();
            let expired = |line: &RecentLine| all || now >= line.since + WINDOW;
            let expired: Vec<RecentLine> =
                lines.known.extract_if(|_, line| expired(line)).map(|(_, line)| line).collect();
            if lines.known.is_empty() {
                lines.last.clear();
            }
            expired
        };
        // Log outside the lock, because logging re-enters this filter.
        for RecentLine { level, target, text, suppressed, .. } in
            expired.into_iter().filter(|line| line.suppressed > 0)
        {
            match level {
                Level::ERROR => {
                    tracing::error!(target: TARGET, repeated = suppressed, of = target, "again: {text}");
                }
                Level::WARN => {
                    tracing::warn!(target: TARGET, repeated = suppressed, of = target, "again: {text}");
                }
                _ => tracing::info!(target: TARGET, repeated = suppressed, of = target, "again: {text}"),
            }
        }
    }

    fn lines(&self) -> MutexGuard<'_, RecentLines> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Collects a line's text, and the hash that identifies the line.
struct LineVisitor {
    hash: DefaultHasher,
    text: String,
    /// Whether numeric fields count towards the line's hash.
    numbers_distinguish: bool,
    /// Whether the line is a [`REFUSAL_EVENT`].
    is_refusal: bool,
}

impl LineVisitor {
    fn new(metadata: &Metadata<'_>) -> Self {
        Self {
            hash: DefaultHasher::new(),
            text: String::new(),
            numbers_distinguish: *metadata.level() == Level::INFO,
            is_refusal: metadata.name() == REFUSAL_EVENT,
        }
    }

    /// Appends a field to the line's text. The field also enters the hash if it `distinguishes` lines.
    fn add(&mut self, field: &Field, value: &dyn std::fmt::Display, distinguishes: bool) {
        let from = self.text.len();
        // Writing to a String does not fail.
        let _ = match field.name() {
            "message" => write!(self.text, "{value}"),
            name => write!(self.text, " {name}={value}"),
        };
        if distinguishes && (!self.is_refusal || field.name() == "refusal") {
            self.text.get(from..).hash(&mut self.hash);
        }
        if let Some((end, _)) = self.text.char_indices().nth(TEXT_CHARS_MAX) {
            self.text.truncate(end);
        }
    }
}

impl Visit for LineVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.add(field, &format_args!("{value:?}"), true);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, &value, true);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, &value, self.numbers_distinguish);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, &value, self.numbers_distinguish);
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.add(field, &value, self.numbers_distinguish);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, &value, self.numbers_distinguish);
    }
}

/// Monotonic time since the first call.
fn now() -> Duration {
    static START: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    #[expect(
        clippy::disallowed_methods,
        reason = "throttling affects no decision, and needs real time even in a simulation"
    )]
    let now = std::time::Instant::now();
    now.duration_since(*START.get_or_init(|| now))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tracing_subscriber::Layer as _;
    use tracing_subscriber::layer::SubscriberExt as _;

    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Output {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn logged(log: impl FnOnce(&Repeats)) -> Vec<String> {
        let written = Output::default();
        let repeats = Arc::new(Repeats { clock: || Duration::ZERO, ..Repeats::default() });
        let writer = written.clone();
        let lines = tracing_subscriber::fmt::layer().without_time().with_ansi(false);
        let lines = lines.with_writer(move || writer.clone()).with_filter(RepeatsFilter(repeats.clone()));
        let subscriber = tracing_subscriber::registry().with(lines);
        tracing::subscriber::with_default(subscriber, || log(&repeats));
        let bytes = written.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_repeated_warning_is_written_once_and_then_summarised() {
        let lines = logged(|repeats| {
            for attempt in 0..1_000 {
                quorate_logging::warn!(peer = "eu-west", attempt, "cannot reach it");
            }
            quorate_logging::warn!(peer = "ap-south", attempt = 0, "cannot reach it");
            repeats.write_summaries(true);
            repeats.write_summaries(true);
        });
        assert_eq!(lines.len(), 3, "{lines:#?}");
        assert!(lines[0].contains("cannot reach it peer=\"eu-west\" attempt=0"), "{}", lines[0]);
        assert!(lines[1].contains("peer=\"ap-south\""), "another peer makes another line: {}", lines[1]);
        assert!(lines[2].contains("WARN") && lines[2].contains("again: cannot reach it"), "{}", lines[2]);
        assert!(lines[2].contains("repeated=999"), "{}", lines[2]);
    }

    #[test]
    fn refusals_are_throttled_by_kind_whatever_their_other_fields() {
        let lines = logged(|_| {
            for refusal in ["cluster", "certificate"] {
                for port in 0..1_000 {
                    let peer = format!("127.0.0.1:{port}");
                    quorate_logging::error!(name: REFUSAL_EVENT, refusal, %peer, "refused a peer");
                }
            }
        });
        assert_eq!(lines.len(), 2, "{lines:#?}");
    }

    #[test]
    fn a_state_that_flaps_is_written_a_few_times() {
        let lines = logged(|_| {
            for _ in 0..100 {
                quorate_logging::warn!("not ready");
                quorate_logging::info!("ready");
            }
        });
        assert_eq!(lines.len(), 10, "{lines:#?}");
        assert!(lines.iter().step_by(2).all(|line| line.contains("not ready")), "{lines:#?}");
    }

    #[test]
    fn numbers_distinguish_info_lines_and_debug_is_not_throttled() {
        let lines = logged(|_| {
            for version in 1..=3 {
                quorate_logging::info!(version, "policies are in use");
                quorate_logging::debug!("detail");
            }
        });
        assert_eq!(lines.iter().filter(|line| line.contains("in use")).count(), 3, "{lines:#?}");
        assert_eq!(lines.iter().filter(|line| line.contains("detail")).count(), 3, "{lines:#?}");
    }
}
