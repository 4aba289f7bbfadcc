//! Turns a gateway's rate limit configuration into policies, and keeps them current.
//!
//! A *gateway* is an Envoy-based proxy, such as Envoy Gateway, whose limits are written in
//! envoyproxy/ratelimit's format. A *source* of that configuration is a folder or an xDS server.
//!
//! The modules `folder` and `xds` each read one kind of source. `follower` runs them and applies the
//! operator's defaults. [`merge`] decides which policy changes a region proposes to its cluster.

mod folder;
mod follower;
pub mod merge;
mod source;
mod xds;

pub use folder::blocking;
pub use follower::{Followed, GatewayFollower, check};
pub use source::{SizeCheck, SourceState};
