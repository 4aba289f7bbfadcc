//! Records a verdict in the metrics, in the console's per-bucket counts and in the counts of denials. No
//! decision depends on them.

use super::sharing;
use crate::charge::ChargeRule;
use crate::line::Line;
use crate::order::Order;
use crate::state::Core;
use crate::state::bucket_denials::BucketDenialCause;
use crate::state::meter::{Decisions, MeteredCharge};
use quorate_quota::bucket::BucketId;
use quorate_quota::matching::Request;
use quorate_quota::usage::Values;
use quorate_quota::verdict::{Reason, Verdict};

/// Records the verdict of a request. `waited` names the buckets whose leases it waited for.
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
        let asked = line.scale().shown(line.cost() + line.dropped_cost);
        if reported {
            line.policy.metrics.reported(asked);
        } else {
            line.policy.metrics.count(limit, asked, verdict.allowed, has_waited);
        }
        if order.has_fair_shares {
            sharing::record(core, line, limit, verdict.allowed);
        }
        let (fits, admitted) = (limit.allowed && limit.reason != Reason::Shadow, verdict.allowed);
        if !fits && !reported {
            count_denial(core, request, line, limit.reason);
        }
        if line.is_override() {
            continue;
        }
        if let Some(demand) = &line.demand {
            let charged = line.rule != ChargeRule::Fitting;
            demand.count_verdict(line.shown_cost(), charged || fits, charged || admitted);
        }
        let is_decision = !reported && (admitted || !limit.allowed);
        let metered = MeteredCharge {
            policy: line.policy.id,
            bucket: line.matched.bucket,
            cost: if fits { line.shown_cost() } else { asked },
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

fn count_denial(core: &Core, request: &Request<'_>, line: &Line<'_>, reason: Reason) {
    let values = || {
        let entries = line.entries(request, core.redaction());
        Values::of(entries.map(|entry| (entry.key, entry.shown(core.redaction()).into_owned())))
    };
    let cause = BucketDenialCause { policy: line.policy.id, name: Some(line.name), reason };
    core.bucket_denials().count(cause, line.matched.bucket, values);
}
