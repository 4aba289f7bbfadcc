//! Changing the policies of a running region.

use super::fixture::{admitted_of, one_policy, region};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::{eventually, hold};
use std::time::{Duration, Instant};

#[tokio::test]
#[ignore = "long"]
async fn raising_a_burst_adds_capacity_but_no_tokens() {
    for mode in ["split", "strict"] {
        let policies =
            |burst: u32| one_policy(&format!("{{ rate: 1/d, burst: {burst} }}"), &format!("mode: {mode}"));
        let (_redis, daemon) = region(&policies(10), "").await;
        let before = admitted_of(&daemon, "7", 50).await;
        assert!((9..=10).contains(&before), "{mode}: {before} of 10");
        let put = daemon.admin().put_yaml("/v1/policies", &policies(20)).await.expect("an answer");
        assert_eq!(put.status, 200, "{mode}: {}", put.text);
        let after = admitted_of(&daemon, "7", 10).await;
        assert!(before + after <= 10, "{mode}: {before} and then {after} of a burst of 10");
        assert_eq!(
            daemon.api().check("api", &[("tenant", "8")], 0).await.status,
            200,
            "{mode}: it still decides"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_raised_share_applies_once_the_change_has_settled() {
    let policies = |rate: u32| one_policy(&format!("{{ rate: {rate}/s, burst: {rate} }}"), "mode: split");
    let (_redis, daemon) = region(&policies(5), "").await;
    let (history, ask) = (History::default(), LoadSpec::new("busy", "api", &[("tenant", "7")]));
    let _load = Steady::start(&ask, &[daemon.api()], &[60], &history);
    let put = daemon.admin().put_yaml("/v1/policies", &policies(40)).await.expect("an answer");
    assert_eq!(put.status, 200, "{}", put.text);
    // Without a pool the whole limit is this region's share. It grows once all leases under the old policy
    // have expired.
    eventually("the raised part is in use", Duration::from_secs(30), || async {
        let now = Instant::now();
        let from = now.checked_sub(Duration::from_secs(2)).unwrap_or(now);
        let admitted = history.admitted_in("busy", 0, from, now);
        hold(admitted >= 70, || {
            format!("{admitted} in two seconds; by second:\n{}", history.by_second("busy"))
        })
    })
    .await;
    Bound::per_second(40, 40).must_hold(&history.admitted("busy"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_new_rate_takes_effect_on_a_bucket_in_use_without_a_free_burst() {
    let policies =
        |rate: u32| one_policy(&format!("{{ rate: {rate}/s, burst: 10 }}"), "mode: strict, wait: 1s");
    let (_redis, daemon) = region(&policies(5), "").await;
    let (history, ask) = (History::default(), LoadSpec::new("busy", "api", &[("tenant", "7")]));
    let _load = Steady::start(&ask, &[daemon.api()], &[80], &history);
    let calm = LoadSpec::new("calm", "api", &[("tenant", "8")]);
    let _calm = Steady::start(&calm, &[daemon.api()], &[2], &history);
    tokio::time::sleep(Duration::from_secs(3)).await;
    Bound::per_second(5, 10).must_hold(&history.admitted("busy"));

    let put = daemon.admin().put_yaml("/v1/policies", &policies(50)).await.expect("an answer");
    assert_eq!(put.status, 200, "{}", put.text);
    // A raise waits until all leases under the old policy have expired.
    eventually("the higher rate is in force", Duration::from_secs(30), || async {
        let now = Instant::now();
        let admitted =
            history.admitted_in("busy", 0, now.checked_sub(Duration::from_secs(2)).unwrap_or(now), now);
        hold(admitted >= 90, || format!("{admitted} in two seconds at 50/s"))
    })
    .await;
    Bound::per_second(50, 10).must_hold(&history.admitted("busy"));

    let put = daemon.admin().put_yaml("/v1/policies", &policies(5)).await.expect("an answer");
    assert_eq!(put.status, 200, "{}", put.text);
    let cut = Instant::now();
    // The region shrinks a lease granted under the higher rate within a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let in_force = Instant::now();
    tokio::time::sleep(Duration::from_secs(4)).await;
    let seconds = || history.by_second("busy");
    let all = history.admitted("busy");
    Bound::per_second(50, 10).must_hold(&all);
    let since: Vec<_> = all.into_iter().filter(|a| a.sent > in_force).collect();
    Bound::per_second(5, 10).must_hold(&since);
    assert!((16..=30).contains(&since.len()), "{} in 4 s at 5/s; by second:\n{}", since.len(), seconds());
    let spurious = history.count("calm", None, 429, cut - Duration::from_secs(60), Instant::now());
    assert_eq!(spurious, 0, "a tenant far below either rate is never denied");
}

#[tokio::test]
#[ignore = "long"]
async fn a_misspelt_key_is_refused_with_its_location_and_the_old_policies_stay() {
    let (_redis, daemon) = region(&one_policy("{ rate: 1/d, burst: 5 }", "mode: split"), "").await;
    let before = daemon.state().await.expect("the state")["policies_version"].clone();
    let wrong =
        "policies:\n  - name: p\n    domain: api\n    match: [ { key: tenant } ]\n    unlimied: true\n";
    let refused = daemon.admin().put_yaml("/v1/policies", wrong).await.expect("an answer");
    assert!([400, 422].contains(&refused.status), "{} {}", refused.status, refused.text);
    assert!(refused.text.contains("5:5") && refused.text.contains("unlimied"), "{}", refused.text);
    assert_eq!(daemon.state().await.expect("the state")["policies_version"], before);
    assert_eq!(admitted_of(&daemon, "7", 8).await, 5, "what ran before still runs");
}
