//! Applies the region's part of an operator's reset or correction to its store.
//!
//! A *reset* fills the bucket, and a [`Correction`] sets it to a level. The region removes any excess before
//! it *confirms* the operation through the log, retrying as needed. It adds tokens only after the
//! confirmation is committed, and at most once. Tokens that do not fit into a token bucket then go to the
//! pool, like a refund.

use super::borrowed::Borrowed;
use super::borrower::MaintenanceRequest;
use super::install::Installer;
use quorate_clock as clock;
use quorate_limiter::active::ActivePolicy;
use quorate_limiter::{Core, alone};
use quorate_pool::{Correction, KnownCapacity, Op, Pool, RegionId, Reset, TakeReset};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, EXACT_MAX};
use quorate_quota::calendar::Window;
use quorate_quota::counted::{CountAction, CountKind};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::{Charge, ChargeOutcome, RegionStore, StoreError, Take, Taken};
use std::collections::BTreeMap;

/// How soon a region that holds too much of a corrected quota considers the bucket again.
const RECHECK_AFTER: Micros = Micros::millis(100);

/// The region's progress with resets and corrections.
#[derive(Debug, Default)]
pub(super) struct Resets {
    /// Per bucket: the number of the last reset whose tokens were added, or may have been.
    filled: BTreeMap<BucketId, u64>,
    /// The corrected buckets whose excess the region has already removed.
    lowered: BTreeMap<BucketId, LoweredBucket>,
    /// When resets other than corrections were last confirmed.
    confirmed: LastOccurrence,
}

/// A corrected bucket from which the region has removed everything above the correction's target.
#[derive(Debug, Default)]
struct LoweredBucket {
    /// The correction's number.
    number: u64,
    shortfall: Shortfall,
    /// The `seq` of the lease request that was in flight. The confirmation waits for its answer, or the
    /// tokens that it returns would come on top of the target.
    request_in_flight: Option<u64>,
    confirmed: LastOccurrence,
}

/// How far a bucket was below a correction's target when the region checked it for excess.
#[derive(Clone, Copy, Debug, Default)]
struct Shortfall {
    tokens: Tokens,
    /// Set if only one region serves: how much of a token bucket's capacity is empty once it is at the
    /// target. A lease adds tokens and capacity alike. So if less is empty later, refunds or refill have
    /// already made up for some of the `tokens`.
    empty_burst: Option<Tokens>,
}

impl From<Tokens> for Shortfall {
    fn from(tokens: Tokens) -> Self {
        Self { tokens, empty_burst: None }
    }
}

impl Resets {
    /// The tokens that a reset has yet to add to this bucket.
    ///
    /// These tokens need space, so the region keeps its lease and requests no tokens in their place. Resets
    /// add no permits or slots: those only become free.
    pub(super) fn pending_fill(&self, pool: &Pool, bucket: &BucketId, me: RegionId, epoch: u64) -> Tokens {
        let reset = pool
            .reset(bucket)
            .filter(|reset| !pool.leases_permits(reset.policy) && !pool.leases_slots(reset.policy));
        let Some(reset) = reset else { return Tokens::ZERO };
        // A reset that the region confirmed in an earlier epoch never adds its tokens.
        let taken = || reset.taken(me, epoch).filter(|_| self.is_unfilled(bucket, reset));
        let due = reset.pending_for(me).or_else(taken);
        let is_correction = pool.correction(bucket).is_some();
        if is_correction { due.and(self.lacks(bucket, reset.number)) } else { due }.unwrap_or_default()
    }

    /// Whether the region must keep its whole lease of the bucket for now. A reset's tokens need the space.
    /// And until a correction is confirmed, the pool discards what a token bucket returns.
    pub(super) fn holds_lease(&self, pool: &Pool, bucket: &BucketId, me: RegionId, epoch: u64) -> bool {
        let is_unconfirmed = |reset: &Reset| {
            reset.pending_for(me).is_some()
                && self.lacks(bucket, reset.number).is_some()
                && pool.leases_rate(reset.policy)
        };
        pool.reset(bucket).is_some_and(is_unconfirmed)
            || self.pending_fill(pool, bucket, me, epoch).is_positive()
    }

