//! Warns about regions that the region file lists but the cluster lacks. Editing the file adds no region,
//! because the Raft log holds the cluster's membership.

use super::member::MemberDaemon;
use quorate_config as config;
use quorate_pool::MemberPhase;
use quorate_raft::add_command;
use std::sync::Arc;

/// Compares the region file with the cluster's regions, once this daemon has caught up with the Raft log.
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
