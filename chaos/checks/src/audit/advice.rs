//! The setting that would have avoided a cost.

use quorate_quota::policy::{Mode, OnPartition, Policy};

pub(super) const REPLICAS: &str = "A replica in that region goes on answering while its member is away.";
pub(super) const RETRY: &str = "A retry within seconds passes. A longer `wait` may save it.";
pub(super) const WAIT: &str = "A `wait` of 1s lets a request wait for its lease.";
pub(super) const CUT_OFF: &str = "No setting: a region that is cut off hears of no purchase.";
pub(super) const OVERSHOOT: &str = "`mode: strict` serves nothing above the limit, and denies in a fault.";
pub(super) const OUTAGE: &str = "`on_store_failure: allow_and_count` counts what passes without Redis.";

/// For a denial in a fault. With `keeps`, the fault has only cut the region off.
pub(super) fn to_serve(policy: &Policy, keeps: bool) -> String {
    let can_keep = policy.needs_liveness() && policy.effective_on_partition() == OnPartition::Reserve;
    match policy.mode {
        _ if policy.serves_through_faults() => String::new(),
        Mode::Split => "`on_store_failure: allow_and_count` serves without Redis.".into(),
        Mode::Strict if keeps && can_keep => {
            format!(
                "`on_partition: keep` serves returning tenants within the bound. {} serves all.",
                serve(policy)
            )
        }
        _ => format!("{} serves through the fault, and may admit more than the limit.", serve(policy)),
    }
}

pub(super) fn to_give_back(policy: &Policy) -> String {
    if policy.serves_through_faults() {
        return "Run `quorate withheld give-back`.".into();
    }
    format!("Run `quorate withheld give-back`, or let {} do that.", serve(policy))
}

fn serve(policy: &Policy) -> &'static str {
    match policy.mode {
        Mode::Approximate { .. } => "`on_fault: serve`",
        Mode::Strict | Mode::Split => "`mode: approximate` with `on_fault: serve`",
    }
}
