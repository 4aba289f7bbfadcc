//! The tool's output in a pipe.

use std::process::Command;

#[test]
fn a_reader_may_close_the_pipe_early() {
    let folder = tempfile::tempdir().expect("a folder");
    let (saved, file) = (folder.path().display(), folder.path().join("7.json"));
    for command in [
        "cluster --list",
        "soak --schedule",
        "sim --books --seed 1",
        "sim --long-tail web --rate 60/m --tenants 5",
        &format!("sim --answers --one-region --seed 7 --save {saved}"),
        &format!("judge {}", file.display()),
    ] {
        let args = command.split(' ');
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let output = Command::new(env!("CARGO_BIN_EXE_quorate-chaos")).args(args).stdout(writer).output();
        let output = output.expect("it starts");
        assert!(output.status.success() && output.stderr.is_empty(), "{command}: {output:?}");
    }
}
