//! The console shows and takes money, names the unit of each amount, and explains denials.

use super::accessibility::CONTRAST;
use super::fixture::{AWKWARD, HOSTILE, SOON, edit_policies};
use super::support::CUT_OFF;
use crate::customers::estimates;
use crate::customers::explanations::{LIMITS, provider_denies, three_limits_deny};
use crate::customers::fixture::{check, put, spend, top_up, usage};
use crate::customers::support::{alone_at, offset};
use crate::customers::units::{DOLLARS, alone_with};
use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::Daemon;
use crate::support::{HANG, eventually, hold};
use serde_json::{Value, json};

const ENTER: &str = "\u{e007}";

pub async fn go(browser: &Browser, hash: &str) {
    browser.run("location.hash = arguments[0]", json!([hash])).await;
}

pub async fn open_dialog(browser: &Browser, button: &str) {
    closes(browser).await;
    browser.shows("button", button, SOON).await;
    browser.click("button", button).await;
    browser.shows("dialog h2", "", SOON).await;
}

pub async fn submit(browser: &Browser, fields: &[(&str, &str)]) {
    for (name, text) in fields {
        browser.type_into(&format!("dialog [name='{name}']"), text, true).await;
    }
    browser.click("dialog [type='submit']", "").await;
}

async fn closes(browser: &Browser) {
    eventually("the dialog closes", SOON, || async {
        let open = browser.texts("dialog").await;
        hold(open.is_empty(), || open.concat())
    })
    .await;
}

/// Opens a customer's page, and allows changes.
async fn unlock(browser: &Browser, daemon: &Daemon, customer: &str) {
    browser.resize(1280, 800).await;
    browser.open(&format!("{}/console#/customers/{customer}", daemon.admin().url())).await;
    browser.shows("h2", "Balances", SOON).await;
    open_dialog(browser, "Allow changes").await;
    submit(browser, &[]).await;
    closes(browser).await;
}

