//! Limitador's server with a Redis of its own.

use crate::cluster::{BURST, DOMAIN, RATE};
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
    process: Process,
    redis: Redis,
    /// Dropped last: the process' log is in it.
    _folder: TempDir,
}

impl Limitador {
    /// It has only fixed windows, so it gets the window with the rate and burst of Quorate's limit.
    pub async fn start(binary: &OsStr) -> Self {
        let redis = Redis::start_as(&["--hz", "100"]).await;
        let folder = tempfile::tempdir().expect("a temporary folder");
        // It watches the folder of this file, which must therefore not hold the log.
        let limits = folder.path().join("limits");
        std::fs::create_dir(&limits).expect("a folder for the limits");
        let (file, seconds) = (limits.join("limits.yaml"), BURST / RATE);
        let limit = format!(
            "- {{ namespace: {DOMAIN}, max_value: {BURST}, seconds: {seconds}, conditions: [], \
             variables: [\"descriptors[0].tenant\"] }}"
        );
        std::fs::write(&file, limit).expect("limits.yaml is written");
        let (grpc, http) = (free_address(), free_address());
        let mut command = Command::new(binary);
        command.args(["--rls-ip", &grpc.ip().to_string(), "--rls-port", &grpc.port().to_string()]);
        command.args(["--http-ip", &http.ip().to_string(), "--http-port", &http.port().to_string()]);
        command.arg(file).args(["redis", &redis.url()]);
        let process = Process::start("limitador", folder.path(), &mut command);
        let url = format!("http://{grpc}");
        eventually("limitador listens", READY_WITHIN, || Grpc::try_connect(&url)).await;
        Self { grpc, process, redis, _folder: folder }
    }

    pub fn grpc_address(&self) -> SocketAddr {
        self.grpc
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    pub fn redis(&self) -> &Redis {
        &self.redis
    }
}
