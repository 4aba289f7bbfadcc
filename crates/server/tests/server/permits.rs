//! Permits and other counted limits over HTTP, with the real limiter and a memory store on a manual clock.

use crate::limiter::policy;
use crate::{Answer, client, patient};
use quorate_limiter::active::{ActivePolicies, ActivePolicy};
use quorate_limiter::{Core, Limiter};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, Unit};
use quorate_quota::policy::{OnStoreFailure, Policy, RegionName};
use quorate_server::{self as server, Listeners, Server, listen};
use quorate_store::memory::MemoryStore;
use quorate_store::{Install, Prepare, Prepared, ReceiptLimits, Store, StoreError, Take, Taken};
use quorate_telemetry::Metrics;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use tokio::sync::watch;

/// A memory store that a test can make unavailable.
#[derive(Clone)]
struct FlakyStore {
    memory: MemoryStore,
    down: Arc<AtomicBool>,
}

impl FlakyStore {
    fn up(&self) -> Result<&MemoryStore, StoreError> {
        if self.down.load(Ordering::SeqCst) { Err(StoreError::Unavailable) } else { Ok(&self.memory) }
    }
}

impl Store for FlakyStore {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        self.up()?.take(take).await
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        self.up()?.contains(buckets).await
    }

    async fn prepare(&self, requests: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        self.up()?.prepare(requests).await
    }

    async fn install(&self, records: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        self.up()?.install(records).await
    }
}

pub struct Region {
    server: Server,
    client: reqwest::Client,
    now: Arc<AtomicI64>,
    down: Arc<AtomicBool>,
}

impl Region {
    /// A single region that has the whole limit of each policy.
    pub async fn new(policies: Vec<Policy>) -> Self {
        Self::named("here", policies).await
    }

    pub async fn named(name: &str, policies: Vec<Policy>) -> Self {
        let now = Arc::new(AtomicI64::new(Micros::seconds(1_700_000_000).0));
        let clock = Arc::clone(&now);
        let local = Arc::clone(&now);
        let memory = MemoryStore::new(move || Micros(clock.load(Ordering::SeqCst)));
        let session = memory.session().borrow().session().unwrap();
        memory.mark_full(session).unwrap();
        let down = Arc::new(AtomicBool::new(false));
        let store = FlakyStore { memory, down: Arc::clone(&down) };
        let metrics = Arc::new(Metrics::new("test"));
        let regions: Vec<RegionName> = vec![name.into()];
        let active = policies.into_iter().zip(0..).map(|(policy, id)| {
            let division = policy.divide(&regions);
            let share = division.as_ref().map_or_else(Default::default, |division| division.shares[0]);
            ActivePolicy::new(id, Arc::new(policy), division.as_ref(), share, None, &metrics)
        });
        let active = ActivePolicies::new(1, active.collect(), true, &metrics);
        let local = MemoryStore::new(move || Micros(local.load(Ordering::SeqCst)));
        let core = Core::new(active, Arc::clone(&metrics), local)
            .with_region(name.into())
            .with_receipts(ReceiptLimits::new(Micros::seconds(900), 1));
        let core = Arc::new(core);
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let listeners = Listeners { http: listen::bind(any).unwrap(), grpc: listen::bind(any).unwrap() };
        let (_, ready) = watch::channel(true);
        let build = move |_| Limiter::new(store.clone(), Arc::clone(&core));
        let server = server::start(listeners, patient(), metrics, ready, build).await.unwrap();
        Self { server, client: client(), now, down }
    }

    pub fn advance(&self, time: Micros) {
        self.now.fetch_add(time.0, Ordering::SeqCst);
    }

    pub fn set_store_down(&self, down: bool) {
        self.down.store(down, Ordering::SeqCst);
    }

    pub async fn post(&self, path: &str, body: &Value) -> Answer {
        let url = format!("http://{}/v1/{path}", self.server.http());
        let request = self.client.post(url).body(body.to_string());
        Answer::of(request.send().await.unwrap()).await
    }

    async fn check(&self, cost: i64) -> Answer {
        self.post("check", &request_body(cost)).await
    }

