//! Encodes a batch of requests as one call of `take.lua`.
//!
//! A *counted limit* is a sliding-window counter or log, or a concurrency limit (*permits*). A bucket's
//! *shape* is its encoded *reserve*: the part of its limit that the region may spend without a lease. A
//! *receipt* is the store's record of a request's idempotency id. A *usage count* is the total that one
//! bucket has been charged in one window, for billing.

use super::calls::SessionKeys;
use super::encoding::{SHAPE_BYTES, exact, put, put_allowance, put_shape};
use super::histories::BatchReserveHistories;
use super::membership::with_sequence;
use super::receipts::ReceiptSteps;
use super::taken::{BatchLayout, RequestLayout};
use super::usage::{AnswerCopy, BatchUsage, usage_rule};
use crate::maps::BucketMap;
use crate::redis::clock::TimeRange;
use crate::redis::scripts::ScriptCall;
use crate::resend::SequenceNumber;
use crate::{CHARGES_MAX, Charge, CountCharge, LateAnswerRule, Take, TakeCharge, UsageCharge};
use bytes::{BufMut, Bytes};
use fred::types::Key;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, EXACT_MAX, Overdraw, ReserveShape};
use quorate_quota::counted::{self, Allowance, CountAction, CountKind};
use std::collections::hash_map::Entry;

/// The most requests in one call.
pub(in crate::redis) const TAKES_MAX: usize = 128;
/// The most charges in one call. It bounds how long a call blocks Redis.
const CALL_CHARGES_MAX: usize = 512;
/// Flags that are added to the number of a request's charges. `WITH_STEP` says that the request has an
/// operation on a receipt, and `UNUSUAL` that it cannot take the fast path. See `take.lua`.
const WITH_STEP: i64 = 256;
const UNUSUAL: i64 = 512;
/// Packs a charge's flags (its *rule*) and the index of its key into one number: the rule is multiplied by
/// this, and added to the index.
const PER_RULE: i64 = 4_096;
/// The index in Lua's `KEYS` of the first bucket. The key that records the buckets' owner precedes it.
const FIRST_KEY: u16 = 2;

const _: () = assert!(2 * CHARGES_MAX < 256 && 2 * CALL_CHARGES_MAX + 2 < 4_096, "the sums are unambiguous");

/// The requests of one call. The default batch accepts no charges on counted limits.
#[derive(Debug, Default)]
pub(in crate::redis) struct TakeBatch {
    /// The batch is for `take_counts.lua`, and also accepts charges on counted limits.
    counted: bool,
    /// Some request of a batch with counted limits does more than release permits, so a Redis that is out of
    /// memory must refuse the batch.
    needs_memory: bool,
    /// The token buckets, each with its index in `bucket_ids`, its reserve, and its level if absent.
    buckets: BucketMap<(u16, ReserveShape, AbsentBucket)>,
    bucket_ids: Vec<BucketId>,
    shapes: Vec<u8>,
    histories: BatchReserveHistories,
    counts: BucketMap<(u16, CountKind, Allowance)>,
    count_ids: Vec<BucketId>,
    /// The concurrency limits for which the region may hold a lease.
    permit_leases: Vec<BucketId>,
    allowances: Vec<u8>,
    /// The encoded charges on counted limits.
    count_charges: Vec<u8>,
    receipts: ReceiptSteps,
    usage: BatchUsage,
    /// The encoded charges on token buckets and on counts of usage.
    requests: Vec<i64>,
    /// The positions in `requests` of the charges of usage. Until the call is encoded, their key indexes
    /// count from the first usage count's key.
    usage_positions: Vec<usize>,
    layout: BatchLayout,
    charges: usize,
    /// On a replica daemon: the version of the policies that the requests follow. See [`Take::edition`].
    edition: u64,
    /// The id of the only dataset (Redis' data since it was last empty) that may serve the batch.
    pub dataset_id: Option<u64>,
    /// Redis must keep a copy of the answer. The batch counts usage without a receipt, which must be refunded
    /// if the answer is lost.
    needs_answer_copy: bool,
}

/// The inputs of a call other than its requests.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::redis) struct CallOptions<'a> {
    /// The key of the daemon's sequence numbers, and this call's number.
    pub sequence: Option<(&'a Key, SequenceNumber)>,
    /// Where Redis is to keep a copy of the answer, if the batch has usage.
    pub copy: Option<AnswerCopy>,
    /// The server has refused `SETRANGE`, so whole values are written.
    pub lacks_setrange: bool,
    /// The server has no receipts in the old format with one key each, so the call leaves out those keys.
    pub lacks_legacy_receipt_keys: bool,
}

impl TakeBatch {
    /// An empty batch that also accepts charges on counted limits.
    pub fn counted() -> Self {
        Self { counted: true, ..Self::default() }
    }

