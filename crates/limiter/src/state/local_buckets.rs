//! `on_store_failure: local`: in-memory *local buckets* decide while the store is down. What they admit is a
//! *debt*, which is *repaid* afterwards by charging it to the store.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *permit* is one slot of a concurrency
//! limit.
//!
//! The global bound still holds:
//!
//! - Local buckets start an outage empty and refill at the region's own rate. They never hold more than the
//!   store's buckets gain meanwhile.
//! - Local usage is taken from the store's bucket before that bucket is used again, unless it has
//!   [run out](lasts) by then. A [background task](crate::fallback::repayment) sees to idle buckets.
//! - A sliding limit counts as exhausted for one window after its [last use](super::last_use), and permits
//!   for one `ttl` after the outage began. By then the store's counts have expired.
//! - Permits still in use when the store returns are acquired there, under the same id.

use super::last_use::LastUse;
use crate::lock;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, DebtRule, InitialLevel, ReserveShape};
use quorate_quota::counted::{Allowance, CountAction, CountKind};
use quorate_quota::matching::{CHARGES_MAX, MatchedCharge};
use quorate_store::memory::MemoryStore;
use quorate_store::{Charge, ChargeOutcome, CountCharge, Store, StoreError, Take, TakeCharge, Taken};
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::{Notify, OnceCell};

/// The most buckets with usage to repay. At this limit no further bucket is served locally.
const DEBTS_MAX: usize = 100_000;
/// The debt of a quota is kept this long after its window's end, since that end is only an estimate.
const WINDOW_MARGIN: Micros = Micros::seconds(60);

/// The in-memory buckets that decide while the store is down, and their debts to the store.
pub struct LocalBuckets {
    local: MemoryStore,
    pub last_use: Arc<LastUse>,
    is_disabled: AtomicBool,
    /// The start of the outage on the local store's clock, or 0 while the store is up.
    outage_began: AtomicI64,
    debt_count: AtomicUsize,
    debts: Mutex<BTreeMap<BucketId, LocalBucketDebt>>,
    has_debts: Notify,
    repayments: Mutex<HashMap<BucketId, Repayment>>,
}

/// A repayment in flight. Concurrent requests share its result. If the request that sends it is cancelled,
/// another request sends it.
type Repayment = Arc<OnceCell<Result<(), StoreError>>>;

/// Usage of a local bucket that the store has yet to be charged.
struct LocalBucketDebt {
    usage: OutageDebt,
    debtor: Debtor,
    /// When the debt need no longer be repaid, on the local store's clock.
    expires: Micros,
}

/// What the background repayment needs to find a debt's bucket.
#[derive(Clone, Copy)]
pub struct Debtor {
    /// The first charge that was made to the bucket in the outage, under the policy of that time.
    pub charge: Charge,
    /// The limit and bucket that the request matched. The bucket's id is the one without a window.
    pub matched: Option<MatchedCharge>,
}

/// What one local bucket has admitted, in the form in which the store will be charged.
#[derive(Clone)]
enum OutageDebt {
    Bucket {
        tokens: Tokens,
        /// If set, the tokens are charged unconditionally: see [`DebtRule::debt_max`].
        debt_max: Option<Tokens>,
    },
    /// One summed charge for a sliding limit, or one charge per permit id.
    Counts(Vec<CountCharge>),
}

impl OutageDebt {
    fn none_for(charge: &Charge) -> Self {
        match charge {
            Charge::Bucket(_) => Self::Bucket { tokens: Tokens::ZERO, debt_max: None },
            Charge::Count(_) => Self::Counts(Vec::new()),
        }
    }

    fn add(&mut self, charge: &Charge) {
        match (self, charge) {
            (Self::Bucket { tokens, debt_max }, Charge::Bucket(charge)) => {
                *tokens += charge.cost;
                *debt_max = charge.debt.debt_max.or(*debt_max);
            }
            (Self::Counts(all), Charge::Count(charge)) => add_count_debt(all, charge),
            _ => {}
        }
    }

