//! Follows a gateway's rate limit configuration, from a folder or over xDS.
//!
//! `folder` and `xds` each keep a `source` up to date. `follower` runs them and applies the operator's
//! defaults. [`merge`] decides what a region proposes to its cluster.

mod folder;
mod follower;
pub mod merge;
mod source;
mod xds;

pub use folder::blocking;
pub use follower::{Followed, GatewayFollower, check};
pub use source::{SizeCheck, SourceState};
