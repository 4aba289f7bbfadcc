//! Charges a request on `split` quotas that have accounts, and opens more tokens and retries if that helps.
//!
//! An *account* records on disk how many tokens of one quota bucket the region has released (*opened*) to the
//! store. A *dataset* is the store's data since it was last empty.
//!
//! The request's cost is opened before it is sent, so one attempt usually suffices. A retry is needed when
//! the account underestimates spending: after a daemon restart, or when only the store knows the amount.

use super::account::{Dataset, tokens_needed_for_retry};
use super::table::{Accounts, OpenedCapacity};
use crate::{
    AccountedCharges, Charge, ChargeOutcome, ChargeWindow, StoreError, Take, TakeCharge, Taken, TakenCharge,
};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, ReserveShape, WindowStart};
use tokio::time::Instant;

/// The most attempts for one request. A spike on one bucket may need several.
const ATTEMPTS_MAX: usize = 8;
/// How much longer the store keeps a quota's bucket if its window has outlasted its expected end.
const OVERDUE_RETENTION: Micros = Micros::seconds(40 * 86_400);

/// A store whose `split` quotas can be limited by accounts.
pub trait AccountedStore {
    /// The store's current dataset. `None` while the store has no usable data.
    fn dataset(&self) -> Option<Dataset>;

    /// Like [`Store::take`](crate::Store::take), but bypasses the accounts. Fails if the request names
    /// another dataset.
    fn take_direct(&self, take: Take) -> impl Future<Output = Result<Taken, StoreError>> + Send;
}

/// Tells a request how many tokens of each quota are open to the store. The region's main daemon answers from
/// its accounts, and a replica from its cache of them. [`Accounts`] describes the methods.
pub(super) trait AccountSource: Sync {
    /// Runs before each attempt of a request. A replica waits here until the region's main daemon has opened
    /// enough tokens.
    fn catch_up(
        &self,
        _take: &Take,
        _dataset: &Dataset,
        _is_retry: bool,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        std::future::ready(Ok(()))
    }
    fn open_for(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset);
    fn opening(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) -> OpenedCapacity;
    fn record_answer(
        &self,
        charge: (&TakeCharge, &ChargeWindow),
        opening: OpenedCapacity,
        dataset: &Dataset,
        outcome: &TakenCharge,
    ) -> (Tokens, bool);
    /// How far a shadow (unenforced) charge may exceed the opened tokens, since it does not wait for more to
    /// be opened.
    fn shadow_debt_max(&self, _: &TakeCharge, _: &ChargeWindow, _: &Dataset) -> Tokens {
        Tokens::ZERO
    }
    /// The unspent tokens that the bucket has lost with the store's data. Zero on a replica, which uses the
    /// pool's list of withheld tokens instead.
    fn withheld(&self, _charge: &TakeCharge) -> Tokens {
        Tokens::ZERO
    }
    fn finish(&self, charge: &TakeCharge);
}

impl AccountSource for Accounts {
    fn open_for(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) {
        self.open_for(charge, window, dataset);
    }

    fn opening(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) -> OpenedCapacity {
        self.opening(charge, window, dataset)
    }

    fn record_answer(
        &self,
        charge: (&TakeCharge, &ChargeWindow),
        opening: OpenedCapacity,
        dataset: &Dataset,
        outcome: &TakenCharge,
    ) -> (Tokens, bool) {
        self.record_answer(charge, opening, dataset, outcome)
    }

    fn withheld(&self, charge: &TakeCharge) -> Tokens {
        self.withheld(charge)
    }

    fn finish(&self, charge: &TakeCharge) {
        self.finish(charge);
    }
}

/// The request's charge to which this quota `window` belongs.
pub(super) fn accounted<'t>(take: &'t Take, window: &ChargeWindow) -> Option<&'t TakeCharge> {
    take.charges.get(window.charge)?.as_bucket()
}

/// Charges a request in `store`, and opens more of a quota whenever that lets the request pass.
///
/// # Errors
/// As [`Store::take`](crate::Store::take).
pub async fn take<S: AccountedStore>(
    store: &S,
    accounts: &Accounts,
    take: Take,
) -> Result<Taken, StoreError> {
    if let Some(level) = take.accounts.corrected_to {
        let dataset = store.dataset().ok_or(StoreError::Unavailable)?;
        for window in &take.accounts.windows {
            accounted(&take, window).inspect(|charge| accounts.supplement((charge, window), &dataset, level));
        }
    }
    take_with(store, accounts, take).await
}

