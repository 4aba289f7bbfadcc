//! Denials within the limit, and requests that match nothing, show in the console and in `status`.

use super::fixture::{HOSTILE, SOON, shows_rate};
use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use serde_json::json;

const POLICIES: &str = "
policies:
  - { name: api, domain: api, match: [{ key: customer }], limit: { rate: 100/s }, mode: strict, reserve: 3%,
      on_partition: reserve }
  - { name: logins, domain: auth, match: [{ key: account }], limit: { rate: 3/s }, mode: split }
";

async fn status_says(daemon: &Daemon, text: &str) -> String {
    eventually(&format!("status says {text}"), SOON, || async {
        let printed = quorate(&["status", "--admin", &daemon.admin().url()]).await.stdout;
        let printed = String::from_utf8(printed).expect("text");
        hold(printed.contains(text), || printed.clone()).map(|()| printed)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_cut_off_region_says_that_it_denies_within_the_limit_and_what_serves_them() {
    let plan = Plan { policies: POLICIES.to_owned(), ..Plan::default() };
    let (cluster, browser) = tokio::join!(Cluster::start(plan), Browser::start());
    let (alone, history) = (&cluster.daemons[0], History::default());
    let replica = Daemon::start(alone.replica_settings()).await;
    let _guesses = Steady::start(
        &LoadSpec::new("logins", "auth", &[("account", "ada")]),
        &[alone.api()],
        &[10],
        &history,
    );
    browser.resize(1280, 800).await;
    browser.open(&format!("{}/console", alone.admin().url())).await;
    let (api, logins) = ("[aria-label='Policy api']", "[aria-label='Policy logins']");
    shows_rate(&browser, &format!("{logins} .denials b")).await;
    assert_eq!(
        browser.texts(".denies, [data-banner^=denials]").await,
        Vec::<String>::new(),
        "all are the tenant's"
    );

    cluster.cut_off(0);
    browser.shows("[data-banner=quorum]", "cannot reach", SOON).await;
    let _within_the_limit = Steady::start(
        &LoadSpec::new("api", "api", &[("customer", "acme")]),
        &[replica.api()],
        &[30],
        &history,
    );
    let banner = "[data-banner^=denials]";
    for text in ["to api that are within the limit. To serve them", "quorate fail-open --for 1h"] {
        browser.shows(banner, text, SOON).await;
    }
    browser.shows(api, "on_partition: reserve", SOON).await;
    browser.shows(&format!("{api} .denies"), "within the limit", SOON).await;
    assert_eq!(browser.texts(&format!("{logins} .denies")).await, Vec::<String>::new());
    let health =
        "return arguments[0].map((name) => document.querySelector(`[data-region='${name}']`).dataset.health)";
    assert_eq!(browser.run(health, json!([REGIONS])).await, json!(["Cut off", "No answer", "No answer"]));
    let cards = browser.texts(&format!("{api}, [data-region='{}']", REGIONS[0])).await.concat();
    assert!(!cards.contains("without waiting"), "{cards}");
    browser.picture("overview-lawful-denials").await;
    let status = status_says(alone, "to `api` that are within the limit. To serve them").await;
    assert!(!status.contains("decided without waiting"), "{status}");

    let admin = alone.admin().url();
    let opened = quorate(&["fail-open", "--for", "1h", "--reason", "a test", "--admin", &admin]).await;
    assert!(opened.status.success(), "{opened:?}");
    eventually("the advice has ended the denials", 2 * SOON, || async {
        let shown = browser.texts(banner).await;
        hold(shown.is_empty(), || shown.concat())
    })
    .await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn requests_that_match_nothing_are_logged_once_and_shown_until_the_policies_change() {
    let redis = Redis::start().await;
    let (daemon, browser) =
        tokio::join!(Daemon::start(Settings::alone(&redis.url(), POLICIES)), Browser::start());
    let replica = Daemon::start(daemon.replica_settings()).await;
    for _ in 0..20 {
        assert_eq!(daemon.api().check("apii", &[("customer", "s3cret")], 1).await.status, 200);
        assert_eq!(replica.api().check("api", &[("tenant", "s3cret")], 1).await.status, 200);
    }
    assert_eq!(daemon.api().check("api", &[(HOSTILE, "s3cret")], 1).await.status, 200);
    let status = status_says(
        &daemon,
        "`tenant` match no policy and pass unlimited (20 so far): its policies match `customer",
    )
    .await;
    assert!(status.contains("(20 so far): no policy has this domain; did you mean `api`?"), "{status}");
    browser.open(&format!("{}/console", daemon.admin().url())).await;
    for text in ["requests to apii with the keys customer match no policy", "<img src=x"] {
        browser.shows("[data-banner^=warning]", text, SOON).await;
    }
    let logs = daemon.log() + &replica.log();
    assert!(logs.matches("matches no policy").count() == 3 && !(status + &logs).contains("s3cret"), "{logs}");

    let fixed = POLICIES.replace("key: customer", "key: tenant");
    assert_eq!(daemon.admin().put_yaml("/v1/policies", &fixed).await.unwrap().status, 200);
    eventually("the warnings have ended", SOON, || async {
        let shown = browser.texts("[data-banner^=warning]").await;
        hold(shown.is_empty(), || shown.concat())
    })
    .await;
}
