//! Keeps the cluster time that the member has reached in its data folder: see
//! [`cluster_time`](crate::limiter::cluster_time).

use crate::limiter::Core;
use crate::limiter::cluster_time::SAVE_INTERVAL;
use crate::quota::amount::Micros;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;

/// Holds eight bytes, which are overwritten in place. That also works on a full disk.
const FILE: &str = "time";

/// Tells `core` what an earlier daemon has saved, and returns the task that goes on saving.
pub fn keep(core: Arc<Core>, data_dir: &Path) -> impl Future<Output = ()> + use<> {
    let path = data_dir.join(FILE);
    if let Some(bytes) = std::fs::read(&path).ok().and_then(|bytes| bytes.try_into().ok()) {
        core.time().inherit(Micros(i64::from_le_bytes(bytes)));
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
    file.write_all(&horizon.0.to_le_bytes())?;
    file.sync_data()
}
