//! Warns about regions that are only in the region file, because the cluster's regions live in its log.

use super::member::MemberDaemon;
use quorate_config as config;
use quorate_pool::MemberPhase;
use quorate_raft::add_command;
use std::sync::Arc;

/// Compares the file with the cluster, once the region has caught up.
pub async fn warn(daemon: Arc<MemberDaemon>) {
    daemon.catch_up().await;
    let pool = daemon.raft().pool();
    let pool = pool.read();
    for config::Peer { name, url } in &daemon.config().cluster.regions {
        if !pool.members().any(|member| member.name == *name && member.phase != MemberPhase::Removed) {
            let command =
                add_command(name, &url.to_string(), daemon.config().cluster.witnesses.contains(name));
            quorate_logging::warn!(
                "`{name}` is in `cluster.regions` but not in the cluster; run `{command}`, or delete it from the file"
            );
        }
    }
}
