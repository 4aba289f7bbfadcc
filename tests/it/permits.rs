//! Holders in three regions never have more permits than the limit, through partitions and data loss.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::{eventually, hold};
use serde_json::json;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

const PERMITS: usize = 6;
/// Each region has one permit as its reserve.
const POLICY: &str = "
policies:
  - name: jobs
    domain: api
    match: [ { key: tenant } ]
    limit: { concurrent: 6, ttl: 3s }
    mode: strict
    reserve: 50%
";
const TTL: Duration = Duration::from_secs(3);
/// How long a partitioned region keeps its leased permits.
const SOON: Duration = Duration::from_secs(60);

/// Tracks each permit from the response that grants it until its holder stops using it.
#[derive(Default)]
struct Held {
    /// By number: the region, and the expiry that the holder assumes.
    now: Mutex<BTreeMap<usize, (usize, Instant)>>,
    next: AtomicUsize,
    most: AtomicUsize,
}

impl Held {
    fn book(&self) -> std::sync::MutexGuard<'_, BTreeMap<usize, (usize, Instant)>> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a permit and its expiry, and counts all permits held at this instant.
    fn until(&self, holder: usize, region: usize, until: Instant) {
        let mut book = self.book();
        book.insert(holder, (region, until));
        let now = Instant::now();
        self.most.fetch_max(book.values().filter(|(_, until)| *until > now).count(), Ordering::Relaxed);
    }

    fn stops(&self, holder: usize) {
        self.book().remove(&holder);
    }

    fn in_region(&self, region: usize) -> usize {
        let now = Instant::now();
        self.book().values().filter(|(r, until)| *r == region && *until > now).count()
    }

    /// Checks the number of permits held, in total and per region.
    fn is(&self, all: usize, each: &[RangeInclusive<usize>; 3]) -> Result<(), String> {
        let held = [0, 1, 2].map(|region| self.in_region(region));
        let fits = each.iter().zip(held).all(|(each, held)| each.contains(&held));
        hold(fits && held.iter().sum::<usize>() == all, || format!("{held:?}"))
    }

    /// How many are held in a region that were taken or renewed after this time.
    fn since(&self, region: usize, time: Instant) -> usize {
        let lately = |(r, until): &&(usize, Instant)| *r == region && *until >= time + TTL;
        self.book().values().filter(lately).count()
    }
}

/// A caller that acquires a permit in one region and renews it until stopped.
async fn holder(api: Api, region: usize, held: Arc<Held>, mut wanted: tokio::sync::watch::Receiver<bool>) {
    let number = held.next.fetch_add(1, Ordering::Relaxed);
    loop {
        if wanted.wait_for(|wanted| *wanted).await.is_err() {
            return;
        }
        // The holder measures the lifetime from before its request.
        let asked = Instant::now();
        let body = json!({"domain": "api", "attributes": {"tenant": "7"}});
        let Ok(answer) = api.post("/v1/acquire", &body).await else { continue };
        if answer.status != 200 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        }
        let (lease, mut until) = (answer.json()["lease"].clone(), asked + lasts(&answer.json()));
        held.until(number, region, until);
        while *wanted.borrow() && Instant::now() < until {
            let third = (until - Instant::now()) / 3;
            let _ = tokio::time::timeout(third, wanted.wait_for(|wanted| !*wanted)).await;
            let (asked, body) = (Instant::now(), json!({ "lease": lease }));
            let renewal = tokio::time::timeout_at(until.into(), api.post("/v1/renew", &body)).await;
            match renewal {
                Ok(Ok(answer)) if answer.status == 200 => {
                    until = asked + lasts(&answer.json());
                    held.until(number, region, until);
                }
                Ok(Ok(answer)) if answer.status == 404 => break,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
        held.stops(number);
        let _ = api.post("/v1/release", &json!({ "lease": lease })).await;
    }
}

fn lasts(body: &serde_json::Value) -> Duration {
    Duration::from_millis(body["expires_ms"].as_u64().expect("how long it lasts"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn regions_lease_permits_and_never_exceed_the_limit() {
    let plan = Plan { policies: POLICY.into(), rtt: Duration::from_millis(20), ..Plan::default() };
    let mut cluster = Cluster::start(plan).await;
    let (held, apis) = (Arc::new(Held::default()), cluster.apis());
    let wanted = [0, 1, 2].map(|_| tokio::sync::watch::Sender::new(false));
    for (region, api) in apis.iter().enumerate() {
        for _ in 0..8 {
            tokio::spawn(holder(api.clone(), region, Arc::clone(&held), wanted[region].subscribe()));
        }
    }
    let becomes = async |what: &str, all: usize, each: [RangeInclusive<usize>; 3]| {
        eventually(what, SOON, || async { held.is(all, &each) }).await;
    };
    // The only region with demand gets its reserve and the whole pool.
    wanted[1].send_replace(true);
    becomes("all demand is in one region", 4, [0..=0, 4..=4, 0..=0]).await;
    // Once partitioned, the region shrinks to its reserve despite renewals. The others get the expired
    // permits.
    cluster.cut_off(1);
    wanted[0].send_replace(true);
    wanted[2].send_replace(true);
    becomes("who is cut off has its own, and others the rest", PERMITS, [1..=4, 1..=1, 1..=4]).await;
    // After healing, the region gets the permits that the others release.
    cluster.heal(1);
    wanted[0].send_replace(false);
    becomes("what one region gives back is another's", 5, [0..=0, 1..=4, 1..=4]).await;
    // A restarted daemon keeps leasing the permits that are in use in its store.
    wanted[2].send_replace(false);
    becomes("one region has it all again", 4, [0..=0, 4..=4, 0..=0]).await;
    cluster.daemons[1].kill();
    cluster.daemons[1].spawn();
    cluster.daemons[1].ready().await;
    let restarted = Instant::now();
    eventually("all is renewed after a restart", SOON, || async {
        let renewed = held.since(1, restarted);
        hold(renewed == 4, || format!("{renewed}"))
    })
    .await;
    // Granted permits outlive a lost store. The reserve grants nothing until they expire.
    cluster.redis[1].cli(&["FLUSHALL"]).await;
    wanted[0].send_replace(true);
    becomes("what was lost is there again", 5, [1..=4, 1..=4, 0..=0]).await;

    let most = held.most.load(Ordering::Relaxed);
    println!("at most {most} of {PERMITS} were held at a time");
    assert_eq!(most, PERMITS, "never more, and all were used");
}
