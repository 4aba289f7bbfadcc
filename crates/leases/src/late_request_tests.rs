//! The histories in which `tests/models/leases.m` breaks the bound unless requests name their incarnation,
//! on a pool and two stores. The limit is 100/s with a burst of 100, and has no reserves.

use quorate_fixtures::cluster::{A, B, BUCKET, apply, limit, live_cluster_of, rate_ops, request};
use quorate_pool::{
    FEATURE_LEVEL, LEVEL_REQUEST_INCARNATIONS, LeaseRequest, Op, Pool, RegionId, RenewLiveness,
};
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::{AbsentBucket, DebtRule, Lease, LeaseEnd, ReserveShape, ShrinkTarget};
use quorate_store::memory::MemoryStore;
use quorate_store::{Charge, Install, KeptLease, Prepare, SessionState, Store as _, Take, TakeCharge};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

struct Cluster {
    pool: Pool,
    clock: Arc<AtomicI64>,
    regions: [Region; 2],
}

struct Region {
    store: MemoryStore,
    seq: u64,
    /// The `seq` and the tokens of the record that was read last.
    read: (u64, Tokens),
}

fn no_reserve() -> (ReserveShape, AbsentBucket) {
    (ReserveShape::refilling(Rate::ZERO, Tokens::ZERO), AbsentBucket::Full)
}

impl Cluster {
    fn at(feature_level: u32) -> Self {
        let clock = Arc::new(AtomicI64::new(Micros::seconds(1_000).0));
        let regions = [(); 2].map(|()| {
            let clock = Arc::clone(&clock);
            let store = MemoryStore::new(move || Micros(clock.load(Ordering::SeqCst)));
            Region { store, seq: 0, read: Default::default() }
        });
        let pool = live_cluster_of(vec![limit(100, 100, 0)], feature_level, Micros::seconds(1_800_000_000));
        let mut cluster = Self { pool, clock, regions };
        cluster.pass(1, &[A, B]);
        cluster
    }

    fn region(&mut self, id: RegionId) -> &mut Region {
        &mut self.regions[usize::from(id.0)]
    }

    /// Lets time pass while the `live` regions renew.
    fn pass(&mut self, seconds: i64, live: &[RegionId]) {
        for _ in 0..seconds {
            let second = Micros::seconds(1);
            let (sent, length) =
                (Micros(self.clock.fetch_add(second.0, Ordering::SeqCst)) + second, Micros::seconds(12));
            let renewal = |&region| RenewLiveness { region, nonce: 5, sent, length, distrusts_leases: false };
            apply(&mut self.pool, 1_000, live.iter().map(renewal).map(Op::RenewLiveness).collect());
            for id in live {
                let liveness = self.pool.cluster().liveness(*id, 1);
                let store = &self.region(*id).store;
                let SessionState::Attached(session) = *store.session().borrow() else { unreachable!() };
                store.renew(session, liveness).unwrap();
            }
        }
    }

    /// Makes the store `ceiling` no more, and returns the lease request, which asks for a burst of `want`.
    async fn prepare(&mut self, id: RegionId, ceiling: ShrinkTarget, want: i64) -> Vec<Op> {
        let (region, (shape, initial)) = (self.region(id), no_reserve());
        region.seq += 1;
        let (seq, (read_seq, read_granted)) = (region.seq, region.read);
        let prepare = Prepare { bucket: BUCKET, shape, initial, seq, keep: KeptLease::Lease(ceiling) };
        let held = region.store.prepare(vec![prepare]).await.unwrap().1.remove(0);
        let request = LeaseRequest {
            read_seq,
            read_granted,
            held_burst: held.burst,
            held_rate: held.rate.undiscount(DRIFT_PPM),
            returned: held.returned,
            level: held.level,
            want: Tokens::whole(want),
            demand: Rate::ZERO,
            ..request(id, seq)
        };
        rate_ops(&self.pool, request)
    }

