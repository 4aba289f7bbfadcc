//! The keys, calls and answers of `usage.lua` and `report.lua`.
//!
//! A *usage count* is the total that one bucket has been charged in one window, for billing. Its *label* is
//! the encoded description of what it counts. A count is *unreported* until the Raft log has its total.

use super::calls::SessionKeys;
use super::encoding::{AnswerReader, malformed, put};
use crate::maps::BucketMap;
use crate::redis::clock::TimeRange;
use crate::redis::error::CallError;
use crate::redis::scripts::ScriptCall;
use crate::resend::SequenceNumber;
use crate::{CountStatus, Listing, StoredCount, UsageCharge, UsageRefund};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf as _, BufMut as _, Bytes};
use fred::types::Key;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;

/// The operation codes of `report.lua`.
const LIST: u8 = 0;
const READ: u8 = 1;
const CONFIRM: u8 = 2;
const FIND: u8 = 3;
const LIST_UNCOPIED: u8 = 4;
const COPIED: u8 = 5;
const DROP: u8 = 6;
const ERASE: u8 = 7;
/// How many keys one step of the scan for usage counts looks at.
const FIND_KEYS: i64 = 500;
/// The encoded length of one usage count in the argument of `usage.lua`, without its label.
const COUNT_BYTES: usize = 34;

/// Where Redis keeps a copy of its answer to one call, so that the daemon can fetch it if the answer is lost.
#[derive(Clone, Copy, Debug)]
pub(in crate::redis) struct AnswerCopy {
    /// Identifies the key that holds the copy. Each of a daemon's concurrent calls has its own key.
    place: u64,
    /// The call's sequence number, which tells its answer from an earlier one under the same key.
    pub(super) call: [u8; 8],
}

impl AnswerCopy {
    /// The copy's location for the call with this `sequence` number, from the daemon with this id.
    pub fn of(daemon: u64, sequence: SequenceNumber) -> Self {
        Self { place: daemon << 12 | sequence.writer as u64, call: sequence.number.to_le_bytes() }
    }

    /// Extracts this call's answer from the key's `stored` value. `None` if that is another call's.
    pub fn answer_in(self, stored: &Bytes) -> Option<Bytes> {
        stored.starts_with(&self.call).then(|| stored.slice(self.call.len()..))
    }
}

impl SessionKeys {
    pub fn answer_copy(&self, copy: AnswerCopy) -> Key {
        Key::from(format!("{}answer-{:016x}", self.prefix, copy.place))
    }

    /// The keys of the buckets' counts of usage.
    pub fn usage(&self, ids: &[BucketId]) -> impl Iterator<Item = Key> + use<> {
        self.all_suffixed(ids, "u")
    }

    /// The key of the sorted set that lists the shard's unreported counts.
    pub fn unreported(&self) -> Key {
        Key::from(format!("{}unreported", self.prefix))
    }

    /// The keys of the two sets that list unreported counts by bucket: those that have changed, and those
    /// that the daemon has copied to its disk. [`Self::usage`] gives the counts' own keys.
    pub fn unreported_sets(&self) -> [Key; 2] {
        [self.unreported(), Key::from(format!("{}copied", self.prefix))]
    }

    pub fn list_usage(&self, time_range: TimeRange, max: usize, listing: Listing) -> ScriptCall {
        let (list, page) = match listing {
            Listing::Oldest => (LIST, 0),
            Listing::Uncopied { page } => (LIST_UNCOPIED, page),
        };
        let mut rest = step(list, i64::try_from(max).unwrap_or(0));
        put(&mut rest, i64::try_from(max * page).unwrap_or(0));
        self.report(time_range, rest, &[], &[])
    }

    pub fn find_usage(&self, time_range: TimeRange, cursor: u64) -> ScriptCall {
        let mut rest = step(FIND, FIND_KEYS);
        rest.extend_from_slice(format!("{cursor} {}", self.prefix).as_bytes());
        self.report(time_range, rest, &[], &[])
    }

    pub fn read_usage(&self, time_range: TimeRange, buckets: &[BucketId]) -> ScriptCall {
        self.report(time_range, step(READ, 0), buckets, &[])
    }

    pub fn mark_usage(&self, time_range: TimeRange, counts: &[StoredCount], mark: CountStatus) -> ScriptCall {
        let buckets = Vec::from_iter(counts.iter().map(|count| count.bucket));
        let (mut rest, ended) = match mark {
            CountStatus::Reported { ago } => (step(CONFIRM, ago.0), &[][..]),
            CountStatus::Copied { ago } => (step(COPIED, ago.0), &[][..]),
            CountStatus::Final { drops_until } => {
                (step(DROP, drops_until.unwrap_or_default().0), &buckets[..])
            }
            CountStatus::Erased => (step(ERASE, 0), &[][..]),
            CountStatus::Obsolete => (step(DROP, -1), &buckets[..]),
        };
        for count in counts {
            rest.extend_from_slice(&count.bucket.0);
            put(&mut rest, count.total);
        }
        self.report(time_range, rest, &buckets, ended)
    }

    /// Encodes a call of `report.lua`. Its keys are the usage counts of the `counted` buckets, and the
    /// `ended` buckets, which it may delete.
    fn report(
        &self,
        time_range: TimeRange,
        rest: Vec<u8>,
        counted: &[BucketId],
        ended: &[BucketId],
    ) -> ScriptCall {
        let sets = self.unreported_sets().into_iter().chain([Key::from(format!("{}dropped", self.prefix))]);
        let keys = sets.chain(self.usage(counted)).chain(self.all_suffixed(ended, ""));
        self.call_on_keys(time_range, keys.collect(), rest)
    }
}

