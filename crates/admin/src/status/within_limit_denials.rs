//! Says where requests are being denied although they are within their limit, and what an operator can do
//! about it. The admin API calls these `lawful_denials`.

use quorate_logging::text::short_list;
use quorate_quota::verdict::Reason;
use quorate_server::state::{DaemonState, LawfulDenials, RegionView};
use std::collections::BTreeMap;

/// A reason for denials is reported only if it affects at least this percentage of a policy's requests that
/// are within the limit.
const PERCENT_MIN: u64 = 1;

/// Describes the denials of requests within their limit: one item for each reason in each region that
/// answers.
pub(super) fn find(state: &DaemonState) -> Vec<LawfulDenials> {
    let mut found = BTreeMap::<_, Vec<(u64, &str)>>::new();
    for (policy, traffic) in &state.traffic {
        for (region, recent) in traffic.regions.iter().filter_map(|(region, of)| Some((region, of.recent?))) {
            for (reason, count) in recent.faults() {
                let percent = count.saturating_mul(100).checked_div(recent.within_limit()).unwrap_or(0);
                if percent >= PERCENT_MIN {
                    found.entry((region, reason)).or_default().push((percent, policy));
                }
            }
        }
    }
    let entry = |((name, reason), mut policies): ((&String, Reason), Vec<(u64, &str)>)| {
        let region = state.regions.get(name).filter(|region| region.reachable)?;
        policies.sort_by_key(|(percent, _)| std::cmp::Reverse(*percent));
        let ((percent, worst), others) = policies.split_first()?;
        let others = short_list(others.iter().map(|(percent, policy)| format!("{percent}% to `{policy}`")));
        let others = others.map(|others| format!(" ({others})")).unwrap_or_default();
        let (who, (cause, fix)) = (if region.me { "This region" } else { name }, advice(reason, region));
        let detail = format!(
            "{who} {cause}. It is denying {percent}% of the requests to `{worst}`{others} that are within the limit. To serve them: {fix}."
        );
        Some(LawfulDenials { region: name.clone(), reason: reason.name().into(), detail })
    };
    found.into_iter().filter_map(entry).collect()
}

/// The cause of denials for this `reason` in this `region`, and how to fix it.
fn advice(reason: Reason, region: &RegionView) -> (&'static str, &'static str) {
    match reason {
        Reason::Withheld => (
            "counts tokens as spent that may have been lost",
            "`quorate withheld list` shows what `quorate withheld give-back` can return; token buckets refill \
             by themselves",
        ),
        Reason::StoreUnavailable => (
            "gets no answer from its Redis",
            "bring Redis back, send the callers to another region, or change the policy's `on_store_failure`",
        ),
        Reason::TooManyBuckets => (
            "has reached its limit on new buckets",
            "find the caller that makes them up, or raise `caller_limits` in the region file",
        ),
        _ if !region.said.quorum => (
            "cannot reach a majority of the regions",
            "send its callers to another region, or run `quorate fail-open --for 1h --reason TEXT` there, \
             which may exceed limits. For next time, choose the policy's `on_partition`",
        ),
        _ => (
            "gets tokens from the others too late",
            "bring back any region that does not answer, or raise the policy's `wait`, `burst` or `reserve`",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_of_a_region_that_answers_has_its_share_and_its_mend() {
        let of = |recent| serde_json::json!({ "recent": recent });
        let state = serde_json::json!({
            "regions": { "a": { "me": true, "reachable": true }, "b": { "reachable": true }, "silent": {} },
            "traffic": {
                "api": { "regions": {
                    "a": of(serde_json::json!({ "admitted": 3, "over_limit": 500, "no_lease": 97 })),
                    "b": of(serde_json::json!({ "admitted": 500, "no_lease": 1, "store_unavailable": 499 })),
                    "silent": of(serde_json::json!({ "withheld": 5 })),
                } },
                "also": { "regions": { "a": of(serde_json::json!({ "admitted": 1, "no_lease": 1 })) } },
            },
        });
        let found = find(&serde_json::from_value(state).unwrap());
        let [here, there] = &found[..] else { panic!("{found:?}") };
        let cut_off = "This region cannot reach a majority of the regions. It is denying 97% of the requests \
                       to `api` (50% to `also`) that are within the limit. To serve them: send its callers";
        assert!(here.detail.starts_with(cut_off), "{here:?}");
        assert!(there.detail.starts_with("b gets no answer from its Redis. It is denying 49% "), "{there:?}");
    }
}