    /// Subtracts the part of this debt that has been `paid`. Returns whether nothing is left.
    fn subtract(&mut self, paid: &Self) -> bool {
        match (self, paid) {
            (Self::Bucket { tokens, .. }, Self::Bucket { tokens: paid, .. }) => {
                *tokens -= *paid;
                *tokens == Tokens::ZERO
            }
            (Self::Counts(all), Self::Counts(paid)) => {
                all.retain_mut(|debt| {
                    debt.cost -=
                        paid.iter().find(|p| p.action == debt.action).map_or(Tokens::ZERO, |p| p.cost);
                    debt.cost.is_positive()
                });
                all.is_empty()
            }
            _ => false,
        }
    }
}

impl LocalBuckets {
    pub fn new(local: MemoryStore) -> Self {
        // An absent bucket counts as full, unless its charge gives another initial level.
        local.presume_full();
        Self {
            last_use: Arc::new(LastUse::new(local.clone())),
            local,
            outage_began: AtomicI64::new(0),
            is_disabled: AtomicBool::new(false),
            debt_count: AtomicUsize::new(0),
            debts: Mutex::default(),
            has_debts: Notify::new(),
            repayments: Mutex::default(),
        }
    }

    /// Turns the local buckets off or on. A region with several daemons must not use them: each would spend
    /// the region's share.
    pub fn disable(&self, is_disabled: bool) {
        if self.is_disabled.load(Ordering::SeqCst) {
            self.last_use.presume_all_used();
        }
        self.is_disabled.store(is_disabled && !planted(Bug::LocalShareOnReplicas), Ordering::SeqCst);
    }

    /// Ends the outage, so that the next one starts with empty buckets.
    pub fn store_is_back(&self) {
        if self.outage_began.load(Ordering::Relaxed) != 0 {
            self.outage_began.store(0, Ordering::Relaxed);
        }
    }

    /// How long the local buckets have served in place of the store. For a sliding limit, pass its bucket as
    /// `sliding`: the time then counts from that bucket's last use before this outage.
    pub fn served_for(&self, sliding: Option<BucketId>) -> Micros {
        match Micros(self.outage_began.load(Ordering::Relaxed)) {
            Micros::ZERO => Micros::ZERO,
            began => {
                self.local.now()
                    - sliding.map_or(began, |bucket| self.last_use.last_use_before(bucket, began))
            }
        }
    }

    /// Charges the local buckets instead of the store, or returns `None` if they cannot serve. `matched` has
    /// the matched limit of each charge, and may be empty.
    pub async fn take(&self, take: Take, matched: &[MatchedCharge]) -> Option<Taken> {
        if take.charges.is_empty() || self.is_disabled.load(Ordering::SeqCst) {
            return None;
        }
        let now = self.local.now();
        let began = self.outage_began.compare_exchange(0, now.0, Ordering::Relaxed, Ordering::Relaxed);
        let began = Micros(began.map_or_else(|since| since, |_| now.0));
        if !self.has_room_for(&take) {
            return None;
        }
        let last_use = |bucket| {
            self.last_use.use_locally(bucket, began);
            self.last_use.last_use_before(bucket, began)
        };
        let charges = take.charges.iter().map(|charge| match charge {
            Charge::Bucket(charge) => {
                let (shape, initial) = match charge.shape.slide() {
                    None => {
                        (charge.shape, AbsentBucket::Level(InitialLevel { level: Tokens::ZERO, at: began }))
                    }
                    Some(slide) if now < last_use(charge.bucket) + slide.span => {
                        (ReserveShape { cap: Tokens::ZERO, ..charge.shape }, AbsentBucket::Full)
                    }
                    Some(_) => (charge.shape, AbsentBucket::Full),
                };
                Charge::Bucket(TakeCharge {
                    bucket: outage_bucket(charge.bucket, began),
                    // The bucket starts empty, and all of its refill may be spent, so none of it is set apart
                    // as overdraft.
                    shape: shape.with_overdraft(Tokens::ZERO),
                    initial,
                    ..*charge
                })
            }
            Charge::Count(charge) => {
                let since = if charge.kind == CountKind::Permits { began } else { last_use(charge.bucket) };
                // A sliding window's estimate counts a use in the next window too.
                let lingers =
                    if charge.kind == CountKind::Counters { charge.allowance.span } else { Micros::ZERO };
                let until =
                    (began.min(since + lingers) + charge.allowance.span).max(charge.allowance.capped_until);
                let allowance = Allowance { cap: 0, capped_until: until, ..charge.allowance };
                Charge::Count(CountCharge {
                    bucket: outage_bucket(charge.bucket, began),
                    allowance,
                    ..*charge
                })
            }
        });
        let local = Take::of(charges);
        let taken = self.local.take(local).await.ok()?;
        self.record_debts(&take, matched, &taken);
        Some(taken)
    }