    async fn acquire(&self, cost: i64) -> Result<String, Answer> {
        let answer = self.post("acquire", &request_body(cost)).await;
        match answer.body["lease"].as_str().map(str::to_owned) {
            Some(handle) => {
                assert_eq!(answer.status, 200);
                Ok(handle)
            }
            None => Err(answer),
        }
    }

    /// Returns the status and `expires_ms`.
    async fn renew(&self, handle: &str) -> (u16, Option<i64>) {
        let answer = self.post("renew", &json!({ "lease": handle })).await;
        (answer.status, answer.body["expires_ms"].as_i64())
    }

    pub async fn release(&self, handle: &str) -> u16 {
        self.post("release", &json!({ "lease": handle })).await.status
    }
}

fn request_body(cost: i64) -> Value {
    json!({"domain": "api", "attributes": {"tenant": "7", "op": "export"}, "cost": cost})
}

pub fn permits(name: &str, permits: u64, ttl_s: i64) -> Policy {
    let limit = Limit::Concurrent(Concurrent { permits, ttl: Micros::seconds(ttl_s) });
    Policy { limit, ..policy(name, &["tenant", "op"], 1, Unit::Second, 1) }
}

fn quota(name: &str, quota: u64, seconds: u32, algorithm: Algorithm) -> Policy {
    let limit = Limit::Quota(Quota { quota, per: Period::Length { seconds }, algorithm });
    Policy { limit, ..policy(name, &["tenant"], 1, Unit::Second, 1) }
}

#[tokio::test]
async fn permits_are_acquired_renewed_and_released() {
    let region = Region::new(vec![permits("exports", 2, 60)]).await;
    let answer = region.post("acquire", &request_body(1)).await;
    assert_eq!(answer.status, 200);
    assert_eq!(answer.header("content-type"), Some("application/json"));
    assert_eq!(answer.header("ratelimit-policy"), Some("\"exports\";q=2;qu=\"concurrent-requests\""));
    assert_eq!(answer.header("x-ratelimit-remaining"), Some("1"));
    assert_eq!(answer.body["expires_ms"], json!(60_000));
    assert_eq!(answer.body.as_object().unwrap().len(), 2, "{}", answer.body);
    let first = answer.body["lease"].as_str().unwrap().to_owned();
    region.advance(Micros::seconds(10));
    let second = region.acquire(1).await.unwrap();
    assert_ne!(first, second);

    let denied = region.acquire(1).await.unwrap_err();
    assert_eq!(
        (denied.status, denied.header("retry-after")),
        (429, Some("52")),
        "when the first one ends, a little after its holder has stopped"
    );
    assert_eq!(denied.header("ratelimit"), Some("\"exports\";r=0;t=52;a=0;w=52"));
    let limit = json!({
        "policy": "exports", "mode": "split", "allowed": false, "limit": 2, "remaining": 0,
        "reset_ms": 51_800, "retry_after_ms": 51_800, "reason": "over_limit",
    });
    assert_eq!(denied.body, json!({"allowed": false, "limits": [limit]}));
    let never = region.acquire(3).await.unwrap_err();
    assert_eq!((never.status, never.header("retry-after")), (429, None));

    region.advance(Micros::seconds(40));
    for _ in 0..2 {
        assert_eq!(region.renew(&first).await, (200, Some(60_000)));
    }
    region.advance(Micros::seconds(15));
    assert_eq!(
        region.acquire(1).await.unwrap_err().header("retry-after"),
        Some("7"),
        "the second ends first now"
    );
    assert_eq!(region.release(&first).await, 200);
    assert_eq!(region.release(&first).await, 404, "the handle is already released");
    assert_eq!(region.renew(&first).await.0, 404);
    let third = region.acquire(1).await.unwrap();
    assert!(region.acquire(1).await.is_err());
    assert_eq!((region.release(&second).await, region.release(&third).await), (200, 200));
    let both = region.acquire(2).await.unwrap();
    assert!(region.acquire(1).await.is_err());
    assert_eq!(region.release(&both).await, 200);
    assert_eq!(region.check(0).await.header("x-ratelimit-remaining"), Some("2"));
}

