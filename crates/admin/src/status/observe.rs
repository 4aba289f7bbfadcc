//! Takes snapshots of the cluster's state, from whose differences the event journal makes its events.

use super::audit_events::{changes_after, customer_changes_after, resets_after};
use super::cluster::present;
use super::region::report_region;
use super::text::{on_store_failure, standing};
use crate::Admin;
use crate::overview::STALE_AFTER;
use crate::overview::journal::{ClusterObservation, ObservedRegion};
use quorate_pool::Member;
use std::collections::{BTreeMap, BTreeSet};

/// Takes the observation that the journal compares with the previous one.
pub fn observe(admin: &Admin) -> ClusterObservation {
    let status = admin.raft().status();
    let (seen_version, seen_reset, seen_customers, seen_booking) = {
        let journal = &admin.overview.data().journal;
        (journal.seen_version, journal.seen_reset, journal.seen_customers, journal.seen_booking)
    };
    let (policies, settled, changes, resets, mut regions) = {
        let pool = admin.raft().pool();
        let pool = pool.read();
        let region = |member: Member| {
            let peer = status.peers.iter().find(|peer| peer.region == member.name);
            let me = member.name == admin.config().region;
            let observed = ObservedRegion {
                me,
                standing: standing(member.phase).into(),
                epoch: pool.epoch(member.id).0,
                reachable: me || peer.is_some_and(|peer| peer.reachable),
                ..ObservedRegion::default()
            };
            (member.name.to_string(), observed)
        };
        let regions: BTreeMap<_, _> = present(&pool).map(region).collect();
        let (changes, resets) = (changes_after(&pool, seen_version), resets_after(&pool, seen_reset));
        (pool.version(), pool.is_settled(), changes, resets, regions)
    };
    let own_report = report_region(admin);
    let overview = admin.overview.data();
    let mut fallbacks = BTreeSet::new();
    let active = admin.core().active();
    let failure = |name: &str| {
        let policy = active.policies().find(|policy| &*policy.policy.name == name);
        policy.map_or("deny", |policy| on_store_failure(policy.policy.on_store_failure))
    };
    for (name, region) in &mut regions {
        let latest = overview
            .peer_reports
            .get(name)
            .filter(|(at, _)| at.elapsed() < STALE_AFTER)
            .map(|(_, report)| report);
        let (status, traffic) = match latest {
            _ if region.me => (&own_report, &overview.own_report.policies),
            Some(report) => (&report.region, &report.policies),
            None => continue,
        };
        let why = status.store.why.clone().unwrap_or_else(|| "not attached".into());
        region.store = Some(if status.store.attached { Ok(()) } else { Err(why) });
        let ready = status.not_ready.is_empty();
        region.ready = Some(if ready { Ok(()) } else { Err(status.not_ready.join("; ")) });
        let falling_back = traffic.iter().filter(|(_, rate)| rate.fallbacks > 0);
        fallbacks.extend(falling_back.map(|(policy, _)| (name.clone(), policy.clone(), failure(policy))));
    }
    let (lapsed_estimates, last_booking) = {
        let pool = admin.raft().pool();
        let pool = pool.read();
        (
            super::lapsed_estimates::lapsed_after(&pool, &admin.config().region, seen_booking),
            pool.last_estimate_booking(),
        )
    };
    ClusterObservation {
        lapsed_estimates,
        last_booking,
        leader: status.leader.as_deref().map(str::to_owned),
        term: status.term,
        policies,
        settled,
        changes,
        resets,
        customers: customer_changes_after(&admin.raft().pool().read(), seen_customers),
        redaction: admin.core().redaction().fingerprint().unwrap_or(0),
        breaches: admin.core().metrics().breaches(),
        regions,
        fallbacks,
    }
}