    /// Reserves capacity for `count` requests like `take`.
    pub fn reserve(&mut self, take: &Take, count: usize) {
        let [charges, usage] =
            [take.charges.len(), take.usage.len()].map(|each| (count * each).min(CALL_CHARGES_MAX));
        self.buckets.reserve(charges);
        self.bucket_ids.reserve(charges);
        self.shapes.reserve(charges * SHAPE_BYTES);
        self.requests.reserve(count + 2 * (charges + usage));
        self.usage_positions.reserve(usage);
        self.usage.reserve(usage);
        self.receipts.reserve(count * usize::from(take.receipt.is_some()));
        self.layout.requests.reserve(count);
        self.layout.charged.reserve(charges);
    }

    /// Adds a request. Returns `false` if the batch is full, or describes one of the request's buckets
    /// differently, as after a policy change.
    pub fn push(&mut self, take: &Take) -> bool {
        let len = take.charges.len().max(take.usage.len());
        let full = self.layout.requests.len() >= TAKES_MAX || self.charges + len > CALL_CHARGES_MAX;
        if full || len > CHARGES_MAX || self.conflicts_with(take) {
            return false;
        }
        self.dataset_id = self.dataset_id.or(take.accounts.dataset_id);
        self.edition = take.edition;
        self.charges += len;
        let layout = RequestLayout::of(take);
        let (header, earlier) = (self.requests.len(), self.layout.charged.len());
        self.requests.push(0);
        let mut is_usual = !self.counted;
        for charge in take.charges.iter().filter_map(Charge::as_bucket) {
            let index = self.index_of(charge);
            is_usual &= self.put_charge(index, charge) && !self.layout.charged[earlier..].contains(&index);
            self.layout.charged.push(index);
        }
        for (bucket, history) in &take.histories {
            if let Some((index, ..)) = self.buckets.get(bucket) {
                self.histories.add(*index, history);
            }
        }
        for charge in &take.usage {
            is_usual &= self.put_usage(charge);
            self.needs_answer_copy |=
                charge.cost > 0 && !layout.has_receipt && take.if_late != LateAnswerRule::Stands;
        }
        self.requests[header] = i64::from(layout.buckets)
            + i64::from(layout.usage)
            + if layout.has_receipt { WITH_STEP } else { 0 }
            + if is_usual { 0 } else { UNUSUAL };
        if self.counted {
            self.needs_memory = self.needs_memory || !take.only_releases();
            self.count_charges.push(u8::try_from(layout.count_mask.count_ones()).unwrap_or(u8::MAX));
            for charge in &take.charges {
                if let Charge::Count(charge) = charge {
                    self.put_count(charge);
                }
            }
        }
        if let Some(step) = &take.receipt {
            self.receipts.push(step);
        }
        self.layout.requests.push(layout);
        true
    }

    /// Whether adding `take` would put releases of permits and other requests into one call.
    pub fn would_mix_releases(&self, take: &Take) -> bool {
        self.counted && !self.layout.requests.is_empty() && self.needs_memory == take.only_releases()
    }

    /// Converts the times of quota windows and of limit changes from the daemon's monotonic clock to Redis'
    /// clock: see [`AbsentBucket::on_store_clock`].
    pub fn convert_times(&mut self, clock_offset: Micros) {
        self.histories.convert_times(clock_offset);
        let mut bytes = Vec::new();
        for (index, shape, initial) in self.buckets.values() {
            if !shape.is_windowed() && !matches!(initial, AbsentBucket::Changed(_)) {
                continue;
            }
            bytes.clear();
            put_shape(&mut bytes, *shape, initial.on_store_clock(clock_offset));
            let from = usize::from(*index) * SHAPE_BYTES;
            if let Some(encoded) = self.shapes.get_mut(from..from + SHAPE_BYTES) {
                encoded.copy_from_slice(&bytes);
            }
        }
    }

    /// The number of requests.
    pub fn len(&self) -> usize {
        self.layout.requests.len()
    }

    /// Makes Redis keep a copy of the answer if the batch has usage. The copy shows whether a refund has run.
    pub fn keep_copy_of_answer(&mut self) {
        self.needs_answer_copy = self.has_usage();
    }

    /// Whether Redis must keep a copy of the answer, in case the answer is lost.
    pub fn needs_answer_copy(&self) -> bool {
        self.needs_answer_copy
    }

    pub fn has_usage(&self) -> bool {
        self.usage.len() > 0
    }