    fn is_unfilled(&self, bucket: &BucketId, reset: &Reset) -> bool {
        self.filled.get(bucket).is_none_or(|number| *number < reset.number)
    }

    /// The tokens that the bucket lacks to reach the target of correction `number`. `None` until any excess
    /// has been removed.
    fn lacks(&self, bucket: &BucketId, number: u64) -> Option<Tokens> {
        self.shortfall(bucket, number).map(|shortfall| shortfall.tokens)
    }

    fn shortfall(&self, bucket: &BucketId, number: u64) -> Option<Shortfall> {
        self.lowered.get(bucket).filter(|lowered| lowered.number == number).map(|lowered| lowered.shortfall)
    }

    /// Removes the excess from newly corrected buckets, and returns the operations that confirm pending
    /// resets. No tokens are added before those are committed. Call this before leases are installed.
    pub(super) async fn confirm(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        installer: &mut Installer,
        now: Micros,
    ) -> Vec<Op> {
        let Some((me, epoch)) = region.joined() else { return Vec::new() };
        self.lower(region, borrowed, installer, me).await;
        let (pool, mut ops) = (region.pool(), Vec::new());
        let mut are_resets_due = None;
        for (bucket, reset) in pool.resets().filter(|(_, reset)| reset.pending_for(me).is_some()) {
            let is_due = match self.lowered.get_mut(&bucket).filter(|known| known.number == reset.number) {
                Some(lowered) => {
                    !lowered.awaits_answer(borrowed, &bucket, now) && lowered.confirmed.retry(now)
                }
                None if pool.correction(&bucket).is_some() => false,
                None => *are_resets_due.get_or_insert_with(|| self.confirmed.retry(now)),
            };
            let take = TakeReset { region: me, epoch, bucket, number: reset.number };
            ops.extend(is_due.then_some(Op::TakeReset(take)));
        }
        ops
    }

    async fn lower(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        installer: &mut Installer,
        me: RegionId,
    ) {
        let unlowered = {
            let pool = region.pool();
            DueReset::all(&pool, |bucket, reset| {
                let is_new = pool.correction(bucket).is_some() && self.lacks(bucket, reset.number).is_none();
                reset.pending_for(me).filter(|_| is_new)
            })
        };
        for due in unlowered {
            let Some(shortfall) = due.remove_excess(region, borrowed, installer).await else { continue };
            let tracked = borrowed.get_mut(&due.bucket).filter(|_| region.pool().leases_rate(due.policy));
            let request_in_flight = tracked.and_then(|tracked| {
                tracked.borrower.drop_refunds();
                tracked.borrower.unanswered()
            });
            self.lowered.insert(
                due.bucket,
                LoweredBucket {
                    number: due.number,
                    shortfall,
                    request_in_flight,
                    ..LoweredBucket::default()
                },
            );
        }
    }

    /// Adds the tokens of resets confirmed in the current epoch, at most once. It retries only calls that
    /// certainly had no effect.
    pub(super) async fn fill(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
    ) {
        let Some((me, epoch)) = region.joined() else { return };
        let confirmed = {
            let pool = region.pool();
            self.filled.retain(|bucket, _| pool.reset(bucket).is_some());
            self.lowered.retain(|bucket, _| pool.reset(bucket).is_some());
            DueReset::all(&pool, |bucket, reset| {
                reset.taken(me, epoch).filter(|_| self.is_unfilled(bucket, reset))
            })
        };
        for due in confirmed {
            let active = region.core().active();
            let Some(policy) = active.policy_of(due.policy, due.bucket, due.window_start()) else { continue };
            let policy = &*policy;
            let filled =
                due.fill(region, policy, self.shortfall(&due.bucket, due.number).unwrap_or_default()).await;
            region.core().denials().invalidate(&due.bucket);
            match &filled {
                Err(StoreError::Unavailable) => return,
                Ok(Some(taken)) => {
                    due.pass_on_overflow(region, borrowed, taken);
                    due.publish_level(region, borrowed, taken);
                }
                _ => {}
            }
            due.lease_emptied_burst(region, borrowed);
            self.filled.insert(due.bucket, due.number);
            due.log(policy, filled.err());
        }
    }
}

