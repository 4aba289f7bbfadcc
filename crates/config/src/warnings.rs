//! Finds what is valid in a file, but probably not what its author meant.

mod reach;

pub use reach::{warn_of_unreachable_limits, warn_of_unsent_keys};

use super::env;
use super::error::{Diagnostics, Position, excerpt};
use super::settings::{AdminTls, CallerTls, Config, PeerTls, RedisConfig, RedisTls, StoreConfig};
use super::yaml::{self, Key, Value, YamlNode};
use quorate_quota::policy::Policy;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// Like [`of_text`], for a file that was loaded already. A pipe cannot be read again, so it gets no warnings.
#[must_use]
pub fn of_file(file: &Path) -> Diagnostics {
    let text = file.is_file().then(|| super::file::read(file).ok()).flatten();
    of_text(file, &text.unwrap_or_default())
}

/// The warnings about the text of a policy file or a region file. Invalid YAML has none.
#[must_use]
pub fn of_text(file: &Path, text: &str) -> Diagnostics {
    yaml::parse(file, text).map_or_else(|_| Diagnostics::new(file), |root| of_tree(file, &root))
}

/// Like [`of_text`], for a parsed file.
#[must_use]
pub fn of_tree(file: &Path, root: &YamlNode) -> Diagnostics {
    let mut warnings = Diagnostics::new(file);
    let mut check = |node: Option<&YamlNode>, find: fn(&str) -> Option<ValueWarning>| {
        let Some((node, text)) = node.and_then(|node| Some((node, node.text()?))) else { return };
        if let Some((what, hint)) = find(text) {
            warnings.push(&node.position, format!("warning: {} {what}", excerpt(text)), hint);
        }
    };
    for policy in items(root, "policies") {
        check(policy.get("domain"), pasted);
        if policy.get("limit").and_then(|limit| limit.get("per")?.text()) == Some("never") {
            check(policy.get("limit_override"), |text| {
                (text == "global")
                    .then_some(("does nothing for prepaid credit", "remove it, and use top-ups"))
            });
        }
        for entry in items(policy, "match") {
            check(entry.get("key"), pasted);
            check(entry.get("value"), |text| {
                pasted(text).or_else(|| pattern(text)).or_else(|| address(text))
            });
        }
        let prices =
            policy.get("prices").map_or(&[][..], YamlNode::one_or_more).iter().map(|price| price.get("for"));
        let conditions = [policy.get("only"), policy.get("except")].into_iter().chain(prices).flatten();
        for condition in conditions.flat_map(YamlNode::one_or_more) {
            let Value::Map(clauses) = &condition.value else { continue };
            for value in clauses.iter().flat_map(|(_, values)| values.one_or_more()) {
                check(Some(value), |text| pasted(text).or_else(|| warn_of_condition_value(text)));
            }
        }
    }
    items(root, "redact").iter().for_each(|key| check(Some(key), pasted));
    check(root.get("telemetry").and_then(|section| section.get("log_filter")), |text| {
        let hint = "write levels like `info` or `info,quorate::raft=debug`";
        quorate_logging::filter::is_ignored(text)
            .then_some(("names no level or module, and is ignored", hint))
    });
    check(root.get("forward_auth").and_then(|section| section.get("domain")), pasted);
    warn_of_similar_plans(root, &mut warnings);
    warn_of_customer_keys(root, &mut warnings);
    if super::region::KEYS.iter().any(|key| *key != "policies" && root.get(key).is_some()) {
        env::warn_of_ports(&env::of_process(), &mut warnings);
    }
    warnings
}

