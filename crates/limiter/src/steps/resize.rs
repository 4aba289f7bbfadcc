//! Tells the pool of a bucket's new quota, when an Envoy descriptor brings one as a [limit
//! override](crate::overrides).

use crate::line::Line;
use crate::state::Core;
use quorate_pool::{OVERRIDES_MAX, Resize};
use quorate_quota::matching::ChargeLimit;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Proposes to the pool the quotas that these lines' overrides bring, and waits until it has them. The
/// policy's `wait` bounds that wait, as it does for a lease.
pub async fn await_pool(core: &Core, lines: &[Line<'_>], deadline: Option<Instant>) {
    let lacks = |line: &Line<'_>| {
        let ChargeLimit::Resized { policy, quota } = line.matched.limit else { return None };
        let (active, bucket) = (core.active(), line.bucket());
        let (customer_map, has_pool) = (&active.customers.customer_map, line.policy.pooled);
        let is_known = customer_map.limit(&line.policy.shared.policy, bucket)? == line.policy.policy.limit;
        let has_room =
            customer_map.adjusted() < OVERRIDES_MAX || customer_map.adjustment(bucket).quota.is_some();
        (has_pool && has_room && !is_known).then_some(Resize {
            policy,
            bucket,
            start: line.window()?.start,
            quota,
        })
    };
    let asked: Vec<_> =
        lines.iter().filter(|line| lacks(line).is_some_and(|resize| core.resizes().add(resize))).collect();
    let Some(wait) = asked.iter().map(|line| line.policy.wait()).max() else { return };
    core.demand().wake();
    let until = Instant::now() + wait.to_duration();
    let until = deadline.map_or(until, |deadline| deadline.min(until));
    while asked.iter().any(|line| lacks(line).is_some())
        && !core.link().is_pool_stale()
        && Instant::now() < until
    {
        tokio::time::sleep_until(until.min(Instant::now() + POLL_INTERVAL)).await;
    }
}
