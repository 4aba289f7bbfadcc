//! Random histories against one plain counter, with real daemons and Redis. The simulation plays thousands.

use super::fixture::*;
use crate::support::client::{Api, check_body};
use crate::support::daemon::Daemon;
use crate::support::{HANG, eventually, hold};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use reqwest::Method;
use serde_json::json;

const HISTORIES: u64 = 9;
const STEPS: u32 = 8;

/// One customer, and the counter that its bucket must agree with.
struct History<'a> {
    /// Three members, and a replica of the last.
    apis: &'a [Api],
    admin: &'a Api,
    bucket: (&'a str, &'a str),
    rng: StdRng,
    size: i64,
    top_ups: i64,
    /// By region.
    spent: [i64; 3],
}

impl History<'_> {
    fn used(&self) -> i64 {
        self.spent.iter().sum()
    }

    fn limit(&self) -> i64 {
        self.size + self.top_ups
    }

    fn left(&self) -> i64 {
        (self.limit() - self.used()).max(0)
    }

    async fn play(&mut self) {
        self.resize().await;
        for step in 0..STEPS {
            self.compare().await;
            self.step(&format!("{}-{step}", self.bucket.1)).await;
        }
        self.compare().await;
        self.regions_hold_no_excess().await;
        let left = self.left();
        for cost in [left / 2, left - left / 2].into_iter().filter(|cost| *cost > 0) {
            spend(&self.apis[0], self.bucket, cost).await;
        }
        for api in self.apis {
            assert_eq!(check(api, self.bucket, 1).await.status, 429, "{:?}", self.bucket);
        }
    }

    async fn compare(&self) {
        answers(self.apis, self.bucket, "limit", self.limit()).await;
        answers(self.apis, self.bucket, "used", self.used()).await;
        answers(self.apis, self.bucket, "remaining", self.left()).await;
    }

    /// A region shows a lower limit, or a debt, before it has given up the tokens that it holds.
    async fn regions_hold_no_excess(&self) {
        let path = format!("/v1/buckets/{}?customer={}", self.bucket.0, self.bucket.1);
        eventually(&format!("the regions hold at most {}", self.left()), HANG, || async {
            let view = self.admin.get(&path).await?.json();
            let regions = view["regions"].as_array().into_iter().flatten();
            let held: Option<i64> = regions.map(|region| Some(region["level"].as_i64()?.max(0))).sum();
            hold(held.is_some_and(|micro_tokens| micro_tokens / 1_000_000 <= self.left()), || {
                view.to_string()
            })
        })
        .await;
    }

    async fn step(&mut self, id: &str) {
        let daemon = self.rng.random_range(0..self.apis.len());
        let (api, region) = (&self.apis[daemon], daemon.min(2));
        let cost = self.left() * [1, 10, 60].choose(&mut self.rng).unwrap() / 100;
        let kind = self.rng.random_range(0..7);
        println!("{id}: step {kind} at daemon {daemon}, cost {cost}, {} left", self.left());
        match kind {
            0 => self.resize().await,
            1 => self.top_up(id).await,
            2 => {
                check(api, self.bucket, -300).await;
                self.spent[region] = (self.spent[region] - 300).max(0);
            }
            3 | 4 if cost > 0 => self.spent[region] += self.estimate(api, cost, id).await,
            5 if cost > 0 => {
                spend(api, self.bucket, cost).await;
                self.spent[region] += cost;
            }
            _ => {
                report(api, self.bucket, 2 * cost).await;
                self.spent[region] += 2 * cost;
            }
        }
    }

    async fn resize(&mut self) {
        self.size = *[1_000, 9_000, 1_000_000].choose(&mut self.rng).unwrap();
        put(self.admin, self.bucket.1, json!({"limits": {self.bucket.0: self.size}})).await;
    }

    /// Adds a top-up, or takes the last one back.
    async fn top_up(&mut self, id: &str) {
        let amount = if self.top_ups > 0 { -self.top_ups } else { 5_000 };
        let path = format!("/v1/buckets/{}/add?customer={}", self.bucket.0, self.bucket.1);
        let answer = send(self.admin, Method::POST, &path, &json!({"amount": amount, "id": id}), &[]).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        self.top_ups += amount;
    }

    /// Returns what it has settled.
    async fn estimate(&self, api: &Api, cost: i64, id: &str) -> i64 {
        let mut body = check_body(self.bucket.0, &[("customer", self.bucket.1)], cost);
        body["id"] = id.into();
        let answer = eventually("a lease arrives", HANG, || async {
            let answer = send(api, Method::POST, "/v1/check", &body, &[]).await;
            hold(answer.reason() != "no_lease", || answer.text.clone()).map(|()| answer)
        })
        .await;
        assert_eq!(answer.status, 200, "{id}: {answer:?}");
        let settlement = json!({"receipt": answer.json()["receipt"], "cost": cost / 10});
        assert_eq!(send(api, Method::POST, "/v1/settle", &settlement, &[]).await.json()["settled"], true);
        cost / 10
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_daemon_agrees_with_one_counter() {
    let cluster = three_regions().await;
    let replica = Daemon::start(cluster.daemons[2].replica_settings()).await;
    let (apis, admin) = (&[cluster.apis(), vec![replica.api()]].concat(), &cluster.daemons[1].admin());
    join_all((0..HISTORIES).map(|seed| async move {
        let (name, rng) = (format!("c{seed}"), StdRng::seed_from_u64(seed));
        let bucket = (if seed % 3 == 0 { "credit" } else { "strict" }, &*name);
        History { apis, admin, bucket, rng, size: 0, top_ups: 0, spent: [0; 3] }.play().await;
    }))
    .await;
}
