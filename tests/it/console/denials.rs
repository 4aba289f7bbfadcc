//! The pages of a policy and of a bucket say who was denied, and whom a shadow would deny.

use super::fixture::{AWKWARD, HOSTILE};
use super::money::{go, open_dialog, reads_well, submit};
use crate::customers::units::alone_with;
use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::Daemon;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::command;
use serde_json::json;

/// Nothing refills while a test runs.
const POLICIES: &str = "
policies:
  - { name: login, domain: login, match: [{ key: user }, { key: device }], limit: { rate: 2/d }, mode: strict, wait: 5s }
  - { name: keys, domain: keys, match: [{ key: secret }], limit: { rate: 2/d }, mode: strict, wait: 5s }
  - { name: trial, domain: api, match: [{ key: customer }], customer_key: customer, limit: { quota: 10, per: year },
      mode: split, shadow: true }
";
const DENIED: &str = "[aria-label='Who was denied'] tbody tr";
const WOULD_DENY: &str = "[aria-label='Would deny'] tbody tr";

async fn ask(daemon: &Daemon, domain: &str, attributes: &[(&str, &str)], times: usize) {
    for _ in 0..times {
        daemon.api().check(domain, attributes, 1).await;
    }
}

async fn open(browser: &Browser, daemon: &Daemon, policy: &str) {
    browser.resize(1280, 800).await;
    browser.open(&format!("{}/console#/policies/{policy}", daemon.admin().url())).await;
}

