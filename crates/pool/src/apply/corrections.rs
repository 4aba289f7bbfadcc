//! Corrections: an operator sets how many tokens a bucket has left across all regions. A *reset* is a
//! correction to the full limit. Each region is given a *target*, the level to which it sets its own part.
//!
//! One operation decides. Its effect depends on the kind of limit:
//!
//! - **Pooled quota.** The tokens left are the pool's level plus the regions' unspent tokens. The pool
//!   adjusts the window's total by the difference from the target. Regions report their spending just
//!   beforehand, and an unreachable region counts with the most it could hold. Requests in flight and
//!   partitions can therefore lower the result, but never raise it. If regions hold more than the target, the
//!   pool's level stays negative until they return the excess. The target replaces what was withheld.
//! - **Pooled token bucket.** Each region gets tokens in proportion to its reserve, and the pool gets the
//!   rest.
//! - **Pooled sliding limit.** Each region is told how many slots to have occupied.
//! - **`split` mode.** Each region gets tokens in proportion to its share of the limit.
//! - **Permits.** Each region forgets the permits that it has issued.
//!
//! A region lowers its bucket to its target before it sends [`TakeReset`]. It adds
//! missing tokens once, after that commits. Until then the pool discards tokens that the region returns or
//! refunds, because the target already includes them. It includes none that are granted after the correction.

