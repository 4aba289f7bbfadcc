//! The reserve that an allotment's balance includes.

use quorate_quota::amount::Tokens;
use quorate_quota::bucket::EXACT_MAX;

/// The size of a reserve, in seven bytes. They hold any amount that a store counts, and fit beside the tag of
/// a [`LeaseTenure`](super::LeaseTenure).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedReserve([u8; 7]);

impl CountedReserve {
    /// The balance does not follow the reserve: that is lost, or the record is of an earlier release.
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