/// Warns of certificates and keys that are not there. That is no error, because a file is often validated on
/// another machine than its daemon's.
pub fn warn_of_missing_files(root: &YamlNode, config: &Config, warnings: &mut Diagnostics) {
    let mut files: Vec<(&str, &PathBuf)> = Vec::new();
    if let Some(PeerTls { cert, key, ca }) = &config.peer_tls {
        files.extend([("peer_tls.cert", cert), ("peer_tls.key", key), ("peer_tls.ca", ca)]);
    }
    if let Some(AdminTls { cert, key }) = &config.admin_tls {
        files.extend([("admin_tls.cert", cert), ("admin_tls.key", key)]);
    }
    if let Some(CallerTls { cert, key, client_ca }) = &config.caller_tls {
        files.extend([("caller_tls.cert", cert), ("caller_tls.key", key)]);
        files.extend(client_ca.iter().map(|ca| ("caller_tls.client_ca", ca)));
    }
    if let StoreConfig::Redis(RedisConfig { tls: Some(RedisTls { ca, identity }), .. }) = &config.store {
        files.push(("store.redis.tls.ca", ca));
        files.extend(
            identity
                .iter()
                .flat_map(|(cert, key)| [("store.redis.tls.cert", cert), ("store.redis.tls.key", key)]),
        );
    }
    for (key, file) in files {
        let why = match std::fs::metadata(file) {
            Ok(found) if found.is_dir() => "it is a folder".to_owned(),
            Ok(_) => continue,
            Err(error) => error.to_string(),
        };
        let position = key
            .split('.')
            .try_fold(root, |node, key| node.get(key))
            .map_or(&Position::START, |node| &node.position);
        // The path may be a pasted key, so it is not shown.
        let problem = format!("warning: `{key}` names no file here: {why}");
        warnings.push(
            position,
            problem,
            "the daemon needs it to start; check the path, which is relative to this file",
        );
    }
}

/// Warns if policies use different `customer_key`s. All policies share one list of customers, so the same
/// name under two keys is one customer.
fn warn_of_customer_keys(root: &YamlNode, warnings: &mut Diagnostics) {
    let mut seen: Vec<(&str, &Position)> = Vec::new();
    for node in items(root, "policies").iter().filter_map(|policy| policy.get("customer_key")) {
        let Some(key) = node.text().filter(|key| seen.iter().all(|(other, _)| other != key)) else {
            continue;
        };
        if let Some((first, position)) = seen.first() {
            let (key, first) = (excerpt(key), excerpt(first));
            let problem = format!(
                "warning: `customer_key` is {key} here and {first} on {position}, so equal values of both \
                 are one customer, with one plan and one suspension"
            );
            warnings.push(
                &node.position,
                problem,
                "if they are not, send their names with prefixes, such as `team-42`",
            );
        }
        if warnings.is_full() {
            return;
        }
        seen.push((key, &node.position));
    }
}

/// The hint that ends the warning about two plans with similar names.
pub const PLANS_HINT: &str = "if they are one, spell it the same in every policy";

/// The warnings about plan names that look like misspellings of each other, for policies that did not come
/// from a file.
pub fn of_plans(policies: &[Policy]) -> impl Iterator<Item = String> {
    let plans = policies.iter().filter_map(|policy| policy.plans.as_ref());
    let similar = similar_plans(plans.map(|plans| plans.amounts.keys().map(|name| (&**name, ())).collect()));
    similar.into_iter().map(|(problem, ())| format!("{problem}; {PLANS_HINT}"))
}

fn warn_of_similar_plans(root: &YamlNode, warnings: &mut Diagnostics) {
    let plans = items(root, "policies").iter().filter_map(|policy| match &policy.get("plans")?.value {
        Value::Map(plans) => {
            Some(plans.iter().map(|(Key { name, position }, _)| (name.as_str(), position)).collect())
        }
        _ => None,
    });
    for (problem, position) in similar_plans(plans) {
        warnings.push(position, format!("warning: {problem}"), PLANS_HINT);
    }
}

/// Finds plan names that look like misspellings of each other. A customer has one plan name for all policies,
/// so a policy that spells it differently applies the free limit. `policies` gives each policy's plan names
/// with their positions.
fn similar_plans<'a, P: Copy>(policies: impl Iterator<Item = Vec<(&'a str, P)>>) -> Vec<(String, P)> {
    /// The most plan names that are compared with each other.
    const COMPARED_MAX: usize = 1_000;
    let (mut earlier, mut found) = (BTreeMap::<&str, String>::new(), Vec::new());
    for plans in policies {
        for &(name, place) in &plans {
            if earlier.contains_key(name) || earlier.len() >= COMPARED_MAX {
                continue;
            }
            let letters = super::plans::normalized_name(name);
            let is_here = |other: &str| plans.iter().any(|(name, _)| *name == other);
            let similar = earlier.iter().find(|(other, its)| is_typo(its, &letters) && !is_here(other));
            if let Some((other, _)) = similar {
                found.push((format!("{} and {} are two plans", excerpt(name), excerpt(other)), place));
            }
            earlier.insert(name, letters);
        }
    }
    found
}

