//! Checks log filters for words that would silence the log.
//!
//! The filter syntax reads any word that is not a level as a module's name, and then logs only that module.

use crate::text::excerpt;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The names, or name prefixes, of the crates that log.
const CRATES: [&str; 12] = [
    "quorate",
    "openraft",
    "chunked_wal",
    "raft_log",
    "fred",
    "hyper",
    "h2",
    "tonic",
    "tower",
    "reqwest",
    "rustls",
    "opentelemetry",
];

/// Translates the level names of other logging systems, and removes spaces around directives.
///
/// # Errors
/// The filter is malformed, or has a word that is neither a level nor a module.
pub fn normalize(filter: &str) -> Result<String, String> {
    let directives = filter.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let filter = directives.map(directive).collect::<Result<Vec<_>, _>>()?.join(",");
    EnvFilter::builder().parse(&filter).map_err(|error| error.to_string())?;
    Ok(filter)
}

/// Whether a region file may have this filter although it is not [valid](normalize): 0.1.0 took an unknown
/// word for a module.
#[must_use]
pub fn is_ignored(filter: &str) -> bool {
    normalize(filter).is_err() && EnvFilter::builder().parse(filter).is_ok()
}

fn directive(text: &str) -> Result<String, String> {
    if let Some((target, name)) = text.rsplit_once('=') {
        return Ok(format!("{target}={}", level(name)));
    }
    let is_module = text.contains([':', '[']) || CRATES.iter().any(|name| text.starts_with(name));
    if is_module || level(text).parse::<LevelFilter>().is_ok() {
        return Ok(level(text).to_owned());
    }
    Err(format!("{} is none of `off`, `error`, `warn`, `info`, `debug` and `trace`", excerpt(text)))
}

fn level(name: &str) -> &str {
    match name.to_ascii_lowercase().as_str() {
        "warning" => "warn",
        "err" | "critical" | "fatal" | "panic" => "error",
        "notice" => "info",
        _ => name,
    }
}
