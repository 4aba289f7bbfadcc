//! Remembers the totals of usage that the store has answered in the last seconds.
//!
//! Each answer has the total of its count. So the daemons of a region together know what a store had not
//! reported when it lost its data.

use ahash::RandomState;
use bytes::Bytes;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_store::accounts::Dataset;
use quorate_store::{Install, Prepare, Prepared, Store, StoreError, Take, Taken, UsageCharge};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Workers seldom want the same part at once.
const PARTS: usize = 16;
/// A part keeps two generations of counts. Each ends after this time, or when it is full.
const GENERATION: Micros = Micros::seconds(4);
const GENERATION_MAX: usize = 2_048;
const DATASETS_MAX: usize = 3;

/// What one daemon has last heard of the counts of one dataset. Times are on the store's clock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Answers {
    pub data: u64,
    /// No answer after this time is missing.
    pub since: Micros,
    pub counts: Vec<(BucketId, LastAnswer)>,
}

impl Answers {
    /// Keeps only the `most` latest counts.
    #[must_use]
    pub fn latest(mut self, most: usize) -> Self {
        let heard_at = |(_, last): &(BucketId, LastAnswer)| last.at.max(last.failed_at);
        self.counts.sort_by_key(|count| std::cmp::Reverse(heard_at(count)));
        self.since = self.counts.get(most).map_or(self.since, heard_at).max(self.since);
        self.counts.truncate(most);
        self
    }
}

/// The last that was heard of one count.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LastAnswer {
    /// Zero if no call was answered.
    pub(super) at: Micros,
    pub(super) total: i64,
    #[serde(with = "quorate_store::plain_bytes")]
    pub(super) label: Bytes,
    /// When a call last stayed without an answer, although it may have counted. Zero if none has.
    pub(super) failed_at: Micros,
    /// One of the calls that were answered `at` that time was a refund.
    has_refund: bool,
    /// Nobody knows which of those calls was the last.
    pub(super) is_unordered: bool,
}

impl LastAnswer {
    /// The requests of one script share a time, and their tasks may wake in any order.
    fn note(&mut self, at: Micros, total: i64, cost: i64) {
        if at > self.at {
            (self.at, self.total, self.has_refund, self.is_unordered) = (at, total, cost < 0, false);
        } else if at == self.at {
            self.has_refund |= cost < 0;
            self.is_unordered |= self.has_refund && self.total.saturating_add(cost) != total;
            self.total = if self.has_refund { total } else { self.total.max(total) };
        }
    }
}

#[derive(Default)]
struct Table {
    data: u64,
    newer: HashMap<BucketId, LastAnswer, RandomState>,
    older: HashMap<BucketId, LastAnswer, RandomState>,
    /// When `newer` began.
    began: Micros,
    since: Micros,
}

impl Table {
    /// Only answers make the table forget, so it outlasts an outage.
    fn entry(&mut self, bucket: BucketId, now: Micros, is_answer: bool) -> &mut LastAnswer {
        if self.newer.len() >= GENERATION_MAX || is_answer && now >= self.began + GENERATION {
            self.since =
                self.older.values().map(|last| last.at.max(last.failed_at)).fold(self.since, Ord::max);
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
            self.began = now;
        }
        self.newer.entry(bucket).or_insert_with(|| self.older.remove(&bucket).unwrap_or_default())
    }
}

type OnFailure = Box<dyn Fn() + Send + Sync>;

/// A daemon's memory of answers, which all its workers add to.
pub struct AnswerLog {
    /// The tables of the last datasets, the newest first.
    parts: [Mutex<Vec<Table>>; PARTS],
    dataset: Box<dyn Fn() -> Option<Dataset> + Send + Sync>,
    on_failure: Option<OnFailure>,
}

impl std::fmt::Debug for AnswerLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AnswerLog").finish_non_exhaustive()
    }
}

impl AnswerLog {
    /// `dataset` tells the store's present one.
    pub fn new(dataset: impl Fn() -> Option<Dataset> + Send + Sync + 'static) -> Self {
        Self { parts: Default::default(), dataset: Box::new(dataset), on_failure: None }
    }

    /// Calls `hook` when the store fails, before any request is decided without it.
    #[must_use]
    pub fn on_failure(self, hook: impl Fn() + Send + Sync + 'static) -> Self {
        Self { on_failure: Some(Box::new(hook)), ..self }
    }

    /// The last answers about the dataset `data`.
    #[must_use]
    pub fn of(&self, data: u64) -> Answers {
        let mut answers = Answers { data, ..Answers::default() };
        for part in &self.parts {
            for table in lock(part).iter().filter(|table| table.data == data) {
                answers.since = answers.since.max(table.since);
                let counts = table.older.iter().chain(&table.newer);
                answers.counts.extend(counts.map(|(bucket, last)| (*bucket, last.clone())));
            }
        }
        answers.counts.sort_unstable_by_key(|(bucket, _)| *bucket);
        answers
    }

    fn update(&self, data: u64, bucket: BucketId, change: impl FnOnce(&mut Table)) {
        let mut tables = lock(&self.parts[usize::from(bucket.0[0]) % PARTS]);
        let at = tables.iter().position(|table| table.data == data).unwrap_or_else(|| {
            tables.truncate(DATASETS_MAX - 1);
            tables.insert(0, Table { data, ..Table::default() });
            0
        });
        change(&mut tables[at]);
    }

