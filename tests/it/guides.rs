//! The guides *Share a provider's limit* and *Protect logins*, command by command.

use crate::support::guide;
use std::collections::BTreeMap;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_in_each_region_gets_its_turns() {
    let printed = guide::follow(include_str!("../../docs/provider.md")).await;
    let mut calls = BTreeMap::<&str, u32>::new();
    for region in printed.lines().filter_map(|line| line.strip_suffix(" calls the provider")) {
        *calls.entry(region).or_default() += 1;
    }
    assert_eq!(calls.into_values().collect::<Vec<_>>(), [3, 3, 3], "{printed}");
}
