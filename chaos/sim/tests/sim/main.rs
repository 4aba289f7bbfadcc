//! Whole runs of the simulation: seeds with faults, and an application. `callers` has the scripts.

mod application;
mod bugs;
mod repeats;
mod seeds;

use quorate_sim::{LogKind, Options};

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn on_small_raft() -> Options {
    Options { log: Some(LogKind::Small), ..Options::default() }
}