    fn read(&mut self, id: RegionId) -> Lease {
        let liveness = self.pool.cluster().liveness(id, 1).unwrap();
        let lease = self.pool.record(BUCKET, id).unwrap().lease(LeaseEnd::WithLiveness(liveness));
        self.region(id).read = (lease.seq, lease.granted);
        lease
    }

    async fn install(&mut self, id: RegionId, lease: Lease) {
        let (shape, initial) = no_reserve();
        let install = Install { bucket: BUCKET, shape, initial, lease, permits: None };
        self.region(id).store.install(vec![install]).await.unwrap();
    }

    /// Lease requests without delays. Beside a claim, each gets only half of what is free.
    async fn lease(&mut self, id: RegionId, ceiling: ShrinkTarget, want: i64) {
        for _ in 0..30 {
            let ops = self.prepare(id, ceiling, want).await;
            apply(&mut self.pool, 0, ops);
            let lease = self.read(id);
            self.install(id, lease).await;
        }
    }

    /// Returns how many requests the region admits at once.
    async fn flood(&mut self, id: RegionId) -> u32 {
        let ((shape, initial), cost) = (no_reserve(), Tokens::whole(1));
        let charge =
            TakeCharge { bucket: BUCKET, shape, initial, cost, enforce: true, debt: DebtRule::default() };
        let mut admitted = 0;
        while self.region(id).store.take(Take::of([Charge::Bucket(charge)])).await.unwrap().allowed {
            admitted += 1;
        }
        admitted
    }

    /// `A` is silent for longer than its liveness, and comes back.
    fn forget_leases(&mut self) {
        self.pass(14, &[B]);
        self.pass(1, &[A, B]);
    }
}

/// Returns what is admitted at one instant.
async fn late_return(feature_level: u32) -> u32 {
    let mut cluster = Cluster::at(feature_level);
    cluster.lease(A, ShrinkTarget::ALL, 100).await;
    let wants = cluster.prepare(A, ShrinkTarget::ALL, 100).await;
    let returns = cluster.prepare(A, ShrinkTarget::RESERVE, 0).await;
    cluster.forget_leases();
    cluster.lease(B, ShrinkTarget::ALL, 100).await;
    let first = cluster.flood(B).await;
    cluster.lease(B, ShrinkTarget::RESERVE, 0).await;
    apply(&mut cluster.pool, 0, [wants, returns].concat());
    cluster.lease(B, ShrinkTarget::ALL, 100).await;
    first + cluster.flood(B).await
}

/// Returns what is admitted at one instant.
async fn late_retry(feature_level: u32) -> u32 {
    let mut cluster = Cluster::at(feature_level);
    cluster.lease(A, ShrinkTarget::ALL, 50).await;
    cluster.lease(B, ShrinkTarget::ALL, 50).await;
    let late =
        [cluster.prepare(A, ShrinkTarget::ALL, 50).await, cluster.prepare(A, ShrinkTarget::ALL, 50).await];
    cluster.forget_leases();
    cluster.flood(B).await;
    cluster.lease(B, ShrinkTarget::ALL, 50).await;
    apply(&mut cluster.pool, 0, late.concat());
    let slow_install = cluster.read(B);
    cluster.lease(A, ShrinkTarget::ALL, 50).await;
    cluster.pass(2, &[A, B]);
    let first = cluster.flood(A).await + cluster.flood(B).await;
    cluster.install(B, slow_install).await;
    first + cluster.flood(B).await
}

#[tokio::test]
async fn a_return_that_outlasts_its_lease_admits_nothing_more() {
    let (now, before) = (late_return(FEATURE_LEVEL).await, late_return(LEVEL_REQUEST_INCARNATIONS - 1).await);
    assert!((99..=100).contains(&now) && before > 110, "{now} pass, and {before} by the former rule");
}

#[tokio::test]
async fn a_retry_that_outlasts_its_lease_admits_nothing_more() {
    let (now, before) = (late_retry(FEATURE_LEVEL).await, late_retry(LEVEL_REQUEST_INCARNATIONS - 1).await);
    assert!((98..=100).contains(&now) && before > 110, "{now} pass, and {before} by the former rule");
}
