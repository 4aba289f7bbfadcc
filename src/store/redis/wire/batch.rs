//! Encodes a batch of requests as one call, and decodes its answer.

use super::calls::SessionKeys;
use super::encoding::{AnswerReader, SHAPE_BYTES, exact, malformed, put, put_allowance, put_shape};
use super::receipts::ReceiptSteps;
use super::usage::{AnswerCopy, put_usage_charge};
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::{BucketId, DebtRule, EXACT_MAX, Initial, ReserveShape, SlotOutcome};
use crate::quota::counted::{self, Allowance, CountKind};
use crate::store::maps::BucketMap;
use crate::store::redis::clock::TimeRange;
use crate::store::redis::error::CallError;
use crate::store::redis::scripts::ScriptCall;
use crate::store::{
    CHARGES_MAX, Charge, ChargeOutcome, CountCharge, IfLate, Take, TakeCharge, Taken, TakenCharge,
};
use bytes::{BufMut, Bytes};
use std::collections::hash_map::Entry;

/// The most requests in one call.
const TAKES_MAX: usize = 128;
/// The most charges in one call. It bounds how long a call blocks Redis.
const CALL_CHARGES_MAX: usize = 512;

/// The requests of one call. The default batch accepts no charges on counted limits.
#[derive(Debug, Default)]
pub(in crate::store::redis) struct TakeBatch {
    /// The batch is for `take_counts.lua`, and also accepts charges on counted limits.
    counted: bool,
    /// A request on counted limits does more than release permits, so a full Redis must refuse the batch.
    needs_memory: bool,
    buckets: BucketMap<(u16, ReserveShape, Initial)>,
    order: Vec<BucketId>,
    shapes: Vec<u8>,
    counts: BucketMap<(u16, CountKind, Allowance)>,
    count_order: Vec<BucketId>,
    /// The counted limits for which the region may hold a lease.
    permit_leases: Vec<BucketId>,
    allowances: Vec<u8>,
    receipts: ReceiptSteps,
    usage: Vec<BucketId>,
    usage_charges: Vec<u8>,
    requests: Vec<u8>,
    layouts: Vec<RequestLayout>,
    charges: usize,
    uniformity: Uniformity,
    /// See [`Take::edition`].
    edition: u64,
    /// The only dataset that may serve the batch.
    pub dataset_id: Option<u64>,
    /// It counts usage without a receipt, which must be refunded if the answer is lost.
    pub needs_copy: bool,
}

/// Tracks whether each request is one enforced charge and no more, all with the same cost and reserve.
/// Nearly all batches do, and they get a shorter encoding.
#[derive(Debug, Default)]
enum Uniformity {
    #[default]
    Empty,
    Uniform(UniformBatch),
    Mixed,
}

/// What the charges of a uniform batch share, and the bucket of each.
#[derive(Debug)]
struct UniformBatch {
    shape: ReserveShape,
    initial: Initial,
    cost: Tokens,
    /// For each request, its bucket's index in the call.
    indexes: Vec<usize>,
    /// For each bucket, the number of its requests.
    requests: Vec<u8>,
}

const _: () = assert!(TAKES_MAX <= 255, "`requests` counts them in a byte");

impl Uniformity {
    fn add(&mut self, take: &Take, number: Option<u16>) {
        let earlier = std::mem::replace(self, Self::Mixed);
        let ([Charge::Bucket(charge)], Some(number)) = (&*take.charges, number) else { return };
        let TakeCharge { shape, initial, cost, enforce, debt, .. } = *charge;
        let has_more = !take.usage.is_empty() || take.receipt.is_some();
        if !enforce || !cost.is_positive() || debt != DebtRule::default() || has_more {
            return;
        }
        let mut batch = match earlier {
            Self::Empty => UniformBatch { shape, initial, cost, indexes: Vec::new(), requests: Vec::new() },
            Self::Uniform(batch) if (batch.shape, batch.initial, batch.cost) == (shape, initial, cost) => {
                batch
            }
            _ => return,
        };
        let index = usize::from(number.saturating_sub(1));
        batch.indexes.push(index);
        match batch.requests.get_mut(index) {
            Some(requests) => *requests += 1,
            None => batch.requests.push(1),
        }
        *self = Self::Uniform(batch);
    }
}

/// The information needed to decode the answer to a [`TakeBatch`].
#[derive(Debug)]
pub(in crate::store::redis) struct BatchLayout {
    layouts: Vec<RequestLayout>,
    uniform: Option<UniformBatch>,
}

impl BatchLayout {
    /// The number of requests.
    pub fn len(&self) -> usize {
        self.layouts.len()
    }