    fn has_room_for(&self, take: &Take) -> bool {
        let debts = lock(&self.debts);
        let new = take.charges.iter().filter(|charge| !debts.contains_key(&charge.bucket())).count();
        new == 0 || debts.len().saturating_add(new) <= DEBTS_MAX
    }

    fn record_debts(&self, take: &Take, matched: &[MatchedCharge], taken: &Taken) {
        let (now, mut debts) = (self.local.now(), lock(&self.debts));
        for (index, (charge, outcome)) in take.charges.iter().zip(&taken.outcomes).enumerate() {
            let is_unconditional = match charge {
                Charge::Bucket(charge) => charge.debt.debt_max.is_some(),
                Charge::Count(charge) => charge.debt_max.is_some(),
            };
            if !(is_unconditional || taken.allowed && outcome.fits()) {
                continue;
            }
            let debt = debts.entry(charge.bucket()).or_insert_with(|| LocalBucketDebt {
                usage: OutageDebt::none_for(charge),
                debtor: Debtor { charge: *charge, matched: matched.get(index).copied() },
                expires: now,
            });
            debt.usage.add(charge);
            debt.expires = debt.expires.max(now + lasts(charge));
            if matches!(&debt.usage, OutageDebt::Counts(all) if all.is_empty()) {
                debts.remove(&charge.bucket());
            }
        }
        if self.debt_count.swap(debts.len(), Ordering::Relaxed) == 0 {
            self.has_debts.notify_one();
        }
    }

    /// Charges the store with the local usage of the buckets in `take`, as far as their levels allow.
    pub async fn repay<S: Store>(&self, store: &S, take: impl FnOnce() -> Take) -> Result<(), StoreError> {
        if self.debt_count.load(Ordering::Relaxed) == 0 {
            return Ok(());
        }
        // Boxed, because this path is rare and would enlarge every request's future.
        Box::pin(self.pay_all(store, take())).await
    }

    /// Like [`Self::repay`], for every bucket. Fails unless all are repaid.
    pub async fn repay_all<S: Store>(&self, store: &S) -> Result<(), StoreError> {
        let take = Take::of(lock(&self.debts).values().map(|debt| debt.debtor.charge));
        self.pay_all(store, take).await?;
        if lock(&self.debts).is_empty() { Ok(()) } else { Err(StoreError::Unavailable) }
    }

    /// Resolves once some bucket has a debt.
    pub async fn in_debt(&self) {
        while self.debt_count.load(Ordering::Relaxed) == 0 {
            self.has_debts.notified().await;
        }
    }

    /// Reads the next `count` debts that follow the bucket `after`, and drops the expired ones. Returns the
    /// others, and the cursor for the next call, which is `None` at the end.
    pub fn page(&self, after: Option<BucketId>, count: usize) -> (Vec<Debtor>, Option<BucketId>) {
        let (now, mut debts) = (self.local.now(), lock(&self.debts));
        let rest = debts.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut page: Vec<_> = rest.take(count).map(|(_, debt)| (debt.debtor, debt.expires)).collect();
        let last = page.last().filter(|_| page.len() == count).map(|(debtor, _)| debtor.charge.bucket());
        for (debtor, _) in page.extract_if(.., |(_, expires)| *expires <= now) {
            debts.remove(&debtor.charge.bucket());
        }
        self.debt_count.store(debts.len(), Ordering::Relaxed);
        (page.into_iter().map(|(debtor, _)| debtor).collect(), last)
    }

    async fn pay_all<S: Store>(&self, store: &S, take: Take) -> Result<(), StoreError> {
        for charge in &take.charges {
            let bucket = charge.bucket();
            if !lock(&self.debts).contains_key(&bucket) {
                continue;
            }
            let repayment = Arc::clone(lock(&self.repayments).entry(bucket).or_default());
            let pay_once = || async {
                let result = self.pay_one(store, charge).await;
                lock(&self.repayments).remove(&bucket);
                result
            };
            (*repayment.get_or_init(pay_once).await)?;
        }
        Ok(())
    }

