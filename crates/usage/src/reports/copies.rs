//! Keeps a *copy* of the store's unreported usage counts while reports to the log do not keep up, so that
//! they survive if the store loses its data. There is one copy for each *dataset*: the store's data since it
//! was last empty.
//!
//! Each report updates the copy, so its totals are at least as new as those of every report up to
//! `current_through`. If the pool has a later report, as from a standby, it is unknown which total is right.
//! The copy is then dropped, since reporting an older total could undo a refund.

mod files;

use self::files::CopyFiles;
use super::ReportId;
use bytes::Bytes;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::SharedMap;
use quorate_store::{Session, StoredCount};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

/// The memory that one copied usage count takes, apart from its label.
const COUNT_BYTES: usize = 80;
/// The `current_through` that marks a copy of data which the store has lost. No later report can make such a
/// copy outdated.
const LOST_DATASET: ReportId = (u64::MAX, u64::MAX);

/// A total with its encoded [`UsageLabel`](quorate_quota::usage::UsageLabel).
type LabelledTotal = (i64, Arc<[u8]>);

/// The copied unreported usage counts of one dataset of the store. Clones are cheap.
#[derive(Clone, Debug, Default)]
struct DatasetCopy {
    dataset_id: u64,
    /// The copy's totals are at least as new as those of every report up to this one.
    current_through: ReportId,
    counts: SharedMap<BucketId, LabelledTotal>,
    bytes: usize,
    /// The nonce of the session that may add to this copy. A report of an earlier session may still be on its
    /// way.
    session: Option<u64>,
}

/// A change to the copy with the index `copy`. A count of `None` removes its bucket. This is a stored format.
#[derive(Debug, Serialize, Deserialize)]
struct CopyChange {
    copy: usize,
    current_through: ReportId,
    counts: Vec<(BucketId, Option<LabelledTotal>)>,
}

fn bytes_of(count: Option<&LabelledTotal>) -> usize {
    count.map_or(0, |(_, label)| COUNT_BYTES + label.len())
}

impl DatasetCopy {
    fn set(&mut self, bucket: BucketId, count: Option<LabelledTotal>) {
        self.bytes += bytes_of(count.as_ref());
        let former = match count {
            Some(count) => self.counts.insert_cow(bucket, count),
            None => self.counts.remove_cow(&bucket),
        };
        self.bytes -= bytes_of(former.as_ref());
    }

    fn apply(&mut self, change: &CopyChange) {
        self.current_through = change.current_through;
        change.counts.iter().for_each(|(bucket, count)| self.set(*bucket, count.clone()));
    }

    fn total(&self, bucket: &BucketId) -> Option<i64> {
        self.counts.get(bucket).map(|(total, _)| *total)
    }
}

/// This daemon's copies of the usage counts that the log lacks, one for each dataset of the store.
#[derive(Debug, Default)]
pub(super) struct UnreportedCopies {
    /// Where the copies are saved. With `None` they end with the daemon.
    files: Option<CopyFiles>,
    /// The copies, oldest first. A dataset has several only until the next [review](Self::review).
    all: Vec<DatasetCopy>,
}

impl UnreportedCopies {
    pub(super) fn open(data_dir: &Path) -> Self {
        let (files, all) = CopyFiles::open(data_dir);
        Self { files: Some(files), all }
    }

    /// The memory of all copies.
    pub(super) fn bytes(&self) -> usize {
        self.all.iter().map(|copy| copy.bytes).sum()
    }

    /// The number of the last change to the copies, and that of the last change whose write to disk has
    /// finished or failed.
    pub(super) fn changes(&self) -> (u64, u64) {
        self.files.as_ref().map_or((0, 0), CopyFiles::changes)
    }

    /// Copies `counts` that were read in this `session`, after the report `last_read` and before any other.
    /// Without `room`, it only updates counts that are already copied.
    pub(super) fn add(&mut self, session: Session, last_read: ReportId, counts: &[StoredCount], room: bool) {
        let known = self.all.iter().position(|copy| copy.session == Some(session.nonce));
        let new = DatasetCopy {
            dataset_id: session.dataset_id,
            session: Some(session.nonce),
            ..Default::default()
        };
        let copy = known.and_then(|at| self.all.get(at)).unwrap_or(&new);
        let is_news = |count: &&StoredCount| {
            !count.label.is_empty() && copy.total(&count.bucket).map_or(room, |total| total != count.total)
        };
        let copied = |count: &StoredCount| (count.bucket, Some((count.total, Arc::from(&*count.label))));
        let (current_through, counts) =
            (copy.current_through.max(last_read), counts.iter().filter(is_news).map(copied));
        let change =
            CopyChange { copy: known.unwrap_or(self.all.len()), current_through, counts: counts.collect() };
        if known.is_some() {
            self.change(change);
        } else if !change.counts.is_empty() {
            let mut new = new;
            new.apply(&change);
            self.all.push(new);
            self.save_whole();
        }
    }