/// Like [`take`], with any source of accounts.
pub(super) async fn take_with<S: AccountedStore>(
    store: &S,
    accounts: &impl AccountSource,
    take: Take,
) -> Result<Taken, StoreError> {
    let mut attempt = Attempt { take, positions: None, blocked: Vec::new() };
    let mut merged: Option<Taken> = None;
    let began = Instant::now();
    for left in (0..ATTEMPTS_MAX).rev() {
        let dataset = store.dataset().ok_or(StoreError::Unavailable)?;
        attempt.block_possibly_pooled_shares(&dataset);
        match accounts.catch_up(&attempt.take, &dataset, merged.is_some()).await {
            Err(_) if attempt.positions.is_some() => break,
            caught_up => caught_up?,
        }
        let opened = InFlightTake::open(accounts, &attempt.take, &dataset);
        let taken = match store.take_direct(opened.for_store(&dataset, began)).await {
            // The store has just lost its data, and the request was not sent.
            Err(StoreError::Unavailable)
                if left > 0 && store.dataset().is_some_and(|now| now.id != dataset.id) =>
            {
                continue;
            }
            // The enforced charges are already taken; only the retry of shadow charges failed.
            Err(_) if attempt.positions.is_some() => break,
            Err(error) => return Err(error),
            Ok(taken) => taken,
        };
        let (mut taken, retry) = opened.record_answer(&dataset, taken);
        drop(opened);
        attempt.withhold_blocked(&mut taken);
        let allowed = taken.allowed;
        attempt.merge_into(taken, &mut merged);
        if retry.is_empty() {
            break;
        }
        attempt.skip_unconditional();
        if allowed {
            attempt = attempt.only(&retry);
        }
    }
    merged.ok_or(StoreError::Unavailable)
}

/// The charges sent in one attempt.
struct Attempt {
    take: Take,
    /// The index of each charge in the original request. `None` if this is the whole request.
    positions: Option<Vec<usize>>,
    /// The indexes of the charges that may not spend the region's share, because their window may be pooled
    /// and the store lacks its full count.
    blocked: Vec<usize>,
}

impl Attempt {
    /// Keeps the request from spending the region's share in a quota window that may be pooled instead of
    /// `split`. This does not apply if the dataset has recorded all of that window.
    ///
    /// Such a share cannot have an account. An account would reopen a share that is lost, and a pooled window
    /// would later mistake the bucket for a whole reserve. Nor may the share be spent without an account,
    /// since a `split` window would open the same tokens again.
    fn block_possibly_pooled_shares(&mut self, dataset: &Dataset) {
        let Take { accounts, charges, .. } = &mut self.take;
        accounts.windows.retain(|window| match charges.get_mut(window.charge) {
            Some(Charge::Bucket(charge)) if window.may_be_pooled && !dataset.covers(charge.initial) => {
                if charge.cost >= Tokens::ZERO {
                    charge.debt.must_leave += charge.shape.cap;
                    self.blocked.push(window.charge);
                }
                false
            }
            _ => true,
        });
    }

    /// Reports the tokens of each blocked share as withheld instead of available.
    fn withhold_blocked(&self, taken: &mut Taken) {
        for at in &self.blocked {
            if let (Some(Charge::Bucket(charge)), Some(ChargeOutcome::Bucket(outcome))) =
                (self.take.charges.get(*at), taken.outcomes.get_mut(*at))
            {
                outcome.withheld = outcome.level.min(charge.shape.cap).or_zero();
                outcome.level -= outcome.withheld;
            }
        }
    }

    fn merge_into(&self, taken: Taken, merged: &mut Option<Taken>) {
        let (Some(positions), Some(merged)) = (&self.positions, &mut *merged) else {
            *merged = Some(taken);
            return;
        };
        for (position, outcome) in positions.iter().zip(taken.outcomes) {
            if let Some(earlier) = merged.outcomes.get_mut(*position) {
                *earlier = outcome;
            }
        }
    }

    /// Zeroes the unconditional charges before a retry. The store has applied them although it denied the
    /// request, so the retry only checks for their debt.
    fn skip_unconditional(&mut self) {
        self.take.usage.iter_mut().filter(|usage| usage.is_unconditional).for_each(|usage| usage.cost = 0);
        for charge in &mut self.take.charges {
            let (cost, debt_max) = match charge {
                Charge::Bucket(charge) => (&mut charge.cost, &mut charge.debt.debt_max),
                Charge::Count(charge) => (&mut charge.cost, &mut charge.debt_max),
            };
            if debt_max.take().is_some() {
                *cost = Tokens::ZERO;
            }
        }
    }

