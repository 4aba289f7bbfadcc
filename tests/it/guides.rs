//! The guides *Share a provider's limit* and *Protect logins*, command by command.

use crate::support::{HANG, guide};
use std::collections::BTreeMap;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_yields_a_pause_holds_and_each_worker_gets_its_turns() {
    let printed = guide::follow(include_str!("../../docs/provider.md")).await;
    let reasons: Vec<_> = printed.lines().filter(|line| !line.contains([' ', '{'])).collect();
    assert_eq!(reasons, ["yielded", "ok", "paused"], "{printed}");
    let mut calls = BTreeMap::<&str, u32>::new();
    for region in printed.lines().filter_map(|line| line.strip_suffix(" calls the provider")) {
        *calls.entry(region).or_default() += 1;
    }
    assert_eq!(calls.into_values().collect::<Vec<_>>(), [3, 3, 3], "{printed}");
}

/// Repeats a charge whose lease is late, and waits for the reset itself where the guide sleeps.
fn for_slow_machines(logins: &str) -> String {
    let until = |condition: &str| {
        format!("for _ in {{1..{}}}; do if {condition}; then break; fi; sleep 1; done;", HANG.as_secs())
    };
    let is_decided =
        until(r#"told=$(curl -sw '%{http_code}' "$@"); [[ $told != *no_lease* || $told = *over_limit* ]]"#);
    let is_reset = until(r#"post 8020 check ada '"cost":0' | grep -q '"remaining":5,'"#);
    let page = logins.replace("curl -sf -o /dev/null", "is_admitted").replace("sleep 2;", &is_reset);
    format!("$ is_admitted() {{ {is_decided} [[ $told = *200 ]]; }}\n{page}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_failed_logins_count_parallel_guesses_get_five_and_a_pause_blocks() {
    let page = for_slow_machines(include_str!("../../docs/logins.md"));
    let printed = guide::follow(&page).await;
    // A command's comment counts its lines, as in `15 locked, 5 wrong`.
    let comments = page.lines().filter_map(|line| line.strip_prefix("$ ")?.split(" # ").nth(1));
    let mut expected = Vec::new();
    for part in comments.flat_map(|comment| comment.split(", ")) {
        let (count, outcome) = part.split_once(' ').expect("a count and a word");
        expected.extend(std::iter::repeat_n(outcome, count.parse().expect("a number")));
    }
    let outcomes: Vec<_> = printed.lines().filter(|line| !line.contains(' ')).collect();
    assert_eq!(outcomes, expected, "{printed}");
}
