//! The tool's output in a pipe.

use std::process::Command;

#[test]
fn a_reader_may_close_the_pipe_early() {
    for args in [["cluster", "--list"], ["soak", "--schedule"]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let output = Command::new(env!("CARGO_BIN_EXE_quorate-chaos")).args(args).stdout(writer).output();
        let output = output.expect("it starts");
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
}
