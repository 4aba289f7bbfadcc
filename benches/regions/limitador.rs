//! Limitador's server with a Redis of its own.

use crate::support::client::Grpc;
use crate::support::daemon::READY_WITHIN;
use crate::support::process::Process;
use crate::support::redis::Redis;
use crate::support::{eventually, free_address};
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Command;
use tempfile::TempDir;

pub struct Limitador {
    grpc: SocketAddr,
    http: SocketAddr,
    process: Process,
    redis: Redis,
    /// Dropped last: the process' log is in it.
    _folder: TempDir,
}

impl Limitador {
    /// It has only fixed `windows`. Each has a domain, what it admits of a `tenant`, and its seconds.
    pub async fn start(binary: &OsStr, windows: &[(&str, u32, u32)]) -> Self {
        let redis = Redis::start_as(&["--hz", "100"]).await;
        let folder = tempfile::tempdir().expect("a temporary folder");
        // It watches the folder of this file, which must therefore not hold the log.
        let limits = folder.path().join("limits");
        std::fs::create_dir(&limits).expect("a folder for the limits");
        let file = limits.join("limits.yaml");
        let lines = windows.iter().map(|(domain, most, seconds)| {
            format!(
                "- {{ namespace: {domain}, max_value: {most}, seconds: {seconds}, conditions: [], \
                 variables: [\"descriptors[0].tenant\"] }}"
            )
        });
        std::fs::write(&file, lines.collect::<Vec<_>>().join("\n")).expect("limits.yaml is written");
        let (grpc, http) = (free_address(), free_address());
        let mut command = Command::new(binary);
        command.args(["--rls-ip", &grpc.ip().to_string(), "--rls-port", &grpc.port().to_string()]);
        command.args(["--http-ip", &http.ip().to_string(), "--http-port", &http.port().to_string()]);
        command.arg(file).args(["redis", &redis.url()]);
        let process = Process::start("limitador", folder.path(), &mut command);
        let url = format!("http://{grpc}");
        eventually("limitador listens", READY_WITHIN, || Grpc::try_connect(&url)).await;
        Self { grpc, http, process, redis, _folder: folder }
    }

    pub fn grpc_address(&self) -> SocketAddr {
        self.grpc
    }

    pub fn http_address(&self) -> SocketAddr {
        self.http
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    pub fn redis(&self) -> &Redis {
        &self.redis
    }
}
