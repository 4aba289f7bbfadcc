//! The console's event stream.

use super::fixture::{Fixture, SOON};
use crate::support::cluster::REGIONS;
use crate::support::{eventually, hold};
use serde_json::{Value, json};

/// Checks the raw server-sent events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn events_arrive_promptly_and_a_reconnecting_reader_misses_none() {
    let fixture = Fixture::start_without_browser().await;
    let (cluster, leader) = (&fixture, fixture.agreed_leader(SOON, &[0, 1, 2]).await);
    let here = (leader + 1) % 3;
    // Only a peer that has answered can stop answering.
    eventually("both peers answer", SOON, || async {
        let state = cluster.daemons[here].state().await?;
        let peers = state["peers"].as_array().into_iter().flatten();
        hold(peers.filter(|peer| peer["reachable"] == true).count() == 2, || state.to_string())
    })
    .await;
    let url = format!("{}/v1/events", cluster.daemons[here].admin().url());
    let first = read_events(&url, None, |all| all.contains("event: patch")).await;
    assert!(first.contains("event: state\nid: "), "{first}");
    let id = first.lines().rev().find_map(|line| line.strip_prefix("id: ")).expect("an id").to_owned();
    cluster.cut_off((leader + 2) % 3);
    let back = read_events(&url, Some(&id), |all| all.contains("does not answer")).await;
    assert!(!back.contains("event: state"), "it goes on where it was: {back}");
    let event =
        back.lines().find(|line| line.contains("does not answer")).and_then(|l| l.strip_prefix("data: "));
    let event: Value = serde_json::from_str(event.expect("data")).expect("JSON");
    assert_eq!((&event["kind"], &event["level"]), (&json!("peer"), &json!("warn")));
    assert_eq!(event["region"], json!(REGIONS[(leader + 2) % 3]));
}

/// Reads a stream of events until `enough`.
async fn read_events(url: &str, last: Option<&str>, enough: impl Fn(&str) -> bool) -> String {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().no_proxy().build().expect("an HTTP client");
    let mut request = client.get(url);
    if let Some(id) = last {
        request = request.header("last-event-id", id);
    }
    let mut answer = request.send().await.expect("the stream opens");
    assert_eq!(answer.headers()["content-type"], "text/event-stream");
    let mut all = String::new();
    let read = async {
        while !enough(&all) {
            let chunk = answer.chunk().await.expect("the stream goes on").expect("the stream goes on");
            all.push_str(&String::from_utf8_lossy(&chunk));
        }
    };
    let in_time = tokio::time::timeout(SOON, read).await.is_ok();
    assert!(in_time, "not within {SOON:?}: {all}");
    all
}
