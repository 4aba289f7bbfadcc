//! One region's copy of a token bucket. It combines the region's *reserve*, the part of the limit that the
//! region may always spend, with its lease from the pool. The *level* is the number of tokens in the bucket.
//! The *store* is where the region keeps its buckets: Redis, or memory.
//!
//! While a lease is live, the bucket's rate and capacity are the sums of the reserve's and the lease's. When
//! the lease ends, the level is clipped to the reserve's capacity. A larger capacity adds no tokens by
//! itself: the bucket must refill, or the pool must grant them. The level stays in `0..=cap` unless the
//! bucket is in debt (see [`DebtRule`]).
//!
//! The bucket of a quota window never refills ([`ReserveShape::windowed`]); capacity minus level is the
//! amount spent. A change of capacity therefore moves the level by the same amount, below zero if necessary.
//! Raising a quota adds only the difference, and spending from before a reduction still counts.
//!
//! The Lua in `store/redis/` computes the same numbers, and a test compares the two. All amounts stay at or
//! below [`EXACT_MAX`] for that reason.

mod absent;
mod changes;
mod charge;
mod forecast;
mod history;
mod id;
mod lease;
mod overdraft;
mod part;
mod shape;
mod slots;
mod slowdown;
mod state;

pub use absent::{AbsentBucket, DatasetOrigin, InitialLevel, ReserveChangedAt, StoreWindow, WindowStart};
pub use changes::{AbsentLevel, ChangeContext};
pub use charge::{BucketCharge, DebtRule, Overdraw, take, take_unconditional, write_off};
pub use forecast::Forecast;
pub use history::{HistoryStep, ReserveHistory, STEPS_MAX};
pub use id::BucketId;
pub use lease::{Incarnation, Lease, LeaseEnd, Liveness, SESSIONS_PER_NODE, ShrinkTarget, Shrunk};
pub use part::RateAndBurst;
pub use shape::{CapacityMoves, EXACT_MAX, KEEP_MARGIN, KEEP_MAX, Refill, ReserveShape};
pub use slots::{SlotExpiry, SlotOutcome};
pub use slowdown::Slowdowns;
pub use state::{Bucket, ClockInterval};

#[cfg(test)]
mod tests;
