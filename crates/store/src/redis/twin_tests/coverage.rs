//! Counts the cases that the traces reach, because traces that never or always deny prove nothing.

use crate::{Charge, ChargeOutcome, Take, Taken, TakenCharge};
use quorate_quota::counted::CountAction;

#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// Charges that were denied and that fitted, for each kind of counted limit.
    fits: [[u64; 2]; 3],
    /// Renewals that failed and that succeeded.
    renewals: [u64; 2],
    /// Renewals of live permits that were refused because too many are in use.
    refused: u64,
    /// Permits that end early, with the region's lease.
    cut_short: u64,
    forgotten: u64,
    /// Charges that left a count in debt.
    beyond: u64,
    /// Leases that could not shrink as requested, because callers hold their permits.
    pub(super) kept: u64,
    /// Uniform batches of several requests.
    pub(super) uniform: u64,
    /// Requests that found or left a token bucket in debt.
    pub(super) in_debt: u64,
    /// Uniform batches on quotas.
    pub(super) uniform_quotas: u64,
    /// Leases that a request found past their stored deadline: ended, and kept by the liveness.
    pub(super) overdue: [u64; 2],
    /// Those of them that ended although another incarnation was live.
    pub(super) of_other_incarnation: u64,
    /// Those of them that went on with their kept part, after the liveness had lapsed.
    pub(super) kept_parts: u64,
    /// Leases that stay, and that a request found under a later session.
    pub(super) inherited: u64,
    /// Prepares that returned tokens which would have fitted.
    pub(super) returned_by_hold: u64,
    /// Requests that found or left usage, in `take.lua` and in `take_counts.lua`.
    pub(super) usage: [u64; 2],
    /// Steps that were refused and that applied, for each action on a receipt but retiring.
    steps: [[u64; 2]; 4],
    /// Buckets that were advanced through a history.
    pub(super) caught_up: u64,
    /// Loans of 0.2.0.
    pub(super) loans: u64,
    /// Charges on sliding limits that fitted, that must wait for several entries, and refunds that found too
    /// little.
    slots: [u64; 3],
    /// Prepares that read a log with several entries.
    pub(super) forecasts: u64,
}

impl Coverage {
    pub(super) fn record(&mut self, take: &Take, taken: &Taken) {
        if let (Some(step), Some(outcome)) = (&take.receipt, taken.receipt) {
            self.steps[step.action as usize][usize::from(!outcome.skips_charges())] += 1;
        }
        for (charge, outcome) in take.charges.iter().zip(&taken.outcomes) {
            if let ChargeOutcome::Bucket(TakenCharge { fits, slots, .. }) = outcome {
                self.slots[0] += u64::from(*fits && slots.next_free.is_positive());
                self.slots[1] += u64::from(slots.until_fits > slots.next_free);
                self.slots[2] += u64::from(slots.not_refunded.is_positive());
            }
            let (Charge::Count(charge), ChargeOutcome::Count(outcome)) = (charge, outcome) else { continue };
            let lifetime = outcome.lifetime.is_positive().then_some(outcome.lifetime);
            self.beyond += u64::from(outcome.remaining < 0);
            self.cut_short += u64::from(lifetime.is_some_and(|lifetime| lifetime < charge.allowance.span));
            match charge.action {
                CountAction::Renew(_) => {
                    self.renewals[usize::from(outcome.fits)] += 1;
                    self.refused += u64::from(outcome.wait.is_some());
                }
                CountAction::Release(_) | CountAction::Reinstate(..) => {}
                CountAction::Forget => self.forgotten += 1,
                CountAction::Count | CountAction::Acquire(_) => {
                    self.fits[usize::from(charge.kind.script_code()) - 1][usize::from(outcome.fits)] += 1;
                }
            }
        }
    }

    pub(super) fn assert_sufficient_for_slots(&self) {
        println!("{self:?}");
        assert!(self.slots.iter().all(|n| *n > 100) && self.forecasts > 20 && self.uniform > 20);
    }

    pub(super) fn assert_sufficient(&self) {
        println!("{self:?}");
        assert!(self.fits.as_flattened().iter().all(|n| *n > 200));
        assert!(self.renewals.iter().all(|n| *n > 50) && self.refused > 0);
        assert!(self.cut_short > 10 && self.kept > 2 && self.forgotten > 50);
        assert!(self.uniform > 50 && self.uniform_quotas > 50);
        assert!(
            self.overdue.iter().all(|n| *n > 100) && self.of_other_incarnation > 10 && self.inherited > 2
        );
        assert!(self.returned_by_hold > 10 && self.loans > 50);
        assert!(self.steps[1..].as_flattened().iter().all(|n| *n > 20));
        assert!(self.kept_parts > 10 && self.caught_up > 200);
        assert!(self.usage.iter().all(|n| *n > 200));
        assert!(self.in_debt > 500 && self.beyond > 200);
    }
}
