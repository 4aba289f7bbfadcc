//! Refuses to start after a change of `redact` or `redact_key` that would cut customers off from their plans
//! and credit.
//!
//! If its name is redacted, a customer is stored under a hash of that name. With another hash, or none, its
//! requests would count as those of an unregistered tenant.

use super::error::NodeError;
use quorate_config::Config;
use quorate_os::durable;
use quorate_raft::Raft;
use std::collections::BTreeMap;

/// The file in the data folder with a fingerprint of the last start's redaction settings. For each redacted
/// key, it has the hash of the empty value.
const FILE: &str = "redaction.json";

/// Compares the redaction settings with those of the last start, and saves them for the next.
pub fn check(config: &Config, raft: &Raft) -> Result<(), NodeError> {
    let (path, redaction) = (config.data_dir.join(FILE), quorate_wiring::redaction(config));
    let now: BTreeMap<String, String> =
        config.redact.iter().map(|key| (key.to_string(), redaction.display(key, "").into_owned())).collect();
    let before: Option<BTreeMap<String, String>> =
        std::fs::read(&path).ok().and_then(|saved| serde_json::from_slice(&saved).ok());
    if before.as_ref() == Some(&now) {
        return Ok(());
    }
    let pool = raft.pool();
    let pool = pool.read();
    let mut keys = pool.policies().filter_map(|view| view.policy.customer_key());
    let changed = before.and_then(|before| keys.find(|key| before.get(*key) != now.get(*key)));
    if let Some(key) = changed.filter(|_| pool.customers().size() > 0) {
        return Err(NodeError::Redaction { key: key.to_owned(), file: path });
    }
    if let Err(error) = durable::replace(&path, &serde_json::to_vec(&now).unwrap_or_default()) {
        quorate_logging::warn!(%error, "cannot note the settings of `redact`");
    }
    Ok(())
}
