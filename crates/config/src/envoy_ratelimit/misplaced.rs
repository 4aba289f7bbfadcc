//! Removes misplaced keys from envoyproxy/ratelimit's files. That service accepts each of its keys anywhere,
//! and ignores those in the wrong place. A file that works there must also work when Quorate reads it
//! directly.

use super::read::{DESCRIPTOR, FILE, RATE_LIMIT};
use crate::error::Diagnostics;
use crate::yaml::{Value, YamlNode};

/// Removes the misplaced keys of a file, and lists them in `ignored`.
pub(super) fn remove(root: &mut YamlNode, ignored: &mut Diagnostics) {
    keep(root, FILE, ignored);
}

fn keep(node: &mut YamlNode, expected: &[&str], ignored: &mut Diagnostics) {
    match &mut node.value {
        Value::List(items) => items.iter_mut().for_each(|item| keep(item, expected, ignored)),
        Value::Map(entries) => entries.retain_mut(|(key, child)| {
            let name = key.name.as_str();
            let is_known = [FILE, DESCRIPTOR, RATE_LIMIT].iter().any(|keys| keys.contains(&name));
            if is_known && !expected.contains(&name) {
                let problem = format!("`{name}` has no effect here, as in envoyproxy/ratelimit");
                ignored.push(&key.position, problem, "check its indentation");
                return false;
            }
            match name {
                "descriptors" => keep(child, DESCRIPTOR, ignored),
                "rate_limit" => keep(child, RATE_LIMIT, ignored),
                "replaces" => keep(child, &["name"], ignored),
                _ => {}
            }
            true
        }),
        Value::Null | Value::Text(_) => {}
    }
}