    /// Drops the copies that are older than the `applied` report, and merges those of one dataset. Call this
    /// once the region has joined in this `session` and reported its dataset's id, so that no other session's
    /// report is on its way.
    pub(super) fn review(&mut self, applied: ReportId, session: Session) {
        let mut has_changed = false;
        for mut copy in std::mem::take(&mut self.all) {
            let is_lost = copy.dataset_id != session.dataset_id;
            if copy.current_through < applied {
                has_changed = true;
            } else if let Some(earlier) =
                self.all.iter_mut().find(|earlier| earlier.dataset_id == copy.dataset_id)
            {
                copy.counts.into_iter().for_each(|(bucket, count)| earlier.set(*bucket, Some(count.clone())));
                (earlier.current_through, has_changed) =
                    (earlier.current_through.max(copy.current_through), true);
            } else {
                has_changed |= is_lost && copy.current_through != LOST_DATASET;
                copy.current_through = if is_lost { LOST_DATASET } else { copy.current_through };
                copy.session = (!is_lost).then_some(session.nonce);
                self.all.push(copy);
            }
        }
        if has_changed {
            self.save_whole();
        }
    }

    /// Updates the copy of dataset `dataset_id` to the `totals` in the report `id`. Call this for every
    /// report, before it is sent.
    pub(super) fn follow(
        &mut self,
        dataset_id: u64,
        id: ReportId,
        totals: impl Iterator<Item = (BucketId, i64)>,
    ) {
        let Some((at, copy)) = self.copy_of(dataset_id) else { return };
        let renewed = totals.filter_map(|(bucket, total)| {
            let (_, label) = copy.counts.get(&bucket).filter(|(copied, _)| *copied != total)?;
            Some((bucket, Some((total, Arc::clone(label)))))
        });
        self.change(CopyChange {
            copy: at,
            current_through: copy.current_through.max(id),
            counts: renewed.collect(),
        });
    }

    /// Drops everything but these `counts` from the copy of dataset `dataset_id`. They must be all the counts
    /// that are still unreported.
    pub(super) fn keep_only(&mut self, dataset_id: u64, counts: &[StoredCount]) {
        let Some((at, copy)) = self.copy_of(dataset_id) else { return };
        let unreported = std::collections::BTreeSet::from_iter(counts.iter().map(|count| count.bucket));
        let reported = copy.counts.into_iter().filter(|(bucket, _)| !unreported.contains(bucket));
        let counts = reported.map(|(bucket, _)| (*bucket, None)).collect();
        self.change(CopyChange { copy: at, current_through: copy.current_through, counts });
    }

    /// Adds `counts` that were recovered from the lost dataset `dataset_id`. The next [`Self::review`] merges
    /// them with its copy.
    pub(super) fn add_lost(&mut self, dataset_id: u64, counts: &[StoredCount]) {
        let mut copy = DatasetCopy { dataset_id, current_through: LOST_DATASET, ..DatasetCopy::default() };
        for count in counts {
            copy.set(count.bucket, Some((count.total, Arc::from(&*count.label))));
        }
        if !counts.is_empty() {
            self.all.push(copy);
            self.save_whole();
        }
    }

    /// The id of a dataset that the store has lost, and at most `max` of its copied counts for the next
    /// report.
    pub(super) fn of_lost_dataset(&self, max: usize) -> Option<(u64, Vec<StoredCount>)> {
        let copy = self.all.iter().find(|copy| copy.current_through == LOST_DATASET)?;
        let count = |(bucket, (total, label)): (&BucketId, &LabelledTotal)| StoredCount {
            bucket: *bucket,
            total: *total,
            label: Bytes::copy_from_slice(label),
        };
        Some((copy.dataset_id, copy.counts.into_iter().take(max).map(count).collect()))
    }

    /// Forgets the `counts` of the dataset `dataset_id`, which the pool has.
    ///
    /// If the store still has the dataset, copies with later totals are dropped too. The store lists those
    /// counts again, unless a refund has undone the change.
    pub(super) fn confirm(&mut self, dataset_id: u64, counts: &[StoredCount]) {
        let Some((at, copy)) = self.copy_of(dataset_id) else { return };
        let is_confirmed = |count: &&StoredCount| {
            copy.total(&count.bucket)
                .is_some_and(|total| total == count.total || copy.current_through != LOST_DATASET)
        };
        let counts = counts.iter().filter(is_confirmed).map(|count| (count.bucket, None)).collect();
        self.change(CopyChange { copy: at, current_through: copy.current_through, counts });
    }

    /// Drops the counts that `is_erased` selects by their buckets and labels.
    pub(super) fn erase(&mut self, is_erased: impl Fn(BucketId, &[u8]) -> bool) {
        for copy in &mut self.all {
            let erased = copy.counts.into_iter().filter(|(bucket, (_, label))| is_erased(**bucket, label));
            Vec::from_iter(erased.map(|(bucket, _)| *bucket)).into_iter().for_each(|of| copy.set(of, None));
        }
        self.all.retain(|copy| copy.counts.len() > 0);
        // The file of changes may have counts that have left the copies.
        self.save_whole();
    }

    fn copy_of(&self, dataset_id: u64) -> Option<(usize, &DatasetCopy)> {
        self.all.iter().enumerate().find(|(_, copy)| copy.dataset_id == dataset_id)
    }

    fn change(&mut self, change: CopyChange) {
        let Some(copy) = self.all.get_mut(change.copy) else { return };
        if change.counts.is_empty() && change.current_through == copy.current_through {
            return;
        }
        copy.apply(&change);
        if copy.counts.len() == 0 {
            self.all.remove(change.copy);
            self.save_whole();
        } else if let Some(files) = &mut self.files {
            files.save_change(change, &self.all);
        }
    }

    fn save_whole(&mut self) {
        if let Some(files) = &mut self.files {
            files.save_whole(&self.all);
        }
    }
}

#[cfg(test)]
mod tests;
