//! Finds out whether a denial is the tenant's doing or ours. `over_limit` is only for the first.

use super::charge::{BucketLimit, PendingCharge, Source};
use super::shared::Core;
use super::{local, outlook};
use crate::pool::Reach;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::verdict::{LimitVerdict, Reason};
use crate::store::{ChargeOutcome, Taken, TakenCharge};

/// One charge that did not fit.
struct Denial<'a> {
    core: &'a Core,
    pending: &'a PendingCharge<'a>,
    /// With the earlier charges of the request on the same bucket.
    cost: Tokens,
    /// The burst, or the quota.
    limit: Tokens,
    /// On the store's clock.
    now: Micros,
    /// What is known of a token bucket's pool, and its age.
    known: Option<(Reach, Micros)>,
}

/// Gives the denials that a fault has caused their reason, and a retry soon. `limits` parallels `charges`.
/// Those of [`slots`](super::slots) have theirs already.
/// A region that takes turns tells its callers to retry in its own.
pub(super) fn name(core: &Core, charges: &[PendingCharge<'_>], taken: &Taken, limits: &mut [LimitVerdict]) {
    let limited = charges.iter().zip(limits).enumerate().filter(|(_, (pending, _))| pending.is_limited());
    for ((index, (pending, verdict)), outcome) in limited.zip(&taken.outcomes) {
        if verdict.allowed || pending.slides() {
            continue;
        }
        let same = charges.iter().take(index + 1).filter(|other| other.bucket() == pending.bucket());
        let cost = same.map(|other| other.cost_to_judge().or_zero()).sum();
        let has_pool = pending.is_pooled() && pending.window().is_none();
        let known = has_pool.then(|| core.pool().known(pending.policy.id, pending.bucket())).flatten();
        let denial =
            Denial { core, pending, cost, limit: pending.reported_limit().size(), now: taken.now, known };
        if cost > denial.limit {
            verdict.reason = Reason::OverLimit;
        } else if denial.is_withheld(outcome, verdict) {
            verdict.blame(Reason::Withheld);
        } else if !pending.fits_ever() {
            // No retry helps, in a fault or after it.
        } else if verdict.reason == Reason::NoLease || denial.is_out_of_touch(outcome) {
            verdict.blame(Reason::NoLease);
        } else if let Some(time) = denial.until_turn_serves(outcome) {
            (verdict.retry_after, verdict.reset) = (Some(time), time);
        }
    }
}

impl Denial<'_> {
    fn until_turn_serves(&self, outcome: &ChargeOutcome) -> Option<Micros> {
        let (reach, age) = self.known?;
        let turn = reach.turn()?.after(age);
        if self.pending.source != Source::Pool || self.pending.has_remote_debt() {
            return None;
        }
        outlook::until_turn_serves(self.core, self.pending, (self.cost, &outcome.as_bucket()?), turn)
    }

    /// Whether the tenant has the tokens, as far as the region knows, but they are elsewhere.
    fn is_out_of_touch(&self, outcome: &ChargeOutcome) -> bool {
        let Self { core, pending, cost, limit, .. } = *self;
        let ChargeOutcome::Bucket(result) = outcome else { return false };
        if !pending.is_pooled() || pending.source != Source::Pool || pending.has_remote_debt() {
            return false;
        }
        let is_in_outage = core.pool().is_cut_off(pending) || local::pool_lacks_refill(core, &pending.policy);
        let leased = result.cap - pending.shape().cap;
        match (pending.window(), is_in_outage) {
            (Some(_), false) => match outlook::known_quota_left(core, pending, result) {
                Some(left) => cost <= left,
                // Nothing shows that the tokens are spent, and their lease has not come.
                None => pending.has_waited && pending.lacks_lease,
            },
            (Some(_), true) => cost <= outlook::quota_left(core, pending, result),
            (None, true) => cost <= limit - (result.cap - result.level),
            (None, false) => self.known.is_some_and(|(reach, _)| {
                let moving = reach.moving(leased, outlook::last_request(pending));
                // A grant repays the overdraft first.
                let late =
                    if pending.lacks_lease { moving - pending.policy.share.overdraft } else { Tokens::ZERO };
                let away = reach.stranded() + late.or_zero();
                away.is_positive() && cost <= result.level + reach.level() + away
            }),
        }
    }

    /// Whether the cost would fit beside the tokens that count as spent because data was lost.
    fn is_withheld(&self, outcome: &ChargeOutcome, verdict: &LimitVerdict) -> bool {
        let Self { core, pending, cost, limit, .. } = *self;
        let tokens = |count| pending.scale().tokens(count);
        let part = core.faults().losses().withheld.get(&pending.policy.id).copied();
        let of_all = part.map_or(Tokens::ZERO, |part| part.of_tokens(pending.reported_limit().cost_max()));
        let withheld = match (pending.limit, outcome, verdict.used) {
            (Some(BucketLimit::Bucket(_)), ChargeOutcome::Bucket(result), _) => self.of_rate(result, of_all),
            (_, _, Some(used)) if tokens(used) + cost > limit => return false,
            _ if self.is_out_of_touch(outcome) => return false,
            // Lost allotments are in no figure but this.
            (_, _, Some(_)) if pending.is_pooled() => return part.is_some(),
            (Some(BucketLimit::Quota(..)), ..) if pending.is_pooled() && of_all.is_positive() => {
                let known = core.pool().known(pending.policy.id, pending.bucket());
                known.map_or(of_all, |(reach, _)| reach.withheld())
            }
            _ => of_all.max(self.of_count()),
        };
        withheld.is_positive() && cost <= self.left(outcome, verdict) + withheld
    }

    /// What the tenant has left. Negative if it has used more.
    fn left(&self, outcome: &ChargeOutcome, verdict: &LimitVerdict) -> Tokens {
        let Self { core, pending, .. } = *self;
        let remaining = pending.scale().tokens(i64::try_from(verdict.remaining).unwrap_or(0));
        match outcome {
            ChargeOutcome::Bucket(result) if pending.is_pooled() && pending.window().is_some() => {
                remaining.min(outlook::quota_left(core, pending, result) + pending.policy.share.overdraft)
            }
            _ => remaining + outcome.level().min(Tokens::ZERO),
        }
    }

    /// What a token bucket withholds. `of_pool` is what the pool of an unused one lacks.
    fn of_rate(&self, result: &TakenCharge, of_pool: Tokens) -> Tokens {
        let (policy, lost) = (&*self.pending.policy, |shape| self.core.faults().lost_of(shape, self.now));
        if self.pending.source == Source::LocalBucket {
            return lost(local::shape_of(policy));
        }
        if of_pool.is_positive() && self.cost > policy.pool_capacity - of_pool + result.cap {
            return of_pool;
        }
        if !policy.pooled {
            // After a restore a region has no share at first.
            return if result.cap == Tokens::ZERO { policy.settled_share.cap() } else { lost(policy.shape) };
        }
        if self.pending.lacks_lease || self.core.pool().is_cut_off(self.pending) {
            return Tokens::ZERO;
        }
        // The lost lease may have held everything, but that of a slow bucket is small.
        let of_whole = lost(local::shape_of(policy));
        if local::is_slow(policy) { of_whole.min(lost(policy.shape)) } else { of_whole }
    }

    /// A counted limit's share is presumed used for one span after a loss.
    fn of_count(&self) -> Tokens {
        match self.pending.count.zip(self.core.faults().lost_at()) {
            Some(((_, span), at)) if self.now < at + span => self.pending.policy.share.burst,
            _ => Tokens::ZERO,
        }
    }
}

#[cfg(test)]
mod tests;
