//! Keeps a file that names no `wait` equal to the policies that 0.1.0 made of it, with another default.

use super::yaml;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Mode, Policy};
use std::collections::{HashMap, HashSet};
use std::path::Path;

const NOTE: &str = "# These keep the default `wait` of 0.1.0 until they change:";

/// The default of 0.1.0 in the policy's mode, if it differs from today's.
#[must_use]
pub fn default_of(policy: &Policy) -> Option<Micros> {
    match policy.mode {
        Mode::Strict => Some(Micros::millis(250)),
        Mode::Approximate { .. } => Some(Micros::ZERO),
        Mode::Split => None,
    }
}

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
        let kept = Policy { wait: default_of(policy).unwrap_or(policy.wait), ..policy.clone() };
        if former.get(&*policy.name).is_some_and(|former| former.as_written() == kept.as_written()) {
            *policy = kept;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mode_keeps_its_own_former_default() {
        for (mode, wait) in [("strict", "250ms"), ("approximate, max_overshoot: 5%", "0s"), ("split", "0s")] {
            let file = |more: &str| {
                format!(
                    "policies: [{{ name: p, domain: d, match: [{{ key: k }}], limit: {{ rate: 90/s }}, mode: {mode}{more} }}]"
                )
            };
            let parse = |text: &str| crate::policies::parse(Path::new("p"), text, None).unwrap();
            let (former, mut policies) = (parse(&file(&format!(", wait: {wait}"))), parse(&file("")));
            keep(&mut policies, &file(""), former.iter());
            assert_eq!(policies, former);
        }
    }
}
