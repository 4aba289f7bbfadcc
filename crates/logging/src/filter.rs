//! Validates and normalizes log filters such as `info,quorate::raft=debug`, so that a misspelt level does not
//! silence the log.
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

/// Whether this filter is not [valid](normalize), but was accepted by release 0.1.0, which took an unknown
/// word for a module's name. A configuration file may still have such a filter, which is then ignored.
#[must_use]
pub fn is_ignored(filter: &str) -> bool {
    normalize(filter).is_err() && EnvFilter::builder().parse(filter).is_ok()
}

/// Normalizes one comma-separated part of a filter. Fails for a word that is neither a level nor a module.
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

/// Translates another logging system's level name, such as `warning`. Other names stay as they are.
fn level(name: &str) -> &str {
    match name.to_ascii_lowercase().as_str() {
        "warning" => "warn",
        "err" | "critical" | "fatal" | "panic" => "error",
        "notice" => "info",
        _ => name,
    }
}
