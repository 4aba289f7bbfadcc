//! Keyboard navigation, screen readers, contrast and small screens.

use super::fixture::{Fixture, SOON};
use crate::support::{eventually, hold};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn works_with_a_keyboard_a_screen_reader_and_a_small_screen() {
    let fixture = Fixture::start().await;
    let browser = &fixture.browser;
    browser.open(&fixture.console(0)).await;
    browser.shows("table", "tenant=42", SOON).await;
    for hash in [
        "#/",
        "#/policies/requests",
        "#/buckets",
        "#/customers",
        "#/usage",
        "#/events",
        "#/history",
        "#/change",
    ] {
        fixture.go(hash).await;
        browser.shows("h1", "", SOON).await;
        let heard = browser.accessibility().await;
        for landmark in ["banner", "navigation", "main", "status"] {
            assert!(heard.iter().any(|(role, _)| role == landmark), "{hash}: no {landmark}");
        }
        assert!(heard.iter().any(|(role, name)| role == "heading" && !name.is_empty()), "{hash}: no heading");
        let named = [
            "button",
            "link",
            "textbox",
            "searchbox",
            "combobox",
            "image",
            "img",
            "region",
            "article",
            "table",
        ];
        let nameless: Vec<_> =
            heard.iter().filter(|(role, name)| named.contains(&role.as_str()) && name.is_empty()).collect();
        // A table is named by its enclosing landmark or its headers.
        let nameless: Vec<_> = nameless.into_iter().filter(|(role, _)| role != "table").collect();
        assert!(nameless.is_empty(), "{hash}: without a name: {nameless:?}");
        for theme in ["light", "dark"] {
            browser.theme(theme).await;
            let faint = browser.run(CONTRAST, json!([])).await;
            assert_eq!(faint, json!([]), "{hash} in the {theme} theme: text that is hard to read");
        }
        for width in [1280, 400] {
            browser.resize(width, 800).await;
            let overflow =
                browser.run("return document.documentElement.scrollWidth - innerWidth", json!([])).await;
            assert!(
                overflow.as_i64().is_some_and(|o| o <= 0),
                "{hash} at {width}: {overflow} pixels too wide"
            );
        }
    }
    fixture.pictures("change").await;

    // Navigate by keyboard past the header and through the views to a policy. A redraw must keep the focus.
    browser.open(&fixture.console(0)).await;
    browser.shows("h2", "Regions", SOON).await;
    browser.press("\u{e004}").await; // Tab
    let focus = "return document.activeElement.innerText";
    assert_eq!(browser.run(focus, json!([])).await, json!("Skip to content"));
    let wanted = json!("requests");
    let mut passed = Vec::new();
    for _ in 0..40 {
        browser.press("\u{e004}").await;
        let now = browser.run(focus, json!([])).await;
        if now == wanted {
            break;
        }
        passed.push(now);
    }
    assert_eq!(browser.run(focus, json!([])).await, wanted, "the focus went by: {passed:?}");
    let drawn = "return (window.draws ??= (() => { const o = { n: 0 };
        new MutationObserver(() => o.n++).observe(document.querySelector('main'), { subtree: true, childList: true, characterData: true, attributes: true });
        return o; })()).n";
    let begun = browser.run(drawn, json!([])).await.as_i64().unwrap_or(0);
    eventually("the page is drawn anew", SOON, || async {
        let now = browser.run(drawn, json!([])).await;
        hold(now.as_i64().is_some_and(|n| n > begun + 5), || now.to_string())
    })
    .await;
    assert_eq!(browser.run(focus, json!([])).await, wanted, "the focus stays");
    browser.press("\u{e007}").await;
    browser.shows("h1", "requests", SOON).await;
    fixture.no_complaints().await;
}

/// Finds text with too little contrast against its background.
pub const CONTRAST: &str = r#"
const parse = (text) => {
  const canvas = (window.probe ??= document.createElement("canvas").getContext("2d", { willReadFrequently: true }));
  canvas.clearRect(0, 0, 1, 1);
  canvas.fillStyle = text;
  canvas.fillRect(0, 0, 1, 1);
  const [r, g, b, a] = canvas.getImageData(0, 0, 1, 1).data;
  return [r, g, b, a / 255];
};
const over = ([r, g, b, a], [x, y, z]) => [r * a + x * (1 - a), g * a + y * (1 - a), b * a + z * (1 - a), 1];
const light = ([r, g, b]) => {
  const part = (v) => ((v /= 255) <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4);
  return 0.2126 * part(r) + 0.7152 * part(g) + 0.0722 * part(b);
};
const behind = (element) => {
  const layers = [];
  for (let e = element; e; e = e.parentElement) layers.unshift(parse(getComputedStyle(e).backgroundColor));
  return layers.reduce((below, layer) => over(layer, below), [255, 255, 255, 1]);
};
const faint = [];
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
for (let node = walker.nextNode(); node; node = walker.nextNode()) {
  const element = node.parentElement;
  if (!node.data.trim() || element.closest("[aria-hidden=true], .unseen, .skip, [role=img], button:disabled, noscript")) continue;
  if (element.getClientRects().length === 0) continue;
  const style = getComputedStyle(element);
  const back = behind(element);
  const front = over(parse(style.color), back);
  const [high, low] = [light(front), light(back)].sort((a, b) => b - a);
  const ratio = (high + 0.05) / (low + 0.05);
  if (ratio < 4.5) faint.push(`${node.data.trim().slice(0, 40)}: ${ratio.toFixed(2)}`);
}
return faint;
"#;
