//! Adjusts a token bucket's level (token count) when the size of its overdraft changes. The *overdraft* is
//! extra capacity that lets a region exceed the limit in `approximate` mode.
//!
//! The level includes the overdraft, so the region's own tokens are the level minus
//! [`ReserveShape::overdraft`]. A larger overdraft therefore raises the level, and a smaller one lowers it.
//!
//! Newly gained overdraft may already have been spent, by other regions or before a data loss. It is
//! therefore *missing*: it counts in the level, but no request can spend it. It becomes spendable only
//! through refill that would otherwise overflow the bucket. The rest of the overdraft is *held*. A store
//! writes the level without the missing overdraft, and the held amount beside it.

use super::shape::{EXACT_MAX, ReserveShape};
use super::state::Bucket;
use crate::amount::Tokens;

impl Bucket {
    /// The most tokens that requests can take from the bucket, including the overdraft that it holds.
    #[must_use]
    pub fn spendable(&self) -> Tokens {
        self.level.tokens - self.missing
    }

    /// The part of the overdraft that is not missing, which a store writes with the bucket. `None` unless
    /// this is a token bucket with an overdraft.
    #[must_use]
    pub fn held_overdraft(&self) -> Option<Tokens> {
        (self.shape.refills() && self.shape.overdraft.is_positive())
            .then(|| self.shape.overdraft - self.missing)
    }

    /// Subtracts from the level the missing overdraft, and any overdraft that the `next` shape no longer has.
    /// Returns the overdraft that the bucket still holds.
    pub(super) fn release_overdraft(&mut self, next: ReserveShape) -> Tokens {
        // Buckets stored by releases up to 0.5.0 record neither the held overdraft nor the pool, although
        // their capacity includes the overdraft.
        let is_same_limit = (self.shape.cap, self.shape.rate()) == (next.cap, next.rate());
        let may_be_older = is_same_limit && self.shape.moves.pool == Tokens::ZERO;
        let unnoted = if may_be_older { next.overdraft } else { Tokens::ZERO };
        let held = self.held_overdraft().unwrap_or(unnoted);
        self.level.tokens -= std::mem::take(&mut self.missing);
        if !next.refills() {
            return Tokens::ZERO;
        }
        self.level.tokens = (self.level.tokens - (held - next.overdraft).or_zero()).max(Tokens(-EXACT_MAX));
        held.min(next.overdraft)
    }

    /// The inverse of [`Self::release_overdraft`]: adds the overdraft beyond `held` to the level, as missing.
    /// Tokens that exceed the bucket's capacity without overdraft count as held overdraft too.
    pub(super) fn restore_overdraft(&mut self, held: Tokens) {
        if self.shape.refills() {
            self.missing = (self.shape.overdraft - held).min(self.cap() - self.level.tokens).or_zero();
            self.level.tokens += self.missing;
        }
    }
}
