//! The subcommands of `quorate`, one file each. They exit with 0, [`EXIT_NO`] or [`EXIT_ERROR`].

/// `print!` for commands: see [`out`].
macro_rules! out {
    ($($text:tt)*) => { $crate::cli::out::write(format_args!($($text)*)) };
}
/// `println!` for commands: see [`out`].
macro_rules! outln {
    ($($text:tt)*) => { $crate::cli::out::write(format_args!("{}\n", format_args!($($text)*))) };
}
/// `eprintln!` for commands: see [`out`].
macro_rules! errln {
    ($($text:tt)*) => { $crate::cli::out::write_error(format_args!($($text)*)) };
}

pub mod args;
pub mod audit;
pub mod bench;
pub mod bucket;
pub mod check;
pub mod client;
pub mod clock;
pub mod completions;
pub mod customers;
pub mod denials;
pub mod dev;
mod durations;
pub mod fail_open;
pub mod gaps;
pub mod import;
pub mod man;
pub mod notify;
pub mod out;
pub mod pause;
pub mod policies;
pub mod ratelimit;
pub mod region;
pub mod schema;
pub mod screen;
pub mod serve;
pub mod snapshot;
pub mod status;
mod table;
pub mod test;
pub mod top;
pub mod upgrade;
pub mod usage;
pub mod validate;
pub mod withheld;

pub use args::{Cli, Command};
pub use out::{EXIT_ERROR, EXIT_NO};
