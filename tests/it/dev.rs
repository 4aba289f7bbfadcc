//! `quorate dev`: three regions in one process, with nothing to install.

use crate::cluster::spike_gets_the_limit;
use crate::support::client::Api;
use crate::support::daemon::QUORATE;
use crate::support::process::Process;
use crate::support::{HANG, eventually, free_ports, hold};
use rustix::process::Signal;
use serde_json::Value;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

/// Region i listens at base + 10 * i: +0 HTTP, +1 gRPC, +2 peer, +3 admin. Port base + 9 controls partitions.
pub fn free_base_port() -> u16 {
    free_ports(30)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn dev_starts_three_regions_that_share_one_limit() {
    let base = free_base_port();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut command = Command::new(QUORATE);
    command.args(["dev", "--base-port", &base.to_string()]);
    let started = Instant::now();
    let mut dev = Process::start("quorate-dev", folder.path(), &mut command);
    let apis: Vec<Api> =
        (0..3).map(|i| Api::new(SocketAddr::from((Ipv4Addr::LOCALHOST, base + 10 * i)))).collect();
    eventually("dev says what to try next", Duration::from_secs(20), || async {
        hold(dev.log().contains("check --addr"), || dev.log())
    })
    .await;
    println!("ready {:?} after the start", started.elapsed());
    for api in &apis {
        assert!(dev.log().contains(&api.url()), "the table names {}: {}", api.url(), dev.log());
    }

    // The example's first policy: strict, 10/s, burst 100.
    spike_gets_the_limit("everywhere", &apis).await;
    spike_gets_the_limit("one region", &apis[2..]).await;
    cuts_and_joins(base).await;
    dev.signal(Signal::INT);
    assert_eq!(dev.ended(Duration::from_secs(10)).await.code(), Some(0), "Ctrl-C stops it: {}", dev.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_that_start_together_pick_different_free_ports() {
    let runs = [(); 3].map(|()| {
        let (folder, mut command) = (tempfile::tempdir().expect("a temporary folder"), Command::new(QUORATE));
        command.args(["dev", "--regions", "1", "--base-port", "0", "--json"]);
        (Process::start("quorate-dev", folder.path(), &mut command), folder)
    });
    for (dev, _) in &runs {
        let address: SocketAddr = eventually("dev prints its addresses", HANG, || async {
            let log = dev.log();
            let told = log.lines().find_map(|line| serde_json::from_str::<Value>(line).ok());
            let url = told.and_then(|told| told["regions"][0]["http"].as_str()?.get(7..)?.parse().ok());
            url.ok_or(log)
        })
        .await;
        // The example's first policy has a burst of 100, which a shared cluster would have spent.
        assert_eq!(Api::new(address).check("api", &[("tenant", "7")], 100).await.status, 200);
    }
}

/// Partition one region while the other two stay connected, then heal it.
async fn cuts_and_joins(base: u16) {
    let at = |port: u16| Api::new(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let (lines, first, last) = (at(base + 9), at(base + 3), at(base + 23));
    let reached = |admin: Api| async move {
        let state = admin.get("/v1/state").await?.json();
        let peers = state["peers"].as_array().expect("peers").clone();
        let reached: Vec<String> = peers
            .iter()
            .filter(|peer| peer["reachable"] == true)
            .map(|peer| peer["region"].as_str().expect("a name").to_owned())
            .collect();
        Ok::<_, String>(reached)
    };
    for (what, by_first, by_last) in [("cut", 0, 1), ("join", 2, 2)] {
        let answer = lines.post(&format!("/{what}/us-east"), &Value::Null).await.expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.text);
        eventually(&format!("{what}: the regions see it"), Duration::from_secs(30), || async {
            let (a, b) = (reached(first.clone()).await?, reached(last.clone()).await?);
            hold((a.len(), b.len()) == (by_first, by_last), || {
                format!("us-east reaches {a:?}, ap-south {b:?}")
            })
        })
        .await;
    }
    let answer = lines.post("/cut/nowhere", &Value::Null).await.expect("an answer");
    assert_eq!(answer.status, 404, "{}", answer.text);
}
