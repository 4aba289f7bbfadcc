//! The verdict on a pooled sliding limit. The store knows when its own slots free, and the pool's forecasts
//! tell of the other regions'.

use super::charge::{PendingCharge, Source};
use super::shared::Core;
use crate::clock;
use crate::pool::SlotProspect;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::Forecast;
use crate::quota::counted::CountOutcome;
use crate::quota::policy::Share;
use crate::quota::verdict::{LimitVerdict, Reason};
use crate::store::{Taken, TakenCharge};
use std::borrow::Cow;

/// The daemons of a region agree on cluster time this well. A refund that seems too old frees slots that were
/// about to free, which admits nothing more.
const AGE_MARGIN: Micros = Micros::millis(100);

/// Makes a settlement's refund free the slots of its own request, which came `age` ago.
pub(super) fn date_refund(pending: &mut PendingCharge<'_>, age: Micros) {
    if !pending.slides() || pending.charge.cost >= Tokens::ZERO {
        return;
    }
    pending.debt.refund_age = age + AGE_MARGIN;
    if pending.debt.refund_age >= span(pending) {
        pending.charge.cost = Tokens::ZERO;
    }
}

/// Gives each charge its [`PendingCharge::prospect`] if it did not fit, or reads a balance.
pub(super) async fn read_prospects(core: &Core, charges: &mut [PendingCharge<'_>], taken: &Taken) {
    for (pending, outcome) in charges.iter_mut().filter(|c| c.is_limited()).zip(&taken.outcomes) {
        if pending.slides() && (!outcome.fits() || pending.reads_balance()) {
            core.pool().read_prospect(pending).await;
        }
    }
}

/// The verdict of `on_store_failure: local`, which has only the reserve.
pub(super) fn without_pool(pending: &PendingCharge<'_>, result: &TakenCharge) -> LimitVerdict {
    verdict(pending, result, result.level, Some(earlier(span(pending), result.slots.until_fits)))
}

fn verdict(
    pending: &PendingCharge<'_>,
    result: &TakenCharge,
    left: Tokens,
    wait: Option<Micros>,
) -> LimitVerdict {
    let (reported, TakenCharge { fits, slots, .. }) = (pending.reported_limit(), *result);
    let remaining = pending.scale().count(left.min(reported.size()));
    let outcome = CountOutcome { fits, remaining, wait, reset: slots.next_free, ..CountOutcome::default() };
    LimitVerdict {
        not_refunded: u64::try_from(pending.scale().count(slots.not_refunded)).unwrap_or(0),
        ..LimitVerdict::counted(reported, pending.charge.descriptor, &outcome, Reason::OverLimit)
    }
}

fn span(pending: &PendingCharge<'_>) -> Micros {
    pending.shape().slide().map_or(Micros::ZERO, |slide| slide.span)
}

/// The store answers zero for a time that it does not know.
fn earlier(time: Micros, of_store: Micros) -> Micros {
    if of_store.is_positive() { time.min(of_store) } else { time }
}

/// The store's answer beside the pool's forecasts.
pub(super) struct Answer<'a> {
    core: &'a Core,
    pending: &'a PendingCharge<'a>,
    result: &'a TakenCharge,
    /// On the store's clock.
    now: Micros,
    prospect: Cow<'a, SlotProspect>,
    /// The age of the prospect.
    age: Micros,
}

impl<'a> Answer<'a> {
    pub(super) fn of(
        core: &'a Core,
        pending: &'a PendingCharge<'a>,
        result: &'a TakenCharge,
        now: Micros,
    ) -> Self {
        let (prospect, age) = match pending.prospect.as_deref() {
            Some((prospect, age)) => (Cow::Borrowed(prospect), *age),
            None => (
                Cow::Owned(SlotProspect { leasable: pending.policy.pool_capacity, ..Default::default() }),
                Micros::ZERO,
            ),
        };
        Self { core, pending, result, now, prospect, age }
    }

    /// The verdict on a charge that fits. `outside` are the slots that the region could lease.
    pub(super) fn admission(&self, outside: Tokens) -> LimitVerdict {
        let Self { core, pending, result, .. } = self;
        let own = result.level - pending.policy.share.overdraft;
        let left = match pending.source {
            Source::Debt { up_to } => result.level + up_to,
            _ if core.pool().is_cut_off(pending) => own,
            _ => own + outside,
        };
        let verdict = verdict(pending, result, left, None);
        let elsewhere = self.gains().when_freed(Tokens(1), self.age);
        LimitVerdict {
            reset: elsewhere.map_or(verdict.reset, |at| earlier(at - self.age, verdict.reset)),
            ..verdict
        }
    }

