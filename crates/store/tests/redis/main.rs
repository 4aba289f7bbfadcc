//! The suite for every store on real Redis servers, and servers that fail in various ways.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, clippy::print_stderr)]

mod accounts;
mod clock;
mod cluster;
mod counted;
mod discovery;
mod full;
mod lifetimes;
mod liveness;
mod logins;
mod maintenance;
mod managed;
mod placement;
mod secured;
mod sentinel;
mod single;
#[path = "../suite/mod.rs"]
mod suite;
mod support;
mod timeouts;
mod usage;
mod versions;
