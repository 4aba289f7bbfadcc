//! A charge on its way through the steps of the decision path.

use super::cluster_time::CurrentWindow;
use super::customers::PolicyRef;
use super::demand::BucketDemand;
use super::meter::MatchedEntry;
use super::shared::Core;
use super::usage::Counter;
use crate::pool::{Reach, SlotProspect};
use crate::quota::amount::{Micros, Scale, Tokens};
use crate::quota::bucket::{BucketId, DebtRule, EXACT_MAX, ReserveShape};
use crate::quota::calendar::Window;
use crate::quota::counted::{COUNT_MAX, CountAction, CountKind};
use crate::quota::limit::{Quota, TokenBucket};
use crate::quota::matching::{MatchedCharge, Request, Subject, bucket_of};
use crate::quota::policy::Charging;
use crate::quota::redaction::Redaction;
use crate::quota::verdict::ReportedLimit;
use crate::store::ReceiptStep;
use std::sync::Arc;

/// The longest wait for a lease after a failed lease request: the next one probably fails too.
const PARTITIONED_WAIT_MAX: Micros = Micros::millis(250);

/// One charge of a request, with everything that the steps learn about it.
#[derive(Clone)]
pub(super) struct PendingCharge<'a> {
    pub(super) charge: MatchedCharge,
    /// The bucket's id without a window, so that it is the same in all windows of a quota.
    pub(super) name: BucketId,
    pub(super) policy: PolicyRef<'a>,
    /// `None` for a counted or unlimited policy.
    pub(super) limit: Option<BucketLimit>,
    /// The kind and span of a counted limit.
    pub(super) count: Option<(CountKind, Micros)>,
    /// The action on a counted limit.
    pub(super) action: CountAction,
    /// The descriptor brought its own limit (an Envoy override). Such a bucket is local to the region.
    pub(super) is_override: bool,
    /// The entry in the demand table, if the take step found or created one.
    pub(super) demand: Option<Arc<BucketDemand>>,
    /// What is outside the store, if the charge [reads a balance](Self::reads_balance).
    pub(super) reach: Option<Box<Reach>>,
    /// When the slots of a sliding limit free, and the age of that, if the answer needs it.
    pub(super) prospect: Option<Box<(SlotProspect, Micros)>>,
    /// The denial is for want of a lease: the wait timed out on a pending one, or the demand table is full.
    pub(super) lacks_lease: bool,
    /// The request has waited for a lease of this bucket.
    pub(super) has_waited: bool,
    /// A zero-cost check found a debt, which other regions seem to hold the tokens for.
    pub(super) awaits_returns: bool,
    /// The request may pass without this `quota_mode` limit.
    pub(super) waived: bool,
    pub(super) source: Source,
    pub(super) usage: Usage,
    pub(super) debt: DebtRule,
    /// The standing allotment, which the store adds to the window's bucket unless it has done so.
    pub(super) standing: Tokens,
    /// The same for all charges of a request.
    pub(super) receipt: Option<Arc<ReceiptStep>>,
    /// Set if the policy keeps usage.
    pub(super) counter: Option<Box<Counter>>,
    pub(super) is_suspended: bool,
}

/// A limit that the store keeps as a bucket of tokens.
#[derive(Clone, Copy, Debug)]
pub(super) enum BucketLimit {
    Bucket(TokenBucket),
    /// A fixed-window quota. The charge goes to the bucket of the current window.
    Quota(Quota, CurrentWindow),
    /// A pooled sliding limit.
    Slots,
}

/// Where a charge finds its tokens. See [`super::local`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Source {
    /// In the region's bucket, with what it can lease.
    #[default]
    Pool,
    /// In the local bucket of a token bucket.
    LocalBucket,
    /// In the region's bucket of a quota or sliding limit, which may go this far below zero.
    Debt { up_to: Tokens },
}

/// How a cost is charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Usage {
    /// Only if it fits.
    #[default]
    Fitting,
    /// Unconditionally, because the policy says `charge: always`.
    Always,
    /// Like `Always`, after the store has charged it. A retry takes nothing.
    Charged,
    /// Unconditionally, because the caller reports past usage.
    Reported,
}

impl Usage {
    pub(super) fn of(charge: Charging) -> Self {
        if charge == Charging::Always { Self::Always } else { Self::Fitting }
    }
}

