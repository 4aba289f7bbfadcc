//! Recovers billable usage after a loss of data, from the store's answers to the calls that a daemon
//! remembers.
//!
//! A *usage count* is the total that one bucket has been charged in one window, for billing. Each answer to a
//! charge has that total. So the daemons of a region together know the totals that the store had not yet
//! reported to the Raft log.

use super::call_log::{CallLog, Resendable};
use crate::{Take, Taken, UsageCharge};
use bytes::Bytes;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The most charges of usage without an answer that a daemon remembers.
const UNANSWERED_CHARGES_MAX: usize = 16_384;

/// The latest total that one daemon has seen of each usage count, since the store was last empty. Times are
/// on the store's clock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Answers {
    pub dataset_id: u64,
    /// `counts` reflects every answer after this time.
    pub since: Micros,
    pub counts: Vec<(BucketId, LastUsageTotal)>,
}

/// The latest total that a daemon has seen of one usage count.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LastUsageTotal {
    /// The store time of the answer. Zero if no call was answered.
    pub at: Micros,
    pub total: i64,
    #[serde(with = "crate::plain_bytes")]
    pub label: Bytes,
    /// When a call on this count last failed without an answer, although the store may have counted it. Zero
    /// if none has.
    pub failed_at: Micros,
    /// Never read. It keeps the serialized layout that daemons of release 0.7.0 send.
    pub unused: bool,
    /// The daemon does not know which of its calls was the last. Only daemons of release 0.7.0 set this.
    pub is_order_unknown: bool,
}

/// The time and bucket of each charge of usage that was reported as failed, although it may have run.
#[derive(Clone, Debug, Default)]
pub(super) struct Unanswered(VecDeque<(Micros, BucketId)>);

impl Answers {
    /// Keeps only the `most` usage counts with the latest calls.
    #[must_use]
    pub fn latest(mut self, most: usize) -> Self {
        let heard_at = |(_, last): &(BucketId, LastUsageTotal)| last.at.max(last.failed_at);
        self.counts.sort_by_key(|count| std::cmp::Reverse(heard_at(count)));
        self.since = self.counts.get(most).map_or(self.since, heard_at).max(self.since);
        self.counts.truncate(most);
        self
    }
}

impl<C: Resendable> CallLog<C> {
    /// Notes charges of `usage` that were reported as failed `at` this time, although the store may have
    /// counted them.
    pub fn note_unanswered<'a>(&mut self, at: Micros, usage: impl IntoIterator<Item = &'a UsageCharge>) {
        let unanswered = &mut self.unanswered.0;
        let counted = usage.into_iter().filter(|charge| is_change(charge) && !charge.counts_open_estimate());
        unanswered.extend(counted.map(|charge| (at, charge.bucket)));
        let dropped = unanswered.drain(..unanswered.len().saturating_sub(UNANSWERED_CHARGES_MAX));
        self.dropped_at = dropped.map(|(at, _)| at).fold(self.dropped_at, Ord::max);
    }

    /// The latest total of each usage count, from the answers within `span` before the daemon's last call.
    #[must_use]
    pub fn answers(&self, dataset_id: u64, span: Micros) -> Answers {
        let from = (self.last_at() - span).max(self.dropped_at);
        let (mut since, mut counts) = (from, BTreeMap::new());
        for one in self.calls.iter().filter(|one| one.at > from) {
            if !one.call.visit_takes(|take, taken| note_totals(&mut counts, take, taken)) {
                since = since.max(one.at);
            }
        }
        for (at, bucket) in self.unanswered.0.iter().filter(|(at, _)| *at > from) {
            let last = counts.entry(*bucket).or_default();
            last.failed_at = last.failed_at.max(*at);
        }
        Answers { dataset_id, since, counts: counts.into_iter().collect() }
    }
}

fn note_totals(counts: &mut BTreeMap<BucketId, LastUsageTotal>, take: &Take, taken: &Taken) {
    // A retry's charges are skipped, but its answer has the total after a first attempt whose answer was
    // lost.
    let has_counted = |charge: &UsageCharge| taken.is_skipped() || taken.allowed || charge.is_unconditional;
    for (charge, total) in take.usage.iter().zip(&taken.used) {
        if is_change(charge) && has_counted(charge) {
            let last = counts.entry(charge.bucket).or_default();
            if taken.now >= last.at {
                (last.at, last.total) = (taken.now, *total);
            }
            if last.label.is_empty() {
                last.label = charge.label.clone();
            }
        }
    }
}

fn is_change(charge: &UsageCharge) -> bool {
    charge.cost != 0 && !charge.is_local()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UsageRefund;
    use crate::resend::Effect;

    /// Its bucket, its cost, and the total that it was answered.
    type Request = (u8, i64, i64);

    #[derive(Clone)]
    struct Batch(Micros, Vec<Request>);

    fn charge(bucket: u8, cost: i64) -> UsageCharge {
        let (bucket, refund, label) = (BucketId([bucket; 16]), UsageRefund::Whole, "a label".into());
        UsageCharge { bucket, cost, is_unconditional: false, refund, ttl: Micros::ZERO, label }
    }

    impl Resendable for Batch {
        fn bytes(&self) -> usize {
            1
        }

        fn visit_takes(&self, mut visit: impl FnMut(&Take, &Taken)) -> bool {
            for &(bucket, cost, total) in &self.1 {
                let take = Take { usage: [charge(bucket, cost)].into_iter().collect(), ..Take::of([]) };
                let used = [total].into_iter().collect();
                visit(&take, &Taken { allowed: true, now: self.0, used, ..Taken::default() });
            }
            true
        }
    }

    fn memory_of(calls_max: usize, calls: &[(i64, &[Request])]) -> CallLog<Batch> {
        let mut log = CallLog::new(calls_max);
        for &(second, requests) in calls {
            let (sequence, at) = (log.begin().unwrap(), Micros::seconds(second));
            log.remember(sequence, at, Effect::Data, Batch(at, requests.to_vec()));
        }
        log
    }

    fn totals(answers: &Answers) -> Vec<(u8, i64)> {
        answers.counts.iter().map(|(bucket, last)| (bucket.0[0], last.total)).collect()
    }

    #[test]
    fn the_last_total_is_that_of_the_last_request_of_the_latest_call() {
        let log = memory_of(9, &[(2, &[(1, 10, 10), (1, -3, 7), (2, 0, 4)]), (1, &[(1, 5, 5), (3, 1, 1)])]);
        assert_eq!(totals(&log.answers(0, Micros::seconds(60))), [(1, 7), (3, 1)]);
    }

    #[test]
    fn answers_say_since_when_they_are_whole_and_which_charges_have_failed() {
        let mut log = memory_of(2, &[(10, &[(1, 1, 1)]), (11, &[(2, 1, 1)]), (15, &[(3, 1, 1)])]);
        assert_eq!(log.answers(0, Micros::seconds(60)).since, Micros::seconds(10));
        log.note_unanswered(Micros::seconds(900), &[charge(4, 1)]);
        let answers = log.answers(0, Micros::seconds(2));
        assert_eq!((answers.since, totals(&answers)), (Micros::seconds(13), vec![(3, 1), (4, 0)]));
        assert_eq!(answers.counts[1].1.failed_at, Micros::seconds(900));
    }
}
