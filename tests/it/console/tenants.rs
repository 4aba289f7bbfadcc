//! Who takes a shared bucket, and the traffic that amounts alone would hide: pauses, denials and meters.

use super::fixture::{AWKWARD, SOON, shows_rate};
use crate::support::browser::Browser;
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::redis::Redis;
use serde_json::json;

const POLICIES: &str = "
policies:
  - { name: provider, domain: api, match: [{ key: provider }], limit: { rate: 2000000/h }, mode: strict,
      yield: [{ key: class, value: batch }], fair_by: customer, pause_max: 1h }
  - { name: own, domain: own, match: [{ key: customer }], customer_key: customer, limit: { rate: 1/d }, mode: strict }
  - { name: dollars, domain: dollars, match: [{ key: customer }], limit: { rate: 9000000/s }, mode: strict,
      unit: { symbol: $, per: 1000000 } }
  - { name: meter, domain: meter, match: [{ key: customer }], unlimited: true, usage: { per: day, keep: 40d } }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn shows_a_bucket_s_tenants_and_lists_pauses_denied_buckets_and_meters() {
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

    let (apis, history) = ([daemon.api()], History::default());
    // The policy in dollars moves the most tokens.
    let load = [("api", AWKWARD, 3), ("own", AWKWARD, 3), ("meter", AWKWARD, 3), ("dollars", "quiet", 15)];
    let _load = load.map(|(domain, customer, rate)| {
        let spec = LoadSpec::new(domain, domain, &[("provider", "p"), ("customer", customer)]);
        Steady::start(&spec, &apis, &[rate], &history)
    });
    browser.resize(1280, 800).await;
    browser.click("nav a", "Overview").await;
    browser.shows("[aria-label='Paused buckets']", "provider=p", SOON).await;
    shows_rate(&browser, "[aria-label='Policy provider'] .denials b").await;
    shows_rate(&browser, "[aria-label='Policy meter'] .now > :first-child b").await;
    let page = browser.texts("main").await.concat();
    assert!(!page.contains("over the limit"), "a pause denies within it: {page}");
    let denying = "[aria-label='Hottest buckets'] tbody tr:nth-child(-n+2)";
    browser.shows(denying, &format!("{AWKWARD}\town"), SOON).await;
    for row in ["customer=quiet\tdollars".to_owned(), format!("{AWKWARD}\tmeter")] {
        browser.shows("[aria-label='Hottest buckets'] tr", &row, SOON).await;
    }
    browser.shows("[aria-label='Hottest buckets'] .badge", "paused", SOON).await;
    browser.picture("pauses").await;
    browser.click("[aria-label='Paused buckets'] a", "provider=p").await;
    browser.shows("#bucket", "provider=p", SOON).await;
    browser.shows("[aria-label='When and why it was denied']", "a caller had paused its limit", SOON).await;

    browser.run("location.hash = `#/customers/${encodeURIComponent(arguments[0])}`", json!([AWKWARD])).await;
    browser.shows(".last-denial li:first-child", "by provider: a caller had paused", SOON).await;
    browser.shows(".last-denial li:last-child", "by own: the cost did not fit", SOON).await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}
