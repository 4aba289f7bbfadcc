//! Saves *cluster time*, the clock that all regions share for quota windows, in the data folder. The next
//! daemon then knows how far that time had advanced, and can go on without a Raft quorum: see
//! [`cluster_time`](quorate_limiter::cluster_time).

use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_limiter::cluster_time::{Anchors, SAVE_INTERVAL};
use quorate_quota::amount::Micros;
use quorate_store::AnyStore;
use quorate_store::link::ReplicaLink as _;
use serde::{Deserialize, Serialize};
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The file in the data folder. It holds [`SavedTime::time_bound`], a checksum, the whole [`SavedTime`] and
/// another checksum. Each checksum covers all bytes before it. The file is overwritten in place, which also
/// works on a full disk.
const FILE: &str = "time";
/// The size of the time bound and its checksum at the start of the file.
const HEAD_BYTES: usize = 12;
/// The greatest age of a [`SavedTime`] from which cluster time is resumed. The clocks may have drifted too
/// far in a longer time.
const AGE_MAX: Micros = Micros::seconds(86_400);
/// Redis' clock confirms the wall clock if they differ by no more than this.
const SKEW_MAX: Micros = Micros::seconds(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a daemon knew of cluster time when it last saved it.
#[derive(Debug, Serialize, Deserialize)]
struct SavedTime {
    /// An upper bound on the cluster time that the daemon could reach before its next save.
    time_bound: Micros,
    /// The relation between cluster time and the monotonic clock of the daemon that saved it.
    agreed: Anchors,
    /// The machine's clocks at the time of saving.
    at: Clocks,
}

/// A machine's clocks, read together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Clocks {
    boot: Option<u128>,
    mono: Micros,
    wall: Micros,
}

impl Clocks {
    fn read() -> Self {
        Self { boot: clock::boot_id(), mono: clock::now(), wall: clock::wall() }
    }

    /// The time that has passed from these readings until the `later` ones, if it is known. Across a reboot
    /// only the wall clock shows it. One wall clock alone must not move a quota window, so the clock of
    /// `redis` has to confirm it.
    fn until(self, later: Self, redis: Option<Micros>) -> Option<Micros> {
        let passed = if self.boot.is_some() && self.boot == later.boot {
            later.mono - self.mono
        } else if (later.wall - SKEW_MAX..=later.wall + SKEW_MAX).contains(&redis?) {
            later.wall - self.wall
        } else {
            return None;
        };
        (Micros::ZERO..=AGE_MAX).contains(&passed).then_some(passed)
    }
}

/// Gives the limiter's `core` the cluster time that an earlier daemon has saved, and returns the task that
/// goes on saving it.
pub fn restore_and_keep_saving(
    core: Arc<Core>,
    store: AnyStore,
    data_dir: &Path,
) -> impl Future<Output = ()> + use<> {
    let path = data_dir.join(FILE);
    let bytes = std::fs::read(&path).ok();
    let saved = bytes.as_deref().and_then(decode_saved_time);
    match bytes.as_deref().map(decode_time_bound) {
        Some(Some(time_bound)) => {
            core.time().inherit(time_bound);
            saved.iter().for_each(|saved| core.time().inherit_set_backs(&saved.agreed));
        }
        Some(None) => {
            quorate_logging::warn!(path = %path.display(), "the saved cluster time is damaged, and is ignored")
        }
        None => {}
    }
    async move {
        if let Some(saved) = saved {
            resume(&core, &store, &saved).await;
        }
        loop {
            if core.active().has_windows
                && let Some((time_bound, agreed)) =
                    core.time().horizon().zip(core.time().export(Micros::ZERO))
            {
                let (path, saved) = (path.clone(), SavedTime { time_bound, agreed, at: Clocks::read() });
                let write = move || save(&path, &saved);
                if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                    quorate_logging::debug!(%error, "the cluster time cannot be saved");
                }
            }
            tokio::time::sleep(SAVE_INTERVAL.to_duration()).await;
        }
    }
}

