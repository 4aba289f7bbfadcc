//! Overrides settings of `region.yaml` with environment variables.
//!
//! `QUORATE_STORE__REDIS__URL` sets `store.redis.url`: names are upper case, `__` separates levels, and `_`
//! also stands for `-`. A variable that names no setting is an error, so a misspelling is not silently
//! ignored.

use super::error::{Diagnostics, Position};
use super::yaml::{Key, Value, YamlNode};
use std::ffi::OsString;

const PREFIX: &str = "QUORATE_";

/// The `QUORATE_` variables that override no setting, because they belong to the command line, telemetry or
/// wrapper scripts.
pub const NOT_SETTINGS: &[&str] = &[
    "QUORATE_LOG",
    "QUORATE_CONFIG",
    "QUORATE_ADDR",
    "QUORATE_ADMIN",
    "QUORATE_CA",
    "QUORATE_TOKEN_FILE",
    // Used by tests.
    "QUORATE_SEED",
    "QUORATE_SEEDS",
];

/// The process's environment variables that start with `QUORATE_`.
#[must_use]
pub fn of_process() -> Vec<(OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with(PREFIX)).collect()
}

/// Applies overrides to the tree of a region file.
pub fn apply(root: &mut YamlNode, variables: &[(OsString, OsString)], errors: &mut Diagnostics) {
    let mut variables: Vec<_> =
        variables.iter().map(|(name, value)| (name.to_string_lossy(), value.to_str())).collect();
    variables.sort();
    for (name, value) in variables {
        let Some(path) = name.strip_prefix(PREFIX) else { continue };
        if NOT_SETTINGS.contains(&&*name) || is_service_link(&name) {
            continue;
        }
        let position = Position::Env((&*name).into());
        let path: Vec<String> = path.split("__").map(str::to_ascii_lowercase).collect();
        let Some(value) = value else {
            errors.push(&position, "it is not valid UTF-8", "set it to readable text");
            continue;
        };
        if path.iter().any(String::is_empty) {
            errors.push(
                &position,
                "it names no setting",
                "write it as in QUORATE_STORE__REDIS__URL, or unset it",
            );
            continue;
        }
        set(root, &path, value, &position, errors);
    }
}

/// Warns of variables such as `QUORATE_PORT=8080`. They are ignored because their names look like Docker's
/// service links, although a real link's value would be a URL.
pub fn warn_of_ports(variables: &[(OsString, OsString)], warnings: &mut Diagnostics) {
    for (name, value) in variables {
        let name = name.to_string_lossy();
        let Some(start) = name.strip_suffix("_PORT") else { continue };
        let is_link = start.ends_with("_SERVICE")
            || start.contains("_PORT_")
            || value.to_string_lossy().contains("://");
        if !is_link {
            let hint = "set a listener's whole address, as in QUORATE_LISTEN__HTTP=0.0.0.0:8080";
            warnings.push(&Position::Env((&*name).into()), "warning: this variable is ignored", hint);
        }
    }
}

/// True for variables that Kubernetes and Docker links set for a service named `quorate…`.
fn is_service_link(name: &str) -> bool {
    let port = name.rsplit_once("_PORT").is_some_and(|(_, rest)| {
        let mut parts = rest.split('_').skip(1);
        rest.is_empty()
            || rest.starts_with('_')
                && parts.next().is_some_and(|p| !p.is_empty() && p.bytes().all(|b| b.is_ascii_digit()))
                && parts.next().is_some_and(|p| matches!(p, "TCP" | "UDP" | "SCTP"))
    });
    port || name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT")
}

fn set(root: &mut YamlNode, path: &[String], value: &str, position: &Position, errors: &mut Diagnostics) {
    let mut node = root;
    let mut is_region_name = false;
    for (depth, segment) in path.iter().enumerate() {
        if node.value == Value::Null {
            node.value = Value::Map(Vec::new());
        }
        let kind = node.value.kind();
        let Value::Map(entries) = &mut node.value else {
            let problem = format!("the file has {kind} where it reaches into");
            errors.push(position, problem, "unset it, or make that a mapping");
            return;
        };
        let known = entries.iter().position(|(key, _)| as_variable(&key.name) == *segment);
        let at = known.unwrap_or_else(|| {
            let name = if is_region_name { segment.replace('_', "-") } else { segment.clone() };
            let empty = YamlNode { position: position.clone(), value: Value::Null };
            entries.push((Key { position: position.clone(), name }, empty));
            entries.len() - 1
        });
        is_region_name = depth == 1 && path[..2] == ["cluster", "regions"];
        node = &mut entries[at].1;
    }
    match &node.value {
        Value::Null | Value::Text(_) => {
            *node = YamlNode { position: position.clone(), value: Value::Text(value.to_owned()) }
        }
        other => {
            let problem = format!("the file has {} there", other.kind());
            errors.push(
                position,
                problem,
                "only single values can be overridden: unset it and change the file",
            );
        }
    }
}

/// Spells `key` as in a variable name, but in lower case.
fn as_variable(key: &str) -> String {
    key.to_ascii_lowercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_link_variables_are_recognized() {
        for name in [
            "QUORATE_SERVICE_HOST",
            "QUORATE_SERVICE_PORT",
            "QUORATE_SERVICE_PORT_HTTP",
            "QUORATE_PORT",
            "QUORATE_PORT_8080_TCP",
            "QUORATE_PORT_8080_TCP_ADDR",
            "QUORATE_ADMIN_PORT_8083_TCP_PROTO",
        ] {
            assert!(is_service_link(name), "{name}");
        }
        for name in
            ["QUORATE_LISTEN__PORTS", "QUORATE_PORT_X_TCP", "QUORATE_PORTAL", "QUORATE_STORE__REDIS__URL"]
        {
            assert!(!is_service_link(name), "{name}");
        }
    }
}
