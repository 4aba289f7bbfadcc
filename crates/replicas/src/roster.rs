//! The *roster*: the replicas from which the region's main daemon (the *member*) has recently had a status,
//! and their part of the region's traffic.

use super::messages::ReplicaStatus;
use super::unbilled::UnbilledReplicas;
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_limiter::bucket_denials::{BucketDenialCause, CauseCount};
use quorate_limiter::meter::MeterReading;
use quorate_quota::amount::{MICROS_PER_SECOND, Micros};
use quorate_quota::verdict::Reason;
use quorate_telemetry::metrics::Outcomes;
use quorate_usage::ReplicaUsage;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A replica that is silent for this long is no longer listed.
const SILENCE_MAX: Micros = Micros::seconds(5);
/// The most listed replicas. Further ones still serve callers.
const REPLICAS_MAX: usize = 10_000;
/// One second of a replica's traffic is added to the member's traffic meter in this many parts, one per
/// [`Roster::tick`]. Added at once, it would count twice in some of the meter's readings and not at all in
/// others.
pub(super) const TICKS_PER_PERIOD: i64 = 10;

/// A replica, as of its last status.
#[derive(Clone, Debug)]
pub struct KnownReplica {
    pub name: String,
    pub version: String,
    pub is_ready: bool,
    pub policies_version: u64,
    pub uptime: Micros,
    /// Requests allowed and denied per second.
    pub per_second: [u64; 2],
    new_buckets: u64,
    heard_at: Micros,
}

/// The member's list of its live replicas.
#[derive(Debug, Default)]
pub struct Roster {
    state: Mutex<RosterState>,
    pub(super) unbilled: UnbilledReplicas,
}

#[derive(Debug, Default)]
struct RosterState {
    replicas: BTreeMap<u64, KnownReplica>,
    /// The replicas' traffic readings, each with the number of its parts that have been added to the member's
    /// meter.
    traffic: Vec<(MeterReading, i64)>,
}

impl Roster {
    pub(super) fn new(usage: Arc<ReplicaUsage>) -> Self {
        Self { state: Mutex::default(), unbilled: UnbilledReplicas::new(usage) }
    }

    /// The listed replicas. Those that are not ready come first, and each group is sorted by name.
    pub fn list(&self) -> Vec<KnownReplica> {
        let mut all: Vec<KnownReplica> = self.state().replicas.values().cloned().collect();
        all.sort_by(|a, b| (a.is_ready, &a.name).cmp(&(b.is_ready, &b.name)));
        all
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.state().replicas.keys().copied().collect()
    }

    /// How many new buckets the replicas' callers bring in a second.
    pub(super) fn new_buckets(&self) -> u64 {
        self.state().replicas.values().map(|replica| replica.new_buckets).fold(0, u64::saturating_add)
    }

    /// Takes in a status of the replica `id`: lists it, and adds its traffic to the member's metrics.
    pub(super) fn record(&self, core: &Core, id: u64, status: ReplicaStatus) {
        let ReplicaStatus { name, version, is_ready, policies_version, uptime, new_buckets, .. } = status;
        for (counter, count) in core.metrics().replicas.decisions.iter().zip(status.requests) {
            counter.inc_by(count);
        }
        let mut state = self.state();
        let has_traffic = !status.traffic.policies.is_empty() || !status.traffic.buckets.is_empty();
        if has_traffic && state.traffic.len() < REPLICAS_MAX {
            state.traffic.push((MeterReading { decisions: status.decisions, ..status.traffic }, 0));
        }
        let is_new = state.replicas.remove(&id).is_none();
        if status.has_stopped {
            quorate_logging::info!(replica = name, "a replica has stopped");
        } else if state.replicas.len() < REPLICAS_MAX {
            if is_new {
                quorate_logging::info!(replica = name, version, "a replica is running");
            }
            let span = status.span.0.unsigned_abs().max(1);
            let rounded =
                |n: u64| n.saturating_mul(MICROS_PER_SECOND.unsigned_abs()).saturating_add(span / 2) / span;
            let (per_second, heard_at) = (status.requests.map(rounded), clock::now());
            let known = KnownReplica {
                name,
                version,
                is_ready,
                policies_version,
                uptime,
                per_second,
                new_buckets,
                heard_at,
            };
            state.replicas.insert(id, known);
        }
        core.replicas().set_alive(state.replicas.len());
    }

    /// Forgets silent replicas, and updates the meter and the gauges.
    pub(super) fn tick(&self, core: &Core) {
        let (mut state, now) = (self.state(), clock::now());
        state.replicas.retain(|_, replica| {
            let is_alive = now < replica.heard_at + SILENCE_MAX;
            if !is_alive {
                quorate_logging::info!(replica = replica.name, "a replica is no longer heard");
            }
            is_alive
        });
        state.traffic.retain_mut(|(reading, part)| {
            core.meter().add_part(reading, *part, TICKS_PER_PERIOD);
            for read in reading.buckets.iter().filter(|read| *part == 0 && read.refunded.is_positive()) {
                core.meter().refund(read.policy, &read.bucket, read.refunded);
            }
            *part += 1;
            *part < TICKS_PER_PERIOD
        });
        let ready = state.replicas.values().filter(|replica| replica.is_ready).count();
        core.replicas().set_alive(state.replicas.len());
        core.metrics().replicas.alive.set(i64::try_from(state.replicas.len()).unwrap_or(i64::MAX));
        core.metrics().replicas.ready.set(i64::try_from(ready).unwrap_or(i64::MAX));
    }

    fn state(&self) -> MutexGuard<'_, RosterState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Each policy's decisions since the last call, in this daemon and its replicas.
pub fn take_outcomes(core: &Core) -> Vec<(u32, Outcomes)> {
    core.active().policies().filter_map(|policy| Some((policy.id, policy.metrics.take_outcomes()?))).collect()
}

/// Adds a replica's decisions by policy, from its `take_outcomes`, to this daemon's metrics.
pub(super) fn add_outcomes(core: &Core, outcomes: &[(u32, Outcomes)]) {
    let active = core.active();
    for (id, outcomes) in outcomes {
        active.policy(*id).inspect(|policy| policy.metrics.add_outcomes(*outcomes));
    }
}

pub(super) fn add_bucket_denials(core: &Core, denials: Vec<(BucketDenialCause, CauseCount)>) {
    let active = core.active();
    for (cause, count) in denials.iter().filter(|(cause, _)| cause.reason == Reason::Shadow) {
        active
            .policy(cause.policy)
            .inspect(|policy| policy.metrics.add_replica_shadow_denials(count.requests));
    }
    core.bucket_denials().merge(denials);
}
