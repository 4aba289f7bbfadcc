//! One suite for both stores, and tests against real Redis servers that fail in various ways.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

mod accounts;
mod clock;
mod cluster;
mod counted;
mod discovery;
mod full;
mod liveness;
mod logins;
mod maintenance;
mod managed;
mod placement;
mod receipts;
mod secured;
mod sentinel;
mod single;
mod suite;
mod support;
mod usage;
mod versions;
