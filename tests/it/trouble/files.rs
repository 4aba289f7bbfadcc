//! Edits that have no effect, the start and stop of a daemon, and the shipped scripts.

use super::observe::*;
use crate::support::daemon::{Daemon, QUORATE, Settings};
use crate::support::process::Process;
use crate::support::tools::{file, run, try_to_run};
use crate::support::{eventually, hold};
use rustix::process::Signal;
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_daemon_names_itself_and_missing_regions_and_does_not_wait_for_silent_callers() {
    let mut daemon = Daemon::start(Settings { redis: None, ..Settings::alone("", POLICIES) }).await;
    let log = daemon.log();
    let start = log.lines().find(|line| line.contains("quorate starts")).expect("a line about the start");
    for part in [env!("CARGO_PKG_VERSION"), "solo", &daemon.grpc_address().to_string()] {
        assert!(start.contains(part), "{start}");
    }
    let saved = daemon.config_file().with_file_name("pool.save");
    assert_eq!(command(&daemon, &["snapshot", "save", &saved.to_string_lossy()]).await.0, Some(0));
    assert_eq!(run(Command::new("find").args([daemon.data_dir(), saved]).args(["-perm", "/077"])), "");

    let _silent = TcpStream::connect(daemon.grpc_address()).expect("a connection");
    let mut frozen = TcpStream::connect(daemon.grpc_address()).expect("a connection");
    frozen.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("a preface");
    healthy(&daemon).await;
    daemon.signal(Signal::TERM);
    assert!(daemon.ended(SOON).await.success());
    assert!(!daemon.log().contains("did not finish in time") && !daemon.log().contains("policies apply"));

    let config = std::fs::read_to_string(daemon.config_file()).expect("region.yaml");
    let more = format!("  regions:\n    west: http://{}\n", crate::support::free_address());
    std::fs::write(daemon.config_file(), config.replace("  regions:\n", &more)).expect("region.yaml");
    daemon.spawn();
    logs(&daemon, "quorate region add west").await;

    std::fs::remove_dir_all(daemon.data_dir().join("log")).expect("the log");
    degraded(&daemon, "disk", "files are gone").await;
}

#[tokio::test]
#[ignore = "long"]
async fn dev_shows_the_policies_in_force() {
    let folder = tempfile::tempdir().expect("a folder");
    let port = crate::dev::free_base_port().to_string();
    for name in ["founding", "edited"] {
        std::fs::write(folder.path().join("p.yaml"), POLICIES.replace("open", name)).expect("a file");
        let mut command = Command::new(QUORATE);
        command.current_dir(folder.path()).args(["dev", "--regions", "1", "--base-port", &port]);
        let dev =
            Process::start(name, folder.path(), command.args(["--data-dir", "d", "--policies", "p.yaml"]));
        eventually("dev is ready", SOON, || async { hold(dev.log().contains("Ctrl-C"), || dev.log()) }).await;
        assert!(dev.log().contains("founding") && !dev.log().contains("edited"));
        assert_eq!(dev.log().contains("policies apply p.yaml"), name == "edited");
    }
}

#[test]
#[ignore = "long"]
fn certificates_follow_their_names_key_and_authority() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    let make = |region: &str| {
        try_to_run(Command::new("sh").arg("deploy/certificates.sh").arg(folder.path()).arg(region)).0
    };
    let is_valid = |check: [&str; 2]| {
        let files = [path("a/ca.crt"), path("a/region.crt")];
        try_to_run(Command::new("openssl").arg("verify").args(check).arg("-CAfile").args(files)).0
    };
    let certificate = || std::fs::read(path("a/region.crt")).expect("a certificate");
    assert!(
        make("a:127.0.0.1,[::1]") && is_valid(["-verify_ip", "127.0.0.1"]) && is_valid(["-verify_ip", "::1"])
    );
    assert!(
        make("a:a.example")
            && is_valid(["-verify_hostname", "a.example"])
            && !is_valid(["-verify_ip", "::1"])
    );
    let kept = certificate();
    for wrong in ["a:a.example:8082", "a:https://a.example", "a:x,,y", "a:1.2.3.400", "authority:x", "x/a:x"]
    {
        assert!(!make(wrong), "{wrong}");
    }
    assert!(make("a:a.example") && certificate() == kept);
    std::fs::remove_file(path("a/region.key")).expect("the key");
    assert!(make("a:a.example") && certificate() != kept);
    std::fs::remove_file(path("authority/ca.key")).expect("the authority's key");
    assert!(make("a:a.example") && !make("b:b.example") && !path("authority/ca.key").exists());
    std::fs::remove_dir_all(path("authority")).expect("the authority");
    assert!(!make("b:b.example"), "a second authority would split the cluster");
}

#[test]
#[ignore = "long"]
fn upgrades_do_not_wait_for_a_daemon_that_is_not_ready() {
    // The script finds only these stand-ins, which print their arguments.
    let folder = tempfile::tempdir().expect("a folder");
    for program in ["getent", "install", "systemctl"] {
        let path = folder.path().join(program);
        std::fs::write(&path, "#!/bin/sh\necho \"$*\"\n").expect("a script");
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).expect("its mode");
    }
    let configure = |previous| {
        run(Command::new("/bin/sh")
            .args(["deploy/debian/postinst", "configure", previous])
            .env("PATH", folder.path()))
    };
    assert!(configure("0.1.0").contains("--no-block try-restart quorate.service"));
    assert!(!configure("").contains("restart"));
    assert!(file("Cargo.toml").contains("restart-after-upgrade = false"), "cargo-deb's own restart waits");
    assert!(file("deploy/kubernetes/chart/templates/member.yaml").contains("podManagementPolicy: Parallel"));
}
