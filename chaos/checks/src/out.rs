//! Standard output that a reader may close early, as in `quorate-chaos sim | head -1`.

use std::fmt::Arguments;
use std::io::{ErrorKind, Write as _, stdout};

/// Like `println!`, which would panic on a closed pipe.
#[macro_export]
macro_rules! outln {
    ($($text:tt)*) => { $crate::out::line(format_args!($($text)*)) };
}

/// Ignores a closed pipe, so the exit code is still the verdict. Any other error ends the program with 2.
pub fn line(text: Arguments<'_>) {
    if let Some(error) =
        writeln!(stdout(), "{text}").err().filter(|error| error.kind() != ErrorKind::BrokenPipe)
    {
        eprintln!("standard output: {error}");
        std::process::exit(2);
    }
}
