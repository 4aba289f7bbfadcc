//! Tests of region files, policy files, matching, and the commands that need no daemon.

mod arguments;
mod conditions;
mod envoy_ratelimit;
mod files;
mod first_files;
mod gateway;
mod habits;
mod matching;
mod networks;
mod policy_tests;
mod properties;
mod schema;
mod validate;

use std::process::{Command, Stdio};

/// The command, without the variables of whoever runs the tests: it reads those that begin with `QUORATE_`.
fn quorate(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    for (name, _) in quorate_config::env::of_process() {
        command.env_remove(name);
    }
    command.args(arguments).stdin(Stdio::null());
    command
}