    pub fn into_call(
        mut self,
        session_keys: &SessionKeys,
        time_range: TimeRange,
        options: CallOptions<'_>,
    ) -> (TakeScript, ScriptCall, BatchLayout) {
        let copy = options.copy.filter(|_| self.has_usage());
        let keys = self.keys(session_keys, CallOptions { copy, ..options });
        let requests = self.encoded_requests(options);
        for _ in &self.permit_leases {
            put_shape(&mut self.shapes, ReserveShape::default(), AbsentBucket::Full);
        }
        // If all shapes are equal, send only one.
        if self.shapes.get(SHAPE_BYTES..).is_some_and(|rest| self.shapes.starts_with(rest)) {
            self.shapes.truncate(SHAPE_BYTES);
        }
        let mut call = session_keys.call(time_range, keys, self.shapes, requests);
        if let Some((_, sequence)) = options.sequence {
            call.args[1] = with_sequence(&call.args[1], Some(sequence), &[]);
        }
        if self.edition != 0 {
            call.args[0] = session_keys.under_edition(self.edition);
        }
        let key_of = |bucket: &BucketId| self.buckets.get(bucket).map(|(index, ..)| index + FIRST_KEY);
        let copy = copy.map_or_else(Vec::new, |copy| copy.call.to_vec());
        let more = [
            self.allowances,
            self.count_charges,
            self.receipts.into_arg(),
            self.usage.into_arg(key_of),
            copy,
            self.histories.into_arg(self.bucket_ids.len()).unwrap_or_default(),
        ];
        let needed = more.iter().rposition(|arg| !arg.is_empty()).map_or(0, |last| last + 1);
        call.args.extend(more.into_iter().take(needed).map(Bytes::from));
        self.layout.buckets = self.bucket_ids.len() + self.permit_leases.len();
        (if self.counted { TakeScript::Counts } else { TakeScript::Buckets }, call, self.layout)
    }

    fn keys(&self, session: &SessionKeys, options: CallOptions<'_>) -> Vec<Key> {
        let most =
            self.bucket_ids.len() + 2 * (self.count_ids.len() + self.receipts.len()) + self.usage.len() + 6;
        let mut keys = Vec::with_capacity(most);
        keys.push(session.meta.clone());
        keys.extend(session.all_suffixed(&self.bucket_ids, ""));
        keys.extend(self.permit_leases.iter().map(|id| session.permit_lease(id)));
        keys.extend(session.usage(self.usage.buckets()));
        self.receipts.push_pages(session, &mut keys);
        keys.extend(options.sequence.map(|(numbers, _)| numbers.clone()));
        keys.extend(self.count_ids.iter().map(|id| session.bucket(id)));
        self.receipts.push_report_ids(session, &mut keys);
        keys.extend(self.has_usage().then(|| session.unreported()));
        keys.extend(options.copy.map(|copy| session.answer_copy(copy)));
        if !options.lacks_legacy_receipt_keys {
            keys.extend(self.receipts.own_keys(session));
        }
        keys
    }

    fn encoded_requests(&mut self, options: CallOptions<'_>) -> Vec<u8> {
        let [buckets, leases, usage, steps] =
            [self.bucket_ids.len(), self.permit_leases.len(), self.usage.len(), self.receipts.len()]
                .map(|count| i64::try_from(count).unwrap_or(0));
        for place in &self.usage_positions {
            self.requests[*place] += i64::from(FIRST_KEY) + buckets + leases;
        }
        let (may_patch, own_keys) =
            (!options.lacks_setrange, if options.lacks_legacy_receipt_keys { 0 } else { steps });
        let head = [buckets, leases, usage, steps, may_patch.into(), self.needs_memory.into(), own_keys];
        let mut encoded = Vec::with_capacity(8 * (head.len() + self.requests.len()));
        head.iter().chain(&self.requests).for_each(|number| put(&mut encoded, *number));
        encoded
    }

    fn conflicts_with(&self, take: &Take) -> bool {
        let data = take.accounts.dataset_id;
        let conflicts = |charge: &Charge| match charge {
            Charge::Bucket(c) => {
                // A `split` quota's capacity in the store may have grown between the two requests.
                let grows =
                    |shape: &ReserveShape| data.is_some() && shape.is_windowed() && c.shape.is_windowed();
                let earlier = self.buckets.get(&c.bucket);
                earlier.is_some_and(|(_, shape, initial)| {
                    *initial != c.initial || *shape != c.shape && !grows(shape)
                })
            }
            Charge::Count(_) if !self.counted => true,
            Charge::Count(c) => {
                let earlier = self.counts.get(&c.bucket);
                earlier.is_some_and(|(_, kind, allowance)| (*kind, *allowance) != (c.kind, c.allowance))
            }
        };
        let other = data.is_some() && self.dataset_id.is_some() && data != self.dataset_id;
        let other_edition = take.edition != self.edition && !self.layout.requests.is_empty();
        other
            || other_edition
            || take.receipt.as_ref().is_some_and(|step| !self.receipts.accepts(step))
            || take.charges.iter().any(conflicts)
    }

