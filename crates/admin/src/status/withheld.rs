//! Describes *withheld* tokens for the admin API and the metrics. A quota withholds tokens when it counts
//! them as spent because a data loss or a change has left that in doubt.

use crate::Admin;
use quorate_pool::{PlanWithholding, Pool, WithheldBy, Withholding};
use quorate_quota::amount::Micros;
use quorate_server::state::{UnitState, WithheldInDoubt, WithheldOfPlan, WithholdingCause, WithholdingState};
use quorate_telemetry::metrics::PolicyLabel;
use std::collections::{BTreeMap, BTreeSet};

/// The most policies that get the metrics of withheld tokens.
const SERIES_MAX: usize = 100;
/// A window that ends further in the future than this is the endless window of prepaid credit.
const NEVER: Micros = Micros::seconds(100 * 365 * 86_400);

const BUSY_OBSTACLE: &str =
    "the cluster is noting a loss or giving back, which takes minutes for a million buckets";

/// The version of the policies, and each quota's id with its withheld tokens. The largest fraction of a limit
/// comes first.
pub fn withheld(admin: &Admin) -> (u64, Vec<(u32, WithholdingState)>) {
    describe_all(admin, |_, _, _| BTreeMap::new())
}

/// Like `withheld`, but also with the tokens withheld from each plan. That is too slow for anything but an
/// operator's request.
pub fn withheld_with_plans(admin: &Admin) -> (u64, Vec<(u32, WithholdingState)>) {
    describe_all(admin, Pool::withheld_of_plans)
}

fn describe_all(
    admin: &Admin,
    find_plans: impl FnOnce(&Pool, &[Withholding], Micros) -> BTreeMap<u32, Vec<PlanWithholding>>,
) -> (u64, Vec<(u32, WithholdingState)>) {
    let (pool, applied_at) = (admin.raft().pool(), admin.raft().applied_at());
    let pool = pool.read();
    let Some(now) = pool.cluster().time(applied_at.raft_time(&pool, quorate_clock::now())) else {
        return (pool.version(), Vec::new());
    };
    let lasting: Vec<_> = pool.withheld(now).into_iter().filter(|part| part.lasts(now)).collect();
    if lasting.is_empty() {
        return (pool.version(), Vec::new());
    }
    let sold: BTreeSet<u32> =
        pool.policies().filter(|view| view.policy.plans.is_some()).map(|v| v.id).collect();
    let of_all = Vec::from_iter(lasting.iter().filter(|part| part.in_doubt.is_none()).cloned());
    let mut plans = find_plans(&pool, &of_all, now);
    let described = lasting.into_iter().map(|part| {
        let (id, plans) = (part.id, plans.remove(&part.id).unwrap_or_default());
        let busy =
            (pool.is_scanning_buckets() && part.can_ever_be_given_back).then(|| BUSY_OBSTACLE.to_owned());
        let state = describe(&pool, part, plans, now);
        (
            id,
            WithholdingState {
                has_customers: sold.contains(&id),
                obstacle: busy.or(state.obstacle),
                ..state
            },
        )
    });
    let mut all: Vec<_> = described.collect();
    all.sort_by(|(_, a), (_, b)| ratio(b).total_cmp(&ratio(a)));
    (pool.version(), all)
}

pub fn update_metrics(admin: &Admin) {
    let ((_, mut all), metrics) = (withheld(admin), admin.core().metrics());
    // These metrics cover only what is withheld from every caller. The lease loop exports those of single
    // buckets.
    all.retain(|(_, part)| part.in_doubt.is_none());
    let labelled =
        || all.iter().take(SERIES_MAX).map(|(_, part)| (PolicyLabel { policy: part.policy.clone() }, part));
    metrics.withheld.set(labelled().map(|(label, part)| (label, ratio(part))).collect());
    let ends = labelled().filter_map(|(label, part)| Some((label, part.until_ms? as f64 / 1_000.0)));
    metrics.withheld_until.set(ends.collect());
}

fn ratio(part: &WithholdingState) -> f64 {
    part.tokens as f64 / part.of.max(1) as f64
}

pub(super) fn describe(
    pool: &Pool,
    part: Withholding,
    plans: Vec<PlanWithholding>,
    now: Micros,
) -> WithholdingState {
    let (scale, obstacle) = (part.scale, obstacle(&part));
    let plan = |PlanWithholding { plan, tokens, whole }| WithheldOfPlan {
        plan: plan.to_string(),
        tokens: scale.count(scale.up(tokens)),
        of: scale.count(whole),
    };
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
        tokens: scale.count(scale.up(part.tokens + part.allotted)),
        of: scale.count(part.whole),
        unit: pool.policies().find(|view| view.id == part.id).and_then(|view| UnitState::of(view.policy)),
        has_customers: false,
        plans: plans.into_iter().map(plan).collect(),
        until_ms: u64::try_from(part.until.ceil_millis()).ok().filter(|_| part.until - now < NEVER),
        calendar_until_ms: part.calendar_until.and_then(|until| until.ceil_millis().try_into().ok()),
        causes: part.causes.into_iter().map(cause).collect(),
        can_be_given_back: part.can_be_given_back,
        obstacle: obstacle.map(str::to_owned),
        knows_usage: part.knows_usage,
        in_doubt: part
            .in_doubt
            .map(|(buckets, tokens)| WithheldInDoubt { buckets, tokens: scale.count(tokens) }),
    }
}

/// Why an operator cannot give these withheld tokens back now. `None` if that is possible.
fn obstacle(part: &Withholding) -> Option<&'static str> {
    let is_change = part.causes.contains(&WithheldBy::Change);
    (!part.can_be_given_back).then_some(if !part.can_ever_be_given_back {
        "that cannot be given back for a sliding limit in `split`, which recovers by itself"
    } else if part.causes.contains(&WithheldBy::Restore) {
        "the restore has not settled yet; try again about 15 s after all regions are up"
    } else if part.causes.is_empty() {
        "a change or a loss of data has yet to settle; try again within a minute"
    } else if is_change {
        "the change is not complete yet; try again when `quorate status` says that it is"
    } else {
        "the lost data may still be in use; try again within a minute"
    })
}
