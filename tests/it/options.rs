//! Walks the manual's table of kinds, modes and options. Each cell works, or is refused with a reason.

use crate::support::client::{Answer, Api, Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::quorate;
use crate::support::{eventually, hold};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::RateLimitOverride;
use envoy_types::pb::envoy::r#type::v3::RateLimitUnit;
use futures::StreamExt as _;
use quorate_config::{policies, warnings};
use serde_json::json;
use std::path::Path;
use std::time::Duration;

const PAGE: &str = include_str!("../../docs/reference/limits.md");
const DEADLINE: Duration = Duration::from_secs(40);
/// The modes of the table, and their keys. Each region may overshoot by one token.
const MODES: [(&str, &str); 3] = [("strict", ""), ("approximate", "max_overshoot: 50%,"), ("split", "")];

/// The limits of a column. Each allows 6.
fn limits(kind: &str) -> &'static [&'static str] {
    match kind {
        "token bucket" => &["rate: 3/d, burst: 6"],
        "quota" => &["quota: 6, per: year", "quota: 6, per: minute"],
        "prepaid" => &["quota: 6, per: never"],
        "sliding" => {
            &["quota: 6, per: 1h, algorithm: sliding_log", "quota: 6, per: 60s, algorithm: sliding_window"]
        }
        "permits" => &["concurrent: 6, ttl: 300s"],
        _ => panic!("the table has a new kind: {kind}"),
    }
}

/// One limit in one mode with one option.
#[derive(Debug)]
struct Case {
    name: String,
    limit: &'static str,
    mode: (&'static str, &'static str),
    option: &'static str,
    is_offered: bool,
    only_warns: bool,
}

fn offers(cell: &str, limit: &str, mode: &str) -> bool {
    match cell {
        "all" => true,
        "all, if an hour or longer" => !limit.contains("minute"),
        "not split, if a minute or less" => mode != "split" && limit.contains("minute"),
        _ => cell.strip_prefix("not ").map_or(cell == mode, |other| other != mode),
    }
}

fn cases() -> Vec<Case> {
    let table =
        PAGE.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
    let rows: Vec<Vec<&str>> =
        table.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect();
    let mut cases = Vec::new();
    for row in &rows[2..] {
        for (kind, cell) in rows[0].iter().zip(row).skip(1) {
            for option in row[0].split(", ").map(|option| option.trim_matches('`')) {
                for (limit, mode) in limits(kind).iter().flat_map(|limit| MODES.map(|mode| (*limit, mode))) {
                    cases.push(Case {
                        name: format!("p{}", cases.len()),
                        limit,
                        mode,
                        option,
                        is_offered: offers(cell, limit, mode.0),
                        only_warns: *cell == "warns",
                    });
                }
            }
        }
    }
    cases
}

impl Case {
    fn yaml(&self) -> String {
        let Self { name, limit, mode: (mode, overshoot), option, .. } = self;
        let plan = limit.split(", per").next().unwrap().replace(", ttl: 300s", "").replace('6', "12");
        let keys = match *option {
            "no option" => String::new(),
            "plans" => format!("plans: {{ pro: {{ {plan} }} }},"),
            "cost" => "cost: units,".into(),
            "shadow" => "shadow: true,".into(),
            "yield" => "yield: [{ key: class }],".into(),
            "fair_by" => "fair_by: customer,".into(),
            "pause_max" => "pause_max: 1m,".into(),
            "unit" => "unit: { symbol: $, per: 100 }, explain: true,".into(),
            "usage" => "usage: { keep: 1d },".into(),
            written => format!("{written},"),
        };
        let customer = if *option == "plans" || limit.contains("never") { "customer_key: k," } else { "" };
        let overshoot = if limit.contains("concurrent") { "" } else { overshoot };
        let wait = if *mode == "split" { "" } else { "wait: 5s," };
        format!(
            "  - {{ name: {name}, domain: {name}, match: [{{ key: k }}], limit: {{ {limit} }}, {keys} {customer} {wait} {overshoot} mode: {mode} }}\n"
        )
    }

    /// Asks for `cost`, in the way that the option needs.
    async fn ask(&self, api: &Api, key: &str, cost: u64) -> Answer {
        let mut body = json!({ "domain": self.name, "attributes": { "k": key }, "cost": cost });
        if self.option == "fair_by" {
            // One tenant alone would get only half of the burst.
            body["attributes"]["customer"] = json!(rand::random::<u64>().to_string());
        } else if self.option == "cost" {
            (body["cost"], body["costs"]) = (json!(5), json!({ "units": cost }));
        } else if self.limit.contains("concurrent") {
            // With `costs`, an acquisition is answered like a check.
            body["costs"] = json!({ "units": 1 });
        }
        api.post(if self.limit.contains("concurrent") { "/v1/acquire" } else { "/v1/check" }, &body)
            .await
            .unwrap()
    }

