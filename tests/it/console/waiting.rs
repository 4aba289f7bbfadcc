//! The console, `status` and the metrics agree on how many decisions waited, on members and replicas.

use super::fixture::SOON;
use crate::support::browser::Browser;
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, quorate};
use crate::support::{eventually, hold};

/// Each region has a reserve of 10, and nothing refills during the test.
const POLICIES: &str = "
policies:
  - { name: tokens, domain: api, match: [ { key: tenant } ], limit: { rate: 6/d, burst: 600 }, mode: strict }
";

/// Sends one request each for new tenants: `small` that a reserve covers, and one that needs a lease.
async fn send(api: &Api, prefix: &str, small: usize) {
    for (tenant, cost) in std::iter::repeat_n(1, small).chain([50]).enumerate() {
        let answer = api.check("api", &[("tenant", &format!("{prefix}-{tenant}"))], cost).await;
        assert_eq!(answer.status, 200, "{}", answer.text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn shows_the_share_of_decisions_made_without_waiting() {
    let plan = Plan { policies: POLICIES.to_owned(), env: Plan::patient(), ..Plan::default() };
    let (cluster, browser) = tokio::join!(Cluster::start(plan), Browser::start());
    let replica = Daemon::start(cluster.daemons[1].replica_settings()).await;
    let admin = cluster.daemons[2].admin().url();
    browser.resize(1280, 800).await;
    browser.open(&format!("{admin}/console")).await;
    let of_region = |region: usize| format!("[data-region={}] .without-waiting", REGIONS[region]);
    browser.shows(&of_region(0), "–", SOON).await;

    send(&cluster.daemons[0].api(), "member", 9).await;
    send(&replica.api(), "replica", 3).await;

    browser.shows(&of_region(0), "90%", SOON).await;
    browser.shows(&of_region(1), "75%", SOON).await;
    browser.shows(".policy", "85.7% decided without waiting", SOON).await;
    browser.picture("overview-waiting").await;
    browser.click(".policy a", "tokens").await;
    eventually("the policy's page has each region and their sum", SOON, || async {
        let cells = browser.texts("section[aria-labelledby=waiting] td").await;
        let mut rows: Vec<String> = cells.chunks(3).map(|row| row.join(" ")).collect();
        let together = rows.pop().unwrap_or_default();
        rows.sort();
        hold(rows == ["75% 4 1", "90% 10 1", "– 0 0"] && together == "85.7% 14 2", || format!("{cells:?}"))
    })
    .await;
    browser.picture("policy-waiting").await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());

    let status = String::from_utf8(quorate(&["status", "--admin", &admin]).await.stdout).expect("text");
    assert!(status.contains("tokens           85.7% decided without waiting; 2 of 14 waited"), "{status}");
    for (daemon, waited) in [(&cluster.daemons[0], 1), (&cluster.daemons[1], 0), (&replica, 1)] {
        let text = daemon.admin().get("/metrics").await.expect("an answer").text;
        let mut lines = text.lines().filter(|line| line.starts_with("quorate_decisions_waited_total{"));
        let line = lines.find(|line| line.contains("tokens"));
        assert!(line.is_some_and(|line| line.ends_with(&format!("\"tokens\"}} {waited}"))), "{line:?}");
    }
}
