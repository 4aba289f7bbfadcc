//! The cache behind the status endpoints: each region's latest status report, the recent events, and the
//! recent traffic.
//!
//! The cache only informs operators. No decision or lease depends on it.

mod decisions;
pub mod demand;
pub mod event_file;
pub mod history;
pub mod journal;
mod outcomes;
pub mod report;

use history::TrafficHistory;
use journal::EventLog;
use quorate_server::admin::Feed;
use quorate_server::state::{Event, HistoriesState, PeerReport};
use quorate_telemetry::wall_clock;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::Instant;

/// A region's report is stale after this long. It then shows as a gap in charts and causes no events.
pub const STALE_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Overview {
    data: Mutex<OverviewData>,
    /// The stream of status updates and events to open web consoles.
    pub feed: Arc<Feed>,
}

#[derive(Debug, Default)]
pub struct OverviewData {
    pub own_report: PeerReport,
    /// The descriptions of this region's busiest buckets, by id.
    pub descriptions: BTreeMap<String, String>,
    /// Each peer's latest report, with the time at which it was requested.
    pub peer_reports: BTreeMap<String, (Instant, PeerReport)>,
    pub history: TrafficHistory,
    pub journal: EventLog,
    pub rates: report::SmoothedRates,
    pub demand: demand::RecentDemand,
}

impl Overview {
    /// Starts with the events that an earlier daemon saved in `data_dir`.
    pub fn open(data_dir: &Path) -> Self {
        let overview = Self::default();
        overview.data().journal = event_file::load(data_dir);
        overview
    }

    pub fn data(&self) -> MutexGuard<'_, OverviewData> {
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last `most` events, newest last, and the traffic history.
    pub fn recent(&self, most: usize) -> (Vec<Event>, HistoriesState) {
        let data = self.data();
        let mut events: Vec<Event> = data.journal.events().rev().take(most).cloned().collect();
        events.reverse();
        (events, data.history.state())
    }

    /// The recent demand in this region on the busiest buckets of these `policies`.
    pub fn demand(&self, policies: &[String]) -> demand::RegionDemand {
        let data = self.data();
        data.demand.of(policies, &data.descriptions)
    }

    /// The description of a bucket that is among the busiest, here or in another region.
    pub fn description(&self, bucket: &str) -> Option<String> {
        let data = self.data();
        let mut elsewhere = data.peer_reports.values().flat_map(|(_, report)| &report.buckets);
        data.descriptions
            .get(bucket)
            .or_else(|| Some(&elsewhere.find(|hot| hot.bucket == bucket)?.what))
            .cloned()
    }
}

/// Milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    let now = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
