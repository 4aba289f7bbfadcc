//! Validates lease requests, finds their ledger, and hands them to the allocator of their kind.

use crate::bugs::{Bug, planted};
use crate::pool::Pool;
use crate::pool::allocate::offer::Answer;
use crate::pool::allocate::{allotments, rate, timed};
use crate::pool::capacity::PoolCapacity;
use crate::pool::entry::{
    Applied, Keeping, LeaseRequest, RateRequest, RenewLiveness, SERVES_THROUGH_FAULTS, WindowLeaseRequest,
};
use crate::pool::ledger::{Ledger, Sender};
use crate::pool::lost_credit;
use crate::pool::members::MemberPhase;
use crate::pool::policies::slot::PolicySlot;
use crate::pool::record::REQUEST_AGE_MAX;
use crate::pool::resets::Reset;
use crate::quota::amount::Micros;
use crate::quota::lease_times::LEASE_MAX;
use crate::quota::policy::Mode;

impl Pool {
    pub(super) fn renew_liveness(&mut self, renewal: &RenewLiveness) {
        let (epoch, nonce) = self.members.epoch(renewal.region);
        // A region that has left has a new epoch too.
        if nonce == renewal.nonce && self.datasets.first_epoch_with_data(renewal.region, epoch).is_some() {
            self.liveness.renew(renewal, epoch, self.raft_time);
            if self.feature_level() >= SERVES_THROUGH_FAULTS {
                self.liveness.extend_run(renewal.region);
            }
            if let Some(now) = self.agreed_cluster_time() {
                self.standing.cover(renewal.region, now + renewal.length.min(LEASE_MAX), self.raft_time);
            }
        }
    }

    /// Answers a live region. One may return its lease even if the policy no longer leases anything.
    pub(super) fn request_rate(&mut self, op: &RateRequest, keeping: Keeping, applied: &mut Applied) {
        let LeaseRequest { region, epoch, policy, bucket, .. } = op.request;
        let since = self.datasets.first_epoch_with_data(region, epoch);
        let Some((since, incarnation)) = since.zip(self.liveness.incarnation(region)) else { return };
        if !self.is_current(&op.request) {
            return;
        }

        if !self.policies.slot(policy).is_some_and(PolicySlot::leases_rate) {
            let ledger = self.buckets.get_mut(&bucket).filter(|ledger| ledger.policy == policy);
            if ledger.is_some_and(|ledger| rate::take_back(ledger, &op.request, since)) {
                applied.records.push((region, bucket));
            }
            return;
        }
        let sender = self.sender(&op.request, since);
        self.answer_with(&op.request, None, applied, |capacity, ledger, _| {
            rate::answer(capacity, ledger, (op, keeping), (sender, incarnation))
        });
    }

    pub(super) fn request_timed(
        &mut self,
        request: &LeaseRequest,
        start: Option<Micros>,
        applied: &mut Applied,
    ) {
        if self.leases_stay() && self.policies.slot(request.policy).is_some_and(PolicySlot::leases_rate) {
            return;
        }

        let since = match self.datasets.first_epoch_with_data(request.region, request.epoch) {
            Some(since) => since,
            // A lease in unidentified data could later pass for one in the data before it.
            None if self.datasets.data(request.region).is_some() => return,
            None => request.epoch,
        };
        let sender = self.sender(request, since);
        self.answer_with(request, start, applied, |capacity, ledger, reset| {
            timed::answer(capacity, ledger, request, sender, reset)
        });
    }

    pub(super) fn request_allotment(
        &mut self,
        WindowLeaseRequest { start, request }: &WindowLeaseRequest,
        applied: &mut Applied,
    ) {
        let Some(since) = self.datasets.first_epoch_with_data(request.region, request.epoch) else { return };
        let policy = self.policies.slot(request.policy).and_then(PolicySlot::policy);
        let is_budget = self.leases_stay() && policy.is_some_and(|policy| !policy.has_short_windows());
        let sender = self.sender(request, since);
        let has_reserve = self.has_reserve(request.region, *start);
        let keeps_lost_credit = self.keeps_lost_credit(request.policy);
        self.answer_with(request, Some(*start), applied, |capacity, ledger, _| {
            if keeps_lost_credit {
                lost_credit::set_aside(ledger, request.region, since);
            }
            allotments::answer(
                capacity,
                ledger,
                request,
                sender,
                allotments::WindowFacts { is_budget, has_reserve },
            )
        });
    }

    /// Runs `answer` on the request's ledger, and freezes the ledger if it does not balance afterwards.
    fn answer_with(
        &mut self,
        request: &LeaseRequest,
        start: Option<Micros>,
        applied: &mut Applied,
        answer: impl FnOnce(&PoolCapacity<'_>, &mut Ledger, Option<&Reset>) -> Option<Answer>,
    ) {
        if !self.is_valid(request, start) {
            return;
        }

        let Some(slot) = self.policies.slot(request.policy) else { return };
        let Ok(window) = self.open_window(slot, request.bucket, start) else { return };
        let written = self.with_ledger(request.policy, request.bucket, window, |capacity, ledger, reset| {
            let written = answer(capacity, ledger, reset)?;
            let balances = written.balance.and_then(|()| ledger.check(capacity)).is_ok();
            ledger.frozen |= !balances;
            Some((written.regions, balances))
        });
        let Some((regions, balances)) = written.flatten() else { return };
        applied.records.extend(regions.into_iter().map(|region| (region, request.bucket)));
        if !balances {
            applied.breached.push(request.bucket);
        }
    }

    /// Whether the request is valid, apart from its sequence number, which the ledger checks.
    pub(super) fn is_valid(&self, request: &LeaseRequest, start: Option<Micros>) -> bool {
        let slot = self.policies.slot(request.policy);
        let slot = slot.filter(|slot| match self.schedules.of(slot).zip(start) {
            Some((schedule, start)) => schedule.layout_at(start).mode() != Mode::Split,
            None => slot.division().is_some_and(|division| division.pooled),
        });
        self.is_current(request)
            && slot.is_some_and(|slot| self.open_window(slot, request.bucket, start).is_ok())
    }

    /// Whether the request comes from a member's current epoch, and is not too old.
    fn is_current(&self, request: &LeaseRequest) -> bool {
        let sent = request.seen.raft_time + request.age.or_zero();
        let stale_epoch = request.epoch != self.members.epoch(request.region).0
            && !planted(Bug::NoEpoch)
            && !planted(Bug::TwoSessions);
        let too_late = self.raft_time - sent > REQUEST_AGE_MAX;
        self.members.phase(request.region) != MemberPhase::Removed && !stale_epoch && !too_late
    }

    fn sender(&self, request: &LeaseRequest, since: u64) -> Sender {
        let pending = self.correction(&request.bucket).and(self.resets.get(&request.bucket));
        Sender {
            is_active: self.members.phase(request.region) == MemberPhase::Active,
            since,
            is_corrected: pending.is_some_and(|reset| reset.pending_for(request.region).is_some()),
        }
    }
}
