//! Parsers that several sections of a scenario share.

use crate::cluster::scenario::model::Topology;
use quorate_config::error::{did_you_mean, excerpt};
use quorate_config::yaml::{Key, Value, YamlNode};
use quorate_config::{Diagnostics, ValueError, decode, policies};
use quorate_quota::policy::{Policy, RegionName};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Split a longer test into several runs.
const LENGTH_MAX: Duration = Duration::from_secs(86_400);

const RTT_MAX: Duration = Duration::from_secs(2);

/// The parts of a scenario that loads and events are validated against.
#[derive(Clone, Copy)]
pub(super) struct ScenarioContext<'k> {
    pub(super) topology: &'k Topology,
    pub(super) length: Duration,
}

/// The file that a value names in place of a list. It is relative to the scenario's `file`.
pub(super) fn named_file(file: &Path, node: &YamlNode) -> Option<PathBuf> {
    let Value::Text(name) = &node.value else { return None };
    Some(file.parent().unwrap_or(Path::new("")).join(name.as_str()))
}

/// Reads a list of policies, or the file that has them, with the daemon's own parser.
pub(super) fn read_policies(
    file: &Path,
    errors: &mut Diagnostics,
    list: &YamlNode,
    regions: &[RegionName],
) -> Option<Vec<Policy>> {
    if let Some(path) = named_file(file, list) {
        let report = |error| {
            errors.push(&list.position, format!("the policies cannot be read: {error}"), "correct that file")
        };
        return policies::load(&path, Some(regions)).map_err(report).ok();
    }
    let key = Key { position: list.position.clone(), name: "policies".to_owned() };
    let root = YamlNode { position: list.position.clone(), value: Value::Map(vec![(key, list.clone())]) };
    match policies::read(file, &root, Some(regions)) {
        Ok(policies) => Some(policies),
        Err(found) => {
            found.iter().for_each(|f| errors.push(&f.position, &f.problem, &f.hint));
            None
        }
    }
}

pub(super) fn time(text: &str, min: Duration) -> Result<Duration, ValueError> {
    decode::duration(text, min, LENGTH_MAX)
}

pub(super) fn choice<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, ValueError> {
    choices.iter().find(|(name, _)| *name == text).map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        ValueError::new(format!("is {}", excerpt(text)), did_you_mean(text, &names))
    })
}

/// Parses a round-trip time or a jitter.
pub(super) fn rtt(text: &str) -> Result<Duration, ValueError> {
    decode::duration(text, Duration::ZERO, RTT_MAX)
}

/// Parses `500B/s`, `64kB/s` or `10MB/s`.
pub(super) fn bandwidth(text: &str) -> Result<NonZeroU64, ValueError> {
    let error = || {
        ValueError::new(
            format!("is no bandwidth: {}", excerpt(text)),
            "write bytes a second, such as `64kB/s` or `10MB/s`",
        )
    };
    let amount = text.strip_suffix("B/s").ok_or_else(error)?;
    let (number, unit) = match amount.as_bytes().last() {
        Some(b'k') => (amount.trim_end_matches('k'), 1_000),
        Some(b'M') => (amount.trim_end_matches('M'), 1_000_000),
        _ => (amount, 1),
    };
    let number: u64 = number.trim().parse().map_err(|_| error())?;
    number.checked_mul(unit).and_then(NonZeroU64::new).ok_or_else(error)
}
