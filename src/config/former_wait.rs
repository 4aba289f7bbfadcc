//! Keeps a file that names no `wait` equal to the policies that 0.1.0 made of it, with another default.

use super::yaml;
use crate::quota::amount::Micros;
use crate::quota::policy::Policy;
use std::collections::{HashMap, HashSet};
use std::path::Path;

/// The default of 0.1.0.
pub const WAIT: Micros = Micros::millis(250);
const NOTE: &str = "# These keep the default `wait` of 0.1.0 until they change:";

/// The comment that names such `policies` below those in force. Empty if there are none.
pub fn note<'a>(policies: impl Iterator<Item = &'a Policy>) -> String {
    let names: String = policies.map(|policy| format!(" {}", policy.name)).collect();
    if names.is_empty() { names } else { format!("{NOTE}{names}\n") }
}

/// The names in the [`note`] of this text.
#[must_use]
pub fn noted(text: &str) -> HashSet<&str> {
    text.lines().filter_map(|line| line.strip_prefix(NOTE)).flat_map(str::split_whitespace).collect()
}

/// Gives each of the `policies` of this `text` its former `wait`, if the text names none and it otherwise
/// equals one of `former`.
pub fn keep<'a>(policies: &mut [Policy], text: &str, former: impl Iterator<Item = &'a Policy>) {
    let former: HashMap<&str, &Policy> = former.map(|policy| (&*policy.name, policy)).collect();
    let Some(root) = (!former.is_empty()).then(|| yaml::parse(Path::new(""), text).ok()).flatten() else {
        return;
    };
    let written = root.get("policies").map_or(&[][..], yaml::YamlNode::items).iter();
    let silent: HashSet<&str> = written
        .filter(|node| node.get("wait").is_none())
        .filter_map(|node| node.get("name")?.text())
        .collect();
    for policy in policies.iter_mut().filter(|policy| silent.contains(&*policy.name)) {
        let kept = Policy { wait: WAIT, ..policy.clone() };
        if former.get(&*policy.name).is_some_and(|former| former.as_written() == kept.as_written()) {
            *policy = kept;
        }
    }
}
