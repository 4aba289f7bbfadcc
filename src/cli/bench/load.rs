//! Generates the load of `quorate bench`. A *lane* is a task that sends one request at a time. In a *closed
//! loop* each lane sends as fast as it gets responses. In an *open loop* a thread, the *pacer*, releases
//! requests at a fixed rate.

use super::histogram::Histogram;
use super::keys::Keys;
use super::target::{Connection, Decision, Failure};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The most distinct denial reasons or errors that are counted by name. Further ones are counted as
/// [`OTHERS`].
const NAMES_MAX: usize = 32;
const OTHERS: &str = "other";
/// A lane's pause after it fails to connect.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(100);
/// The pacer's longest sleep, which bounds how late it notices a stop.
const SLEEP_MAX: Duration = Duration::from_millis(50);
/// The pacer's shortest sleep. Requests that fall due meanwhile are released together.
const SLEEP_MIN: Duration = Duration::from_micros(50);

/// One target's results during the measurement.
#[derive(Clone, Debug, Default)]
pub struct Results {
    pub allowed: u64,
    /// Denials by reason.
    pub denied: BTreeMap<String, u64>,
    /// Failed requests by cause.
    pub errors: BTreeMap<String, u64>,
    /// The latency of decided requests from when they were due. In a closed loop, a request is due when sent.
    pub from_due: Histogram,
    /// The latency of decided requests from when they were sent.
    pub from_sent: Histogram,
}

impl Results {
    fn count(&mut self, outcome: &Result<Decision, Failure>, due: Duration, sent: Duration) {
        match outcome {
            Ok(Decision::Allowed) => self.allowed += 1,
            Ok(Decision::Denied(reason)) => add(&mut self.denied, reason, 1),
            Err(failure) => return add(&mut self.errors, failure.name(), 1),
        }
        self.from_due.record(due);
        self.from_sent.record(sent);
    }

    /// Merges `other` into `self`.
    pub fn add(&mut self, other: &Self) {
        self.allowed += other.allowed;
        other.denied.iter().for_each(|(reason, count)| add(&mut self.denied, reason, *count));
        other.errors.iter().for_each(|(error, count)| add(&mut self.errors, error, *count));
        self.from_due.add(&other.from_due);
        self.from_sent.add(&other.from_sent);
    }

    /// Requests that were allowed or denied.
    #[must_use]
    pub fn decided(&self) -> u64 {
        self.allowed + self.denied.values().sum::<u64>()
    }

    /// Requests that got no decision.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.errors.values().sum()
    }
}

fn add(counts: &mut BTreeMap<String, u64>, name: &str, count: u64) {
    let name = if counts.len() < NAMES_MAX || counts.contains_key(name) { name } else { OTHERS };
    *counts.entry(name.to_owned()).or_default() += count;
}

/// The results that all lanes of a target share.
pub type SharedResults = Arc<Mutex<Results>>;

pub fn lock(results: &SharedResults) -> MutexGuard<'_, Results> {
    results.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The schedule of a run.
#[derive(Debug)]
pub struct Schedule {
    start: Instant,
    /// The end of the warm-up and start of the measurement.
    pub counted_from: Instant,
    /// The end of the measurement.
    pub end: Instant,
    /// Requests per second; `None` in a closed loop.
    rate: Option<u32>,
    stopped: AtomicBool,
    /// One queue per target. An open loop assigns requests round-robin, regardless of each target's lanes.
    queues: Vec<TargetQueue>,
}

#[derive(Debug)]
struct TargetQueue {
    /// One permit for each request that is due but not sent.
    due: Semaphore,
    sent: AtomicU64,
}

impl Schedule {
    /// A schedule that starts immediately.
    #[must_use]
    pub fn new(rate: Option<u32>, warm_up: Duration, duration: Duration, targets: usize) -> Self {
        let start = Instant::now();
        let counted_from = start + warm_up;
        let queue = |_| TargetQueue { due: Semaphore::new(0), sent: AtomicU64::new(0) };
        let (stopped, queues) = (AtomicBool::new(false), (0..targets).map(queue).collect());
        Self { start, counted_from, end: counted_from + duration, rate, stopped, queues }
    }

