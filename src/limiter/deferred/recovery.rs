//! Keeps a store that is back from denying for what its outage has caused.
//!
//! | the bucket lacks tokens, because | the request passes if |
//! | --- | --- |
//! | its lease is gone, or the backlog has used it | the pool has them: it takes them on credit |
//! | the store has lost its data, and presumes them spent | this daemon has admitted less than the limit |
//!
//! The second is not for long quotas, of which a daemon has seen too little.

use super::applies;
use super::cost::Refill;
use crate::clock;
use crate::limiter::charge::{PendingCharge, Source};
use crate::limiter::lock;
use crate::limiter::shared::Core;
use crate::limiter::wait::{self, Unanswered};
use crate::quota::amount::{Micros, Tokens};
use crate::store::maps::BucketMap;
use crate::store::{ChargeOutcome, Store, StoreError, Taken};
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// From the start of a new dataset, this covers the end of the lost leases and the refill of usual limits.
const AFTER_LOSS: Micros = Micros::seconds(60);
/// Covers the leases that pay for a backlog.
const AFTER_BACKLOG: Micros = Micros::seconds(5);
/// The most buckets in each of two generations.
const GENERATION_MAX: usize = 50_000;

/// Times are on the daemon's clock.
#[derive(Default)]
pub(super) struct Recovery {
    loss_until: AtomicI64,
    backlog_until: AtomicI64,
    spent: Mutex<Spent>,
}

/// What this daemon has admitted during outages and recoveries. It forgets the buckets used longest ago.
#[derive(Default)]
struct Spent {
    young: BucketMap<(Tokens, Micros)>,
    old: BucketMap<(Tokens, Micros)>,
}

impl Spent {
    /// What the charge's bucket lacks of being full, had this daemon decided alone.
    fn of(&self, pending: &PendingCharge<'_>, now: Micros) -> Tokens {
        let known = self.young.get(&pending.bucket()).or_else(|| self.old.get(&pending.bucket()));
        known.map_or(Tokens::ZERO, |(spent, since)| Refill::of(pending, *since).leaves(*spent, now))
    }

    fn add(&mut self, pending: &PendingCharge<'_>, cost: Tokens, now: Micros) {
        let spent = self.of(pending, now) + cost;
        if self.young.len() >= GENERATION_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(pending.bucket(), (spent, now));
    }
}

impl Recovery {
    pub(super) fn note_backlog(&self, store: &impl Store) {
        self.backlog_until.store((clock::now() + AFTER_BACKLOG).0, Relaxed);
        self.look_at(store);
    }

    fn look_at(&self, store: &impl Store) {
        self.loss_until.store(store.emptied_at().map_or(0, |at| (at + AFTER_LOSS).0), Relaxed);
    }

    fn follows_loss(&self) -> bool {
        clock::now().0 < self.loss_until.load(Relaxed)
    }

    pub(super) fn count<'c, 'p: 'c>(&self, charges: impl Iterator<Item = &'c PendingCharge<'p>>) {
        for pending in charges.filter(|pending| is_short(pending)) {
            lock(&self.spent).add(pending, pending.charge.cost, clock::now());
        }
    }

    pub(super) fn count_if_recovering<'c, 'p: 'c>(
        &self,
        charges: impl Iterator<Item = &'c PendingCharge<'p>>,
    ) {
        self.count(charges.filter(|_| self.follows_loss()));
    }

    /// Sets the cost aside, if it fits the limit by this daemon's own count.
    fn claim<'c, 'p>(&'c self, pending: &'c PendingCharge<'p>) -> Option<Claim<'c, 'p>> {
        if !self.follows_loss() || !is_short(pending) {
            return None;
        }
        let (mut spent, now) = (lock(&self.spent), clock::now());
        let cost = pending.charge.cost.max(pending.scale().one());
        if spent.of(pending, now) + cost > Refill::of(pending, now).cap {
            return None;
        }
        spent.add(pending, pending.charge.cost, now);
        Some(Claim { recovery: self, pending })
    }
}

/// Keeps concurrent requests from counting on the same tokens until one is decided.
struct Claim<'c, 'p> {
    recovery: &'c Recovery,
    pending: &'c PendingCharge<'p>,
}

impl Drop for Claim<'_, '_> {
    fn drop(&mut self) {
        lock(&self.recovery.spent).add(self.pending, -self.pending.charge.cost, clock::now());
    }
}

