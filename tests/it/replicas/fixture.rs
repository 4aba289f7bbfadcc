//! Steps that the tests of replicas share.

use crate::support::client::{Answer, check_body};
use crate::support::daemon::Daemon;
use crate::support::patience::{hang_or, with_lease};
use crate::support::{eventually, hold};
use std::time::Duration;

/// The deadline of long tests.
pub const DEADLINE: Duration = Duration::from_secs(90);

pub async fn replica_of(member: &Daemon) -> Daemon {
    Daemon::start(member.replica_settings()).await
}

/// Posts a request for the bucket `k=key` of a domain.
pub async fn post(daemon: &Daemon, path: &str, domain: &str, key: &str, cost: i64) -> Answer {
    daemon.api().fresh().post(path, &check_body(domain, &[("k", key)], cost)).await.expect("an answer")
}

pub async fn check(daemon: &Daemon, domain: &str, key: &str, cost: i64) -> Answer {
    post(daemon, "/v1/check", domain, key, cost).await
}

/// A check that a stall does not leave [without its lease](with_lease).
pub async fn decided(daemon: &Daemon, domain: &str, key: &str, cost: i64) -> Answer {
    with_lease(|| check(daemon, domain, key, cost)).await
}

/// Repeats a check until it has this status.
pub async fn answers(daemon: &Daemon, (domain, key, cost): (&str, &str, i64), status: u16) -> Answer {
    eventually(&format!("{domain}: {status}"), hang_or(DEADLINE), || async {
        let answer = check(daemon, domain, key, cost).await;
        hold(answer.status == status, || answer.text.clone()).map(|()| answer)
    })
    .await
}

/// Takes single tokens from the daemons in turn, until all have none left. Returns how many passed.
pub async fn exhaust(daemons: &[&Daemon], domain: &str, key: &str) -> usize {
    let (mut admitted, mut denied) = (0, 0);
    for daemon in daemons.iter().cycle().take(2_000) {
        match check(daemon, domain, key, 1).await.reason().as_str() {
            "ok" => (admitted, denied) = (admitted + 1, 0),
            "over_limit" | "withheld" => denied += 1,
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
        if denied == daemons.len() {
            return admitted;
        }
    }
    panic!("{domain}: not exhausted after {admitted}");
}

/// Waits until `/readyz` gives this reason.
pub async fn not_ready(daemon: &Daemon, reason: &str) {
    eventually(reason, hang_or(DEADLINE), || async {
        let answer = daemon.admin().get("/readyz").await?;
        hold(answer.status == 503 && answer.text.contains(reason), || answer.text)
    })
    .await;
}

/// Waits until the first series of a metric has an acceptable value.
pub async fn metric(daemon: &Daemon, name: &str, accepts: impl Fn(f64) -> bool) {
    eventually(name, hang_or(DEADLINE), || async {
        let text = daemon.admin().get("/metrics").await?.text;
        let line = text.lines().find(|line| line.starts_with(&format!("{name}{{"))).ok_or("it is missing")?;
        let value = line.rsplit(' ').next().and_then(|value| value.parse().ok());
        hold(value.is_some_and(&accepts), || line.to_owned())
    })
    .await;
}

/// Waits until the daemon is ready, with or without this warning.
pub async fn is_degraded(daemon: &Daemon, warning: &str, expected: bool) {
    eventually(&format!("{warning}: {expected}"), hang_or(DEADLINE), || async {
        let answer = daemon.admin().get("/readyz").await?;
        hold(answer.status == 200 && answer.text.contains(warning) == expected, || answer.text)
    })
    .await;
}
