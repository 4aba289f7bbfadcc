//! Runs the Lua scripts and their Rust twins, `quota::bucket` and `quota::counted`, on the same random
//! traces. Every number in every answer must match.
//!
//! These are unit tests because they build calls in the private wire format. `cargo test` ignores them, and
//! `./tests/run` runs them.

mod count_inputs;
mod coverage;
mod crowd;
mod leases;
mod model;
mod receipts;
mod trace;

use super::error::CallError;
use super::scripts::Scripts;
use super::wire::{self, CallOptions, DatasetMark, SessionKeys, TakeBatch};
use crate::{Charge, Install, Take, TakeCharge, TakenCharge};
use coverage::Coverage;
use fred::prelude::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{
    self, AbsentBucket, BucketId, DatasetOrigin, DebtRule, Lease, LeaseEnd, ReserveShape, StoreWindow,
    WindowStart,
};
use quorate_quota::calendar::Window;
use quorate_quota::lease_times::STORED_LEASE_MAX;
use quorate_testing::process::Process;
use quorate_testing::step_clock::StepClock;
use quorate_testing::{HANG, eventually};
use std::process::Command;
use trace::Trace;

const TRACES: u64 = 80;
const STEPS: usize = 250;
/// Makes the scripts read their time from the key `now`.
const TEST_CLOCK: &str = "local TIME = tonumber(redis.call('GET', 'now'))";

/// A Redis whose own clock stands still, so that no key expires or ages while a test runs.
struct Server {
    _process: Process,
    _dir: tempfile::TempDir,
}

