//! Keeps a region's counts of denied requests for 14 days, for operators to look up. They are kept by
//! customer and minute in the [`DenialHistory`], and by bucket and hour in [`buckets`]. No decision depends
//! on them, and Raft does not replicate them.
//!
//! A background task moves the limiter's new counts into both, and saves the changes through `files`. So a
//! disk that is slow, full or damaged delays no answer.

pub mod buckets;
mod erasure;
mod files;
mod history;
mod hour;

pub use erasure::was_just_erased;
pub use history::{
    CustomerDenialTotal, DENIALS_KEPT_MINUTES, DENIALS_RANKED_MINUTES, DenialHistory, DenialSpan,
    DenialSpans, hour_and_minute,
};
pub use hour::MINUTES;

use crate::Admin;
use buckets::{BucketArchive, NewDenials, Peaks};
use quorate_limiter::denial_log::{Minute, Tally};
use quorate_limiter::meter::MeterReading;
use quorate_quota::amount::Micros;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

const FOLDER: &str = "denials";
const BUCKETS_FOLDER: &str = "bucket-denials";
/// How often new denials are saved. A member that is killed loses at most this interval's counts.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a write that failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The longest time that a reader waits for the lock on the denials, and that a stopping daemon waits for
/// them to be saved.
const WAIT_MAX: Duration = Duration::from_secs(2);

pub struct Denials {
    /// The denials by customer. At startup the lock is held until they have been read from the disk.
    history: Arc<Mutex<DenialHistory>>,
    buckets: Arc<Mutex<BucketArchive>>,
    peaks: std::sync::Mutex<Peaks>,
}

impl Denials {
    /// Begins to read, in the background, the denials that earlier daemons saved in `data_dir`.
    pub fn open(data_dir: &Path) -> Self {
        let (history, folder) = (Arc::<Mutex<DenialHistory>>::default(), data_dir.join(FOLDER));
        if let Ok(mut unread) = Arc::clone(&history).try_lock_owned() {
            spawn_blocking(move || *unread = files::load(&folder));
        }
        let buckets = Arc::new(Mutex::new(BucketArchive::new(data_dir.join(BUCKETS_FOLDER))));
        Self { history, buckets, peaks: Default::default() }
    }

    fn peaks(&self) -> MutexGuard<'_, Peaks> {
        self.peaks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Updates the buckets' peak demand from a `reading` of the limiter's traffic meter, which covers the last
/// `span`.
pub fn record_peaks(admin: &Admin, reading: &MeterReading, span: Micros) {
    let (core, active) = (admin.core(), admin.core().active());
    let now = core.time().now().unwrap_or_else(|| core.time().steady_clock().read());
    admin.denials.peaks().add(reading, span, &active, now);
}

/// Brings the denials by bucket up to date, and calls `reader` with them. `None` if they are locked for too
/// long.
pub async fn read_buckets<T: Send + 'static>(
    admin: &Admin,
    reader: impl FnOnce(&BucketArchive) -> T + Send + 'static,
) -> Option<T> {
    let archive = timeout(WAIT_MAX, lock_buckets(admin)).await.ok()?;
    update_buckets(admin, archive, new_bucket_denials(admin), |archive| reader(archive)).await
}

/// Brings the denials by customer up to date, and calls `reader` with them. `None` if they are locked for too
/// long.
pub async fn read<T: Send + 'static>(
    admin: &Admin,
    reader: impl FnOnce(&DenialHistory) -> T + Send + 'static,
) -> Option<T> {
    let history = timeout(WAIT_MAX, lock(admin)).await.ok()?;
    update(admin, history, take_new_denial_counts(admin), |history| reader(history)).await
}

/// Saves new denials until `stopping`, and then once more.
pub async fn save_denials(admin: Arc<Admin>, mut stopping: watch::Receiver<bool>) {
    let (mut is_failing, mut eraser) = (false, erasure::Eraser::default());
    loop {
        let pause = if is_failing { RETRY_INTERVAL } else { SAVE_INTERVAL };
        let is_last = tokio::select! {
            _ = stopping.wait_for(|stop| *stop) => true,
            () = sleep(pause) => false,
        };
        let too_late = async {
            drop(stopping.wait_for(|stop| *stop).await);
            sleep(WAIT_MAX).await;
        };
        let failure = tokio::select! {
            failure = async {
                save(&admin).await.or(save_buckets(&admin, is_last).await).or(eraser.step(&admin).await)
            } => failure,
            () = too_late => return,
        };
        if let Some(error) = failure.as_ref().filter(|_| !is_failing) {
            quorate_logging::warn!(%error, "cannot save denials in `data_dir`; they stay in memory until it works");
        }
        is_failing = failure.is_some();
        if is_last {
            return;
        }
    }
}

