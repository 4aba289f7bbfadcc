//! A real Envoy with the shipped configuration.

use super::client::Api;
use super::patience::patient_or;
use super::process::Process;
use super::{HANG, eventually, free_address, hold};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const PER_ROUTE: &str =
    "    '@type': type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute";
/// An action for [`with_actions`].
#[allow(dead_code, reason = "not for the benches")]
pub const TENANT: &str = "{ request_headers: { header_name: x-tenant, descriptor_key: tenant } }";
/// The shipped timeouts after which Envoy may admit a request unchecked, and those of a short test.
const PATIENT: [(&str, &str); 3] = [
    ("timeout: 6s", "timeout: 28s"),
    ("connect_timeout: 1s", "connect_timeout: 28s"),
    ("interval: 0.25s, timeout: 1s", "interval: 0.25s, timeout: 4s"),
];

/// Envoy between its callers and a service that answers 200 to everything.
pub struct Envoy {
    address: SocketAddr,
    process: Process,
    _folder: TempDir,
    service: tokio::task::JoinHandle<()>,
}

impl Envoy {
    /// Starts Envoy with `deploy/envoy.yaml`, asking the daemon whose gRPC listener is at `quorate`.
    pub async fn start(quorate: SocketAddr) -> Self {
        Self::start_with(quorate, |config| config).await
    }

    /// Starts an Envoy that charges each response's size when it ends, as in `docs/reference/grpc.md`.
    pub async fn start_charging_bytes(quorate: SocketAddr) -> Self {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/grpc.md");
        let docs = std::fs::read_to_string(docs).expect("docs/reference/grpc.md can be read");
        let from = docs.find("rate_limits:\n").expect("it has an example");
        let example = docs[from..].split("```").next().unwrap_or_default();
        let begin = ["typed_per_filter_config:", "  envoy.filters.http.ratelimit:", PER_ROUTE];
        let lines = begin.into_iter().map(str::to_owned);
        let lines = lines.chain(example.lines().map(|line| format!("    {line}")));
        let route: String = lines.map(|line| format!("{:26}{line}\n", "")).collect();
        Self::start_with(quorate, |config| {
            let (head, rest) =
                config.split_once("                            rate_limits:\n").expect("its own");
            let (_, tail) = rest.split_once("  clusters:\n").expect("clusters come next");
            format!("{head}{route}  clusters:\n{tail}")
        })
        .await
    }

    /// Starts Envoy with an edited configuration. A daemon that a busy machine stops for a second is not
    /// taken to hang, which would charge its requests twice.
    pub async fn start_with(quorate: SocketAddr, change: impl FnOnce(String) -> String) -> Self {
        let (shipped, patient) = ("interval: 0.25s, timeout: 1s }", "interval: 0.25s, timeout: 30s }");
        Self::start_impatient(quorate, |config| change(config.replace(shipped, patient))).await
    }

    /// Like [`Self::start_with`], but soon gives up on a daemon that hangs: in a long test, as shipped.
    pub async fn start_impatient(quorate: SocketAddr, change: impl FnOnce(String) -> String) -> Self {
        let (address, service_address) = (free_address(), free_address());
        let service = serve_hello(service_address).await;
        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/envoy.yaml");
        let mut config = std::fs::read_to_string(&example).expect("deploy/envoy.yaml can be read");
        for (documented, used) in [(10_000, address), (3_000, service_address), (8_081, quorate)] {
            let (before, after) =
                (format!("port_value: {documented} "), format!("port_value: {} ", used.port()));
            assert_eq!(config.matches(&before).count(), 1, "deploy/envoy.yaml has `{before}` once");
            config = config.replace(&before, &after);
        }
        let config = change(config);
        let longer =
            PATIENT.iter().fold(config.clone(), |config, (shipped, own)| config.replace(shipped, own));
        let config = patient_or(longer, config);
        let folder = tempfile::Builder::new().prefix("quorate-envoy-").tempdir().expect("a temporary folder");
        let file = folder.path().join("envoy.yaml");
        std::fs::write(&file, config).expect("Envoy's configuration is written");
        let mut command = Command::new(binary());
        command.arg("-c").arg(&file).args([
            "--concurrency",
            "1",
            "--use-dynamic-base-id",
            "--disable-hot-restart",
            "--file-flush-interval-msec",
            "100",
        ]);
        let process = Process::start("envoy", folder.path(), &mut command);
        let envoy = Self { address, process, _folder: folder, service };
        envoy.ready().await;
        envoy
    }

    /// Sends a request through Envoy.
    pub fn api(&self) -> Api {
        Api::new(self.address)
    }

    /// What it has logged, with its access log.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// A daemon that is not ready denies even a request without a tenant.
    async fn ready(&self) {
        eventually("Envoy answers", HANG, || async {
            let answer = self.api().get("/").await?;
            hold([200, 429, 500].contains(&answer.status), || format!("{} {}", answer.status, answer.text))
        })
        .await;
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        self.service.abort();
    }
}

/// Has the shipped configuration send a plain descriptor with these `actions`, as a gateway does.
#[allow(dead_code, reason = "not for the benches")]
pub fn with_actions(config: &str, actions: &[&str]) -> String {
    let (head, rest) = config.split_once("- actions:\n").expect("a descriptor");
    let (_, tail) = rest.split_once("  clusters:\n").expect("clusters come next");
    format!("{head}- actions: [{}]\n  clusters:\n{tail}", actions.join(", "))
}

/// `$ENVOY_BINARY`, or the one that `./tests/run` has put under `target/tools`.
fn binary() -> PathBuf {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/envoy/envoy/_bin/envoy");
    let binary = std::env::var_os("ENVOY_BINARY").map_or(installed, PathBuf::from);
    assert!(
        binary.exists(),
        "no Envoy at {}: run ./tests/run, which installs it, or set ENVOY_BINARY to its path",
        binary.display()
    );
    binary
}

/// A service that answers 200 to everything but the tenant `blocked`, who must never reach it and gets 418.
pub async fn serve_hello(address: SocketAddr) -> tokio::task::JoinHandle<()> {
    let listener = tokio::net::TcpListener::bind(address).await.expect("the service's port is free");
    let service = axum::Router::new().fallback(|headers: http::HeaderMap| async move {
        let mut tenants = ["x-tenant", "x_tenant"].into_iter().flat_map(|name| headers.get_all(name));
        let blocked = tenants.any(|tenant| tenant.as_bytes().ends_with(b"blocked"));
        (if blocked { http::StatusCode::IM_A_TEAPOT } else { http::StatusCode::OK }, "hello\n")
    });
    tokio::spawn(async move {
        axum::serve(listener, service).await.expect("the service runs");
    })
}