impl PendingCharge<'_> {
    pub(super) fn bucket(&self) -> BucketId {
        let bucket = self.charge.bucket;
        self.count.map_or(bucket, |(kind, span)| kind.bucket_id(bucket, span))
    }

    /// The window of a quota charge.
    pub(super) fn window(&self) -> Option<Window> {
        match self.limit {
            Some(BucketLimit::Quota(_, current)) => Some(current.window),
            Some(BucketLimit::Bucket(_) | BucketLimit::Slots) | None => None,
        }
    }

    /// The window, if regions may have standing allotments in it.
    pub(super) fn short_window(&self) -> Option<Window> {
        self.window().filter(|_| self.policy.policy.has_standing_allotments())
    }

    /// The region's bucket without a lease.
    pub(super) fn shape(&self) -> ReserveShape {
        self.window().map_or(self.policy.shape, |window| self.policy.shape_in(window))
    }

    pub(super) fn is_limited(&self) -> bool {
        self.limit.is_some() || self.count.is_some()
    }

    pub(super) fn is_enforced(&self) -> bool {
        !self.policy.policy.shadow && self.usage != Usage::Reported && !self.waived
    }

    pub(super) fn is_pooled(&self) -> bool {
        self.policy.pooled && self.source != Source::LocalBucket
    }

    /// Callers read a balance with a check without a cost, so no estimate of the pool will do.
    pub(super) fn reads_balance(&self) -> bool {
        self.charge.cost == Tokens::ZERO && self.is_pooled() && self.window().is_none_or(Window::is_budget)
    }

    /// Whether the limit consists of permits that regions lease from the pool.
    pub(super) fn is_pooled_permits(&self) -> bool {
        self.policy.pooled && matches!(self.count, Some((CountKind::Permits, _)))
    }

    /// Whether the limit is a pooled sliding one.
    pub(super) fn slides(&self) -> bool {
        matches!(self.limit, Some(BucketLimit::Slots))
    }

    /// How long the charge may wait for a lease. Zero if it may not wait.
    pub(super) fn max_wait(&self) -> Micros {
        // A zero-cost check has counted the pool's tokens already.
        let needs_lease = self.charge.cost != Tokens::ZERO || self.awaits_returns;
        if needs_lease && !self.has_remote_debt() { self.wait_allowed() } else { Micros::ZERO }
    }

    /// How long the policy lets a cost of this size wait.
    pub(super) fn wait_allowed(&self) -> Micros {
        match self.demand.as_ref().filter(|_| self.fits_ever() && self.source == Source::Pool) {
            Some(demand) if demand.is_partitioned() => self.policy.policy.wait.min(PARTITIONED_WAIT_MAX),
            Some(_) => self.policy.policy.wait,
            None => Micros::ZERO,
        }
    }

    /// Whether the region could ever hold enough for this cost.
    pub(super) fn fits_ever(&self) -> bool {
        self.cost_to_judge() <= self.max_level()
    }

    /// The most that the region could ever hold: a full reserve plus the whole pool. Of a quota, the other
    /// regions return their reserves too.
    pub(super) fn max_level(&self) -> Tokens {
        let with_pool = self.shape().cap + self.policy.pool_capacity;
        match self.limit {
            Some(BucketLimit::Quota(quota, _)) if self.is_pooled() => {
                with_pool.max(quota.tokens_in(self.scale()))
            }
            _ => with_pool,
        }
    }

    /// Whether other regions have more debt on this bucket than the pool and this region's credit cover.
    pub(super) fn has_remote_debt(&self) -> bool {
        self.debt.must_leave > self.policy.share.overdraft
    }

    /// The part of the region's credit that it must not give.
    pub(super) fn withheld_credit(&self) -> Tokens {
        self.debt.must_leave.clamp(Tokens::ZERO, self.policy.share.overdraft)
    }

    /// Starts to record the bucket's demand, unless the table is full.
    pub(super) fn track_demand(&mut self, core: &Core) {
        self.set_demand(core.track_demand(&self.policy, self.bucket(), self.window()));
    }

    pub(super) fn set_demand(&mut self, demand: Option<Arc<BucketDemand>>) {
        if let Some(demand) = demand.as_ref().filter(|_| self.short_window().is_some()) {
            demand.set_name(self.name);
        }
        self.demand = demand;
    }

    /// Whether an unconditional charge is still outstanding.
    pub(super) fn charges_always(&self) -> bool {
        matches!(self.usage, Usage::Always | Usage::Reported)
    }

    /// The cost that the store has yet to take.
    pub(super) fn cost_to_take(&self) -> Tokens {
        match self.usage {
            Usage::Fitting => self.charge.cost,
            Usage::Always | Usage::Reported => self.charge.cost.min(Tokens(EXACT_MAX)),
            Usage::Charged => Tokens::ZERO,
        }
    }

    /// The tokens that a waiting request needs. If it has no cost left to take, any lease that pays the debt
    /// is enough.
    pub(super) fn cost_to_await(&self) -> Tokens {
        if self.usage == Usage::Charged || self.awaits_returns { Tokens(1) } else { self.charge.cost }
    }

    /// The cost that the verdict refers to. A usage report is answered like a zero-cost check.
    pub(super) fn cost_to_judge(&self) -> Tokens {
        let is_check = self.usage == Usage::Reported || self.charge.cost == Tokens::ZERO;
        if is_check { self.least_to_pass() } else { self.charge.cost }
    }

    /// The tokens that a zero-cost check must find.
    ///
    /// Usually none, because the debt of later usage denies the next check. A limit of 0, or a `split` share
    /// below one token, has no room for that debt and would pass every check.
    pub(super) fn least_to_pass(&self) -> Tokens {
        let one = self.scale().one();
        if self.is_limited() && self.max_debt() < one { one } else { Tokens::ZERO }
    }

    /// The tokens that the store must find although it is to take none.
    pub(super) fn tokens_to_find(&self) -> Tokens {
        if self.cost_to_take() == Tokens::ZERO { self.least_to_pass() } else { Tokens::ZERO }
    }

    /// Whether a limit of 0 refuses this charge, which is known without the store.
    pub(super) fn meets_zero_limit(&self) -> bool {
        self.cost_to_judge().is_positive() && self.reported_limit().cost_max() == Tokens::ZERO
    }

    /// The whole limit, which is also the most debt that a token bucket may have.
    pub(super) fn max_debt(&self) -> Tokens {
        if self.policy.pooled {
            self.policy.bound().map_or(Tokens::ZERO, |(_, burst)| burst)
        } else {
            self.shape().cap
        }
    }

    /// How far this charge may exceed a counted limit, if at all.
    pub(super) fn max_count_debt(&self) -> Option<Tokens> {
        let counts = self.count.is_some_and(|(kind, _)| kind != CountKind::Permits);
        let limit = self.policy.share.burst.floor();
        (counts && self.charges_always())
            .then(|| Tokens::whole(limit.min(COUNT_MAX.saturating_sub(limit)).max(0)))
    }

    /// The limit to report to the caller.
    pub(super) fn reported_limit(&self) -> ReportedLimit<'_> {
        ReportedLimit::from(&*self.policy.policy)
    }

    pub(super) fn scale(&self) -> Scale {
        self.policy.policy.scale
    }

    /// The cost in micro-tokens, for metrics.
    pub(super) fn shown_cost(&self) -> Tokens {
        self.scale().shown(self.charge.cost)
    }

    /// The descriptor entries that selected the bucket.
    pub(super) fn entries<'r>(
        &'r self,
        request: &Request<'r>,
        redaction: &Redaction,
    ) -> impl Iterator<Item = MatchedEntry<'r>> + use<'r> {
        let all = match request.subject {
            Subject::Attributes(attributes) => attributes,
            Subject::Readings(all) => all
                .iter()
                .find(|reading| bucket_of(redaction, &self.policy.policy, reading) == Some(self.name))
                .map_or(&[][..], Vec::as_slice),
            Subject::Descriptors(all) => all.get(self.charge.descriptor).map_or(&[][..], |d| d.entries),
        };
        let value = |key: &str| all.iter().find(|(k, _)| *k == key).map(|(_, value)| *value);
        self.policy.policy.matches.iter().filter_map(move |m| {
            Some(match m.value.shared_as() {
                Some(all) => MatchedEntry { key: &m.key, value: all, shared: true },
                None => MatchedEntry { key: &m.key, value: value(&m.key)?, shared: false },
            })
        })
    }
}
