//! Removes the names of customers whose data was erased from the data directory. The pool drops them at once,
//! but earlier log entries and snapshots still contain them.

use super::log::LogStore;
use super::node::RaftNode;
use super::task::blocking;
use super::types::LogId;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The file that records how far the data directory is free of erased names, as a
/// [revision](quorate_pool::Erasures::revision) of the list of erasures.
const FILE: &str = "erased";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Other regions get this long to confirm an erasure, and to fetch entries before those are purged.
const GRACE: Duration = Duration::from_secs(2);
/// How long an attempt to replace the files waits for each of its steps, such as a snapshot.
const STEP_WITHIN: Duration = Duration::from_secs(10);
/// The longest pause between attempts. The pause lasts as long as the last attempt took, so that many
/// erasures share one attempt.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// Replaces the log and the snapshots after each erasure, also after one that this node has missed.
pub(super) async fn drop_erased_names(node: Arc<RaftNode>, log: LogStore) {
    let path = node.data_dir.join(FILE);
    let saved = blocking(move || std::fs::read_to_string(path)).await.flatten();
    let mut clean: u64 = saved.ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    let revision = || node.local.pool().read().erasures().revision();
    let mut is_failing = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        if revision() <= clean {
            continue;
        }
        sleep(GRACE).await;
        let (due, began) = (revision(), Instant::now());
        match replace_files(&node, &log, due).await {
            Ok(()) => {
                quorate_logging::info!("the log and the snapshots from before an erasure are deleted");
                (clean, is_failing) = (due, false);
            }
            Err(error) if !std::mem::replace(&mut is_failing, true) => {
                quorate_logging::warn!(%error, "`data_dir` still has an erased name; trying again");
            }
            Err(_) => {}
        }
        sleep(began.elapsed().min(PAUSE_MAX)).await;
    }
}

/// Takes a new snapshot, deletes all log files and snapshots that precede it, and records that the directory
/// is clean up to this `revision` of the erasures.
async fn replace_files(node: &RaftNode, log: &LogStore, revision: u64) -> io::Result<()> {
    let index = log.start_new_log_file().await?;
    let has_reached = |id: Option<LogId>| id.is_some_and(|id| id.index >= index);
    let wait = || node.raft.wait(Some(STEP_WITHIN));
    sleep(GRACE).await;

    // Without a quorum or with a slow disk these steps take long, and a new attempt would only add a file.
    while !has_reached(wait().metrics(|_| true, "metrics").await.map_err(io::Error::other)?.snapshot) {
        if wait().metrics(|now| has_reached(now.last_applied), "the ended file").await.is_ok() {
            // openraft ignores this while it writes an earlier snapshot.
            node.raft.trigger().snapshot().await.map_err(io::Error::other)?;
            let _ = wait().metrics(|now| has_reached(now.snapshot), "a snapshot").await;
        }
        sleep(CHECK_INTERVAL / 10).await;
    }
    while !has_reached(log.purged()) {
        node.raft.trigger().purge_log(index).await.map_err(io::Error::other)?;
        sleep(CHECK_INTERVAL / 10).await;
    }
    log.sync().await?;

    let (snapshots, path) = (Arc::clone(&node.snapshots), node.data_dir.join(FILE));
    blocking(move || {
        snapshots.remove_before(index)?;
        quorate_os::durable::replace(&path, revision.to_string().as_bytes())
    })
    .await?
}
