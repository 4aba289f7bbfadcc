//! Finds envoyproxy/ratelimit's ("upstream's") configuration files inside Kubernetes manifests.

use crate::error::{Diagnostics, Position};
use crate::yaml::{self, Value, YamlNode};
use std::path::Path;

/// The rate limit configurations in a file: its plain YAML documents, and the files in its `ConfigMap`s.
pub(super) fn documents(file: &Path, text: &str) -> Result<Vec<YamlNode>, Diagnostics> {
    let (mut found, mut errors) = (Vec::new(), Diagnostics::new(file));
    for document in yaml::documents(file, text)? {
        match document.get("kind") {
            None => found.push(document),
            Some(_) => unpack(file, &document, &mut found)?,
        }
    }
    if found.is_empty() {
        let problem = "no ConfigMap in this manifest has a file with a `domain`";
        errors.push(&Position::START, problem, "give the ConfigMap that the rate limit service mounts");
    }
    errors.into_result(Some(found))
}

fn unpack(file: &Path, object: &YamlNode, found: &mut Vec<YamlNode>) -> Result<(), Diagnostics> {
    for item in object.get("items").map_or(&[][..], YamlNode::items) {
        unpack(file, item, found)?;
    }
    let is_config_map = object.get("kind").and_then(YamlNode::text) == Some("ConfigMap");
    let data = object.get("data").filter(|_| is_config_map).map(|data| &data.value);
    let Some(Value::Map(files)) = data else { return Ok(()) };
    for (name, content) in files {
        let Some(text) = content.text().filter(|text| is_upstream_file(text)) else { continue };
        // Pad with newlines, so that errors in the embedded file have the manifest's line numbers.
        let above = if let Position::At { line, .. } = name.position {
            usize::try_from(line).unwrap_or(0)
        } else {
            0
        };
        found.extend(yaml::documents(file, &("\n".repeat(above) + text))?);
    }
    Ok(())
}

/// Whether the text has one of upstream's top-level keys. `ConfigMap`s also hold other programs' files.
fn is_upstream_file(text: &str) -> bool {
    let has_key = |line: &str| line.starts_with("domain") || line.starts_with("descriptors");
    text.lines().any(has_key) || text.starts_with(['{', ' ']) && text.contains("descriptors")
}
