//! Runs a *replica*: a further daemon that serves a region's callers. It follows the region's *member* (its
//! main daemon) through the Redis that they share. It runs no Raft, takes no leases and has no disk.

use super::error::NodeError;
use super::health::{
    CauseTracker, ENFORCEMENT, NO_QUORUM_DEGRADES_AFTER, STORE_FAILURE_DEGRADES_AFTER, unreachable_shards,
};
use super::parts::NodeParts;
use super::tasks::Tasks;
use quorate_quota::amount::Micros;
use quorate_replicas::{Follower, LivenessSocket, ReplicaIdentity, ReplicaStore};
use quorate_server::state::Degradation;
use quorate_store::AnyStore;
use quorate_store::redis::{RedisConfigError, RedisStore};
use quorate_wiring::host_name;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The member counts as silent once it has published nothing to Redis for this long. It normally publishes
/// every second.
const MEMBER_SILENT_AFTER: Micros = Micros::seconds(3);
const NO_LEASES: &str = "this region's member is away or has no quorum, so pooled limits follow their `on_partition`; run `quorate status` against the member";

pub struct Replica {
    parts: Arc<NodeParts>,
    store: RedisStore,
    follower: Follower<RedisStore>,
}

impl Replica {
    pub fn start(parts: &Arc<NodeParts>, tasks: &mut Tasks) -> Result<Arc<Self>, NodeError> {
        let AnyStore::Redis(store) = parts.store().clone() else {
            return Err(RedisConfigError::Url("a replica needs its member's Redis".into()).into());
        };
        let name = parts.config().name.clone().unwrap_or_else(host_name);
        let place = format!("{} {} {:?}", host_name(), parts.config().listen.http, parts.config().name);
        let liveness_socket = Arc::new(LivenessSocket::new(&place));
        let identity = ReplicaIdentity { id: liveness_socket.id(), name };
        let follower = Follower::new(store.clone(), Arc::clone(parts.core()), identity)
            .with_liveness_socket(liveness_socket);
        let replica = Arc::new(Self { parts: Arc::clone(parts), store, follower });
        let running = Arc::clone(&replica);
        tasks.spawn(async move { tokio::join!(running.follower.run(), running.watch()) });
        Ok(replica)
    }

    pub fn parts(&self) -> &NodeParts {
        &self.parts
    }

    pub fn follower(&self) -> &Follower<RedisStore> {
        &self.follower
    }

    /// A Redis connection for the calling worker thread.
    pub fn worker_store(&self) -> ReplicaStore<RedisStore> {
        self.follower.store(self.store.worker())
    }

    /// The Redis connection that the background tasks share.
    pub fn shared_store(&self) -> ReplicaStore<RedisStore> {
        self.follower.store(self.store.clone())
    }

    /// Why the replica is not ready.
    pub fn problem(&self) -> Option<String> {
        match self.store.health().down {
            Some(down) => Some(format!("store: {down}")),
            None => self.follower.problem().map(|problem| format!("member: {problem}")),
        }
    }

    /// The answer to an operator who asks a replica about the cluster, which it cannot show. It gives the
    /// member's address, or says that the member is silent.
    pub fn member_referral_text(&self) -> String {
        let place = self.follower.admin_url().map(|url| format!(" at {url}")).unwrap_or_default();
        let silence = self.follower.member_silence().filter(|silence| *silence > MEMBER_SILENT_AFTER);
        // Without Redis a replica hears nothing, although its member may be healthy.
        let Some(silence) = silence.filter(|_| self.store.health().down.is_none()) else {
            return format!("this daemon is a replica; ask its region's member{place}");
        };
        let state = self.problem().map_or("still decides", |_| "is not ready");
        format!(
            "this daemon is a replica, and its region's member{place} has been silent for {} s; start the member. \
             This replica {state}: see `quorate status --ready`",
            silence.to_duration().as_secs()
        )
    }

    pub fn update_gauges(&self) {
        let silence = self.follower.member_silence().unwrap_or_default();
        self.parts.core().metrics().replicas.member_silence.set(silence.to_duration().as_secs_f64());
    }

    /// Marks the replica as degraded while the region gets no leases or a Redis shard is down. Also wakes the
    /// `follower` when the store's session or the readiness changes, so that the member learns of it.
    async fn watch(&self) {
        let mut is_ready = self.parts.readiness().is_ready();
        let mut sessions = self.store.session();
        let (mut no_leases, mut away) = (CauseTracker::default(), CauseTracker::default());
        loop {
            let lacks_leases = *is_ready.borrow() && self.parts.core().link().is_pool_stale();
            let found = lacks_leases.then(|| NO_LEASES.to_owned());
            let degraded = [
                no_leases.update(Degradation::QUORUM, NO_QUORUM_DEGRADES_AFTER, found),
                away.update(
                    ENFORCEMENT,
                    STORE_FAILURE_DEGRADES_AFTER,
                    unreachable_shards(&self.store.health()),
                ),
            ];
            self.parts.set_degraded(degraded.into_iter().flatten().collect());
            tokio::select! {
                Ok(()) = sessions.changed() => self.follower.wake(),
                Ok(()) = is_ready.changed() => self.follower.wake(),
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }
}
