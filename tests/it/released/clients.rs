//! Programs that were written for the released clients run against this build, with those clients and with
//! today's.

use crate::customers::fixture::{spend, usage};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::{file, root, run, tool, unpack_release};
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const POLICIES: &str = "
policies:
  - { name: tokens, domain: llm, match: [{ key: customer }], cost: tokens, limit: { quota: 1000, per: year },
      usage: { keep: 1d }, mode: split }
  - { name: streams, domain: streams, match: [{ key: customer }], limit: { concurrent: 1, ttl: 5m }, mode: split }
";

#[tokio::test]
async fn the_released_python_client_charges_settles_and_holds() {
    is_billed(python(released_clients().path())).await;
}

#[tokio::test]
async fn the_released_typescript_client_charges_settles_and_holds() {
    let folder = released_clients();
    is_billed(typescript(folder.path(), folder.path())).await;
}

#[tokio::test]
async fn today_s_python_client_runs_the_same_program() {
    is_billed(python(root())).await;
}

#[tokio::test]
async fn today_s_typescript_client_runs_the_same_program() {
    is_billed(typescript(root(), tempfile::tempdir().unwrap().path())).await;
}

/// Runs a program of `tests/released/clients`.
async fn is_billed(mut caller: Command) {
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) }).await;
    for domain in ["llm", "streams"] {
        spend(&daemon.api(), (domain, "first"), 1).await;
    }
    run(caller.arg(daemon.api().url()));
    usage(&daemon.admin(), ("tokens", "acme"), &[300]).await;
}

fn released_clients() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    unpack_release("clients", folder.path());
    folder
}

fn python(source: &Path) -> Command {
    let folders = [source.join("clients/python/src"), tool("httpx"), tool("aiohttp"), tool("urllib3")];
    let path = std::env::join_paths(folders).unwrap();
    let mut command = Command::new("python3");
    command.args(["-B", "tests/released/clients/caller.py"]).env("PYTHONPATH", path);
    command
}

/// Compiles the program in `folder`, which checks it against the client's types.
fn typescript(source: &Path, folder: &Path) -> Command {
    run(Command::new("cp").arg("-r").arg(source.join("clients/typescript/src/.")).arg(folder));
    fs::write(folder.join("caller.ts"), file("tests/released/clients/caller.ts")).unwrap();
    fs::write(folder.join("package.json"), r#"{ "type": "module" }"#).unwrap();
    let options = ["--strict", "--skipLibCheck", "--target", "es2022", "--module", "nodenext"];
    let tsc = root().join("clients/typescript/node_modules/.bin/tsc");
    run(Command::new(tsc).args(options).arg(folder.join("caller.ts")));
    let mut command = Command::new("node");
    command.arg(folder.join("caller.js"));
    command
}
