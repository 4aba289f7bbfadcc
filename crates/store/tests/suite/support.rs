//! Shorthands for requests, and for waiting.

use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, DebtRule, ReserveShape};
use quorate_store::{AnyStore, Charge, ChargeOutcome, Store, StoreError, Take, TakeCharge, Taken};
use quorate_testing::{HANG, eventually, hold};

/// Polls until `holds` is true. `what` names the condition in the failure message.
pub async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    eventually(what, HANG, || {
        let holds = holds();
        async { hold(holds.await, || "not so".to_owned()) }
    })
    .await;
}

/// Waits for something that takes this `time` and shows in no other way. A slow machine only waits longer.
pub async fn pass(time: Micros) {
    let end = quorate_clock::now() + time;
    until("the time passes", || async { quorate_clock::now() > end }).await;
}

/// Waits until no shard counts as away, as one does after a stall. The lease loop's calls would leave it out.
pub async fn whole(store: &AnyStore) -> &AnyStore {
    until("no shard is away", || async { store.health().away.is_empty() }).await;
    store
}

/// A bucket under test.
#[derive(Clone, Copy)]
pub struct TestBucket {
    pub id: BucketId,
    pub shape: ReserveShape,
    pub initial: AbsentBucket,
}

/// Bucket `id`, with a rate and a capacity in whole tokens.
pub fn bucket(id: u8, rate: i64, cap: i64) -> TestBucket {
    let shape = ReserveShape::refilling(Rate::per_second(rate), Tokens::whole(cap));
    TestBucket { id: BucketId([id; 16]), shape, initial: AbsentBucket::Full }
}

/// A bucket on shard `shard % 12`, which the first two bytes of its id select.
pub fn on_shard(shard: u8, cap: i64) -> TestBucket {
    let mut id = [77; 16];
    id[..2].copy_from_slice(&[shard, 0]);
    TestBucket { id: BucketId(id), ..bucket(0, 0, cap) }
}

impl TestBucket {
    pub fn charge(&self, cost: i64) -> TakeCharge {
        let (cost, enforce) = (Tokens::whole(cost), true);
        TakeCharge {
            bucket: self.id,
            shape: self.shape,
            initial: self.initial,
            cost,
            enforce,
            debt: DebtRule::default(),
        }
    }

    pub fn take(&self, cost: i64) -> Take {
        Take::of([Charge::Bucket(self.charge(cost))])
    }
}

/// Takes `cost` from one bucket. Returns whether it was allowed, and the level in whole tokens.
pub async fn spend<S: Store>(store: &S, bucket: TestBucket, cost: i64) -> Result<(bool, i64), StoreError> {
    let taken = store.take(bucket.take(cost)).await?;
    Ok((taken.allowed, taken.outcomes[0].level().floor()))
}

/// Sends several charges. Returns whether the request was allowed, which charges fitted, and the levels.
pub async fn spend_all<S: Store>(store: &S, charges: Vec<TakeCharge>) -> (bool, Vec<bool>, Vec<i64>) {
    let Taken { allowed, outcomes, .. } =
        store.take(Take::of(charges.into_iter().map(Charge::Bucket))).await.unwrap();
    (
        allowed,
        outcomes.iter().map(ChargeOutcome::fits).collect(),
        outcomes.iter().map(|c| c.level().floor()).collect(),
    )
}
