//! Removes erased customers from the stored denials, including those that were erased while this daemon was
//! down. An *erasure* is an operator's order to delete a customer's name and data. Erasures are numbered.

use super::{
    FOLDER, lock, lock_buckets, minute, new_bucket_denials, save, take_new_denial_counts, update,
    update_buckets,
};
use crate::Admin;
use quorate_limiter::denial_log::{Minute, Tally};
use quorate_os::durable;
use quorate_pool::{ErasedNames, Erasure, Erasures};
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// The extension of the file that records the number of the last erasure applied to the denials. The file
/// lies beside the denials' folder.
const EXTENSION: &str = "erased";
/// A replica normally sends its counts of denials to the region's main daemon within this time.
const REPLICA_COUNTS_SENT_WITHIN: Duration = Duration::from_secs(2);
/// The longest time for which a replica keeps counts of denials that it cannot send to the region's main
/// daemon.
const REPLICA_COUNTS_KEPT_FOR: Micros = Micros::seconds(2 * 3_600);

#[derive(Default)]
pub(super) struct Eraser {
    /// The number of the last erasure that has been applied to the denials. `None` until it is read from the
    /// disk.
    done: Option<u64>,
}

impl Eraser {
    /// Applies the pool's new erasures to the denials. Returns the first failure of the disk.
    pub(super) async fn step(&mut self, admin: &Admin) -> Option<io::Error> {
        let last = Some(admin.raft().pool().read().erasures().last()).filter(|last| *last > 0)?;
        let path = admin.config().data_dir.join(FOLDER).with_extension(EXTENSION);
        if self.done.is_none() {
            let path = path.clone();
            let saved = spawn_blocking(move || std::fs::read_to_string(path)).await.ok()?;
            self.done = Some(saved.ok().and_then(|text| text.parse().ok()).unwrap_or(0));
        }
        let done = self.done.filter(|done| *done < last)?;
        let names: ErasedNames = admin.raft().pool().read().erasures().after(done).collect();
        if !admin.replicas().is_empty() {
            tokio::time::sleep(REPLICA_COUNTS_SENT_WITHIN).await;
        }
        let (archive, erased) = (lock_buckets(admin).await, names.clone());
        let erase =
            update_buckets(admin, archive, new_bucket_denials(admin), move |archive| archive.erase(&erased));
        if let Err(error) = erase.await? {
            return Some(error);
        }
        let history = lock(admin).await;
        update(admin, history, take_new_denial_counts(admin), move |history| {
            history.erase(|id| names.contains(id))
        })
        .await?;
        if let Some(error) = save(admin).await {
            return Some(error);
        }
        let noted =
            spawn_blocking(move || durable::replace(&path, last.to_string().as_bytes())).await.ok()?;
        self.done = Some(last);
        noted.err()
    }
}

/// The erasures that are so recent that replicas may still hold counts of denials for the erased names.
pub(super) fn recent(erasures: &Erasures, now: Minute) -> impl Iterator<Item = &Erasure> {
    erasures.since(now.start() - REPLICA_COUNTS_KEPT_FOR)
}

/// Whether this customer was erased recently, under all these request `keys`. The files of denials may then
/// still have its name for a moment.
pub fn was_just_erased(admin: &Admin, customer: CustomerId, keys: &[Arc<str>]) -> bool {
    let now = minute(admin);
    recent(admin.raft().pool().read().erasures(), now)
        .any(|done| done.customer == customer && keys.iter().all(|key| done.keys.contains(key)))
}

/// Drops from `tallies` the denials of erased customers that replicas counted before the erasure but have
/// sent only now.
pub(super) fn drop_late_erased_denials(tallies: &mut [Tally], erasures: &Erasures, now: Minute) {
    for erasure in recent(erasures, now) {
        for tally in tallies.iter_mut().filter(|tally| tally.minute < Minute::at(erasure.at)) {
            tally.by_cause.retain(|(customer, ..), _| *customer != erasure.customer);
            tally.names.remove(&erasure.customer);
        }
    }
}
