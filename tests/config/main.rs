//! Tests of region files, policy files, matching, and the commands that need no daemon.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

mod arguments;
mod envoy_ratelimit;
mod files;
mod first_files;
mod gateway;
mod habits;
mod matching;
mod networks;
mod properties;
mod schema;
mod validate;
