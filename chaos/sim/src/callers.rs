//! Simulated callers, one module for each kind of limit.

pub mod buckets;
pub mod permits;
pub mod quotas;
