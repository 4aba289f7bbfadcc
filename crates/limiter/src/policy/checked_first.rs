//! Remembers which limits a gateway (Envoy) has checked without a cost. A gateway that does so reports the
//! usage afterwards, so later costs on that limit are charged even if they do not fit.
//!
//! An *override* is a limit that an Envoy descriptor brings with it.

use quorate_quota::matching::Descriptor;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of flags for limit overrides. It is fixed, because callers choose their descriptors. Limits
/// whose hashes collide share a flag.
const OVERRIDE_FLAGS: usize = 16_384;

/// Whether a gateway has checked a limit without a cost: one flag for a policy, or a table of flags for limit
/// overrides.
#[derive(Debug)]
pub struct CostFreeCheckFlags(Box<[AtomicBool]>);

impl CostFreeCheckFlags {
    pub(super) fn for_policy() -> Self {
        Self(Box::new([AtomicBool::new(false)]))
    }

    /// The table of flags for overrides. An override has no policy, so its domain and descriptor keys select
    /// its flag. The values are left out: they name tenants, and one tenant's check and usage report may
    /// reach different daemons.
    pub(super) fn for_overrides() -> Self {
        Self((0..OVERRIDE_FLAGS).map(|_| AtomicBool::new(false)).collect())
    }

    pub fn is_set(&self, domain: &str, descriptor: &Descriptor<'_>) -> bool {
        self.flag(domain, descriptor).load(Ordering::Relaxed)
    }

    pub fn set(&self, domain: &str, descriptor: &Descriptor<'_>) {
        let flag = self.flag(domain, descriptor);
        // A write for every request would pass the cache line from core to core.
        if !flag.load(Ordering::Relaxed) {
            flag.store(true, Ordering::Relaxed);
        }
    }

    fn flag(&self, domain: &str, descriptor: &Descriptor<'_>) -> &AtomicBool {
        if let [only] = &*self.0 {
            return only;
        }
        let mut hasher = DefaultHasher::new();
        domain.hash(&mut hasher);
        descriptor.entries.iter().for_each(|(key, _)| key.hash(&mut hasher));
        &self.0[hasher.finish() as usize % self.0.len()]
    }
}

#[cfg(test)]
mod tests {
    use crate::Decide as _;
    use crate::calls::Call;
    use crate::testing::{Region, policy};
    use quorate_quota::amount::Micros;
    use quorate_quota::limit::{TokenBucket, Unit};
    use quorate_quota::matching::{Descriptor, Request, Subject};
    use quorate_quota::policy::{GatewayLevel, GatewayRule, Mode, Policy};
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn a_budget_among_the_overrides_does_not_turn_the_prices_of_another_into_usage() {
        let path = vec![GatewayLevel { key: "route".into(), ..GatewayLevel::default() }];
        let gateway = Some(Arc::new(GatewayRule { path, ..GatewayRule::default() }));
        let region = Region::new(&[Policy { gateway, ..policy("route", Mode::Split, Micros::ZERO) }]);
        let passes = async |key, tenant, cost: Option<i64>| {
            let limit = Some(TokenBucket { amount: 1, per: Unit::Day, burst: 10 });
            let all = [Descriptor { entries: &[(key, tenant)], cost, limit }];
            let subject = Subject::Descriptors(&all);
            let request = Request { domain: "api", subject, cost: 1 };
            region.limiter.call(&request, Call::CHECK).await.unwrap().verdict.allowed
        };
        assert!(passes("budget", "a", None).await);
        for tenant in ["a", "b"] {
            assert!(!passes("budget", tenant, Some(11)).await);
            assert!(!passes("budget", tenant, None).await, "the usage of {tenant} was charged");
        }
        assert!(!passes("priced", "a", Some(11)).await);
        assert!(passes("priced", "a", Some(10)).await, "the denied request was not charged");
    }
}
