//! The keys of counted limits.

use crate::suite::counted::{count, denials_for_a_span, permit};
use crate::support::*;
use fred::interfaces::KeysInterface;
use quorate_quota::bucket::KEEP_MARGIN;
use quorate_quota::counted::{CountAction, CountKind};

#[tokio::test]
async fn in_redis_every_key_expires_and_a_loss_counts_as_used() {
    let redis = Redis::start(&[]).await;
    let store = redis.store();
    let first = session(&store, None).await;
    store.mark_full(first).await.unwrap();
    let all = [(1, CountKind::Counters), (2, CountKind::Log), (3, CountKind::Permits)]
        .map(|(id, kind)| count(id, kind, 9, 3_600_000));
    let all_take = async |cost| {
        let mut fits = Vec::new();
        for c in &all {
            let act = if c.kind == CountKind::Permits {
                CountAction::Acquire(permit(cost))
            } else {
                CountAction::Count
            };
            fits.push(c.act(&store, cost.into(), act).await.unwrap().fits);
        }
        fits
    };
    assert_eq!(all_take(4).await, [true; 3]);
    assert_eq!(all_take(3).await, [true; 3]);
    // A sorted set must keep its TTL when most of its members are removed.
    assert!(all[1].act(&store, -6, CountAction::Count).await.unwrap().fits);
    assert!(all[2].act(&store, 4, CountAction::Release(permit(4))).await.unwrap().fits);
    let admin = redis.admin().await;
    let of_counts = format!("*:{}", "[^:]".repeat(28));
    let keys: Vec<String> = command(&admin, "KEYS", &[&of_counts]).await;
    assert_eq!(keys.len(), 3, "{keys:?}");
    for key in &keys {
        let left: i64 = admin.pttl(key).await.unwrap();
        // Counters live until the end of the next window, plus the margin.
        let longest = 2 * 3_600_000 + KEEP_MARGIN.0 / 1_000 + 1;
        assert!((3_600_000 - 60_000..=longest).contains(&left), "{key} lives for {left} ms");
    }
    assert!(all[2].act(&store, 3, CountAction::Release(permit(3))).await.unwrap().fits);
    assert!(all[1].act(&store, -9, CountAction::Count).await.unwrap().fits);
    let keys: Vec<String> = command(&admin, "KEYS", &[&of_counts]).await;
    assert_eq!(keys.len(), 1, "empty counts have no key: {keys:?}");

    let _: () = command(&admin, "FLUSHALL", &[]).await;
    // The first call that is fenced alerts the control task.
    let _ = all[0].act(&store, 1, CountAction::Count).await;
    assert!(!session(&store, Some(first)).await.kept);
    let short = count(4, CountKind::Log, 9, 2_000);
    until("the store answers", || async { all[0].act(&store, 0, CountAction::Count).await.is_ok() }).await;
    assert_eq!(all_take(1).await, [false; 3], "lost buckets start empty");
    denials_for_a_span(&store, short, store.dataset_origin().start).await;
}