    /// A caller who goes round the regions gets the limit, and no more than the bound.
    async fn holds(&self, apis: &[Api]) {
        let first = self.ask(&apis[0], "a", 1).await;
        let size = if self.option == "plans" { 12 } else { 6 };
        assert_eq!(first.status, 200, "{self:?}: {first:?}");
        let windows = if self.limit.contains("minute") { 2 } else { 1 };
        let overshoots = self.mode.0 == "approximate" && !self.limit.contains("concurrent");
        let most = windows * if overshoots { size * 3 / 2 } else { size };
        let mut passed = 1;
        for api in apis.iter().cycle().skip(1).take(most + 3) {
            let answer = self.ask(api, "a", 1).await;
            assert!(
                answer.status == 200 || answer.status == 429 && self.option != "shadow",
                "{self:?}: {answer:?}"
            );
            assert_eq!(answer.limit()["mode"], self.mode.0, "{self:?}: {answer:?}");
            passed += usize::from(answer.status == 200 && answer.reason() != "shadow");
            if self.option == "shadow" {
                tokio::time::sleep(Duration::from_millis(400)).await;
            }
        }
        if self.option != "shadow" {
            return assert!((size..=most).contains(&passed), "{self:?}: {passed}");
        }
        // It waits for no lease, so its count over regions is an estimate.
        assert!(passed > size / 2, "{self:?}: {passed}");
        eventually(&format!("{self:?} would deny"), DEADLINE, || async {
            let answer = self.ask(&apis[0], "a", 1).await;
            hold(answer.reason() == "shadow", || answer.text)
        })
        .await;
    }

    /// Another region goes by it too. In `split` no pool tells the others, and the region takes its third.
    async fn takes_an_override(&self, grpc_url: &str, elsewhere: &Api) {
        let unit = if self.limit.contains("minute") { RateLimitUnit::Minute } else { RateLimitUnit::Year };
        let limit = Some(RateLimitOverride { requests_per_unit: 60, unit: unit.into() });
        let request =
            rls_request(&self.name, vec![RateLimitDescriptor { limit, ..descriptor(&[("k", "b")]) }]);
        eventually(&format!("{self:?} is resized"), DEADLINE, || async {
            let answer = Grpc::connect(grpc_url).await.ask(request.clone()).await.unwrap();
            if self.mode.0 == "split" {
                return hold((7..20).contains(&answer.statuses[0].limit_remaining), || format!("{answer:?}"));
            }
            let answer = self.ask(elsewhere, "b", 0).await;
            hold(answer.limit()["limit"] == 60, || answer.text)
        })
        .await;
    }

    async fn passes(&self, api: &Api, key: &str, cost: u64) {
        eventually(&format!("{self:?} serves"), DEADLINE, || async {
            let answer = self.ask(api, key, cost).await;
            hold(answer.status == 200, || answer.text)
        })
        .await;
    }
}

#[test]
fn a_cell_is_accepted_or_refused_with_its_mend() {
    let differs = |case: &Case| {
        let (file, text) = (Path::new("f"), format!("policies:\n{}", case.yaml()));
        let said = match policies::parse(file, &text, None) {
            Ok(_) if case.only_warns => warnings::of_text(file, &text),
            Ok(_) => return (!case.is_offered).then(|| format!("accepted: {text}")),
            Err(errors) => errors,
        };
        (case.is_offered || said.is_empty() || said.iter().any(|error| error.hint.is_empty()))
            .then(|| format!("{said}: {text}"))
    };
    assert!(cases().len() > 200);
    let wrong: String = cases().iter().filter_map(differs).collect();
    assert!(wrong.is_empty(), "{wrong}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_accepted_cell_works_in_three_regions() {
    let cases: Vec<Case> = cases().into_iter().filter(|case| case.is_offered).collect();
    let with = |option: &'static str| {
        futures::stream::iter(cases.iter().filter(move |case| case.option.starts_with(option)))
    };
    let policies = format!("policies:\n{}", cases.iter().map(Case::yaml).collect::<String>());
    let plan = Plan { policies, rtt: Duration::from_millis(10), env: Plan::patient(), ..Plan::default() };
    let mut cluster = Cluster::start(plan).await;
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    for customer in ["a", "b"] {
        assert!(
            quorate(&["customers", "set", customer, "--plan", "pro", "--admin", &admin.url()])
                .await
                .status
                .success()
        );
    }
    with("").for_each_concurrent(12, |case| case.holds(&apis)).await;
    eventually("usage is counted", DEADLINE, || async {
        let usage = admin.get("/v1/usage").await?.text;
        let mut counted = cases.iter().filter(|case| case.option == "usage");
        hold(counted.all(|case| usage.contains(&format!("\"{}\"", case.name))), || usage.clone())
    })
    .await;

    let grpc = cluster.daemons[0].grpc_url();
    with("limit_override").for_each_concurrent(None, |case| case.takes_an_override(&grpc, &apis[1])).await;

    with("on_partition: keep").for_each_concurrent(None, |case| case.passes(&apis[0], "b", 1)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.cut_off(0);
    let lapsed = tokio::time::sleep(Duration::from_secs(13));
    with("on_partition: local").for_each_concurrent(None, |case| case.passes(&apis[0], "b", 6)).await;
    lapsed.await;
    with("on_partition: keep").for_each_concurrent(None, |case| case.passes(&apis[0], "b", 1)).await;

    // An unused sliding limit would serve its reserve.
    with("on_store_failure: local").for_each_concurrent(None, |case| case.passes(&apis[1], "b", 1)).await;
    cluster.redis[1].kill();
    with("on_store_failure: allow").for_each_concurrent(None, |case| case.passes(&apis[1], "a", 1)).await;
    for case in cases.iter().filter(|case| case.option == "on_store_failure: local") {
        assert_eq!(case.ask(&apis[1], "b", 1).await.status, 429, "{case:?} starts empty");
    }
}
