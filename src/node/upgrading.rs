//! Tells whether a data folder's upgrade from an earlier release is unfinished, by a marker file and without
//! reading the Raft log. Until the upgrade is finished, that release's default settings apply.

use super::member::MemberDaemon;
use quorate_os::durable;
use quorate_pool::LEVEL_SAFE_DEFAULTS;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The marker file in the data folder, which exists once the upgrade is finished. It holds the cluster's
/// feature level (its protocol version).
const FILE: &str = "feature-level";
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Whether an earlier release has used this folder, and its upgrade is not finished.
#[must_use]
pub fn is_upgrading(data_dir: &Path) -> bool {
    quorate_raft::is_data_dir(data_dir) && !data_dir.join(FILE).exists()
}

/// Writes the marker file once the cluster's feature level allows this release's default settings.
pub async fn mark_folder_when_upgraded(daemon: Arc<MemberDaemon>) {
    let data_dir = &daemon.config().data_dir;
    while is_upgrading(data_dir) {
        let level = daemon.raft().pool().read().cluster().feature_level();
        // A full disk is reported elsewhere, and this tries again.
        if level < LEVEL_SAFE_DEFAULTS
            || durable::replace(&data_dir.join(FILE), format!("{level}\n").as_bytes()).is_err()
        {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
