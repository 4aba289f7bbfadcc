//! Finds replicas that have gone with usage in their memory.
//!
//! A replica has no disk for its backlog. So while it may get one, it signs a roll in the store every second,
//! and takes itself off when it stops with an empty backlog. The member reports a gap for one that only falls
//! silent, since nobody knows whether it had lost the store before.

use super::messages::PERIOD;
use crate::clock;
use crate::limiter::Core;
use crate::quota::amount::Micros;
use crate::quota::policy::OnStoreFailure;
use crate::store::StoreError;
use crate::store::link::ReplicaLink;
use std::convert::Infallible;
use tokio::time::sleep;

/// How long a replica may fail to sign while the store answers its member.
const ABSENT_AFTER: Micros = Micros::seconds(15);

/// The entry of the replica `id`. One that drops usage abandons its entry, so that the member finds a gap.
fn entry(core: &Core, id: u64) -> u64 {
    id.wrapping_add(core.gaps().found())
}

fn may_hold_usage(core: &Core) -> bool {
    let active = core.active();
    let mut counted = active.policies().filter(|active| active.policy.keeps_usage.is_some());
    core.has_backlog()
        || counted.any(|active| active.policy.on_store_failure == OnStoreFailure::AllowAndCount)
}

/// A replica's side. Runs until it is dropped.
pub(super) async fn sign(store: &impl ReplicaLink, core: &Core, id: u64) -> Infallible {
    let mut may_be_listed = false;
    loop {
        let must_sign = may_hold_usage(core);
        if let Some(shared) = store.shared_clock().filter(|_| must_sign) {
            may_be_listed = true;
            let _ = store.sign_roll(entry(core, id), Some(shared.now())).await;
        } else if may_be_listed && !must_sign {
            may_be_listed = store.sign_roll(entry(core, id), None).await.is_err();
        }
        // The first signature follows the first policies closely.
        sleep(PERIOD.percent(if core.active().is_known() { 100 } else { 10 }).to_duration()).await;
    }
}

/// Takes a replica that stops off the roll, unless usage ends with it.
pub(super) async fn sign_off(store: &impl ReplicaLink, core: &Core, id: u64) {
    if !core.has_backlog() {
        let _ = store.sign_roll(entry(core, id), None).await;
    }
}

/// The member's side. Runs until it is dropped.
pub(super) async fn call(store: &impl ReplicaLink, core: &Core) -> Infallible {
    let mut answers_since = clock::now();
    loop {
        sleep(PERIOD.to_duration()).await;
        let asked = clock::now();
        // A slow answer may come from a store that was frozen, and has yet to hear the replicas.
        match absent(store).await.ok().filter(|_| clock::now() < asked + PERIOD) {
            None => answers_since = clock::now(),
            Some(absent) if absent.is_empty() || asked < answers_since + ABSENT_AFTER => {}
            Some(absent) => report(store, core, absent).await,
        }
    }
}

async fn absent(store: &impl ReplicaLink) -> Result<Vec<u64>, StoreError> {
    store.absent_since(store.shared_clock().ok_or(StoreError::Unavailable)?.now() - ABSENT_AFTER).await
}

/// The roll keeps them until the log has the gap, in case the member stops too.
async fn report(store: &impl ReplicaLink, core: &Core, absent: Vec<u64>) {
    tracing::warn!(replicas = absent.len(), "replicas have vanished, and usage may have gone with them");
    let gap = core.gaps().add();
    while !core.gaps().is_logged(gap) {
        sleep(PERIOD.to_duration()).await;
    }
    for replica in absent {
        let _ = store.sign_roll(replica, None).await;
    }
}