impl Server {
    async fn start() -> (Self, Client) {
        let dir = tempfile::tempdir().unwrap();
        let (socket, clock) = (dir.path().join("s"), StepClock::new(dir.path()));
        let mut command = Command::new("redis-server");
        command.args(["--port", "0", "--save", "", "--unixsocket"]).arg(&socket).current_dir(dir.path());
        clock.stop_at(Micros::seconds(1_700_000_000).0);
        clock.preload(&mut command);
        let server = Self { _process: Process::start("redis", dir.path(), &mut command), _dir: dir };
        let config = Config { server: ServerConfig::Unix { path: socket }, ..Config::default() };
        let connect = || async {
            let client = Client::new(config.clone(), None, None, None);
            client.init().await.map(|_| client).map_err(|error| error.to_string())
        };
        (server, eventually("redis-server answers", HANG, connect).await)
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn scripts_match_their_rust_twins() {
    run_traces(TRACES, |trace| trace).await.assert_sufficient();
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn scripts_match_their_rust_twins_on_sliding_limits() {
    run_traces(TRACES / 3, |trace| trace.of_sliding_limits()).await.assert_sufficient_for_slots();
}

/// How often the server has run this command.
async fn calls_of(client: &Client, command: &str) -> u64 {
    let stats: String = client.info(Some(fred::types::InfoKind::CommandStats)).await.unwrap();
    let calls =
        stats.split_once(&format!("cmdstat_{command}:calls=")).and_then(|(_, rest)| rest.split_once(','));
    calls.map_or(0, |(calls, _)| calls.parse().unwrap())
}

/// This many, unless `QUORATE_SEEDS` gives another number.
fn seeds(count: u64) -> std::ops::Range<u64> {
    0..std::env::var("QUORATE_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(count)
}

async fn run_traces(traces: u64, adapt: impl Fn(Trace<'_>) -> Trace<'_>) -> Coverage {
    let (_server, client) = Server::start().await;
    let scripts = Scripts::with_clock(TEST_CLOCK);
    let mut coverage = Coverage::default();
    for seed in seeds(traces) {
        let mut trace = adapt(Trace::begin(&client, &scripts, seed).await);
        println!("seed {seed}");
        trace.coverage = coverage;
        for _ in 0..STEPS {
            trace.step().await;
        }
        assert!(!trace.model.buckets.is_empty());
        coverage = trace.coverage;
    }
    coverage
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn another_session_or_none_is_fenced() {
    let (_server, client) = Server::start().await;
    let scripts = Scripts::with_clock(TEST_CLOCK);
    let mut trace = Trace::begin(&client, &scripts, 1).await;
    let (time_range, _) = trace.tick().await;
    let others = SessionKeys::new(&trace.prefix, 2, trace.dataset_id);
    let answer = trace.run(&scripts.prepare, others.prepare(time_range, &[])).await.unwrap();
    assert_eq!(wire::decode_prepare(answer, 0).unwrap_err(), CallError::Fenced);
    let answer = trace
        .run(&scripts.heartbeat, others.heartbeat(Micros::ZERO, Micros::ZERO, DatasetMark::Full, None))
        .await
        .unwrap();
    assert_eq!(wire::decode_heartbeat(answer).unwrap_err(), CallError::Fenced);
    let _: () = client.flushall(false).await.unwrap();
    let answer = trace
        .run(
            &scripts.heartbeat,
            trace.keys.heartbeat(Micros::ZERO, Micros::ZERO, DatasetMark::Unchanged, None),
        )
        .await;
    assert!(answer.is_err() || wire::decode_heartbeat(answer.unwrap()).unwrap_err() == CallError::Fenced);
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn quota_key_lives_until_its_window_ends() {
    let (_server, client) = Server::start().await;
    let scripts = Scripts::with_clock(TEST_CLOCK);
    let mut trace = Trace::begin(&client, &scripts, 3).await;
    trace.model.dataset_origin = DatasetOrigin { start: Micros(trace.now - 1_000_000), full: false };
    trace.write_meta().await;
    let _: () = client.set("now", trace.now.to_string(), None, None, false).await.unwrap();
    let time_range = (Micros(trace.now), Micros(trace.now));
    let shape = ReserveShape::windowed(Tokens::whole(5));
    for (i, (began_ago, ends_in, level)) in
        [(999_999, 60_000_000, 5), (1_000_000, 60_000_000, 0), (0, 2_000_000, 5)].into_iter().enumerate()
    {
        let bucket = BucketId([u8::try_from(i).unwrap(); 16]);
        let window = Window { start: Micros(trace.now - began_ago), end: Micros(trace.now + ends_in) };
        let initial = AbsentBucket::Window(StoreWindow::between(window.start, window.end));
        let debt = DebtRule::default();
        let take =
            |cost| TakeCharge { bucket, shape, initial, cost: Tokens::whole(cost), enforce: true, debt };
        for cost in 0..=level {
            let mut batch = TakeBatch::default();
            batch.push(&Take::of([Charge::Bucket(take(i64::from(cost > 0)))]));
            let (_, call, layout) = batch.into_call(&trace.keys, time_range, CallOptions::default());
            let answer = trace.run(&scripts.take, call).await.unwrap();
            let outcome = wire::decode_take(answer, &layout).unwrap()[0].outcomes[0].as_bucket().unwrap();
            assert_eq!(
                outcome,
                TakenCharge {
                    fits: true,
                    level: Tokens::whole(level - cost),
                    cap: shape.cap,
                    ..TakenCharge::default()
                }
            );
        }
        let left: i64 = client.pttl(trace.keys.bucket(&bucket)).await.unwrap();
        let expected = if level > 0 { (ends_in + bucket::KEEP_MARGIN.0) / 1_000 } else { -2 };
        assert!((expected..=expected + 1).contains(&left), "{left} of {expected}");
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn bucket_key_lives_until_the_bucket_is_full() {
    let (_server, client) = Server::start().await;
    let scripts = Scripts::with_clock(TEST_CLOCK);
    let mut trace = Trace::begin(&client, &scripts, 3).await;
    trace.model.dataset_origin.full = true;
    trace.write_meta().await;
    let _: () = client.set("now", trace.now.to_string(), None, None, false).await.unwrap();
    let time_range = (Micros(trace.now), Micros(trace.now));
    let seconds = |s| Micros::seconds(s).0 / 1_000;
    for (i, (rate, expected)) in
        [(10, seconds(10)), (1, seconds(100)), (0, bucket::KEEP_MAX.0 / 1_000)].into_iter().enumerate()
    {
        let bucket = BucketId([u8::try_from(i).unwrap(); 16]);
        let shape = ReserveShape::refilling(Rate::per_second(rate), Tokens::whole(100));
        let cost = Tokens::whole(100);
        let mut batch = TakeBatch::default();
        let debt = DebtRule::default();
        let charges =
            vec![TakeCharge { bucket, shape, initial: AbsentBucket::Full, cost, enforce: true, debt }];
        batch.push(&Take::of(charges.into_iter().map(Charge::Bucket)));
        let (_, call, layout) = batch.into_call(&trace.keys, time_range, CallOptions::default());
        let answer = trace.run(&scripts.take, call).await.unwrap();
        assert!(wire::decode_take(answer, &layout).unwrap()[0].allowed);
        let left: i64 = client.pttl(trace.keys.bucket(&bucket)).await.unwrap();
        let margin = bucket::KEEP_MARGIN.0 / 1_000;
        assert!(left > expected && left <= expected + margin + 1, "{left} of {expected}");
        // A lease keeps the key until a repeated install is impossible.
        let deadline = Micros(trace.now) + Micros::seconds(50);
        let (granted, burst) = (Tokens::whole(300), Tokens::whole(300));
        let lease = Lease {
            seq: 1,
            push: 0,
            granted,
            burst,
            rate: Rate::ZERO,
            end: LeaseEnd::At(deadline),
            ..Lease::default()
        };
        let install = Install { bucket, shape, initial: AbsentBucket::Full, lease, permits: None };
        let answer = trace.run(&scripts.install, trace.keys.install(time_range, &[install])).await.unwrap();
        assert_eq!(wire::decode_install(answer, 1).unwrap(), [Tokens::whole(300)]);
        let left: i64 = client.pttl(trace.keys.bucket(&bucket)).await.unwrap();
        assert!(left > seconds(50) && left <= seconds(50) + margin + 1, "{left}");
        // One that stays keeps it for as long as it can last, also after requests.
        let liveness = bucket::Liveness::new(bucket::Incarnation::numbered(1), deadline);
        let lease = Lease { seq: 2, end: LeaseEnd::WithLiveness(liveness), ..lease };
        trace
            .run(&scripts.install, trace.keys.install(time_range, &[Install { lease, ..install }]))
            .await
            .unwrap();
        for costs in [&[][..], &[1], &[1, 2]] {
            let mut batch = TakeBatch::default();
            for cost in costs.iter().copied().map(Tokens::whole) {
                let charge =
                    TakeCharge { bucket, shape, initial: AbsentBucket::Full, cost, enforce: true, debt };
                batch.push(&Take::of([Charge::Bucket(charge)]));
            }
            trace
                .run(&scripts.take, batch.into_call(&trace.keys, time_range, CallOptions::default()).1)
                .await
                .unwrap();
            let left: i64 = client.pttl(trace.keys.bucket(&bucket)).await.unwrap();
            let lasts = seconds(50) + STORED_LEASE_MAX.0 / 1_000;
            assert!(left > lasts && left <= lasts + margin + 1, "{costs:?}: {left}");
        }
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn a_key_is_patched_only_while_its_lifetime_covers_its_bucket() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let mut trace = Trace::begin(&client, &scripts, 3).await;
    trace.model.dataset_origin.full = true;
    trace.write_meta().await;
    let (bucket, debt, period) =
        (BucketId([1; 16]), DebtRule::default(), Micros(trace.now - trace.now % 4_000_000));
    let shape = ReserveShape::refilling(Rate::per_second(10), Tokens::whole(1_000));
    // The first write; one that refills within the period; one that does not; the first of the next period.
    for (after_ms, cost, patches) in [(0, 1, 0), (1_000, 20, 1), (1_000, 15, 1), (4_000, 1, 1), (4_001, 1, 2)]
    {
        let now = period + Micros::millis(after_ms);
        let _: () = client.set("now", now.0.to_string(), None, None, false).await.unwrap();
        let (mut batch, cost) = (TakeBatch::default(), Tokens::whole(cost));
        let charge = TakeCharge { bucket, shape, initial: AbsentBucket::Full, cost, enforce: true, debt };
        batch.push(&Take::of([Charge::Bucket(charge)]));
        trace
            .run(&scripts.take, batch.into_call(&trace.keys, (now, now), CallOptions::default()).1)
            .await
            .unwrap();
        assert_eq!(calls_of(&client, "setrange").await, patches, "after {after_ms} ms");
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn a_long_quota_gets_a_new_lifetime_every_ten_minutes() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let mut trace = Trace::begin(&client, &scripts, 3).await;
    trace.model.dataset_origin.full = true;
    trace.write_meta().await;
    let (began, debt) = (Micros(trace.now - trace.now % 600_000_000), DebtRule::default());
    let (shape, cost) = (ReserveShape::windowed(Tokens::whole(9)), Tokens::whole(1));
    let (start, hours) = (WindowStart::At(began), |hours: i64| began + Micros::seconds(3_600 * hours));
    // Whether each write is a patch. An account must be able to prolong its bucket at any time.
    let (often, seldom) = ([false, true, false, false, false], [false, true, true, true, false]);
    let windows =
        [(start, hours(24), seldom), (start, hours(23), often), (WindowStart::Accounted, hours(24), often)];
    for (number, (start, end, expected)) in (0..).zip(windows) {
        let (bucket, initial) = (BucketId([number; 16]), AbsentBucket::Window(StoreWindow { start, end }));
        let mut are_patches = Vec::new();
        for now in [0, 1, 5, 599, 600].map(|seconds| began + Micros::seconds(seconds)) {
            let _: () = client.set("now", now.0.to_string(), None, None, false).await.unwrap();
            let (mut batch, before) = (TakeBatch::default(), calls_of(&client, "setrange").await);
            let charge = TakeCharge { bucket, shape, initial, cost, enforce: true, debt };
            batch.push(&Take::of([Charge::Bucket(charge)]));
            let (_, call, _) = batch.into_call(&trace.keys, (now, now), CallOptions::default());
            trace.run(&scripts.take, call).await.unwrap();
            are_patches.push(calls_of(&client, "setrange").await > before);
        }
        assert_eq!(are_patches, expected, "{initial:?}");
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn the_keys_of_a_flood_expire_over_half_a_minute() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let mut trace = Trace::begin(&client, &scripts, 3).await;
    trace.model.dataset_origin.full = true;
    trace.write_meta().await;
    let (shape, debt) =
        (ReserveShape::refilling(Rate::per_second(1_000), Tokens::whole(9)), DebtRule::default());
    let mut lifetimes = Vec::new();
    for call in 0..100 {
        trace.now += 1_000;
        let _: () = client.set("now", trace.now.to_string(), None, None, false).await.unwrap();
        let (mut batch, buckets) = (TakeBatch::default(), [call, !call].map(|n| BucketId([n; 16])));
        // In every second batch, both buckets end at the same level.
        for (bucket, cost) in buckets.into_iter().zip([1, 1 + i64::from(call % 2)].map(Tokens::whole)) {
            let charge = TakeCharge { bucket, shape, initial: AbsentBucket::Full, cost, enforce: true, debt };
            batch.push(&Take::of([Charge::Bucket(charge)]));
        }
        let (_, call, _) =
            batch.into_call(&trace.keys, (Micros(trace.now), Micros(trace.now)), CallOptions::default());
        trace.run(&scripts.take, call).await.unwrap();
        lifetimes.push(client.ttl::<i64, _>(trace.keys.bucket(&buckets[0])).await.unwrap());
    }
    lifetimes.sort_unstable();
    assert!(lifetimes[99] <= 40 && lifetimes.windows(11).all(|some| some[0] < some[10]), "{lifetimes:?}");
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn after_data_loss_a_refunded_key_lives_until_absent_buckets_are_full() {
    let (_server, client) = Server::start().await;
    let scripts = Scripts::with_clock(TEST_CLOCK);
    let mut trace = Trace::begin(&client, &scripts, 3).await;
    trace.model.dataset_origin = DatasetOrigin { start: Micros(trace.now), full: false };
    trace.write_meta().await;
    let _: () = client.set("now", trace.now.to_string(), None, None, false).await.unwrap();
    let (bucket, debt) = (BucketId([1; 16]), DebtRule::default());
    let shape = ReserveShape::refilling(Rate::per_second(1), Tokens::whole(1_000));
    for costs in [&[-1_000][..], &[1], &[1, 2]] {
        let mut batch = TakeBatch::default();
        for cost in costs.iter().copied().map(Tokens::whole) {
            let charge = TakeCharge { bucket, shape, initial: AbsentBucket::Full, cost, enforce: true, debt };
            batch.push(&Take::of([Charge::Bucket(charge)]));
        }
        let (_, call, layout) =
            batch.into_call(&trace.keys, (Micros(trace.now), Micros(trace.now)), CallOptions::default());
        let answer = trace.run(&scripts.take, call).await.unwrap();
        assert!(wire::decode_take(answer, &layout).unwrap()[0].allowed);
        let left: i64 = client.pttl(trace.keys.bucket(&bucket)).await.unwrap();
        assert!((900_000..=1_010_001).contains(&left), "{costs:?}: {left}");
    }
}
