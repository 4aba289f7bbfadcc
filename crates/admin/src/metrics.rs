//! Updates the metrics that are derived from the same data as the admin API's answers. The daemon decides
//! when.

use crate::Admin;
use crate::api::history::PoliciesInForce;
use crate::status::{sharing, withheld};
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use std::sync::Arc;

/// The most policy changes that get a time series.
const CHANGES_SHOWN_MAX: usize = 100;
/// How long a policy change keeps its time series.
const CHANGES_SHOWN_FOR: Micros = Micros::seconds(86_400);

/// Updates the metrics of withheld tokens, of the tenants of shared limits, and of paused buckets.
pub fn update_limit_metrics(admin: &Admin) {
    withheld::update_metrics(admin);
    sharing::update_metrics(admin);
}

/// Updates the metrics of policy changes. Reading the history is slow with many policies, so it runs on a
/// blocking thread.
pub fn update_change_metrics(admin: &Arc<Admin>) {
    let admin = Arc::clone(admin);
    tokio::task::spawn_blocking(move || {
        let (in_force, since) = (PoliciesInForce::read(&admin), clock::wall() - CHANGES_SHOWN_FOR);
        let recent = in_force.last_changes().take_while(|(_, at)| *at > since).take(CHANGES_SHOWN_MAX);
        let series = recent.map(|(label, at)| (label, at.to_duration().as_secs_f64())).collect();
        if admin.raft().pool().read().version() == in_force.version {
            admin.core().metrics().policy_changed.set(series);
        }
    });
}