/// Whether two names differ by one missing letter or two swapped ones. Short or numbered names do not count,
/// since they differ that little on purpose.
fn is_typo(a: &str, b: &str) -> bool {
    let is_word = |name: &str| name.len() >= 5 && name.chars().all(char::is_alphabetic);
    is_word(a) && is_word(b) && strsim::osa_distance(a, b) == 1 && strsim::hamming(a, b) != Ok(1)
}

fn items<'n>(node: &'n YamlNode, key: &str) -> &'n [YamlNode] {
    node.get(key).map_or(&[], YamlNode::items)
}

/// Warns of a condition's value that is probably meant as a route, a list or a network.
fn warn_of_condition_value(text: &str) -> Option<ValueWarning> {
    let as_pattern = |(what, _)| (what, "write a list of values, or a `{ route: \"/users/{id}\" }`");
    let as_network = |(what, _)| (what, "write `{ network: … }`");
    let is_list = text.contains(',') && text.chars().all(|c| c.is_ascii_uppercase() || ", ".contains(c));
    let list =
        is_list.then_some(("has a comma, which is compared as text", "put the values into `[` and `]`"));
    pattern(text).map(as_pattern).or_else(|| address(text).map(as_network)).or(list)
}

/// What is odd about a value, and a hint.
type ValueWarning = (&'static str, &'static str);

/// Warns of characters that chat programs and word processors insert.
fn pasted(text: &str) -> Option<ValueWarning> {
    let is_invisible = |c: char| {
        c.is_whitespace() && c != ' ' || "\u{ad}\u{200b}\u{200e}\u{200f}\u{2060}\u{feff}".contains(c)
    };
    if text.starts_with(['“', '”', '„', '‘', '’', '«']) {
        Some(("has curly quotes, which a request would need too", "use straight quotes, or none"))
    } else if text.contains(is_invisible) || text.trim() != text {
        Some((
            "has a no-break space or another invisible character, which a request would need too",
            "type it anew",
        ))
    } else if text.contains(['\u{2010}', '\u{2011}', '–', '—', '−']) {
        Some(("has a typographic dash, which a request would need too", "write `-`"))
    } else {
        None
    }
}

/// Warns of other tools' pattern syntax, which is literal text here.
fn pattern(text: &str) -> Option<ValueWarning> {
    let hint = "only a `*` at the end is a wildcard: match a prefix, or send the route's name as the value";
    if text.strip_suffix('*').unwrap_or(text).contains('*') {
        Some(("has a `*` before its end, which matches only a literal star", hint))
    } else if text.starts_with('^') || text.ends_with("/.*") || text == ".*" {
        Some(("looks like a regular expression, but is compared as text", hint))
    } else if text.contains("${") {
        Some(("has a variable, which is not expanded", "write its value"))
    } else if text.starts_with('/') && (text.contains("/{") && text.contains('}') || text.contains("/:")) {
        Some(("has a placeholder, which is compared as text", hint))
    } else {
        let is_list = text.split('|').all(|word| !word.is_empty()) && text.contains('|');
        is_list.then_some((
            "has a `|`, which is compared as text",
            "if it means either, write a policy for each value",
        ))
    }
}

/// Warns of an address that is written in another form than requests carry.
fn address(text: &str) -> Option<ValueWarning> {
    let hint = "write `network` in place of `value`";
    match text.split_once('/') {
        // `client-ip` sends an IPv6 address as its network.
        Some((start, bits)) => (start.parse::<Ipv4Addr>().is_ok() && bits.parse::<u8>().is_ok())
            .then_some(("looks like a network, but is compared as text", hint)),
        None => text.parse::<Ipv6Addr>().is_ok().then_some((
            "is one IPv6 address, which `client-ip` never sends unless it is `client-ip/128`",
            "match its /64 network, or ignore this if the value has another source",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_that_looks_misspelt_gets_a_warning() {
        for (first, second, warns) in [
            ("enterprise", "enterpirse", true),
            ("business", "busines", true),
            ("pro", "pro", false),
            ("tier1", "tier10", false),
            ("plan-a", "plan-b", false),
        ] {
            let text = format!("policies: [{{ plans: {{ {first}: 1 }} }}, {{ plans: {{ {second}: 1 }} }}]");
            let said = of_text("p.yaml".as_ref(), &text).to_string();
            assert_eq!(said.contains("are two plans"), warns, "{second}: {said}");
        }
    }
}