pub async fn reads_well(browser: &Browser, page: &str) {
    for (width, theme) in [(375, "dark"), (1280, "light")] {
        browser.resize(width, 800).await;
        browser.theme(theme).await;
        browser.picture(&format!("money-{page}-{width}")).await;
        assert_eq!(browser.run(CUT_OFF, json!([])).await, json!([]), "{page} at {width}");
        assert_eq!(browser.run(CONTRAST, json!([])).await, json!([]), "{page} in the {theme} theme");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn support_reads_and_types_dollars_and_every_dialog_names_its_unit() {
    let ((_redis, daemon), browser) = tokio::join!(alone_with(DOLLARS, ""), Browser::start());
    let (api, admin) = (daemon.api(), daemon.admin());
    let stored =
        async |pointer| admin.get("/v1/customers/acme").await.unwrap().json().pointer(pointer).cloned();
    put(&admin, "acme", json!({"plan": "pro"})).await;
    spend(&api, ("plan", "acme"), 10).await;
    assert_eq!(check(&api, ("plan", "acme"), 25_000_000).await.status, 429);
    unlock(&browser, &daemon, "acme").await;
    browser.shows("[aria-label='Balance of plan']", "$0.00001 of $20.00 used", SOON).await;
    browser.shows("[aria-label='Balance of plan']", "$19.99999 of $20.00 left", SOON).await;
    browser.shows(".last-denial", "It needed $25.00, with $19.99999 left.", SOON).await;
    browser.shows("[aria-label='Limits in force']", "$0.50/d, burst $2.00", SOON).await;

    open_dialog(&browser, "Top up credit").await;
    browser.shows("dialog label", "Amount, in $", SOON).await;
    for (typed, problem) in [
        ("0.0000001", "too many decimals; the smallest amount is $0.000001"),
        ("1,500", "is no amount"),
        ("1000000000.01", "is too large"),
        ("1e3", "is no amount"),
    ] {
        submit(&browser, &[("amount", typed), ("id", "first")]).await;
        browser.shows("dialog .problem", problem, SOON).await;
    }
    browser.picture("money-top-up").await;
    submit(&browser, &[("amount", "10")]).await;
    browser.shows("[aria-label='Balance of credit']", "$10.00 of $10.00 left", SOON).await;
    assert_eq!(stored("/balances/1/limit").await, Some(json!(10_000_000)));
    // As floats, neither of these times a million is whole.
    for (typed, sum) in [("$1.005", 11_005_000), ("-2.01", 8_995_000)] {
        open_dialog(&browser, "Top up credit").await;
        submit(&browser, &[("amount", typed), ("id", typed)]).await;
        closes(&browser).await;
        assert_eq!(stored("/balances/1/limit").await, Some(json!(sum)));
    }
    browser.shows("td", "$2.01 taken back from credit", SOON).await;
    for (policy, unit) in [("calls", "in requests or tokens"), ("words", "in words")] {
        open_dialog(&browser, &format!("Top up {policy}")).await;
        browser.shows("dialog label", unit, SOON).await;
        assert_eq!(browser.texts("[name='expires']").await, [""; 0], "only credit expires");
        submit(&browser, &[("amount", "1.5"), ("id", "half")]).await;
        browser.shows("dialog .problem", "write a whole number", SOON).await;
        browser.click("dialog button", "Cancel").await;
    }

    let own = json!({"plan": {"quota": 1_234_500_001},
        "pace": {"rate": "100000/s", "burst": 5_000_000}, "calls": {"quota": 7}});
    open_dialog(&browser, "Edit").await;
    browser.shows("dialog label", "under streams, in permits", SOON).await;
    submit(
        &browser,
        &[("limit plan", "1234.500001"), ("limit pace", "0.10/s, burst 5"), ("limit calls", "7")],
    )
    .await;
    browser.shows("[aria-label='Limits in force']", "$1,234.500001", SOON).await;
    assert_eq!(stored("/limits").await.as_ref(), Some(&own));
    open_dialog(&browser, "Edit").await;
    browser.picture("money-edit").await;
    submit(&browser, &[]).await;
    closes(&browser).await;
    assert_eq!(stored("/limits").await, Some(own), "what the dialog shows, it reads back");
    spend(&api, ("plan", "acme"), 412_345_678).await;
    browser.shows(".legend", "$412.345688", SOON).await;
    reads_well(&browser, "customer").await;

    go(&browser, "#/usage").await;
    browser.shows("label", "Less left than, in $", SOON).await;
    for (typed, shown) in [("822", "No usage to show"), ("822.16", "$412.345688"), ("x", "is no amount")] {
        browser.type_into("[name='used.left_below']", typed, true).await;
        browser.press(ENTER).await;
        browser.shows("main", shown, SOON).await;
    }
    browser.picture("money-usage").await;
    go(&browser, "#/").await;
    browser.shows("[aria-label='Policy plan']", "pro: $20.00 per year", SOON).await;
    browser.shows("td", "of $1,234.50 in plan", SOON).await;
    browser.picture("money-first").await;
    assert_eq!(browser.complaints().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_change_names_its_sum_acts_on_the_name_that_is_shown_and_says_what_happened() {
    let ((_redis, daemon), browser) = tokio::join!(alone_with(DOLLARS, ""), Browser::start());
    let (api, admin) = (daemon.api(), daemon.admin());
    let credit = "[aria-label='Balance of credit']";
    for name in [AWKWARD, "Acme"] {
        put(&admin, name, json!({})).await;
        assert_eq!(top_up(&admin, ("credit", name), 50_000_000, "first").await.status, 200);
        spend(&api, ("credit", name), 45_000_000).await;
    }
    unlock(&browser, &daemon, "Acme").await;

    go(&browser, "#/buckets").await;
    browser.shows("a.bucket", AWKWARD, SOON).await;
    browser.click("a.bucket", AWKWARD).await;
    browser.shows("p", "$5.00 left in all regions", SOON).await;
    open_dialog(&browser, "Reset").await;
    browser.shows(".stakes", "This gives away $45.00", SOON).await;
    submit(&browser, &[("key 0", "Acme"), ("reason", "a test")]).await;
    browser.shows("dialog .problem", "customer=Acme is not the bucket on this page", SOON).await;
    submit(&browser, &[("key 0", AWKWARD)]).await;
    browser.shows(".notice", "of credit was reset to $50.00", SOON).await;
    go(&browser, "#/customers/Acme").await;
    browser.shows(credit, "$5.00 of $50.00 left", SOON).await;

    go(&browser, &format!("#/customers/{AWKWARD}")).await;
    browser.shows(credit, "$50.00 of $50.00 left", SOON).await;
    open_dialog(&browser, "Top up credit").await;
    submit(&browser, &[("amount", "50"), ("id", "first")]).await;
    browser.shows("dialog .problem", "Nothing was changed: the id first was used before", SOON).await;
    browser.shows(".stakes", "This adds $50.00", SOON).await;
    submit(&browser, &[("id", "second")]).await;
    browser.shows(".notice", &format!("{AWKWARD} was topped up by $50.00"), SOON).await;
    let is_seen = "const { top, bottom } = document.querySelector('.notice').getBoundingClientRect();
        return top > 0 && bottom < innerHeight";
    assert_eq!(browser.run(is_seen, json!([])).await, true);
    reads_well(&browser, "notice").await;

    open_dialog(&browser, "Remove").await;
    browser.shows(".stakes", "$100.00 of prepaid credit stops working", SOON).await;
    submit(&browser, &[]).await;
    browser.shows(".notice", "was removed", SOON).await;
    open_dialog(&browser, "New customer").await;
    submit(&browser, &[("name", "Acme")]).await;
    browser.shows("dialog .problem", "Acme is registered already", SOON).await;
    go(&browser, &format!("#/customers/{AWKWARD}")).await;
    browser.shows(credit, "Only registered customers have credit", SOON).await;

    // A domain is money at stake once its policy has usage.
    spend(&api, ("plan", "Acme"), 1).await;
    usage(&admin, ("plan", "Acme"), &[1]).await;
    go(&browser, "#/change").await;
    browser.shows(".title", "from version 1", SOON).await;
    edit_policies(&browser, "domain: plan", "domain: plna").await;
    edit_policies(&browser, "per: 1000000 }", "per: 1000000000 }").await;
    browser.click("button", "Check").await;
    browser.shows(".change .come", "{ pro: { quota: $0.02 } }", SOON).await;
    open_dialog(&browser, "Apply version 2").await;
    for stake in ["plan has another domain", "balances and usage becomes $0.001"] {
        browser.shows("dialog", stake, SOON).await;
    }
    browser.click("dialog button", "Cancel").await;

    // Without the confirmation, the daemon would refuse both the change and its rollback.
    edit_policies(&browser, "name: credit", "name: wallet").await;
    browser.click("button", "Check").await;
    browser.shows("#outcome", "voids $5.00", SOON).await;
    open_dialog(&browser, "Apply version 2").await;
    submit(&browser, &[]).await;
    browser.shows("#outcome", "version 2 is in force", SOON).await;
    assert_eq!(top_up(&admin, ("wallet", "Acme"), 70_000_000, "third").await.status, 200);
    go(&browser, "#/history").await;
    open_dialog(&browser, "Roll back to version 1").await;
    browser.shows("dialog", "wallet loses its balances", SOON).await;
    submit(&browser, &[]).await;
    browser.shows(".notice", "version 3 is in force", SOON).await;

    // A policy that loses its `usage` for a while has a gap.
    for policies in [DOLLARS.replacen(",\n      usage: { keep: 40d }", "", 1).as_str(), DOLLARS] {
        let answer = admin.put_yaml("/v1/policies?max_at_stake=any", policies).await.unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text);
    }
    go(&browser, "#/usage").await;
    browser.shows("main .warning", "UTC may be missing, in plan", SOON).await;
    browser.run("URL.createObjectURL = () => '#/usage'", json!([])).await;
    browser.click("button", "Download CSV").await;
    browser.shows(".notice .warning", "UTC may be missing, in plan", SOON).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn support_grants_credit_that_expires_and_sees_what_became_of_it() {
    let ((_redis, daemon), browser) = tokio::join!(alone_at("2041-03-01T12:00Z", DOLLARS), Browser::start());
    let credit = "[aria-label='Balance of credit']";
    put(&daemon.admin(), "acme", json!({})).await;
    unlock(&browser, &daemon, "acme").await;
    let top_up = async |amount: &str, expires: &str| {
        open_dialog(&browser, "Top up credit").await;
        // What is typed into a field for dates depends on the browser's language.
        browser
            .run("document.querySelector(\"[name='expires']\").value = arguments[0]", json!([expires]))
            .await;
        submit(&browser, &[("amount", amount), ("id", amount)]).await;
    };
    for (amount, expires) in [("20", ""), ("2.5", "2041-04-01T09:30"), ("5", "2041-03-02T00:00")] {
        top_up(amount, expires).await;
        closes(&browser).await;
    }
    top_up("1", "2041-02-01T00:00").await;
    browser.shows("dialog .problem", "that time has passed", SOON).await;
    browser.click("dialog button", "Cancel").await;
    spend(&daemon.api(), ("credit", "acme"), 1_250_000).await;
    browser
        .shows(credit, "$3.75 expires on 2041-03-02 UTC\n$2.50 expires on 2041-04-01 09:30 UTC", SOON)
        .await;
    reads_well(&browser, "expiring").await;

    daemon.set_clock(offset("2041-03-02T12:00Z"));
    browser.shows(credit, "$3.75 has expired", 3 * SOON).await;
    browser.shows(credit, "$22.50 of $23.75 left", SOON).await;
    browser.shows("td", "$3.75 of credit expired, the unspent part of $5.00", SOON).await;
    assert_eq!(browser.texts(".expiring li").await.len(), 1);
    browser.picture("money-expired").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_policy_and_its_bucket_show_dollars_in_three_regions() {
    let plan = Plan { policies: DOLLARS.into(), env: Plan::patient(), ..Plan::default() };
    let (cluster, browser) = tokio::join!(Cluster::start(plan), Browser::start());
    let (daemon, admin) = (&cluster.daemons[0], cluster.daemons[0].admin());
    put(&admin, "acme", json!({"plan": "pro"})).await;
    spend(&daemon.api(), ("plan", "acme"), 2_500_000).await;
    unlock(&browser, daemon, "acme").await;
    go(&browser, "#/policies/plan").await;
    browser.shows(".promise", "at most $1.00 per year for each bucket", SOON).await;
    browser.shows(".panel-head", "Admitted $", SOON).await;
    browser.shows("[aria-label='Hottest buckets']", "$20.00 per year", SOON).await;
    let beyond = "return [...document.querySelectorAll('.tick')].filter((tick) =>
        tick.getBoundingClientRect().right > tick.closest('.chart').getBoundingClientRect().right).length";
    assert_eq!(browser.run(beyond, json!([])).await, 0, "the axes' amounts fit their chart");
    browser.picture("money-policy").await;

    let view = async || admin.get("/v1/buckets/plan?customer=acme").await.unwrap().json();
    go(&browser, &format!("#/buckets/plan/{}", view().await["bucket"].as_str().unwrap())).await;
    browser.shows("p", "$17.50 left in all regions", SOON).await;
    browser.shows("h3", "Quota $20.00", SOON).await;
    browser.picture("money-bucket").await;
    open_dialog(&browser, "Reset").await;
    browser.shows("dialog label", "Left, in $", SOON).await;
    submit(&browser, &[("key 0", "acme"), ("left", "0.07"), ("reason", "a test")]).await;
    browser.shows("p", "$0.07 left in all regions", SOON).await;
    assert_eq!(view().await["left"], Value::from(70_000_000_000_u64));
    assert_eq!(browser.complaints().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn support_sees_shared_limits_each_request_once_and_denied_free_users() {
    let ((_redis, daemon), browser) = tokio::join!(alone_with(LIMITS, ""), Browser::start());
    put(&daemon.admin(), "globex", json!({})).await;
    three_limits_deny(&daemon.api(), "globex").await;
    provider_denies(&daemon.api(), HOSTILE, 10).await;
    browser.resize(1280, 800).await;
    browser.open(&format!("{}/console", daemon.admin().url())).await;
    let ranking = "[aria-label='Customers with the most denials']";
    browser.shows(ranking, "free user", SOON).await;
    assert_eq!(browser.texts(&format!("{ranking} tbody :is(th, .n)")).await, [HOSTILE, "10", "globex", "1"]);

    browser.click("th a", HOSTILE).await;
    browser
        .shows(
            ".last-denial",
            "by provider: the cost did not fit a limit that it shares. It needed 40, with 30 left.",
            SOON,
        )
        .await;
    browser.shows("[aria-label='Denials, the newest first'] tr", "10\tprovider shared\t40\t30", SOON).await;
    reads_well(&browser, "shared").await;
    go(&browser, "#/customers/globex").await;
    browser.shows(".denied-total", "1 request was denied", SOON).await;
    assert_eq!(browser.texts("[aria-label='Denials, the newest first'] tbody tr").await.len(), 3);
    assert_eq!(browser.texts(".legend").await.concat().trim(), "over_limit 1");
    browser.picture("money-three-limits").await;
    assert_eq!(browser.texts("img").await, [""; 0]);
    assert_eq!(browser.complaints().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_customer_s_page_shows_what_is_held_and_abandoned_and_its_statement() {
    let ((_redis, daemon), browser) = tokio::join!(estimates::start(5_000), Browser::start());
    estimates::open(&daemon.api(), 1_200, "stream").await;
    browser.open(&format!("{}/console#/customers/acme", daemon.admin().url())).await;
    browser.shows("[aria-label='Balance of credit']", "200 held by open estimates", SOON).await;
    browser.shows("tr", "1,000 held", SOON).await;

    daemon.set_clock(offset("2041-03-01T12:20Z"));

    browser.shows("[aria-label='Balance of plan']", "1,000 given back by estimates that lapsed", HANG).await;
    browser.shows("tr", "200 abandoned", SOON).await;
    browser.shows("h2", "Statement of credit", SOON).await;
    let rows = browser.texts("tr").await;
    let month =
        rows.iter().find(|row| row.starts_with("2041-03") && row.contains("credit")).expect("a month");
    assert_eq!(month.matches("5,000").count(), 2, "bought and closing: {month}");
    reads_well(&browser, "statement").await;
}
