//! Tests the exit codes and output streams of commands that need no daemon.

use crate::quorate;
use std::process::{Output, Stdio};

/// Exit code, standard output, standard error.
fn outcome(output: &Output) -> (Option<i32>, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn bad_arguments_print_one_line_to_stderr() {
    for arguments in [
        &["polices"][..],
        &["check"],
        &["check", "--domain", "api", "tenant"],
        &["check", "--domain", "api", "--cost", "1.5", "tenant=7"],
        &["region"],
        &["dev", "--regions", "99"],
        &["serve", "--config", "no-such-file"],
        &["policies", "apply", "no-such-file"],
        &["policies", "show", "--admin", "ftp://here"],
        &["policies", "show", "--ca", "no-such-file"],
    ] {
        let (code, out, err) = outcome(&quorate(arguments).output().unwrap());
        assert_eq!((code, out.as_str()), (Some(2), ""), "{arguments:?}: {err}");
        assert_eq!((err.lines().count(), err.ends_with('\n')), (1, true), "{arguments:?}: {err}");
    }
}

#[test]
fn plain_http_needs_no_authorities() {
    let admin = format!("http://{}", quorate_testing::ports::free_address());
    let empty = tempfile::tempdir().unwrap();
    let mut status = quorate(&["status", "--admin", &admin]);
    status.env("SSL_CERT_FILE", empty.path().join("none.pem")).env("SSL_CERT_DIR", empty.path());
    let (_, _, err) = outcome(&status.output().unwrap());
    assert!(err.starts_with(&format!("quorate: no answer from {admin}")), "{err}");
}

#[test]
fn help_goes_to_stdout_only_when_requested() {
    for arguments in [&["--help"][..], &["check", "--help"], &["region", "add", "-h"], &["--version"]] {
        let (code, out, err) = outcome(&quorate(arguments).output().unwrap());
        assert_eq!((code, out.is_empty(), err.as_str()), (Some(0), false, ""), "{arguments:?}");
    }
    let (_, check, _) = outcome(&quorate(&["check", "--help"]).output().unwrap());
    assert!(check.contains("Exit codes: 0 allowed, 1 denied, 2 no answer"), "{check}");
    let (code, out, err) = outcome(&quorate(&[]).output().unwrap());
    assert_eq!((code, out.as_str()), (Some(2), ""));
    assert!(err.contains("Usage:") && err.contains("validate"), "{err}");
}

/// `quorate … | head -1`
#[test]
fn closed_stdout_is_not_an_error() {
    let policies = concat!(env!("CARGO_MANIFEST_DIR"), "/config/policies.yaml");
    for arguments in [&["schema", "policies"][..], &["completions", "bash"], &["validate", policies]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = quorate(arguments).stdout(writer).stderr(Stdio::piped()).output().unwrap();
        assert_eq!(outcome(&output), (Some(0), String::new(), String::new()), "{arguments:?}");
    }
}
