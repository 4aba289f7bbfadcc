//! What a member (a region's main daemon) does for its operators: it carries out the admin API's requests,
//! and reports its status.
//!
//! `quorate_server::admin` has the HTTP side, and calls the traits that [`Admin`] implements. The daemon
//! opens an `Admin` from its [`Handles`], and spawns [`refresh_status`], [`save_denials`] and
//! [`enforce_fail_open`].
//!
//! | module | job |
//! | --- | --- |
//! | `api` | checks operators' changes and proposes them to the log; selects customers and usage |
//! | `status` | builds the views of the cluster, and asks the other regions for their parts |
//! | `overview` | caches the regions' reports, the events and the recent traffic |
//! | `denials` | keeps 14 days of denials, by customer and by bucket |
//! | `fail_open` | keeps the orders of `quorate fail-open` in force |
//! | `clocks` | compares the regions' wall clocks with cluster time |
//! | `hot`, `metrics` | export the busiest buckets and parts of the status as metrics |

mod api;
mod clocks;
mod denials;
pub mod eviction;
mod fail_open;
mod handles;
mod hot;
mod metrics;
mod overview;
mod status;
#[cfg(test)]
mod testing;

pub use clocks::own_clock;
pub use denials::save_denials;
pub use fail_open::enforce_fail_open;
pub use handles::{Daemon, DaemonHealth, Handles, StandbyControl, StandbyStore};
pub use metrics::{update_change_metrics, update_limit_metrics};
pub use status::refresh::refresh_status;

use clocks::WallClocks;
use denials::Denials;
use fail_open::FailOpenOrders;
use hot::HotBuckets;
use overview::Overview;
use quorate_config::Config;
use quorate_limiter::Core;
use quorate_raft::Raft;
use quorate_replicas::KnownReplica;
use quorate_server::state::FailOpenOrder;
use quorate_store::AnyStore;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Serves a daemon's admin API. It holds the daemon's [`Handles`], and the state that exists only for
/// operators.
pub struct Admin {
    handles: Handles,
    overview: Overview,
    denials: Denials,
    hot: HotBuckets,
    orders: FailOpenOrders,
}

impl Admin {
    /// Loads the events, denials and `fail-open` orders that an earlier daemon left in the data folder. Call
    /// this on a Tokio runtime.
    #[must_use]
    pub fn open(handles: Handles) -> Self {
        let data_dir = &handles.config.data_dir;
        Self {
            overview: Overview::open(data_dir),
            denials: Denials::open(data_dir),
            hot: HotBuckets::default(),
            orders: FailOpenOrders::open(data_dir),
            handles,
        }
    }

    /// What is wrong and what to do, if cluster time is far ahead of the regions' wall clocks.
    #[must_use]
    pub fn clock_problem(&self) -> Option<String> {
        WallClocks::read(self).problem()
    }

    /// The `fail-open` orders in force in this region.
    #[must_use]
    pub fn fail_open_orders(&self) -> Vec<FailOpenOrder> {
        self.orders.stored_orders().orders.clone()
    }

    /// The names of the policies that fell back to `on_store_failure`, according to this region's last
    /// report.
    #[must_use]
    pub fn policies_falling_back(&self) -> BTreeSet<String> {
        let overview = self.overview.data();
        let falling_back = overview.own_report.policies.iter().filter(|(_, rate)| rate.fallbacks > 0);
        falling_back.map(|(name, _)| name.clone()).collect()
    }

    fn config(&self) -> &Config {
        &self.handles.config
    }

    fn raft(&self) -> &Raft {
        &self.handles.raft
    }

    fn core(&self) -> &Core {
        &self.handles.core
    }

    fn store(&self) -> &AnyStore {
        &self.handles.store
    }

    fn standby(&self) -> Option<&dyn StandbyControl> {
        self.handles.standby.as_deref()
    }

    /// The limiter's shared state that serves the region's callers or replicas. `None` on a witness, and on a
    /// standby that has not taken over.
    fn serving_core(&self) -> Option<Arc<Core>> {
        match self.standby() {
            Some(standby) => standby.core_in_charge(),
            None => (!self.config().is_witness()).then(|| Arc::clone(&self.handles.core)),
        }
    }

    /// The replicas that report to this daemon. They report to a standby only while it is in charge.
    fn replicas(&self) -> Vec<KnownReplica> {
        match self.standby().map(StandbyControl::store) {
            None => self.handles.replicas.list(),
            Some(StandbyStore::TakenOver(_, roster)) => roster.list(),
            Some(StandbyStore::Watched(_)) => Vec::new(),
        }
    }
}
