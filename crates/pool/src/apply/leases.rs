//! Validates regions' lease requests, finds the bucket's *ledger* (the record of who holds how much of it),
//! and passes both to the code in `allocate` for that kind of limit.

use crate::Pool;
use crate::allocate::allotments::WindowFacts;
use crate::allocate::offer::LeaseEffect;
use crate::allocate::{allotments, permits, rate, slots};
use crate::capacity::{KnownCapacity, PoolCapacity};
use crate::demand_mix::DemandMix;
use crate::entry::{
    Applied, LEVEL_ON_PARTITION, LEVEL_ORDERED_CORRECTIONS, LEVEL_USAGE_RECONCILIATION, LeaseRequest,
    RateRequest, RenewLiveness, SlotRequest, TokenLeaseOptions, WindowLeaseRequest,
};
use crate::ledger::{Ledger, PendingCorrection, RequestingRegion};
use crate::legacy::timed;
use crate::members::MemberPhase;
use crate::policies::slot::PolicySlot;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::lease_times::LEASE_MAX;

impl Pool {
    /// Extends a region's liveness, the common deadline of its leases, and the time for which its standing
    /// allotments apply.
    pub(super) fn renew_liveness(&mut self, renewal: &RenewLiveness) {
        let (epoch, nonce) = self.cluster.members.epoch(renewal.region);
        // The region must have identified its store's data in its current epoch. This rejects a region that
        // has left, because leaving starts a new epoch too.
        if nonce == renewal.nonce
            && self.cluster.datasets.first_epoch_with_data(renewal.region, epoch).is_some()
        {
            self.cluster.liveness.renew(renewal, epoch, self.cluster.raft_time);
            if self.cluster.feature_level() >= LEVEL_ON_PARTITION {
                self.cluster.liveness.extend_run(renewal.region);
            }
            if self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION {
                let holders = self.cluster.members.holders().map(|member| member.id);
                let renewed = (renewal.region, renewal.length);
                self.cluster.liveness.presence.note_renewal(renewed, holders, self.cluster.raft_time);
            }
            if let Some(now) = self.cluster.agreed_time() {
                self.ledgers.standing.cover(
                    renewal.region,
                    now + renewal.length.min(LEASE_MAX),
                    self.cluster.raft_time,
                );
            }
        }
    }

    /// Answers a live region's lease request for a token bucket. The region may return its lease even if the
    /// policy no longer leases anything.
    pub(crate) fn request_rate(
        &mut self,
        op: &RateRequest,
        (terms, mix): (TokenLeaseOptions, Option<&DemandMix>),
        applied: &mut Applied,
    ) {
        let LeaseRequest { region, epoch, policy, bucket, .. } = op.request;
        let since = self.cluster.datasets.first_epoch_with_data(region, epoch);
        let Some((since, incarnation)) = since.zip(self.cluster.liveness.incarnation(region)) else { return };
        if !self.cluster.is_current(&op.request) {
            return;
        }

        if !self.limits.policies.slot(policy).is_some_and(PolicySlot::leases_rate) {
            let ledger = self.ledgers.buckets.get_mut(&bucket).filter(|ledger| ledger.policy == policy);
            if ledger.is_some_and(|ledger| rate::take_back(ledger, &op.request, since)) {
                applied.records.push((region, bucket));
            }
            return;
        }
        let is_for_ended_lease =
            terms.held_in != self.record_incarnation(bucket, region) && !planted(Bug::ReturnOutlivesLease);
        let sender = RequestingRegion { is_for_ended_lease, ..self.sender(&op.request, since) };
        self.answer_with(&op.request, None, applied, |capacity, ledger| {
            rate::answer(capacity, ledger, (op, terms, mix), (sender, incarnation))
        });
    }

    /// Answers a live region's lease request for a sliding limit.
    pub(super) fn request_slots(&mut self, op: &SlotRequest, applied: &mut Applied) {
        let LeaseRequest { region, epoch, policy, .. } = op.request;
        let since = self.cluster.datasets.first_epoch_with_data(region, epoch);
        let Some((since, incarnation)) = since.zip(self.cluster.liveness.incarnation(region)) else { return };
        if !self.leases_slots(policy) {
            return;
        }
        let sender = self.sender(&op.request, since);
        self.answer_with(&op.request, None, applied, |capacity, ledger| {
            slots::answer(capacity, ledger, op, (sender, incarnation))
        });
    }

    /// Answers a request for a lease with a fixed expiry: of permits, or of any limit in an earlier release's
    /// log.
    pub(crate) fn request_timed_lease(
        &mut self,
        request: &LeaseRequest,
        start: Option<Micros>,
        applied: &mut Applied,
    ) {
        if self.cluster.has_liveness_leases()
            && self.limits.policies.slot(request.policy).is_some_and(PolicySlot::has_liveness_leases)
        {
            return;
        }

        let since = match self.cluster.datasets.first_epoch_with_data(request.region, request.epoch) {
            Some(since) => since,
            // A lease in an unidentified dataset could later be mistaken for a lease in the previous dataset.
            None if self.cluster.datasets.dataset_id(request.region).is_some() => return,
            None => request.epoch,
        };
        let sender = self.sender(request, since);
        let reset = self.ledgers.resets.get(&request.bucket).cloned();
        let reset = reset.filter(|_| self.correction(&request.bucket).is_none());
        self.answer_with(request, start, applied, |capacity, ledger| match capacity.permits {
            true => permits::answer(capacity, ledger, request, sender),
            false => timed::answer(capacity, ledger, request, sender, reset.as_ref()),
        });
    }

