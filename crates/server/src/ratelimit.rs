//! Emulates envoyproxy/ratelimit, Envoy's reference rate limit service, so that Quorate can replace its
//! container: the form of its responses, `/json`, the debug port and statistics.

pub(super) mod debug;
mod dialect;
pub mod json;
pub(super) mod metadata;
mod stats;
mod value_stats;

pub use dialect::{Dialect, wire_unit};
pub(super) use value_stats::DescriptorValueStats;