    #[cfg(test)]
    pub fn is_uniform(&self) -> bool {
        self.uniform.is_some()
    }
}

/// The scripts take and answer a request's token buckets first. This restores the request's order.
#[derive(Clone, Copy, Debug)]
struct RequestLayout {
    /// The number of charges on token buckets.
    buckets: u8,
    /// Bit `i` is set if charge `i` is on a counted limit.
    count_mask: u64,
    /// The same for pooled sliding limits.
    slot_mask: u64,
    has_receipt: bool,
    /// The number of counts of usage.
    usage: usize,
}

const _: () = assert!(CHARGES_MAX <= 64, "`count_mask` needs a bit for each charge");

impl TakeBatch {
    /// A batch that accepts any request.
    pub fn counted() -> Self {
        Self { counted: true, ..Self::default() }
    }

    /// Adds a request. Returns `false` if the batch is full, or describes one of the request's buckets
    /// differently, as after a policy change.
    pub fn push(&mut self, take: &Take) -> bool {
        let len = take.charges.len().max(take.usage.len());
        let full = self.layouts.len() >= TAKES_MAX || self.charges + len > CALL_CHARGES_MAX;
        if full || len > CHARGES_MAX || self.conflicts_with(take) {
            return false;
        }
        self.dataset_id = self.dataset_id.or(take.accounts.dataset_id);
        self.edition = take.edition;
        let (mut buckets, mut counts, mut count_mask, mut slot_mask, mut number) = (0, 0, 0, 0, None);
        let header = self.requests.len();
        self.requests.push(0);
        for charge in &take.charges {
            if let Charge::Bucket(charge) = charge {
                number = Some(self.put_charge(charge));
                slot_mask |= u64::from(charge.shape.slide().is_some()) << (buckets + counts);
                buckets += 1;
            } else {
                count_mask |= 1 << (buckets + counts);
                counts += 1;
            }
        }
        self.requests[header] = buckets;
        self.uniformity.add(take, number);
        if self.counted {
            self.needs_memory = self.needs_memory || !take.only_releases();
            self.requests.push(counts);
            for charge in &take.charges {
                if let Charge::Count(charge) = charge {
                    self.put_count(charge);
                }
            }
        }
        self.charges += len;
        let (has_receipt, usage) = (take.receipt.is_some(), take.usage.len());
        self.layouts.push(RequestLayout { buckets, count_mask, slot_mask, has_receipt, usage });
        let number = u16::try_from(self.layouts.len()).unwrap_or(u16::MAX);
        if let Some(step) = &take.receipt {
            self.receipts.push(number, step);
        }
        for charge in &take.usage {
            self.usage.push(charge.bucket);
            put_usage_charge(&mut self.usage_charges, number, charge);
            self.needs_copy |= charge.cost > 0 && !has_receipt && take.if_late != IfLate::Stands;
        }
        true
    }

    /// Whether adding `take` would put releases of permits and other requests into one call.
    pub fn would_mix_releases(&self, take: &Take) -> bool {
        self.counted && !self.layouts.is_empty() && self.needs_memory == take.only_releases()
    }

    /// Converts quota windows from the daemon's monotonic clock to Redis' clock: see
    /// [`Initial::on_store_clock`].
    pub fn convert_times(&mut self, clock_offset: Micros) {
        for (number, shape, initial) in self.buckets.values().filter(|(_, shape, _)| shape.is_windowed()) {
            let mut bytes = Vec::with_capacity(SHAPE_BYTES);
            put_shape(&mut bytes, *shape, initial.on_store_clock(clock_offset));
            let from = usize::from(number.saturating_sub(1)) * SHAPE_BYTES;
            if let Some(encoded) = self.shapes.get_mut(from..from + SHAPE_BYTES) {
                encoded.copy_from_slice(&bytes);
            }
        }
    }

    /// The number of requests.
    pub fn len(&self) -> usize {
        self.layouts.len()
    }

    pub fn has_usage(&self) -> bool {
        !self.usage.is_empty()
    }

