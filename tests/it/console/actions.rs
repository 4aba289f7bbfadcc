//! Looking up buckets and making changes in the console.

use super::fixture::{Fixture, SOON};
use crate::support::cluster::REGIONS;
use crate::support::{eventually, hold};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn looks_up_buckets_and_changes_nothing_until_that_is_allowed() {
    let fixture = Fixture::start().await;
    let browser = &fixture.browser;
    browser.resize(1280, 800).await;
    browser.open(&format!("{}#/buckets", fixture.console(0))).await;
    browser.shows("h1", "Buckets", SOON).await;
    browser.type_into("input[name='key 0']", "42", false).await;
    browser.press("\u{e007}").await; // Enter
    browser.shows("#bucket", "tenant=42", SOON).await;
    for region in REGIONS {
        browser.shows(".bucket-result tbody tr", region, SOON).await;
    }
    // Each region has reported its tokens.
    eventually("every region's level is shown", SOON, || async {
        let rows = browser.texts(".bucket-result tbody tr").await;
        let known = rows.iter().filter(|row| row.contains(" of ") && row.contains("/s")).count();
        hold(known == 3, || format!("{rows:?}"))
    })
    .await;
    fixture.pictures("bucket").await;

    fixture.go("#/change").await;
    browser.shows("h1", "Change policies", SOON).await;
    let disabled = "return document.querySelector('.buttons .primary').disabled";
    assert_eq!(browser.run(disabled, json!([])).await, json!(true), "read-only at first");
    fixture.no_complaints().await;
    browser.click(".tools button", "Allow changes").await;
    browser.click("dialog button", "Allow changes").await;
    browser.shows(".tools button", "Changes allowed", SOON).await;

    let text = || async {
        let text = browser.run("return document.querySelector('textarea').value", json!([])).await;
        text.as_str().unwrap_or_default().to_owned()
    };
    eventually("the policies in force are in the editor", SOON, || async {
        let text = text().await;
        hold(text.contains("requests"), || text)
    })
    .await;
    let set = "const e = document.querySelector('textarea'); e.value = arguments[0];
        e.dispatchEvent(new Event('input', { bubbles: true }))";
    let good = text().await;
    browser.run(set, json!([good.replace("rate: 40/s", "rate: fourty/s")])).await;
    browser.click("button", "Check").await;
    browser.shows(".faults", "line 5, column", SOON).await;
    let _ = browser.complaints().await; // the 400 that was asked for

    let changed = good.replace("rate: 40/s, burst: 40", "rate: 80/s, burst: 40");
    assert_ne!(changed, good);
    browser.run(set, json!([changed])).await;
    browser.click("button", "Check").await;
    browser.shows(".change", "requests", SOON).await;
    browser.shows(".change .gone", "{ rate: 40/s, burst: 40 }", SOON).await;
    browser.shows(".change .come", "{ rate: 80/s, burst: 40 }", SOON).await;
    browser.shows(".change .come", "40 + 80 T", SOON).await;
    browser
        .shows(".change .impact", "based on the requests of the busiest tenants of `requests`", SOON)
        .await;
    assert_eq!(browser.texts(".change").await.len(), 1, "nothing else changes");
    fixture.pictures("change-diff").await;
    let version = |region: usize| {
        let admin = fixture.cluster.daemons[region].admin();
        async move { Ok::<_, String>(admin.get("/v1/policies").await?.must_have("etag").to_owned()) }
    };
    assert_eq!(version(1).await.expect("policies"), "\"1\"", "a check changes nothing");
    browser.click("button", "Apply version 2").await;
    browser.shows("#outcome", "version 2 is in force", SOON).await;
    eventually("every region goes by the new policies", SOON, || async {
        for (region, name) in REGIONS.iter().enumerate() {
            let version = version(region).await?;
            hold(version == "\"2\"", || format!("{name}: {version}"))?;
        }
        Ok(())
    })
    .await;

    // Reset a bucket, giving a reason.
    fixture.go("#/buckets").await;
    browser.shows(".bucket", "tenant=acme", SOON).await;
    browser.click(".bucket", "tenant=acme").await;
    browser.shows(".bucket-result button", "Reset", SOON).await;
    browser.click(".bucket-result button", "Reset").await;
    browser.type_into("dialog [name='key 0']", "acme", true).await;
    browser.type_into("dialog input[name=reason]", "their incident is over", false).await;
    browser.press("\u{e007}").await;
    browser.shows(".notice", "The bucket tenant=acme of requests was reset", SOON).await;
    fixture.go("#/events").await;
    browser.shows(".events li.warn", "their incident is over", SOON).await;

    fixture.go("#/").await;
    let before = fixture.cluster.agreed_leader(SOON, &[0, 1, 2]).await;
    browser.shows(".region button", "Make it the leader", SOON).await;
    browser.click(".region button", "Make it the leader").await;
    browser.shows("dialog", "is to lead", SOON).await;
    fixture.pictures("dialog").await;
    eventually("another region leads", 3 * SOON, || async {
        // The dialog reports a handover that times out, and allows a retry.
        let ready = "const b = document.querySelector('dialog button[type=submit]'); return b !== null && !b.disabled";
        if browser.run(ready, json!([])).await == json!(true) {
            browser.click("dialog button", "Hand over").await;
        }
        let after = fixture.cluster.daemons[0].leader().await?;
        let dialog = browser.texts("dialog").await;
        hold(after != REGIONS[before], || format!("{after} still leads; {dialog:?}"))
    })
    .await;
    eventually("the dialog is over", SOON, || async {
        let dialog = browser.texts("dialog").await;
        if !dialog.is_empty() {
            browser.click("dialog button", "Cancel").await;
        }
        hold(dialog.is_empty(), || format!("{dialog:?}"))
    })
    .await;
    browser.click(".tools button", "lock").await;
    browser.shows(".tools button", "Allow changes", SOON).await;
    assert!(browser.texts(".region button").await.is_empty(), "read-only again");
    fixture.no_complaints().await;
}
