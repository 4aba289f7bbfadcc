//! A Redis Cluster whose data is placed by customer: its receipts, its barrier, and the switch to it.

use crate::cluster::Cluster;
use crate::suite::receipts::{reported, send, step, take};
use crate::support::*;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_store::ReceiptAction::{Issue, Settle};
use quorate_store::ReceiptOutcome::{Applied, NoRoom};
use quorate_store::redis::{Placement, PlacementRule, RedisConfig, RedisStore};
use quorate_store::{
    CountStatus, Listing, ReceiptCustomer, ReceiptId, ReceiptLimits, ReceiptStep, Store, Take, UsageCharge,
    UsageRefund,
};

fn of_member(cluster: &Cluster, chosen: Option<Placement>) -> RedisConfig {
    let placement = PlacementRule { chosen, otherwise: Placement::ByCustomer };
    RedisConfig { placement, ..cluster.config() }
}

/// The customer whose buckets lie on this shard.
fn customer(shard: u8) -> CustomerId {
    CustomerId(u64::from(shard) << 8)
}

fn bucket_of(shard: u8, number: u8) -> TestBucket {
    TestBucket { id: customer(shard).mark(BucketId([number; 16])), ..bucket(0, 0, 1_000) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_customer_gets_the_room_that_others_leave_and_no_more() {
    let cluster = Cluster::start(0).await;
    let (store, _) = full_store(&of_member(&cluster, None)).await;
    let issue = async |shard: u8, number: u8| {
        let step = step(0, Issue);
        let (id, home) = (ReceiptId([number; 16]), ReceiptCustomer::Alone(customer(shard)));
        let step = ReceiptStep { id, home, limits: ReceiptLimits { max: 120, ..step.limits }, ..step };
        send(&store, step, &[bucket_of(shard, 1).charge(0)]).await.0
    };
    for number in 0..120 {
        assert_eq!(issue(3, number).await, Some(Applied), "{number}");
    }
    assert_eq!(issue(3, 120).await, Some(NoRoom));
    // Another shard learns of that within a second, long before it has used the room a second time.
    for number in 0..100 {
        if issue(9, number).await == Some(NoRoom) {
            return;
        }
        pass(Micros::millis(200)).await;
    }
    panic!("each shard has all the room");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_settlement_that_broke_off_is_completed_by_a_part_of_it() {
    let cluster = Cluster::start(0).await;
    let (store, _) = full_store(&of_member(&cluster, None)).await;
    let (rate, quota, elsewhere) = (bucket_of(1, 1), bucket_of(1, 2), bucket_of(11, 3));
    let on = |action| ReceiptStep { home: ReceiptCustomer::Shared(customer(1)), ..step(1, action) };
    send(&store, on(Issue), &[rate, quota, elsewhere].map(|bucket| bucket.charge(10))).await;
    // The last master has shards 8 to 11.
    let admin = cluster.masters[2].admin().await;
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "1"]).await;
    assert!(
        take(&store, on(Settle), &[reported(rate, -5), reported(quota, 5), reported(elsewhere, 5)])
            .await
            .is_err()
    );
    // A backlog sends the quota alone.
    assert_eq!(send(&store, on(Settle), &[reported(quota, 5)]).await, (Some(Applied), vec![985]));
}

#[tokio::test]
async fn data_keeps_its_placement_until_it_is_lost_or_a_safe_switch_replaces_it() {
    let cluster = Cluster::start(0).await;
    let (old, _) = full_store(&cluster.config()).await;
    let spent = bucket_of(5, 1);
    let (ttl, label) = (Micros::seconds(900), "label".into());
    let usage = UsageCharge {
        bucket: spent.id,
        cost: 7,
        is_unconditional: false,
        refund: UsageRefund::Whole,
        ttl,
        label,
    };
    old.take(Take { usage: vec![usage].into(), ..spent.take(7) }).await.unwrap();
    close(&old).await;
    let start = async |chosen| {
        let store = RedisStore::connect(&of_member(&cluster, chosen)).unwrap();
        let session = session(&store, None).await;
        (store.health().placement.unwrap(), session, store)
    };

    for chosen in [None, Some(Placement::ByCustomer)] {
        let (placement, _, store) = start(chosen).await;
        assert_eq!((placement, spend(&store, spent, 0).await), (Placement::ByBucket, Ok((true, 993))));
        if chosen.is_some() {
            assert!(store.health().limitations.concat().contains("usage that the log lacked"));
            let counts = store.unreported(99, Listing::Oldest).await.unwrap().counts;
            store.mark_counts(counts, CountStatus::Reported { ago: Micros::ZERO }).await.unwrap();
        }
        close(&store).await;
    }
    let (placement, first, store) = start(Some(Placement::ByCustomer)).await;
    assert_eq!((placement, first.kept), (Placement::ByCustomer, false));
    assert_eq!(spend(&store, spent, 0).await, Ok((true, 0)), "nothing counts as full");

    // A daemon of 0.5.0 fails when it reads the barrier. Without one, it could have started data of its own.
    let (admin, barrier) = (cluster.masters[0].admin().await, "q2:prod:us-east:{117}:meta");
    assert_eq!(command::<String>(&admin, "TYPE", &[barrier]).await, "zset");
    let _: () = command(&admin, "DEL", &[barrier]).await;
    assert!(!session(&store, Some(first)).await.kept);
    close(&store).await;
    for (chosen, expected) in
        [(None, (Placement::ByCustomer, true)), (Some(Placement::ByBucket), (Placement::ByBucket, false))]
    {
        let (placement, session, store) = start(chosen).await;
        assert_eq!((placement, session.kept), expected);
        close(&store).await;
    }
}