    fn note_answer(&self, data: u64, usage: Vec<UsageCharge>, taken: &Taken) {
        for (charge, total) in usage.into_iter().zip(&taken.used).filter(|(charge, _)| is_change(charge)) {
            let is_counted = !taken.is_skipped() && (taken.allowed || charge.is_unconditional);
            // A retry learns the total of a first attempt whose answer was lost.
            if is_counted || taken.is_skipped() {
                self.update(data, charge.bucket, |table| {
                    let last = table.entry(charge.bucket, taken.now, true);
                    last.note(taken.now, *total, if is_counted { charge.cost } else { 0 });
                    if last.label.is_empty() {
                        last.label = charge.label;
                    }
                });
            }
        }
    }

    fn note_doubt(&self, dataset: &Dataset, usage: &[UsageCharge]) {
        let now = clock::now() + dataset.clock_offset;
        for charge in usage.iter().filter(|charge| is_change(charge) && !charge.is_of_estimate()) {
            self.update(dataset.id, charge.bucket, |table| {
                table.entry(charge.bucket, now, false).failed_at = now;
            });
        }
    }

    /// The log lacks an answer of this time.
    fn note_hole(&self, dataset: &Dataset, usage: &[UsageCharge]) {
        let now = clock::now() + dataset.clock_offset;
        for charge in usage {
            self.update(dataset.id, charge.bucket, |table| table.since = table.since.max(now));
        }
    }

    fn note_failure(&self) {
        self.on_failure.iter().for_each(|hook| hook());
    }
}

fn is_change(charge: &UsageCharge) -> bool {
    charge.cost != 0 && !charge.is_local()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A limiter's store, whose answers go to a log if there is one.
#[derive(Clone, Debug)]
pub struct LoggedStore<S> {
    store: S,
    log: Option<Arc<AnswerLog>>,
}

impl<S> LoggedStore<S> {
    pub fn new(store: S, log: Option<Arc<AnswerLog>>) -> Self {
        Self { store, log }
    }
}

impl<S: Store> Store for LoggedStore<S> {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        let log = self.log.as_deref().filter(|_| !take.usage.is_empty());
        let asked = log.map(|log| ((log.dataset)(), take.usage.to_vec()));
        let taken = self.store.take(take).await;
        let Some((log, (before, usage))) = log.zip(asked) else { return taken };
        if taken.is_err() {
            log.note_failure();
        }
        let after = (log.dataset)();
        match (&taken, before.as_ref().or(after.as_ref())) {
            (Ok(taken), Some(dataset)) if after.as_ref().is_none_or(|after| after.id == dataset.id) => {
                log.note_answer(dataset.id, usage, taken);
            }
            (Ok(_), Some(_)) => {
                // Either dataset may have counted it.
                before.iter().chain(&after).for_each(|dataset| log.note_hole(dataset, &usage));
            }
            (Err(StoreError::Unknown), Some(dataset)) => log.note_doubt(dataset, &usage),
            _ => {}
        }
        taken
    }

    fn emptied_at(&self) -> Option<Micros> {
        self.store.emptied_at()
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        let found = self.store.contains(buckets).await;
        found.inspect_err(|_| self.log.iter().for_each(|log| log.note_failure()))
    }

    fn prepare(
        &self,
        prepares: Vec<Prepare>,
    ) -> impl Future<Output = Result<(Micros, Vec<Prepared>), StoreError>> + Send {
        self.store.prepare(prepares)
    }

    fn install(
        &self,
        installs: Vec<Install>,
    ) -> impl Future<Output = Result<Vec<Tokens>, StoreError>> + Send {
        self.store.install(installs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_total_is_found_in_any_order_unless_a_refund_hides_it() {
        let after = |answers: &[(i64, i64, i64)]| {
            let mut last = LastAnswer::default();
            answers.iter().for_each(|(at, total, cost)| last.note(Micros(*at), *total, *cost));
            Some(last.total).filter(|_| !last.is_unordered)
        };
        assert_eq!(after(&[(2, 7, -3), (1, 10, 10)]), Some(7));
        assert_eq!(after(&[(1, 15, 5), (1, 10, 10)]), Some(15));
        assert_eq!(after(&[(1, 10, 10), (1, 7, -3), (1, 9, 2)]), Some(9));
        assert_eq!(after(&[(1, 7, -3), (1, 10, 10)]), None);
        assert_eq!(after(&[(1, 7, -3), (1, 10, 10), (2, 8, 1)]), Some(8));
    }

    #[test]
    fn a_table_says_since_when_it_is_whole() {
        let mut table = Table::default();
        for second in 10..20_u8 {
            let now = Micros::seconds(second.into());
            table.entry(BucketId([second; 16]), now, true).note(now, 1, 1);
        }
        assert_eq!((table.since, table.older.len() + table.newer.len()), (Micros::seconds(13), 6));
        table.entry(BucketId::default(), Micros::seconds(900), false);
        assert_eq!(table.since, Micros::seconds(13), "an outage makes it forget nothing");
    }
}