    /// Redis keeps the answer at `copy`, if the batch has usage.
    pub fn into_call(
        mut self,
        session_keys: &SessionKeys,
        time_range: TimeRange,
        copy: Option<AnswerCopy>,
    ) -> (TakeScript, ScriptCall, BatchLayout) {
        let mut keys = Vec::with_capacity(self.order.len() + self.count_order.len() + 1);
        keys.push(session_keys.meta.clone());
        keys.extend(session_keys.all_suffixed(&self.order, ""));
        keys.extend(self.permit_leases.iter().map(|id| session_keys.permit_lease(id)));
        keys.extend(self.count_order.iter().map(|id| session_keys.bucket(id)));
        self.permit_leases
            .iter()
            .for_each(|_| put_shape(&mut self.shapes, ReserveShape::default(), Initial::Full));
        if !self.usage.is_empty() {
            keys.extend(copy.map(|copy| session_keys.answer_copy(copy)));
            keys.push(session_keys.unreported());
            keys.extend(session_keys.usage(&self.usage));
        }
        let (mut uniform, mut more) = (None, Vec::new());
        let script = if self.counted { TakeScript::Counts } else { TakeScript::Buckets };
        if self.counted {
            let sizes = [self.order.len(), self.permit_leases.len(), usize::from(self.needs_memory)];
            let sizes = sizes.map(|n| u16::try_from(n).unwrap_or(u16::MAX).to_le_bytes());
            let sizes = Bytes::copy_from_slice(sizes.as_flattened());
            more = vec![self.allowances.into(), sizes];
        } else if let Uniformity::Uniform(batch) = self.uniformity {
            self.shapes.truncate(SHAPE_BYTES);
            self.requests.clear();
            put(&mut self.requests, cost_on_wire(batch.cost));
            more = vec![Bytes::copy_from_slice(&batch.requests)];
            uniform = Some(batch);
        }
        if self.counted || !self.receipts.is_empty() || !self.usage.is_empty() {
            // Both scripts find receipts and usage in the same arguments.
            more.resize(2, Bytes::new());
            more.push(self.receipts.into_arg(session_keys, &mut keys));
        }
        if !self.usage.is_empty() {
            let size = u16::try_from(self.usage.len()).unwrap_or(u16::MAX);
            more.push([&size.to_le_bytes()[..], &self.usage_charges].concat().into());
            more.extend(copy.map(|copy| Bytes::copy_from_slice(&copy.call)));
        }
        let mut call = session_keys.call(time_range, keys, self.shapes, self.requests);
        call.args.extend(more);
        if self.edition != 0 {
            call.args[0] = session_keys.under_edition(self.edition);
        }
        (script, call, BatchLayout { layouts: self.layouts, uniform })
    }

