//! A change of policies that makes them deny.

use super::observe::{SOON, repeating};
use super::prometheus::Prometheus;
use crate::support::daemon::{Daemon, Settings};
use crate::support::{eventually, hold};

const ALERT: &str = "QuorateDeniesAfterChange";
/// `logins` always denies. `anonymous` would, but for the last line.
const POLICIES: &str = "policies:
  - { name: logins, domain: logins, match: [ { key: k } ], limit: { rate: 1/h }, mode: split }
  - { name: pace, domain: pace, match: [ { key: k } ], limit: { rate: 100000/s }, mode: split }
  - { name: anonymous, domain: site, match: [ { key: k } ], limit: { rate: 1/h }, mode: split }
  - { name: campus, domain: site, match: [ { key: k } ], replaces: [anonymous], unlimited: true }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_alert_names_the_version_that_made_a_changed_and_an_unchanged_policy_deny() {
    let daemon = Daemon::start(Settings { redis: None, ..Settings::alone("", POLICIES) }).await;
    let (api, prometheus) = (daemon.api(), Prometheus::start(std::slice::from_ref(&daemon)).await);
    let traffic = async || {
        for domain in ["logins", "pace", "site"] {
            api.check(domain, &[("k", "7")], 1).await;
        }
    };
    let finds = async |query: &str, count: usize| {
        eventually(query, SOON, || async {
            let series = prometheus.series(query).await;
            hold(series.len() == count, || format!("{series:?}"))
        })
        .await;
    };
    let push = async {
        finds(r#"rate(quorate_decisions_total{reason="over_limit"}[10s] offset 10s) > 1"#, 1).await;
        let (kept, _) = POLICIES.split_once("  - { name: campus").expect("the last line");
        let applied = daemon.admin().put_yaml("/v1/policies", &kept.replace("100000/s", "1/h")).await;
        assert_eq!(applied.expect("an answer").status, 200);
        let version = daemon.state().await.expect("its state")["policies_version"].take();
        let firing = format!(r#"ALERTS{{alertname="{ALERT}",alertstate="firing",version="{version}""#);
        for policy in ["pace", "anonymous"] {
            finds(&format!(r#"{firing},policy="{policy}"}}"#), 1).await;
        }
    };
    repeating(traffic, push).await;
    let blamed = format!(r#"count_over_time(ALERTS{{alertname="{ALERT}",alertstate="firing"}}[1h])"#);
    let blamed = prometheus.series(&blamed).await;
    assert!(blamed.iter().all(|alert| alert["metric"]["policy"] != "logins"), "{blamed:?}");
}
