//! *Counted* limits: concurrency limits, and the sliding windows and sliding logs of `split` mode, in which
//! each region has a fixed share.
//!
//! Instead of a refilling level, these limits record admissions and forget them one *span* (window length)
//! later. A permit (concurrency slot) counts until it is released or expires. An [`Allowance`] is a region's
//! share of the limit, and a [`CountState`] is the stored state of one bucket. Amounts are whole tokens, at
//! most [`COUNT_MAX`].
//!
//! The Lua in `store/redis/` computes the same numbers, and a test compares the two.

mod action;
mod allowance;
mod charge;
pub mod counters;
mod kind;
pub mod leased;
pub mod log;
pub mod permits;
mod state;

pub use action::{CountAction, PermitId};
pub use allowance::{Allowance, LeasedPermits};
pub use charge::{CheckedCharges, CountOutcome, CountedCharge, check, whole_cost};
pub use kind::{COUNT_MAX, CountKind};
pub use state::CountState;

#[cfg(test)]
mod tests;