fn is_short(pending: &PendingCharge<'_>) -> bool {
    pending.is_limited() && pending.window().is_none_or(|window| !window.is_budget())
}

/// Whether the store may still show the effects of an outage.
pub(in crate::limiter) fn is_under_way(core: &Core, store: &impl Store) -> bool {
    let recovery = &core.deferred().recovery;
    recovery.look_at(store);
    recovery.follows_loss() || clock::now().0 < recovery.backlog_until.load(Relaxed)
}

/// Whether the charge may pass beyond its policy's bound.
pub(in crate::limiter) fn may_excuse(core: &Core, pending: &PendingCharge<'_>) -> bool {
    applies(pending) && core.deferred().recovery.follows_loss()
}

/// Decides a denied request again, so that short limits do not wait for leases that were lost.
pub(in crate::limiter) async fn before_wait(
    core: &Core,
    store: &impl Store,
    charges: &[PendingCharge<'_>],
    denied: &Taken,
) -> Result<Option<Taken>, StoreError> {
    take_again(core, store, charges, denied, is_short).await.map_err(|_| StoreError::Unknown)
}

/// Decides a request again that no lease has served in time. Only now do long quotas count on the pool,
/// because an allotment that arrives during the call counts twice.
pub(in crate::limiter) async fn after_wait(
    core: &Core,
    store: &impl Store,
    charges: &[PendingCharge<'_>],
    taken: &mut Taken,
) -> Result<(), Unanswered> {
    if !taken.allowed
        && is_under_way(core, store)
        && let Some(again) = take_again(core, store, charges, taken, applies).await?
    {
        *taken = again;
    }
    Ok(())
}

/// Takes a `denied` request with allowance for the outage. Returns the answer if that admits it.
async fn take_again(
    core: &Core,
    store: &impl Store,
    charges: &[PendingCharge<'_>],
    denied: &Taken,
    gets_allowance: fn(&PendingCharge<'_>) -> bool,
) -> Result<Option<Taken>, Unanswered> {
    let (mut again, mut claims) = (charges.to_vec(), Vec::new());
    let limited = charges.iter().zip(&mut again).filter(|(pending, _)| pending.is_limited());
    for ((pending, again), outcome) in limited.zip(&denied.outcomes).filter(|((c, _), _)| c.is_enforced()) {
        // Other requests may take what a charge has found, so those that fitted get the allowance too.
        let is_excused = applies(pending) && gets_allowance(pending) && !pending.meets_zero_limit();
        let credit = if is_excused { credit(core, pending) } else { Tokens::ZERO };
        if credit.is_positive() {
            again.debt.must_leave = -credit;
        }
        let claim = is_excused.then(|| core.deferred().recovery.claim(pending)).flatten();
        again.waived = claim.is_some();
        claims.extend(claim);
        let has_credit = credit.is_positive() && pending.cost_to_take() <= outcome.level() + credit;
        if !(outcome.fits() || has_credit || again.waived) {
            return Ok(None);
        }
    }
    let Some(mut taken) = wait::retry(core, store, &again).await? else { return Ok(None) };
    if !taken.allowed {
        return Ok(None);
    }
    for (pending, outcome) in charges.iter().filter(|c| c.is_limited()).zip(&mut taken.outcomes) {
        match outcome {
            ChargeOutcome::Bucket(result) => result.fits |= pending.is_enforced(),
            ChargeOutcome::Count(result) => result.fits |= pending.is_enforced(),
        }
        if let Some(demand) = pending.demand.as_ref().filter(|_| applies(pending)) {
            demand.count_charged(Tokens::ZERO, outcome.level(), taken.now);
            core.demand().flag(demand);
        }
    }
    Ok(Some(taken))
}

/// The tokens that leases will bring. A region that decides alone has counted on them already.
fn credit(core: &Core, pending: &PendingCharge<'_>) -> Tokens {
    let Some(demand) = pending.demand.as_deref() else { return Tokens::ZERO };
    if pending.source != Source::Pool {
        return Tokens::ZERO;
    }
    let in_pool =
        (core.pool().level(&pending.policy, pending.bucket(), Some(demand)) - pending.standing).or_zero();
    in_pool + demand.incoming() - pending.debt.must_leave.or_zero()
}
