//! Turns a load with `newcomers` into one load for each of them.

use crate::workload::{Load, Pace};
use quorate_config::{Diagnostics, Position};
use quorate_quota::policy::{Policy, ValueMatch};

/// Each region's pace in `load` is its number of tenants. They ask once, evenly spread over the load's time.
pub(super) fn spread(
    load: &Load,
    policy: &Policy,
    position: &Position,
    errors: &mut Diagnostics,
) -> Option<Vec<Load>> {
    let is_open = |value: &ValueMatch| {
        matches!(value, ValueMatch::Any | ValueMatch::Grouped(_) | ValueMatch::Prefix(_))
    };
    let Some(key) = policy.matches.iter().rposition(|key| is_open(&key.value)) else {
        let what = format!("`{}` has no bucket for each new tenant", policy.name);
        errors.push(position, what, "name a policy with a key that takes any value");
        return None;
    };
    let mut loads = Vec::new();
    for (region, pace) in load.pace.iter().enumerate() {
        let Pace::Open(tenants) = *pace else { continue };
        for number in 0..tenants {
            let mut own =
                load.only_once(region, load.from + load.to.saturating_sub(load.from) * number / tenants);
            own.bucket[key].1 += &format!("-{}", loads.len() + 1);
            loads.push(own);
        }
    }
    if loads.is_empty() {
        errors.push(position, "there are no `newcomers`", "write 1 or more");
    }
    Some(loads)
}