impl LoweredBucket {
    fn awaits_answer(&self, borrowed: &Borrowed, bucket: &BucketId, now: Micros) -> bool {
        let request = self.request_in_flight.zip(borrowed.get(bucket));
        request.is_some_and(|(seq, of)| !of.borrower.is_answered(seq) && of.borrower.awaits_answer(now))
    }
}

/// A reset or correction that the region has yet to apply.
struct DueReset {
    bucket: BucketId,
    number: u64,
    policy: u32,
    /// The tokens to add for a reset, or a correction's target: a level, or the slots to have occupied.
    tokens: Tokens,
    correction: Option<Correction>,
    by: String,
    reason: String,
}

impl DueReset {
    /// The pool's resets for which `tokens` returns some.
    fn all(pool: &Pool, tokens: impl Fn(&BucketId, &Reset) -> Option<Tokens>) -> Vec<Self> {
        let due = |(bucket, reset): (BucketId, &Reset)| {
            let (tokens, correction) = (tokens(&bucket, reset)?, pool.correction(&bucket).cloned());
            let (by, reason) = (reset.by.clone(), reset.reason.clone());
            Some(Self { bucket, number: reset.number, policy: reset.policy, tokens, correction, by, reason })
        };
        pool.resets().filter_map(due).collect()
    }

    /// Removes what exceeds the region's share of a correction. Returns what the bucket then lacks, or
    /// `None` to retry later.
    async fn remove_excess(
        &self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        installer: &mut Installer,
    ) -> Option<Shortfall> {
        let (core, active) = (&**region.core(), region.core().active());
        let policy = &*active.policy_of(self.policy, self.bucket, self.window_start())?;
        if policy.pooled && policy.period.is_some() {
            return self.has_returned(region, borrowed).then(Shortfall::default);
        }
        if matches!(policy.count, Some((CountKind::Permits, _))) {
            return Some(Shortfall::default());
        }
        if policy.shape.slide().is_some() {
            return self.occupy_slots(region, borrowed, policy).await.map(Shortfall::from);
        }
        if policy.pooled {
            // The target includes a lease that was granted before the correction, so install that first. A
            // later lease has the corrected pool's tokens, and is installed afterwards.
            let is_later = region.pool().is_granted_after_correction(self.bucket, region.id()?);
            installer.read_records(region, borrowed, [self.bucket].into());
            if !is_later && borrowed.get(&self.bucket).is_some_and(|tracked| tracked.is_installing()) {
                return None;
            }
        }
        if self.is_over(policy, core)? {
            return Some(Shortfall::default());
        }
        let probe = region.store().take(self.charge(policy, core, Tokens::ZERO)?).await.ok()?;
        let above = level_of(&probe)? - self.target(policy);
        if !above.is_positive() {
            let empty_burst =
                empty_burst_of(&probe).filter(|_| policy.is_sole && policy.policy.is_token_bucket());
            return Some(Shortfall {
                tokens: -above,
                empty_burst: empty_burst.map(|empty_burst| empty_burst + above),
            });
        }
        // If requests spend some tokens first, this charge does not fit and is retried.
        let lowered = region.store().take(self.charge(policy, core, above)?).await.ok()?;
        self.publish_level(region, borrowed, &lowered);
        lowered.allowed.then(Shortfall::default)
    }

    /// The level that a correction asks for, capped at a `split` share that may have been lowered since. A
    /// share that is only smaller for now, during a change, counts at its final size, since the correction
    /// overrides that.
    fn target(&self, policy: &ActivePolicy) -> Tokens {
        let size = policy.share.cap().max(policy.settled_share.cap());
        if policy.pooled { self.tokens } else { self.tokens.min(size) }
    }

