//! The embedded store, in simulated time.
#![allow(clippy::unwrap_used, clippy::panic)]

mod suite;

use quorate_clock::{ClockReading, simulate};
use quorate_quota::amount::Micros;
use quorate_quota::counted::CountKind;
use quorate_store::memory::MemoryStore;
use quorate_store::{AnyStore, Store};
use std::pin::pin;
use std::time::Duration;
use suite::counted::{count, denials_for_a_span};
use tokio::time::{Instant, advance};

const EPOCH: Micros = Micros::seconds(1_700_000_000);

/// Runs a `test` on a new store, while the machine's clocks follow Tokio's.
async fn with_store(test: impl AsyncFnOnce(MemoryStore)) {
    let (began, mut test) = (Instant::now(), pin!(async { test(MemoryStore::monotonic(EPOCH)).await }));
    std::future::poll_fn(|context| {
        let passed = Micros::from_duration(Instant::now() - began);
        simulate(Some(ClockReading { monotonic: Micros::seconds(77) + passed, wall: EPOCH + passed }));
        let polled = test.as_mut().poll(context);
        simulate(None);
        polled
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn passes_the_suite() {
    with_store(async |store| suite::suite(&AnyStore::Memory(store)).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_counted_limit_denies_for_one_span_after_a_loss_of_data() {
    with_store(async |store| {
        let limit = count(1, CountKind::Log, 9, 2_000);
        assert!(denials_for_a_span(&store, limit, store.dataset_origin().start).await > 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn buckets_of_a_lowered_rate_outlast_their_former_lifetime() {
    with_store(async |store| {
        store.mark_full(store.session().borrow().session().unwrap()).unwrap();
        let buckets = suite::lower_a_rate(&AnyStore::Memory(store.clone())).await;
        advance(Duration::from_secs(3_600)).await;
        store.expire();
        assert_eq!(store.contains(buckets).await.unwrap().1, [vec![true; 50], vec![false]].concat());
    })
    .await;
}
