//! The store as a replica's limiter sees it. A charge to a `split` quota first goes through the account of
//! that quota, which the region's main daemon (the *member*) opens.

use super::liveness_socket::LivenessSocket;
use super::messages::decode;
use quorate_limiter::remote_pool::RemotePool;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_store::accounts::RemoteAccounts;
use quorate_store::link::ReplicaLink;
use quorate_store::{Install, Prepare, Prepared, Store, StoreError, Take, Taken};
use std::sync::Arc;

/// A worker's store on a replica. [`Follower::store`](super::Follower::store) creates it.
#[derive(Clone, Debug)]
pub struct ReplicaStore<S> {
    pub(super) store: S,
    pub(super) accounts: Arc<RemoteAccounts>,
    pub(super) pool: Arc<RemotePool>,
    /// Told of each failed store call, before any request is admitted without the store.
    pub(super) liveness_socket: Option<Arc<LivenessSocket>>,
}

impl<S: ReplicaLink> Store for ReplicaStore<S> {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        let (store, liveness_socket) =
            (&self.store, self.liveness_socket.as_ref().filter(|_| !take.usage.is_empty()));
        let taken = if take.accounts.windows.is_empty() {
            store.take_direct(take).await
        } else {
            let read = |bucket| async move { Ok(decode(&store.read_opened_account(bucket).await?)) };
            Box::pin(self.accounts.take(store, take, self.pool.member_is_away(), read)).await
        };
        taken.inspect_err(|_| {
            liveness_socket.iter().for_each(|liveness_socket| liveness_socket.note_failure())
        })
    }

    fn emptied_at(&self) -> Option<Micros> {
        self.store.dataset()?.emptied_at()
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        let found = self.store.contains(buckets).await;
        found.inspect_err(|_| {
            self.liveness_socket.iter().for_each(|liveness_socket| liveness_socket.note_failure())
        })
    }

    /// Only the member changes leases.
    async fn prepare(&self, _: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        Err(StoreError::Fenced)
    }

    async fn install(&self, _: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        Err(StoreError::Fenced)
    }
}
