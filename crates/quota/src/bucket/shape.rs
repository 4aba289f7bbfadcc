//! Describes a region's *reserve*: the rate and capacity of a bucket that the region may use without a lease.
//! Also sets the upper bounds on a bucket's amounts and on its lifetime in the store (Redis, or memory).

use super::slots::SlotExpiry;
use crate::amount::{Micros, Rate, Tokens};
use serde::{Deserialize, Serialize};

/// The largest amount in a bucket, 2^53 - 1: Lua's doubles hold it exactly.
pub const EXACT_MAX: i64 = 9_007_199_254_740_991;
/// The longest time for which a store keeps an unused bucket, so that every key has an expiry. Only a bucket
/// that takes longer to fill, or has rate 0, expires before it is full. A shorter limit would hand out spent
/// tokens a second time.
pub const KEEP_MAX: Micros = Micros::seconds(100 * 365 * 86_400);
/// Extra time for which a store keeps every bucket. It exceeds all clock tolerances.
pub const KEEP_MARGIN: Micros = Micros::seconds(10);

/// The capacity and refill rule of a region's reserve, which is what its bucket has without a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveShape {
    pub refill: Refill,
    /// The capacity, including the overdraft.
    pub cap: Tokens,
    /// The part of `cap` that lies beyond the limit, in `approximate` mode. A charge spends it last, and only
    /// with an [`Overdraw`](super::Overdraw).
    pub overdraft: Tokens,
    pub moves: CapacityMoves,
}

/// Lets a stored token bucket or sliding limit detect a *move*: a policy change that shifted capacity between
/// the region's reserve and the pool, while only one region serves. After a move the bucket keeps its deficit
/// (capacity minus level) and drops its lease, because the pool starts full.
///
/// All amounts are zero if several regions serve and nothing has ever moved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapacityMoves {
    /// The number of moves so far. See [`Policy::moves`](crate::policy::Policy::moves).
    pub count: u32,
    /// The pool's burst. A bucket stores it, so that at the next move it can tell whether the whole limit has
    /// shrunk too.
    pub pool: Tokens,
    /// The pool's rate. Since its limit last changed, a bucket has refilled at this rate plus the reserve's.
    pub rate: Rate,
}

/// How a reserve gets tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refill {
    /// A token bucket's rate, discounted for clock drift.
    At(Rate),
    /// The bucket of a quota window, which does not refill. The store adds `standing` tokens to it once: the
    /// allotment that the region gets in each window without a lease request.
    Never { standing: Tokens },
    /// A sliding limit gets each token back one span after its use.
    After(SlotExpiry),
}

impl Default for ReserveShape {
    fn default() -> Self {
        Self::refilling(Rate::ZERO, Tokens::ZERO)
    }
}

impl ReserveShape {
    const fn new(refill: Refill, cap: Tokens) -> Self {
        Self {
            refill,
            cap,
            overdraft: Tokens::ZERO,
            moves: CapacityMoves { count: 0, pool: Tokens::ZERO, rate: Rate::ZERO },
        }
    }

    /// The shape of a token bucket.
    #[must_use]
    pub const fn refilling(rate: Rate, cap: Tokens) -> Self {
        Self::new(Refill::At(rate), cap)
    }

    /// The shape of a quota window's bucket.
    #[must_use]
    pub const fn windowed(cap: Tokens) -> Self {
        Self::new(Refill::Never { standing: Tokens::ZERO }, cap)
    }

    /// The shape of a pooled sliding limit.
    #[must_use]
    pub const fn sliding(slide: SlotExpiry, cap: Tokens) -> Self {
        Self::new(Refill::After(slide), cap)
    }

    /// This shape with `overdraft` of its existing capacity marked as overdraft.
    #[must_use]
    pub const fn with_overdraft(self, overdraft: Tokens) -> Self {
        Self { overdraft, ..self }
    }

    /// This shape with its record of capacity moves set to `moves`.
    #[must_use]
    pub const fn after(self, moves: CapacityMoves) -> Self {
        Self { moves, ..self }
    }

    /// The shape under which a store keeps a sliding limit's lease, which it stores separately from the log.
    #[must_use]
    pub fn lease_only_shape(&self) -> Self {
        Self::default().after(CapacityMoves { count: self.moves.count, ..CapacityMoves::default() })
    }

    /// Whether this is the shape of a token bucket, which refills at a rate.
    #[must_use]
    pub fn refills(&self) -> bool {
        matches!(self.refill, Refill::At(_))
    }

    /// How the admitted tokens of a sliding limit expire. `None` for other limits.
    #[must_use]
    pub fn slide(&self) -> Option<SlotExpiry> {
        if let Refill::After(slide) = self.refill { Some(slide) } else { None }
    }

    /// This shape of a quota window's bucket, with `tokens` that the region gets in each window without a
    /// lease request.
    #[must_use]
    pub fn with_standing(self, tokens: Tokens) -> Self {
        Self { refill: Refill::Never { standing: tokens.or_zero() }, ..self }
    }

    /// The inverse of [`Self::with_standing`].
    #[must_use]
    pub fn without_standing(self) -> (Self, Tokens) {
        match self.clamped().refill {
            Refill::At(_) | Refill::After(_) => (self, Tokens::ZERO),
            Refill::Never { standing } => (self.with_standing(Tokens::ZERO), standing),
        }
    }

    #[must_use]
    pub fn rate(&self) -> Rate {
        if let Refill::At(rate) = self.refill { rate } else { Rate::ZERO }
    }

    /// Whether this is the shape of a fixed quota window, which never refills.
    #[must_use]
    pub fn is_windowed(&self) -> bool {
        matches!(self.refill, Refill::Never { .. })
    }

    /// Clamps the amounts to what the doubles of the Redis Lua scripts hold exactly.
    #[must_use]
    pub fn clamped(self) -> Self {
        let refill = match self.refill {
            Refill::At(rate) => Refill::At(Rate(clamp_exact(rate.0))),
            Refill::After(slide) => Refill::After(slide),
            // The Lua scripts are passed `standing + 1`, which must be exact too.
            Refill::Never { standing } => Refill::Never { standing: standing.min(Tokens(EXACT_MAX - 1)) },
        };
        let cap = Tokens(clamp_exact(self.cap.0));
        let (pool, rate) = (Tokens(clamp_exact(self.moves.pool.0)), Rate(clamp_exact(self.moves.rate.0)));
        let moves = CapacityMoves { pool, rate, ..self.moves };
        Self { refill, cap, overdraft: self.overdraft.min(cap).or_zero(), moves }
    }
}

pub(super) fn clamp_exact(x: i64) -> i64 {
    x.clamp(0, EXACT_MAX)
}
