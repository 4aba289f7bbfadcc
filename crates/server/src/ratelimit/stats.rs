//! The counters of each limit under envoyproxy/ratelimit's names, for `/stats`, statsd and Prometheus.

use super::value_stats::{DescriptorValueStats, Hits};
use quorate_limiter::Core;
use quorate_quota::policy::Policy;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const COUNTERS: [&str; 4] = ["total_hits", "within_limit", "over_limit", "shadow_mode"];

/// The name of a policy's limit in statistics and in `/rlconfig`, in envoyproxy/ratelimit's form
/// `domain.key_value.key`.
pub(super) fn full_key(policy: &Policy) -> String {
    let Some(rule) = &policy.gateway else { return policy.name.to_string() };
    rule.full_key(&policy.domain).replace(char::is_control, "_")
}

/// Reads the hit counters of a daemon's limits: per policy from `core`, and per descriptor value from
/// `values`.
#[derive(Clone)]
pub(super) struct Stats {
    pub(super) core: Arc<Core>,
    pub(super) values: Arc<DescriptorValueStats>,
}

impl Stats {
    /// Every counter by its statsd name.
    pub(super) fn counters(&self) -> BTreeMap<String, u64> {
        let mut counters = BTreeMap::new();
        for (key, hits) in self.sum_hits_by_group(|key| key) {
            let names = COUNTERS.map(|name| format!("ratelimit.service.rate_limit.{key}.{name}"));
            counters.extend(names.into_iter().zip(counts(hits)));
        }
        counters
    }

    /// The counters of the limits that had hits, in Prometheus' text format.
    pub(super) fn prometheus(&self) -> String {
        let mut series = self.sum_hits_by_group(|key| labels(&key));
        series.retain(|_, hits| *hits != Hits::default());
        let mut text = String::new();
        for (index, counter) in COUNTERS.iter().enumerate() {
            let name = format!("ratelimit_service_rate_limit_{counter}");
            text += &format!("# HELP {name} envoyproxy/ratelimit's {counter}.\n# TYPE {name} counter\n");
            text.extend(
                series.iter().map(|(labels, hits)| format!("{name}{{{labels}}} {}\n", counts(*hits)[index])),
            );
        }
        text
    }

    /// Sums the hits of all limits by group. `group` maps a limit's statistics name to the name of its group.
    fn sum_hits_by_group(&self, group: impl Fn(String) -> String) -> BTreeMap<String, Hits> {
        let mut sums = BTreeMap::<_, Hits>::new();
        let mut add = |key: &str, hits| sums.entry(group(sanitize(key))).or_default().add(hits);
        for active in self.core.active().policies().filter(|active| active.bound().is_some()) {
            let ([admitted, denied], shadowed) = (active.metrics.whole_tokens(), active.metrics.shadowed());
            let is_by_value = active.policy.gateway.as_ref().is_some_and(|rule| rule.has_value_stats());
            let hits = if is_by_value { Hits::default() } else { Hits { admitted, denied, shadowed } };
            add(&full_key(&active.policy), hits);
        }
        self.values.read().into_iter().for_each(|(key, hits)| add(&key, hits));
        sums
    }
}

/// The values of the counters, in the order of [`COUNTERS`].
fn counts(Hits { admitted, denied, shadowed }: Hits) -> [u64; 4] {
    let total = admitted.saturating_add(denied);
    [total, admitted.saturating_sub(shadowed), denied.saturating_add(shadowed), shadowed]
}

/// Makes a name safe for statsd: replaces its separators with `_`. The dots of an IPv4 address are replaced
/// too, since they would split the name into parts.
fn sanitize(key: &str) -> String {
    let key = key.replace(|c: char| c.is_control() || c == ':' || c == '|', "_");
    let is_digit = |c: char| c.is_ascii_digit();
    let is_octet = |part: &str| (1..=3).contains(&part.len()) && part.chars().all(is_digit);
    let mut parts: Vec<String> = Vec::new();
    for part in key.split('.') {
        parts.push(part.to_owned());
        if let [.., a, b, c, d] = &parts[..]
            && a.ends_with(is_digit)
            && is_octet(b)
            && is_octet(c)
            && d.starts_with(is_digit)
        {
            let address = parts.split_off(parts.len() - 4).join("_");
            parts.push(address);
        }
    }
    parts.join(".")
}

/// The Prometheus labels for a dotted statistics name. Only its first three parts are kept, as in the default
/// mappings of envoyproxy/ratelimit and Envoy Gateway.
fn labels(key: &str) -> String {
    let escaped = key.replace('\\', r"\\").replace('"', "\\\"");
    let labels = ["domain", "key1", "key2"].into_iter().zip(escaped.split('.'));
    labels.map(|(name, value)| format!("{name}=\"{value}\"")).collect::<Vec<_>>().join(",")
}

/// Sends each counter's increase to the statsd `server` after each interval, and once more when the daemon
/// stops.
pub(super) async fn push(
    stats: Stats,
    (server, interval): (String, Duration),
    mut stopping: watch::Receiver<bool>,
) {
    let (mut sent, mut is_failing, mut is_last) = (BTreeMap::new(), false, false);
    while !is_last {
        is_last = timeout(interval, stopping.wait_for(|stop| *stop)).await.is_ok();
        let current = stats.counters();
        let mut lines = String::new();
        for (name, count) in &current {
            // A counter restarts when its policy changes mode.
            let increase = count.checked_sub(sent.get(name).copied().unwrap_or(0)).unwrap_or(*count);
            lines.extend((increase > 0).then(|| format!("{name}:{increase}|c\n")));
        }
        sent = current;
        if lines.is_empty() {
            continue;
        }
        let flush = async { TcpStream::connect(&server).await?.write_all(lines.as_bytes()).await };
        let flushed = timeout(FLUSH_TIMEOUT, flush).await.unwrap_or_else(|late| Err(late.into()));
        if let (Err(error), false) = (&flushed, is_failing) {
            quorate_logging::warn!(server, %error, "cannot send to statsd; check STATSD_HOST, or set USE_STATSD=false");
        }
        is_failing = flushed.is_err();
    }
}
