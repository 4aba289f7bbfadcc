//! A quota after data loss and after a change of mode, on a phone.

use super::fixture::SOON;
use crate::support::browser::Browser;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;
use serde_json::json;

const POLICIES: &str = "
policies:
  - { name: plan, domain: api, match: [{ key: tenant }], limit: { quota: 1000, per: year }, mode: strict, reserve: 30% }
";
/// The tabs and cells that reach beyond the screen.
const CUT_OFF: &str = "return [...document.querySelectorAll('nav a, th, td')]
    .filter((element) => element.getBoundingClientRect().right > innerWidth).map((element) => element.innerText)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn shows_what_a_quota_withholds_and_who_gave_it_back() {
    let redis = Redis::start().await;
    let (daemon, browser) =
        tokio::join!(Daemon::start(Settings::alone(&redis.url(), POLICIES)), Browser::start());
    let go = async |hash: &str| browser.run("location.hash = arguments[0]", json!([hash])).await;
    browser.resize(375, 800).await;
    browser.open(&format!("{}/console", daemon.admin().url())).await;
    redis.cli(&["FLUSHALL"]).await;
    browser.shows(".banner", "plan withholds up to 300 of 1", SOON).await;
    daemon.api().check("api", &[("tenant", "42")], 5).await;
    browser.shows("table", "tenant=42", SOON).await;
    assert_eq!(browser.run(CUT_OFF, json!([])).await, json!([]));
    go("#/policies/plan").await;
    browser.shows("h3", "Quota of the buckets with demand", SOON).await;
    browser.shows(".window-end", "The running window ends at", SOON).await;

    eventually("it is given back", SOON, || async {
        let (code, told) =
            command(&daemon, &["withheld", "give-back", "--all", "--reason", "a\u{202e}b"]).await;
        hold(code == Some(0), || told)
    })
    .await;
    go("#/events").await;
    browser.shows(".events", "given back", SOON).await;
    browser.shows(".events", r"a\u202eb", SOON).await;
    eventually("the banner is gone", SOON, || async {
        let banners = browser.texts(".banner").await.concat();
        hold(!banners.contains("withholds"), || banners)
    })
    .await;

    let split = POLICIES.replace("strict, reserve: 30%", "split");
    let answer = daemon.admin().put_yaml("/v1/policies", &split).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.text);
    go("#/policies/plan").await;
    browser.shows(".next-window", "plan stays strict", SOON).await;
    browser.shows(".promise", "goes on with its reserve", SOON).await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}
