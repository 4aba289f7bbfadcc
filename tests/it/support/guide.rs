//! Runs the commands of a guide against `quorate dev`.

use super::daemon::{READY_WITHIN, binary};
use super::patience::patient_policies;
use super::process::Process;
use super::tools::{root, tool};
use super::{eventually, free_ports, hold};
use std::process::Command;

/// Starts `dev` with the page's first YAML block, runs its lines that begin with `$`, and returns their
/// output. Its first Python block is `worker.py`.
#[allow(dead_code, reason = "not for the benches")]
pub async fn follow(page: &str) -> String {
    let policies = block(page, "yaml").expect("policies");
    let (folder, base) = (tempfile::tempdir().expect("a temporary folder"), free_ports(30));
    let file = folder.path().join("policies.yaml");
    std::fs::write(&file, patient_policies(policies)).expect("the folder is writable");
    if let Some(program) = block(page, "python") {
        std::fs::write(folder.path().join("worker.py"), program).expect("the folder is writable");
    }
    let mut command = Command::new(binary());
    command.args(["dev", "--base-port", &base.to_string(), "--policies"]).arg(&file);
    let dev = Process::start("quorate-dev", folder.path(), &mut command);
    eventually("dev is ready", READY_WITHIN, || async {
        hold(dev.log().contains("check --addr"), || dev.log())
    })
    .await;

    let commands: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    let script = commands.join("\n").replace("localhost", "127.0.0.1");
    let words = script.split_inclusive(|c: char| !c.is_ascii_digit()).map(|word| {
        let (digits, rest) = word.split_at(word.find(|c: char| !c.is_ascii_digit()).unwrap_or(word.len()));
        match digits.parse::<u16>() {
            Ok(port @ 8_000..8_030) => format!("{}{rest}", port - 8_000 + base),
            _ => word.to_owned(),
        }
    });
    let script = format!("quorate() {{ \"$0\" \"$@\"; }}\n{}", words.collect::<String>());
    let mut bash = Command::new("bash");
    bash.args(["-ec", &script]).arg(binary()).current_dir(folder.path()).env("no_proxy", "*");
    let client = [root().join("clients/python/src"), tool("httpx"), tool("aiohttp"), tool("httptools")];
    bash.env("PYTHONPATH", std::env::join_paths(client).expect("paths")).env("PYTHONDONTWRITEBYTECODE", "1");
    let output = bash.output().expect("bash runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn block<'a>(page: &'a str, language: &str) -> Option<&'a str> {
    page.split_once(&format!("```{language}\n"))?.1.split("```").next()
}
