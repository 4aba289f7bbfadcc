//! This region's own status, as its peers and operators see it.

use crate::{Admin, DaemonHealth, StandbyStore, clocks};
use quorate_raft::RaftStatus;
use quorate_replicas::KnownReplica;
use quorate_server::state::{RegionReport, ReplicaView, StoreState};
use quorate_store::{AnyStore, RegionStore as _};

/// The most replicas that a report lists. Reports travel between regions every second.
const REPLICAS_LISTED: usize = 64;

/// This region's current status.
pub fn report_region(admin: &Admin) -> RegionReport {
    let status = admin.raft().status();
    let replicas = admin.replicas();
    let voters: Vec<_> = status.members.iter().filter(|member| member.voter).collect();
    let reached = voters.iter().filter(|voter| {
        voter.region == admin.config().region
            || status.peers.iter().any(|peer| peer.region == voter.region && peer.reachable)
    });
    let clock = clocks::own_clock(admin.core());
    let DaemonHealth { uptime_ms, not_ready, degraded, warnings } = admin.handles.daemon.health();
    RegionReport {
        version: env!("CARGO_PKG_VERSION").into(),
        uptime_ms,
        not_ready,
        degraded,
        warnings: [warnings, super::unmatched::warnings(admin), Vec::from_iter(clocks::warning(clock))]
            .concat(),
        clock,
        quorum: !status.suspended && reached.count() > voters.len() / 2,
        leader: status.leader.as_deref().map(str::to_owned),
        term: status.term,
        applied: status.applied.unwrap_or(0),
        policies_version: admin.core().active().version,
        store: store_state(admin),
        replica_count: replicas.len(),
        replicas_ready: replicas.iter().filter(|replica| replica.is_ready).count(),
        replicas: replicas.into_iter().take(REPLICAS_LISTED).map(replica_view).collect(),
    }
}

/// The number of peers that the region reaches, plus one if it has a leader. A rise means that a partition
/// has healed.
pub fn contact_count(status: &RaftStatus) -> usize {
    status.peers.iter().filter(|peer| peer.reachable).count() + usize::from(!status.is_partitioned())
}

fn replica_view(replica: KnownReplica) -> ReplicaView {
    let KnownReplica { name, version, is_ready: ready, policies_version, uptime, .. } = replica;
    let ([allowed_per_s, denied_per_s], uptime_s) = (replica.per_second, uptime.to_duration().as_secs());
    ReplicaView { name, version, ready, policies_version, uptime_s, allowed_per_s, denied_per_s }
}

pub fn store_state(admin: &Admin) -> StoreState {
    match admin.standby().map(|standby| standby.store()) {
        None => describe_store(admin.store(), admin.config().is_witness()),
        Some(StandbyStore::TakenOver(store, _)) => describe_store(&store, false),
        Some(StandbyStore::Watched(check)) => StoreState {
            kind: "redis".into(),
            attached: check.is_ok(),
            rtt_us: check.as_ref().ok().and_then(|time| u64::try_from(time.as_micros()).ok()),
            why: check.err(),
            ..StoreState::default()
        },
    }
}

fn describe_store(store: &AnyStore, is_witness: bool) -> StoreState {
    let health = store.health();
    let session = store.session().borrow().session();
    StoreState {
        kind: match store {
            AnyStore::Memory(_) if is_witness => "none".into(),
            AnyStore::Memory(_) => "embedded".into(),
            AnyStore::Redis(_) => "redis".into(),
        },
        attached: session.is_some(),
        why: health.down,
        rtt_us: Some(u64::try_from(store.rtt().as_micros()).unwrap_or(u64::MAX)),
        evicts: health.evicts.is_some(),
        session: session.map_or(0, |s| s.nonce),
        address: health.address,
        version: health.version,
        limitations: health.limitations,
        away: health.away,
        placement: health.placement.map(|placement| placement.name().into()),
    }
}
