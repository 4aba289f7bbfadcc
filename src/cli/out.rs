//! Output and exit codes of commands.
//!
//! A reader may close the pipe early, as in `quorate status | head -1`. `println!` then panics; these
//! functions ignore it and leave the exit code unchanged.

use quorate_logging::text::is_deceptive_char;
use std::fmt::Arguments;
use std::io::{self, ErrorKind, IsTerminal as _, Write};

/// The exit code of a negative answer: denied, an invalid file, or differences.
pub const EXIT_NO: u8 = 1;
/// The exit code of a command that could not run: bad arguments or an unreachable daemon.
pub const EXIT_ERROR: u8 = 2;

/// Standard output that discards writes once the pipe is closed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stdout;

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        ignore_broken_pipe(io::stdout().write(bytes), bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        ignore_broken_pipe(io::stdout().flush(), ())
    }
}

/// Treats a broken pipe as success, and returns `all` for it.
fn ignore_broken_pipe<T>(written: io::Result<T>, all: T) -> io::Result<T> {
    match written {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(all),
        written => written,
    }
}

/// Implements `out!`. Exits on a write error such as a full disk, because truncated output must not look like
/// success.
pub fn write(text: Arguments<'_>) {
    let written = match io::stdout().is_terminal() {
        true => Stdout.write_all(for_terminal(&text.to_string()).as_bytes()),
        false => Stdout.write_fmt(text),
    };
    if let Err(error) = written.and_then(|()| Stdout.flush()) {
        write_error(format_args!("quorate: standard output: {error}; what was written is not all"));
        std::process::exit(EXIT_ERROR.into());
    }
}

/// Escapes the characters that a terminal would act on or hide. It uses JSON's escapes, so JSON stays valid.
pub fn for_terminal(text: &str) -> String {
    let shown = |c: char| match is_deceptive_char(c) && !matches!(c, '\n' | '\t') {
        true => format!("\\u{:04x}", u32::from(c)),
        false => c.to_string(),
    };
    text.replace("\r\n", "\n").chars().map(shown).collect()
}

/// Implements `errln!`. It ignores a write error, since there is nowhere left to report one.
pub fn write_error(line: Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_no_control_characters() {
        assert_eq!(for_terminal("é,\x1b[2J\r\u{9b}\r\n"), "é,\\u001b[2J\\u000d\\u009b\n");
    }

    #[test]
    fn only_a_broken_pipe_is_ignored() {
        assert_eq!(ignore_broken_pipe(Err(ErrorKind::BrokenPipe.into()), 7).unwrap(), 7);
        assert_eq!(ignore_broken_pipe(Ok(3), 7).unwrap(), 3);
        assert_eq!(
            ignore_broken_pipe(Err(ErrorKind::StorageFull.into()), 7).unwrap_err().kind(),
            ErrorKind::StorageFull
        );
    }
}