    /// The verdict on a `cost` that does not fit.
    pub(super) fn denial(&self, cost: Tokens) -> LimitVerdict {
        let Self { pending, result, .. } = self;
        let (own, in_reach) = (result.level - pending.debt.must_leave.or_zero(), self.in_reach());
        let left = if in_reach < cost { in_reach.max(own) } else { own }.min(self.unused());
        let fits_ever = cost <= pending.policy.settled_share.cap() + pending.policy.settled_pool;
        let mut verdict = verdict(pending, result, left, fits_ever.then(|| self.time_to_fit(cost)));
        match self.reason(cost) {
            Reason::OverLimit => {}
            _ if verdict.allowed => {}
            fault => {
                if in_reach >= cost && self.core.pool().is_cut_off(pending) {
                    // No lease comes before the partition ends.
                    verdict.retry_after = Some(result.slots.until_fits).filter(|time| time.is_positive());
                }
                verdict.blame(fault);
            }
        }
        verdict
    }

    /// The reserve, if it counts as occupied because the store has lost its data.
    fn lost_here(&self) -> Share {
        let is_lost = self.core.faults().lost_at().is_some_and(|at| self.now < at + span(self.pending));
        if is_lost { self.pending.policy.share } else { Share::default() }
    }

    fn occupied_here(&self) -> Tokens {
        self.result.cap - self.result.level - self.lost_here().cap()
    }

    /// What is left of the limit in all regions, as far as this one knows.
    pub(super) fn unused(&self) -> Tokens {
        self.pending.reported_limit().size()
            - self.occupied_here()
            - self.prospect.elsewhere.occupied_at(self.age)
    }

    /// When the slots free that [`Self::in_reach`] lacks in other regions.
    fn gains(&self) -> &Forecast {
        if self.pending.source == Source::Pool { &self.prospect.gains } else { &self.prospect.elsewhere }
    }

    /// The free slots that the region holds or could lease, without its credit.
    fn in_reach(&self) -> Tokens {
        if self.pending.source != Source::Pool {
            return self.unused();
        }
        let gained = self.gains().occupied_at(Micros::ZERO) - self.gains().occupied_at(self.age);
        let reserve = self.pending.policy.share.burst - self.lost_here().burst;
        reserve + self.prospect.leasable + gained - self.occupied_here()
    }

    fn time_to_gain(&self, tokens: Tokens) -> Option<Micros> {
        // Slots that have freed ahead of the region's own forecast must not count twice.
        let early = (self.prospect.here.occupied_at(self.age) - self.occupied_here()).or_zero();
        // Nor may those that it has used again.
        let here = self
            .prospect
            .here
            .converted(|at| if at > self.age { at.max(self.age + self.result.slots.next_free) } else { at });
        let with_own = Forecast::joined([self.gains(), &here]).when_freed(tokens + early, self.age);
        Some(with_own.into_iter().chain(self.gains().when_freed(tokens, self.age)).min()? - self.age)
    }

    fn time_to_fit(&self, cost: Tokens) -> Micros {
        let Self { core, pending, result, .. } = self;
        let lacking = cost - self.in_reach();
        let mut time = match lacking.is_positive() {
            true => self.time_to_gain(lacking).unwrap_or(span(pending)),
            false => core.pool().lease_latency(),
        };
        // Using credit may close it before the retry.
        if pending.withheld_credit() == pending.policy.share.overdraft || pending.source != Source::Pool {
            time = earlier(time, result.slots.until_fits);
        }
        let debt = || core.pool().debts().time_left(&pending.bucket(), clock::now());
        if pending.has_remote_debt() { time.max(debt()) } else { time }
    }

    /// Whether the tenant or a fault is why the `cost` does not fit.
    fn reason(&self, cost: Tokens) -> Reason {
        let Self { core, pending, prospect, .. } = self;
        let (policy, lacking) = (&*pending.policy, cost - self.in_reach());
        if cost > self.unused() || pending.source != Source::Pool || pending.has_remote_debt() {
            return Reason::OverLimit;
        }
        if !lacking.is_positive() {
            let is_late = pending.lacks_lease || !pending.max_wait().is_positive();
            return if is_late || core.pool().is_cut_off(pending) {
                Reason::NoLease
            } else {
                Reason::OverLimit
            };
        }
        if lacking <= prospect.stranded {
            return Reason::NoLease;
        }
        let unsettled =
            policy.settled_pool + policy.settled_share.burst - policy.pool_capacity - policy.share.burst;
        let withheld = prospect.lost + self.lost_here().burst + unsettled;
        if lacking <= prospect.stranded + withheld { Reason::Withheld } else { Reason::OverLimit }
    }
}
