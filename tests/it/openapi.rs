//! The OpenAPI documents of the manual against a real daemon.

use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::file;
use serde_json::Value;

#[tokio::test]
async fn the_openapi_documents_are_those_that_the_daemon_serves() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), "policies: []")).await;
    for (name, listener, port) in [("decisions", daemon.api(), 8_000), ("admin", daemon.admin(), 8_003)] {
        let served = listener.get("/v1/openapi.json").await.expect("an answer");
        let path = format!("docs/reference/openapi/{name}.json");
        assert_eq!(served.must_have("content-type"), "application/json");
        assert!(
            served.json() == serde_json::from_str::<Value>(&file(&path)).expect("JSON"),
            "while `quorate dev` runs: curl localhost:{port}/v1/openapi.json >{path}"
        );
    }
}
