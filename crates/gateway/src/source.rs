//! Holds and publishes the state of one source of gateway configuration (a folder or an xDS server), and logs
//! its changes.

use quorate_config::envoy_ratelimit::GatewayPolicies;
use quorate_quota::policy::Policy;
use std::sync::Arc;
use tokio::sync::watch;

/// The configuration that a folder or an xDS server last provided, and its current error, if any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceState {
    /// The name that identifies the source across regions.
    pub name: Arc<str>,
    /// The folder or URL.
    pub origin: Arc<str>,
    /// The policies of the last valid configuration, sorted by name. `None` until the first one arrives.
    pub policies: Option<Arc<[Policy]>>,
    /// The xDS version of `policies`.
    pub version: String,
    /// Why the source is unreachable, or its newest configuration was refused.
    pub problem: Option<String>,
}

/// A function which checks that a source's policies are small enough for the cluster to commit, or says why
/// not. It may block.
pub type SizeCheck = Arc<dyn Fn(SourceState) -> Result<(), String> + Send + Sync>;

/// Publishes the changes of one source.
#[derive(Clone)]
pub(super) struct SourcePublisher {
    pub(super) state: watch::Sender<SourceState>,
    pub(super) size_check: Option<SizeCheck>,
}

impl SourcePublisher {
    /// Fails if a configuration is too large to be committed. Checking before it is accepted lets the gateway
    /// learn of the refusal.
    pub(super) fn check_size(&self, config: GatewayPolicies) -> Result<GatewayPolicies, String> {
        if let Some(check) = &self.size_check {
            let current = self.state.borrow().clone();
            check(SourceState { policies: Some(config.policies.as_slice().into()), ..current })?;
        }
        Ok(config)
    }

    /// Publishes a valid configuration, and clears the source's error.
    pub(super) fn accept(&self, version: &str, GatewayPolicies { policies, warnings }: GatewayPolicies) {
        self.state.send_modify(|state| {
            let origin = &*state.origin;
            if state.problem.take().is_some() || state.policies.as_deref() != Some(&policies[..]) {
                quorate_logging::info!(
                    origin,
                    version,
                    limits = policies.len(),
                    "read the gateway's configuration"
                );
                warnings.iter().for_each(|warning| quorate_logging::warn!("{warning}"));
            }
            (state.policies, state.version) = (Some(policies.into()), version.to_owned());
        });
    }

    /// Records and logs why the source cannot be used. Returns false if that problem was already recorded.
    pub(super) fn fail(&self, problem: String) -> bool {
        self.state.send_if_modified(|state| {
            let is_new = state.problem.as_ref() != Some(&problem);
            if is_new {
                let origin = &*state.origin;
                quorate_logging::warn!(
                    origin,
                    problem,
                    "cannot follow the gateway; the limits stay as they are"
                );
            }
            state.problem = Some(problem);
            is_new
        })
    }
}
