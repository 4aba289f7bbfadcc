//! The keys, arguments and answers of `receipts.lua`.
//!
//! A *receipt* is the store's record of a request's idempotency id. A *step* is one request's operation on
//! its receipt. Redis packs receipts into strings called *pages*, and a *tally* key counts how much capacity
//! they use.

use super::calls::SessionKeys;
use super::encoding::{AnswerReader, exact, exact_u64, malformed, put};
use crate::redis::clock::TimeRange;
use crate::redis::error::CallError;
use crate::redis::scripts::ScriptCall;
use crate::{FoundReceipt, ReceiptId, ReceiptLimits, ReceiptOutcome, ReceiptRetention, ReceiptStep};
use bytes::{BufMut as _, Bytes, BytesMut};
use fred::types::Key;
use itoa::Integer as _;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use std::num::NonZeroU32;

/// A flag in a step's action byte: the receipt is [kept only briefly](ReceiptRetention::Briefly).
const BRIEF: u8 = 8;
/// A flag in a step's action byte: an earlier step of the call uses the same page, and so may have changed
/// it.
const SAME_PAGE: u8 = 16;
/// A flag in a step's action byte: the step [applies even if its receipt has
/// expired](ReceiptRetention::MayHaveExpired).
const MAY_HAVE_EXPIRED: u8 = 32;
/// The length of an encoded step.
const STEP_BYTES: usize = 43;

/// The operations on receipts in one call.
#[derive(Debug, Default)]
pub(super) struct ReceiptSteps {
    /// The receipts' lifetime and capacity, from the first step. The other steps may differ only in `max`.
    limits: Option<ReceiptLimits>,
    ids: Vec<ReceiptId>,
    /// For each step, the number of the page that holds its receipt.
    pages: Vec<u32>,
    /// The indices of the steps whose ids are [kept for a day](ReceiptRetention::ForADay).
    report_id_steps: Vec<usize>,
    encoded: Vec<u8>,
}

impl ReceiptSteps {
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    pub fn accepts(&self, step: &ReceiptStep) -> bool {
        self.limits.is_none_or(|first| first == ReceiptLimits { max: first.max, ..step.limits })
    }

    pub fn reserve(&mut self, steps: usize) {
        self.ids.reserve(steps);
        self.pages.reserve(steps);
        self.encoded.reserve(if steps > 0 { (steps + 1) * STEP_BYTES } else { 0 });
    }

    pub fn push(&mut self, step: &ReceiptStep) {
        let (to, limits) = (&mut self.encoded, step.limits);
        if self.limits.is_none() {
            self.limits = Some(limits);
            put(to, exact(limits.lifetime.0));
            put(to, limits.pages.get().into());
        }
        let page = page_selector(step.id) % limits.pages;
        let same_page = if self.pages.contains(&page) { SAME_PAGE } else { 0 };
        if step.kept == ReceiptRetention::ForADay {
            self.report_id_steps.push(self.ids.len());
        }
        self.ids.push(step.id);
        self.pages.push(page);
        let kept = match step.kept {
            ReceiptRetention::AsUsual | ReceiptRetention::ForADay => 0,
            ReceiptRetention::Briefly => BRIEF,
            ReceiptRetention::MayHaveExpired => MAY_HAVE_EXPIRED,
        };
        to.push(step.action as u8 | kept | same_page);
        put(to, exact_u64(limits.max));
        to.extend_from_slice(&step.id.0[..7]);
        to.put_int_le(exact(step.windows_at.0), 7);
        to.extend_from_slice(&step.digest);
        to.put_u32_le(page_selector(step.id));
    }

    /// Appends the keys that count the shard's receipts, and the key of each step's page.
    pub fn push_pages(&self, session: &SessionKeys, keys: &mut Vec<Key>) {
        if let Some(ReceiptLimits { pages, .. }) = self.limits {
            keys.extend([session.receipt_tally(), Key::from(format!("{}receipts", session.prefix))]);
            keys.extend(session.pages(pages, &self.pages));
        }
    }