    /// Ends the run early.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    fn is_over(&self) -> bool {
        self.stopped.load(Ordering::Relaxed) || Instant::now() >= self.end
    }

    /// In an open loop, the requests that were due but found no free lane.
    #[must_use]
    pub fn not_sent(&self) -> u64 {
        let not_sent = self.queues.iter().map(|queue| queue.due.available_permits()).sum::<usize>();
        u64::try_from(not_sent).unwrap_or(u64::MAX)
    }

    /// Waits for the target's next request and returns its due time; `None` once the run is over.
    async fn next(&self, target: usize) -> Option<Instant> {
        let Some(rate) = self.rate else {
            let now = Instant::now();
            return (!self.is_over()).then_some(now);
        };
        let queue = self.queues.get(target)?;
        queue.due.acquire().await.ok()?.forget();
        let turn = queue.sent.fetch_add(1, Ordering::Relaxed);
        Some(self.due_at(turn * self.queues.len() as u64 + target as u64, rate))
    }

    /// How many of the first `requests` are this target's.
    fn requests_for(&self, requests: u64, target: usize) -> u64 {
        let targets = self.queues.len() as u64;
        (requests + targets - 1 - target as u64) / targets
    }

    fn due_at(&self, number: u64, rate: u32) -> Instant {
        let (seconds, rest) = (number / u64::from(rate), number % u64::from(rate));
        self.start
            + Duration::from_secs(seconds)
            + Duration::from_nanos(rest * 1_000_000_000 / u64::from(rate))
    }

    /// The number of requests due by `now`. Request 0 is due at the start.
    fn due_by(&self, now: Instant, rate: u32) -> u64 {
        let due = (now - self.start).as_nanos() * u128::from(rate) / 1_000_000_000;
        u64::try_from(due).unwrap_or(u64::MAX).saturating_add(1)
    }

    /// Releases requests until the run is over. Needs its own thread, because tokio's timer has a resolution
    /// of 1 ms.
    #[allow(clippy::disallowed_methods, reason = "the thread has nothing else to do")]
    pub fn pace(&self) {
        let Some(rate) = self.rate else { return };
        let mut released = 0;
        loop {
            let over = self.is_over();
            let due = self.due_by(Instant::now().min(self.end), rate);
            // The request that is due exactly at the end is not part of the run.
            let due = if over { due.saturating_sub(1) } else { due };
            for (target, TargetQueue { due: waiting, .. }) in self.queues.iter().enumerate() {
                let more = self.requests_for(due, target).saturating_sub(self.requests_for(released, target));
                let more = usize::try_from(more).unwrap_or(0);
                waiting.add_permits(more.min(Semaphore::MAX_PERMITS - waiting.available_permits()));
            }
            released = released.max(due);
            if over {
                return self.queues.iter().for_each(|queue| queue.due.close());
            }
            let next = self.due_at(released, rate).saturating_duration_since(Instant::now());
            std::thread::sleep(next.clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }
}

/// Sends one request at a time to the target with index `target`, until the run is over.
pub async fn lane(
    plan: Arc<Schedule>,
    target: usize,
    connection: Arc<Connection>,
    mut keys: Keys,
    results: SharedResults,
) {
    while let Some(due) = plan.next(target).await {
        let sent = Instant::now();
        let outcome = connection.check(keys.next()).await;
        let answered = Instant::now();
        if due >= plan.counted_from && due < plan.end {
            lock(&results).count(&outcome, answered - due, answered - sent);
        }
        if outcome == Err(Failure::Unreachable) {
            tokio::time::sleep(UNREACHABLE_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_due_evenly() {
        let plan = Schedule::new(Some(3), Duration::ZERO, Duration::from_secs(10), 1);
        let after = |ms| plan.start + Duration::from_millis(ms);
        assert_eq!(plan.due_at(0, 3), plan.start);
        assert_eq!(plan.due_at(6, 3), after(2_000));
        let due: Vec<u64> = [0, 333, 334, 999, 1_000].map(|ms| plan.due_by(after(ms), 3)).to_vec();
        assert_eq!(due, [1, 1, 2, 3, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_without_a_lane_count_as_not_sent() {
        let plan = Schedule::new(Some(1_000), Duration::ZERO, Duration::from_millis(100), 1);
        tokio::time::sleep_until(plan.end).await;
        plan.pace();
        assert_eq!(plan.not_sent(), 100);
        assert_eq!(plan.next(0).await, None, "it is over");
    }

    #[tokio::test(start_paused = true)]
    async fn targets_share_requests_evenly() {
        let plan = Schedule::new(Some(1_000), Duration::ZERO, Duration::from_millis(100), 3);
        for queue in &plan.queues {
            queue.due.add_permits(2);
        }
        let mut due = Vec::new();
        for target in [2, 0, 1, 1, 2, 0] {
            due.push((plan.next(target).await.unwrap() - plan.start).as_millis());
        }
        assert_eq!(due, [2, 0, 1, 4, 5, 3], "they take turns");
        tokio::time::sleep_until(plan.end).await;
        plan.pace();
        let left: Vec<usize> = plan.queues.iter().map(|queue| queue.due.available_permits()).collect();
        assert_eq!(left, [34, 33, 33]);
    }

    #[test]
    fn results_merge_and_bound_their_names() {
        let mut results = Results::default();
        let (long, short) = (Duration::from_millis(5), Duration::from_millis(1));
        results.count(&Ok(Decision::Allowed), long, short);
        results.count(&Ok(Decision::Denied("over_limit".into())), long, short);
        results.count(&Err(Failure::TimedOut), long, short);
        let mut two = results.clone();
        two.add(&results);
        assert_eq!((two.decided(), two.failed(), two.denied["over_limit"]), (4, 2, 2));
        assert_eq!(two.from_due.total(), 4, "failed requests have no latency");
        assert!(two.from_due.per_mille(500) >= long && two.from_sent.max() == short);
        for n in 0..100 {
            add(&mut two.errors, &n.to_string(), 1);
        }
        assert!(two.errors.len() <= NAMES_MAX + 1 && two.failed() == 102);
    }
}
