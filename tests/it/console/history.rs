//! The policy history in the console.

use super::fixture::{POLICIES, SOON, edit_policies};
use crate::support::browser::Browser;
use crate::support::daemon::{Daemon, Settings};
use crate::support::eventually;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_large_removal_is_confirmed_recorded_and_rolled_back() {
    let settings = Settings { redis: None, ..Settings::alone("", POLICIES) };
    let (daemon, browser) = tokio::join!(Daemon::start(settings), Browser::start());
    browser.resize(1280, 800).await;
    browser.open(&format!("{}/console#/change", daemon.admin().url())).await;
    browser.shows(".title", "from version 1", SOON).await;
    browser.click(".tools button", "Allow changes").await;
    browser.click("dialog button", "Allow changes").await;
    browser.shows(".tools button", "Changes allowed", SOON).await;
    browser.type_into("textarea", "policies: []", true).await;
    browser.click("button", "Check").await;
    browser.shows("#outcome", "removes 5 of 5 policies", SOON).await;
    browser.type_into("#outcome input", "<b>tidy</b> & go", false).await;
    browser.click("button", "Apply version 2").await;
    browser.shows("dialog", "removes 5 of 5 policies", SOON).await;
    assert_eq!(daemon.state().await.expect("a state")["policies_version"], 1);
    browser.click("dialog button", "Remove").await;
    browser.shows("#outcome", "version 2 is in force", SOON).await;

    browser.click("nav a", "History").await;
    browser.shows(".history", "<b>tidy</b> & go", SOON).await;
    browser.click("button", "Differences of version 2").await;
    browser.shows(".change .gone", "{ rate: 40/s, burst: 40 }", SOON).await;
    browser.click("button", "Roll back to version 1").await;
    browser.shows("dialog", "adds requests", SOON).await;
    browser.type_into("dialog input", "a mistake", false).await;
    browser.click("dialog button", "Roll back").await;
    browser.shows(".history", "a mistake", SOON).await;
    browser.picture("history").await;
    assert!(daemon.admin().get("/v1/policies").await.expect("policies").text.contains("name: requests"));

    // The editor follows the rollback, and keeps an edit that a later version has overtaken.
    browser.click("nav a", "Change").await;
    browser.shows(".title", "from version 3", SOON).await;
    edit_policies(&browser, "rate: 40/s", "rate: 41/s").await;
    let other = POLICIES.replace("rate: 60/s", "rate: 61/s");
    assert_eq!(daemon.admin().put_yaml("/v1/policies", &other).await.expect("an answer").status, 200);
    browser.shows(".title", "version 4 is in force now", SOON).await;
    browser.click("button", "Check").await;
    browser.shows(".change .come", "rate: 41/s", SOON).await;
    browser.click("button", "Apply version 5").await;
    browser.shows("dialog", "Your text began from version 3", SOON).await;
    browser.click("dialog button", "Apply").await;
    browser.shows("#outcome", "version 5 is in force", SOON).await;

    let fail = "const send = fetch; window.loads = [];
        window.fetch = (path, options) =>
            path.endsWith('v1/policies') ? Promise.reject(loads.push(Date.now())) : send(path, options)";
    browser.run(fail, json!([])).await;
    assert_eq!(daemon.admin().put_yaml("/v1/policies", POLICIES).await.expect("an answer").status, 200);
    let delay_ms = eventually("a failed load is repeated", SOON, || async {
        browser
            .run("return loads[1] - loads[0]", json!([]))
            .await
            .as_u64()
            .ok_or_else(|| "not yet".to_owned())
    })
    .await;
    assert!(delay_ms >= 1_000, "{delay_ms}");

    browser.click("nav a", "Events").await;
    browser.shows(".events", "restored from version 1", SOON).await;
    let has_date = r"return /^\d{4}-\d\d-\d\d [\d:]{8} UTC/.test(document.querySelector('time').textContent)";
    assert_eq!(browser.run(has_date, json!([])).await, json!(true));
    let skip = "document.querySelector('.skip').click(); return [location.hash, document.activeElement.id]";
    assert_eq!(browser.run(skip, json!([])).await, json!(["#/events", "main"]));
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}
