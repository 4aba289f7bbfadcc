//! What the quotas withhold, as operators read it.

use crate::node::member::MemberDaemon;
use crate::pool::{WithheldBy, Withholding};
use crate::quota::amount::Micros;
use crate::quota::policy::SHORT_WINDOW_MAX;
use crate::server::state::{WithholdingCause, WithholdingState};
use crate::telemetry::metrics::PolicyLabel;

/// The most policies that have the metrics.
const SERIES_MAX: usize = 100;
/// A window that ends later than this is that of prepaid credit.
const NEVER: Micros = Micros::seconds(100 * 365 * 86_400);

/// The largest part first, with the version of the policies. What ends within a minute needs nobody.
pub fn withheld(daemon: &MemberDaemon) -> (u64, Vec<(u32, WithholdingState)>) {
    let (pool, applied_at) = (daemon.raft().pool(), daemon.raft().applied_at());
    let pool = pool.read();
    let Some(now) = pool.cluster().time(applied_at.raft_time(&pool, crate::clock::now())) else {
        return (pool.version(), Vec::new());
    };
    let lasting = pool.withheld(now).into_iter().filter(|part| part.until - now > SHORT_WINDOW_MAX);
    let mut all: Vec<_> = lasting.map(|part| (part.id, describe(part, now))).collect();
    all.sort_by(|(_, a), (_, b)| ratio(b).total_cmp(&ratio(a)));
    (pool.version(), all)
}

pub fn update_metrics(daemon: &MemberDaemon) {
    let ((_, all), metrics) = (withheld(daemon), daemon.core().metrics());
    let labelled =
        || all.iter().take(SERIES_MAX).map(|(_, part)| (PolicyLabel { policy: part.policy.clone() }, part));
    metrics.withheld.set(labelled().map(|(label, part)| (label, ratio(part))).collect());
    let ends = labelled().filter_map(|(label, part)| Some((label, part.until_ms? as f64 / 1_000.0)));
    metrics.withheld_until.set(ends.collect());
}

fn ratio(part: &WithholdingState) -> f64 {
    part.tokens as f64 / part.of.max(1) as f64
}

fn describe(part: Withholding, now: Micros) -> WithholdingState {
    let cause = |by: WithheldBy| {
        let (cause, region) = match by {
            WithheldBy::DataLoss(region) => ("data_loss", Some(region.to_string())),
            WithheldBy::Change => ("change", None),
            WithheldBy::Restore => ("restore", None),
        };
        WithholdingCause { cause: cause.into(), region }
    };
    WithholdingState {
        policy: part.policy.to_string(),
        tokens: part.scale.count(part.scale.up(part.tokens + part.allotted)),
        of: part.scale.count(part.whole),
        until_ms: u64::try_from(part.until.ceil_millis()).ok().filter(|_| part.until - now < NEVER),
        calendar_until_ms: part.calendar_until.and_then(|until| until.ceil_millis().try_into().ok()),
        causes: part.causes.into_iter().map(cause).collect(),
        can_be_given_back: part.can_be_given_back,
        knows_usage: part.knows_usage,
    }
}