    /// Occupies slots until the region has its part of a corrected sliding limit in use. Returns how many it
    /// must free instead, or `None` to retry later.
    async fn occupy_slots(
        &self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        policy: &ActivePolicy,
    ) -> Option<Tokens> {
        let probe = region.store().take(policy.take(self.bucket, Tokens::ZERO)).await.ok()?;
        let stored = probe.outcomes.first()?.as_bucket()?;
        // An overdraft that counts as used only because the store lost its data occupies none of the limit.
        let has_lost = region.core().faults().lost_at().zip(policy.shape.slide());
        let is_lost = has_lost.is_some_and(|(at, slide)| probe.now < at + slide.span);
        let lost_overdraft = if is_lost { policy.share.overdraft } else { Tokens::ZERO };
        let lacking = self.tokens - (stored.cap - stored.level - lost_overdraft);
        if lacking.is_positive() {
            let taken = region.store().take(self.slot_charge(policy, lacking)).await.ok()?;
            self.publish_level(region, borrowed, &taken);
        }
        Some((-lacking).or_zero())
    }

    /// A correction's charge on a sliding limit. It frees the oldest slots, so that requests since the
    /// correction keep theirs.
    fn slot_charge(&self, policy: &ActivePolicy, cost: Tokens) -> Take {
        let mut take = policy.take(self.bucket, cost);
        if let ([Charge::Bucket(charge)], Some(slide)) = (&mut take.charges[..], policy.shape.slide()) {
            (charge.debt.debt_max, charge.debt.refund_age) = (Some(Tokens(EXACT_MAX)), slide.span);
        }
        take
    }

    /// Whether the region has no tokens left to return of a quota that a correction has overdrawn. If it has
    /// some, this schedules their return.
    fn has_returned(&self, region: &Region<impl Log, impl RegionStore>, borrowed: &mut Borrowed) -> bool {
        let Some(me) = region.id() else { return false };
        let view = {
            let pool = region.pool();
            if let Some(tracked) = borrowed.get(&self.bucket) {
                tracked.publish_pool_level(&pool, pool.raft_time(), me);
            }
            pool.quota_in_reach((self.policy, self.bucket, KnownCapacity::default()), pool.raft_time(), me)
        };
        if view.is_none_or(|view| !view.overdrawn || !view.unspent_here.is_positive()) {
            return true;
        }
        borrowed.track_needed_elsewhere(region, &[self.bucket].into());
        borrowed.wake(self.bucket, clock::now() + RECHECK_AFTER);
        false
    }

    /// Adds the region's part of a reset to the bucket. For a correction, it adds the bucket's `shortfall`.
    /// `None` if nothing is missing.
    async fn fill(
        &self,
        region: &Region<impl Log, impl RegionStore>,
        policy: &ActivePolicy,
        shortfall: Shortfall,
    ) -> Result<Option<Taken>, StoreError> {
        let store = region.store();
        alone::refill(store, policy, self.bucket).await.map_err(|_| StoreError::Unavailable)?;
        if self.correction.is_some() {
            let lacks = self.still_lacking(store, policy, shortfall).await?;
            let Some(take) = self.correction_call(policy, region.core(), lacks) else {
                return Ok(None);
            };
            return store.take(take).await.map(Some);
        }
        let taken = store.take(policy.take(self.bucket, -self.tokens)).await?;
        // The tokens may have paid a debt.
        let missing =
            level_of(&taken).map(|level| self.tokens - level).filter(|missing| missing.is_positive());
        let Some(missing) = missing else { return Ok(Some(taken)) };
        // The first call has had its effect, so no error may lead to a retry.
        store.take(policy.take(self.bucket, -missing)).await.map(Some).map_err(|_| StoreError::Unknown)
    }