/// Returns once `core` knows cluster time, either from `saved` or from the other regions.
async fn resume(core: &Core, store: &AnyStore, saved: &SavedTime) {
    while core.time().horizon().is_none() {
        let redis = match store {
            AnyStore::Redis(store) => store.shared_clock().map(|shared| shared.now()),
            AnyStore::Memory(_) => None,
        };
        let now = Clocks::read();
        if let Some(passed) = saved.at.until(now, redis) {
            return core.time().resume(&saved.agreed, saved.at.mono + passed - now.mono);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn save(path: &Path, saved: &SavedTime) -> io::Result<()> {
    let head = with_checksum(saved.time_bound.0.to_le_bytes().to_vec());
    let bytes = with_checksum(postcard::to_extend(saved, head).map_err(io::Error::other)?);
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    file.write_all(&bytes)?;
    file.sync_data()
}

fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    let sum = crc32fast::hash(&bytes);
    bytes.extend(sum.to_le_bytes());
    bytes
}

/// Whether a checksum of the first `length` bytes follows them.
fn has_valid_checksum(bytes: &[u8], length: usize) -> bool {
    let parts = bytes.split_at_checked(length);
    parts.is_some_and(|(body, rest)| rest.starts_with(&crc32fast::hash(body).to_le_bytes()))
}

/// Decodes the saved upper bound on cluster time, if its checksum holds. A wrong bound would make the region
/// treat all windows up to it as spent.
fn decode_time_bound(bytes: &[u8]) -> Option<Micros> {
    let time = bytes.first_chunk()?;
    has_valid_checksum(bytes, time.len()).then(|| Micros(i64::from_le_bytes(*time)))
}

fn decode_saved_time(bytes: &[u8]) -> Option<SavedTime> {
    let (saved, rest) = postcard::take_from_bytes::<SavedTime>(bytes.get(HEAD_BYTES..)?).ok()?;
    // Release 0.3.0 overwrites only the time bound, so the rest of the file may be older than that.
    let is_newest = decode_time_bound(bytes) == Some(saved.time_bound);
    (is_newest && has_valid_checksum(bytes, bytes.len() - rest.len())).then_some(saved)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_limiter::cluster_time::{Anchor, ClusterTime};

    const NOON: Micros = Micros::seconds(1_800_014_400);

    fn at_noon() -> SavedTime {
        quorate_testing::clock::follow_tokio();
        let time = ClusterTime::default();
        time.set_anchor(Some(Anchor { wall: NOON, unpaused: NOON, mono: clock::now() }));
        SavedTime { time_bound: NOON, agreed: time.export(Micros::ZERO).unwrap(), at: Clocks::read() }
    }

    #[test]
    fn a_damaged_or_outdated_time_is_not_inherited() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        save(&path, &at_noon()).unwrap();
        let saved = std::fs::read(&path).unwrap();
        assert!(decode_saved_time(&[&saved[..], &[7; 40]].concat()).is_some());
        for at in 0..saved.len() {
            let mut flipped = saved.clone();
            flipped[at] ^= 16;
            for bytes in [&flipped[..], &saved[..at]] {
                assert_eq!(decode_time_bound(bytes), (at >= HEAD_BYTES).then_some(NOON), "byte {at}");
                assert!(decode_saved_time(bytes).is_none(), "byte {at}");
            }
        }
        let rolled_back = [&with_checksum(9_i64.to_le_bytes().to_vec())[..], &saved[HEAD_BYTES..]].concat();
        assert!(decode_time_bound(&rolled_back).is_some() && decode_saved_time(&rolled_back).is_none());
    }

    #[test]
    fn the_wall_clock_counts_only_in_another_boot_and_if_redis_agrees() {
        let s = Micros::seconds;
        let clocks = |boot, mono, wall| Clocks { boot: Some(boot), mono: s(mono), wall: NOON + s(wall) };
        let until = |later, redis: Option<i64>| clocks(1, 500, 0).until(later, redis.map(|at| NOON + s(at)));
        assert_eq!(until(clocks(1, 520, 3_600), None), Some(s(20)));
        assert_eq!(until(clocks(2, 5, 90), Some(90)), Some(s(90)));
        assert_eq!(until(clocks(2, 5, 90), None), None);
        assert_eq!(until(clocks(2, 5, 3_600), Some(90)), None);
        assert_eq!(until(clocks(2, 5, -90), Some(-90)), None);
        assert_eq!(until(clocks(1, 90_000, 90_000), None), None);
    }

    #[test]
    fn resumed_time_runs_on_and_never_replaces_the_clusters() {
        let (saved, time, hour) = (at_noon(), ClusterTime::default(), Micros::seconds(3_600));
        for ahead in [hour, hour + hour] {
            time.resume(&saved.agreed, ahead);
            let passed = time.now().unwrap() - NOON;
            assert!((hour.percent(99)..hour.percent(110)).contains(&passed), "{passed:?}");
        }
    }
}