    /// A retry of only these `charges`: the shadow (unenforced) charges of a request that is already allowed.
    fn only(&self, charges: &[usize]) -> Self {
        let (mut take, mut positions) = (Take { edition: self.take.edition, ..Take::default() }, Vec::new());
        for at in charges {
            let window = self.take.accounts.windows.iter().find(|window| window.charge == *at);
            let position = self.positions.as_ref().map_or(Some(at), |positions| positions.get(*at));
            let (Some(charge), Some(window), Some(position)) = (self.take.charges.get(*at), window, position)
            else {
                continue;
            };
            take.accounts.windows.push(ChargeWindow { charge: take.charges.len(), ..*window });
            take.charges.push(*charge);
            positions.push(*position);
        }
        Self { take, positions: Some(positions), blocked: Vec::new() }
    }
}

/// A request whose costs the accounts count as in flight until this is dropped.
struct InFlightTake<'a, B: AccountSource> {
    accounts: &'a B,
    take: &'a Take,
    openings: Vec<OpenedCapacity>,
}

impl<'a, B: AccountSource> InFlightTake<'a, B> {
    fn open(accounts: &'a B, take: &'a Take, dataset: &Dataset) -> Self {
        let mut opened = Self { accounts, take, openings: Vec::new() };
        opened.charges().for_each(|(charge, window)| accounts.open_for(charge, window, dataset));
        // A second pass, so that two charges on one bucket get the same capacity.
        opened.openings =
            opened.charges().map(|(charge, window)| accounts.opening(charge, window, dataset)).collect();
        opened
    }

    fn charges(&self) -> impl Iterator<Item = (&'a TakeCharge, &'a ChargeWindow)> {
        let take = self.take;
        take.accounts.windows.iter().filter_map(|window| Some((accounted(take, window)?, window)))
    }

    /// The request to send to the store: each quota bucket's capacity is its opened tokens, not the region's
    /// whole share.
    fn for_store(&self, dataset: &Dataset, began: Instant) -> Take {
        let mut take = self.take.clone();
        take.accounts =
            AccountedCharges { dataset_id: Some(dataset.id), started_at: Some(began), ..Default::default() };
        for ((_, window), opening) in self.charges().zip(&self.openings) {
            let Some(Charge::Bucket(charge)) = take.charges.get_mut(window.charge) else { continue };
            let (cap, is_overdue) = match opening {
                OpenedCapacity::Open(cap, is_overdue) => (*cap, *is_overdue),
                OpenedCapacity::Probe | OpenedCapacity::Closed => (Tokens::ZERO, false),
                OpenedCapacity::Untracked => continue,
            };
            // Debt begins where the share ends, not where its opened part does.
            let unopened = (charge.shape.cap - cap).or_zero();
            charge.debt.debt_max = charge.debt.debt_max.map(|debt_max| debt_max + unopened);
            if !charge.enforce && charge.debt.debt_max.is_none() {
                let may_owe = self.accounts.shadow_debt_max(charge, window, dataset);
                charge.debt.must_leave -= may_owe;
            }
            charge.shape = ReserveShape::windowed(cap);
            if let AbsentBucket::Window(window) = &mut charge.initial {
                window.start = WindowStart::Accounted;
                window.end += if is_overdue { OVERDUE_RETENTION } else { Micros::ZERO };
            }
        }
        take
    }

    /// Updates the accounts from the store's answer, and restates its levels in terms of the region's whole
    /// share. Also returns the indexes of the charges worth retrying.
    fn record_answer(&self, dataset: &Dataset, mut taken: Taken) -> (Taken, Vec<usize>) {
        let mut retry = Vec::new();
        for ((charge, window), opening) in self.charges().zip(&self.openings) {
            let Some(ChargeOutcome::Bucket(outcome)) = taken.outcomes.get_mut(window.charge) else {
                continue;
            };
            let (stored, excess) = (outcome.stored_level(), outcome.level - outcome.stored_level());
            outcome.level = stored;
            let (left, fits_now) = self.accounts.record_answer((charge, window), *opening, dataset, outcome);
            // A refund cannot restore tokens lost with a dataset, and an operator's correction may exceed the
            // share.
            (outcome.level, outcome.cap) =
                (left + excess, if excess.is_positive() { left } else { charge.shape.cap.max(left) });
            if !outcome.fits {
                outcome.withheld = self.accounts.withheld(charge);
            }
            if fits_now && (charge.enforce != taken.allowed) {
                retry.push(window.charge);
            } else if fits_now {
                // A denied request does not retry its shadow charge, so compare the cost with the share.
                outcome.fits = tokens_needed_for_retry(charge, left) <= left;
            }
        }
        (taken, retry)
    }
}

/// Takes the request's costs out of the amount in flight, even if the request is cancelled.
impl<B: AccountSource> Drop for InFlightTake<'_, B> {
    fn drop(&mut self) {
        self.charges().for_each(|(charge, _)| self.accounts.finish(charge));
    }
}
