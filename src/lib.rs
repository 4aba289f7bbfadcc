//! Quorate: one API quota, enforced across regions, that stays true when the network does not.
//!
//! [`node`] assembles a daemon from the crates of the workspace, and [`cli`] has the commands.
//! `docs/design/code.md` is the map. The library is internal and has no stable API.

#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unimplemented, clippy::todo)]
// The print macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::print_stdout,
        clippy::print_stderr
    )
)]

pub mod cli;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod node;
