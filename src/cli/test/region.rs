//! The simulated region in which `quorate test` runs a test. It is the daemon's real limiter on the in-memory
//! store, with a clock that advances only when a step of the test says so.
//!
//! The region holds all of each limit itself, so it needs no pool and no leases. No background task runs
//! while time passes.

use quorate_clock::{self as clock, ClockReading};
use quorate_config::Unmatched;
use quorate_config::customers::patched;
use quorate_config::policy_tests::TestFile;
use quorate_limiter::active::{ActivePolicies, ActivePolicy};
use quorate_limiter::cluster_time::Anchor;
use quorate_limiter::{Core, Limiter};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Adjustment, Catalogue, Customer, CustomerId, Customers, EntryChange};
use quorate_quota::matching::bucket_of;
use quorate_quota::policy::{Fraction, Layouts, Mode, Policy, RegionName, Reserve};
use quorate_store::memory::MemoryStore;
use quorate_telemetry::Metrics;
use quorate_wiring::{PoolAccess, Wiring};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

thread_local! {
    /// When the running test began: on Tokio's paused clock, and as the test's time of day.
    static START: Cell<Option<(Instant, Micros)>> = const { Cell::new(None) };
}

fn read_clock() -> ClockReading {
    let now = START.get().map_or(Micros::ZERO, |(at, start)| start + Micros::from_duration(at.elapsed()));
    ClockReading { monotonic: now, wall: now }
}

pub(super) struct Region<'f> {
    pub(super) limiter: Limiter<MemoryStore>,
    core: Arc<Core>,
    policies: &'f [Policy],
}

impl<'f> Region<'f> {
    /// Creates the region, and sets this thread's clocks to `start`. Tokio's clock must be paused.
    pub(super) fn new(file: &'f TestFile, start: Micros) -> Self {
        START.set(Some((Instant::now(), start)));
        clock::follow(read_clock);
        let name = RegionName::from("test");
        let core = Wiring::with_defaults(&name).core(Arc::new(Metrics::new(&name)), PoolAccess::Absent);
        let (mut layouts, mut compiled) = (BTreeMap::new(), Vec::new());
        for (id, policy) in (1..).zip(file.policies.iter().map(without_pool)) {
            layouts.extend(policy.is_sized().then(|| (id, Layouts::new(policy.layout(vec![1])))));
            let division = policy.divide(std::slice::from_ref(&name));
            let share = division.as_ref().map(|division| division.share(0)).unwrap_or_default();
            let active =
                ActivePolicy::new(id, Arc::new(policy), division.as_ref(), share, None, core.metrics());
            compiled.push(active.with_sole_region(true));
        }
        let mut active = ActivePolicies::new(1, compiled, file.unmatched == Unmatched::Allow, core.metrics());
        active.customers.layouts = Arc::new(layouts);
        core.activate(active);
        let store = MemoryStore::monotonic(start);
        store.presume_full();
        let region = Self { limiter: Limiter::new(store, Arc::clone(&core)), core, policies: &file.policies };
        region.agree_on_time();
        region
    }

    fn agree_on_time(&self) {
        let (wall, mono) = (clock::wall(), clock::now());
        self.core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono }));
    }

    pub(super) async fn wait(&self, time: Duration) {
        if !time.is_zero() {
            tokio::time::advance(time).await;
            self.agree_on_time();
        }
    }

    /// Applies `fields` to a customer. Until the test `has_begun`, no quota window is running, so a new
    /// anchor (the start date of the customer's windows) applies to all windows at once.
    pub(super) fn set_customer(
        &self,
        name: &str,
        fields: &serde_json::Value,
        has_begun: bool,
    ) -> Result<(), String> {
        self.change_customer_map(|customer_map| {
            let before =
                customer_map.get(CustomerId::of(name)).cloned().unwrap_or_else(|| Customer::unknown(name));
            let (had, catalogue) = (before.terms.as_ref(), Catalogue::of(self.policies));
            let terms = patched((name, had), had.cloned().unwrap_or_default(), fields, &catalogue)
                .map_err(|fault| format!("`{}` {}", fault.path.join("."), fault.error))?;
            let running = self.policies.iter().filter(|policy| has_begun && policy.plans.is_some());
            customer_map.put(before.changed(Some(terms), running, clock::wall()));
            Ok(())
        })
    }

    pub(super) fn top_up(&self, customer: &str, policy: &str, tokens: u64) -> Result<(), String> {
        self.change_customer_map(|customer_map| {
            let bucket = customer_map.get(CustomerId::of(customer)).and_then(|_| {
                let policy = self.policies.iter().find(|of| *of.name == *policy)?;
                let name = bucket_of(self.core.redaction(), policy, &policy.values_of_customer(customer)?)?;
                policy.window_bucket(name, customer_map.window_at(policy, name, clock::wall())?.start)
            });
            let bucket =
                bucket.ok_or_else(|| format!("{customer:?} is no customer; add it to `customers`"))?;
            let before = customer_map.adjustment(bucket);
            customer_map.change(EntryChange::Bucket(
                bucket,
                Some(Adjustment { added: before.added.saturating_add(tokens), ..before }),
            ));
            Ok(())
        })
    }

    fn change_customer_map(
        &self,
        change: impl FnOnce(&mut Customers) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut customer_map = self.core.active().customers.customer_map.clone();
        change(&mut customer_map)?;
        self.core.change_customers(|active| {
            active.customers.customer_map = customer_map;
            true
        });
        self.core.denials().invalidate_all();
        Ok(())
    }
}

/// Rewrites a policy so that one region holds all of its limit, and never needs a lease.
fn without_pool(policy: &Policy) -> Policy {
    // Keep a sliding limit out of `split` mode, where it counts in another way.
    let mode = if policy.slides_over().is_some() { Mode::Strict } else { Mode::Split };
    Policy {
        mode,
        reserve: Reserve { rate: Fraction::ALL, burst: Fraction::ALL },
        weights: BTreeMap::new(),
        wait: Micros::ZERO,
        on_partition: None,
        ..policy.clone()
    }
}
