//! The expected behaviour of the scripts, computed by their Rust twins.

use crate::resend::PrepareAgain;
use crate::{Charge, Install, Prepare, Prepared, Take, Taken, TakenCharge};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{
    self, AbsentBucket, Bucket, BucketCharge, BucketId, ClockInterval, DatasetOrigin, Liveness, ReserveShape,
    take_unconditional, write_off,
};
use quorate_quota::counted::{self, Allowance, CountKind, CountState, LeasedPermits};
use std::collections::HashMap;

/// The scripts' behaviour on token buckets, built on `quota::bucket`. Keys never expire here.
pub(super) struct BucketModel {
    pub(super) buckets: HashMap<BucketId, Bucket>,
    /// The buckets when the current call began. A script reads each one only once.
    pub(super) before_call: HashMap<BucketId, Bucket>,
    pub(super) session: u64,
    pub(super) dataset_origin: DatasetOrigin,
    pub(super) liveness: Option<Liveness>,
}

impl BucketModel {
    pub(super) fn advanced(
        &self,
        id: BucketId,
        shape: ReserveShape,
        initial: AbsentBucket,
        when: ClockInterval,
    ) -> Bucket {
        let stored = self.buckets.get(&id).map(|stored| stored.clone().extended(self.liveness));
        if shape.slide().is_some()
            || shape.is_windowed()
            || stored.as_ref().is_some_and(|b| b.shape().slide().is_some())
        {
            return Bucket::load(stored, shape, initial, self.dataset_origin, self.session, when);
        }
        let mut b = stored.unwrap_or_else(|| Bucket::absent(shape, initial, self.dataset_origin, when.now));
        let usable = self.before_call.get(&id).map(|b| b.usable_shape(shape, self.dataset_origin, when.now));
        b.advance((usable.unwrap_or(shape), self.dataset_origin.since(initial)), self.session, when);
        b
    }

    /// Like the scripts, skips a bucket that was only advanced. The difference shows when time runs
    /// backwards.
    pub(super) fn put(&mut self, id: BucketId, changed: bool, after: Bucket) {
        // A sliding limit's reserve is not stored.
        let written = |b: &Bucket| {
            let shape = if b.shape().slide().is_some() { b.shape().lease_only_shape() } else { b.shape() };
            let moves = shape.refills().then_some((shape.moves.count, shape.moves.pool));
            (shape.refill, shape.cap, b.held_overdraft().map(|held| (held, shape.overdraft)), moves)
        };
        let reshaped = self.buckets.get(&id).is_some_and(|stored| written(stored) != written(&after));
        let stayed = self.buckets.get(&id).filter(|stored| stored.has_liveness_lease());
        if changed || reshaped || stayed.is_some_and(|stored| stored.leased() != after.leased()) {
            self.buckets.insert(id, after);
        }
    }

    /// Advances the request's stored buckets through their histories. Returns how many had missed a step.
    pub(super) fn catch_up(&mut self, take: &Take, when: ClockInterval) -> u64 {
        let mut caught_up = 0;
        for (id, history) in &take.histories {
            let Some(mut bucket) = self.buckets.get(id).map(|b| b.clone().extended(self.liveness)) else {
                continue;
            };
            if bucket.catch_up(history, self.dataset_origin, self.session, when) {
                self.before_call.insert(*id, bucket.clone());
                self.buckets.insert(*id, bucket);
                caught_up += 1;
            }
        }
        caught_up
    }

    pub(super) fn take(&mut self, take: &Take, counts: &mut CountModel, when: ClockInterval) -> Taken {
        let mut ids: Vec<BucketId> = Vec::new();
        let mut advanced = Vec::new();
        let mut charges = Vec::new();
        for c in take.charges.iter().filter_map(Charge::as_bucket) {
            let bucket = ids.iter().position(|id| *id == c.bucket).unwrap_or_else(|| {
                ids.push(c.bucket);
                let shape =
                    self.before_call.get(&c.bucket).map_or(c.shape, |b| b.shape_for_decision(c.shape));
                advanced.push(self.advanced(c.bucket, shape, c.initial, when));
                ids.len() - 1
            });
            charges.push(BucketCharge { bucket, cost: c.cost, enforce: c.enforce, debt: c.debt });
        }
        let leased_permits =
            |id| LeasedPermits::of(&self.advanced(id, ReserveShape::default(), AbsentBucket::Full, when));
        let drafted = counts.check(take, self.dataset_origin, leased_permits, when);
        let before = advanced.clone();
        let (mut allowed, fits) = bucket::take(&mut advanced, &charges);
        if allowed && !drafted.checked.allowed {
            (allowed, advanced) = (false, before);
            take_unconditional(&mut advanced, &charges);
        }
        let counts = counts.commit(drafted, allowed, when);
        let answer = TakenCharge::commit(&mut advanced, &charges, (allowed, &fits), when).into_iter();
        let outcomes = take.outcomes(answer, &counts);
        let before = advanced.clone();
        write_off(&mut advanced, &charges);
        for (i, id) in ids.iter().enumerate() {
            let made = |(c, fits): (&BucketCharge, &bool)| allowed && *fits || c.debt.debt_max.is_some();
            let took = |pair: (&BucketCharge, &bool)| {
                pair.0.bucket == i && pair.0.cost != Tokens::ZERO && made(pair)
            };
            self.put(
                *id,
                before[i] != advanced[i] || charges.iter().zip(&fits).any(took),
                advanced[i].clone(),
            );
        }
        Taken { allowed, now: when.now, outcomes, receipt: None, used: Default::default() }
    }