/// Saves the new denials by customer. Returns the first failure.
async fn save(admin: &Admin) -> Option<std::io::Error> {
    let (history, new) = (lock(admin).await, take_new_denial_counts(admin));
    if new.is_empty() && history.is_saved(minute(admin)) {
        return None;
    }
    let changes = update(admin, history, new, DenialHistory::take_changes).await?;
    let folder = admin.config().data_dir.join(FOLDER);
    let failures = spawn_blocking(move || files::save(&folder, changes)).await.ok()?;
    let mut history = lock(admin).await;
    failures.iter().for_each(|(hour, _)| history.mark_for_rewrite(*hour));
    failures.into_iter().next().map(|(_, error)| error)
}

async fn save_buckets(admin: &Admin, is_stopping: bool) -> Option<std::io::Error> {
    let (archive, new_denials, now) = (lock_buckets(admin).await, new_bucket_denials(admin), minute(admin));
    if new_denials.is_empty() && !archive.is_due(now, is_stopping) {
        return None;
    }
    let save =
        move |archive: &mut BucketArchive| archive.is_due(now, is_stopping).then(|| archive.save(now))?.err();
    update_buckets(admin, archive, new_denials, save).await?
}

/// The current minute on the steady clock, because a step of the wall clock must not expire the history.
pub fn minute(admin: &Admin) -> Minute {
    Minute::at(admin.core().time().steady_clock().read())
}

async fn lock(admin: &Admin) -> OwnedMutexGuard<DenialHistory> {
    Arc::clone(&admin.denials.history).lock_owned().await
}

async fn lock_buckets(admin: &Admin) -> OwnedMutexGuard<BucketArchive> {
    Arc::clone(&admin.denials.buckets).lock_owned().await
}

/// Takes the new counts of denials by customer, of this daemon and its replicas. A standby has counts only
/// while it has taken over its region.
fn take_new_denial_counts(admin: &Admin) -> Vec<Tally> {
    admin.serving_core().map(|core| core.denial_log().drain()).unwrap_or_default()
}

fn new_bucket_denials(admin: &Admin) -> NewDenials {
    let denials = admin.serving_core().map(|core| core.bucket_denials().take()).unwrap_or_default();
    NewDenials { denials, peaks: admin.denials.peaks().take() }
}

/// Adds the `new_denials` to the denials by bucket, and then calls `then`. Both run on a blocking thread.
async fn update_buckets<T: Send + 'static>(
    admin: &Admin,
    mut archive: OwnedMutexGuard<BucketArchive>,
    new_denials: NewDenials,
    then: impl FnOnce(&mut BucketArchive) -> T + Send + 'static,
) -> Option<T> {
    let now = minute(admin);
    let erased = erasure::recent(admin.raft().pool().read().erasures(), now).collect();
    let work = move || {
        archive.add(new_denials, &erased, now);
        then(&mut archive)
    };
    spawn_blocking(work).await.ok()
}

/// Adds the `new` counts to the history, and then calls `then`. Both run on a blocking thread, because the
/// async runtime also runs the lease loop.
async fn update<T: Send + 'static>(
    admin: &Admin,
    mut history: OwnedMutexGuard<DenialHistory>,
    mut new: Vec<Tally>,
    then: impl FnOnce(&mut DenialHistory) -> T + Send + 'static,
) -> Option<T> {
    let customer_map = admin.raft().pool().read().customers().clone();
    let now = minute(admin);
    let erasures = admin.raft().pool().read().erasures().clone();
    let work = move || {
        erasure::drop_late_erased_denials(&mut new, &erasures, now);
        history.add(new, &customer_map, now);
        then(&mut history)
    };
    spawn_blocking(work).await.ok()
}
