//! A replica's cache of the quota accounts that the region's member keeps.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. An *account* records on disk how many tokens of one quota bucket the region has released
//! (*opened*) to the store.
//!
//! A replica has no disk, so it spends only tokens that the member would count as spent after a loss of data.
//! These are a small initial amount (the [`advance`]), or what the member has opened and then written to the
//! store.
//!
//! Replicas may spend the advance only in the dataset (the store's data since it was last empty) that existed
//! when the quota window began. Every later dataset counts the advance as lost, sized by the region's largest
//! share in that window. For a customer's quota that size is unknown, so after a reduction only the former
//! quota is certain to hold.

use super::account::{Dataset, OpenRequest, OpenedAccount, advance, is_overdue, tokens_needed_for_retry};
use super::request::{AccountSource, AccountedStore, accounted, take_with};
use super::table::OpenedCapacity;
use crate::maps::BucketMap;
use crate::{ChargeWindow, StoreError, Take, TakeCharge, Taken, TakenCharge};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// The most cached accounts. An account that is not cached costs a read from the store.
const CACHED_ACCOUNTS_MAX: usize = 50_000;
/// The most requests for more quota that may wait to be sent to the member.
const REQUESTS_MAX: usize = 1_024;
/// The pauses between a waiting request's polls for the member's answer, half a second in all.
const POLLS_MS: [u64; 11] = [1, 2, 2, 5, 10, 20, 40, 60, 100, 120, 140];
/// The least time between two early requests for one bucket. Such a request asks the member for more of the
/// quota before the bucket runs out.
const EARLY_REQUEST_GAP: Micros = Micros::millis(250);
/// How late a replica may learn that an operator's correction has added tokens to an account.
const SUPPLEMENT_SEEN_WITHIN: Micros = Micros::seconds(1);

#[derive(Clone, Copy, Debug, Default)]
struct CachedAccount {
    dataset_id: u64,
    /// The account as last read from the store, and the time until which it may be used.
    opened: Option<(OpenedAccount, Micros)>,
    /// See [`OpenRequest::needed`].
    needed: Tokens,
    requested_at: Option<Micros>,
    read_at: Option<Micros>,
}

/// The quota accounts that a replica has cached, and its pending requests that the member open more tokens.
#[derive(Debug, Default)]
pub struct RemoteAccounts {
    cached: Mutex<BucketMap<CachedAccount>>,
    requests: Mutex<BTreeMap<BucketId, OpenRequest>>,
    /// Notified whenever a request for the member is queued.
    pub requested: Notify,
}

impl RemoteAccounts {
    /// Charges a request like [`take`](super::take), but on a replica. `read` fetches from the store how many
    /// tokens of a bucket the member has opened.
    ///
    /// # Errors
    /// Also [`StoreError::Unavailable`] if the quota has tokens left, but the member does not open them.
    pub async fn take<S: AccountedStore, F>(
        &self,
        store: &S,
        take: Take,
        member_is_away: bool,
        read: impl Fn(BucketId) -> F + Sync,
    ) -> Result<Taken, StoreError>
    where
        F: Future<Output = Result<Option<OpenedAccount>, StoreError>> + Send,
    {
        take_with(store, &RemoteAccountSource { accounts: self, member_is_away, read }, take).await
    }

    /// Removes and returns the queued requests for more quota, to be sent to the member.
    pub fn take_requests(&self) -> Vec<OpenRequest> {
        std::mem::take(&mut *lock(&self.requests)).into_values().collect()
    }

    fn request(&self, charge: &TakeCharge, window: &ChargeWindow, needed: Tokens) {
        let mut requests = lock(&self.requests);
        if requests.len() < REQUESTS_MAX {
            let request = requests.entry(charge.bucket).or_insert(OpenRequest::new(charge, window, needed));
            request.needed = request.needed.max(needed);
        }
        self.requested.notify_one();
    }

    fn update<T>(
        &self,
        bucket: BucketId,
        dataset: &Dataset,
        change: impl FnOnce(&mut CachedAccount) -> T,
    ) -> T {
        let mut all = lock(&self.cached);
        if all.len() >= CACHED_ACCOUNTS_MAX {
            all.clear();
        }
        let cached = all.entry(bucket).or_default();
        if cached.dataset_id != dataset.id {
            *cached = CachedAccount { dataset_id: dataset.id, ..CachedAccount::default() };
        }
        change(cached)
    }

    /// Whether an operator's correction may have added tokens (a supplement) to the account since this
    /// replica last read it. Only a window with lost data or a capped share gets supplements.
    fn may_lack_supplement(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) -> bool {
        let is_stale = |cached: &mut CachedAccount| {
            cached.read_at.is_none_or(|at| clock::now() >= at + SUPPLEMENT_SEEN_WITHIN)
        };
        (window.is_capped || window.past.given_back_at.is_some() || !dataset.covers(charge.initial))
            && self.update(charge.bucket, dataset, is_stale)
    }