    pub(super) fn prepare(
        &mut self,
        prepare: &Prepare,
        again: Option<&PrepareAgain>,
        counts: &CountModel,
        when: ClockInterval,
    ) -> Prepared {
        let (shape, initial) = prepare.reserve();
        let mut b = self.advanced(prepare.bucket, shape, initial, when);
        let in_use =
            |allowance: &Allowance| counts.in_use(prepare.bucket, allowance, self.dataset_origin, when);
        let prepared = match again {
            Some(again) => again.apply_to(&mut b, in_use, self.session, when),
            None => prepare.apply_to(&mut b, in_use, self.session, when),
        };
        self.put(prepare.bucket, true, b);
        prepared
    }

    pub(super) fn install(&mut self, install: &Install, when: ClockInterval) -> Tokens {
        let before = self.advanced(install.bucket, install.shape, install.initial, when);
        let mut b = before.clone();
        b.install(&install.lease, self.session, when);
        self.put(install.bucket, before != b, b.clone());
        b.level()
    }
}

/// The scripts' behaviour on counted limits, built on `quota::counted`.
#[derive(Default)]
pub(super) struct CountModel {
    pub(super) stored: HashMap<BucketId, CountState>,
    /// The spans of the counts that the current call has changed.
    spans: HashMap<BucketId, Micros>,
}

impl CountModel {
    pub(super) fn stored(&self) -> impl Iterator<Item = &BucketId> {
        self.stored.keys()
    }

    /// The permits in use, with the effective allowance.
    pub(super) fn in_use(
        &self,
        id: BucketId,
        allowance: &Allowance,
        dataset_origin: DatasetOrigin,
        when: ClockInterval,
    ) -> (CountState, Allowance) {
        let count = self.stored.get(&id).cloned().unwrap_or_else(|| CountState::new(CountKind::Permits));
        (count, allowance.allowing_for_data_loss(dataset_origin, when.now))
    }

    /// Checks a request's charges on counted limits. The caller commits them once the verdict is known.
    pub(super) fn check(
        &self,
        take: &Take,
        dataset_origin: DatasetOrigin,
        leased_permits: impl Fn(BucketId) -> LeasedPermits,
        when: ClockInterval,
    ) -> CheckedCounts {
        let (charged, charges) = take.indexed_counts();
        let advanced = charged.iter().map(|(id, kind, allowance)| {
            let mut count = self.stored.get(id).cloned().unwrap_or_else(|| CountState::new(*kind));
            count.advance(allowance.span, when.now);
            (
                count,
                allowance.allowing_for_data_loss(dataset_origin, when.now).with_leased(leased_permits(*id)),
            )
        });
        let advanced: Vec<_> = advanced.collect();
        let checked = counted::check(&advanced, &charges, when);
        CheckedCounts { ids: charged.iter().map(|(id, ..)| *id).collect(), charges, advanced, checked }
    }

    pub(super) fn commit(
        &mut self,
        mut draft: CheckedCounts,
        allowed: bool,
        when: ClockInterval,
    ) -> Vec<counted::CountOutcome> {
        let (outcome, changed) = draft.checked.commit(allowed, &mut draft.advanced, &draft.charges, when);
        for ((id, (count, allowance)), _) in
            draft.ids.iter().zip(draft.advanced).zip(changed).filter(|(_, changed)| *changed)
        {
            self.spans.insert(*id, allowance.span);
            self.stored.insert(*id, count);
        }
        outcome
    }

    /// Drops empty counts at the end of a call, as the scripts do.
    pub(super) fn forget(&mut self) {
        let spans = std::mem::take(&mut self.spans);
        self.stored.retain(|id, count| {
            spans.get(id).is_none_or(|span| count.keep_until(*span) != bucket::KEEP_MARGIN)
        });
    }
}

pub(super) struct CheckedCounts {
    ids: Vec<BucketId>,
    charges: Vec<counted::CountedCharge>,
    advanced: Vec<(CountState, Allowance)>,
    pub(super) checked: counted::CheckedCharges,
}
