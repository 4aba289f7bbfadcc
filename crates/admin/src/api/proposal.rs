//! Helpers for the admin operations that are proposed to the Raft log.

use crate::Admin;
use quorate_clock as clock;
use quorate_pool::{ChangeNote, Op, PEER_LEVEL_MIN};
use quorate_raft::ProposeError;
use quorate_server::admin::ApplyError;
use std::time::Duration;
use tokio::time::Instant;

/// How long a change may take to be committed. With [`APPLIED_TIMEOUT`], this stays below the command line
/// client's timeout of 10 s.
pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a request waits for a committed change to take effect on this daemon.
pub const APPLIED_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two checks of whether this daemon has applied a change.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);
const TOO_OLD: &str =
    "the cluster is too old for this: upgrade all regions, run `quorate upgrade finish`, and try again";

/// Waits briefly until `is_applied` says that a committed change has taken effect in this member, so that the
/// client's next request sees it. Returns false on a timeout.
pub async fn await_applied(is_applied: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + APPLIED_TIMEOUT;
    while !is_applied() {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// The audit note (who, where, when and why) for a change that this region proposes now.
pub fn audit_note(admin: &Admin, by: String, reason: String) -> ChangeNote {
    ChangeNote { by, region: admin.config().region.to_string(), at: clock::wall(), reason, restores: None }
}

/// Refuses an operation that is too new for the cluster's feature level (its protocol version), as the Raft
/// leader would. A dry run needs this check, since it proposes nothing.
pub fn check_feature_level(admin: &Admin, op: &Op) -> Result<(), ApplyError> {
    let level = admin.raft().pool().read().cluster().feature_level().max(PEER_LEVEL_MIN);
    if op.level_to_propose() > level { Err(ApplyError::Refused(TOO_OLD.into())) } else { Ok(()) }
}

/// Runs slow `work` on a blocking thread, because the async runtime also renews the region's leases. An error
/// from `work` refuses the request.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, ApplyError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(error.to_string())).map_err(ApplyError::Refused)
}

/// Translates a failed proposal for the admin API.
pub fn apply_error(error: ProposeError) -> ApplyError {
    match error {
        ProposeError::Unknown => ApplyError::Unknown("no answer from the leader in time".into()),
        ProposeError::TooNew { .. } => ApplyError::Refused(TOO_OLD.into()),
        ProposeError::TooLarge => ApplyError::Refused("it is too large for one entry of the log".into()),
        ProposeError::NotSent { .. } | ProposeError::Refused => ApplyError::Unavailable(error.to_string()),
    }
}