use crate::Pool;
use crate::allocate::allotments;
use crate::capacity::{DivisionRule, PoolCapacity};
use crate::corrections::Correction;
use crate::entry::{
    Applied, LEVEL_EXACT_SINGLE_REGION, LEVEL_ORDERED_CORRECTIONS, LEVEL_RECOVERS_LOST_TOKENS,
    LEVEL_USAGE_RECONCILIATION, RegionId, ResetBucket, ResetRefusal, SetBucket, TakeReset,
};
use crate::ledger::Ledger;
use crate::members::MemberPhase;
use crate::resets::RESET_TEXT_MAX;
use quorate_quota::amount::{Level, Micros, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::{Division, SHORT_WINDOW_MAX, Share};

impl Pool {
    /// Whether the region's lease was requested after an operator last corrected the bucket.
    #[must_use]
    pub fn is_granted_after_correction(&self, bucket: BucketId, region: RegionId) -> bool {
        // Below this feature level, the order of operations within one entry is unknown.
        let may_share_entry = self.cluster.feature_level() >= LEVEL_ORDERED_CORRECTIONS;
        self.reset(&bucket).zip(self.lease(bucket, region)).is_some_and(|(reset, record)| {
            record.requested_at > reset.at || may_share_entry && record.requested_at == reset.at
        })
    }

    /// The recently corrected buckets of short quota windows that may still run at `raft_time`, each with its
    /// policy id. This includes `split` policies, because a running window keeps its pool when the mode
    /// changes.
    pub fn corrected_short_windows(&self, raft_time: Micros) -> impl Iterator<Item = (u32, BucketId)> {
        let is_short = |id| self.limits.policies.policy(id).is_some_and(|policy| policy.has_short_windows());
        let recent = self.resets().filter(move |(_, reset)| raft_time - reset.at <= SHORT_WINDOW_MAX);
        recent.map(|(bucket, reset)| (reset.policy, bucket)).filter(move |(policy, _)| is_short(*policy))
    }

    /// Applies an operator's correction of one bucket, and returns the correction's number.
    pub(super) fn set_bucket(&mut self, set: &SetBucket, applied: &mut Applied) -> Result<u64, ResetRefusal> {
        let SetBucket { reset, start, left, .. } = set;
        let ResetBucket { policy: id, bucket, by, reason } = reset;
        if by.len() > RESET_TEXT_MAX || reason.len() > RESET_TEXT_MAX {
            return Err(ResetRefusal::TooLong);
        }
        let slot = self.limits.policies.slot(*id).ok_or(ResetRefusal::NoLimit)?;
        let (usual, policy) = slot.division().zip(slot.policy()).ok_or(ResetRefusal::NoLimit)?;
        let window = self.limits.open_window(&self.cluster, *id, *bucket, *start);
        let window = window.map_err(|()| ResetRefusal::WindowOver)?;
        if !self.ledgers.resets.has_room(*bucket, self.cluster.raft_time, &self.limits.policies) {
            return Err(ResetRefusal::TooMany);
        }
        // Start from the full limit. Tokens are withheld only to guard against unknown spending, and the
        // operator's figure replaces that guess.
        let own = self.limits.entitled(slot, &self.limits.limit(policy, *bucket), *start);
        let &Division { burst: whole, pooled, .. } = own.as_ref().unwrap_or(usual);
        let wanted = left.map_or(whole, |left| left.or_zero().min(whole));
        let regions: Vec<RegionId> = self.cluster.holders().map(|member| member.id).collect();
        let is_refill = left.is_none() && policy.is_token_bucket();
        let awaits_pool = slot.grants_after_settling() && self.ledgers.policy_of(*bucket).is_none();
        let targets = match window {
            None if is_refill && (awaits_pool || !pooled) => {
                regions.iter().map(|region| self.reserve(*id, *bucket, *region).cap()).collect()
            }
            _ if policy.permits().is_some() => vec![Tokens::ZERO; regions.len()],
            _ if policy.slides_over().is_some() => self.set_slots(reset, whole - wanted, &regions)?,
            Some(window) if pooled => {
                let served = self.set_quota(set, window, wanted)?;
                applied.records.extend(served.into_iter().map(|region| (region, *bucket)));
                vec![Tokens::ZERO; regions.len()]
            }
            None if pooled => {
                let settled = own.filter(|_| self.cluster.feature_level() >= LEVEL_EXACT_SINGLE_REGION);
                self.set_token_bucket(reset, wanted, &regions, settled.as_ref())?
            }
            _ => {
                let caps = regions.iter().map(|region| match &own {
                    Some(own) => own.share(region.0.into()).cap(),
                    None => slot.usable(*region).unwrap_or_default().cap(),
                });
                divide(wanted, &caps.collect::<Vec<_>>(), policy.scale)
            }
        };
        if let Some(policy) = self.limits.policies.policy(*id).cloned() {
            self.update_statement(&policy, *bucket, None);
        }
        let pending = regions.into_iter().zip(targets).collect();
        let number = self.ledgers.resets.add(reset, pending, self.cluster.raft_time);
        let correction = Correction { number, start: *start, left: *left };
        self.limits.corrections.note(*bucket, correction, &self.ledgers.resets);
        if left.is_none() {
            self.end_pause(*id, *bucket, *start);
        }
        Ok(number)
    }

    /// Records that a region has taken its part of a correction, and may now add those tokens to its store.
    pub(super) fn take_reset(&mut self, take: &TakeReset, applied: &mut Applied) {
        let stale_epoch = take.epoch != self.cluster.members.epoch(take.region).0;
        if stale_epoch || self.cluster.members.phase(take.region) == MemberPhase::Removed {
            return;
        }
        self.ledgers.resets.take(take);
        applied.acknowledged = true;
    }

    /// Adjusts the total of a quota's window so that `wanted` tokens are left. Returns the waiting regions
    /// that received tokens.
    fn set_quota(
        &mut self,
        set: &SetBucket,
        window: Window,
        wanted: Tokens,
    ) -> Result<Vec<RegionId>, ResetRefusal> {
        let ResetBucket { policy, bucket, .. } = set.reset;
        let capacity = self.capacity(policy, bucket, self.cluster.raft_time).ok_or(ResetRefusal::NoLimit)?;
        let holders: Vec<_> =
            self.cluster.holders().map(|m| self.quota_holder(set, &capacity, m.id)).collect();
        let gain = if capacity.has_layout() {
            Tokens::ZERO
        } else {
            self.limits.caps.pool_gain(capacity.slot, window.start)
        };
        let (_, ledger) = self.ledger_to_correct(&set.reset, Some(window))?;
        let unspent = holders.iter().map(|holder| holder.unspent(ledger) - holder.overdraft);
        let left = ledger.level.tokens + gain + unspent.sum();
        self.limits.corrections.add(bucket, wanted - left);
        if self.cluster.feature_level() >= LEVEL_RECOVERS_LOST_TOKENS {
            self.ledgers.lost.add_accounted_for(bucket, self.withheld_of(policy, bucket));
        }
        if self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION {
            self.book_correction(policy, bucket);
            self.give_back_to_corrected_bucket(policy, bucket);
        }
        let (capacity, ledger) = self.ledger_to_correct(&set.reset, Some(window))?;
        Ok(allotments::distribute(&capacity, ledger, None))
    }

    pub(super) fn ledger_to_correct(
        &mut self,
        reset: &ResetBucket,
        window: Option<Window>,
    ) -> Result<(PoolCapacity<'_>, &mut Ledger), ResetRefusal> {
        let found = self.ledger_mut(reset.policy, reset.bucket, window).ok_or(ResetRefusal::TooMany)?;
        if found.1.frozen { Err(ResetRefusal::Frozen) } else { Ok(found) }
    }

    fn quota_holder(&self, set: &SetBucket, capacity: &PoolCapacity<'_>, region: RegionId) -> QuotaHolder {
        let (id, start, epoch) = (set.reset.policy, set.start.unwrap_or_default(), self.epoch(region).0);
        let (share, reserve) = match capacity.divided {
            DivisionRule::ByLayout => (capacity.share_of(region), capacity.share_of(region).cap()),
            DivisionRule::ByVersions => self.limits.capped_share(id, region, start, self.cluster.now()),
        };
        let spent = set.spent.iter().find(|(of, since, _)| (*of, *since) == (region, epoch));
        let reported = self.cluster.dataset_first_epoch(region).zip(spent.map(|(.., spent)| spent.or_zero()));
        // Prepaid credit has its overdraft again after a loss.
        let has_lost_overdraft = capacity.feature_level >= LEVEL_RECOVERS_LOST_TOKENS
            && !self.cluster.has_reserve(region, start)
            && capacity.slot.policy().is_some_and(|policy| !policy.is_prepaid());
        let overdraft = if has_lost_overdraft { Tokens::ZERO } else { share.overdraft };
        QuotaHolder { region, share, reserve, overdraft, reported }
    }

    /// Corrects a token bucket to `wanted` tokens: sets the pool's level, and returns each region's target
    /// level, including tokens under its lease. `settled` is how a customer's limit will be divided once
    /// changes have settled. A region gets the overdraft of that division only once it has all of its burst.
    fn set_token_bucket(
        &mut self,
        reset: &ResetBucket,
        wanted: Tokens,
        regions: &[RegionId],
        settled: Option<&Division>,
    ) -> Result<Vec<Tokens>, ResetRefusal> {
        let reserve = |region: &RegionId| {
            let share = self.reserve(reset.policy, reset.bucket, *region);
            settled.map_or(share, |settled| share.while_changing_to(&settled.share(region.0.into())))
        };
        let reserves: Vec<Share> = regions.iter().map(reserve).collect();
        let (capacity, ledger) = self.ledger_to_correct(reset, None)?;
        // Each region clears its own debt when it sets its bucket.
        ledger.clear_debts();
        if capacity.feature_level >= LEVEL_ORDERED_CORRECTIONS {
            // Backdate requests earlier in this entry, so that none counts as made after the correction.
            let before = ledger.at - Micros(1);
            ledger
                .records
                .iter_mut()
                .for_each(|record| record.requested_at = record.requested_at.min(before));
        }
        let leased = |region: &RegionId| ledger.record(*region).map_or(Tokens::ZERO, |record| record.burst);
        let leased: Vec<Tokens> = regions.iter().map(leased).collect();
        let reserved: Tokens = reserves.iter().map(|reserve| reserve.burst).sum();
        let whole = capacity.division.burst.max(reserved);
        let targets: Vec<Tokens> =
            reserves.iter().map(|reserve| reserve.burst.mul_div(wanted.0, whole.0)).collect();
        let rest = wanted - targets.iter().copied().sum();
        let in_pool = rest.min(ledger.free(&capacity).1).or_zero();
        ledger.level = Level::new(in_pool);
        // Tokens beyond the pool's free burst go to the regions that lease the rest of the burst.
        let extras = proportional(rest - in_pool, &leased).collect::<Vec<_>>();
        let targets = targets.iter().zip(extras).map(|(target, extras)| *target + extras);
        let with_overdraft = targets.zip(&reserves).map(|(target, reserve)| target + reserve.overdraft);
        Ok(with_overdraft.collect())
    }
}

/// What the pool knows of one region's tokens when it corrects a quota.
struct QuotaHolder {
    region: RegionId,
    share: Share,
    /// The reserve as the pool counts it, including the overdraft.
    reserve: Tokens,
    /// How far the region may spend beyond its tokens. Zero if its store has lost that allowance with its
    /// data.
    overdraft: Tokens,
    /// The first epoch with the store's current data, and the spending that the region reported.
    reported: Option<(u64, Tokens)>,
}

impl QuotaHolder {
    /// An upper bound on the region's unspent tokens, including the overdraft.
    fn unspent(&self, ledger: &Ledger) -> Tokens {
        match (ledger.record(self.region), self.reported) {
            // The record is a timed lease of a quota, written before the cluster supported allotments.
            (Some(record), _) if !record.is_allotment() => (self.reserve + record.liability().1).or_zero(),
            (record, Some((since, spent))) => {
                let allotted =
                    record.filter(|record| record.is_allotment_since(since)).map(|record| record.burst);
                // A negative result is a debt that the pool has yet to cover.
                self.reserve + allotted.unwrap_or_default() - spent
            }
            (Some(record), None) => (record.unspent() + self.reserve - self.share.burst).or_zero(),
            (None, None) => self.reserve,
        }
    }
}

/// Divides `tokens` in proportion to `caps`, never exceeding a cap.
fn proportional(tokens: Tokens, caps: &[Tokens]) -> impl Iterator<Item = Tokens> {
    let all: Tokens = caps.iter().copied().sum();
    caps.iter().map(move |cap| cap.mul_div(tokens.min(all).0, all.0))
}

/// Like [`proportional`], in whole tokens.
fn divide(tokens: Tokens, caps: &[Tokens], scale: Scale) -> Vec<Tokens> {
    let mut shares: Vec<Tokens> = proportional(tokens, caps).map(|share| scale.down(share)).collect();
    let mut rest = tokens.min(caps.iter().copied().sum()) - shares.iter().copied().sum();
    let one = scale.one();
    for (share, cap) in shares.iter_mut().zip(caps) {
        if rest >= one && *share + one <= *cap {
            *share += one;
            rest -= one;
        }
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_and_fit() {
        let whole = |tokens: &[i64]| tokens.iter().copied().map(Tokens::whole).collect::<Vec<_>>();
        for (tokens, caps, shares) in [
            (5, [2, 2, 1], [2, 2, 1]),
            (3, [2, 2, 1], [2, 1, 0]),
            (1, [0, 2, 1], [0, 1, 0]),
            (0, [2, 2, 1], [0, 0, 0]),
            (9, [2, 2, 1], [2, 2, 1]),
            (9, [0, 0, 0], [0, 0, 0]),
        ] {
            assert_eq!(
                divide(Tokens::whole(tokens), &whole(&caps), Scale::Micro),
                whole(&shares),
                "{tokens} of {caps:?}"
            );
        }
        let halves: Vec<_> = proportional(Tokens::whole(1), &whole(&[2, 2])).collect();
        assert_eq!(halves, [Tokens(500_000); 2]);
    }
}
