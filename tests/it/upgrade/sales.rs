//! What the release has sold before the upgrade, and a customer who goes on spending during it.

use super::DEADLINE;
use crate::customers::fixture::{answers, exhaust, put, send, top_up, usage};
use crate::support::client::{Api, check_body};
use crate::support::cluster::REGIONS;
use crate::support::{eventually, hold};
use reqwest::Method;
use serde_json::{Value, json};
use std::cell::Cell;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

type Bucket = (&'static str, &'static str);

/// With its top-up, each has 1,000 tokens.
const IDLE: [(Bucket, u64); 2] = [(("plan", "idle"), 600), (("credit", "idle"), 1_000)];
const BUSY: [Bucket; 2] = [("plan", "busy"), ("credit", "busy")];
/// The date of a top-up of 300, of which 100 are spent before the upgrade.
const EXPIRES: &str = "2100-01-01T00:00:00Z";
/// What each region's estimate of 100 turns out to cost.
const COSTS: [i64; 3] = [40, 100, 130];

pub struct Sales {
    /// Region and receipt of the estimates that the release has admitted.
    estimates: Vec<(usize, Value)>,
    /// Each returns what it has spent of every bucket in [`BUSY`].
    callers: JoinSet<i64>,
    stop: CancellationToken,
}

impl Sales {
    /// `apis` are the members, then their replicas.
    pub async fn start(admin: &Api, apis: &[Api]) -> Self {
        put(admin, "busy", json!({ "plan": "pro" })).await;
        put(admin, "idle", json!({ "limits": { "plan": 400 } })).await;
        put(admin, "unpaid", json!({ "plan": "pro", "suspended": true })).await;
        prepay(admin).await;
        put(admin, "gifted", json!({})).await;
        let gift = json!({ "amount": 300, "id": "gift", "expires": EXPIRES });
        let answer = send(admin, Method::POST, "/v1/buckets/credit/add?customer=gifted", &gift, &[]).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        estimate(&daemons_of(apis, 0), ("credit", "gifted"), 100, "gift").await;
        let mut sales =
            Self { estimates: Vec::new(), callers: JoinSet::new(), stop: CancellationToken::new() };
        for region in 0..REGIONS.len() {
            let daemons = daemons_of(apis, region);
            for (bucket, _) in IDLE {
                sales.estimates.push((region, estimate(&daemons, bucket, 100, "before").await));
            }
            sales.callers.spawn(keep_spending(daemons, sales.stop.clone()));
        }
        sales
    }

    pub async fn assert_nothing_is_forgotten(self, admin: &Api, apis: &[Api]) {
        self.stop.cancel();
        let spent = self.callers.join_all().await;
        println!("the busy customer has spent {spent:?}");
        assert!(spent.iter().all(|tokens| *tokens >= 10), "{spent:?}");
        for bucket in BUSY {
            let rows = usage(admin, bucket, &[spent.iter().sum()]).await;
            assert_eq!((&rows[0]["limit"], &rows[0]["lost"]), (&json!(1_000_000), &json!([])), "{bucket:?}");
        }
        answers(apis, ("plan", "unpaid"), "reason", "suspended").await;
        let activity = admin.get("/v1/customers/gifted/activity").await.expect("an answer").json();
        let credit =
            activity["balances"].as_array().expect("balances").iter().find(|b| b["policy"] == "credit");
        assert_eq!(credit.expect("credit")["expiring"], json!([{ "amount": 200, "expires": EXPIRES }]));

        // The ids are known, so this adds nothing.
        prepay(admin).await;
        for (region, receipt) in &self.estimates {
            settle(&daemons_of(apis, *region), receipt, COSTS[*region]).await;
        }
        let used = COSTS.iter().sum();
        for (bucket, _) in IDLE {
            usage(admin, bucket, &[used]).await;
            has_left(&apis[..REGIONS.len()], bucket, 1_000 - used).await;
        }
    }
}

async fn prepay(admin: &Api) {
    for (bucket, amount) in IDLE.into_iter().chain([(("credit", "busy"), 1_000_000)]) {
        let answer = top_up(admin, bucket, amount, &format!("order-{amount}")).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
}

async fn has_left(apis: &[Api], bucket: Bucket, tokens: i64) {
    let admitted = Cell::new(0);
    eventually(&format!("{bucket:?} admits {tokens}"), DEADLINE, || async {
        admitted.set(admitted.get() + exhaust(apis, bucket, &[100, 10, 1]).await);
        hold(admitted.get() >= tokens, || admitted.get().to_string())
    })
    .await;
    assert_eq!(admitted.get(), tokens, "{bucket:?}");
}

fn daemons_of(apis: &[Api], region: usize) -> [Api; 2] {
    [apis[region].clone(), apis[REGIONS.len() + region].clone()]
}

/// One daemon settles what the other has estimated, so receipts cross between the versions both ways.
async fn keep_spending(mut daemons: [Api; 2], stop: CancellationToken) -> i64 {
    let mut spent = 0;
    while !stop.is_cancelled() {
        let cost = if spent % 2 == 0 { 1 } else { 5 };
        for bucket in BUSY {
            let receipt = estimate(&daemons, bucket, 3, &spent.to_string()).await;
            daemons.reverse();
            settle(&daemons, &receipt, cost).await;
        }
        spent += cost;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    spent
}

async fn estimate(daemons: &[Api; 2], (policy, customer): Bucket, cost: i64, id: &str) -> Value {
    let mut body = check_body(policy, &[("customer", customer)], cost);
    body["id"] = id.into();
    insist(daemons, "/v1/check", &body).await["receipt"].take()
}

async fn settle(daemons: &[Api; 2], receipt: &Value, cost: i64) {
    let answer = insist(daemons, "/v1/settle", &json!({ "receipt": receipt, "cost": cost })).await;
    assert_eq!(answer["settled"], true, "{answer}");
}

/// Asks the daemons in turn until one answers 200.
async fn insist(daemons: &[Api; 2], path: &str, body: &Value) -> Value {
    let mut attempts = 0;
    eventually(&format!("{path} {body}"), DEADLINE, || {
        let daemon = &daemons[attempts % daemons.len()];
        attempts += 1;
        async move {
            let answer = daemon.post(path, body).await?;
            hold(answer.status == 200, || answer.text.clone()).map(|()| answer.json())
        }
    })
    .await
}
