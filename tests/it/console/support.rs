//! With one region, the console leads from a part of a name to the answer to a support question.

use super::accessibility::CONTRAST;
use super::fixture::HOSTILE;
use crate::customers::fixture::put;
use crate::customers::support::{BY_MODEL, alone_at, ask, go_to, go_to_day};
use crate::support::browser::Browser;
use crate::support::{HANG, eventually, hold};
use serde_json::json;

const ENTER: &str = "\u{e007}";
/// The text that reaches beyond the screen.
pub const CUT_OFF: &str = "return [...document.querySelectorAll('main :is(th, td, h1, h3, li, p, select)')]
    .filter((element) => element.getBoundingClientRect().right > innerWidth).map((element) => element.innerText)";
/// The left edge and the words of each bar, in each panel.
const BARS: &str = "return [...document.querySelectorAll('.columns')].map((panel) =>
    [...panel.querySelectorAll('.column')].map((bar) => [Math.round(bar.getBoundingClientRect().left), bar.title]))";

async fn has_names(browser: &Browser, names: &[&str]) {
    eventually(&format!("the list has {names:?}"), HANG, || async {
        let shown = browser.texts("[aria-label='Customers'] tbody th").await;
        hold(shown == names, || format!("{shown:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn support_finds_a_customer_and_sees_its_use_by_day_and_model_and_its_denials() {
    let ((_redis, daemon), browser) = tokio::join!(alone_at("2041-03-10T12:00Z", BY_MODEL), Browser::start());
    for name in ["acme", "acme-labs"] {
        put(&daemon.admin(), name, json!({"plan": "pro"})).await;
    }
    for day in 10..=12 {
        go_to_day(&daemon, day).await;
        for (bucket, tokens) in
            [(("acme", "large"), 700_000), (("acme", HOSTILE), 100_000), (("zoe", "large"), 300_000)]
        {
            assert_eq!(ask(&daemon, bucket, tokens).await, 200);
        }
        if day == 11 {
            assert_eq!(ask(&daemon, ("acme", "large"), 4_000_000).await, 429);
        }
    }
    let go = async |hash: &str| browser.run("location.hash = arguments[0]", json!([hash])).await;
    let find = async |text: &str| {
        browser.type_into("[name='name']", text, true).await;
        browser.press(ENTER).await;
    };
    let choose =
        "const choice = document.querySelector(`[name='${arguments[0]}']`); choice.value = arguments[1];
        choice.dispatchEvent(new Event('change')); choice.form?.requestSubmit()";
    let reads_well = async |page: &str| {
        for (width, theme) in [(375, "dark"), (1280, "light")] {
            browser.resize(width, 800).await;
            browser.theme(theme).await;
            assert_eq!(browser.run(CUT_OFF, json!([])).await, json!([]), "{page} at {width}");
            assert_eq!(browser.run(CONTRAST, json!([])).await, json!([]), "{page} in the {theme} theme");
            browser.picture(&format!("support-{page}-{width}")).await;
        }
    };

    browser.open(&format!("{}/console", daemon.admin().url())).await;
    browser
        .shows("[aria-label='Customers closest to a limit'] tbody tr:first-child", "90% of 1M", HANG)
        .await;
    assert_eq!(ask(&daemon, ("acme-labs", "large"), 6_000_000).await, 429);
    browser.shows("[aria-label='Customers with the most denials']", "acme-labs", HANG).await;
    let first_page = browser.texts("main").await.concat().to_lowercase();
    for word in ["pool", "lease", "reserve", "leader", "lawful"] {
        assert!(!first_page.contains(word), "{word} in {first_page}");
    }
    reads_well("first").await;

    find("ACM").await;
    has_names(&browser, &["acme", "acme-labs"]).await;
    find("").await;
    browser.run(choose, json!(["sort", "share used"])).await;
    has_names(&browser, &["zoe", "acme", "acme-labs"]).await;
    reads_well("list").await;

    browser.click("th a", "acme").await;
    browser.shows("[aria-label='Balance of plan']", "2.4M of 5M used", HANG).await;
    browser.shows(".panel-head", "Use of tokens per day, by model", HANG).await;
    browser.shows(".legend", "large 2,100,000", HANG).await;
    browser.shows("[aria-label='Denials, the newest first']", "2041-03-11 12:0", HANG).await;
    browser.shows("td", "the cost did not fit its limit", HANG).await;
    browser.shows(".last-denial", "UTC by plan: the cost did not fit its limit", HANG).await;
    let bars = browser.run(BARS, json!([])).await;
    assert_eq!(bars[0].as_array().map(Vec::len), Some(3), "{bars}");
    assert_eq!(bars[0][1][1], format!("2041-03-11\nlarge: 700,000\n{HOSTILE}: 100,000"));
    assert_eq!(bars[1], json!([[bars[0][1][0], "2041-03-11\nover_limit: 1"]]), "below the use of its day");
    reads_well("customer").await;
    browser.run(choose, json!(["policy", "plan"])).await;
    browser.shows(".panel-head", "Use of tokens per month", HANG).await;
    browser.run(choose, json!(["range", "7 days"])).await;
    browser.shows(".dates", "Mar 6", HANG).await;
    browser.shows(".legend", "plan 2,400,000", HANG).await;

    // The month ends after this date, so its rows are in the next range.
    go("#/usage").await;
    browser.shows("tr", "2041-03-01 to 2041-04-01", HANG).await;
    browser.run(choose, json!(["to", "2041-03-13"])).await;
    browser.shows(".range", "adjacent ranges add up", HANG).await;
    browser.shows("tr", "2041-03-12 to 2041-03-13", HANG).await;
    assert!(!browser.texts("tr").await.concat().contains("2041-04-01"));
    browser.run(choose, json!(["used.select_by", "overlap"])).await;
    browser.shows("tr", "2041-03-01 to 2041-04-01", HANG).await;

    go("#/customers/zoe").await;
    browser.shows(".title", "free user", HANG).await;
    browser.shows("[aria-label='Balance of plan']", "100,000 of 1,000,000 left", HANG).await;
    go("#/customers/Acme").await;
    browser.shows(".title", "not known", HANG).await;
    browser.shows("[aria-label='Similar names']", "acme-labs", HANG).await;
    assert_eq!(browser.texts(".balance").await, [""; 0]);

    let bucket = daemon.admin().get("/v1/buckets/plan?customer=acme").await.unwrap().json();
    go(&format!("#/buckets/plan/{}", bucket["bucket"].as_str().unwrap())).await;
    browser.shows("h3", "Quota 5M", HANG).await;

    go_to(&daemon, "2041-04-02", "12:00").await;
    go("#/usage").await;
    browser.shows("h1", "Usage", HANG).await;
    for (name, value) in [("used.select_by", ""), ("from", "2041-03-01"), ("to", "2041-04-01")] {
        browser.run(choose, json!([name, value])).await;
    }
    eventually("the month's row is final", HANG, || async {
        browser.click("button", "Show").await;
        let rows = browser.texts("tr").await;
        let is_final = |row: &String| row.contains("2041-04-01\t2,400,000") && row.contains("final");
        hold(rows.iter().any(is_final), || format!("{rows:?}"))
    })
    .await;
    assert_eq!(browser.texts("img").await, [""; 0]);
    assert_eq!(browser.complaints().await, [""; 0]);
}
