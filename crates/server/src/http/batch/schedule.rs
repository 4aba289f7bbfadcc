//! Runs the calls of an HTTP batch request concurrently, so that they share round trips to Redis.
//!
//! A call may take several round trips: it may wait for a lease, or fall back from a quota to prepaid credit.
//! A later call on the same bucket could overtake it meanwhile. So in a batch that keeps its order, a call
//! starts only when all earlier calls on its buckets have ended. The answers are then the same as if the
//! calls had been made one after another.

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quorate_limiter::calls::CallBuckets;
use quorate_limiter::uncharged::UnchargedWaits;
use smallvec::SmallVec;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The most calls of one batch that run at once. They fill one round trip to Redis, and leave room in its
/// queue for other requests.
const RUNNING_MAX: usize = 128;

/// How one call of a batch has ended.
#[derive(Debug, PartialEq, Eq)]
pub enum CallOutcome<T> {
    Done(T),
    /// The call was dropped while it waited for a lease, so that the others could be answered. It has charged
    /// nothing.
    Stalled,
    /// The call was dropped at the deadline.
    TimedOut,
}

/// Runs a batch's calls, and returns their outcomes in order. `start(i)` begins call `i`, once all earlier
/// calls that share one of `buckets[i]` have ended.
///
/// With `stall`, the batch ends early if some calls have finished, no further one has finished for that long,
/// and the rest only wait for leases.
pub async fn run<F: Future>(
    buckets: &[CallBuckets],
    stall: Option<Duration>,
    deadline: Instant,
    start: impl Fn(usize) -> F,
) -> Vec<CallOutcome<F::Output>> {
    let (mut queue, mut running) = (PendingCalls::new(buckets), FuturesUnordered::new());
    let mut results = Vec::from_iter(buckets.iter().map(|_| None));
    let (waits, mut has_result) = (UnchargedWaits::default(), false);
    let has_stalled = loop {
        while running.len() < RUNNING_MAX
            && let Some(index) = queue.ready.pop_front()
        {
            running.push(start(index).map(move |result| (index, result)));
        }
        let until =
            stall.filter(|_| has_result).map_or(deadline, |stall| deadline.min(Instant::now() + stall));
        match timeout_at(until, waits.scope(running.next())).await {
            Ok(Some((index, result))) => {
                (results[index], has_result) = (Some(result), true);
                queue.end(index);
            }
            Err(_) if until < deadline && waits.count() < running.len() => {}
            Ok(None) | Err(_) => break until < deadline,
        }
    };
    let missing = || if has_stalled { CallOutcome::Stalled } else { CallOutcome::TimedOut };
    results.into_iter().map(|result| result.map_or_else(missing, CallOutcome::Done)).collect()
}

/// The dependency graph of a batch's calls, which are identified by their indices.
struct PendingCalls {
    /// The calls that may start now.
    ready: VecDeque<usize>,
    /// For each call, how many earlier ones it still waits for.
    blockers: Vec<usize>,
    /// For each call, the next call on each of its buckets.
    successors: Vec<SmallVec<[usize; 2]>>,
}

impl PendingCalls {
    fn new(calls: &[CallBuckets]) -> Self {
        let (mut blockers, mut successors) = (vec![0; calls.len()], vec![SmallVec::new(); calls.len()]);
        let mut last_calls = HashMap::with_capacity(calls.iter().map(CallBuckets::len).sum());
        for (index, buckets) in calls.iter().enumerate() {
            for bucket in buckets {
                // A call may charge one bucket twice.
                if let Some(earlier) = last_calls.insert(bucket, index).filter(|earlier| *earlier != index) {
                    successors[earlier].push(index);
                    blockers[index] += 1;
                }
            }
        }
        let ready = (0..calls.len()).filter(|index| blockers[*index] == 0).collect();
        Self { ready, blockers, successors }
    }

    /// Notes that call `index` has ended, which may make its successors ready.
    fn end(&mut self, index: usize) {
        for &next in &self.successors[index] {
            self.blockers[next] -= 1;
            if self.blockers[next] == 0 {
                self.ready.push_back(next);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CallOutcome::{Done, Stalled, TimedOut};
    use super::*;
    use quorate_limiter::uncharged::UnchargedWait;
    use quorate_quota::bucket::BucketId;

    const STALL: Option<Duration> = Some(Duration::from_millis(10));

    /// Each call has a letter for each bucket, `?` if it waits uncharged, and the milliseconds that it
    /// takes. Returns when each call has ended, and when the batch has.
    async fn ends(stall: Option<Duration>, calls: &[(&str, u64)]) -> (Vec<CallOutcome<u128>>, u128) {
        let named = |text: &str| {
            text.bytes().filter(u8::is_ascii_alphabetic).map(|name| BucketId([name; 16])).collect()
        };
        let buckets: Vec<CallBuckets> = calls.iter().map(|(text, _)| named(text)).collect();
        let began = Instant::now();
        let start = |index: usize| async move {
            let _counted = calls[index].0.contains('?').then(UnchargedWait::begin);
            tokio::time::sleep(Duration::from_millis(calls[index].1)).await;
            began.elapsed().as_millis()
        };
        let outcomes = run(&buckets, stall, began + Duration::from_secs(1), start).await;
        (outcomes, began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_only_for_earlier_ones_on_its_buckets() {
        let calls = [("a?", 80), ("b", 1), ("ba", 1), ("c", 1), ("bb", 1), ("", 1)];
        let expected = [80, 1, 81, 1, 82, 1].map(Done);
        assert_eq!(ends(None, &calls).await, (expected.into(), 82));
        assert_eq!(ends(None, &[]).await, (vec![], 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_waits_holds_up_the_others_only_for_the_stall() {
        assert_eq!(ends(STALL, &[("?", 500), ("", 1), ("", 8)]).await, (vec![Stalled, Done(1), Done(8)], 18));
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_waits_as_a_whole_does_not_stall() {
        assert_eq!(ends(STALL, &[("?", 300), ("?", 305)]).await, (vec![Done(300), Done(305)], 305));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_may_have_charged_is_never_dropped_for_a_stall() {
        let expected = vec![Done(200), Done(1), Stalled];
        assert_eq!(ends(STALL, &[("", 200), ("", 1), ("?", 500)]).await, (expected, 210));
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_keeps_the_answers_that_are_ready() {
        let expected = vec![TimedOut, TimedOut, Done(1)];
        assert_eq!(ends(None, &[("a", 5_000), ("a", 1), ("b", 1)]).await, (expected, 1_000));
    }

    #[tokio::test(start_paused = true)]
    async fn only_so_many_calls_run_at_once() {
        let (outcomes, _) = ends(None, &[("", 7); RUNNING_MAX + 1]).await;
        assert_eq!(outcomes[RUNNING_MAX - 1..], [Done(7), Done(14)]);
    }
}
