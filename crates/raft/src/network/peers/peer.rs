//! One other region: its URL, its health and its call rate.

use crate::network::wire::header;
use http::HeaderMap;
use quorate_pool::PEER_LEVEL_MIN;
use quorate_quota::policy::RegionName;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A peer that has not called for this long counts as silent. A running peer calls more often.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// Another region.
#[derive(Debug)]
pub(crate) struct Peer {
    pub region: RegionName,
    pub url: String,
    /// Another URL to try while the peer does not answer.
    fallback_url: Option<String>,
    health: Mutex<Health>,
    /// The feature level that the peer last announced, or 0 if it has announced none.
    feature_level: AtomicU32,
    pub calls: CallLimit,
    /// Notified at the peer's first call, and at its first after a silence.
    pub returned: Notify,
}

/// The most calls per second from one region, far above normal need. An append stream counts as one call.
const CALLS_PER_SECOND: u32 = 5_000;

/// Counts calls in fixed windows of one second.
#[derive(Debug, Default)]
pub(crate) struct CallLimit(Mutex<Option<(Instant, u32)>>);

impl CallLimit {
    /// Counts a call and returns whether it is within the limit.
    pub fn count(&self) -> bool {
        let mut second = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (began, calls) = second.get_or_insert_with(|| (Instant::now(), 0));
        if began.elapsed() >= Duration::from_secs(1) {
            (*began, *calls) = (Instant::now(), 0);
        }
        *calls = calls.saturating_add(1);
        *calls <= CALLS_PER_SECOND
    }
}

#[derive(Debug, Default)]
struct Health {
    last_reply: Option<Instant>,
    rtt: Option<Duration>,
    /// The error of the latest ping.
    failure: Option<String>,
    last_call: Option<Instant>,
}

impl Peer {
    pub fn new(region: &RegionName, url: &str, fallback_url: Option<&str>) -> Self {
        let trimmed = |url: &str| url.trim_end_matches('/').to_owned();
        let url = trimmed(url);
        let fallback_url = fallback_url.map(trimmed).filter(|fallback| *fallback != url);
        let (health, feature_level, calls, returned) = Default::default();
        Self { region: region.clone(), url, fallback_url, health, feature_level, calls, returned }
    }

    /// The same region with its two URLs swapped, if it has two.
    pub fn at_fallback_url(&self) -> Option<Self> {
        Some(Self::new(&self.region, self.fallback_url.as_ref()?, Some(&self.url)))
    }

    /// Whether both have the same URLs, in either order.
    pub fn has_urls_of(&self, other: &Self) -> bool {
        let is_same = |peer: &Self| peer.url == other.url && peer.fallback_url == other.fallback_url;
        is_same(self) || self.at_fallback_url().is_some_and(|swapped| is_same(&swapped))
    }

    pub fn record_failure(&self, why: String) {
        self.health().failure = Some(why);
    }

    /// Records a call from the peer. If it has just come back, the last failure is out of date.
    pub fn record_call(&self) {
        let mut health = self.health();
        if health.last_call.replace(Instant::now()).is_none_or(|last| last.elapsed() > SILENT_AFTER) {
            health.failure = None;
            self.returned.notify_one();
        }
    }

    /// Why the latest ping failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.health().failure.clone()
    }

    /// Records a ping that the peer answered after `rtt`.
    pub fn record_ping(&self, rtt: Duration) {
        let mut health = self.health();
        health.last_reply = Some(Instant::now());
        health.failure = None;
        // A moving average over about eight pings, as in TCP.
        health.rtt = Some(health.rtt.map_or(rtt, |before| (before * 7 + rtt) / 8));
    }

    /// Records the feature level in the headers of the peer's request or response.
    pub fn record_feature_level(&self, headers: &HeaderMap) {
        self.feature_level.store(announced_feature_level(headers), Ordering::Relaxed);
    }

    /// The feature level that the peer last announced to this process.
    pub fn feature_level(&self) -> Option<u32> {
        Some(self.feature_level.load(Ordering::Relaxed)).filter(|feature_level| *feature_level > 0)
    }

    /// Whether the peer has announced a feature level that this release no longer works with.
    pub fn is_too_old(&self) -> bool {
        self.feature_level().is_some_and(|level| level < PEER_LEVEL_MIN)
    }

    /// Whether the peer has answered a ping within `max_age`.
    pub fn reachable(&self, max_age: Duration) -> bool {
        self.health().last_reply.is_some_and(|last_reply| last_reply.elapsed() < max_age)
    }

    /// The smoothed round-trip time.
    pub fn rtt(&self) -> Option<Duration> {
        self.health().rtt
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The feature level that `headers` announce. A missing header means level 1.
pub(crate) fn announced_feature_level(headers: &HeaderMap) -> u32 {
    let announced = headers.get(header::LEVEL).and_then(|value| value.to_str().ok()?.parse().ok());
    announced.unwrap_or(1).max(1)
}
