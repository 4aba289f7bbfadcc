//! Tests of region files, policy files, matching, and the commands that need no daemon.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

#[path = "config/arguments.rs"]
mod arguments;
#[path = "config/envoy_ratelimit.rs"]
mod envoy_ratelimit;
#[path = "config/files.rs"]
mod files;
#[path = "config/first_files.rs"]
mod first_files;
#[path = "config/gateway.rs"]
mod gateway;
#[path = "config/habits.rs"]
mod habits;
#[path = "config/matching.rs"]
mod matching;
#[path = "config/networks.rs"]
mod networks;
#[path = "config/properties.rs"]
mod properties;
#[path = "config/schema.rs"]
mod schema;
#[path = "config/validate.rs"]
mod validate;
