//! The state of one source of configuration, and its log messages.

use quorate_config::envoy_ratelimit::GatewayPolicies;
use quorate_quota::policy::Policy;
use std::sync::Arc;
use tokio::sync::watch;

/// What a folder or a management server last provided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceState {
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

/// Checks that a source's policies fit in the cluster, or says why not. It may block.
pub type SizeCheck = Arc<dyn Fn(SourceState) -> Result<(), String> + Send + Sync>;

/// Publishes the changes of one source.
#[derive(Clone)]
pub(super) struct SourcePublisher {
    pub(super) state: watch::Sender<SourceState>,
    pub(super) size_check: Option<SizeCheck>,
}

impl SourcePublisher {
    /// Refuses a configuration that cannot be committed, so that its gateway learns of it.
    pub(super) fn check_size(&self, config: GatewayPolicies) -> Result<GatewayPolicies, String> {
        if let Some(check) = &self.size_check {
            let current = self.state.borrow().clone();
            check(SourceState { policies: Some(config.policies.as_slice().into()), ..current })?;
        }
        Ok(config)
    }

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

    /// Records a problem. Returns false if it is the one already known.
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
