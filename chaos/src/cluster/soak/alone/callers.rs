//! Callers within their limits, and their own count of what they were admitted.

use super::site::{SERVED, STRICT};
use crate::cluster::sync::lock;
use crate::workload::client;
use quorate_checks::rng::SimRng;
use quorate_quota::amount::Micros;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;

/// Each caller waits up to this long after an answer. That makes about 30 requests a second for each daemon.
const PAUSE_MAX: Micros = Micros::millis(400);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The requests of one customer and policy. Each costs one token.
#[derive(Clone, Copy, Debug, Default)]
pub struct Count {
    pub admitted: i64,
    pub denied: i64,
    /// They got no decision.
    pub unanswered: i64,
    /// Those of them that have reached a daemon, and may have been charged.
    pub in_doubt: i64,
}

/// By policy and customer.
pub type Counts = BTreeMap<(&'static str, String), Count>;

pub struct Callers {
    counts: Arc<Mutex<Counts>>,
    is_over: Arc<AtomicBool>,
    running: JoinSet<()>,
}

impl Callers {
    /// Starts one caller for each daemon, customer and policy.
    pub fn start(urls: &[String], customers: &[String], rng: SimRng) -> anyhow::Result<Self> {
        let mut callers = Self { counts: Arc::default(), is_over: Arc::default(), running: JoinSet::new() };
        let http = client(ANSWER_TIMEOUT)?;
        let buckets =
            customers.iter().flat_map(|customer| [SERVED, STRICT].map(|policy| (policy, customer.clone())));
        for (bucket, url) in
            buckets.flat_map(|bucket| urls.iter().map(move |url| (bucket.clone(), url.clone())))
        {
            let body = json!({ "domain": bucket.0, "attributes": { "customer": bucket.1 } }).to_string();
            let (counts, is_over) = (Arc::clone(&callers.counts), Arc::clone(&callers.is_over));
            let (http, rng) = (http.clone(), rng.fork());
            callers.running.spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    let request = http.post(&url).header("content-type", "application/json");
                    let status =
                        request.body(body.clone()).send().await.map(|answer| answer.status().as_u16());
                    lock(&counts).entry(bucket.clone()).or_default().add(status);
                    tokio::time::sleep(rng.time(Micros::ZERO, PAUSE_MAX).to_duration()).await;
                }
            });
        }
        Ok(callers)
    }

    pub async fn stop(self) -> Counts {
        self.is_over.store(true, Ordering::Relaxed);
        self.running.join_all().await;
        lock(&self.counts).clone()
    }
}

impl Count {
    fn add(&mut self, status: reqwest::Result<u16>) {
        match status {
            Ok(200) => self.admitted += 1,
            Ok(429) => self.denied += 1,
            other => {
                self.unanswered += 1;
                self.in_doubt += i64::from(!other.is_err_and(|error| error.is_connect()));
            }
        }
    }
}
