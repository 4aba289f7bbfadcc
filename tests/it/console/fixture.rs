//! The cluster, load and browser that the console tests use.

use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::{HANG, eventually, hold};
use serde_json::json;
use std::time::Duration;

/// The deadline for a page update on a busy machine.
pub const SOON: Duration = Duration::from_secs(20);
/// Markup that a caller could send as a value.
pub const HOSTILE: &str = r#"<img src=x onerror="document.title='owned'">"#;
/// A name that no label can be split into.
pub const AWKWARD: &str = r#"Acme, "Inc."=1"#;
pub const POLICIES: &str = "
policies:
  - { name: requests, domain: api, match: [ { key: tenant } ], limit: { rate: 40/s, burst: 40 }, mode: strict }
  - { name: searches, domain: search, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 },
      mode: approximate, max_overshoot: 10%, on_store_failure: allow }
  - { name: logins, domain: auth, match: [ { key: account } ], limit: { rate: 6/s, burst: 6 }, mode: split }
  - { name: exports, domain: exports, match: [ { key: tenant }, { key: kind, value: csv } ], limit: { rate: 30/m, burst: 10 }, mode: strict }
  - { name: health, domain: api, match: [ { key: path, value: /healthz } ], unlimited: true }
";

/// Replaces the first `from` in the policy editor, as typing would.
pub async fn edit_policies(browser: &Browser, from: &str, to: &str) {
    let script = "const editor = document.querySelector('textarea'), before = editor.value;
        editor.value = before.replace(arguments[0], () => arguments[1]);
        editor.dispatchEvent(new Event('input'));
        return editor.value !== before";
    assert_eq!(browser.run(script, json!([from, to])).await, true, "the editor has {from}");
}

/// Waits until an element that `css` finds has a rate above zero.
pub async fn shows_rate(browser: &Browser, css: &str) {
    eventually(&format!("`{css}` shows a rate"), HANG, || async {
        let rates = browser.texts(css).await;
        hold(rates.iter().any(|rate| rate.contains('/') && rate != "0/s"), || format!("{rates:?}"))
    })
    .await;
}

/// A cluster with load on it, and a browser.
pub struct Fixture {
    pub cluster: Cluster,
    pub browser: Browser,
    _load: Vec<Steady>,
}

impl Fixture {
    pub async fn start() -> Self {
        let plan = Plan { policies: POLICIES.to_owned(), rtt: Duration::from_millis(80), ..Plan::default() };
        let (cluster, browser) = tokio::join!(Cluster::start(plan), Browser::start());
        let (apis, history) = (cluster.apis(), History::default());
        let load = [
            (LoadSpec::new("requests", "api", &[("tenant", "42")]), [25, 15, 10]),
            (LoadSpec::new("others", "api", &[("tenant", "acme")]), [4, 3, 2]),
            (LoadSpec::new("searches", "search", &[("tenant", "42")]), [12, 20, 10]),
            (LoadSpec::new("logins", "auth", &[("account", HOSTILE)]), [2, 4, 2]),
        ];
        let load = load.map(|(ask, rates)| Steady::start(&ask, &apis, &rates, &history)).into();
        Self { cluster, browser, _load: load }
    }

    pub fn console(&self, region: usize) -> String {
        format!("{}/console", self.cluster.daemons[region].admin().url())
    }

    /// A region's health as the page shows it.
    pub async fn health(&self, region: usize) -> String {
        let script = "return document.querySelector(`[data-region='${arguments[0]}']`)?.dataset.health ?? ''";
        let health = self.browser.run(script, json!([REGIONS[region]])).await;
        health.as_str().unwrap_or_default().to_owned()
    }

    pub async fn shows_health(&self, region: usize, wanted: &str, within: Duration) {
        let what = format!("the page says of {} that it is {wanted}", REGIONS[region]);
        eventually(&what, within, || async {
            let health = self.health(region).await;
            hold(health == wanted, || health)
        })
        .await;
    }

    /// Takes screenshots in both widths and themes.
    pub async fn pictures(&self, name: &str) {
        if std::env::var_os("CONSOLE_SHOTS").is_none() {
            return;
        }
        for (width, height) in [(1280, 800), (400, 800)] {
            for theme in ["light", "dark"] {
                self.browser.resize(width, height).await;
                self.browser.theme(theme).await;
                self.browser.picture(&format!("{name}-{width}-{theme}")).await;
            }
        }
        self.browser.resize(1280, 800).await;
        self.browser.theme("light").await;
    }

    pub async fn no_complaints(&self) {
        let complaints = self.browser.complaints().await;
        assert!(complaints.is_empty(), "the browser complains: {complaints:#?}");
    }

    pub async fn go(&self, hash: &str) {
        self.browser.run("location.hash = arguments[0]", json!([hash])).await;
    }

    pub async fn start_without_browser() -> Cluster {
        let plan = Plan { policies: POLICIES.to_owned(), rtt: Duration::from_millis(20), ..Plan::default() };
        Cluster::start(plan).await
    }
}
