//! Keeps a stall of the machine, of a second or two, from changing a short test's answers.
//!
//! Long tests and benchmarks run on a quiet machine, and keep the product's timeouts.

use super::client::Answer;
use super::{HANG, eventually, hold};
use std::time::Duration;

/// `patient` in a short test, and `usual` elsewhere.
pub fn patient_or<T>(patient: T, usual: T) -> T {
    // nextest, like a user of `cargo test`, passes one of these to run a long test.
    let is_long = std::env::args().any(|arg| arg == "--ignored" || arg == "--include-ignored");
    if env!("CARGO_CRATE_NAME") == "it" && !is_long { patient } else { usual }
}

/// A deadline that long tests assert, and that in a short test only a hang reaches.
pub fn hang_or(usual: Duration) -> Duration {
    patient_or(HANG, usual)
}

/// Repeats a request while it is denied for want of a lease, which charges nothing.
///
/// A region whose proposal stalls for 750 ms takes itself for cut off, and ends every wait for a lease. No
/// setting lengthens that. The simulation's scripts check that the first attempt passes.
#[allow(dead_code, reason = "not for the benches")]
pub async fn with_lease<F: Future<Output = Answer>>(request: impl Fn() -> F) -> Answer {
    eventually("the region gets a lease", HANG, || async {
        let answer = request().await;
        let lacks_lease = answer.status == 429 && answer.text.contains("no_lease");
        hold(!lacks_lease, || answer.text.clone()).map(|()| answer)
    })
    .await
}

/// In a short test, gives each pooled policy the longest `wait`. A file that names any `wait` stays as it is.
///
/// [`Daemon`](super::daemon::Daemon) and [`Api::put_yaml`](super::client::Api::put_yaml) call this. A test
/// that passes a file to `quorate policies` does so itself, or the file differs from the policies in force.
pub fn patient_policies(policies: &str) -> String {
    if policies.contains("wait:") {
        return policies.to_owned();
    }
    patient_or(policies.split_inclusive('\n').map(with_wait).collect(), policies.to_owned())
}

fn with_wait(line: &str) -> String {
    let code = line.split('#').next().unwrap_or_default();
    let indent = code.len() - code.trim_start().len();
    ["mode: strict", "mode: approximate"].into_iter().fold(line.to_owned(), |line, mode| {
        let is_block_style = code.trim() == mode;
        let separator = if is_block_style { format!("\n{:indent$}", "") } else { ", ".to_owned() };
        line.replace(mode, &format!("wait: 5s{separator}{mode}"))
    })
}
