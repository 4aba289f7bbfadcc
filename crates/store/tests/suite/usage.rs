//! Counts of usage: their part of the suite for every store.

use super::receipts::step;
use super::support::*;
use bytes::Bytes;
use quorate_quota::amount::{Micros, QUOTA_MAX, Tokens};
use quorate_store::{
    AnyStore, Charge, CountPage, CountStatus, KeyCursor, Listing, ReceiptAction, RegionStore, Store,
    StoredCount, Take, TakeCharge, Unreported, UsageCharge, UsageRefund,
};
use std::collections::BTreeSet;

pub const REPORTED: CountStatus = CountStatus::Reported { ago: Micros::ZERO };

/// Charges the `bucket` one token, and counts `cost`.
pub fn counting(all: &[(TestBucket, i64)]) -> Take {
    let usage = all.iter().map(|&(bucket, cost)| UsageCharge {
        bucket: bucket.id,
        cost,
        is_unconditional: false,
        refund: UsageRefund::Whole,
        ttl: Micros::seconds(600),
        label: Bytes::copy_from_slice(&bucket.id.0),
    });
    Take {
        usage: usage.collect(),
        ..Take::of(all.iter().map(|(bucket, _)| Charge::Bucket(bucket.charge(1))))
    }
}

pub async fn used(store: &AnyStore, take: Take) -> (bool, Vec<i64>) {
    let taken = store.take(take).await.unwrap();
    (taken.allowed, taken.used.to_vec())
}

async fn list(store: &AnyStore, max: usize, listing: Listing) -> Unreported {
    whole(store).await.unreported(max, listing).await.unwrap()
}

pub async fn unreported(store: &AnyStore) -> Vec<StoredCount> {
    let mut counts = list(store, 1_000, Listing::Oldest).await.counts;
    counts.sort_by_key(|count| count.bucket);
    assert!(counts.iter().all(|count| count.label == count.bucket.0[..]), "{counts:?}");
    counts
}

pub async fn suite(store: &AnyStore) {
    a_request_counts_in_all_buckets_or_none(store).await;
    a_retry_is_not_counted(store).await;
    a_count_stays_unreported_until_the_log_has_its_total(store).await;
    the_backlog_is_read_in_parts(store).await;
    if matches!(store, AnyStore::Redis(_)) {
        reported_counts_are_found_again(store).await;
    }
    a_copied_count_is_copied_again_only_if_it_changes_and_is_still_reported(store).await;
    a_final_window_loses_its_keys_unless_its_count_has_changed(store).await;
    a_refund_counts_as_far_as_its_bucket_takes_it(store).await;
}

async fn a_refund_counts_as_far_as_its_bucket_takes_it(store: &AnyStore) {
    for (refund, first) in [(UsageRefund::AsBucket(-100), 204), (UsageRefund::DownTo(0), 206)] {
        let buckets = [on_shard(first, 10), on_shard(first + 1, 10)];
        for (cost, total) in [(-5, 0), (9, 9), (-4, 5), (-8, 0), (3, 3)] {
            let mut take = counting(&buckets.map(|bucket| (bucket, cost)));
            take.usage.iter_mut().for_each(|usage| usage.refund = refund);
            take.charges =
                buckets.map(|b| Charge::Bucket(TakeCharge { cost: Tokens(cost), ..b.charge(1) })).into();
            assert_eq!(used(store, take).await, (true, vec![total; 2]), "{refund:?} of {cost}");
        }
    }
}

async fn a_request_counts_in_all_buckets_or_none(store: &AnyStore) {
    let (wide, narrow) = (on_shard(200, 10), on_shard(201, 1));
    let both = || counting(&[(wide, QUOTA_MAX - 1), (narrow, 7)]);
    assert_eq!(used(store, both()).await, (true, vec![QUOTA_MAX - 1, 7]));
    assert_eq!(used(store, both()).await, (false, vec![QUOTA_MAX - 1, 7]));
    let mut denied = counting(&[(wide, 1), (narrow, 5)]);
    denied.usage[1].is_unconditional = true;
    assert_eq!(used(store, denied).await, (false, vec![QUOTA_MAX - 1, 12]));
    assert_eq!(used(store, counting(&[(wide, -QUOTA_MAX)])).await, (true, vec![-1]));
}

async fn a_retry_is_not_counted(store: &AnyStore) {
    let charges = [(on_shard(202, 10), 3), (on_shard(203, 10), 4)];
    for _ in 0..3 {
        let take = Take { receipt: Some(Box::new(step(29, ReceiptAction::Issue))), ..counting(&charges) };
        assert_eq!(used(store, take).await, (true, vec![3, 4]));
    }
}

