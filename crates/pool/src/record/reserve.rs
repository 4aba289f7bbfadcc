//! The size of a region's reserve, as counted in its balance of a quota. The reserve is the part of a limit
//! that a region may spend without a lease.

use quorate_quota::amount::Tokens;
use quorate_quota::bucket::EXACT_MAX;

/// The size of a region's reserve in tokens, packed into seven bytes. Those hold any amount that a store
/// counts, and leave room for the tag of a [`LeaseTenure`](super::LeaseTenure).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedReserve([u8; 7]);

impl CountedReserve {
    /// No reserve is tracked, because the region has lost it or an earlier release wrote the record.
    pub const NONE: Self = Self([u8::MAX; 7]);

    pub(crate) fn of(tokens: Tokens) -> Self {
        let [bytes @ .., _] = tokens.0.clamp(0, EXACT_MAX).to_le_bytes();
        Self(bytes)
    }

    pub(crate) fn tokens(self) -> Option<Tokens> {
        let [a, b, c, d, e, f, g] = self.0;
        (self != Self::NONE).then_some(Tokens(i64::from_le_bytes([a, b, c, d, e, f, g, 0])))
    }
}