    pub(super) fn request_allotment(
        &mut self,
        WindowLeaseRequest { start, request }: &WindowLeaseRequest,
        applied: &mut Applied,
    ) {
        let Some(since) = self.cluster.datasets.first_epoch_with_data(request.region, request.epoch) else {
            return;
        };
        let policy = self.limits.policies.policy(request.policy);
        let is_budget =
            self.cluster.has_liveness_leases() && policy.is_some_and(|policy| !policy.has_short_windows());
        let sender = self.sender(request, since);
        let of = (request.policy, request.bucket, KnownCapacity { start: Some(*start), holdings: None });
        let facts = WindowFacts {
            is_budget,
            has_reserve: self.cluster.has_reserve(request.region, *start),
            held_by_away: self.held_by_away(of, request.region),
        };
        self.answer_with(request, Some(*start), applied, |capacity, ledger| {
            allotments::answer(capacity, ledger, request, sender, facts)
        });
    }

    /// Runs `answer` on the request's ledger, and freezes the ledger if it does not balance afterwards.
    fn answer_with(
        &mut self,
        request: &LeaseRequest,
        start: Option<Micros>,
        applied: &mut Applied,
        answer: impl FnOnce(&PoolCapacity<'_>, &mut Ledger) -> Option<LeaseEffect>,
    ) {
        let Ok(window) = self.valid_window(request, start) else { return };
        if self.cluster.liveness.is_any_live() {
            self.cluster.liveness.presence.note_request(request.region, self.cluster.raft_time);
        }
        let Some((capacity, ledger)) = self.ledger_mut(request.policy, request.bucket, window) else {
            return;
        };
        let Some(LeaseEffect { regions, balance }) = answer(&capacity, ledger) else { return };
        applied.records.extend(regions.into_iter().map(|region| (region, request.bucket)));
        if balance.and_then(|()| ledger.check(&capacity)).is_err() {
            ledger.frozen = true;
            applied.breached.push(request.bucket);
        }
    }

    /// The bucket's capacity and ledger, which is created if need be: see
    /// [`Ledgers::open`](crate::Ledgers::open). Returns `None` instead of creating a ledger to which standing
    /// allotments may apply, since only [`OpenWindow`](crate::OpenWindow) can deduct those.
    pub(crate) fn ledger_mut(
        &mut self,
        policy: u32,
        bucket: BucketId,
        window: Option<Window>,
    ) -> Option<(PoolCapacity<'_>, &mut Ledger)> {
        let is_short = self.cluster.has_liveness_leases()
            && self.limits.may_have_standing(self.limits.policies.slot(policy)?);
        if let (Some(window), true, false) = (window, is_short, self.ledgers.buckets.contains_key(&bucket)) {
            self.ledgers.standing.pause(self.cluster.raft_time);
            if self.ledgers.standing.may_apply_to(policy, window) {
                return None;
            }
        }
        self.ledgers.open((&self.limits, &self.cluster), (policy, bucket), window)
    }

    /// Validates a lease request, and returns its window, if it has one. The ledger checks the sequence
    /// number.
    pub(crate) fn valid_window(
        &self,
        request: &LeaseRequest,
        start: Option<Micros>,
    ) -> Result<Option<Window>, ()> {
        let is_pooled = match self.limits.schedule(request.policy).zip(start) {
            Some((schedule, start)) => schedule.layout_at(start).is_pooled(),
            None => self.limits.may_be_pooled(request.policy),
        };
        if !is_pooled || !self.cluster.is_current(request) {
            return Err(());
        }
        self.limits.open_window(&self.cluster, request.policy, request.bucket, start)
    }

    fn sender(&self, request: &LeaseRequest, since: u64) -> RequestingRegion {
        RequestingRegion {
            is_active: self.cluster.members.phase(request.region) == MemberPhase::Active,
            since,
            is_for_ended_lease: false,
            correction: self.pending_correction(request),
        }
    }

    fn pending_correction(&self, &LeaseRequest { bucket, region, .. }: &LeaseRequest) -> PendingCorrection {
        let reset = self.correction(&bucket).and(self.ledgers.resets.get(&bucket));
        if reset.is_none_or(|reset| reset.pending_for(region).is_none()) {
            return PendingCorrection::None;
        }
        let is_later = self.cluster.feature_level() >= LEVEL_ORDERED_CORRECTIONS
            && self.is_granted_after_correction(bucket, region);
        if is_later { PendingCorrection::BeforeGrant } else { PendingCorrection::AfterGrant }
    }
}
