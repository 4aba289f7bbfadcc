//! Reads a region's health everywhere that it is reported.

use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, quorate};
use crate::support::patience::hang_or;
use crate::support::{eventually, hold};
use std::time::Duration;

pub const SOON: Duration = Duration::from_secs(60);
pub const POLICIES: &str = "
policies:
  - { name: pooled, domain: pooled, match: [ { key: k } ], limit: { rate: 100/s, burst: 300 }, mode: strict, reserve: 10% }
  - { name: open, domain: open, match: [ { key: k } ], limit: { rate: 10/m, burst: 90 }, mode: split, on_store_failure: allow }
";

/// Three regions, and their indexes with the leader's first.
pub async fn cluster() -> (Cluster, [usize; 3]) {
    let cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let leader = cluster.agreed_leader(SOON, &[0, 1, 2]).await;
    (cluster, [0, 1, 2].map(|n| (leader + n) % 3))
}

/// Runs a command against the daemon, and returns its exit code and output.
pub async fn command(daemon: &Daemon, args: &[&str]) -> (Option<i32>, String) {
    let output = quorate(&[args, &["--admin", &daemon.admin().url()]].concat()).await;
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Waits until `/readyz`, `status`, the log and the metrics report `cause` with `text`. Returns the first
/// line of `status`.
pub async fn degraded(daemon: &Daemon, cause: &str, text: &str) -> String {
    eventually(&format!("degraded by {cause}: {text}"), hang_or(SOON), || async {
        let ready = daemon.admin().get("/readyz").await?.text;
        hold(ready.contains(&format!("\"cause\":\"{cause}\"")) && ready.contains(text), || ready)?;
        let is_logged = daemon.log().lines().any(|line| line.contains("degraded") && line.contains(text));
        hold(is_logged, || "not in the log".into())?;
        let (metrics, label) = (daemon.admin().get("/metrics").await?.text, format!("cause=\"{cause}\"}} 1"));
        hold(metrics.contains(&label), || "not in the metrics".into())?;
        let token = daemon.token_flag();
        let (code, status) =
            command(daemon, &Vec::from_iter(["status"].into_iter().chain(token.as_deref()))).await;
        let first = status.lines().next().unwrap_or_default().to_owned();
        hold(code == Some(1) && first.contains("DEGRADED") && status.contains(text), || status)?;
        Ok(first)
    })
    .await
}

/// Waits until the region reaches all peers, reports nothing wrong, and gets a lease.
pub async fn healthy(daemon: &Daemon) {
    eventually("the region is healthy", hang_or(SOON), || async {
        let ready = daemon.admin().get("/readyz").await?;
        hold(ready.status == 200 && !ready.text.contains("degraded"), || ready.text)?;
        // The cost exceeds the reserve.
        let answer = daemon.api().check("pooled", &[("k", &rand::random::<u64>().to_string())], 50).await;
        hold(answer.status == 200, || answer.text)?;
        let (code, status) = command(daemon, &["status"]).await;
        hold(code == Some(0) && !status.contains("UNREACHABLE"), || status)
    })
    .await;
}

/// Waits until `quorate status` with these `flags` exits with 0, which a slow log prevents.
/// Returns its output.
pub async fn healthy_status(daemon: &Daemon, flags: &[&str]) -> String {
    eventually("the status is good", hang_or(SOON), || async {
        let (code, status) = command(daemon, &[&["status"], flags].concat()).await;
        hold(code == Some(0), || status.clone()).map(|()| status)
    })
    .await
}

/// Waits until the region is ready and admits a request from its reserve.
pub async fn still_decides(daemon: &Daemon) {
    eventually("the region admits its reserve", hang_or(SOON), || async {
        let ready = daemon.admin().get("/readyz").await?;
        hold(ready.status == 200, || ready.text)?;
        let answer = daemon.api().check("pooled", &[("k", "reserve")], 1).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

pub async fn logs(daemon: &Daemon, text: &str) {
    eventually(text, hang_or(SOON), || async {
        hold(daemon.log().contains(text), || "not in the log".into())
    })
    .await;
}

/// Repeats `action` until `until` completes.
pub async fn repeating<T>(mut action: impl AsyncFnMut(), until: impl Future<Output = T>) -> T {
    let forever = async {
        loop {
            action().await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        done = until => done,
        never = forever => never,
    }
}

/// Sends requests for ever new buckets until `until` completes.
pub async fn under_load<T>(daemon: &Daemon, domain: &str, cost: i64, until: impl Future<Output = T>) -> T {
    let api = daemon.api();
    repeating(
        async || drop(api.check(domain, &[("k", &rand::random::<u64>().to_string())], cost).await),
        until,
    )
    .await
}