    /// The index in the batch of the charge's bucket. Adds the bucket if it is new.
    fn index_of(&mut self, charge: &TakeCharge) -> u16 {
        let next = u16::try_from(self.bucket_ids.len()).unwrap_or(u16::MAX);
        match self.buckets.entry(charge.bucket) {
            Entry::Occupied(mut earlier) => {
                let (index, shape, _) = earlier.get_mut();
                shape.cap = shape.cap.max(charge.shape.cap);
                *index
            }
            Entry::Vacant(new) => {
                new.insert((next, charge.shape, charge.initial));
                self.bucket_ids.push(charge.bucket);
                put_shape(&mut self.shapes, charge.shape, charge.initial);
                next
            }
        }
    }

    /// Encodes a charge on a bucket. Returns whether it qualifies for the fast path of `take.lua`.
    fn put_charge(&mut self, index: u16, charge: &TakeCharge) -> bool {
        let (debt, is_refund) = (charge.debt, charge.cost < Tokens::ZERO);
        let (condition, usual) = match is_refund {
            true => (debt.refund_age.0, 0),
            false => (debt.must_leave.0, charge.shape.clamped().overdraft.0),
        };
        let overdraw = debt.overdraw.filter(|_| !is_refund);
        let has_debt = condition != usual || debt.debt_max.is_some();
        let rule = i64::from(!charge.enforce)
            + 2 * i64::from(has_debt)
            + 4 * i64::from(overdraw.is_some())
            + 8 * i64::from(debt.spent_min.is_some());
        self.requests.extend([i64::from(index + FIRST_KEY) + PER_RULE * rule, cost_on_wire(charge.cost)]);
        if let Some(least) = debt.spent_min {
            self.requests.push(least.0.clamp(-EXACT_MAX, EXACT_MAX));
        }
        if let Some(Overdraw { tokens, beside_cap }) = overdraw {
            self.requests.extend([exact(tokens.0), exact(beside_cap.0)]);
        }
        if has_debt {
            let debt_max = debt.debt_max.map_or(-1, |debt_max| exact(debt_max.0));
            self.requests.extend([condition.clamp(-EXACT_MAX, EXACT_MAX), debt_max]);
        }
        rule == 0 && charge.cost.is_positive()
    }

    /// Encodes a charge of usage. Returns whether it qualifies for the fast path of `take.lua`.
    fn put_usage(&mut self, charge: &UsageCharge) -> bool {
        let (rule, least) = usage_rule(charge);
        self.usage_positions.push(self.requests.len());
        let key = i64::from(self.usage.index_of(charge));
        self.requests.extend([key + PER_RULE * rule, charge.cost.saturating_neg()]);
        self.requests.extend(least);
        rule == 0 && charge.cost > 0
    }

    fn put_count(&mut self, charge: &CountCharge) {
        let next = u16::try_from(self.count_ids.len() + 1).unwrap_or(u16::MAX);
        let number = match self.counts.entry(charge.bucket) {
            Entry::Occupied(earlier) => earlier.get().0,
            Entry::Vacant(new) => {
                new.insert((next, charge.kind, charge.allowance));
                self.count_ids.push(charge.bucket);
                put_allowance(&mut self.allowances, charge.kind, &charge.allowance);
                self.permit_leases.extend(charge.allowance.leased.map(|_| charge.bucket));
                next
            }
        };
        let (action, permit) = charge.action.script_args();
        self.count_charges.put_u16_le(number);
        self.count_charges.push(u8::from(charge.enforce) | u8::from(charge.debt_max.is_some()) << 1);
        self.count_charges.push(action);
        put(&mut self.count_charges, counted::whole_cost(charge.cost));
        self.count_charges.extend_from_slice(permit.map_or(&[], |permit| &permit.0[..]));
        if let CountAction::Reinstate(_, lifetime) = charge.action {
            put(&mut self.count_charges, exact(lifetime.0));
        }
        if let Some(debt_max) = charge.debt_max {
            put(&mut self.count_charges, exact(counted::whole_cost(debt_max)));
        }
    }
}

/// The script that runs a [`TakeBatch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::redis) enum TakeScript {
    /// `take.lua`, for token buckets only.
    Buckets,
    /// `take.lua` with `take_counts.lua`, which adds counted limits.
    Counts,
}

/// Clamps a cost to what a double holds exactly. A cost of 2^53 exceeds any capacity. A refund of twice that
/// is exact too, being even, and fills a quota's bucket from any debt.
fn cost_on_wire(cost: Tokens) -> i64 {
    cost.0.clamp(-2 * EXACT_MAX, EXACT_MAX + 1)
}
