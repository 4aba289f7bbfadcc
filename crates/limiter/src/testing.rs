//! Fixtures for the limiter's tests.

use super::active::{ActivePolicies, ActivePolicy};
use super::cluster_time::Anchor;
use super::decide::Decide as _;
use super::decide::Limiter;
use super::state::Core;
use crate::calls::Call;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::{KeyMatch, Mode, OnStoreFailure, Policy, RegionName, ValueMatch};
use quorate_quota::verdict::Verdict;
use quorate_store::memory::MemoryStore;
use quorate_store::{Install, Prepare, Prepared, Store, StoreError, Take, Taken};
use quorate_telemetry::Metrics;
use quorate_testing::clock::follow_tokio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A store that counts its calls and can be made to fail.
#[derive(Clone)]
pub struct CountingStore {
    pub memory: MemoryStore,
    takes: Arc<AtomicU64>,
    pub down: Arc<AtomicBool>,
    /// Takes have their effect, but their answers come too late.
    pub late: Arc<AtomicBool>,
    /// The store goes down after this many takes in all.
    pub lasts_for: Arc<AtomicU64>,
    /// Each take first lets other futures run, as a call over the network does.
    pub yields: bool,
}

impl Store for CountingStore {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        if self.takes.fetch_add(1, Ordering::Relaxed) == self.lasts_for.load(Ordering::Relaxed) {
            self.down.store(true, Ordering::Relaxed);
        }
        if self.yields {
            tokio::task::yield_now().await;
        }
        if self.down.load(Ordering::Relaxed) {
            Err(StoreError::Unavailable)
        } else {
            let taken = self.memory.take(take).await;
            if self.late.load(Ordering::Relaxed) { Err(StoreError::Unknown) } else { taken }
        }
    }
    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        self.memory.contains(buckets).await
    }
    async fn prepare(&self, prepares: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        self.memory.prepare(prepares).await
    }
    async fn install(&self, installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        self.memory.install(installs).await
    }
}

/// The store and shared state of one of two regions, with full buckets.
fn one_of_two(policies: &[Policy], at: Micros) -> (MemoryStore, Core) {
    let memory = MemoryStore::monotonic(at);
    let session = memory.session().borrow().session().expect("a session");
    memory.mark_full(session).expect("a fresh store");
    let metrics = Arc::new(Metrics::new("here"));
    let regions: [RegionName; 2] = ["here".into(), "there".into()];
    let active = (1..).zip(policies).map(|(id, policy)| {
        let division = policy.divide(&regions);
        let share = division.as_ref().map(|division| division.shares[0]).unwrap_or_default();
        ActivePolicy::new(id, Arc::new(policy.clone()), division.as_ref(), share, None, &metrics)
    });
    let active = ActivePolicies::new(1, active.collect(), true, &metrics);
    (memory, Core::new(active, metrics, MemoryStore::monotonic(at)))
}

/// The wall clock of a [`Region`], also before there is one.
pub fn wall() -> Micros {
    follow_tokio();
    clock::wall()
}

/// One of two regions, without a lease loop. All its clocks follow Tokio's, which a test should pause.
pub struct Region {
    pub store: CountingStore,
    pub core: Arc<Core>,
    pub limiter: Limiter<CountingStore>,
}

impl Region {
    pub fn new(policies: &[Policy]) -> Self {
        Self::at(policies, Micros::seconds(1_000))
    }

    /// A region that knows the cluster time, as quotas need.
    pub fn with_time(policies: &[Policy]) -> Self {
        Self::new(policies).knowing_time()
    }

    pub fn knowing_time(self) -> Self {
        let wall = clock::wall();
        self.core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono: clock::now() }));
        self
    }

    /// A region whose store clock starts at `start`.
    pub fn at(policies: &[Policy], start: Micros) -> Self {
        Self::wired(policies, start, |core| core)
    }

    pub fn wired(policies: &[Policy], start: Micros, wire: impl FnOnce(Core) -> Core) -> Self {
        follow_tokio();
        let (memory, core) = one_of_two(policies, start);
        let (core, takes, down) = (Arc::new(wire(core)), Arc::default(), Arc::default());
        let store = CountingStore {
            memory,
            takes,
            down,
            late: Arc::default(),
            lasts_for: Arc::new(u64::MAX.into()),
            yields: false,
        };
        Self { limiter: Limiter::new(store.clone(), Arc::clone(&core)), store, core }
    }

    /// Makes this the only region that serves, or one of several.
    pub fn set_sole(&self, is_sole: bool) {
        let (active, metrics) = (self.core.active(), self.core.metrics());
        let renewed = active.policies().map(|p| {
            ActivePolicy::new(p.id, Arc::clone(&p.policy), p.division.as_ref(), p.share, None, metrics)
                .with_sole_region(is_sole)
        });
        self.core.activate(ActivePolicies::new(1, renewed.collect(), true, metrics));
    }

    pub async fn check(&self, key: &str, cost: i64) -> Verdict {
        self.check_all(&[key], cost).await
    }

    pub async fn check_all(&self, keys: &[&str], cost: i64) -> Verdict {
        let attributes: Vec<_> = keys.iter().map(|key| (*key, "7")).collect();
        let subject = Subject::Attributes(&attributes);
        let request = Request { domain: "api", subject, cost };
        self.limiter.call(&request, Call::CHECK).await.expect("a valid request").verdict
    }

    pub async fn report(&self, key: &str, cost: i64) -> Verdict {
        let attributes = [(key, "7")];
        let subject = Subject::Attributes(&attributes);
        let request = Request { domain: "api", subject, cost };
        self.limiter.call(&request, Call::REPORT).await.expect("a valid request").verdict
    }

    pub fn written_off(&self) -> Option<String> {
        let text = self.core.metrics().encode().expect("text");
        let line = text.lines().find(|line| line.starts_with("quorate_written_off_tokens_total{"))?;
        line.rsplit_once(' ').map(|(_, value)| value.to_owned())
    }

    pub fn takes(&self) -> u64 {
        self.store.takes.load(Ordering::Relaxed)
    }

    pub fn cache_hits(&self) -> u64 {
        self.core.metrics().denials_from_memory.get()
    }

    /// Repeats the request until the cache answers it.
    pub async fn deny_from_cache(&self, key: &str, cost: i64) -> Verdict {
        loop {
            let before = self.cache_hits();
            let verdict = self.check(key, cost).await;
            assert!(!verdict.allowed, "{verdict:?}");
            if self.cache_hits() > before {
                return verdict;
            }
        }
    }
}

/// A burst of 400 that refills one token a day, so nothing refills during a test.
pub fn policy(name: &str, mode: Mode, wait: Micros) -> Policy {
    Policy {
        name: name.into(),
        domain: "api".into(),
        matches: vec![KeyMatch { key: name.into(), value: ValueMatch::Any }],
        wait,
        on_store_failure: OnStoreFailure::Allow,
        ..Policy::new(Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Day, burst: 400 }), mode)
    }
}
