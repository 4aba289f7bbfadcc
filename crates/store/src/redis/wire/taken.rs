//! Decodes the answer of `take.lua`, the script that decides a batch of requests.
//!
//! A *counted limit* is a sliding-window counter or log, or a concurrency limit (*permits*). A *receipt* is
//! the store's record of a request's idempotency id.

use super::encoding::{AnswerReader, malformed};
use crate::redis::error::CallError;
use crate::{CHARGES_MAX, Charge, ChargeOutcome, Take, Taken, TakenCharge};
use bytes::{Buf as _, Bytes};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::SlotOutcome;
use quorate_quota::counted::CountOutcome;
use serde::{Deserialize, Serialize};

/// Values of a request's verdict byte. After `ALL_FIT`, no flags follow for the request's charges.
const DENIED: u8 = 0;
const ALL_FIT: u8 = 2;

/// What is needed to decode the answer to a [`TakeBatch`](super::TakeBatch).
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::redis) struct BatchLayout {
    pub(super) requests: Vec<RequestLayout>,
    /// For each charge on a bucket, the bucket's index in the call.
    pub(super) charged: Vec<u16>,
    /// The number of buckets in the call, including those that hold the leases of concurrency limits.
    pub(super) buckets: usize,
}

impl BatchLayout {
    /// The number of requests.
    pub fn len(&self) -> usize {
        self.requests.len()
    }
}

/// The kinds of one request's charges. The script answers the charges on token buckets first, so decoding
/// needs this to restore the request's order.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct RequestLayout {
    /// The number of charges on buckets.
    pub buckets: u8,
    /// Bit `i` is set if charge `i` is on a counted limit.
    pub count_mask: u64,
    /// Bit `i` is set if charge `i` is on a pooled sliding limit.
    slot_mask: u64,
    pub has_receipt: bool,
    /// The number of charges of usage.
    pub usage: u8,
}

const _: () = assert!(CHARGES_MAX <= 64, "the masks need a bit for each charge");

impl RequestLayout {
    pub fn of(take: &Take) -> Self {
        let (has_receipt, usage) =
            (take.receipt.is_some(), u8::try_from(take.usage.len()).unwrap_or(u8::MAX));
        let mut layout = Self { buckets: 0, count_mask: 0, slot_mask: 0, has_receipt, usage };
        for (i, charge) in take.charges.iter().enumerate() {
            match charge {
                Charge::Bucket(charge) => {
                    layout.buckets += 1;
                    layout.slot_mask |= u64::from(charge.shape.slide().is_some()) << i;
                }
                Charge::Count(_) => layout.count_mask |= 1 << i,
            }
        }
        layout
    }
}

/// Whether the script has found that it may not use `SETRANGE`.
pub(in crate::redis) fn lacks_setrange(answer: &[u8]) -> bool {
    matches!(answer, [b'K', _, _, 1 | 5, ..])
}

/// Whether the script has found no receipts in the format of older releases, which had one key each.
pub(in crate::redis) fn lacks_legacy_receipt_keys(answer: &[u8]) -> bool {
    matches!(answer, [b'K', _, _, 4..=6, ..])
}

/// Whether Redis has stored the call's sequence number. If not, the call has changed nothing.
pub(in crate::redis) fn is_numbered(answer: &[u8]) -> bool {
    matches!(answer, [b'K', _, _, 0 | 1 | 4 | 5, ..])
}

/// Decodes the answer to a batch, in the order of its requests.
pub(in crate::redis) fn decode_take(answer: Bytes, layout: &BatchLayout) -> Result<Vec<Taken>, CallError> {
    let mut numbers = AnswerReader::open(answer)?;
    let flag_count =
        numbers.0.try_get_u16_le().ok().map(usize::from).filter(|count| *count <= numbers.0.len());
    let mut flags = AnswerReader(numbers.0.split_to(flag_count.ok_or_else(malformed)?));
    // See `lacks_setrange`, `lacks_legacy_receipt_keys` and `is_numbered`.
    flags.byte()?;
    let now = Micros(numbers.number()?);
    let mut buckets = Vec::with_capacity(layout.buckets);
    for _ in 0..layout.buckets {
        buckets.push((Rate(numbers.number()?), Tokens(numbers.number()?)));
    }
    let mut answer = TakenReader { flags, numbers, now, buckets, charged: layout.charged.iter() };
    let mut taken = Vec::with_capacity(layout.len());
    for request in &layout.requests {
        taken.push(answer.request(*request)?);
    }
    Ok(taken)
}

/// A cursor over the undecoded rest of a batch's answer.
struct TakenReader<'a> {
    flags: AnswerReader,
    numbers: AnswerReader,
    now: Micros,
    buckets: Vec<(Rate, Tokens)>,
    charged: std::slice::Iter<'a, u16>,
}

impl TakenReader<'_> {
    fn request(&mut self, layout: RequestLayout) -> Result<Taken, CallError> {
        let verdict = self.flags.byte()?;
        let mut outcomes = Vec::with_capacity(usize::from(layout.buckets));
        for _ in 0..layout.buckets {
            let bucket = self.charged.next().and_then(|index| self.buckets.get(usize::from(*index)));
            let (rate, cap) = *bucket.ok_or_else(malformed)?;
            let (fits, level) = (verdict == ALL_FIT || self.flags.flag()?, Tokens(self.numbers.number()?));
            let charge = TakenCharge { fits, level, rate, cap, ..TakenCharge::default() };
            outcomes.push(ChargeOutcome::Bucket(charge));
        }
        for place in places(layout.count_mask) {
            outcomes.insert(place, ChargeOutcome::Count(self.count()?));
        }
        let mut taken = Taken { allowed: verdict != DENIED, now: self.now, outcomes, ..Taken::default() };
        if layout.has_receipt {
            taken = taken.with_receipt(self.numbers.receipt(self.flags.byte()?)?);
        }
        taken.used = (0..layout.usage).map(|_| self.numbers.number()).collect::<Result<_, _>>()?;
        for place in places(layout.slot_mask) {
            let slots = self.slots()?;
            if let Some(ChargeOutcome::Bucket(charge)) = taken.outcomes.get_mut(place) {
                charge.slots = slots;
            }
        }
        Ok(taken)
    }

    fn count(&mut self) -> Result<CountOutcome, CallError> {
        let numbers = &mut self.numbers;
        let outcome = CountOutcome {
            fits: numbers.number_as_flag()?,
            remaining: numbers.number()?,
            used: numbers.number()?,
            wait: Some(Micros(numbers.number()?)).filter(|wait| *wait >= Micros::ZERO),
            reset: Micros(numbers.number()?),
            ..CountOutcome::default()
        };
        // One number holds either the lifetime of permits or, negated, the part of a refund that was not
        // applied.
        let last = numbers.number()?;
        Ok(CountOutcome {
            lifetime: Micros(last.max(0)),
            not_refunded: last.saturating_neg().max(0),
            ..outcome
        })
    }

    fn slots(&mut self) -> Result<SlotOutcome, CallError> {
        let (next_free, lacking) = (Micros(self.numbers.number()?), Micros(self.numbers.number()?));
        Ok(SlotOutcome::new(next_free, lacking, Tokens(self.numbers.number()?)))
    }
}

/// The indexes of the bits that are set, lowest first.
fn places(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let place = (mask != 0).then_some(mask.trailing_zeros() as usize);
        mask &= mask.wrapping_sub(1);
        place
    })
}
