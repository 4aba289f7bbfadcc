//! Quorate in the place of envoyproxy/ratelimit: its answers, its container, and its gateways.

mod answers;
mod cluster_names;
mod container;
mod examples;
mod following;
mod large;
pub mod pod;
pub mod resources;
mod statistics;
pub mod xds;
