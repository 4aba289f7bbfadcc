//! Reads the policies in force, and their earlier versions, from this region's copy of the replicated state.

use super::differences::Differences;
use crate::Admin;
use quorate_config as config;
use quorate_pool::{AuditTrail, GatewayConfig};
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;
use quorate_server::admin::ApplyError;
use quorate_server::state::{HistoryEntry, PolicyHistory, PolicyVersion, rfc3339};
use quorate_telemetry::metrics;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A copy of the policies in force and of their history, so that nothing slow happens under the pool's lock.
pub struct PoliciesInForce {
    pub version: u64,
    pub policies: Vec<Arc<Policy>>,
    /// Describes, for messages, one gateway (such as Envoy) from whose configuration some region takes
    /// policies. `None` if there is no such gateway.
    pub gateway: Option<String>,
    audit_trail: AuditTrail,
}

impl PoliciesInForce {
    pub fn read(admin: &Admin) -> Self {
        let pool = admin.raft().pool();
        let pool = pool.read();
        let policies = pool.policies().map(|view| Arc::clone(view.policy)).collect();
        let describe = |config: &GatewayConfig| format!("{}, which {} follows", config.origin, config.region);
        let gateway = pool.gateway_configs().next().map(describe);
        Self { version: pool.version(), policies, gateway, audit_trail: pool.trail().clone() }
    }

    /// Whether a gateway owns this policy, so that operators cannot change it.
    pub fn is_from_gateway(&self, policy: &Policy) -> bool {
        self.gateway.is_some() && policy.gateway.is_some()
    }

    /// Prints `policies` as a policy file, with those from gateways last.
    pub fn yaml(&self, policies: &[Arc<Policy>]) -> String {
        let policies = policies.iter().map(|policy| Policy::clone(policy));
        let (followed, own): (Vec<_>, Vec<_>) = policies.partition(|policy| self.is_from_gateway(policy));
        config::print::policies_and_followed(&own, &followed)
    }

    pub fn history(&self) -> PolicyHistory {
        let mut after = self.policies.clone();
        let name = |policy: &Policy| policy.name.to_string();
        let entries = self.audit_trail.changes().map(|change| {
            let (before, note) = (change.undo(&after), change.note.clone());
            let differences = Differences::between(&before, &after);
            let entry = HistoryEntry {
                version: change.version,
                at: note.at_ms().map(rfc3339),
                by: note.by,
                region: note.region,
                reason: note.reason,
                restores: note.restores,
                added: differences.added().map(name).collect(),
                changed: differences.changed().map(name).collect(),
                removed: differences.removed().map(name).collect(),
            };
            after = before;
            entry
        });
        let history = entries.collect();
        PolicyHistory { version: self.version, oldest_version: self.audit_trail.oldest_version(), history }
    }

    /// When each policy in force was last added or changed, with the version that did it. Newest first.
    pub fn last_changes(&self) -> impl Iterator<Item = (metrics::PolicyVersion, Micros)> {
        let mut unseen = BTreeSet::from_iter(self.policies.iter().map(|policy| Arc::clone(&policy.name)));
        let mut after = self.policies.clone();
        self.audit_trail.changes().flat_map(move |change| {
            let before = change.undo(&after);
            let differences = Differences::between(&before, &after);
            let new =
                differences.added().chain(differences.changed()).filter(|policy| unseen.remove(&policy.name));
            let label = |policy: &Policy| metrics::PolicyVersion {
                policy: policy.name.to_string(),
                version: change.version,
            };
            let found = Vec::from_iter(new.map(|policy| (label(policy), change.note.at)));
            after = before;
            found
        })
    }

    pub fn describe(&self, version: u64) -> Result<PolicyVersion, ApplyError> {
        let after = self.policies_at(version)?;
        let change = self.audit_trail.changes().find(|change| change.version == version);
        let changes = change.map(|change| Differences::between(&change.undo(&after), &after).states());
        Ok(PolicyVersion { version, changes: changes.unwrap_or_default(), yaml: self.yaml(&after) })
    }

    pub fn policies_at(&self, version: u64) -> Result<Vec<Arc<Policy>>, ApplyError> {
        let newest = self.version;
        let policies =
            self.audit_trail.policies_at(version, self.policies.clone()).filter(|_| version <= newest);
        policies.ok_or_else(|| {
            ApplyError::NotFound(match self.audit_trail.oldest_version() {
                Some(oldest) => {
                    format!("the history has no version {version}; choose from {oldest} to {newest}")
                }
                None => "the history begins once every region is upgraded and reachable".into(),
            })
        })
    }
}
