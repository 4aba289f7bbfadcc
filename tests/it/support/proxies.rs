//! Real proxies that call `/v1/forward-auth`, with the shipped configurations.

use super::client::Api;
use super::envoy::serve_hello;
use super::patience::patient_or;
use super::process::Process;
use super::{HANG, eventually, free_address, hold};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The shipped timeouts of a call to Quorate, and those of a short test.
const PATIENT: [(&str, &str); 3] = [
    ("proxy_connect_timeout 200ms", "proxy_connect_timeout 28s"),
    ("proxy_read_timeout 1100ms", "proxy_read_timeout 28s"),
    ("forward-auth 6000", "forward-auth 28000"),
];

/// A proxy between its callers and a service that answers 200 to everything.
pub struct Proxy {
    address: SocketAddr,
    process: Process,
    _folder: TempDir,
    service: tokio::task::JoinHandle<()>,
}

impl Proxy {
    /// nginx with `deploy/nginx.conf`.
    pub async fn nginx(quorate: SocketAddr) -> Self {
        Self::nginx_with(quorate, |config| config).await
    }

    /// nginx with an edited configuration.
    pub async fn nginx_with(quorate: SocketAddr, change: impl FnOnce(String) -> String) -> Self {
        let change = |config: String| change(replaced(&config, "/var/log/nginx/access.log", "/dev/stdout"));
        Self::start("nginx", "nginx.conf", Some(8_090), quorate, change, |folder, file, _| {
            // The wrapper that a distribution's nginx.conf puts around included files.
            let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
                .map(|kind| format!("{kind}_temp_path {}/{kind};", folder.display()));
            let whole = format!(
                "daemon off; master_process off; pid {0}/pid; error_log stderr;\nevents {{}}\nhttp {{\naccess_log off;\n{1}\n\
                 include {2};\n}}\n",
                folder.display(),
                temporary.join("\n"),
                file.display()
            );
            let main = folder.join("main.conf");
            std::fs::write(&main, whole).expect("nginx' configuration is written");
            let mut command = system_program("nginx");
            command.arg("-p").arg(folder).arg("-e").arg("stderr").arg("-c").arg(main);
            command
        })
        .await
    }

    /// Caddy with `deploy/Caddyfile`.
    pub async fn caddy(quorate: SocketAddr, change: impl FnOnce(String) -> String) -> Self {
        Self::start("caddy", "Caddyfile", Some(8_091), quorate, change, |folder, file, _| {
            let mut command = Command::new(caddy());
            command.args(["run", "--adapter", "caddyfile", "--config"]).arg(file);
            command.env("HOME", folder).env("XDG_DATA_HOME", folder).env("XDG_CONFIG_HOME", folder);
            command
        })
        .await
    }

    /// Traefik with `deploy/traefik.yaml`, on the entry point `web`.
    pub async fn traefik(quorate: SocketAddr, flags: &[&str], change: impl FnOnce(String) -> String) -> Self {
        Self::start("traefik", "traefik.yaml", None, quorate, change, |_, file, address| {
            let installed = || super::tools::tool("traefik/bin/traefik").into();
            let mut command = Command::new(std::env::var_os("TRAEFIK_BINARY").unwrap_or_else(installed));
            command.arg(format!("--providers.file.filename={}", file.display()));
            command.arg(format!("--entryPoints.web.address={address}"));
            command.args(["--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"]).args(flags);
            command
        })
        .await
    }

    /// HAProxy with `deploy/haproxy.cfg`.
    pub async fn haproxy(quorate: SocketAddr) -> Self {
        let script = super::tools::root().join("deploy/haproxy.lua").display().to_string();
        let change = |config: String| config.replace("/etc/haproxy/quorate.lua", &script);
        Self::start("haproxy", "haproxy.cfg", Some(8_092), quorate, change, |_, file, _| {
            let mut command = system_program("haproxy");
            // Without a number, it sizes its tables by the limit on open files.
            command.args(["-db", "-n", "256", "-f"]).arg(file);
            command
        })
        .await
    }

    async fn start(
        name: &str,
        example: &str,
        port: Option<u16>,
        quorate: SocketAddr,
        change: impl FnOnce(String) -> String,
        command: impl FnOnce(&Path, &Path, SocketAddr) -> Command,
    ) -> Self {
        let (address, service_address) = (free_address(), free_address());
        let service = serve_hello(service_address).await;
        let mut ports = vec![(3_000, service_address), (8_080, quorate)];
        ports.extend(port.map(|port| (port, address)));
        let folder = tempfile::Builder::new().prefix("quorate-proxy-").tempdir().expect("a temporary folder");
        let file = folder.path().join(example);
        let config = change(with_ports(example, &ports));
        let longer =
            PATIENT.iter().fold(config.clone(), |config, (shipped, own)| config.replace(shipped, own));
        std::fs::write(&file, patient_or(longer, config)).expect("the configuration is written");
        let process = Process::start(name, folder.path(), &mut command(folder.path(), &file, address));
        let proxy = Self { address, process, _folder: folder, service };
        eventually(&format!("{name} answers"), HANG, || async {
            let answer = proxy.api().get("/").await?;
            hold(answer.status == 200, || format!("{} {}", answer.status, answer.text))
        })
        .await;
        proxy
    }

    /// Sends a request through the proxy.
    pub fn api(&self) -> Api {
        Api::new(self.address)
    }

    /// What it has logged, with its access log.
    pub fn log(&self) -> String {
        self.process.log()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.service.abort();
    }
}

/// A file of `deploy/` with the ports outside its comments replaced.
pub fn with_ports(example: &str, ports: &[(u16, SocketAddr)]) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(example);
    let text = std::fs::read_to_string(&path).expect("the example can be read");
    let mut replaced = vec![false; ports.len()];
    let mut lines = Vec::new();
    for line in text.lines() {
        let mut line = line.to_owned();
        for ((documented, used), replaced) in ports.iter().zip(&mut replaced) {
            let before = format!("127.0.0.1:{documented}");
            if !line.trim_start().starts_with('#') && line.contains(&before) {
                line = line.replace(&before, &used.to_string());
                *replaced = true;
            }
        }
        lines.push(line);
    }
    assert!(replaced.iter().all(|replaced| *replaced), "{example} has all of {ports:?}");
    lines.join("\n") + "\n"
}

/// Debian installs servers outside a normal user's `PATH`.
fn system_program(name: &str) -> Command {
    let installed = Path::new("/usr/sbin").join(name);
    Command::new(if installed.exists() { &installed } else { Path::new(name) })
}

/// Edits an example, which must have the `old` text once.
pub fn replaced(config: &str, old: &str, new: &str) -> String {
    assert_eq!(config.matches(old).count(), 1, "the example has `{old}` once");
    config.replace(old, new)
}

/// `$CADDY_BINARY`, or the one that `./tests/run` has put under `target/tools`.
fn caddy() -> PathBuf {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/caddy/bin/caddy");
    let binary = std::env::var_os("CADDY_BINARY").map_or(installed, PathBuf::from);
    assert!(
        binary.exists(),
        "no Caddy at {}: run ./tests/run, which installs it, or set CADDY_BINARY to its path",
        binary.display()
    );
    binary
}
