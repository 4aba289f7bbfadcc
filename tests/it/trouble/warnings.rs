//! What needs an operator although the region is healthy.

use super::observe::*;
use super::prometheus::Prometheus;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::run;
use std::path::Path;
use std::process::Command;

/// Writes a certificate that lasts this many days. Returns the region file's line for it.
pub fn caller_tls(folder: &Path, days: u32) -> String {
    let [cert, key] = ["crt", "key"].map(|name| folder.join(name).display().to_string());
    let request = format!("req -x509 -newkey ed25519 -nodes -subj /CN=quorate -days {days}");
    run(Command::new("openssl").args(request.split(' ')).args(["-out", &cert, "-keyout", &key]));
    format!("caller_tls: {{ cert: {cert}, key: {key} }}\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_certificate_that_ends_tomorrow_is_reported_until_it_is_renewed() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().expect("a folder"));
    let more = caller_tls(folder.path(), 1);
    let daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), POLICIES) }).await;
    let prometheus = Prometheus::start(std::slice::from_ref(&daemon)).await;
    logs(&daemon, "a certificate ends soon").await;
    let (code, status) = command(&daemon, &["status"]).await;
    assert!(
        code == Some(0) && status.contains("warning  the certificate in `caller_tls.cert` ends at"),
        "{status}"
    );
    prometheus.fires(&["QuorateCertificateEnds"]).await;
    caller_tls(folder.path(), 90);
    prometheus.is_quiet(&["QuorateCertificateEnds"]).await;
    assert!(!command(&daemon, &["status"]).await.1.contains("warning"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn status_sums_up_many_policies_and_text_stays_text_in_the_metrics() {
    let redis = Redis::start().await;
    let policy = |n| format!("- {{ name: p{n}, domain: d{n}, match: [{{ key: k }}], unlimited: true }}\n");
    let policies = format!("policies:\n{}", (0..600).map(policy).collect::<String>());
    let more = "telemetry: { log_filter: verbose }\n".into();
    let daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), &policies) }).await;
    logs(&daemon, "names no level or module").await;
    let status = command(&daemon, &["status"]).await.1;
    assert!(status.lines().count() < 60 && status.contains("and 560 with less traffic"), "{status}");

    daemon.api().check("a\u{1b}[2Jb\u{202e}c", &[("k", "7")], 1).await;
    let metrics = daemon.admin().get("/metrics").await.expect("an answer").text;
    assert!(metrics.contains("[2Jb") && !metrics.contains(['\u{1b}', '\u{202e}']), "{metrics}");
}
