//! Warns an installation that may rely on a default of the previous release, and says what to configure.

use super::error::{Diagnostics, Position};
use super::settings::Config;
use super::yaml::{self, YamlNode};
use super::{env, file, policies};
use std::path::Path;

/// The most policies that a warning names.
const NAMES_MAX: usize = 10;

/// Like [`warn`], for a region file that was loaded already. A pipe cannot be read again, so it gets no
/// warnings.
#[must_use]
pub fn of_file(path: &Path, config: &Config, is_upgrading: bool) -> Diagnostics {
    let (text, mut warnings) =
        (path.is_file().then(|| file::read(path).ok()).flatten(), Diagnostics::new(path));
    if let Some(root) = text.and_then(|text| yaml::parse(path, &text).ok()) {
        warn(&root, config, is_upgrading, &mut warnings);
    }
    warnings
}

/// Adds warnings about changed defaults for the region file whose YAML tree is `root`. A region
/// `is_upgrading` if its `data_dir` was written by an earlier release.
pub fn warn(root: &YamlNode, config: &Config, is_upgrading: bool, warnings: &mut Diagnostics) {
    let place = |key| root.get(key).map_or(&Position::START, |node| &node.position);
    if let Some(keys) = listen_settings_to_suggest(root, config, is_upgrading) {
        let problem = "warning: callers on other hosts cannot connect, since a listener without an address is on \
                       loopback";
        let hint =
            format!("if you have such callers, write `listen: {{ {keys} }}`, and otherwise 127.0.0.1 there");
        warnings.push(place("listen"), problem, hint);
    }
    if !is_upgrading {
        return;
    }
    if config.admin_token.is_some() && !config.admin_reads_need_token {
        let problem = "warning: reading the state, events, buckets and policies now needs the admin token";
        warnings.push(
            place("admin_token_file"),
            problem,
            "give commands such as `quorate status` --token-file",
        );
    }
    if let Some(names) = policies_with_changed_default(config) {
        let problem =
            format!("warning: after `quorate upgrade finish`, `on_partition` is `keep` for {names}");
        let hint = "to leave a cut-off region only its reserve, write `on_partition: reserve`";
        warnings.push(place("policies"), problem, hint);
    }
}

/// The settings for `listen` that would let other hosts in. `None` unless they are unset and callers on other
/// hosts are likely.
fn listen_settings_to_suggest(root: &YamlNode, config: &Config, is_upgrading: bool) -> Option<String> {
    let mut root = root.clone();
    env::apply(&mut root, &env::of_process(), &mut Diagnostics::new(Path::new("")));
    let is_unnamed = |(key, _): &(&str, u16)| root.get("listen").and_then(|listen| listen.get(key)).is_none();
    let unnamed = Vec::from_iter([("http", 8080), ("grpc", 8081)].into_iter().filter(is_unnamed));
    let expects_others = config.caller_tls.is_some()
        || config.caller_tokens_file.is_some()
        || !config.listen.admin.ip().is_loopback()
        || !config.drain_wait.is_zero();
    let is_likely = is_upgrading && !unnamed.is_empty() || expects_others && unnamed.len() == 2;
    let keys = Vec::from_iter(unnamed.iter().map(|(key, port)| format!("{key}: 0.0.0.0:{port}")));
    let serves_callers = !config.as_cluster_member().is_witness() && config.ratelimit.is_none();
    (is_likely && serves_callers).then(|| keys.join(", "))
}

/// Names the policies that leave `on_partition` unset, and so are affected by its changed default.
fn policies_with_changed_default(config: &Config) -> Option<String> {
    let file =
        config.policies.as_deref().filter(|file| file.is_file() && config.cluster.serving().len() > 1)?;
    let policies = policies::load(file, None).ok()?;
    let kept = policies.iter().filter(|policy| policy.on_partition.is_none() && policy.needs_liveness());
    let names = Vec::from_iter(kept.map(|policy| format!("`{}`", policy.name)));
    let first = names.chunks(NAMES_MAX).next()?.join(", ");
    Some(if names.len() > NAMES_MAX {
        format!("{first} and {} more", names.len() - NAMES_MAX)
    } else {
        first
    })
}
