//! Tests of a Raft cluster in one process, over real HTTP and links that can be slowed or partitioned.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

mod cluster;
mod feature_levels;
mod members;
mod peers;
mod replication;
mod unfinished;
