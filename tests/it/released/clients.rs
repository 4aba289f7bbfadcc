//! Programs that were written for the released clients run against this build, with those clients and with
//! today's.

use crate::customers::fixture::usage;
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
  - { name: streams, domain: streams, match: [{ key: customer }], limit: { concurrent: 1, ttl: 60m }, mode: split }
  - { name: calls, domain: api, match: [{ key: customer }], limit: { quota: 1000, per: year },
      usage: { keep: 1d }, mode: split }
  - { name: pace, domain: paced, match: [{ key: customer }], limit: { rate: 20/s, burst: 1 }, mode: split }
  - { name: provider, domain: provider, match: [{ key: customer }], limit: { rate: 20/s }, mode: split, pause_max: 12h }
  - { name: money, domain: explained, match: [{ key: customer }], limit: { quota: 1000, per: year }, mode: split,
      explain: true, unit: { symbol: $, per: 100 } }
  - { name: plan, domain: sold, match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s,
      limit: { quota: 100, per: year }, plans: { pro: { quota: 200 } }, then: credit, usage: { keep: 1d } }
  - { name: credit, domain: sold, match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s,
      limit: { quota: 0, per: never }, usage: { keep: 1d } }
";

const PROGRAMS: &str = "tests/released/clients";

#[tokio::test]
async fn today_s_python_client_runs_the_service_of_0_7_0() {
    serves(python(root(), "service_0_7_0")).await;
}

#[tokio::test]
async fn today_s_typescript_client_runs_the_service_of_0_7_0() {
    serves(typescript(root(), tempfile::tempdir().unwrap().path(), "service_0_7_0")).await;
}

#[tokio::test]
#[ignore = "long"]
async fn the_released_python_client_runs_the_service_of_0_7_0() {
    serves(python(released_clients().path(), "service_0_7_0")).await;
}

#[tokio::test]
#[ignore = "long"]
async fn the_released_typescript_client_runs_the_service_of_0_7_0() {
    let folder = released_clients();
    serves(typescript(folder.path(), folder.path(), "service_0_7_0")).await;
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
    run(service.args([port, daemon.admin().url()]).arg(&authority).env("NODE_EXTRA_CA_CERTS", &authority));
    usage(&daemon.admin(), ("tokens", "acme"), &[300]).await;
    usage(&daemon.admin(), ("calls", "acme"), &[200]).await;
}

/// Those of the last release, from the Git history.
fn released_clients() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    unpack_commit(&last_release(), "clients", folder.path());
    folder
}

fn python(source: &Path, program: &str) -> Command {
    let folders = [
        source.join("clients/python/src"),
        tool("httpx"),
        tool("aiohttp"),
        tool("httptools"),
        tool("urllib3"),
    ];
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
