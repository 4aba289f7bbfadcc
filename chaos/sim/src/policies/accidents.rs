//! Two hourly quotas with usage, of which one is served without the store.

use super::base::base_policy;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::policy::{Mode, OnStoreFailure, Plans, Policy};
use std::sync::Arc;

/// Each is the name of a policy and of its key, whose value names the customer.
pub const SERVED: &str = "billed-served";
pub const STRICT: &str = "billed-strict";

pub fn policies() -> Vec<Policy> {
    let per = Period::Calendar(Unit::Hour);
    let limit = Limit::Quota(Quota { quota: 1_000_000, per, algorithm: Algorithm::FixedWindow });
    let policy = |(name, mode, on_store_failure): (&str, Mode, OnStoreFailure)| {
        let plans = Some(Arc::new(Plans { customer_key: name.into(), amounts: Default::default() }));
        let keeps_usage = Some(Micros::seconds(86_400));
        Policy { plans, keeps_usage, on_store_failure, ..base_policy(name, limit.clone(), mode) }.as_written()
    };
    let served = (SERVED, Mode::APPROXIMATE, OnStoreFailure::AllowAndCount);
    [served, (STRICT, Mode::Strict, OnStoreFailure::Deny)].map(policy).into()
}