    /// The part of the `shortfall` that nothing has made up for since it was found.
    async fn still_lacking(
        &self,
        store: &impl RegionStore,
        policy: &ActivePolicy,
        Shortfall { tokens, empty_burst }: Shortfall,
    ) -> Result<Tokens, StoreError> {
        let Some(empty_burst) =
            empty_burst.filter(|_| tokens.is_positive() && policy.policy.is_token_bucket())
        else {
            return Ok(tokens);
        };
        let probe = store.take(policy.take(self.bucket, Tokens::ZERO)).await;
        let empty_burst_now = empty_burst_of(&probe.map_err(|_| StoreError::Unavailable)?);
        Ok(empty_burst_now.map_or(tokens, |now| tokens.min(now - empty_burst)))
    }

    /// The store call that raises a corrected bucket by the tokens that it `lacks`. `None` if no call is
    /// needed.
    fn correction_call(&self, policy: &ActivePolicy, core: &Core, lacks: Tokens) -> Option<Take> {
        let permits = matches!(policy.count, Some((CountKind::Permits, _)));
        if !permits && !lacks.is_positive() || self.is_over(policy, core)? {
            return None;
        }
        if policy.shape.slide().is_some() {
            return Some(self.slot_charge(policy, -lacks));
        }
        if policy.count.is_none() {
            let mut take = self.charge(policy, core, -lacks)?;
            take.accounts.corrected_to = Some(self.target(policy));
            return Some(take);
        }
        let mut take = policy.take(self.bucket, lacks);
        if let [Charge::Count(count)] = &mut take.charges[..] {
            count.action = CountAction::Forget;
        }
        Some(take)
    }

    fn window_start(&self) -> Option<Micros> {
        self.correction.as_ref()?.start
    }

    fn window(&self, policy: &ActivePolicy, core: &Core, start: Micros) -> Option<Window> {
        core.active().customers.customer_map.window_starting_at(&policy.policy, self.bucket, start)
    }

    /// Whether the correction's window has ended. Returns `None` while cluster time is unknown.
    fn is_over(&self, policy: &ActivePolicy, core: &Core) -> Option<bool> {
        match (policy.period, self.window_start()) {
            (None, None) => Some(false),
            (Some(_), Some(start)) => {
                let now = core.time().now()?;
                Some(self.window(policy, core, start).is_none_or(|window| window.end <= now))
            }
            // The policy has changed kind, so it has other buckets.
            _ => Some(true),
        }
    }

    /// The store call that takes `cost` from the bucket.
    fn charge(&self, policy: &ActivePolicy, core: &Core, cost: Tokens) -> Option<Take> {
        let Some(start) = policy.period.and(self.window_start()) else {
            return Some(policy.take(self.bucket, cost));
        };
        let (window, time) = (self.window(policy, core, start)?, core.time());
        Some(policy.take_in((window, time.now()?), policy.store_window(window, time)?, self.bucket, cost))
    }

    /// Refunds to the pool the tokens of a correction that did not fit into the bucket. The target assumes
    /// the lease that the pool knew of, but the region may have been returning that lease.
    fn pass_on_overflow(
        &self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        taken: &Taken,
    ) {
        let (pool, filled) = (region.pool(), taken.outcomes.first().and_then(ChargeOutcome::as_bucket));
        let overflow = filled.map_or(Tokens::ZERO, |filled| filled.level - filled.stored_level());
        if overflow.is_positive()
            && self.correction.is_some()
            && pool.leases_rate(self.policy)
            && let Some(me) = region.id()
            && let Some(tracked) = borrowed.track_without_local_demand(
                region.core(),
                &pool,
                me,
                (self.policy, self.bucket),
                clock::now(),
            )
        {
            tracked.borrower.add_refund(overflow);
        }
    }

