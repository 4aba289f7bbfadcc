//! Says why a region's copy of the usage may lack the latest requests.

use crate::Admin;
use crate::clocks::WallClocks;
use quorate_logging::text::short_list;

/// The reasons why this region's usage figures may be stale. Empty while every region can report its usage to
/// this one.
pub(super) fn reasons(admin: &Admin) -> Vec<String> {
    let (status, mut why) = (admin.raft().status(), Vec::new());
    let region = &status.region;
    if status.is_partitioned() {
        why.push(format!("`{region}` has no quorum, so it gets no reports of usage"));
    } else {
        let pool = admin.raft().pool();
        let pool = pool.read();
        let serves =
            |name: &str| pool.region(name).and_then(|id| pool.member(id)).is_some_and(|m| !m.witness);
        let silent = status.peers.iter().filter(|peer| peer.why.is_some() && serves(&peer.region));
        why.extend(
            short_list(silent.map(|peer| &peer.region)).map(|names| format!("no answer comes from {names}")),
        );
    }
    let store = admin.store().health();
    if store.down.is_some() {
        why.push(format!("`{region}` cannot use its Redis, so what it admits is counted later"));
    }
    why.extend(
        store.away.iter().map(|away| format!("`{region}` counts a part of its usage later: Redis' {away}")),
    );
    if WallClocks::read(admin).time_ahead().is_some() {
        why.push("cluster time is ahead of the wall clocks, so rows may have become final early".into());
    }
    why
}
