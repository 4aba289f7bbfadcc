//! Who takes a shared bucket.

use super::fixture::SOON;
use crate::support::browser::Browser;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use serde_json::json;

const POLICIES: &str = "
policies:
  - { name: provider, domain: api, match: [{ key: provider }], limit: { rate: 2000000/h }, mode: strict,
      yield: [{ key: class, value: batch }], fair_by: customer, pause_max: 1h }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_bucket_s_page_shows_its_tenants_and_its_pause() {
    let redis = Redis::start().await;
    let (daemon, browser) =
        tokio::join!(Daemon::start(Settings::alone(&redis.url(), POLICIES)), Browser::start());
    for (customer, class, requests) in [("nightly", "batch", 12), ("<b>acme</b>", "live", 3)] {
        for _ in 0..requests {
            daemon
                .api()
                .check("api", &[("provider", "p"), ("customer", customer), ("class", class)], 100_000)
                .await;
        }
    }
    let pause = json!({ "domain": "api", "attributes": { "provider": "p" }, "for_ms": 3_600_000 });
    assert_eq!(daemon.api().post("/v1/pause", &pause).await.unwrap().status, 200);
    let bucket = daemon.admin().get("/v1/buckets/provider?provider=p").await.unwrap().json();
    let page = format!("console#/buckets/provider/{}", bucket["bucket"].as_str().unwrap());
    browser.open(&format!("{}/{page}", daemon.admin().url())).await;
    browser.shows(".tenants tbody tr:first-child", "class=batch", SOON).await;
    browser.shows(".tenants tbody tr:last-child", "<b>acme</b>", SOON).await;
    browser.shows(".bucket-result .badge", "paused for", SOON).await;
    browser.picture("tenants").await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}
