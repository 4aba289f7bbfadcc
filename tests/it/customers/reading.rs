//! `admin_reads_need_token`.

use super::fixture::*;
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;

pub const TOKEN: &str = "the-token-of-the-admin";

pub async fn closed() -> (Redis, Daemon) {
    let (redis, more) =
        (Redis::start().await, format!("admin_token: {TOKEN}\nadmin_reads_need_token: true\n"));
    let daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), POLICIES) }).await;
    (redis, daemon)
}

#[tokio::test]
async fn only_probes_answer_without_a_token_and_commands_send_theirs() {
    let ((_redis, daemon), file) = (closed().await, tempfile::NamedTempFile::new().unwrap());
    let (admin, bearer) = (daemon.admin(), format!("Bearer {TOKEN}"));
    let document = admin.get_with("/v1/openapi.json", &[("authorization", &bearer)]).await.unwrap().json();
    for (path, _) in
        document["paths"].as_object().unwrap().iter().filter(|(_, methods)| methods["get"].is_object())
    {
        let status = if ["/healthz", "/readyz"].contains(&path.as_str()) { 200 } else { 401 };
        assert_eq!(admin.get(path).await.unwrap().status, status, "{path}");
    }
    std::fs::write(&file, TOKEN).unwrap();
    for command in [
        "status",
        "top --count 1",
        "policies show",
        "policies history",
        "region list",
        "withheld list",
        "bucket show --policy strict customer=a",
    ] {
        let line = format!("{command} --admin {}", admin.url());
        let args: Vec<&str> = line.split(' ').collect();
        let refused = quorate(&args).await;
        assert!(String::from_utf8_lossy(&refused.stderr).contains("--token-file"), "{command}: {refused:?}");
        let shown = quorate(&[&args[..], &["--token-file", file.path().to_str().unwrap()]].concat()).await;
        assert!(shown.status.success(), "{command}: {shown:?}");
    }
}