    /// If only one region serves, has it lease the capacity that a correction has emptied in the pool, even
    /// if its own level is unchanged.
    fn lease_emptied_burst(&self, region: &Region<impl Log, impl RegionStore>, borrowed: &mut Borrowed) {
        let (pool, now) = (region.pool(), clock::now());
        if self.correction.is_some()
            && pool.cluster().has_one_serving_region()
            && pool.leases_rate(self.policy)
            && let Some(me) = region.id()
            && let Some(tracked) =
                borrowed.track_without_local_demand(region.core(), &pool, me, (self.policy, self.bucket), now)
        {
            tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew);
            borrowed.wake(self.bucket, now);
        }
    }

    /// Publishes the new level to waiting requests and to the borrower.
    fn publish_level(
        &self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        taken: &Taken,
    ) {
        let key = region.pool().ledger_key(self.policy, self.bucket);
        let slides = region.pool().leases_slots(self.policy);
        let has_lease =
            |me: RegionId| region.pool().lease(key, me).is_some_and(|own| own.tied_incarnation().is_some());
        if let Some(me) = region.id().filter(|me| slides || has_lease(*me)) {
            // The pool's record no longer shows what the region has.
            let tracked = borrowed.track_without_local_demand(
                region.core(),
                &region.pool(),
                me,
                (self.policy, key),
                clock::now(),
            );
            if let Some(tracked) = tracked.filter(|_| slides || self.correction.is_some()) {
                tracked.borrower.schedule_maintenance(MaintenanceRequest::Renew);
            }
        }
        let stored = |first: &ChargeOutcome| first.as_bucket().map_or(first.level(), |b| b.stored_level());
        if let Some((demand, level)) =
            region.core().demand().get(self.policy, &key).zip(taken.outcomes.first().map(stored))
        {
            demand.set_level(level, taken.now);
            demand.notify_installed();
        }
        borrowed.wake(key, clock::now());
    }

    fn log(&self, policy: &ActivePolicy, error: Option<StoreError>) {
        let (name, Self { bucket, number, by, reason, .. }) = (&policy.policy.name, self);
        match (error, self.correction.as_ref().and_then(|correction| correction.left)) {
            (Some(error), _) => quorate_logging::warn!(
                policy = %name, %bucket, number, by, reason, %error,
                "an operator has reset a bucket, and this region's part of it may be lost"
            ),
            (None, Some(left)) => quorate_logging::info!(
                policy = %name, %bucket, number, by, reason, left = policy.policy.scale.count(left),
                "an operator has set what is left of a bucket"
            ),
            (None, None) => {
                quorate_logging::info!(policy = %name, %bucket, number, by, reason, "an operator has reset a bucket")
            }
        }
    }
}

/// The level in the answer to a single charge.
fn level_of(taken: &Taken) -> Option<Tokens> {
    taken.outcomes.first().map(ChargeOutcome::level)
}

/// The unfilled capacity of the bucket, from the store's answer to a single charge.
fn empty_burst_of(taken: &Taken) -> Option<Tokens> {
    taken.outcomes.first()?.as_bucket().map(|bucket| bucket.cap - bucket.level)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_fixtures::cluster::{A, BUCKET, apply, cluster, limit};
    use quorate_pool::{FEATURE_LEVEL, ResetBucket, SetBucket};

    /// Tokens that stay pending for ever would keep the bucket's lease from shrinking.
    #[test]
    fn a_correction_that_an_earlier_epoch_confirmed_adds_nothing() {
        let mut pool = cluster(vec![limit(10, 100, 20)]);
        let reset = ResetBucket { policy: 0, bucket: BUCKET, by: "operator".into(), reason: "test".into() };
        let set = SetBucket { reset, start: None, left: Some(Tokens::whole(80)), spent: Vec::new() };
        apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL), Op::SetBucket(set)]);
        let (number, lacks) = (pool.reset(&BUCKET).unwrap().number, Tokens::whole(5));
        let lowered = LoweredBucket { number, shortfall: lacks.into(), ..LoweredBucket::default() };
        let resets = Resets { lowered: [(BUCKET, lowered)].into(), ..Resets::default() };
        apply(&mut pool, 1, vec![Op::TakeReset(TakeReset { region: A, epoch: 1, bucket: BUCKET, number })]);
        assert_eq!([1, 2].map(|epoch| resets.pending_fill(&pool, &BUCKET, A, epoch)), [lacks, Tokens::ZERO]);
    }
}
