//! Generates policies and policy changes.

pub mod accidents;
pub mod base;
pub mod buckets;
pub mod customers;
pub mod everyday;
pub mod local;
pub mod permits;
pub mod quotas;
pub mod sliding;
pub mod steady;