fn step(step: u8, number: i64) -> Vec<u8> {
    let mut rest = vec![step];
    put(&mut rest, number);
    rest
}

/// The counts of usage that one call charges.
#[derive(Debug, Default)]
pub(super) struct BatchUsage {
    indexes: BucketMap<u16>,
    buckets: Vec<BucketId>,
    /// The lifetime and the label of each count.
    details: Vec<(Micros, Bytes)>,
}

impl BatchUsage {
    pub fn len(&self) -> usize {
        self.buckets.len()
    }

    pub fn buckets(&self) -> &[BucketId] {
        &self.buckets
    }

    pub fn reserve(&mut self, counts: usize) {
        self.indexes.reserve(counts);
        self.buckets.reserve(counts);
        self.details.reserve(counts);
    }

    /// The index in the batch of the charge's usage count. Adds the count if it is new.
    pub fn index_of(&mut self, charge: &UsageCharge) -> u16 {
        let next = u16::try_from(self.len()).unwrap_or(u16::MAX);
        let index = *self.indexes.entry(charge.bucket).or_insert(next);
        if let Some((ttl, label)) = self.details.get_mut(usize::from(index)) {
            *ttl = charge.ttl.max(*ttl);
            // Keep the longer label: one that lacks its attribute values must not displace one that has them.
            if label.len() < charge.label.len() {
                label.clone_from(&charge.label);
            }
        } else {
            self.buckets.push(charge.bucket);
            self.details.push((charge.ttl, charge.label.clone()));
        }
        index
    }

    /// Encodes the counts for `usage.lua`. `key_of` gives the number of a bucket's key, if the call has that
    /// key.
    pub fn into_arg(self, key_of: impl Fn(&BucketId) -> Option<u16>) -> Vec<u8> {
        let mut end = self.len() * COUNT_BYTES;
        let mut arg =
            Vec::with_capacity(end + self.details.iter().map(|(_, label)| label.len()).sum::<usize>());
        for (bucket, (ttl, label)) in self.buckets.iter().zip(&self.details) {
            arg.extend_from_slice(&bucket.0);
            arg.put_u16_le(key_of(bucket).unwrap_or(1));
            put(&mut arg, ttl.0);
            for place in [end + 1, end + label.len()] {
                arg.put_u32_le(u32::try_from(place).unwrap_or(u32::MAX));
            }
            end += label.len();
        }
        self.details.iter().for_each(|(_, label)| arg.extend_from_slice(label));
        arg
    }
}

/// Encodes a usage charge's flags (its *rule*) for `usage.lua`. For a limited refund, also returns the total
/// below which it may not take the count.
pub(super) fn usage_rule(charge: &UsageCharge) -> (i64, Option<i64>) {
    let (refund, least) = match charge.refund {
        UsageRefund::DownTo(least) if charge.cost < 0 => (4, Some(least)),
        UsageRefund::AsBucket(least) if charge.cost < 0 => (8, Some(least)),
        _ => (0, None),
    };
    (i64::from(charge.is_unconditional) + 2 * i64::from(charge.label.is_empty()) + refund, least)
}

/// Decodes one step of the scan for usage counts: the next cursor, the latest end of a window whose counts
/// were dropped, and the buckets found. `None` if Redis refuses `SCAN`.
pub(in crate::redis) fn decode_usage_scan(
    answer: Bytes,
) -> Result<Option<(u64, Micros, Vec<BucketId>)>, CallError> {
    let reader = AnswerReader::open(answer)?;
    let text = String::from_utf8_lossy(&reader.0);
    let mut words = text.split_ascii_whitespace();
    let Some(cursor) = words.next() else { return Ok(None) };
    let dropped_until = words.next().and_then(|time| time.parse().ok()).ok_or_else(malformed)?;
    let buckets = words.filter_map(|id| Some(BucketId(URL_SAFE_NO_PAD.decode(id).ok()?.try_into().ok()?)));
    Ok(Some((cursor.parse().map_err(|_| malformed())?, Micros(dropped_until), buckets.collect())))
}

/// Decodes a list of unreported counts: how long the oldest count that is not listed has waited, and the
/// listed buckets.
pub(in crate::redis) fn decode_list(answer: Bytes) -> Result<(Micros, Vec<BucketId>), CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let backlog = Micros(reader.number()?);
    let (buckets, rest) = reader.0.as_chunks();
    if rest.is_empty() {
        Ok((backlog, buckets.iter().copied().map(BucketId).collect()))
    } else {
        Err(malformed())
    }
}

pub(in crate::redis) fn decode_read(
    answer: Bytes,
    buckets: &[BucketId],
) -> Result<Vec<StoredCount>, CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let count = |&bucket: &BucketId| {
        let total = reader.number()?;
        let length = reader.0.try_get_u32_le().ok().and_then(|length| usize::try_from(length).ok());
        let length = length.filter(|length| *length <= reader.0.len()).ok_or_else(malformed)?;
        Ok(StoredCount { bucket, total, label: reader.0.split_to(length) })
    };
    buckets.iter().map(count).collect()
}
