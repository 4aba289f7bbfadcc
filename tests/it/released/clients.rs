//! Programs that were written for the released clients run against this build, with those clients and with
//! today's.

use crate::customers::fixture::{spend, usage};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::tools::{file, last_release, root, run, tool, unpack_commit};
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const POLICIES: &str = "
policies:
  - { name: tokens, domain: llm, match: [{ key: customer }], cost: tokens, limit: { quota: 1000, per: year },
      usage: { keep: 1d }, mode: split }
  - { name: streams, domain: streams, match: [{ key: customer }], limit: { concurrent: 1, ttl: 5m }, mode: split }
  - { name: calls, domain: api, match: [{ key: customer }], limit: { quota: 1000, per: year },
      usage: { keep: 1d }, mode: split }
  - { name: pace, domain: paced, match: [{ key: customer }], limit: { rate: 20/s, burst: 1 }, mode: split }
";

const PROGRAMS: &str = "tests/released/clients";
const RELEASE_0_3_0: &str = "14857fa";
const RELEASE_0_4_0: &str = "c62d25de";
const RELEASE_0_5_0: &str = "1d64ce4c";
const RELEASE_0_6_0: &str = "84aefbff";

#[tokio::test]
async fn the_released_python_client_charges_settles_and_holds() {
    is_billed(python(clients_of(&last_release()).path(), "caller")).await;
}

#[tokio::test]
async fn the_released_typescript_client_charges_settles_and_holds() {
    let folder = clients_of(&last_release());
    is_billed(typescript(folder.path(), folder.path(), "caller")).await;
}

#[tokio::test]
async fn today_s_python_client_runs_the_same_program() {
    is_billed(python(root(), "caller")).await;
}

#[tokio::test]
async fn today_s_typescript_client_runs_the_same_program() {
    is_billed(typescript(root(), tempfile::tempdir().unwrap().path(), "caller")).await;
}

#[tokio::test]
async fn the_released_python_client_of_0_3_0_runs_its_service() {
    serves(python(clients_of(RELEASE_0_3_0).path(), "service_0_3_0")).await;
}

#[tokio::test]
async fn today_s_python_client_runs_the_service_of_0_3_0() {
    serves(python(root(), "service_0_3_0")).await;
}

#[tokio::test]
async fn the_released_typescript_client_of_0_3_0_runs_its_service() {
    let folder = clients_of(RELEASE_0_3_0);
    serves(typescript(folder.path(), folder.path(), "service_0_3_0")).await;
}

#[tokio::test]
async fn today_s_typescript_client_runs_the_service_of_0_3_0() {
    serves(typescript(root(), tempfile::tempdir().unwrap().path(), "service_0_3_0")).await;
}

#[tokio::test]
async fn the_released_python_client_of_0_4_0_runs_its_service() {
    serves(python(clients_of(RELEASE_0_4_0).path(), "service_0_4_0")).await;
}

#[tokio::test]
async fn today_s_python_client_runs_the_service_of_0_4_0() {
    serves(python(root(), "service_0_4_0")).await;
}

#[tokio::test]
async fn the_released_typescript_client_of_0_4_0_runs_its_service() {
    let folder = clients_of(RELEASE_0_4_0);
    serves(typescript(folder.path(), folder.path(), "service_0_4_0")).await;
}

#[tokio::test]
async fn today_s_typescript_client_runs_the_service_of_0_4_0() {
    serves(typescript(root(), tempfile::tempdir().unwrap().path(), "service_0_4_0")).await;
}

#[tokio::test]
async fn the_released_python_client_of_0_5_0_runs_its_service() {
    serves(python(clients_of(RELEASE_0_5_0).path(), "service_0_5_0")).await;
}

#[tokio::test]
async fn today_s_python_client_runs_the_service_of_0_5_0() {
    serves(python(root(), "service_0_5_0")).await;
}

#[tokio::test]
async fn the_released_typescript_client_of_0_5_0_runs_its_service() {
    let folder = clients_of(RELEASE_0_5_0);
    serves(typescript(folder.path(), folder.path(), "service_0_5_0")).await;
}

#[tokio::test]
async fn today_s_typescript_client_runs_the_service_of_0_5_0() {
    serves(typescript(root(), tempfile::tempdir().unwrap().path(), "service_0_5_0")).await;
}

#[tokio::test]
async fn the_released_python_client_of_0_6_0_runs_its_service() {
    serves(python(clients_of(RELEASE_0_6_0).path(), "service_0_6_0")).await;
}

#[tokio::test]
async fn today_s_python_client_runs_the_service_of_0_6_0() {
    serves(python(root(), "service_0_6_0")).await;
}

#[tokio::test]
async fn the_released_typescript_client_of_0_6_0_runs_its_service() {
    let folder = clients_of(RELEASE_0_6_0);
    serves(typescript(folder.path(), folder.path(), "service_0_6_0")).await;
}

#[tokio::test]
async fn today_s_typescript_client_runs_the_service_of_0_6_0() {
    serves(typescript(root(), tempfile::tempdir().unwrap().path(), "service_0_6_0")).await;
}

/// Runs a `caller`.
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

/// Runs a `service`, which calls with TLS.
async fn serves(mut service: Command) {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().unwrap());
    run(Command::new(root().join("deploy/certificates.sh")).arg(folder.path()).arg("solo:region.test"));
    let [authority, cert, key] =
        ["ca.crt", "region.crt", "region.key"].map(|name| folder.path().join("solo").join(name));
    let more = format!("caller_tls: {{ cert: {}, key: {} }}\n", cert.display(), key.display());
    let settings = Settings { env: Plan::patient(), more, ..Settings::alone(&redis.url(), POLICIES) };
    let daemon = Daemon::start(settings).await;
    let port = daemon.http_address().port().to_string();
    run(service.arg(port).arg(&authority).env("NODE_EXTRA_CA_CERTS", &authority));
    usage(&daemon.admin(), ("calls", "acme"), &[200]).await;
}

fn clients_of(commit: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    unpack_commit(commit, "clients", folder.path());
    folder
}

fn python(source: &Path, program: &str) -> Command {
    let folders = [source.join("clients/python/src"), tool("httpx"), tool("aiohttp"), tool("urllib3")];
    let path = std::env::join_paths(folders).unwrap();
    let mut command = Command::new("python3");
    command.arg("-B").arg(format!("{PROGRAMS}/{program}.py")).env("PYTHONPATH", path);
    command
}

/// Compiles the program in `folder`, which checks it against the client's types.
fn typescript(source: &Path, folder: &Path, program: &str) -> Command {
    run(Command::new("cp").arg("-r").arg(source.join("clients/typescript/src/.")).arg(folder));
    for name in [program, "stage"] {
        fs::write(folder.join(format!("{name}.ts")), file(&format!("{PROGRAMS}/{name}.ts"))).unwrap();
    }
    fs::write(folder.join("package.json"), r#"{ "type": "module" }"#).unwrap();
    let modules = root().join("clients/typescript/node_modules");
    std::os::unix::fs::symlink(&modules, folder.join("node_modules")).unwrap();
    let options = ["--strict", "--skipLibCheck", "--target", "es2022", "--module", "nodenext"];
    let mut tsc = Command::new(modules.join(".bin/tsc"));
    tsc.args(options).args(["--types", "node", "--typeRoots"]).arg(modules.join("@types"));
    run(tsc.arg(folder.join(format!("{program}.ts"))));
    let mut command = Command::new("node");
    command.arg(folder.join(format!("{program}.js")));
    command
}
