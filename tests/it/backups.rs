//! Snapshots in standard streams and in folders, as containers and timers need them.

use crate::customers::fixture::put;
use crate::support::daemon::{Daemon, Settings, binary};
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::{SOON, command};
use std::path::Path;
use std::process::{Output, Stdio};
use tokio::io::AsyncWriteExt as _;

const POLICIES: &str = "policies:
  - { name: plan, domain: api, match: [{ key: k }], customer_key: k, limit: { quota: 9, per: year },
      plans: { pro: { quota: 99 } }, mode: strict }";

async fn daemon_with_a_customer() -> Daemon {
    let daemon = Daemon::start(Settings { redis: None, ..Settings::alone("", POLICIES) }).await;
    let (code, told) = command(&daemon, &["customers", "set", "acme", "--plan", "pro"]).await;
    assert_eq!(code, Some(0), "{told}");
    daemon
}

/// Runs `quorate snapshot` in `folder`, with `input` as its standard input.
async fn snapshot(folder: &Path, args: &[&str], input: &[u8]) -> Output {
    let mut command = tokio::process::Command::new(binary());
    command.current_dir(folder).arg("snapshot").args(args);
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().expect("quorate starts");
    child.stdin.take().expect("a pipe").write_all(input).await.expect("it reads its input");
    child.wait_with_output().await.expect("quorate ends")
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, says: &str) {
    let told = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(code) && told.contains(says), "{:?}: {told}", output.status);
}

fn names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry"));
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_leaves_by_standard_output_and_returns_by_standard_input() {
    let (mut daemon, folder) = (daemon_with_a_customer().await, tempfile::tempdir().expect("a folder"));
    let (here, admin) = (folder.path(), daemon.admin().url());
    let saved = snapshot(here, &["save", "-", "--json", "--admin", &admin], b"").await;
    assert_ends(&saved, 0, "\"file\": \"-\"");
    assert!(saved.stdout.starts_with(b"QRSAVE") && names(here).is_empty());
    assert_ends(&snapshot(here, &["show", "-"], &saved.stdout).await, 0, "entries of the log");

    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut closed = tokio::process::Command::new(binary());
    closed.args(["snapshot", "save", "-", "--admin", &admin]).stdout(writer).stderr(Stdio::piped());
    let closed = closed.spawn().expect("quorate starts").wait_with_output().await.expect("quorate ends");
    assert_ends(&closed, 2, "what was written is not all");

    daemon.kill();
    std::fs::remove_dir_all(daemon.data_dir()).expect("the disk is gone");
    let config = daemon.config_file().display().to_string();
    let restore = ["restore", "-", "--config", &config, "--presume-stopped"];
    assert_ends(&snapshot(here, &restore, b"").await, 1, "only with -i");
    let cut = &saved.stdout[..saved.stdout.len() - 1];
    assert_ends(&snapshot(here, &restore, cut).await, 1, "standard input: it is damaged");
    assert_ends(&snapshot(here, &restore, &saved.stdout).await, 0, "of a new cluster");
    daemon.spawn();
    eventually("the customer is back", HANG, || async {
        let (code, told) = command(&daemon, &["customers", "list", "--plan", "pro"]).await;
        hold(code == Some(0) && told.contains("acme"), || told)
    })
    .await;
}

/// Saves into the folder until that makes a new name, which has whole seconds.
async fn save_another(daemon: &Daemon, folder: &Path) -> Output {
    let (admin, newest) = (daemon.admin().url(), names(folder).pop());
    eventually("a new snapshot is there", SOON, || async {
        let saved = snapshot(folder, &["save", ".", "--keep", "2", "--admin", &admin], b"").await;
        assert_ends(&saved, 0, "entries of the log");
        hold(names(folder).pop() != newest, || format!("{:?}", names(folder))).map(|()| saved)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_folder_keeps_the_last_snapshots_and_those_that_know_more() {
    let (mut daemon, folder) = (daemon_with_a_customer().await, tempfile::tempdir().expect("a folder"));
    let (here, admin) = (folder.path(), daemon.admin().url());
    assert_ends(&snapshot(here, &["show", "."], b"").await, 1, "has no snapshot");
    let misspelt = ["save", "bakups", "--keep", "2", "--admin", &admin];
    assert_ends(&snapshot(here, &misspelt, b"").await, 2, "bakups: is no folder");
    // The log gets longer than that of a cluster that was just founded.
    for number in 0..100 {
        assert_eq!(
            command(&daemon, &["customers", "set", &format!("c{number}"), "--plan", "pro"]).await.0,
            Some(0)
        );
    }
    save_another(&daemon, here).await;
    let first = names(here).remove(0);
    save_another(&daemon, here).await;
    save_another(&daemon, here).await;
    let kept = names(here);
    assert!(kept.len() == 2 && !kept.contains(&first), "{kept:?}");
    let newest = std::fs::read(here.join(&kept[1])).expect("a snapshot");
    assert_eq!(snapshot(here, &["copy", ".", "-"], b"").await.stdout, newest);
    let listed = snapshot(here, &["show", "."], b"").await;
    kept.iter().for_each(|name| assert_ends(&listed, 0, name));
    let nightly = tempfile::tempdir().expect("a folder");
    let save_nightly =
        async || snapshot(nightly.path(), &["save", "pool.save", "--admin", &admin], b"").await;
    for _ in 0..2 {
        assert_ends(&save_nightly().await, 0, "pool.save");
    }

    daemon.kill();
    assert_ends(&snapshot(here, &["save", ".", "--keep", "1", "--admin", &admin], b"").await, 2, "no answer");
    assert_eq!(names(here), kept, "a failed save removes nothing");

    std::fs::remove_dir_all(daemon.data_dir()).expect("the disk is gone");
    // A snapshot of the same second would have the same name.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    daemon.spawn();
    daemon.ready().await;
    save_another(&daemon, here).await;
    assert_ends(&save_another(&daemon, here).await, 0, "knows more than the new snapshot");
    assert_ends(&save_nightly().await, 1, "knows more than the new snapshot");
    assert!(names(here).starts_with(&kept), "an empty cluster displaces no backup: {:?}", names(here));

    // Its log outgrows the former one.
    for number in 0..250 {
        put(&daemon.admin(), &format!("c{number}"), serde_json::json!({})).await;
    }
    for _ in 0..3 {
        save_another(&daemon, here).await;
    }
    assert!(names(here).starts_with(&kept) && names(here).len() == 5, "{:?}", names(here));

    daemon.kill();
    std::fs::remove_dir_all(daemon.data_dir()).expect("the disk is gone");
    let config = daemon.config_file().display().to_string();
    let restore =
        async |from| snapshot(here, &["restore", from, "--config", &config, "--presume-stopped"], b"").await;
    let refused = restore(".").await;
    [&kept[1], &names(here)[4]].iter().for_each(|name| assert_ends(&refused, 1, name));
    assert_ends(&restore(&kept[1]).await, 0, "of a new cluster");

    let damaged = tempfile::tempdir().expect("a folder");
    std::fs::write(damaged.path().join(&kept[0]), &newest[1..]).expect("a damaged file");
    let listed = snapshot(damaged.path(), &["show", "."], b"").await;
    assert_ends(&listed, 1, &format!("{}: it was not written", kept[0]));

    daemon.spawn();
    daemon.ready().await;
    save_another(&daemon, here).await;
    assert_eq!(names(here).len(), 2, "after the restore, old snapshots go as usual");
    assert_ends(&snapshot(here, &["copy", ".", "-"], b"").await, 0, "entries of the log");
}
