//! The binary as `/bin/ratelimit`, configured by its environment alone.

use crate::support::client::{Answer, Api};
use crate::support::daemon::binary;
use crate::support::patience::hang_or;
use crate::support::process::Process;
use crate::support::redis::Redis;
use crate::support::tools::{root, run};
use crate::support::{eventually, free_address, hold};
use quorate_os::tls::TlsFiles;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

pub const SOON: Duration = Duration::from_secs(60);

pub struct Pod {
    pub http: Api,
    pub debug: Api,
    pub grpc: SocketAddr,
    pub process: Process,
    _folder: TempDir,
}

impl Pod {
    /// Starts a pod on free ports, and waits until it is healthy. `variables` override those of the test.
    pub async fn start(redis: &Redis, variables: &[(&str, &str)]) -> Self {
        let pod = Self::spawn(redis, variables);
        eventually("the pod is healthy", hang_or(SOON), || async {
            let answer = pod.http.get("/healthcheck").await?;
            hold((answer.status, &*answer.text) == (200, "OK"), || answer.text.clone())
        })
        .await;
        pod
    }

    pub fn spawn(redis: &Redis, variables: &[(&str, &str)]) -> Self {
        let [http, grpc, debug] = [(); 3].map(|()| free_address());
        let mut command = Command::new(binary());
        command.arg0("/bin/ratelimit").env_clear().env("REDIS_SOCKET_TYPE", "tcp");
        command.env("REDIS_URL", redis.address().to_string());
        for (prefix, address) in [("", http), ("GRPC_", grpc), ("DEBUG_", debug)] {
            command
                .env(format!("{prefix}HOST"), "127.0.0.1")
                .env(format!("{prefix}PORT"), address.port().to_string());
        }
        let folder = tempfile::tempdir().unwrap();
        let process = Process::start("ratelimit", folder.path(), command.envs(variables.iter().copied()));
        Self { http: Api::new(http), debug: Api::new(debug), grpc, process, _folder: folder }
    }

    /// Asks `/json` about descriptors written as in [`entries`].
    pub async fn ask(&self, domain: &str, descriptors: &str) -> Answer {
        let descriptor = |entries: &Vec<(&str, &str)>| json!({ "entries": entries.iter().map(|(k, v)| json!({ "key": k, "value": v })).collect::<Value>() });
        let descriptors: Value = entries(descriptors).iter().map(descriptor).collect();
        self.http.post("/json", &json!({ "domain": domain, "descriptors": descriptors })).await.unwrap()
    }

    /// Waits until `/rlconfig` contains `text`.
    pub async fn has_limit(&self, text: &str) {
        eventually(text, hang_or(SOON), || async {
            let limits = self.debug.get("/rlconfig").await?.text;
            hold(limits.contains(text), || limits.clone())
        })
        .await;
    }

    /// Waits until the log contains `text`.
    pub async fn logs(&self, text: &str) {
        eventually(text, hang_or(SOON), || async { hold(self.process.log().contains(text), String::new) })
            .await;
    }
}

/// Parses `a=1,b=2 c=3` as two descriptors, the first with two entries.
pub fn entries(descriptors: &str) -> Vec<Vec<(&str, &str)>> {
    descriptors
        .split(' ')
        .map(|d| d.split(',').map(|entry| entry.split_once('=').unwrap()).collect())
        .collect()
}

/// Writes `root/config/limits.yaml` as Kubernetes updates a mounted ConfigMap: by swapping a hidden link.
pub fn mount(root: &Path, yaml: &str) {
    let config = root.join("config");
    std::fs::create_dir_all(&config).unwrap();
    let data = tempfile::Builder::new().prefix("..").tempdir_in(&config).unwrap().keep();
    std::fs::write(data.join("limits.yaml"), yaml).unwrap();
    std::os::unix::fs::symlink(data, config.join("..next")).unwrap();
    std::fs::rename(config.join("..next"), config.join("..data")).unwrap();
    if !config.join("limits.yaml").exists() {
        std::os::unix::fs::symlink("..data/limits.yaml", config.join("limits.yaml")).unwrap();
    }
}

/// A new authority in `folder`, and its certificate for `localhost`, good for servers and clients.
pub fn certificate(folder: &Path) -> TlsFiles {
    run(Command::new(root().join("deploy/certificates.sh")).arg(folder).arg("gateway:localhost"));
    let file = |name| folder.join("gateway").join(name);
    TlsFiles { cert: file("region.crt"), key: file("region.key"), ca: Some(file("ca.crt")) }
}