/// The values of the dialog's fields for keys.
async fn offered(browser: &Browser) -> Vec<String> {
    let script = "return [...document.querySelectorAll('dialog [name^=key]')].map((field) => field.value)";
    serde_json::from_value(browser.run(script, json!([])).await).expect("texts")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_policy_lists_whom_it_denied_and_reset_offers_a_bucket_s_exact_values() {
    let ((_redis, daemon), browser) =
        tokio::join!(alone_with(POLICIES, "redact: [secret]\n"), Browser::start());
    let awkward = [("user", AWKWARD), ("device", "a, device=b")];
    ask(&daemon, "login", &awkward, 9).await;
    ask(&daemon, "login", &[("user", HOSTILE), ("device", "c")], 7).await;
    for number in 0..20 {
        ask(&daemon, "login", &[("user", "Acme"), ("device", &number.to_string())], 3).await;
    }
    ask(&daemon, "keys", &[("secret", "s3cret")], 3).await;

    open(&browser, &daemon, "login").await;
    browser.shows(".record", "It denied 32 requests with over_limit", HANG).await;
    let rows = browser.texts(DENIED).await;
    let first = format!("user={AWKWARD}, device=a, device=b\tover_limit the cost did not fit its limit\t7\t");
    assert!(rows.len() == 20 && rows[0].starts_with(&first) && rows[1].contains(HOSTILE), "{rows:?}");
    assert_eq!(browser.texts("main img, .record .warning").await, [""; 0]);
    browser.click(".record button", "Show more").await;
    browser.shows(&format!("{DENIED}:nth-child(22)"), "user=Acme", HANG).await;
    reads_well(&browser, "denied").await;

    browser.click(".record a", AWKWARD).await;
    browser.shows("[aria-label='When and why it was denied']", "its limit\t7\t", HANG).await;
    browser.shows("#bucket", AWKWARD, HANG).await;
    open_dialog(&browser, "Allow changes").await;
    submit(&browser, &[]).await;
    open_dialog(&browser, "Reset").await;
    assert_eq!(offered(&browser).await, awkward.map(|(_, value)| value));
    submit(&browser, &[("reason", "a test")]).await;
    browser.shows(".notice", "of login was reset to 2 tokens", HANG).await;
    assert_eq!(daemon.api().check("login", &awkward, 1).await.status, 200);

    go(&browser, "#/policies/keys").await;
    browser.shows(DENIED, "secret=#", HANG).await;
    browser.click(".record a", "secret=#").await;
    browser.shows("[aria-label='When and why it was denied']", "its limit\t1\t", HANG).await;
    open_dialog(&browser, "Reset").await;
    submit(&browser, &[("reason", "a test")]).await;
    browser.shows("dialog .problem", "is not the bucket on this page", HANG).await;
    submit(&browser, &[("key 0", "s3cret")]).await;
    browser.shows(".notice", "of keys was reset to 2 tokens", HANG).await;
    assert_eq!(browser.complaints().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_shadow_would_deny_and_shows_how_much_of_its_limit_tenants_ask_for() {
    let ((_redis, daemon), browser) = tokio::join!(alone_with(POLICIES, ""), Browser::start());
    let never_says_denied = async || {
        let page = browser.run("return document.querySelector('main').innerHTML", json!([])).await;
        let page = page.as_str().expect("markup").replace("class=\"denied\"", "").to_lowercase();
        assert!(!page.contains("denied"), "{page}");
    };
    for (customer, times) in [(AWKWARD, 25), ("modest", 4), ("erased", 13)] {
        ask(&daemon, "api", &[("customer", customer)], times).await;
    }
    open(&browser, &daemon, "trial").await;
    browser.shows(".record", "It would deny 18 requests", HANG).await;
    browser.shows(WOULD_DENY, &format!("customer={AWKWARD}\twould deny\t15\t"), HANG).await;
    browser.shows("[aria-label='Busiest tenants'] tr:first-child", "25 per year", HANG).await;
    for share in ["250% of 10", "40% of 10"] {
        browser.shows("[aria-label='Busiest tenants'] .used", share, HANG).await;
    }
    never_says_denied().await;
    reads_well(&browser, "shadow").await;

    let (code, told) = command(&daemon, &["customers", "erase", "erased", "--yes"]).await;
    assert_eq!(code, Some(0), "{told}");
    browser.shows(".record .warning", "3 of them count under no name", HANG).await;
    browser.click(".record a", AWKWARD).await;
    browser.shows(".record .warning", "may count under no name", HANG).await;
    browser.shows(WOULD_DENY, "would deny\t15\t", HANG).await;
    never_says_denied().await;

    // Once it is enforced, its record as a shadow stays apart.
    let enforced = POLICIES.replace(", shadow: true", "");
    let answer = daemon.admin().put_yaml("/v1/policies?max_at_stake=any", &enforced).await.unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text);
    go(&browser, "#/policies/trial").await;
    eventually("it denies", HANG, || async {
        let answer = daemon.api().check("api", &[("customer", "large")], 11).await;
        hold(answer.status == 429, || answer.text.clone())
    })
    .await;
    browser.shows(DENIED, "customer=large", HANG).await;
    browser.shows(WOULD_DENY, AWKWARD, HANG).await;
    assert_eq!(browser.texts(DENIED).await.len(), 1);
    assert_eq!(browser.complaints().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn both_pages_warn_of_a_region_that_does_not_answer() {
    let plan = Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() };
    let (cluster, browser) = tokio::join!(Cluster::start(plan), Browser::start());
    for daemon in &cluster.daemons {
        assert_eq!(daemon.api().check("keys", &[("secret", "ada")], 3).await.status, 429);
    }
    open(&browser, &cluster.daemons[0], "keys").await;
    browser.shows(".record", "It denied 3 requests with over_limit", HANG).await;
    browser.shows(DENIED, REGIONS[2], HANG).await;

    cluster.cut_off(2);
    let missing = format!("{} may be missing", REGIONS[2]);
    browser.shows(".record .warning", &missing, HANG).await;
    browser.shows(DENIED, "secret=ada", HANG).await;
    browser.click(".record a", "secret=ada").await;
    browser.shows("#bucket", "secret=ada", HANG).await;
    browser.shows(".record .warning", &missing, HANG).await;
}
