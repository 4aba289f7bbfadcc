//! Corrections: an operator sets how many tokens a bucket has left across all regions.
//!
//! One operation decides. Its effect depends on the kind of limit:
//!
//! - **Pooled quota.** The tokens left are the pool's level plus the regions' unspent tokens. The pool
//!   adjusts the window's total by the difference from the target. Regions report their spending just
//!   beforehand, and an unreachable region counts with the most it could hold. Requests in flight and
//!   partitions can therefore lower the result, but never raise it. If regions hold more than the target, the
//!   pool's level stays negative until they return the excess.
//! - **Pooled token bucket.** Each region gets tokens in proportion to its reserve, and the pool gets the
//!   rest.
//! - **`split` mode.** Each region gets tokens in proportion to its share of the limit.
//! - **Permits.** Each region forgets the permits that it has issued.
//!
//! A region lowers its bucket to its target before it sends [`TakeReset`](crate::pool::TakeReset). It adds
//! missing tokens once, after that commits. Until then the pool discards tokens that the region returns,
//! because the target already includes them.

use crate::pool::Pool;
use crate::pool::allocate::allotments;
use crate::pool::corrections::Correction;
use crate::pool::entry::{Applied, RegionId, ResetBucket, ResetRefusal, SetBucket};
use crate::pool::members::{Member, MemberPhase};
use crate::pool::record::LeaseRecord;
use crate::pool::resets::RESET_TEXT_MAX;
use crate::quota::amount::{Level, Scale, Tokens};
use crate::quota::calendar::Window;
use crate::quota::policy::Share;

impl Pool {
    pub(super) fn set_bucket(&mut self, set: &SetBucket, applied: &mut Applied) -> Result<u64, ResetRefusal> {
        let SetBucket { reset, start, left, .. } = set;
        let ResetBucket { policy: id, bucket, by, reason } = reset;
        if by.len() > RESET_TEXT_MAX || reason.len() > RESET_TEXT_MAX {
            return Err(ResetRefusal::TooLong);
        }
        let slot = self.policies.slot(*id).ok_or(ResetRefusal::NoLimit)?;
        let (capacity, policy) = slot.capacity().zip(slot.policy()).ok_or(ResetRefusal::NoLimit)?;
        let window = self.open_window(slot, *bucket, *start).map_err(|()| ResetRefusal::WindowOver)?;
        if !self.resets.has_room(*bucket, self.raft_time, |policy| self.policies.slot(policy).is_some()) {
            return Err(ResetRefusal::TooMany);
        }
        let scheduled = self.schedule(*id).zip(*start).and_then(|(schedule, start)| {
            let own = self.customers().limit(policy, *bucket);
            schedule.redivided(own.as_ref().unwrap_or(&policy.limit), policy.scale, start)
        });
        let (whole, pooled) = (
            self.whole(*id, *bucket).unwrap_or_default(),
            scheduled.as_ref().unwrap_or(&capacity.division).pooled,
        );
        let wanted = left.map_or(whole, |left| left.or_zero().min(whole));
        let permits = policy.permits().is_some();
        let regions: Vec<RegionId> = self.holders().map(|member| member.id).collect();
        let targets = match window {
            _ if permits => vec![Tokens::ZERO; regions.len()],
            Some(window) if pooled => {
                let served = self.set_quota(set, window, wanted, &regions)?;
                applied.records.extend(served.into_iter().map(|region| (region, *bucket)));
                vec![Tokens::ZERO; regions.len()]
            }
            None if pooled => self.set_token_bucket(reset, wanted, &regions)?,
            _ => {
                // The window's caps guard against unknown spending, and the operator's figure replaces that.
                let own = self.customers().limit(policy, *bucket).zip(self.layouts().get(id));
                let own = scheduled
                    .or_else(|| own.and_then(|(limit, layouts)| layouts.settled(&limit, policy.scale)));
                let caps = regions.iter().map(|region| match &own {
                    Some(own) => own.shares.get(usize::from(region.0)).map_or(Tokens::ZERO, Share::cap),
                    None => self.share_in(*id, *region, None).cap(),
                });
                divide(wanted, &caps.collect::<Vec<_>>(), policy.scale)
            }
        };
        let number = self.resets.add(reset, regions.into_iter().zip(targets).collect(), self.raft_time);
        let correction = Correction { number, start: *start, left: *left };
        self.corrections.note(*bucket, correction, &self.resets);
        Ok(number)
    }

    /// The regions that may hold part of a limit.
    pub(in crate::pool) fn holders(&self) -> impl Iterator<Item = Member> {
        self.members.all().filter(|member| member.phase != MemberPhase::Removed && !member.witness)
    }

    /// The share that a region may use, within `window` for a quota.
    fn share_in(&self, policy: u32, region: RegionId, window: Option<Window>) -> Share {
        let capped = self.capped_reserve_now(policy, region).zip(window);
        let capped =
            capped.filter(|((before, _), window)| window.start < *before).map(|((_, share), _)| share);
        capped.or_else(|| self.usable_reserve(policy, region)).unwrap_or_default()
    }