async fn a_count_stays_unreported_until_the_log_has_its_total(store: &AnyStore) {
    let totals = |counts: &[StoredCount]| Vec::from_iter(counts.iter().map(|count| count.total));
    let read = unreported(store).await;
    assert_eq!((totals(&read), &unreported(store).await), (vec![-1, 12, 3, 4], &read));
    used(store, counting(&[(on_shard(202, 10), 2)])).await;
    store.mark_counts(read, REPORTED).await.unwrap();
    let changed = unreported(store).await;
    assert_eq!(totals(&changed), [5]);
    store.mark_counts(changed, REPORTED).await.unwrap();
    assert_eq!(used(store, counting(&[(on_shard(202, 10), 0)])).await, (true, vec![5]));
    assert_eq!(unreported(store).await, []);
}

async fn the_backlog_is_read_in_parts(store: &AnyStore) {
    for shard in 170..198 {
        used(store, counting(&[(on_shard(shard, 10), shard.into())])).await;
    }
    until("the rest has waited", || async { list(store, 12, Listing::Oldest).await.backlog > Micros::ZERO })
        .await;
    let mut totals = Vec::new();
    for page in 0..28 {
        totals
            .extend(list(store, 12, Listing::Uncopied { page }).await.counts.iter().map(|count| count.total));
    }
    totals.sort_unstable();
    assert_eq!(std::mem::take(&mut totals), Vec::from_iter(170..198), "the pages hold each count once");
    while let counts @ [_, ..] = &list(store, 12, Listing::Oldest).await.counts[..] {
        assert!(counts.len() <= 24, "{counts:?}");
        totals.extend(counts.iter().map(|count| count.total));
        store.mark_counts(counts.to_vec(), REPORTED).await.unwrap();
    }
    totals.sort_unstable();
    assert_eq!(totals, Vec::from_iter(170..198));
}

async fn a_copied_count_is_copied_again_only_if_it_changes_and_is_still_reported(store: &AnyStore) {
    let totals = |counts: &[StoredCount]| BTreeSet::from_iter(counts.iter().map(|count| count.total));
    let uncopied = async || list(store, 1_000, Listing::Uncopied { page: 0 }).await.counts;
    let [steady, early, late] = [210, 211, 212].map(|shard| on_shard(shard, 10));
    for count in [(steady, 1), (early, 20), (late, 300)] {
        used(store, counting(&[count])).await;
    }
    let (reported, read) = (unreported(store).await, uncopied().await);
    used(store, counting(&[(early, 1)])).await;
    store.mark_counts(read, CountStatus::Copied { ago: Micros::ZERO }).await.unwrap();
    used(store, counting(&[(late, 1)])).await;
    let changed = uncopied().await;
    assert_eq!(totals(&changed), [21, 301].into());
    store.mark_counts(changed, CountStatus::Copied { ago: Micros::ZERO }).await.unwrap();
    assert_eq!((uncopied().await, totals(&unreported(store).await)), (Vec::new(), [1, 21, 301].into()));

    // This report is older than the copy.
    store.mark_counts(reported, REPORTED).await.unwrap();
    let rest = unreported(store).await;
    assert_eq!((totals(&rest), totals(&uncopied().await)), ([21, 301].into(), [21, 301].into()));
    store.mark_counts(rest, REPORTED).await.unwrap();
    assert_eq!(unreported(store).await, []);
}

async fn a_final_window_loses_its_keys_unless_its_count_has_changed(store: &AnyStore) {
    let [kept, dropped, late] = [213, 214, 215].map(|shard| on_shard(shard, 10));
    let until = Some(Micros::seconds(1_900_000_000));
    for (bucket, total, drops_until) in [(kept, 7, None), (dropped, 7, until), (late, 6, until)] {
        used(store, counting(&[(bucket, 7)])).await;
        store.mark_counts(unreported(store).await, REPORTED).await.unwrap();
        let count = StoredCount { bucket: bucket.id, total, label: Bytes::new() };
        store.mark_counts(vec![count], CountStatus::Final { drops_until }).await.unwrap();
    }
    assert_eq!(store.contains(vec![kept.id, dropped.id, late.id]).await.unwrap().1, [false, false, true]);
    for (bucket, total) in [(kept, 7), (dropped, 0), (late, 7)] {
        assert_eq!(used(store, counting(&[(bucket, 0)])).await.1, [total]);
    }
    let (mut told, mut cursor) = (Micros::ZERO, Some(KeyCursor::default()));
    while let Some(from) = cursor
        && let CountPage::Found { next, dropped_until, .. } = store.find_counts(from).await.unwrap()
    {
        (told, cursor) = (told.max(dropped_until), next);
    }
    assert!(Some(told) == until || matches!(store, AnyStore::Memory(_)), "a restore must mark the rows");
}

async fn reported_counts_are_found_again(store: &AnyStore) {
    let (mut totals, mut cursor) = (Vec::new(), Some(KeyCursor::default()));
    while let Some(from) = cursor {
        let CountPage::Found { counts, next, .. } = store.find_counts(from).await.unwrap() else {
            panic!("the server refuses SCAN");
        };
        totals.extend(counts.iter().map(|count| count.total));
        cursor = next;
    }
    assert!((170..198).all(|total| totals.contains(&total)), "{totals:?}");
}
