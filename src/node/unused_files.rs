//! Warns about edits that have no effect, because the cluster's policies and regions live in its log.

use super::member::MemberDaemon;
use quorate_config as config;
use quorate_pool::MemberPhase;
use quorate_quota::policy::Policy;
use quorate_raft::add_command;
use std::sync::Arc;
use std::time::Duration;

/// Without a quorum, the comparison uses what the region knows after this long.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The policies in force, as their author wrote them.
pub fn policies_in_force(daemon: &MemberDaemon) -> Vec<Policy> {
    daemon.raft().pool().read().policies().map(|view| view.policy.as_written()).collect()
}

/// Compares the files with the cluster in the background, once the region has caught up.
pub fn check(daemon: &Arc<MemberDaemon>) {
    let (mut progress, daemon) = (daemon.progress().clone(), Arc::downgrade(daemon));
    tokio::spawn(async move {
        let _ = progress.wait_for(|progress| progress.policies > 0).await;
        let _ =
            tokio::time::timeout(JOIN_TIMEOUT, progress.wait_for(|progress| progress.epoch.is_some())).await;
        if let Some(daemon) = daemon.upgrade().filter(|_| progress.borrow().policies > 0) {
            check_regions(&daemon);
            tokio::task::spawn_blocking(move || check_policies(&daemon));
        }
    });
}

fn check_policies(daemon: &MemberDaemon) {
    let Some(file) = &daemon.config().policies else { return };
    let own = daemon
        .raft()
        .pool()
        .read()
        .policies()
        .filter(|view| view.policy.gateway.is_none())
        .map(|view| view.policy.as_written())
        .collect();
    if config::policies::load(file, None).ok() != Some(own) {
        let file = file.display();
        quorate_logging::warn!(
            "{file} differs from the policies in force, and is read only to found a cluster; compare with `quorate policies diff {file}`, and use it with `quorate policies apply {file}`"
        );
    }
}

fn check_regions(daemon: &MemberDaemon) {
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
