//! The console shows the cluster and follows failures live.

use super::fixture::{Fixture, HOSTILE, SOON};
use crate::support::cluster::REGIONS;
use serde_json::json;
use std::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn shows_the_cluster_and_follows_a_partition_without_a_reload() {
    let mut fixture = Fixture::start().await;
    let leader = fixture.cluster.agreed_leader(SOON, &[0, 1, 2]).await;
    let (here, alone) = ((leader + 1) % 3, (leader + 2) % 3);
    let browser = &fixture.browser;
    browser.resize(1280, 800).await;
    browser.open(&fixture.console(here)).await;
    browser.run("window.loadedOnce = true", json!([])).await;

    for (region, name) in REGIONS.iter().enumerate() {
        fixture.shows_health(region, "Healthy", SOON).await;
        browser.shows(&format!("[data-region='{name}']"), "Redis", SOON).await;
    }
    browser.shows(&format!("[data-region='{}']", REGIONS[leader]), "Leader", SOON).await;
    browser.shows(&format!("[data-region='{}']", REGIONS[here]), "You are here", SOON).await;
    browser.shows(".policy", "limit 40/s × 2 buckets", SOON).await;
    browser.shows(".policy .bar + .legend", "free pool", SOON).await;
    browser.shows(".idle", "exports", SOON).await;
    browser.shows("table", "tenant=42", SOON).await;
    fixture.pictures("overview-load").await;

    let numbers = json!([[0.25, 7, 950, 9_999, 10_000, 100_000, 950_000, 1_500_000, 100_000_000]]);
    let script =
        "return import('/console/format.js').then((format) => arguments[0].map((n) => format.count(n)))";
    let wanted = json!(["0.25", "7", "950", "9,999", "10k", "100k", "950k", "1.5M", "100M"]);
    assert_eq!(browser.run(script, numbers).await, wanted, "no zero is lost that counts");

    // A caller's value is not parsed as markup.
    browser.shows("table", HOSTILE, SOON).await;
    let made = browser.run("return document.querySelectorAll('main img').length", json!([])).await;
    assert_eq!((made, browser.run("return document.title", json!([])).await), (json!(0), json!("Quorate")));

    fixture.go("#/policies/requests").await;
    browser.shows("h1", "requests", SOON).await;
    browser.shows(".promise", "at most 40 + 40 T tokens", SOON).await;
    for region in REGIONS {
        browser.shows("section[aria-labelledby=cutoff] table", region, SOON).await;
    }
    fixture.pictures("policy-load").await;
    fixture.no_complaints().await;

    fixture.go("#/").await;
    fixture.cluster.cut_off(alone);
    let cut = Instant::now();
    fixture.shows_health(alone, "Cut off", SOON).await;
    println!("the page shows the partition {:?} after the line was cut", cut.elapsed());
    browser.shows("[data-banner=away]", REGIONS[alone], SOON).await;
    let silent = format!("[data-region='{}'].silent", REGIONS[alone]);
    browser.shows(&silent, "last heard", SOON).await;
    assert_eq!(fixture.health(here).await, "Healthy");
    fixture.pictures("overview-partition").await;
    fixture.go("#/policies/requests").await;
    browser.shows("section[aria-labelledby=cutoff] tr.silent", REGIONS[alone], SOON).await;
    fixture.pictures("policy-partition").await;
    fixture.go("#/events").await;
    browser.shows(".events li.warn", &format!("{} does not answer", REGIONS[alone]), SOON).await;
    fixture.pictures("events-partition").await;
    let loaded = browser.run("return window.loadedOnce", json!([])).await;
    assert_eq!(loaded, json!(true), "the page was not loaded again");

    // The view from the partitioned region.
    browser.open(&fixture.console(alone)).await;
    browser.shows("[data-banner=quorum]", "No quorum", SOON).await;
    fixture.shows_health(alone, "Cut off", SOON).await;
    fixture.shows_health(here, "No answer", SOON).await;
    fixture.pictures("overview-inside-partition").await;
    fixture.cluster.heal(alone);
    for region in 0..3 {
        fixture.shows_health(region, "Healthy", 2 * SOON).await;
    }
    fixture.no_complaints().await;

    // A store fails, then a daemon.
    fixture.cluster.redis[here].kill();
    fixture.shows_health(here, "Store away", SOON).await;
    fixture.browser.shows("[data-banner]", REGIONS[here], SOON).await;
    fixture.cluster.redis[here].up().await;
    fixture.shows_health(here, "Healthy", 2 * SOON).await;
    fixture.go("#/events").await;
    fixture.browser.shows(".events li", &format!("{} has its store again", REGIONS[here]), SOON).await;
    fixture.go("#/").await;
    fixture.browser.run("window.loadedOnce = true", json!([])).await;
    fixture.cluster.daemons[alone].kill();
    fixture.browser.shows("[data-banner=line]", "Connection lost", SOON).await;
    fixture.pictures("overview-lost").await;
    fixture.cluster.daemons[alone].spawn();
    fixture.cluster.daemons[alone].ready().await;
    fixture.browser.shows(".line", "Live", 2 * SOON).await;
    assert_eq!(fixture.browser.run("return window.loadedOnce", json!([])).await, json!(true));
}