    /// The keys under which older releases stored these receipts, one key for each.
    pub fn own_keys(&self, session: &SessionKeys) -> impl Iterator<Item = Key> + use<> {
        session.all_suffixed(&self.ids.iter().map(|id| BucketId(id.0)).collect::<Vec<_>>(), "r")
    }

    /// Appends the keys that `report_ids.lua` uses to remember the ids of usage reports for a day.
    pub fn push_report_ids(&self, session: &SessionKeys, keys: &mut Vec<Key>) {
        let Some(pages) = self.limits.map(ReceiptLimits::pages_of_report_ids) else { return };
        let numbers = self.report_id_steps.iter().map(|step| page_selector(self.ids[*step]) % pages);
        keys.extend(numbers.map(|number| Key::from(format!("{}idsday{pages}:{number}", session.prefix))));
        keys.extend((!self.report_id_steps.is_empty()).then(|| session.report_id_tally()));
    }

    pub fn into_arg(mut self) -> Vec<u8> {
        if let Some(limits) = self.limits.filter(|_| !self.report_id_steps.is_empty()) {
            self.encoded.put_u32_le(limits.pages_of_report_ids());
            let flags_at = self.encoded.len();
            self.encoded.put_bytes(0, self.ids.len());
            self.report_id_steps.iter().for_each(|step| self.encoded[flags_at + step] = 1);
        }
        self.encoded
    }
}

/// The number that selects a receipt's page: the last four bytes of its id, which is a hash. The first bytes
/// may select the shard, and identify the receipt within its page. Part of the stored format.
fn page_selector(ReceiptId([.., a, b, c, d]): ReceiptId) -> u32 {
    u32::from_le_bytes([a, b, c, d])
}

impl SessionKeys {
    /// The key that counts how much capacity and how many keys the shard's receipts use. See `tally.lua`.
    pub(super) fn receipt_tally(&self) -> Key {
        Key::from(format!("{}ids", self.prefix))
    }

    /// The key that counts the pages of usage reports' ids. See `report_ids.lua`.
    pub(super) fn report_id_tally(&self) -> Key {
        Key::from(format!("{}idsday", self.prefix))
    }

    /// Encodes a call of `receipt_room.lua`, which reads how much capacity the shard's receipts use.
    pub fn receipt_room(&self, time_range: TimeRange) -> ScriptCall {
        self.call_on_keys(time_range, vec![self.receipt_tally()], Vec::new())
    }

    fn pages(&self, pages: NonZeroU32, numbers: &[u32]) -> impl Iterator<Item = Key> {
        let start = format!("{}ids{pages}:", self.prefix);
        let mut keys = BytesMut::with_capacity(numbers.len() * (start.len() + u32::MAX_STR_LEN));
        numbers.iter().map(move |number| {
            keys.put_slice(start.as_bytes());
            keys.put_slice(itoa::Buffer::new().format(*number).as_bytes());
            Key::from(keys.split().freeze())
        })
    }
}

pub(in crate::redis) fn decode_receipt_room(answer: Bytes) -> Result<u64, CallError> {
    Ok(u64::try_from(AnswerReader::open(answer)?.number()?).unwrap_or(0))
}

impl AnswerReader {
    /// Decodes the result of a receipt step, given its `outcome` byte. `None` if its request was denied.
    pub(super) fn receipt(&mut self, outcome: u8) -> Result<Option<ReceiptOutcome>, CallError> {
        Ok(Some(match outcome {
            0 => return Ok(None),
            1 => ReceiptOutcome::Applied,
            2 => ReceiptOutcome::NoRoom,
            3 => ReceiptOutcome::Absent,
            4 => ReceiptOutcome::Found(FoundReceipt {
                is_same: self.number_as_flag()?,
                is_settled: self.number_as_flag()?,
                age: Micros(self.number()?),
                windows_at: Micros(self.number()?),
            }),
            _ => return Err(malformed()),
        }))
    }
}
