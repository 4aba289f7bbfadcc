//! Polls every region for its view of the pool and the leader.

use super::admin::Admin;
use super::sync::lock;
use crate::workload::{Load, Recorder};
use quorate_checks::oracle::PoolSample;
use quorate_quota::amount::{Rate, Tokens};
use quorate_server::state::{BucketView, DaemonState};
use std::sync::Mutex;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);
/// Without plain checks there is only the leader to show, and a state costs a busy daemon much.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Sampler {
    samples: Mutex<Vec<PoolSample>>,
    leader: Mutex<Option<String>>,
}

impl Sampler {
    /// Polls until the future is dropped.
    pub async fn poll(&self, admin: &Admin, loads: &[(Load, usize)], recorder: &Recorder) {
        let mut tick = tokio::time::interval(if loads.is_empty() { IDLE_INTERVAL } else { INTERVAL });
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let all = (0..admin.regions()).map(|region| self.poll_region(admin, region, loads, recorder));
            let states = futures::future::join_all(all).await;
            let leads = |s: &&DaemonState| s.raft.role == "leader";
            let leader = states.iter().flatten().filter(leads).max_by_key(|s| s.raft.term);
            *lock(&self.leader) = leader.map(|s| s.region.clone());
        }
    }

    /// The leader at the last poll.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        lock(&self.leader).clone()
    }

    #[must_use]
    pub fn take(&self) -> Vec<PoolSample> {
        std::mem::take(&mut *lock(&self.samples))
    }

    /// Samples each limit once in this region. Returns `None` if the region does not answer.
    async fn poll_region(
        &self,
        admin: &Admin,
        region: usize,
        loads: &[(Load, usize)],
        recorder: &Recorder,
    ) -> Option<DaemonState> {
        let state = admin.state(region).await.ok()?;
        let mut seen = Vec::new();
        for (load, limit) in loads {
            if seen.contains(limit) || load.is_newcomer() {
                continue;
            }
            seen.push(*limit);
            let Ok(view) = admin.bucket(region, load).await else { continue };
            if let Some(sample) = sample(&view, region, *limit, recorder) {
                lock(&self.samples).push(sample);
            }
        }
        Some(state)
    }
}

/// Returns `None` if the bucket has no pool.
fn sample(view: &BucketView, region: usize, limit: usize, recorder: &Recorder) -> Option<PoolSample> {
    let books = view.books.as_ref()?;
    let level = view.regions.iter().find_map(|r| r.level);
    Some(PoolSample {
        at: recorder.now(),
        limit,
        by: region,
        level: level.map(Tokens),
        free: (Rate(books.free_rate), Tokens(books.free_burst), Tokens(view.pool_level.unwrap_or_default())),
        lent: books.lent.iter().map(|lent| (Rate(lent.rate), Tokens(lent.burst))).collect(),
        reserved: (Rate(books.reserved_rate), Tokens(books.reserved_burst)),
        whole: (Rate(books.whole_rate), Tokens(books.whole_burst)),
        frozen: books.frozen,
    })
}
