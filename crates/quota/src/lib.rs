//! The pure core of the rate limiter: token amounts, limits, buckets, policies, matching requests to
//! policies, and the verdict (allow or deny) on a request.
//!
//! This crate has no I/O, async, clock, randomness, floats or logging. Callers pass time in as
//! [`amount::Micros`].
//!
//! Each module imports only from the rows above it:
//!
//! | module | holds |
//! | --- | --- |
//! | [`amount`] | fixed-point tokens, rates and times |
//! | [`limit`] | the kinds of limit: token bucket, quota, permits |
//! | [`calendar`] | the quota window that contains a given time |
//! | [`zone`] | quota windows in a time zone |
//! | [`lease_times`] | how long leases and permits last |
//! | [`bucket`] | a region's token bucket |
//! | [`counted`] | sliding windows, sliding logs and permits (concurrency slots) |
//! | [`policy`] | policies, and how a limit is divided among regions |
//! | [`redaction`] | keyed hashes of sensitive values |
//! | `framed_hasher` | the digest of an id's parts |
//! | [`customers`], [`usage`] | each customer's quota and windows, and the labels of counted usage |
//! | [`pauses`] | the buckets that callers have paused |
//! | [`matching`], [`verdict`], [`guarantee`] | a request's charges, its answer, and a policy's bounds |
#![deny(clippy::float_arithmetic, clippy::arithmetic_side_effects, clippy::as_conversions)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects, clippy::as_conversions, clippy::unwrap_used))]
#![cfg_attr(test, allow(clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

pub mod amount;
mod boxed;
pub mod bucket;
pub mod calendar;
pub mod counted;
pub mod customers;
pub mod estimates;
mod framed_hasher;
pub mod guarantee;
pub mod lease_times;
pub mod limit;
pub mod matching;
pub mod pauses;
pub mod policy;
pub mod redaction;
pub mod usage;
pub mod verdict;
pub mod zone;

pub use boxed::boxed;
