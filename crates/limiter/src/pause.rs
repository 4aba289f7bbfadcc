//! Pauses buckets for a time at a caller's request. This needs no store.

use super::calls::{MatchError, PausedLimit};
use super::state::{Core, meter};
use super::steps::matching;
use quorate_quota::amount::Micros;
use quorate_quota::matching::Request;
use quorate_quota::pauses::{PAUSE_VALUES_MAX, Pause};

/// See [`Decide::pause`](super::Decide::pause).
pub fn pause(core: &Core, request: &Request<'_>, length: Micros) -> Result<Vec<PausedLimit>, MatchError> {
    let active = core.active();
    let matched = active.matcher.charges(request)?;
    let now = core.time().now().filter(|_| active.is_known()).ok_or(MatchError::Undecided)?;
    let mut paused = Vec::new();
    for charge in matched.charges.into_iter().filter_map(|matched| matching::resolve(core, &active, matched))
    {
        let (id, policy) = (charge.policy.id, &charge.policy.policy);
        let Some(most) = policy.pause_max() else { continue };
        let values = core.meter().describe(charge.entries(request, core.redaction()));
        let values = meter::truncate(&values, PAUSE_VALUES_MAX).into();
        core.pauses().add(charge.name, Pause { policy: id, until: now + length.min(most), values });
        let left = core.pauses().until(id, &charge.name).map_or(length, |until| until - now).min(most);
        paused.push(PausedLimit { policy: policy.name.clone(), left });
    }
    if !paused.is_empty() {
        core.demand().wake();
    }
    Ok(paused)
}
