//! Copies the store's unreported counts while the log takes no reports, so that they outlive its data.
//!
//! A copy is newer than every report that was read before it began. Once the pool has a later one, nobody
//! knows which total is right, so the copy is dropped: a refund must not come back.

use super::{COUNTS_MAX, ReportId};
use crate::leases::pace::Last;
use crate::quota::amount::Micros;
use crate::quota::usage::Label;
use crate::store::{Content, DataFile, RegionStore, StoredCount};
use serde::{Deserialize, Serialize};
use std::path::Path;

const FILE: &str = "unreported";
/// How many reports' worth of counts one step reads. There are two steps a second.
const PAGES_PER_STEP: usize = 5;
/// The memory of all copies together. It holds about 200,000 counts.
const BYTES_MAX: usize = 32 << 20;
/// The memory of a count without its label.
const COUNT_BYTES: usize = 64;
/// No report about lost data can follow its copy.
const FINAL: ReportId = (u64::MAX, u64::MAX);

/// The unreported counts of one dataset. This is a stored format.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct DatasetCopy {
    data: u64,
    /// The last report that was read before it.
    follows: ReportId,
    /// Each total with its encoded [`Label`].
    counts: Vec<(i64, Vec<u8>)>,
}

impl DatasetCopy {
    fn bytes(&self) -> usize {
        self.counts.iter().map(|(_, label)| COUNT_BYTES + label.len()).sum()
    }
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    /// Without one, the copies end with the daemon.
    file: Option<DataFile>,
    whole: Vec<DatasetCopy>,
    /// The one in the making, and its next page.
    next: Option<(DatasetCopy, usize)>,
    stepped: Last,
}

impl Copies {
    pub(super) fn open(data_dir: &Path) -> Self {
        let file = DataFile::new(data_dir, FILE);
        let whole = if let Content::Value(whole) = file.read() { whole } else { Vec::new() };
        Self { file: Some(file), whole, ..Self::default() }
    }

    /// Reads on in the dataset `data`, to which `store` is restricted. No report after `last_read` exists.
    pub(super) async fn step(
        &mut self,
        store: &impl RegionStore,
        data: u64,
        last_read: ReportId,
        now: Micros,
    ) {
        if !self.stepped.retry(now) {
            return;
        }
        let under_way = self.next.take().filter(|(copy, _)| copy.data == data);
        let (mut copy, first) =
            under_way.unwrap_or((DatasetCopy { data, follows: last_read, counts: Vec::new() }, 0));
        let others: usize =
            self.whole.iter().filter(|other| other.data != data).map(DatasetCopy::bytes).sum();
        for page in first..first + PAGES_PER_STEP {
            let Ok(read) = store.unreported(COUNTS_MAX, page).await else { return };
            let is_last = read.counts.is_empty() || read.backlog == Micros::ZERO;
            copy.counts.extend(read.counts.into_iter().map(|count| (count.total, count.label.into())));
            if is_last || others + copy.bytes() >= BYTES_MAX {
                return self.keep(copy);
            }
        }
        self.next = Some((copy, first + PAGES_PER_STEP));
    }

    fn keep(&mut self, copy: DatasetCopy) {
        let before = self.whole.iter().find(|before| before.data == copy.data);
        if before.map_or(&[][..], |before| &before.counts) != copy.counts {
            self.whole.retain(|before| before.data != copy.data);
            self.whole.extend(Some(copy).filter(|copy| !copy.counts.is_empty()));
            self.save();
        }
    }

    /// Drops what the `applied` report has overtaken. The region has joined and named its `current` data, so
    /// no report about other data is on its way.
    pub(super) fn review(&mut self, applied: ReportId, current: u64) {
        let before = self.whole.len();
        self.next.take_if(|(copy, _)| copy.follows < applied);
        self.whole.retain(|copy| copy.follows >= applied);
        self.whole.iter_mut().filter(|copy| copy.data != current).for_each(|copy| copy.follows = FINAL);
        if self.whole.len() < before {
            self.save();
        }
    }

    /// Adds later `counts` of the lost dataset `data`.
    pub(super) fn add_lost(&mut self, data: u64, counts: Vec<StoredCount>) {
        let copied = self.whole.iter().filter(|copy| copy.data == data).flat_map(|copy| copy.counts.clone());
        let counts =
            copied.chain(counts.into_iter().map(|count| (count.total, count.label.into()))).collect();
        self.keep(DatasetCopy { data, follows: FINAL, counts });
    }

    /// A lost dataset, and the counts for its next report.
    pub(super) fn of_lost_data(&self) -> Option<(u64, Vec<StoredCount>)> {
        let copy = self.whole.iter().find(|copy| copy.follows == FINAL)?;
        let count = |(total, label): &(i64, Vec<u8>)| {
            let bucket = Label::decode(label).map(|label| label.bucket).unwrap_or_default();
            StoredCount { bucket, total: *total, label: label.clone().into() }
        };
        Some((copy.data, copy.counts.iter().take(COUNTS_MAX).map(count).collect()))
    }

    /// Forgets the first `counts` of the lost dataset `data`, which the pool has.
    pub(super) fn confirm(&mut self, data: u64, counts: usize) {
        for copy in self.whole.iter_mut().filter(|copy| copy.data == data) {
            copy.counts.drain(..counts.min(copy.counts.len()));
        }
        self.whole.retain(|copy| !copy.counts.is_empty());
        self.save();
    }

    fn save(&self) {
        if let Some(file) = &self.file {
            file.write_soon(if self.whole.is_empty() { Content::Absent } else { Content::of(&self.whole) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_copy_after(follows: ReportId) -> Copies {
        let mut copies = Copies::default();
        copies.keep(DatasetCopy { data: 7, follows, counts: vec![(150, vec![1]); COUNTS_MAX + 1] });
        copies
    }

    fn lost(copies: &Copies) -> Option<(u64, usize)> {
        copies.of_lost_data().map(|(data, counts)| (data, counts.len()))
    }

    #[test]
    fn a_copy_is_reported_once_its_data_is_lost_and_outlasts_its_own_reports() {
        let mut copies = with_copy_after((1, 5));
        copies.review((1, 5), 7);
        assert_eq!(lost(&copies), None, "the store still has it");
        copies.review((1, 5), 8);
        assert_eq!(lost(&copies), Some((7, COUNTS_MAX)));
        copies.confirm(7, COUNTS_MAX);
        copies.review((2, 6), 8);
        assert_eq!(lost(&copies), Some((7, 1)));
        copies.confirm(7, 1);
        assert_eq!(lost(&copies), None);
    }

    #[test]
    fn a_copy_that_a_report_has_overtaken_is_dropped() {
        let mut copies = with_copy_after((1, 5));
        copies.review((1, 6), 8);
        assert_eq!(lost(&copies), None);
    }
}
