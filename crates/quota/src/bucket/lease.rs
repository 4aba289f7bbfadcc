//! The lease that a region's stored bucket holds from the pool, and when that lease ends.
//!
//! All of a region's token bucket leases share one deadline, the region's [`Liveness`]. Whenever the store
//! (Redis, or memory) reads a bucket, it extends the lease to that deadline. So one write renews all leases.
//! At the deadline a lease shrinks to its *kept part*, which lasts until the region has been silent for an
//! hour. A *session* is one daemon's use of the store's data.
//!
//! An allotment is a region's tokens of a quota window. Each token exists once per window, so the region may
//! spend them until the window ends, unless it returns them. Unlike a lease, an allotment does not expire.
//!
//! The bucket tracks its net allotment: all tokens allotted minus all returned. The region and the pool
//! exchange only that total, so a lost message loses no tokens.

use super::part::RateAndBurst;
use crate::amount::{Micros, Rate, Tokens};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;

/// The number of store sessions for each Raft node. A session's number divided by this is the Raft node id of
/// its region, or 0 if it has none. A restored cluster has new node ids, so it never inherits a lease that
/// its pool does not count.
pub const SESSIONS_PER_NODE: u64 = 1 << 32;

/// Numbers a period in which a region renewed its lease deadline without a gap. All leases granted in that
/// period end with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(NonZeroU32);

impl Incarnation {
    /// The largest incarnation number. A store packs it into one double with [`Lease::push`], which leaves 21
    /// bits.
    pub const MAX: u32 = (1 << 21) - 1;

    /// Numbers wrap after [`Self::MAX`]. Incarnations that far apart are months apart, and no lease is
    /// stored for that long.
    #[must_use]
    pub fn numbered(number: u64) -> Self {
        let wrapped = number.wrapping_sub(1).checked_rem(Self::MAX.into()).unwrap_or(0);
        Self(NonZeroU32::MIN.saturating_add(u32::try_from(wrapped).unwrap_or(0)))
    }

    /// The incarnation's number, from 1 to [`Self::MAX`].
    #[must_use]
    pub fn number(self) -> u32 {
        self.0.get()
    }

    #[must_use]
    pub fn next(self) -> Self {
        Self::numbered(u64::from(self.number()).saturating_add(1))
    }

    /// Whether this incarnation is `first`, `last` or one in between, allowing for wrap-around.
    #[must_use]
    pub fn is_between(self, first: Self, last: Self) -> bool {
        let after_first = |other: Self| other.number().wrapping_sub(first.number());
        after_first(self) <= after_first(last)
    }
}

/// The deadline that all of a region's leases share. The region extends it by renewing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Liveness {
    pub incarnation: Incarnation,
    /// The deadline, in store time.
    pub until: Micros,
    /// The oldest incarnation whose leases still have their kept parts: the rate and burst that outlast the
    /// deadline.
    pub first_kept_incarnation: Option<Incarnation>,
}

impl Liveness {
    /// A liveness under which no lease outlasts the deadline: there are no kept parts.
    #[must_use]
    pub const fn new(incarnation: Incarnation, until: Micros) -> Self {
        Self { incarnation, until, first_kept_incarnation: None }
    }
}

/// When a lease ends, in store time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnd {
    At(Micros),
    /// The lease lasts until this liveness deadline, or a later deadline of the same incarnation.
    WithLiveness(Liveness),
    /// The lease is an allotment of a quota's tokens. It lasts as long as its bucket, which expires with the
    /// quota's window.
    WithWindow,
}

impl Default for LeaseEnd {
    fn default() -> Self {
        Self::At(Micros::ZERO)
    }
}

impl LeaseEnd {
    /// The currently known end of the lease. A renewal of the region's liveness may postpone it.
    #[must_use]
    pub fn deadline(self) -> Micros {
        match self {
            Self::At(until) | Self::WithLiveness(Liveness { until, .. }) => until,
            Self::WithWindow => Micros::MAX,
        }
    }

    #[must_use]
    pub fn is_tied_to_liveness(self) -> bool {
        matches!(self, Self::WithLiveness(_))
    }

    /// Converts the deadline to another clock.
    #[must_use]
    pub fn converted(self, convert: impl FnOnce(Micros) -> Micros) -> Self {
        match self {
            Self::At(until) => Self::At(convert(until)),
            Self::WithLiveness(live) => Self::WithLiveness(Liveness { until: convert(live.until), ..live }),
            Self::WithWindow => self,
        }
    }
}