#[tokio::test]
async fn an_expired_handle_frees_its_permits() {
    let region = Region::new(vec![permits("exports", 1, 60)]).await;
    let dead = region.acquire(1).await.unwrap();
    region.advance(Micros::seconds(60));
    assert_eq!(region.acquire(1).await.unwrap_err().header("retry-after"), Some("2"), "clocks may be slow");
    region.advance(Micros::millis(1_800) - Micros(1));
    assert_eq!(region.acquire(1).await.unwrap_err().header("retry-after"), Some("1"));
    region.advance(Micros(1));
    assert_eq!(region.renew(&dead).await.0, 404, "it has ended");
    let next = region.acquire(1).await.unwrap();
    assert_eq!(region.release(&dead).await, 404, "and cannot take the next one's permit away");
    assert!(region.acquire(1).await.is_err());
    assert_eq!(region.release(&next).await, 200);
}

#[tokio::test]
async fn a_check_says_whether_a_permit_is_free_and_takes_none() {
    let region = Region::new(vec![permits("exports", 1, 60)]).await;
    for _ in 0..3 {
        let free = region.check(1).await;
        assert_eq!((free.status, free.header("x-ratelimit-remaining")), (200, Some("1")));
    }
    let handle = region.acquire(1).await.unwrap();
    let busy = region.check(1).await;
    assert_eq!((busy.status, busy.header("retry-after")), (429, Some("62")));
    assert_eq!(region.check(0).await.status, 200, "asking for nothing is free");
    assert_eq!(region.check(-1).await.status, 200);
    assert_eq!(region.check(1).await.status, 429, "a refund frees no permit");
    assert_eq!(region.release(&handle).await, 200);
}

