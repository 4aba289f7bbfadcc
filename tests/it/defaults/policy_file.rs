//! An edit of the policy file comes into force, or the member says why not.

use super::fixture::{CREDIT, PLAN, start, write};
use crate::customers::fixture::{answers, check, put, top_up};
use crate::support::daemon::Daemon;
use crate::support::patience::patient_policies;
use crate::trouble::observe::{command, degraded, healthy, logs};
use rustix::process::Signal;
use serde_json::json;

fn with_quota(quota: u32) -> String {
    patient_policies(&PLAN.replace("quota: 1000,", &format!("quota: {quota},")))
}

async fn restart(daemon: &mut Daemon) {
    assert!(daemon.stop().await.success());
    daemon.spawn();
    daemon.ready().await;
}

async fn quota(daemon: &Daemon) -> u64 {
    check(&daemon.api(), ("plan", "a"), 0).await.limit()["limit"].as_u64().unwrap()
}

#[tokio::test]
async fn an_edit_is_in_force_after_a_restart_or_sighup() {
    let (_redis, mut daemon) = start(PLAN).await;
    write(&daemon, "policies.yaml", with_quota(2_000));
    restart(&mut daemon).await;
    assert_eq!(quota(&daemon).await, 2_000, "as soon as it is ready");

    write(&daemon, "policies.yaml", "policies: [{ name: ");
    daemon.signal(Signal::HUP);
    degraded(&daemon, "policy_file", "policies.yaml").await;
    write(&daemon, "policies.yaml", with_quota(3_000));
    daemon.signal(Signal::HUP);
    answers(&[daemon.api()], ("plan", "a"), "limit", 3_000).await;
    healthy(&daemon).await;
}

#[tokio::test]
async fn a_file_never_undoes_a_change_from_elsewhere() {
    let (_redis, mut daemon) = start(PLAN).await;
    assert_eq!(daemon.admin().put_yaml("/v1/policies", &with_quota(2_000)).await.unwrap().status, 200);
    restart(&mut daemon).await;
    healthy(&daemon).await;
    assert_eq!(quota(&daemon).await, 2_000);

    let file = write(&daemon, "policies.yaml", with_quota(3_000));
    for _ in 0..2 {
        restart(&mut daemon).await;
        degraded(&daemon, "policy_file", "quorate policies diff").await;
        assert_eq!(quota(&daemon).await, 2_000);
    }
    assert_eq!(command(&daemon, &["policies", "apply", &file]).await.0, Some(0));
    healthy(&daemon).await;
}

#[tokio::test]
async fn a_file_voids_no_credit() {
    let policies = patient_policies(&(PLAN.to_owned() + CREDIT));
    let (_redis, mut daemon) = start(&policies).await;
    put(&daemon.admin(), "acme", json!({})).await;
    assert_eq!(top_up(&daemon.admin(), ("credit", "acme"), 5_000, "bought").await.status, 200);
    write(&daemon, "policies.yaml", policies.replace("name: credit", "name: wallet"));
    restart(&mut daemon).await;
    degraded(&daemon, "policy_file", "voids 5000").await;
    answers(&[daemon.api()], ("credit", "acme"), "remaining", 5_000).await;

    write(&daemon, "policies.yaml", policies);
    healthy(&daemon).await;
}

/// As after an upgrade, or a restore.
#[tokio::test]
async fn a_member_that_has_never_read_its_file_applies_nothing() {
    let (_redis, mut daemon) = start(PLAN).await;
    assert!(daemon.stop().await.success());
    std::fs::remove_file(daemon.data_dir().join("policies-last-read.yaml")).unwrap();
    write(&daemon, "policies.yaml", with_quota(2_000));
    daemon.spawn();
    daemon.ready().await;
    logs(&daemon, "has not read it before").await;
    assert_eq!(quota(&daemon).await, 1_000);
}
