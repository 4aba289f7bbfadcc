//! Tests of a Raft cluster in one process.
//!
//! Most run in paused time, on a simulated network and disk, where no election and no timeout is spurious.
//! Those on real sockets and files say nothing about time, or about who leads.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, clippy::print_stderr)]

mod cluster;
mod feature_levels;
mod members;
mod peers;
mod real;
mod replication;
mod simulated;
mod unfinished;
