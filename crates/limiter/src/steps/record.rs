//! Records a verdict in the metrics and the meter. No decision depends on them.

use super::sharing;
use crate::charge::ChargeRule;
use crate::order::Order;
use crate::state::Core;
use crate::state::meter::{Decisions, MeteredCharge};
use quorate_quota::bucket::BucketId;
use quorate_quota::matching::Request;
use quorate_quota::verdict::{Reason, Verdict};

/// `waited` names the buckets whose leases the request waited for.
pub fn verdict(
    core: &Core,
    request: &Request<'_>,
    order: &Order<'_>,
    verdict: &Verdict,
    waited: &[BucketId],
) {
    for (line, limit) in order.lines.iter().zip(&verdict.limits).filter(|(line, _)| !line.is_idle()) {
        let reported = line.rule == ChargeRule::Reported;
        let has_waited = waited.contains(&line.name);
        if reported {
            line.policy.metrics.reported(line.shown_cost());
        } else {
            line.policy.metrics.count(limit, line.shown_cost(), verdict.allowed, has_waited);
        }
        if order.is_shared {
            sharing::record(core, line, limit, verdict.allowed);
        }
        if line.is_override() || line.is_meter() {
            continue;
        }
        let (fits, admitted) = (limit.allowed && limit.reason != Reason::Shadow, verdict.allowed);
        if let Some(demand) = &line.demand {
            let charged = line.rule != ChargeRule::Fitting;
            demand.count_verdict(line.shown_cost(), charged || fits, charged || admitted);
        }
        let is_decision = !reported && (admitted || !limit.allowed);
        let metered = MeteredCharge {
            policy: line.policy.id,
            bucket: line.matched.bucket,
            cost: line.shown_cost(),
            fits: reported || fits,
            admitted: reported || admitted,
            checked: limit.reason != Reason::StoreUnavailable
                && line.rule == ChargeRule::Fitting
                && !line.terms.is_alone()
                && !(line.is_deferrable() && core.recovery().follows_loss())
                && !limit.shadow,
            remaining: limit.remaining,
            decisions: if is_decision { Decisions::one(has_waited) } else { Decisions::default() },
        };
        core.meter().count(&metered, line.entries(request, core.redaction()));
    }
}