    fn conflicts_with(&self, take: &Take) -> bool {
        let data = take.accounts.dataset_id;
        let conflicts = |charge: &Charge| match charge {
            Charge::Bucket(c) => {
                // A quota's account may have opened more between the two requests.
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
        let other_edition = take.edition != self.edition && !self.layouts.is_empty();
        other
            || other_edition
            || take.receipt.as_ref().is_some_and(|step| !self.receipts.accepts(step))
            || take.charges.iter().any(conflicts)
    }

    /// Returns the number of the charge's bucket, counted from 1.
    fn put_charge(&mut self, charge: &TakeCharge) -> u16 {
        let next = u16::try_from(self.order.len() + 1).unwrap_or(u16::MAX);
        let number = match self.buckets.entry(charge.bucket) {
            Entry::Occupied(mut earlier) => {
                let (number, shape, _) = earlier.get_mut();
                shape.cap = shape.cap.max(charge.shape.cap);
                *number
            }
            Entry::Vacant(new) => {
                new.insert((next, charge.shape, charge.initial));
                self.order.push(charge.bucket);
                put_shape(&mut self.shapes, charge.shape, charge.initial);
                next
            }
        };
        let (debt, has_debt) = (charge.debt, charge.debt != DebtRule::default());
        self.requests.put_u16_le(number);
        self.requests.push(flags(charge.enforce, has_debt));
        put(&mut self.requests, cost_on_wire(charge.cost));
        if has_debt {
            let condition = if charge.cost < Tokens::ZERO { debt.refund_age.0 } else { debt.must_leave.0 };
            put(&mut self.requests, condition.clamp(-EXACT_MAX, EXACT_MAX));
            put(&mut self.requests, debt.debt_max.map_or(-1, |debt_max| exact(debt_max.0)));
        }
        number
    }

    fn put_count(&mut self, charge: &CountCharge) {
        let next = u16::try_from(self.count_order.len() + 1).unwrap_or(u16::MAX);
        let number = match self.counts.entry(charge.bucket) {
            Entry::Occupied(earlier) => earlier.get().0,
            Entry::Vacant(new) => {
                new.insert((next, charge.kind, charge.allowance));
                self.count_order.push(charge.bucket);
                put_allowance(&mut self.allowances, charge.kind, &charge.allowance);
                self.permit_leases.extend(charge.allowance.leased.map(|_| charge.bucket));
                next
            }
        };
        let (action, permit) = charge.action.script_args();
        self.requests.put_u16_le(number);
        self.requests.push(flags(charge.enforce, charge.debt_max.is_some()));
        self.requests.push(action);
        put(&mut self.requests, counted::whole_cost(charge.cost));
        self.requests.extend_from_slice(permit.map_or(&[], |permit| &permit.0[..]));
        if let Some(debt_max) = charge.debt_max {
            put(&mut self.requests, exact(counted::whole_cost(debt_max)));
        }
    }
}

/// A charge's flags: 1 if it is enforced, plus 2 if debt fields follow.
fn flags(enforce: bool, has_debt: bool) -> u8 {
    u8::from(enforce) | u8::from(has_debt) << 1
}

/// The script that runs a [`TakeBatch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store::redis) enum TakeScript {
    /// `take.lua`
    Buckets,
    /// `take_counts.lua`
    Counts,
}

/// Decodes the answer to a batch, in the order of its requests.
pub(in crate::store::redis) fn decode_take(
    answer: Bytes,
    layout: &BatchLayout,
) -> Result<Vec<Taken>, CallError> {
    let mut reader = AnswerReader::open(answer)?;
    if let Some(batch) = &layout.uniform {
        return decode_uniform_take(reader, batch);
    }
    let now = Micros(reader.number()?);
    let one =
        |&RequestLayout { buckets, mut count_mask, mut slot_mask, has_receipt, usage }: &RequestLayout| {
            let allowed = reader.is_one()?;
            let mut outcomes = Vec::with_capacity(usize::from(buckets));
            for _ in 0..buckets {
                outcomes.push(ChargeOutcome::Bucket(reader.charge()?));
            }
            while count_mask != 0 {
                let outcome = counted::CountOutcome {
                    fits: reader.is_one()?,
                    remaining: reader.number()?,
                    used: reader.number()?,
                    wait: Some(Micros(reader.number()?)).filter(|wait| *wait >= Micros::ZERO),
                    reset: Micros(reader.number()?),
                    lifetime: Micros(reader.number()?),
                };
                outcomes.insert(count_mask.trailing_zeros() as usize, ChargeOutcome::Count(outcome));
                count_mask &= count_mask - 1;
            }
            while slot_mask != 0 {
                let times = reader.slot_times()?;
                if let Some(ChargeOutcome::Bucket(charge)) =
                    outcomes.get_mut(slot_mask.trailing_zeros() as usize)
                {
                    charge.slots = SlotOutcome { not_refunded: Tokens(reader.number()?), ..times };
                }
                slot_mask &= slot_mask - 1;
            }
            let taken = Taken { allowed, now, outcomes, receipt: None, used: Default::default() };
            let taken = if has_receipt { taken.with_receipt(reader.receipt()?) } else { taken };
            Ok(Taken { used: (0..usage).map(|_| reader.number()).collect::<Result<_, _>>()?, ..taken })
        };
    layout.layouts.iter().map(one).collect()
}

/// Decodes the answer to a uniform batch. It holds each bucket as the call found it, and the requests'
/// outcomes follow from that.
fn decode_uniform_take(mut reader: AnswerReader, batch: &UniformBatch) -> Result<Vec<Taken>, CallError> {
    let now = Micros(reader.number()?);
    let found = |_| Ok((Tokens(reader.number()?), Rate(reader.number()?), Tokens(reader.number()?)));
    let mut buckets = (0..batch.requests.len()).map(found).collect::<Result<Vec<_>, CallError>>()?;
    let logs = if batch.shape.slide().is_some() { buckets.len() } else { 0 };
    let logs = (0..logs).map(|_| reader.slot_times()).collect::<Result<Vec<_>, _>>()?;
    let take = |index: &usize| {
        let (level, rate, cap) = buckets.get_mut(*index).ok_or_else(malformed)?;
        let fits = batch.cost <= *level;
        let mut slots = logs.get(*index).copied().unwrap_or_default();
        if fits {
            slots.until_fits = Micros::ZERO;
            *level -= batch.cost;
        }
        let charge = TakenCharge { fits, level: *level, rate: *rate, cap: *cap, slots };
        Ok(Taken {
            allowed: fits,
            now,
            outcomes: vec![ChargeOutcome::Bucket(charge)],
            receipt: None,
            used: Default::default(),
        })
    };
    batch.indexes.iter().map(take).collect()
}

/// A cost of 2^53 is exact in a double, and exceeds any capacity. A refund of twice that is exact too, being
/// even, and fills a quota's bucket from any debt.
fn cost_on_wire(cost: Tokens) -> i64 {
    cost.0.clamp(-2 * EXACT_MAX, EXACT_MAX + 1)
}
