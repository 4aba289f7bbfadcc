//! Operators' actions on a pooled sliding-window limit: setting how much of a bucket is used (a
//! *correction*), and freeing slots that are only presumed used. Each admitted token occupies one *slot* for
//! a window.
//!
//! The pool counts the slots of a correction at once. A lease request cannot lower that count until its
//! region has applied the correction, so a slow or unreachable region frees nothing for the others.

use crate::Pool;
use crate::entry::{LEVEL_COUNTS_CORRECTED_SLOTS, RegionId, ResetBucket, ResetRefusal};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::Forecast;

impl Pool {
    /// Corrects a sliding limit to `used` occupied slots in all, and returns how many each of the `regions`
    /// must have occupied. Reserves fill first, so that every region can get the remaining slots.
    pub(super) fn set_slots(
        &mut self,
        reset: &ResetBucket,
        mut used: Tokens,
        regions: &[RegionId],
    ) -> Result<Vec<Tokens>, ResetRefusal> {
        let first_epoch = |region: &RegionId| self.cluster.datasets.first_epoch(*region).unwrap_or_default();
        let first_epochs: Vec<u64> = regions.iter().map(first_epoch).collect();
        let (capacity, ledger) = self.ledger_to_correct(reset, None)?;
        let mut take = |most: Tokens| {
            let taken = most.min(used);
            used -= taken;
            taken
        };
        let mut targets: Vec<Tokens> =
            regions.iter().map(|region| take(capacity.share_of(*region).burst)).collect();
        for (target, region) in targets.iter_mut().zip(regions) {
            *target += take(ledger.record(*region).map_or(Tokens::ZERO, |record| record.counted_slots()));
        }
        let first_live = regions.iter().position(|region| capacity.liveness.incarnation(*region).is_some());
        if let Some(target) = targets.get_mut(first_live.unwrap_or(0)) {
            *target += used;
        }
        for ((region, target), since) in regions.iter().zip(&targets).zip(first_epochs) {
            let is_counted = *target > capacity.share_of(*region).burst || ledger.record(*region).is_some();
            if is_counted && capacity.feature_level >= LEVEL_COUNTS_CORRECTED_SLOTS {
                ledger
                    .record_mut(*region)
                    .into_iter()
                    .for_each(|record| record.prepare_corrected_slots(&capacity, since));
            }
        }
        // The regions report again once they have taken the correction. Those that cannot must not delay it.
        for record in &mut ledger.records {
            record.free_presumed_slots(capacity.liveness.former_until(record.region));
            let target = regions.iter().zip(&targets).find(|(region, _)| **region == record.region);
            let (Some(slots), target) = (record.extra.slots_mut(), target.map(|(_, target)| *target)) else {
                continue;
            };
            let step =
                target.filter(|target| target.is_positive()).map(|target| (ledger.at + slots.window, target));
            (slots.forecast, slots.awaited) = (Forecast::of(step), Tokens::ZERO);
        }
        ledger.advance(&capacity, ledger.at);
        Ok(targets)
    }

    /// Frees the policy's slots that lost data, or a restore, may have left occupied.
    pub(super) fn give_back_slots(&mut self, id: u32) {
        self.limits.layouts.end_former(id);
        self.ledgers.advance((&self.limits, &self.cluster), &|policy| policy == id, |capacity, ledger, _| {
            for record in &mut ledger.records {
                record.free_presumed_slots(capacity.liveness.former_until(record.region));
            }
        });
    }
}
