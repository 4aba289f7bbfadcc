//! Receipts: their part of the suite for every store.

use super::support::*;
use futures::future::join_all;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::DebtRule;
use quorate_store::ReceiptAction::{Issue, Read, Settle};
use quorate_store::ReceiptOutcome::{Absent, Applied, Found, NoRoom};
use quorate_store::{
    AnyStore, Charge, FoundReceipt, ReceiptAction, ReceiptCustomer, ReceiptId, ReceiptLimits, ReceiptOutcome,
    ReceiptStep, Store, StoreError, Take, TakeCharge, Taken,
};
use std::num::NonZeroU32;

pub const LIMITS: ReceiptLimits =
    ReceiptLimits { lifetime: Micros::seconds(900), max: 1_000_000, pages: NonZeroU32::MIN };
const WINDOWS_AT: Micros = Micros::seconds(1_800_000_000);

/// On a Redis Cluster, receipt `id` lives on shard `id % 12`.
pub fn step(id: u8, action: ReceiptAction) -> ReceiptStep {
    ReceiptStep {
        id: ReceiptId(on_shard(id, 0).id.0),
        home: ReceiptCustomer::None,
        action,
        digest: [1; 16],
        windows_at: WINDOWS_AT,
        kept: quorate_store::ReceiptRetention::AsUsual,
        limits: LIMITS,
    }
}

pub async fn take(
    store: &impl Store,
    step: ReceiptStep,
    charges: &[TakeCharge],
) -> Result<Taken, StoreError> {
    store
        .take(Take { receipt: Some(Box::new(step)), ..Take::of(charges.iter().copied().map(Charge::Bucket)) })
        .await
}

/// The receipt's outcome, and the levels in whole tokens.
pub async fn send(
    store: &impl Store,
    step: ReceiptStep,
    charges: &[TakeCharge],
) -> (Option<ReceiptOutcome>, Vec<i64>) {
    let taken = take(store, step, charges).await.unwrap();
    assert_eq!(taken.allowed, taken.receipt.is_some());
    assert!(!taken.is_skipped() || taken.outcomes.iter().all(|outcome| outcome.fits()));
    (taken.receipt, taken.outcomes.iter().map(|outcome| outcome.level().floor()).collect())
}

/// A charge that is taken even if it does not fit.
pub fn reported(bucket: TestBucket, cost: i64) -> TakeCharge {
    let debt = DebtRule { debt_max: Some(Tokens::whole(1_000)), ..DebtRule::default() };
    TakeCharge { enforce: false, debt, ..bucket.charge(cost) }
}

fn found(outcome: Option<ReceiptOutcome>) -> FoundReceipt {
    let Some(Found(found)) = outcome else { panic!("{outcome:?}") };
    found
}

pub async fn suite(store: &AnyStore) {
    a_retry_is_not_charged(store).await;
    a_denial_leaves_nothing(store).await;
    twins_are_charged_once(store).await;
    a_receipt_settles_once(store).await;
    a_full_store_charges_without_a_receipt(store).await;
    a_receipt_expires(store).await;
}

async fn a_retry_is_not_charged(store: &AnyStore) {
    let charges = [on_shard(100, 10).charge(7), on_shard(101, 20).charge(20)];
    assert_eq!(send(store, step(1, Issue), &charges).await, (Some(Applied), vec![3, 0]));
    for (digest, is_same) in [([1; 16], true), ([2; 16], false), ([1; 16], true)] {
        let retry = ReceiptStep { digest, windows_at: Micros::ZERO, ..step(1, Issue) };
        let (outcome, levels) = send(store, retry, &charges).await;
        let found = found(outcome);
        assert_eq!((found.is_same, found.is_settled, found.windows_at), (is_same, false, WINDOWS_AT));
        assert_eq!(levels, [3, 0]);
    }
}

async fn a_denial_leaves_nothing(store: &AnyStore) {
    let (first, last) = (on_shard(108, 10), on_shard(113, 5));
    assert_eq!(spend(store, last, 5).await, Ok((true, 0)));
    let charges = [first.charge(4), last.charge(4)];
    assert_eq!(send(store, step(2, Issue), &charges).await, (None, vec![10, 0]));
    assert_eq!(spend(store, last, -5).await, Ok((true, 5)));
    assert_eq!(send(store, step(2, Issue), &charges).await, (Some(Applied), vec![6, 1]));
}

async fn twins_are_charged_once(store: &AnyStore) {
    let buckets = [on_shard(120, 100), on_shard(125, 100), on_shard(130, 100)];
    let charges = buckets.map(|bucket| bucket.charge(3));
    let twins = join_all((0..40).map(|n| send(store, step(10 + n % 4, Issue), &charges))).await;
    assert_eq!(twins.iter().filter(|(outcome, _)| *outcome == Some(Applied)).count(), 4);
    assert!(twins.iter().all(|(outcome, _)| outcome.is_some()));
    for bucket in buckets {
        assert_eq!(spend(store, bucket, 0).await, Ok((true, 88)));
    }
}

async fn a_receipt_settles_once(store: &AnyStore) {
    let (less, more) = (on_shard(140, 100), on_shard(141, 100));
    let differences = [reported(less, -20), reported(more, 70)];
    let settle = ReceiptStep { digest: [7; 16], ..step(3, Settle) };
    assert_eq!(send(store, settle, &differences).await, (Some(Absent), vec![100, 100]));
    send(store, step(3, Issue), &[less.charge(50), more.charge(50)]).await;
    let twins = join_all((0..5).map(|_| send(store, settle, &differences))).await;
    assert_eq!(twins.iter().filter(|(outcome, _)| *outcome == Some(Applied)).count(), 1);
    let (outcome, levels) = send(store, settle, &differences).await;
    assert_eq!((found(outcome).is_same, found(outcome).is_settled, levels), (true, true, vec![70, -20]));
    assert!(found(send(store, step(3, Issue), &[less.charge(50)]).await.0).is_settled);
}

async fn a_full_store_charges_without_a_receipt(store: &AnyStore) {
    let full = |step| ReceiptStep { limits: ReceiptLimits { max: 1, ..LIMITS }, ..step };
    let bucket = on_shard(150, 10);
    assert_eq!(send(store, step(4, Issue), &[bucket.charge(1)]).await, (Some(Applied), vec![9]));
    for left in [8, 7] {
        assert_eq!(send(store, full(step(16, Issue)), &[bucket.charge(1)]).await, (Some(NoRoom), vec![left]));
    }
    assert_eq!(send(store, full(step(4, Settle)), &[reported(bucket, 2)]).await, (Some(Applied), vec![5]));
}

async fn a_receipt_expires(store: &AnyStore) {
    // A Redis Cluster has room for this request alone on its shard, once the earlier ones have gone.
    let limits = ReceiptLimits { lifetime: Micros::millis(300), max: 24, ..LIMITS };
    let (brief, bucket) = (|action| ReceiptStep { limits, ..step(4, action) }, on_shard(160, 10));
    until("the receipt has expired", || async { send(store, brief(Read), &[]).await.0 == Some(Absent) })
        .await;
    until("there is room", || async {
        send(store, brief(Issue), &[bucket.charge(0)]).await.0 == Some(Applied)
    })
    .await;
}
