//! Reads a descriptor's `metadata`. YAML nodes have no types, so its scalars are kept as JSON literals.

use crate::error::Position;
use crate::yaml::{Value, YamlNode};
use serde_json::Value as Json;

/// Rewrites the scalars of every `metadata` below `node` as JSON literals. The file's `lines` show which were
/// quoted, and so are strings.
pub(super) fn restore_types(node: &mut YamlNode, lines: &[&str]) {
    visit(node, lines, false);
}

fn visit(node: &mut YamlNode, lines: &[&str], in_metadata: bool) {
    match &mut node.value {
        Value::List(items) => items.iter_mut().for_each(|item| visit(item, lines, in_metadata)),
        Value::Map(entries) => {
            for (key, child) in entries {
                visit(child, lines, in_metadata || key.name == "metadata");
            }
        }
        Value::Text(text) if in_metadata => {
            let is_literal = matches!(serde_json::from_str(text), Ok(Json::Bool(_) | Json::Number(_)));
            if !is_literal || matches!(character_at(&node.position, lines), Some('"' | '\'')) {
                *text = Json::from(text.as_str()).to_string();
            }
        }
        Value::Null | Value::Text(_) => {}
    }
}

fn character_at(position: &Position, lines: &[&str]) -> Option<char> {
    let Position::At { line, column } = *position else { return None };
    let index = |position: u64| usize::try_from(position).ok()?.checked_sub(1);
    lines.get(index(line)?)?.chars().nth(index(column)?)
}

/// Converts a node to JSON. Keys are sorted, so that the same metadata gives the same text in every region.
pub(super) fn to_json(node: &YamlNode) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Text(literal) => serde_json::from_str(literal).unwrap_or_default(),
        Value::List(items) => items.iter().map(to_json).collect(),
        Value::Map(entries) => {
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_by_key(|(key, _)| &key.name);
            entries.into_iter().map(|(key, child)| (key.name.clone(), to_json(child))).collect()
        }
    }
}