#[tokio::test]
async fn limits_of_every_kind_are_charged_all_or_none() {
    let policies = vec![
        policy("rate", &["tenant"], 1, Unit::Hour, 10),
        quota("log", 3, 600, Algorithm::SlidingLog),
        quota("window", 5, 600, Algorithm::SlidingWindow),
        permits("exports", 2, 60),
        permits("shared-exports", 9, 30),
    ];
    let region = Region::new(policies).await;
    let left = async || {
        let answer = region.check(0).await;
        let limits = answer.body["limits"].as_array().unwrap();
        limits.iter().map(|limit| limit["remaining"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    let answer = region.post("acquire", &request_body(1)).await;
    assert_eq!(answer.body["expires_ms"], json!(30_000), "the shorter of two TTLs");
    let handle = answer.body["lease"].as_str().unwrap();
    assert_eq!(left().await, [9, 2, 4, 1, 8]);
    assert!(region.acquire(2).await.is_err(), "one permit is left");
    assert_eq!(left().await, [9, 2, 4, 1, 8], "and nothing was charged");
    assert_eq!(region.check(2).await.status, 429);
    assert_eq!(left().await, [9, 2, 4, 1, 8]);
    assert_eq!(region.check(1).await.status, 200);
    assert_eq!(left().await, [8, 1, 3, 1, 8], "a check takes no permit");
    assert_eq!(region.release(handle).await, 200);
    assert_eq!(left().await, [8, 1, 3, 2, 9], "a release refunds no tokens");
    assert!(region.acquire(1).await.is_ok());
    let denied = region.acquire(1).await.unwrap_err();
    assert_eq!(denied.header("ratelimit-policy"), Some("\"log\";q=3;w=600"), "the tightest limit");
    assert_eq!(denied.header("retry-after"), Some("600"));
    assert_eq!(left().await, [7, 0, 2, 1, 8]);
    assert_eq!(region.check(-1).await.status, 200);
    assert_eq!(left().await, [8, 1, 3, 1, 8], "a refund restores tokens but not permits");
}

#[tokio::test]
async fn a_sliding_log_admits_exactly_after_retry_after() {
    let region = Region::new(vec![quota("login", 5, 900, Algorithm::SlidingLog)]).await;
    for left in (0..5).rev() {
        let answer = region.check(1).await;
        assert_eq!((answer.status, answer.header("x-ratelimit-remaining")), (200, Some(&*left.to_string())));
        assert_eq!(answer.header("ratelimit-policy"), Some("\"login\";q=5;w=900"));
        region.advance(Micros::seconds(10));
    }
    let denied = region.check(1).await;
    assert_eq!((denied.status, denied.header("retry-after")), (429, Some("850")));
    assert_eq!(
        region.check(3).await.header("retry-after"),
        Some("870"),
        "a cost of 3 waits for the third entry to expire"
    );
    assert_eq!(region.check(6).await.header("retry-after"), None);
    region.advance(Micros::seconds(850) - Micros(1));
    assert_eq!(region.check(1).await.status, 429);
    region.advance(Micros(1));
    assert_eq!(region.check(1).await.status, 200);
    assert_eq!(region.check(1).await.status, 429);
}

#[tokio::test]
async fn acquire_works_without_a_concurrency_limit() {
    let region = Region::new(vec![policy("rate", &["tenant"], 1, Unit::Hour, 1)]).await;
    let handle = region.acquire(1).await.unwrap();
    assert_eq!(region.acquire(1).await.unwrap_err().status, 429, "the rate is charged all the same");
    assert_eq!((region.renew(&handle).await, region.release(&handle).await), ((200, Some(60_000)), 200));
}

#[tokio::test]
async fn a_shadow_limit_on_permits_denies_nothing() {
    let region = Region::new(vec![Policy { shadow: true, ..permits("exports", 1, 60) }]).await;
    let (one, two) = (region.acquire(1).await.unwrap(), region.acquire(1).await.unwrap());
    for handle in [&one, &two] {
        assert_eq!(region.renew(handle).await.0, 200);
    }
    assert_eq!((region.release(&two).await, region.release(&one).await), (200, 200));
    assert_eq!(region.check(0).await.header("x-ratelimit-remaining"), Some("1"));
}

#[tokio::test]
async fn two_descriptors_may_want_permits_of_one_bucket() {
    let region = Region::new(vec![permits("exports", 3, 60)]).await;
    let descriptor = json!([{"key": "tenant", "value": "7"}, {"key": "op", "value": "export"}]);
    let both = json!({"domain": "api", "descriptors": [descriptor, descriptor]});
    let answer = region.post("acquire", &both).await;
    assert_eq!((answer.status, answer.header("x-ratelimit-remaining")), (200, Some("1")));
    assert_eq!(region.post("acquire", &both).await.status, 429);
    let handle = answer.body["lease"].as_str().unwrap();
    assert_eq!((region.renew(handle).await.0, region.release(handle).await), (200, 200));
    assert_eq!(region.check(0).await.header("x-ratelimit-remaining"), Some("3"));
}

#[tokio::test]
async fn a_handle_is_valid_only_in_its_region() {
    let policies = || vec![permits("exports", 1, 60)];
    let (here, there) = (Region::new(policies()).await, Region::named("there", policies()).await);
    let handle = here.acquire(1).await.unwrap();
    let answer = there.post("renew", &json!({ "lease": handle })).await;
    assert_eq!(answer.status, 404);
    assert_eq!(answer.header("content-type"), Some("application/problem+json"));
    assert!(answer.body["detail"].as_str().unwrap().contains("region `here`"), "{}", answer.body);
    let mut forged = handle.clone().into_bytes();
    forged[5] = if forged[5] == b'0' { b'1' } else { b'0' };
    for wrong in [&*String::from_utf8(forged).unwrap(), "nonsense", "", &"0".repeat(60_000)] {
        assert_eq!((here.renew(wrong).await.0, here.release(wrong).await), (404, 404), "{wrong:.20}");
    }
    assert_eq!(here.release(&handle).await, 200);
}

#[tokio::test]
async fn errors_point_to_the_invalid_field() {
    let region = Region::new(vec![permits("exports", 1, 60)]).await;
    let cases = [
        ("renew", json!({}), "#"),
        ("renew", json!({"lease": 7}), "#/lease"),
        ("release", json!({"lease": "x", "cost": 1}), "#/cost"),
        ("release", json!([]), "#"),
        ("acquire", request_body(0), "#/cost"),
        ("acquire", request_body(-1), "#/cost"),
        ("acquire", request_body(10_i64.pow(15) + 1), "#/cost"),
        ("acquire", json!({"domain": "api"}), "#/descriptors"),
    ];
    for (path, body, pointer) in cases {
        let answer = region.post(path, &body).await;
        assert_eq!(
            (answer.status, &answer.body["errors"][0]["pointer"]),
            (400, &json!(pointer)),
            "{path} {body}"
        );
    }
    assert!(region.acquire(1).await.is_ok(), "none of them took anything");
}

/// Covers each counted limit, during the outage and after it.
#[tokio::test]
async fn a_store_outage_follows_on_store_failure() {
    let (log, window) = (Algorithm::SlidingLog, Algorithm::SlidingWindow);
    let all = [quota("p", 2, 60, log), quota("p", 2, 60, window), permits("p", 2, 60)];
    for limit in all {
        let concurrent = matches!(limit.limit, Limit::Concurrent(_));
        let failing = |on_store_failure| Policy { on_store_failure, ..limit.clone() };

        let region = Region::new(vec![failing(OnStoreFailure::Deny)]).await;
        let before = region.acquire(1).await.unwrap();
        region.set_store_down(true);
        let denied = region.check(1).await;
        assert_eq!((denied.status, &denied.body["limits"][0]["reason"]), (503, &json!("store_unavailable")));
        assert_eq!(
            (denied.header("retry-after"), region.check(3).await.header("retry-after")),
            (Some("1"), None)
        );
        assert_eq!(region.acquire(1).await.unwrap_err().status, 503);
        if concurrent {
            assert_eq!((region.renew(&before).await.0, region.release(&before).await), (503, 503));
        }
        region.set_store_down(false);
        assert_eq!(region.check(1).await.status, 200, "{limit:?}");
        assert_eq!(region.renew(&before).await.0, 200);

        let region = Region::new(vec![failing(OnStoreFailure::Allow)]).await;
        region.set_store_down(true);
        for _ in 0..5 {
            assert_eq!(region.check(1).await.body["limits"][0]["reason"], json!("store_unavailable"));
        }
        let uncounted = region.acquire(1).await.unwrap();
        assert_eq!((region.renew(&uncounted).await.0, region.release(&uncounted).await), (200, 200));
        region.set_store_down(false);
        if concurrent {
            assert_eq!(region.renew(&uncounted).await.0, 404, "the store did not count it");
        }

        let region = Region::new(vec![failing(OnStoreFailure::Local)]).await;
        region.advance(Micros::seconds(100));
        let before = region.acquire(1).await.unwrap();
        region.set_store_down(true);
        let denied = region.check(1).await;
        // The store keeps a permit for over a minute, and the outage may end before that.
        let span = if concurrent { "10" } else { "60" };
        assert_eq!(denied.body["limits"][0]["reason"], json!("store_unavailable"));
        assert_eq!(
            (denied.status, denied.header("retry-after")),
            (429, Some(span)),
            "{limit:?}: the fallback starts exhausted"
        );
        if concurrent {
            assert_eq!((region.renew(&before).await.0, region.release(&before).await), (503, 503));
        }
        region.advance(Micros::seconds(62));
        let local = region.acquire(1).await.unwrap();
        let other = region.acquire(1).await.unwrap();
        assert_eq!(region.acquire(1).await.unwrap_err().status, 429, "{limit:?}: no more than the limit");
        if concurrent {
            assert_eq!((region.renew(&local).await.0, region.release(&other).await), (200, 200));
        }
        region.set_store_down(false);
        let left = if concurrent { "1" } else { "0" };
        assert_eq!(
            region.check(0).await.header("x-ratelimit-remaining"),
            Some(left),
            "{limit:?}: local usage is charged to the store"
        );
        assert_eq!(region.renew(&local).await.0, 200, "{limit:?}: the handle stays valid in the store");
    }
}
