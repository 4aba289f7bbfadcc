//! Keeps 14 days of denied requests by bucket, whatever keys select the bucket. It also keeps the busiest
//! buckets' *peaks*: the most tokens requested in one period of their limit.
//!
//! Each hour has a file, which is replaced whole. Memory holds only the last two hours, and any that are not
//! saved yet. A search reads the other hours from disk. The request values that select a bucket may be
//! secrets, so the files have them only in masked form.

mod hour;
mod peaks;
mod search;

pub use peaks::{Peaks, allowance};
pub use search::{DeniedBucket, PeakSeries, RegionBucketDenials};

use super::files;
use super::history::{DENIALS_KEPT_MINUTES, HourNumber, hour_and_minute};
use hour::HourOfBucketDenials;
use peaks::{Peak, PeakKey};
use quorate_limiter::bucket_denials::{BucketDenialCause, CauseCount};
use quorate_limiter::denial_log::Minute;
use quorate_pool::ErasedNames;
use quorate_server::state::DenialSelection;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// The budget for disk writes. New denials are saved as often as it allows, and new peaks alone once a
/// minute.
const SAVED_BYTES_PER_SECOND: u64 = 16 << 10;
const PEAKS_SAVED_AFTER: Duration = Duration::from_secs(60);

/// The denials and peaks since the last [`BucketArchive::add`].
#[derive(Debug, Default)]
pub struct NewDenials {
    pub denials: Vec<(BucketDenialCause, CauseCount)>,
    pub peaks: BTreeMap<PeakKey, Peak>,
}

/// One daemon's denials by bucket and its buckets' peak demand, hour by hour, in memory and on disk.
#[derive(Debug)]
pub struct BucketArchive {
    folder: PathBuf,
    hours: BTreeMap<HourNumber, HourOfBucketDenials>,
    /// The hours with unsaved changes. `save_at` says when they are due to be saved.
    unsaved: BTreeSet<HourNumber>,
    save_at: Option<Instant>,
    /// The earliest time for the next save of new denials.
    next_save_at: Instant,
    /// The hour in which old files were last removed.
    pruned_in: Option<HourNumber>,
}

impl NewDenials {
    pub fn is_empty(&self) -> bool {
        self.denials.is_empty() && self.peaks.is_empty()
    }
}

impl BucketArchive {
    pub fn new(folder: PathBuf) -> Self {
        let (hours, unsaved, save_at, pruned_in) = Default::default();
        Self { folder, hours, unsaved, save_at, next_save_at: Instant::now(), pruned_in }
    }

    /// Adds the `new_denials`. Strips the names of recently `erased` customers, whose denials a replica may
    /// report late.
    pub fn add(&mut self, new_denials: NewDenials, erased: &ErasedNames, now: Minute) {
        if new_denials.is_empty() {
            return;
        }
        let due = if new_denials.denials.is_empty() {
            Instant::now() + PEAKS_SAVED_AFTER
        } else {
            self.next_save_at
        };
        self.save_at = Some(self.save_at.map_or(due, |at| at.min(due)));
        let (number, minute) = hour_and_minute(now);
        let mut more = HourOfBucketDenials::of(new_denials, minute);
        more.erase(erased);
        if !self.hours.contains_key(&number) {
            self.hours.insert(number, self.read(number).into_owned());
        }
        self.hours.entry(number).or_default().add(more);
        self.unsaved.insert(number);
    }

    /// Whether [`Self::save`] is due. While the daemon stops, any unsaved change makes it due.
    pub fn is_due(&self, now: Minute, is_stopping: bool) -> bool {
        self.save_at.is_some_and(|at| is_stopping || at <= Instant::now())
            || self.pruned_in != Some(hour_and_minute(now).0)
    }

    /// Writes the hours that have changed, and removes those that are too old.
    pub fn save(&mut self, now: Minute) -> io::Result<()> {
        let (running, oldest) = (hour_and_minute(now).0, hour_and_minute(now.plus(-DENIALS_KEPT_MINUTES)).0);
        self.hours.retain(|number, _| *number >= oldest);
        self.hours
            .iter_mut()
            .filter(|(number, _)| **number != running)
            .for_each(|(_, hour)| hour.shrink_to_file_capacity());
        if self.pruned_in.replace(running) != Some(running) {
            let old = files::numbers(&self.folder).filter(|number| *number < oldest);
            Vec::from_iter(old).into_iter().try_for_each(|number| files::remove(&self.folder, number))?;
        }
        let mut bytes = 0;
        for (number, hour) in self.hours.iter().filter(|(number, _)| self.unsaved.contains(number)) {
            bytes += self.write(*number, hour.clone())?;
        }
        self.hours.retain(|number, _| (running - 1..=running).contains(number));
        self.unsaved.clear();
        self.save_at = None;
        self.next_save_at =
            Instant::now() + Duration::from_secs(1.max(bytes as u64 / SAVED_BYTES_PER_SECOND));
        Ok(())
    }

    /// Removes these erased customers' `names` from memory and from every file. Their denials still count,
    /// under no name.
    pub fn erase(&mut self, names: &ErasedNames) -> io::Result<()> {
        self.hours.values_mut().for_each(|hour| hour.erase(names));
        for number in Vec::from_iter(files::numbers(&self.folder)) {
            let mut hour = self.read(number).into_owned();
            // Also rewrite the file of an hour that is in memory or damaged: it may have names that `hour`
            // lacks.
            if hour.has(names) || hour.is_damaged || self.hours.contains_key(&number) {
                hour.erase(names);
                self.write(number, hour)?;
            }
        }
        Ok(())
    }

    /// Whether [`Self::erase`] would find any of these `names`.
    pub fn has(&self, names: &ErasedNames) -> bool {
        let mut numbers = files::numbers(&self.folder).chain(self.hours.keys().copied());
        numbers.any(|number| self.read(number).has(names))
    }

    pub fn search(&self, selection: &DenialSelection) -> RegionBucketDenials {
        let (first, last) = selection.hours;
        let numbers = (first..=last).take(hour_and_minute(Minute(DENIALS_KEPT_MINUTES)).0 as usize + 3);
        search::search(numbers.map(|number| (number, self.read(number))), selection)
    }

    fn read(&self, number: HourNumber) -> Cow<'_, HourOfBucketDenials> {
        if let Some(hour) = self.hours.get(&number) {
            return Cow::Borrowed(hour);
        }
        let read = files::read_whole(&self.folder, number);
        let hour = read.ok().and_then(|bytes| {
            bytes.map_or(Some(HourOfBucketDenials::default()), |bytes| HourOfBucketDenials::decode(&bytes))
        });
        Cow::Owned(hour.unwrap_or_else(HourOfBucketDenials::damaged))
    }

    /// Writes an hour's file, and returns its size.
    fn write(&self, number: HourNumber, mut hour: HourOfBucketDenials) -> io::Result<usize> {
        hour.hide_values();
        hour.shrink_to_file_capacity();
        let bytes = hour.encode();
        files::replace(&self.folder, number, &bytes).map(|()| bytes.len())
    }
}

#[cfg(test)]
mod tests;
