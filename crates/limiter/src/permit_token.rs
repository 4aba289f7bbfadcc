//! The token that a caller gets for its permits (slots of a concurrency limit). It holds, in hex, everything
//! that the region needs to renew or release them.
//!
//! The token needs no signature. Its id is 128 random bits, and a forged id gains nothing that acquiring a
//! permit would not.

use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::PermitId;
use quorate_quota::matching::CHARGES_MAX;
use quorate_quota::policy::RegionName;
use std::fmt::Write as _;

/// The longest token has one entry for every charge that a request can have.
const TOKEN_BYTES_MAX: usize = 2 + 16 + 255 + CHARGES_MAX * ENTRY_BYTES;
const ENTRY_BYTES: usize = 1 + 4 + 16 + 8;
/// The first byte of a token.
const VERSION: u8 = 1;
/// The first byte of a token for permits that were issued without the store.
const VERSION_UNCOUNTED: u8 = 2;

/// The content of a permit handle's token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HandleToken {
    pub(super) id: PermitId,
    pub(super) region: RegionName,
    pub(super) entries: Vec<BucketPermits>,
    /// Whether the permits were issued under `allow_and_count` while the store was down. The store may then
    /// never have heard of them.
    pub(super) is_uncounted: bool,
}

/// A handle's permits in one bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BucketPermits {
    /// The index of the limit among those that the request matched.
    pub(super) ordinal: u8,
    pub(super) policy: u32,
    pub(super) bucket: BucketId,
    pub(super) cost: Tokens,
}

/// The id under which the store holds the permits for a handle's limit number `ordinal`. Each limit gets its
/// own id, because two may share a bucket.
pub(super) fn entry_id(mut id: PermitId, ordinal: u8) -> PermitId {
    id.0[15] ^= ordinal;
    id
}

impl HandleToken {
    pub(super) fn encode(&self) -> String {
        let mut bytes = vec![if self.is_uncounted { VERSION_UNCOUNTED } else { VERSION }];
        bytes.extend(self.id.0);
        bytes.push(u8::try_from(self.region.len()).unwrap_or(0));
        bytes.extend(self.region.bytes().take(255));
        for entry in &self.entries {
            bytes.push(entry.ordinal);
            bytes.extend(entry.policy.to_le_bytes());
            bytes.extend(entry.bucket.0);
            bytes.extend(entry.cost.0.to_le_bytes());
        }
        bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
            // Writing to a String does not fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
    }

    /// Returns `None` for a malformed token.
    pub(super) fn decode(text: &str) -> Option<Self> {
        if text.len() > 2 * TOKEN_BYTES_MAX || !text.len().is_multiple_of(2) || !text.is_ascii() {
            return None;
        }
        let digits = text.as_bytes().chunks_exact(2);
        let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
        let bytes: Vec<u8> = digits.map(byte).collect::<Option<_>>()?;
        let (&version, rest) = bytes.split_first()?;
        let (id, rest) = rest.split_first_chunk::<16>()?;
        let (&length, rest) = rest.split_first()?;
        let (region, entries) = rest.split_at_checked(length.into())?;
        let entries = entries.chunks(ENTRY_BYTES).map(|entry| {
            let (&ordinal, rest) = entry.split_first()?;
            let (policy, rest) = rest.split_first_chunk()?;
            let (bucket, rest) = rest.split_first_chunk()?;
            let cost = Tokens(i64::from_le_bytes(rest.try_into().ok()?));
            let policy = u32::from_le_bytes(*policy);
            cost.is_positive().then_some(BucketPermits { ordinal, policy, bucket: BucketId(*bucket), cost })
        });
        let region = std::str::from_utf8(region).ok()?.into();
        let (entries, is_uncounted) = (entries.collect::<Option<_>>()?, version == VERSION_UNCOUNTED);
        let token = Self { id: PermitId(*id), region, entries, is_uncounted };
        ((version == VERSION || is_uncounted) && token.entries.len() <= CHARGES_MAX).then_some(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        let entry =
            BucketPermits { ordinal: 1, policy: 7, bucket: BucketId([9; 16]), cost: Tokens::whole(2) };
        for entries in [vec![], vec![entry.clone()], vec![entry; CHARGES_MAX]] {
            let token = HandleToken {
                id: PermitId([3; 16]),
                region: "us-east".into(),
                is_uncounted: entries.len() == 1,
                entries,
            };
            let text = token.encode();
            assert_eq!(HandleToken::decode(&text), Some(token));
            assert_eq!(HandleToken::decode(&text[2..]), None);
            assert_eq!(HandleToken::decode(&format!("{text}00")), None);
            assert_eq!(HandleToken::decode(&format!("03{}", &text[2..])), None);
        }
        for malformed in ["", "0", "zz", "é", "01", &"0".repeat(10_000)] {
            assert_eq!(HandleToken::decode(malformed), None, "{malformed}");
        }
    }
}
