//! Measures how full the daemon's *caps* are, for `quorate status` and the metrics. A cap limits the number
//! of buckets, ledgers, usage rows or customers.

use arc_swap::ArcSwap;
use quorate_config::CallerLimits;
use quorate_limiter::Core;
use quorate_pool::{CUSTOMERS_MAX, Pool};
use quorate_raft::SharedPool;
use quorate_server::state::CapState;
use quorate_telemetry::metrics::CapLabel;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(1);
/// The rate of new buckets is averaged over this many `INTERVAL`s, which is as long as a burst of new buckets
/// may last.
const RATE_INTERVALS: usize = 10;
/// The assumed size of a quota's ledger (the pool's record of one bucket), while there is no ledger to
/// measure.
const LEDGER_BYTES_USUAL: usize = 273;

/// How full each capacity limit was when it was last measured.
pub type Caps = Arc<ArcSwap<Vec<CapState>>>;

/// Keeps measuring the caps, and writes the results to `shown` and to the metrics. A daemon without a cluster
/// has no `pool`.
pub async fn watch(
    core: Arc<Core>,
    pool: Option<SharedPool>,
    limits: CallerLimits,
    shown: Caps,
) -> Infallible {
    let mut created_totals = VecDeque::new();
    loop {
        let (now, total) = (Instant::now(), core.new_buckets().brought());
        let (since, before) = created_totals.front().copied().unwrap_or((now, total));
        created_totals.push_back((now, total));
        created_totals.drain(..created_totals.len().saturating_sub(RATE_INTERVALS));
        let mut all = vec![
            ("buckets", core.new_buckets().stored(), limits.buckets),
            (
                "new_buckets",
                (total - before) / (now - since).as_secs().max(1),
                limits.new_buckets_per_second.into(),
            ),
        ];
        all.extend(pool.iter().flat_map(|pool| member_caps(&core, &pool.read())));
        let ratio =
            |&(cap, used, limit): &(_, u64, u64)| (CapLabel { cap }, used as f64 / limit.max(1) as f64);
        core.metrics().capacity.set(all.iter().map(ratio).collect());
        let state = |(cap, used, limit): (&str, _, _)| CapState { cap: cap.to_owned(), used, limit };
        shown.store(Arc::new(all.into_iter().map(state).collect()));
        sleep(INTERVAL).await;
    }
}

/// The caps that only a daemon with a pool has: each one's name, the amount in use, and the limit.
fn member_caps(core: &Core, pool: &Pool) -> [(&'static str, u64, u64); 4] {
    let (ledgers, bytes) = (pool.ledgers().count(), pool.ledgers().bytes());
    // The number of ledgers that fit, at the average size of the existing ones.
    let fitting = core.ledger_bytes_max() / bytes.checked_div(ledgers).unwrap_or(LEDGER_BYTES_USUAL).max(1);
    let rows_max = usize::try_from(core.usage_rows_max()).unwrap_or(usize::MAX);
    [
        ("ledgers", ledgers, fitting.min(pool.ledgers_max())),
        ("tracked_buckets", core.demand().len(), core.demand().capacity()),
        ("usage_rows", pool.usage().size(), rows_max),
        ("customers", pool.customers().size(), CUSTOMERS_MAX),
    ]
    .map(|(cap, used, limit)| (cap, used as u64, limit as u64))
}
