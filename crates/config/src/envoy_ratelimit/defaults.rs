//! Reads an operator's defaults file. For policies that come from a gateway's configuration, it supplies the
//! settings that the gateway cannot express, such as `mode`.

use crate::decode::{self, Mapping};
use crate::error::{ConfigError, Diagnostics};
use crate::faults;
use crate::policies::{self, WAIT_DEFAULT};
use crate::{file, yaml};
use quorate_quota::amount::Micros;
use quorate_quota::limit::Limit;
use quorate_quota::matching::wildcard_matches;
use quorate_quota::policy::{Mode, OnStoreFailure, Policy, RegionName};
use std::path::Path;
use std::sync::Arc;

const KEYS: &[&str] = &[
    "domain",
    "name",
    "mode",
    "max_overshoot",
    "reserve",
    "weights",
    "wait",
    "on_fault",
    "on_partition",
    "on_store_failure",
    "charge",
    "shadow",
    "quota_mode",
    "limit_override",
];
const ENTRIES_MAX: usize = 1_000;

/// The entries of a defaults file. The first entry that matches a policy applies. A policy that matches none
/// is `strict`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults(Vec<DefaultsEntry>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct DefaultsEntry {
    domain: String,
    name: String,
    /// The entry's settings, held in a policy without name, domain, match and limit.
    settings: Policy,
    sets_charge: bool,
    quota_mode: bool,
}

impl Defaults {
    /// Loads a defaults file. If `regions` is given, weights may name only those regions.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn load(file: &Path, regions: Option<&[RegionName]>) -> Result<Self, ConfigError> {
        Self::parse(file, &file::read(file)?, regions).map_err(ConfigError::Invalid)
    }

    /// Like [`Self::load`], for the file's text.
    ///
    /// # Errors
    /// Every error in the text.
    pub fn parse(file: &Path, text: &str, regions: Option<&[RegionName]>) -> Result<Self, Diagnostics> {
        let root = yaml::parse(file, text)?;
        let mut errors = Diagnostics::new(file);
        let entries = entries(&root, regions, &mut errors);
        errors.into_result(entries.map(Self))
    }

    /// Applies the first matching entry of the defaults to a gateway's policy. `all_quota_mode` is the
    /// environment variable `QUOTA_MODE`.
    #[must_use]
    pub fn apply(&self, policy: &Policy, all_quota_mode: bool) -> Policy {
        let mut policy = policy.clone();
        let is_quota = policy.period().is_some();
        let Some(rule) = policy.gateway.as_mut().filter(|_| policy.limit != Limit::Unlimited) else {
            return policy;
        };
        let rule = Arc::make_mut(rule);
        rule.quota_mode |= all_quota_mode;
        let Some(entry) = self.0.iter().find(|entry| {
            wildcard_matches(&entry.domain, &policy.domain)
                && [&policy.name, &rule.name].iter().any(|name| wildcard_matches(&entry.name, name))
        }) else {
            return Policy { mode: Mode::Strict, wait: Micros::from_duration(WAIT_DEFAULT), ..policy };
        };
        rule.quota_mode |= entry.quota_mode;
        rule.charges_usage = !entry.sets_charge;
        let Policy { mode, reserve, weights, charge, wait, on_store_failure, shadow, .. } =
            entry.settings.clone();
        let on_store_failure = match on_store_failure {
            // A quota's local bucket would start empty and never refill.
            OnStoreFailure::Local if is_quota => OnStoreFailure::Deny,
            other => other,
        };
        // One entry covers many kinds of rule, so its `on_partition` applies only where it is valid.
        policy.on_partition = entry
            .settings
            .on_partition
            .filter(|value| faults::check_partition(*value, &policy.limit, mode).is_ok());
        let shadow = shadow || policy.shadow;
        let limit_override =
            entry.settings.limit_override.filter(|_| is_quota && entry.settings.takes_overrides());
        Policy { mode, reserve, weights, charge, wait, on_store_failure, shadow, limit_override, ..policy }
            .as_written()
    }
}

fn entries(
    root: &yaml::YamlNode,
    regions: Option<&[RegionName]>,
    errors: &mut Diagnostics,
) -> Option<Vec<DefaultsEntry>> {
    let top = Mapping::of(root, "", &["defaults"], errors)?;
    let list = top.require("defaults", "write `defaults: [{ domain: \"*\", mode: strict }]`", errors)?;
    let items = decode::items(list, "defaults", errors)?;
    if items.len() > ENTRIES_MAX {
        let hint = format!("at most {ENTRIES_MAX} are possible: combine them with `*`");
        errors.push(&list.position, format!("there are {} defaults", items.len()), hint);
        return None;
    }
    let entry = |item| {
        let fields = Mapping::of(item, "", KEYS, errors)?;
        let [domain, name] = ["domain", "name"].map(|key| {
            fields.read_or(key, "*".to_owned(), errors, |text| decode::plain(text, 1_024).map(str::to_owned))
        });
        let quota_mode = fields.read_or("quota_mode", false, errors, decode::boolean);
        let settings = policies::read_settings(&fields, regions, errors)?;
        let sets_charge = fields.get("charge").is_some();
        Some(DefaultsEntry { domain: domain?, name: name?, settings, sets_charge, quota_mode: quota_mode? })
    };
    let entries: Vec<Option<DefaultsEntry>> = items.iter().map(entry).collect();
    entries.into_iter().collect()
}
