//! Records the rate limits that each region's Envoy gateways have configured, and applies the policy change
//! that follows from them.

use crate::Pool;
use crate::entry::{Applied, FollowGateway, GatewayConfig, PolicyOutcome};

/// The most gateway configurations that one region may report.
const CONFIGS_MAX: usize = 8;

impl Pool {
    pub(super) fn follow_gateway(&mut self, follow: &FollowGateway, applied: &mut Applied) {
        let FollowGateway { region, configs, change } = follow;
        let is_own = |config: &GatewayConfig| config.region == *region;
        if !self.cluster.has_member(region) || configs.len() > CONFIGS_MAX || !configs.iter().all(is_own) {
            applied.policies = Some(PolicyOutcome::Refused);
            return;
        }
        match change {
            Some((set, note)) => self.change_policies(set, note, applied),
            None => applied.policies = Some(PolicyOutcome::Set(self.limits.policies.version())),
        }
        if let Some(PolicyOutcome::Set(_)) = applied.policies {
            let others = self.gateway_configs().filter(|config| !is_own(config));
            self.gateways = others.chain(configs).cloned().collect();
        }
    }
}
