//! Customers' names are neither shown without the token, nor changed on their way in.

use super::fixture::{PLAN, start, write};
use crate::customers::fixture::{put, spend};
use crate::customers::reading::TOKEN;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::command;
use serde_json::json;

#[tokio::test]
async fn with_an_admin_token_nothing_that_answers_without_it_names_a_tenant() {
    const KEY: &str = "sk-live-4711";
    let (redis, more) = (Redis::start().await, format!("admin_token: {TOKEN}\n"));
    let daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), PLAN) }).await;
    let (admin, bearer) = (daemon.admin(), format!("Bearer {TOKEN}"));
    eventually("the state names the busiest tenant", HANG, || async {
        spend(&daemon.api(), ("plan", KEY), 1).await;
        let answer = admin.get_with("/v1/state", &[("authorization", &bearer)]).await?;
        hold(answer.text.contains(KEY), || answer.text)
    })
    .await;

    let document = admin.get("/v1/openapi.json").await.unwrap().json();
    let mut open = Vec::new();
    for (path, _) in document["paths"].as_object().unwrap().iter().filter(|(_, of)| of["get"].is_object()) {
        let answer = admin.get(path).await.unwrap();
        assert!(!answer.text.contains(KEY), "{path}: {}", answer.text);
        open.extend((answer.status != 401).then_some(path.as_str()));
    }
    open.sort_unstable();
    let anonymous = [
        "/healthz",
        "/metrics",
        "/readyz",
        "/v1/fail-open",
        "/v1/log-filter",
        "/v1/openapi.json",
        "/v1/regions",
    ];
    assert_eq!(open, anonymous);
    assert_eq!(command(&daemon, &["status", "--ready"]).await.0, Some(0), "the image's health check");
}

#[tokio::test]
async fn an_import_changes_no_name_and_reads_a_billing_system_s_export() {
    let (_redis, daemon) = start(PLAN).await;
    let stray = write(&daemon, "stray.csv", ["name\nMüller\n".as_bytes(), b"caf\xe9\n"].concat());
    let (code, told) = command(&daemon, &["customers", "import", &stray]).await;
    assert!(code == Some(1) && told.contains("stray.csv:3") && told.contains("--encoding"), "{told}");

    let export =
        write(&daemon, "export.csv", b"Our customers\r\n\r\nName,Plan,Anchor\r\ncaf\xe9,PRO,17 Mar 2026\r\n");
    let (code, told) = command(&daemon, &["customers", "import", &export, "--encoding", "latin1"]).await;
    assert_eq!(code, Some(0), "{told}");
    let all = daemon.admin().get("/v1/customers").await.unwrap().json();
    let [only] = &all["customers"].as_array().unwrap()[..] else { panic!("{all}") };
    assert_eq!([&only["name"], &only["plan"], &only["anchor"]], ["café", "pro", "2026-03-17T00:00:00Z"]);
}

#[tokio::test]
async fn redacting_the_key_of_registered_customers_is_refused() {
    let (_redis, mut daemon) = start(PLAN).await;
    put(&daemon.admin(), "acme", json!({ "plan": "pro" })).await;
    assert!(daemon.stop().await.success());
    let file = std::fs::read_to_string(daemon.config_file()).unwrap();
    write(&daemon, "region.yaml", format!("{file}redact: [customer]\n"));
    daemon.spawn();
    assert!(!daemon.ended(HANG).await.success());
    assert!(daemon.log().contains("`customer`"), "{}", daemon.log());

    write(&daemon, "region.yaml", file);
    daemon.spawn();
    daemon.ready().await;
    spend(&daemon.api(), ("plan", "acme"), 5_000).await;
}
