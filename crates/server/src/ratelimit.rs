//! Emulates what envoyproxy/ratelimit's container serves: its form of answers, `/json`, the debug port and
//! statistics.

pub(super) mod debug;
mod dialect;
pub mod json;
pub(super) mod metadata;
mod stats;
mod value_stats;

pub use dialect::{Dialect, wire_unit};
pub(super) use value_stats::ValueStats;