    /// Adjusts the window's total. Returns the waiting regions that received tokens.
    fn set_quota(
        &mut self,
        set: &SetBucket,
        window: Window,
        wanted: Tokens,
        regions: &[RegionId],
    ) -> Result<Vec<RegionId>, ResetRefusal> {
        let (policy, bucket) = (set.reset.policy, set.reset.bucket);
        let holders: Vec<QuotaHolder> =
            regions.iter().map(|region| self.quota_holder(set, *region, window)).collect();
        let left = self.with_ledger(policy, bucket, Some(window), |_, ledger, _| {
            let unspent = holders.iter().map(|holder| holder.unspent(&ledger.records));
            (!ledger.frozen).then(|| ledger.level.tokens + unspent.sum())
        });
        let slot = self.policies.slot(policy).filter(|_| self.own_capacity(policy, bucket).is_none());
        let gain = slot.map_or(Tokens::ZERO, |slot| self.windows.pool_gain(slot, window));
        let left = left.ok_or(ResetRefusal::TooMany)?.ok_or(ResetRefusal::Frozen)? + gain;
        let overdrafts: Tokens = holders.iter().map(|holder| holder.share.overdraft).sum();
        let added = self.corrections.added(&bucket) + wanted + overdrafts - left;
        self.corrections.set_added(bucket, added);
        let served = self.with_ledger(policy, bucket, Some(window), |capacity, ledger, _| {
            allotments::distribute(capacity, ledger, None)
        });
        Ok(served.unwrap_or_default())
    }

    fn quota_holder(&self, set: &SetBucket, region: RegionId, window: Window) -> QuotaHolder {
        let (policy, bucket) = (set.reset.policy, set.reset.bucket);
        let (share, reserve) = match self.own_share(policy, bucket, region) {
            Some(share) => (share, share.cap()),
            None => {
                (self.share_in(policy, region, Some(window)), self.largest_reserve(policy, region, window))
            }
        };
        let epoch = self.members.epoch(region).0;
        let spent =
            set.spent.iter().find(|(of, reported_epoch, _)| (*of, *reported_epoch) == (region, epoch));
        let reported =
            self.datasets.first_epoch_with_data(region, epoch).zip(spent.map(|(.., spent)| spent.or_zero()));
        QuotaHolder { region, share, reserve, reported }
    }

    /// The most that a region's reserve can become in `window`, with its overdraft.
    fn largest_reserve(&self, policy: u32, region: RegionId, window: Window) -> Tokens {
        let share = self.share_in(policy, region, Some(window));
        let moved = self.capped_reserve_now(policy, region).is_some_and(|(before, _)| window.start < before);
        // While a raise settles, the region's reserve has yet to grow to the counted size.
        let counted = self.policies.reserved_of(policy, region).1.max(share.cap());
        match self.windows.caps(policy, region).filter(|(before, _)| window.start < *before) {
            Some((_, most)) => counted.min(most.cap()),
            None if moved => share.cap(),
            None => counted,
        }
    }

    /// Sets the pool's level. Returns each region's target level, including tokens under its lease.
    fn set_token_bucket(
        &mut self,
        reset: &ResetBucket,
        wanted: Tokens,
        regions: &[RegionId],
    ) -> Result<Vec<Tokens>, ResetRefusal> {
        let reserves: Vec<Share> =
            regions.iter().map(|region| self.reserve(reset.policy, reset.bucket, *region)).collect();
        let targets = self.with_ledger(reset.policy, reset.bucket, None, |capacity, ledger, _| {
            if ledger.frozen {
                return None;
            }
            // Each region clears its own debt when it sets its bucket.
            ledger.clear_debts();
            let leased = |region: &RegionId| {
                let record = ledger.records.iter().find(|record| record.region == *region);
                record.map_or(Tokens::ZERO, |record| record.burst)
            };
            let leased: Vec<Tokens> = regions.iter().map(leased).collect();
            let reserved: Tokens = reserves.iter().map(|reserve| reserve.burst).sum();
            let whole = capacity.division.burst.max(reserved);
            let targets: Vec<Tokens> =
                reserves.iter().map(|reserve| reserve.burst.mul_div(wanted.0, whole.0)).collect();
            let rest = wanted - targets.iter().copied().sum();
            let in_pool = rest.min(ledger.free(capacity).1).or_zero();
            ledger.level = Level::new(in_pool);
            // Tokens beyond the pool's free burst go to the regions that lease the rest of the burst.
            let extras = proportional(rest - in_pool, &leased).collect::<Vec<_>>();
            let targets = targets.iter().zip(extras).map(|(target, extras)| *target + extras);
            let with_overdraft = targets.zip(&reserves).map(|(target, reserve)| target + reserve.overdraft);
            Some(with_overdraft.collect())
        });
        targets.ok_or(ResetRefusal::TooMany)?.ok_or(ResetRefusal::Frozen)
    }
}

/// A region that may hold tokens of a quota.
struct QuotaHolder {
    region: RegionId,
    share: Share,
    /// The reserve as the pool counts it, including the overdraft.
    reserve: Tokens,
    /// The first epoch with the store's current data, and the spending that the region reported.
    reported: Option<(u64, Tokens)>,
}

impl QuotaHolder {
    /// An upper bound on the region's unspent tokens, including the overdraft.
    fn unspent(&self, records: &[LeaseRecord]) -> Tokens {
        let record = records.iter().find(|record| record.region == self.region);
        match (record, self.reported) {
            // The record is a window lease, written below the feature level of allotments.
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
