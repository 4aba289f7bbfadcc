//! Derives Raft's timeouts from R, the longest round trip between regions.
//!
//! openraft 0.10.2 behaves as follows:
//!
//! - The leader sends heartbeats every `heartbeat_interval`. Each times out after one interval, so the
//!   interval must be well above R.
//! - The leader accepts writes while a quorum has acknowledged a message *sent* within
//!   `election_timeout_max`. This is the leader lease. On an idle leader, that message is up to R +
//!   interval old.
//! - A follower grants no vote within `election_timeout_max` of hearing from the leader. It campaigns a
//!   random `election_timeout_min..max` after that. The pre-vote, the vote and the new term's first entry
//!   take one round trip each.
//!
//! We set interval = 2R, min = 2.5R and max = 5R. The leader lease lasts 5R, and heartbeats need 3R, or 3.2R
//! with 20% jitter.
//!
//! A follower campaigns 7.5R to 10R after the last heartbeat, and serves as leader 3R later. Failover thus
//! takes at most 13R, or 3.25 s at R = 250 ms. Simultaneous candidates do not split the vote: see
//! `types::TypeConfig`.

use super::config::LogLimits;
use openraft::{Config, SnapshotPolicy};
use std::time::Duration;

/// The lower bound on R, the longest round trip. With less, scheduling delays on a busy machine would look
/// like a dead leader.
const RTT_MIN: Duration = Duration::from_millis(80);
/// The upper bound on R, the longest round trip. With more, elections would take unacceptably long.
const RTT_MAX: Duration = Duration::from_secs(2);
/// A ping that is faster than this never counts as a stall.
const STALL_MIN: Duration = Duration::from_millis(300);

/// Timeouts that follow from the longest round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Timing {
    rtt: Duration,
}

impl Timing {
    pub fn new(rtt_max: Duration) -> Self {
        Self { rtt: rtt_max.clamp(RTT_MIN, RTT_MAX) }
    }

    /// The interval between heartbeats, and the timeout of each.
    pub fn heartbeat_interval(&self) -> Duration {
        self.rtt * 2
    }

    /// The shortest wait between the end of the leader lease and a campaign.
    pub fn election_min(&self) -> Duration {
        self.rtt * 5 / 2
    }

    /// The longest wait before a campaign, and the length of the leader lease.
    pub fn election_max(&self) -> Duration {
        self.rtt * 5
    }

    /// The timeout for connecting, which takes two round trips with TLS.
    pub fn connect_timeout(&self) -> Duration {
        self.rtt * 3
    }

    /// The timeout of a small call on an open connection.
    pub fn call_timeout(&self) -> Duration {
        self.rtt * 3
    }

    /// The timeout of an append, including the follower's disk sync.
    pub fn append_timeout(&self) -> Duration {
        self.rtt * 4 + Duration::from_secs(2)
    }

    /// The timeout of an HTTP/2 keep-alive ping.
    pub fn keep_alive_timeout(&self) -> Duration {
        self.rtt * 4
    }

    /// The interval between pings of a peer.
    pub fn ping_interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// A ping that takes longer than this is a stall: distance, jitter and a busy machine's scheduling do not
    /// explain it.
    pub fn stall_after(&self) -> Duration {
        (self.rtt * 6 / 5).max(STALL_MIN)
    }

    /// A peer that has not answered for this long counts as unreachable.
    pub fn unreachable_after(&self) -> Duration {
        self.ping_interval() * 2 + self.call_timeout()
    }

    /// The timeout for sending and installing a snapshot.
    pub fn snapshot_timeout(&self) -> Duration {
        Duration::from_secs(120)
    }

    /// After this long without an entry, the leader writes an empty one, because the clock by which leases
    /// expire (Raft time) advances only with entries.
    pub fn idle_entry_after(&self) -> Duration {
        Duration::from_secs(10)
    }

    /// openraft's settings.
    pub fn config(&self, cluster: &str, log: LogLimits) -> Config {
        Config {
            cluster_name: cluster.to_owned(),
            heartbeat_interval: millis(self.heartbeat_interval()),
            election_timeout_min: millis(self.election_min()),
            election_timeout_max: millis(self.election_max()),
            install_snapshot_timeout: millis(self.snapshot_timeout()),
            max_payload_entries: 1_024,
            replication_lag_threshold: log.snapshot_entries.saturating_mul(2),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(log.snapshot_entries),
            max_in_snapshot_log_to_keep: log.entries_kept,
            purge_batch_size: (log.entries_kept / 4).max(1),
            // Well above the number of proposals and appends that can be pending at once.
            api_channel_size: Some(4_096),
            notification_channel_size: Some(4_096),
            // A restarted leader must win a new election instead of resuming its term.
            enable_leader_restore: Some(false),
            enable_pre_vote: Some(true),
            // A follower that has lost entries stops itself (see `watermarks`). Without this, the leader
            // would resend to it in a tight loop meanwhile. The simulation treats such a loss as a bug.
            allow_log_reversion: Some(!quorate_clock::is_simulated()),
            ..Config::default()
        }
    }
}

fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_and_elections_fit_their_timeouts_with_jitter() {
        for rtt in [0, 80, 250, 600, 5_000].map(Duration::from_millis) {
            let timing = Timing::new(rtt);
            let config = timing.config("c", LogLimits::default()).validate().unwrap();
            let jittered_rtt = timing.rtt * 6 / 5;
            assert!(jittered_rtt < timing.heartbeat_interval() * 3 / 4, "a heartbeat comes back in time");
            assert!(
                jittered_rtt + timing.heartbeat_interval() < timing.election_max(),
                "an idle leader keeps its lease"
            );
            assert!(config.election_timeout_min < config.election_timeout_max);
        }
        let timing = Timing::new(Duration::from_millis(250));
        let campaign_after = timing.election_max() * 2;
        assert!(campaign_after + timing.rtt * 3 < Duration::from_secs(4), "a new leader serves in time");
    }
}