/// A lease from the pool, in the form that a store installs in a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// The sequence number of the lease request that this lease answers.
    pub seq: u64,
    /// Numbers the pool's successive updates of this lease under one `seq`, so that an older update is
    /// ignored.
    pub push: u32,
    /// The cumulative tokens granted under `seq`.
    pub granted: Tokens,
    pub burst: Tokens,
    pub rate: Rate,
    pub end: LeaseEnd,
    /// The rate and burst that the region keeps after its liveness has expired (`on_partition: keep`).
    pub kept: RateAndBurst,
}

impl Lease {
    /// A standing allotment of `tokens`: quota that a region gets in each new window without a lease request.
    /// Installing this lease only makes the store write the bucket. The tokens come from the bucket's
    /// [shape](super::ReserveShape::with_standing).
    #[must_use]
    pub fn standing(tokens: Tokens) -> Self {
        Self { push: 1, granted: tokens, end: LeaseEnd::WithWindow, ..Self::default() }
    }

    #[must_use]
    pub fn is_standing(&self) -> bool {
        *self == Self::standing(self.granted)
    }
}

/// The newest lease that was installed in a bucket, with the burst and rate that the bucket still holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InstalledLease {
    pub(super) session: u64,
    pub(super) seq: u64,
    pub(super) push: u32,
    pub(super) granted: Tokens,
    pub(super) burst: Tokens,
    pub(super) rate: Rate,
    pub(super) end: LeaseEnd,
    /// The part that outlasts the region's liveness: at most `burst` and `rate`. It grows only when a lease
    /// is installed.
    pub(super) kept: RateAndBurst,
    /// The store time at which `kept` ends too. It is recomputed from the region's lease deadline whenever
    /// the bucket is read.
    pub(super) kept_until: Micros,
    /// The store time until which the bucket must remember `seq` and `push`, to reject stale leases. It is
    /// the latest deadline that any lease of this session has or can get.
    pub(super) fenced_until: Micros,
}

impl InstalledLease {
    pub(super) fn empty(session: u64, end: LeaseEnd, fenced_until: Micros) -> Self {
        let (granted, burst, rate, kept, kept_until) = Default::default();
        Self { session, seq: 0, push: 0, granted, burst, rate, end, kept, kept_until, fenced_until }
    }

    pub(super) fn held(&self) -> RateAndBurst {
        RateAndBurst { rate: self.rate, burst: self.burst }
    }

    pub(super) fn is_allotment(&self) -> bool {
        self.end == LeaseEnd::WithWindow
    }

    /// The lease as the daemon with this store `session` may use it, or `None` if it may not. A new session
    /// inherits any quota allotment, but other leases only from its own Raft node.
    pub(super) fn inherited_by_session(self, session: u64) -> Option<Self> {
        if self.session == session {
            return Some(self);
        }
        let node = session.div_euclid(SESSIONS_PER_NODE);
        let same_node = node > 0 && node == self.session.div_euclid(SESSIONS_PER_NODE);
        // The new daemon numbers its lease requests afresh.
        (same_node || self.is_allotment()).then_some(Self { session, seq: 0, push: 0, ..self })
    }
}

/// The result of shrinking a bucket's lease or allotment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shrunk {
    /// The tokens removed from the bucket, which the region returns to the pool.
    pub returned: Tokens,
    /// The lease's burst afterwards.
    pub burst: Tokens,
    /// The lease's rate afterwards.
    pub rate: Rate,
}

/// Upper bounds on the rate, burst and tokens that a token bucket keeps when it shrinks its lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShrinkTarget {
    /// The most leased burst to keep.
    pub burst: Tokens,
    /// The most leased rate to keep.
    pub rate: Rate,
    /// The bucket returns its tokens above this level, but no more of them than the burst that it gives up.
    pub tokens: Tokens,
    /// If set, the bucket gives up only as much burst as it has tokens above `tokens`, so it may keep more
    /// than `burst`.
    pub keeps_empty_burst: bool,
    /// The upper bound on the lease's kept part, which outlasts the region's liveness.
    pub kept: RateAndBurst,
}

impl ShrinkTarget {
    /// The target that keeps the whole lease and all tokens.
    pub const ALL: Self = Self {
        burst: Tokens::MAX,
        rate: Rate::MAX,
        tokens: Tokens::MAX,
        keeps_empty_burst: false,
        kept: RateAndBurst::ALL,
    };
    /// The target that gives up the whole lease, and keeps the tokens that fit in the region's reserve.
    pub const RESERVE: Self = Self { burst: Tokens::ZERO, rate: Rate::ZERO, ..Self::ALL };
}
