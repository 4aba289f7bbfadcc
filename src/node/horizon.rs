//! Keeps the cluster time that the member has reached in its data folder: see
//! [`cluster_time`](crate::limiter::cluster_time).

use crate::limiter::Core;
use crate::limiter::cluster_time::SAVE_INTERVAL;
use crate::quota::amount::Micros;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;

/// Holds the time and its checksum, which are overwritten in place. That also works on a full disk.
const FILE: &str = "time";

/// Tells `core` what an earlier daemon has saved, and returns the task that goes on saving.
pub fn keep(core: Arc<Core>, data_dir: &Path) -> impl Future<Output = ()> + use<> {
    let path = data_dir.join(FILE);
    match std::fs::read(&path).ok().map(|bytes| decode(&bytes)) {
        Some(Some(horizon)) => core.time().inherit(horizon),
        Some(None) => {
            tracing::warn!(path = %path.display(), "the saved cluster time is damaged, and is ignored")
        }
        None => {}
    }
    async move {
        loop {
            if let Some(horizon) = core.time().horizon().filter(|_| core.active().has_windows) {
                let path = path.clone();
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || save(&path, horizon)).await {
                    tracing::debug!(%error, "the cluster time cannot be saved");
                }
            }
            tokio::time::sleep(SAVE_INTERVAL.to_duration()).await;
        }
    }
}

fn save(path: &Path, horizon: Micros) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    let time = horizon.0.to_le_bytes();
    file.write_all(&[&time[..], &crc32fast::hash(&time).to_le_bytes()].concat())?;
    file.sync_data()
}

/// A wrong time would make the region presume windows spent until then.
fn decode(bytes: &[u8]) -> Option<Micros> {
    let (time, rest) = bytes.split_first_chunk()?;
    rest.starts_with(&crc32fast::hash(time).to_le_bytes()).then(|| Micros(i64::from_le_bytes(*time)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_time_is_not_inherited() {
        let (folder, horizon) = (tempfile::tempdir().unwrap(), Micros::seconds(1_800_000_000));
        let path = folder.path().join(FILE);
        std::fs::write(&path, [7; 40]).unwrap();
        save(&path, horizon).unwrap();
        let saved = std::fs::read(&path).unwrap();
        assert_eq!(decode(&saved), Some(horizon));
        for at in 0..12 {
            let mut flipped = saved.clone();
            flipped[at] ^= 16;
            assert_eq!((decode(&flipped), decode(&saved[..at])), (None, None), "byte {at}");
        }
    }
}
