//! Keeps a token bucket's own tokens apart from its overdraft, while either changes.
//!
//! A level counts from the bottom of the overdraft, so the region's own tokens are the level less
//! [`ReserveShape::overdraft`]. A larger overdraft therefore raises the level, and a smaller one lowers it.
//!
//! Other regions may have spent the part that a bucket gains, and data loss may have forgotten its use. So
//! that part is *missing*: it counts in the level, but no request can spend it. Only refill that finds the
//! bucket full restores it. A store keeps the level without it, and notes how much of the overdraft is
//! *held*.

use super::shape::{EXACT_MAX, ReserveShape};
use super::state::Bucket;
use crate::amount::Tokens;

impl Bucket {
    /// The most tokens that requests can take from the bucket, including the overdraft that it holds.
    #[must_use]
    pub fn spendable(&self) -> Tokens {
        self.level.tokens - self.missing
    }

    /// The held overdraft that a store writes with the bucket. `None` if it writes none.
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

    /// The inverse of [`Self::release_overdraft`]. Tokens beyond the capacity for the region's own tokens
    /// become held overdraft too.
    pub(super) fn restore_overdraft(&mut self, held: Tokens) {
        if self.shape.refills() {
            self.missing = (self.shape.overdraft - held).min(self.cap() - self.level.tokens).or_zero();
            self.level.tokens += self.missing;
        }
    }
}
