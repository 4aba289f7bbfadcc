//! Counts of usage, on a Redis that stalls.

use crate::suite::usage::{REPORTED, counting, unreported, used};
use crate::support::*;
use quorate_quota::amount::Micros;
use quorate_store::{AnyStore, Listing, RegionStore};
use std::pin::pin;

/// Otherwise a loss of data in the next second would take the change for reported, and mark no row.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_keeps_its_age_if_redis_stalls_before_it_marks_the_report() {
    let redis = Redis::start(&[]).await;
    let store = AnyStore::Redis(full_store(&redis.config()).await.0);
    let count = [(on_shard(1, 10), 1)];
    used(&store, counting(&count)).await;
    let read = unreported(&store).await;
    used(&store, counting(&count)).await;

    redis.freeze();
    let mut marked = pin!(store.mark_counts(read, REPORTED));
    assert!(futures::poll!(&mut marked).is_pending());
    let sent_by = store.now();
    pass(Micros::millis(200)).await;
    redis.thaw();
    marked.await.unwrap();
    let age = store.now() - sent_by;
    let backlog = store.unreported(0, Listing::Oldest).await.unwrap().backlog;
    assert!(backlog > age - Micros::millis(100), "{backlog:?} after {age:?}");
}