    /// Repays the debt of one bucket. Usage that is added meanwhile remains for the next request.
    async fn pay_one<S: Store>(&self, store: &S, charge: &Charge) -> Result<(), StoreError> {
        let bucket = charge.bucket();
        let due = lock(&self.debts).get(&bucket).map(|debt| (debt.usage.clone(), debt.expires));
        let Some((debt, expires)) = due else { return Ok(()) };
        let paid = match (&debt, charge) {
            _ if expires <= self.local.now() => true,
            (&OutageDebt::Bucket { tokens, debt_max }, Charge::Bucket(current)) => {
                pay(store, *current, tokens, debt_max).await?
            }
            (OutageDebt::Counts(debts), Charge::Count(_)) => pay_counts(store, debts.clone()).await?,
            _ => false,
        };
        // If a concurrent request took the tokens first, the next request repays.
        let mut debts = lock(&self.debts);
        if paid && debts.get_mut(&bucket).is_some_and(|current| current.usage.subtract(&debt)) {
            debts.remove(&bucket);
            self.debt_count.store(debts.len(), Ordering::Relaxed);
        }
        Ok(())
    }
}

/// How long the debt of a local charge must be kept. After this time the store's bucket would have recovered
/// from that charge and all earlier ones.
fn lasts(charge: &Charge) -> Micros {
    match charge {
        Charge::Bucket(TakeCharge { shape, initial, debt, .. }) => match (shape.slide(), initial.window()) {
            (Some(slide), _) => slide.span,
            (None, Some(window)) => window.end - clock::now() + WINDOW_MARGIN,
            (None, None) => {
                shape.rate().time_for(shape.cap + debt.debt_max.unwrap_or_default()).unwrap_or(Micros::MAX)
            }
        },
        // A sliding window's estimate counts a use in the next window too.
        Charge::Count(CountCharge { kind: CountKind::Counters, allowance, .. }) => {
            allowance.span + allowance.span
        }
        Charge::Count(charge) => charge.allowance.span,
    }
}

/// Repays one bucket. It uses the shape of the `current` charge, because the policy may have changed.
async fn pay<S: Store>(
    store: &S,
    current: TakeCharge,
    tokens: Tokens,
    debt_max: Option<Tokens>,
) -> Result<bool, StoreError> {
    let take = |cost, debt_max| {
        let debt = DebtRule { debt_max, ..DebtRule::default() };
        Take::of([Charge::Bucket(TakeCharge { cost, enforce: true, debt, ..current })])
    };
    if debt_max.is_some() {
        return store.take(take(tokens, debt_max)).await.map(|_| true);
    }
    let level = store.take(take(Tokens::ZERO, None)).await?.outcomes.first().map(ChargeOutcome::level);
    Ok(store.take(take(tokens.min(level.unwrap_or_default().or_zero()), None)).await?.allowed)
}

async fn pay_counts<S: Store>(store: &S, mut debts: Vec<CountCharge>) -> Result<bool, StoreError> {
    let take = |counts: &[CountCharge]| Take::of(counts.iter().copied().map(Charge::Count));
    if let [debt @ CountCharge { action: CountAction::Count, .. }] = &mut debts[..] {
        let probe = CountCharge { cost: Tokens::ZERO, ..*debt };
        let left = store.take(take(&[probe])).await?.outcomes.first().map(ChargeOutcome::level);
        if debt.debt_max.is_none() {
            debt.cost = debt.cost.min(left.unwrap_or_default().or_zero());
        }
        debt.enforce = debt.debt_max.is_none();
        return Ok(store.take(take(&debts)).await?.allowed);
    }
    // Each permit id gets all of its permits or none. If it gets none, its holder is told at the next renewal
    // that the handle is unknown.
    debts.iter_mut().for_each(|debt| debt.enforce = false);
    for batch in debts.chunks(CHARGES_MAX) {
        store.take(take(batch)).await?;
    }
    Ok(true)
}

