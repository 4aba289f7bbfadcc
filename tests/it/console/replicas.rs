//! The console lists a region's daemons and shows their sum.

use super::fixture::{Fixture, SOON};
use crate::support::daemon::Daemon;
use crate::support::load::{History, LoadSpec, Steady};
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn shows_the_replicas_of_another_region_as_they_come_and_go() {
    let fixture = Fixture::start().await;
    let replica = |name: &str| {
        let mut settings = fixture.cluster.daemons[1].replica_settings();
        settings.more = format!("name: '{name}'\ndrain_wait: 2m\n");
        Daemon::start(settings)
    };
    let (busy, mut leaving) = tokio::join!(replica("quorate-replica-7d9c6b5f4-x2k8p"), replica("edge-2"));
    let spec = LoadSpec::new("replica", "api", &[("tenant", "only-on-a-replica")]);
    let _load = Steady::start(&spec, &[busy.api()], &[20], &History::default());
    let (browser, summary) = (&fixture.browser, "[data-region=eu-west] .daemons summary");
    browser.resize(1280, 800).await;
    browser.open(&fixture.console(0)).await;
    browser.shows(summary, "2 replicas", SOON).await;
    browser.shows("table", "tenant=only-on-a-replica", SOON).await;
    browser.click(summary, "2 replicas").await;
    browser.shows(".daemons[open] li", "x2k8p", SOON).await;

    leaving.signal(Signal::TERM);
    browser.shows(summary, "1 not ready", SOON).await;
    browser.shows(".daemons[open] li:has(.warn)", "edge-2", SOON).await;
    fixture.pictures("overview-replicas").await;
    leaving.kill();
    browser.shows(summary, "1 replica", SOON).await;
    assert_eq!(browser.texts(".daemons").await.len(), 1, "regions without replicas have no list");
    fixture.no_complaints().await;
}
