//! A region's return to a single daemon, which takes too long for a test with real processes.

use super::{HostConfig, Publisher, RETIRE_AFTER};
use crate::history::{HistoryOnDisk, ReplicaHistory, ReplicaHistoryFile as _};
use quorate_leases::LoopProgress;
use quorate_limiter::Core;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::new_buckets::NewBucketConfig;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_store::accounts::{AccountedStore, Dataset};
use quorate_store::link::{
    Bytes, CustomersPart, LastPublication, Mailbox, OtherDaemons, Publication, ReplicaLink, SharedClock,
};
use quorate_store::memory::MemoryStore;
use quorate_store::{Install, Prepare, Prepared, Session, Store, StoreError, Take, Taken};
use quorate_telemetry::Metrics;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use tokio::sync::watch;

type Answer<T> = Result<T, StoreError>;

/// A store that keeps only whether it has a gate. A replica's mail always waits in it.
#[derive(Clone, Default)]
struct GateStore {
    has_gate: Arc<AtomicBool>,
    refuses_removal: Arc<AtomicBool>,
}

impl ReplicaLink for GateStore {
    fn shared_clock(&self) -> Option<SharedClock> {
        Some(SharedClock::default())
    }
    fn expect_daemons(&self, _: OtherDaemons) {}
    async fn read_publication(&self) -> Answer<LastPublication> {
        Ok(LastPublication { has_mail: true, ..LastPublication::default() })
    }
    async fn publish(&self, _: Session, publication: Option<Publication>) -> Answer<bool> {
        if publication.is_none() && self.refuses_removal.load(SeqCst) {
            return Err(StoreError::Unknown);
        }
        self.has_gate.store(publication.is_some(), SeqCst);
        Ok(true)
    }
    async fn read_edition(&self) -> Answer<Bytes> {
        unreachable!()
    }
    async fn write_customers_part(&self, _: Session, _: CustomersPart, _: Bytes) -> Answer<()> {
        Ok(())
    }
    async fn read_customers_part(&self, _: CustomersPart) -> Answer<Bytes> {
        unreachable!()
    }
    async fn write_opened_account(&self, _: BucketId, _: Bytes, _: Micros) -> Answer<()> {
        unreachable!()
    }
    async fn read_opened_account(&self, _: BucketId) -> Answer<Bytes> {
        unreachable!()
    }
    async fn send(&self, _: Mailbox, _: Bytes) -> Answer<()> {
        unreachable!()
    }
    async fn update_unbilled_list(&self, _: u64, _: Option<Micros>) -> Answer<()> {
        unreachable!()
    }
    async fn absent_since(&self, _: Micros) -> Answer<Vec<(u64, Micros)>> {
        unreachable!()
    }
    async fn receive(&self, _: Mailbox) -> Answer<Vec<Bytes>> {
        unreachable!()
    }
}

impl AccountedStore for GateStore {
    fn dataset(&self) -> Option<Dataset> {
        None
    }
    async fn take_direct(&self, _: Take) -> Answer<Taken> {
        unreachable!()
    }
}

impl Store for GateStore {
    async fn take(&self, _: Take) -> Answer<Taken> {
        unreachable!()
    }
    async fn contains(&self, _: Vec<BucketId>) -> Answer<(u64, Vec<bool>)> {
        unreachable!()
    }
    async fn prepare(&self, _: Vec<Prepare>) -> Answer<(Micros, Vec<Prepared>)> {
        unreachable!()
    }
    async fn install(&self, _: Vec<Install>) -> Answer<Vec<Tokens>> {
        unreachable!()
    }
}

/// Runs a step, and another after `time`.
async fn pass(publisher: &mut Publisher<GateStore, HistoryOnDisk>, time: Micros) -> Answer<()> {
    publisher.step().await?;
    tokio::time::sleep(time.to_duration()).await;
    publisher.step().await
}

#[tokio::test(start_paused = true)]
async fn a_member_is_alone_again_only_after_a_long_silence_and_without_a_gate() {
    quorate_testing::clock::follow_tokio();
    let (folder, memory) = (tempfile::tempdir().unwrap(), MemoryStore::monotonic(Micros::ZERO));
    let config = HostConfig {
        admin_url: String::new(),
        new_buckets: NewBucketConfig { per_second: 10, stored_max: 10 },
        progress: watch::channel(LoopProgress { policies: 1, epoch: Some(1), ..LoopProgress::default() }).1,
        sessions: memory.session(),
        usage: Arc::default(),
    };
    let metrics = Arc::new(Metrics::new("here"));
    let active = ActivePolicies::new(1, Vec::new(), true, &metrics);
    let core = Arc::new(Core::new(active, metrics, memory));
    let (store, history) = (GateStore::default(), HistoryOnDisk::new(folder.path()));
    let mut publisher = Publisher::new(store.clone(), Arc::clone(&core), None, history.clone(), config);
    let state = || (history.read(), core.replicas().are_expected(), store.has_gate.load(SeqCst));

    // The second round is a replica that comes back.
    for _ in 0..2 {
        publisher.wait_for_replicas().await;
        assert_eq!(
            state(),
            (ReplicaHistory::Present, true, false),
            "the disk knows before a replica can spend"
        );
        for alive in [0, 1, 0] {
            core.replicas().set_alive(alive);
            pass(&mut publisher, RETIRE_AFTER.percent(60)).await.unwrap();
            assert_eq!(state(), (ReplicaHistory::Present, true, true), "a replica restarts the count");
        }
        store.refuses_removal.store(true, SeqCst);
        pass(&mut publisher, RETIRE_AFTER).await.unwrap_err();
        assert_eq!(state(), (ReplicaHistory::Present, true, true), "a paused replica could still spend");
        store.refuses_removal.store(false, SeqCst);
        pass(&mut publisher, RETIRE_AFTER).await.unwrap();
        assert_eq!(state(), (ReplicaHistory::Past, false, false));
    }
}