/// Adds a local charge to the debt of a concurrency limit or a `split` sliding limit.
fn add_count_debt(all: &mut Vec<CountCharge>, charge: &CountCharge) {
    match charge.action {
        CountAction::Count if charge.kind == CountKind::Permits => {}
        CountAction::Count => match all.first_mut() {
            Some(debt) => {
                debt.cost = (debt.cost + charge.cost).or_zero();
                debt.debt_max = charge.debt_max.or(debt.debt_max);
            }
            None => all.push(CountCharge { cost: charge.cost.or_zero(), ..*charge }),
        },
        CountAction::Acquire(_) => all.push(*charge),
        CountAction::Renew(_) | CountAction::Forget | CountAction::Reinstate(..) => {}
        CountAction::Release(id) => all.retain(|debt| debt.action != CountAction::Acquire(id)),
    }
}

/// The id of a local bucket in the outage that started at `began`. Each outage has its own ids, so that
/// buckets do not refill between outages.
fn outage_bucket(bucket: BucketId, began: Micros) -> BucketId {
    let mut id = bucket.0;
    for (byte, salt) in id.iter_mut().zip(began.0.to_le_bytes()) {
        *byte ^= salt;
    }
    BucketId(id)
}

impl std::fmt::Debug for LocalBuckets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalBuckets")
            .field("outage_began", &self.outage_began)
            .field("debt_count", &self.debt_count)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Region;
    use quorate_quota::amount::Rate;
    use quorate_quota::bucket::ReserveShape;

    #[tokio::test(start_paused = true)]
    async fn local_buckets_start_empty_and_refill_at_the_reserves_rate() {
        let clock = Arc::new(AtomicI64::new(Micros::seconds(1_000).0));
        let now = Arc::clone(&clock);
        let local_buckets = LocalBuckets::new(MemoryStore::new(move || Micros(now.load(Ordering::Relaxed))));
        let shape = ReserveShape::refilling(Rate::per_second(10), Tokens::whole(100));
        let charge = |bucket| TakeCharge {
            bucket,
            shape,
            initial: AbsentBucket::Full,
            cost: Tokens::ZERO,
            enforce: true,
            debt: DebtRule::default(),
        };
        let level = async |outage: &LocalBuckets| {
            let take = Take::of([Charge::Bucket(charge(BucketId([1; 16])))]);
            outage.take(take, &[]).await.unwrap().outcomes[0].level().floor()
        };
        let pass = |time: Micros| clock.fetch_add(time.0, Ordering::Relaxed);
        assert_eq!(level(&local_buckets).await, 0);
        pass(Micros::seconds(5));
        assert_eq!(level(&local_buckets).await, 50);
        pass(Micros::seconds(30));
        assert_eq!(level(&local_buckets).await, 100);
        local_buckets.store_is_back();
        assert_eq!(level(&local_buckets).await, 0, "each outage starts empty");
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_repay_once_and_keep_later_usage() {
        let (bucket, cost, enforce) = (BucketId([1; 16]), Tokens::whole(10), true);
        let shape = ReserveShape::refilling(Rate::ZERO, Tokens::whole(100));
        let allowance = Allowance { limit: 100, span: Micros::seconds(600), ..Allowance::default() };
        let (kind, action, debt) = (CountKind::Log, CountAction::Count, DebtRule::default());
        for charge in [
            Charge::Bucket(TakeCharge { bucket, shape, initial: AbsentBucket::Full, cost, enforce, debt }),
            Charge::Count(CountCharge { bucket, kind, allowance, cost, action, enforce, debt_max: None }),
        ] {
            let Region { mut store, core, .. } = Region::new(&[]);
            store.yields = true;
            let (local_buckets, take) = (core.local_buckets(), || Take::of([charge]));
            let allowed = store.take(take()).await.unwrap();
            let use_locally = || local_buckets.record_debts(&take(), &[], &allowed);
            let repay = || async { local_buckets.repay(&store, take).await.unwrap() };
            let spend = async || store.take(take()).await.unwrap().outcomes[0].level().floor();

            use_locally();
            tokio::join!(repay(), repay(), async { use_locally() });
            assert_eq!(spend().await, 70, "two requests and one repayment: {charge:?}");
            repay().await;
            assert_eq!(spend().await, 50, "the later usage is repaid too: {charge:?}");
            assert!(lock(&local_buckets.debts).is_empty() && lock(&local_buckets.repayments).is_empty());
        }
    }
}