    /// What this replica may spend of the bucket. `None` if it has no advance and its account is unknown.
    fn capacity(
        &self,
        charge: &TakeCharge,
        window: &ChargeWindow,
        dataset: &Dataset,
    ) -> Option<SpendableCapacity> {
        let share = charge.shape.cap;
        let advance = dataset.covers(charge.initial).then(|| advance(share, window));
        let cached = lock(&self.cached).get(&charge.bucket).and_then(|cached| cached.opened);
        let applies = |(opened, until): &(OpenedAccount, Micros)| {
            opened.dataset_id == dataset.id
                && (opened.is_overdue || !is_overdue(charge))
                && clock::now() < *until
        };
        let Some((OpenedAccount { opened, lost, supplement, is_overdue, .. }, _)) = cached.filter(applies)
        else {
            return advance.map(|open| SpendableCapacity { open, most: share, is_overdue: false });
        };
        let open = (opened.min(share + supplement) - lost).max(advance.unwrap_or_default());
        // The member adds given-back tokens to the supplement only when it next opens the account.
        let given = window.given_back(lost, advance.unwrap_or_default());
        Some(SpendableCapacity { open, most: (share + supplement.max(given) - lost).max(open), is_overdue })
    }
}

/// How many tokens of a quota bucket a replica may spend in the current dataset.
#[derive(Clone, Copy, Debug, Default)]
struct SpendableCapacity {
    open: Tokens,
    /// What `open` would be if the member opened the region's whole share.
    most: Tokens,
    is_overdue: bool,
}

/// Answers one request's questions about its quotas from a replica's cached accounts.
struct RemoteAccountSource<'a, R> {
    accounts: &'a RemoteAccounts,
    member_is_away: bool,
    read: R,
}

impl<R, F> AccountSource for RemoteAccountSource<'_, R>
where
    R: Fn(BucketId) -> F + Sync,
    F: Future<Output = Result<Option<OpenedAccount>, StoreError>> + Send,
{
    async fn catch_up(&self, take: &Take, dataset: &Dataset, is_retry: bool) -> Result<(), StoreError> {
        let accounts = self.accounts;
        for window in &take.accounts.windows {
            let Some(charge) = accounted(take, window) else { continue };
            let needed = match is_retry {
                true => accounts.update(charge.bucket, dataset, |cached| cached.needed),
                false => Tokens::ZERO,
            };
            let suffices =
                || accounts.capacity(charge, window, dataset).is_some_and(|c| c.open >= needed.min(c.most));
            let mut polls = POLLS_MS.into_iter();
            while !suffices() || accounts.may_lack_supplement(charge, window, dataset) {
                let opened = (self.read)(charge.bucket).await?;
                let now = clock::now();
                accounts.update(charge.bucket, dataset, |cached| {
                    cached.opened = opened.map(|opened| (opened, now + opened.lifetime)).or(cached.opened);
                    cached.read_at = Some(now);
                });
                // A shadow charge or a report must not fail or delay its request.
                let may_wait = charge.enforce;
                if suffices() {
                    break;
                }
                accounts.request(charge, window, needed);
                match polls.next().filter(|_| may_wait && !self.member_is_away) {
                    Some(pause) => tokio::time::sleep(Duration::from_millis(pause)).await,
                    None if may_wait => return Err(StoreError::Unavailable),
                    None => break,
                }
            }
        }
        Ok(())
    }

    fn open_for(&self, _: &TakeCharge, _: &ChargeWindow, _: &Dataset) {}

    fn opening(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) -> OpenedCapacity {
        let capacity = self.accounts.capacity(charge, window, dataset);
        capacity.map_or(OpenedCapacity::Closed, |capacity| {
            OpenedCapacity::Open(capacity.open, capacity.is_overdue)
        })
    }

    fn record_answer(
        &self,
        (charge, window): (&TakeCharge, &ChargeWindow),
        _: OpenedCapacity,
        dataset: &Dataset,
        outcome: &TakenCharge,
    ) -> (Tokens, bool) {
        let Some(SpendableCapacity { open, most, .. }) = self.accounts.capacity(charge, window, dataset)
        else {
            return (Tokens::ZERO, !outcome.fits);
        };
        let spent = outcome.cap - outcome.level;
        let left = most - spent;
        let cost = tokens_needed_for_retry(charge, left);
        // A report of past usage is charged even if it does not fit, so it needs no retry.
        let is_report = !charge.enforce && charge.debt.debt_max.is_some();
        if !outcome.fits && cost <= left && !is_report {
            self.accounts.update(charge.bucket, dataset, |cached| cached.needed = spent + cost);
            return (left, true);
        }
        // Ask early, so that later requests need not wait and a restart of the member goes unnoticed.
        let may_get_supplement = window.past.given_back_at.is_some() && most < charge.shape.cap;
        if (open < most || may_get_supplement) && open - spent < advance(charge.shape.cap, window).percent(50)
        {
            let now = clock::now();
            let is_due = self.accounts.update(charge.bucket, dataset, |cached| {
                let is_due = cached.requested_at.is_none_or(|at| now >= at + EARLY_REQUEST_GAP);
                cached.requested_at = if is_due { Some(now) } else { cached.requested_at };
                is_due
            });
            if is_due {
                self.accounts.request(charge, window, spent);
            }
        }
        (left, false)
    }

    fn shadow_debt_max(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) -> Tokens {
        self.accounts.capacity(charge, window, dataset).map_or(Tokens::ZERO, |of| of.most - of.open)
    }

    fn finish(&self, _: &TakeCharge) {}
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
