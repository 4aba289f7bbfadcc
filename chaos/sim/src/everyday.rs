//! The `--everyday` run, which looks for false denials in a well-run cluster.

pub mod faults;
mod model;
mod pooled;
mod requests;
pub mod scenario;
mod split;
