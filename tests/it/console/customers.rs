//! The pages of customers and usage.

use super::fixture::{HOSTILE, SOON};
use crate::customers::fixture::{POLICIES, check, put, spend};
use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use serde_json::json;
use std::time::Duration;

const ENTER: &str = "\u{e007}";
const TOKEN: &str = "correct-horse-battery-staple";
const ADMIN_TOKEN: &str = "another-long-secret";

/// Types wherever the focus is.
async fn sign_in(browser: &Browser, token: &str) {
    browser.shows("h1", "Sign in", SOON).await;
    browser.run("document.activeElement.select()", json!([])).await;
    browser.press(&format!("{token}{ENTER}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_back_office_registers_a_customer_tops_it_up_and_sees_its_usage() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join("token"), TOKEN).unwrap();
    let more =
        format!("admin_token: {ADMIN_TOKEN}\nback_office_token_file: {}/token\n", folder.path().display());
    let settings = Settings { more, ..Settings::alone(&redis.url(), POLICIES) };
    let (daemon, browser) = tokio::join!(Daemon::start(settings), Browser::start());
    let (api, bucket) = (daemon.api(), ("strict", HOSTILE));
    let fill = async |button: &str, fields: &[(&str, &str)]| {
        browser.shows("#dialogs:empty", "", SOON).await;
        browser.shows("main button", button, SOON).await;
        browser.click("main button", button).await;
        for (name, text) in fields {
            browser.type_into(&format!("dialog [name='{name}']"), text, false).await;
        }
        browser.press(ENTER).await;
    };
    browser.resize(1280, 800).await;
    browser.open(&format!("{}/console#/customers", daemon.admin().url())).await;
    sign_in(&browser, "wrong").await;
    browser.shows(".problem", "not the right token", SOON).await;
    sign_in(&browser, TOKEN).await;
    browser.shows("main", "No customers to show", SOON).await;
    assert_eq!(browser.texts("main button").await, ["Find"], "a token alone allows no changes");
    let refused = browser.complaints().await;
    assert!(refused.iter().all(|complaint| complaint.contains("401")), "{refused:?}");
    browser.click(".tools button", "Allow changes").await;
    browser.click("dialog button", "Allow changes").await;
    fill(
        "New customer",
        &[("name", HOSTILE), ("plan", "pro"), ("limit strict", "5000"), ("reason", "order 7")],
    )
    .await;
    browser.shows("h1", HOSTILE, SOON).await;
    browser.shows("tr", "1/d, burst 300", SOON).await;
    browser.shows("td", "order 7", SOON).await;
    spend(&api, bucket, 4_321).await;
    browser.shows("td", "4,321", SOON).await;

    fill("Top up strict", &[("amount", "700"), ("id", "invoice-7")]).await;
    browser.shows(".balance", "1,379 of 5,700 left", SOON).await;
    browser.picture("customer").await;
    fill("Suspend", &[("reason", "unpaid")]).await;
    browser.shows(".badge", "suspended", SOON).await;
    assert_eq!(check(&api, bucket, 1).await.reason(), "suspended");
    browser.shows("td", "it was suspended", SOON).await;
    assert_eq!(browser.complaints().await, [""; 0]);
    fill("Edit", &[("anchor", "soon")]).await;
    browser.shows("dialog .problem", "anchor: is no time", SOON).await;
    browser.click("dialog button", "Cancel").await;

    browser.click("nav a", "Customers").await;
    browser.shows("td", "75.8% of 5,700 in strict", SOON).await;
    browser.picture("customers").await;
    browser.click("nav a", "Usage").await;
    browser.shows("tr", "75.8%", SOON).await;
    browser.picture("usage").await;
    let near = "const choice = document.querySelector(\"[name='used.above']\"); choice.value = arguments[0]; choice.form.requestSubmit()";
    for (share, text) in [("80%", "Nobody has used 80%"), ("50%", "75.8%")] {
        browser.run(near, json!([share])).await;
        browser.shows("main", text, SOON).await;
    }
    browser.run(near, json!([""])).await;
    let intercept = "URL.createObjectURL = (blob) => { blob.text().then((text) => (document.title = text)); return '#/usage' }";
    browser.run(intercept, json!([])).await;
    browser.click("button", "Download CSV").await;
    browser.shows("title", ",4321,5700,false", SOON).await;
    browser.type_into("[name='customer']", "nobody", false).await;
    browser.click("button", "Download CSV").await;
    browser.shows("main", "No usage to show", SOON).await;
    eventually("the file has only its header", SOON, || async {
        let file = browser.run("return document.title", json!([])).await.to_string();
        hold(file.contains("policy,") && !file.contains("4321"), || file)
    })
    .await;
    browser.run("document.querySelector(\"[name='customer']\").value = ''", json!([])).await;
    browser.click("button", "Show").await;
    browser.shows("tr", "75.8%", SOON).await;
    browser.type_into("[name='from']", "1", false).await;
    let exports = "const [send, sent] = [fetch, []];
        window.fetch = (path, options) => (sent.push(path), send(path, options));
        document.querySelector('.lookup .quiet').click();
        window.fetch = send;
        return sent.filter((path) => path.includes('csv'))";
    assert_eq!(browser.run(exports, json!([])).await, json!([]), "a half-typed date exports nothing");

    browser.resize(375, 800).await;
    browser.click("th a", "customer=").await;
    browser.shows("h2", "History", SOON).await;
    browser.picture("customer-narrow").await;
    assert_eq!(
        browser.run("return document.documentElement.scrollWidth <= innerWidth", json!([])).await,
        true
    );
    assert_eq!(browser.texts("img").await, [""; 0]);

    browser.resize(1280, 800).await;
    fill("Top up strict", &[("amount", "-200"), ("id", "chargeback-7")]).await;
    browser.shows(".balance", "1,179", SOON).await;
    fill("Resume", &[("until", "2099-01-01")]).await;
    browser.shows("td", "active until 2099-01-01T00:00:00Z, then suspended", SOON).await;
    fill("Edit", &[("limit strict", "0"), ("at", "period-end")]).await;
    browser.shows("main button", "Cancel change 2", SOON).await;
    browser.picture("customer-scheduled").await;
    fill("Edit", &[("limit split", "70")]).await;
    browser.shows("td", "split: 70", SOON).await;
    fill("Cancel change 2", &[("reason", "stays")]).await;
    browser.shows("td", "cancelled: strict: ", SOON).await;
    browser.shows("main button", "Cancel change 1", SOON).await;
    fill("Restart", &[("id", "sub-81")]).await;
    browser.shows("td", "restarted, with the id sub-81", SOON).await;
    fill("Restart", &[("id", "sub-81")]).await;
    browser.shows("dialog .problem", "the id sub-81 was used before", SOON).await;

    std::fs::write(folder.path().join("token"), "a-token-that-is-rotated").unwrap();
    browser.shows(".sign-in", "no longer accepts your token", SOON).await;
    sign_in(&browser, ADMIN_TOKEN).await;
    browser.shows("h1", HOSTILE, SOON).await;
    browser.shows(".tools", "Allow changes", SOON).await;
    browser.click(".tools button", "Sign out").await;

    // The page of events reads nothing but the stream.
    sign_in(&browser, "a-token-that-is-rotated").await;
    browser.shows("h1", HOSTILE, SOON).await;
    browser.click("nav a", "Events").await;
    browser.shows("h1", "Events", SOON).await;
    browser.click(".tools button", "Allow changes").await;
    browser.click("dialog button", "Allow changes").await;
    browser.shows(".tools button", "Changes allowed", SOON).await;
    std::fs::write(folder.path().join("token"), TOKEN).unwrap();
    browser.shows(".sign-in", "no longer accepts your token", SOON).await;
    assert!(!browser.texts(".tools").await.concat().contains("Changes allowed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn traffic_is_drawn_against_each_customer_s_limit_and_a_region_counts_requests() {
    let policies = "
x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, mode: strict }
policies:
  - { <<: *sold, name: requests, limit: { rate: 1/s }, plans: { pro: { rate: 100/s }, team: { rate: 20/s } } }
  - { <<: *sold, name: input, cost: input_tokens, limit: { rate: 60000/m }, plans: { pro: { rate: 60000000/m }, team: { rate: 6000000/m } } }
  - { <<: *sold, name: output, cost: output_tokens, limit: { quota: 100000, per: month }, usage: { keep: 40d },
      plans: { pro: { quota: 50000000 }, team: { quota: 200000 } } }
  - { <<: *sold, name: credit, cost: cents, limit: { quota: 50000, per: never }, usage: { keep: 40d } }
";
    let plan = Plan { policies: policies.into(), env: Plan::patient(), ..Plan::default() };
    let (cluster, browser) = tokio::join!(Cluster::start(plan), Browser::start());
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    put(&admin, "acme", json!({"plan": "pro"})).await;
    put(&admin, "globex", json!({"plan": "team"})).await;
    let load = tokio::spawn(async move {
        for (api, name) in apis.iter().cycle().zip(["acme", "globex", "acme", "free"].iter().cycle()) {
            let costs = json!({"input_tokens": 9_000, "output_tokens": 30_000, "cents": 3});
            _ = api
                .post(
                    "/v1/check",
                    &json!({"domain": "llm", "attributes": {"customer": name}, "costs": costs}),
                )
                .await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    browser.resize(1280, 800).await;
    for (name, page, text) in [
        ("customer", "customers/globex", "did not fit its limit"),
        ("stranger", "customers/free", "did not fit its limit"),
        ("usage", "usage", "50,000,000"),
        ("quota", "policies/output", "output_tokens for each bucket without a plan"),
        ("rate", "policies/requests", "limit 121/s for 3 busy buckets"),
        ("overview", "", "Requests admitted"),
    ] {
        browser.open(&format!("{}/console#/{page}", admin.url())).await;
        browser.shows("main", text, SOON).await;
        browser.picture(&format!("plans-{name}")).await;
    }
    eventually("each region admits a few requests a second", SOON, || async {
        let regions = cluster.daemons[0].state().await?["regions"].take();
        let mut rates = regions.as_object().unwrap().values().map(|of| of["requests"]["admitted"].as_u64());
        hold(rates.all(|rate| matches!(rate, Some(1..=20_000))), || regions.to_string())
    })
    .await;
    load.abort();
}
