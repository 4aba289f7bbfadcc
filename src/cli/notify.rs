//! Reports the daemon's state to systemd with sd_notify(3), for `Type=notify` and `WatchdogSec`.
//!
//! *Ready* means the same as at `/readyz`. While a starting daemon waits for Redis, a Raft quorum or its
//! admission to the cluster, its systemd status shows the reason. After 30 s it reports that it has started
//! all the same, because the machine's boot waits for it.
//!
//! The `sd-notify` crate (0.5) does not fit. It cannot reach abstract sockets (`@name`), and its blocking
//! send would stall signal handling when systemd stops reading.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use tokio::time::Instant;

/// The longest that systemd waits for a daemon that is not ready.
const START_WAIT: Duration = Duration::from_secs(30);
/// The time between reports to systemd until the daemon counts as started. The watchdog may shorten this
/// interval and `READY_INTERVAL`.
const STARTING_INTERVAL: Duration = Duration::from_millis(200);
const READY_INTERVAL: Duration = Duration::from_secs(2);
/// Until the daemon counts as started, each report extends systemd's start timeout by this much.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);

/// The service manager that started this process, if there is one.
#[derive(Debug, Default)]
pub struct ServiceManager {
    link: Option<NotifySocket>,
    /// The watchdog timeout, if enabled.
    watchdog: Option<Duration>,
    /// When the daemon counts as started even if it is not ready.
    start_deadline: Option<Instant>,
    is_started: bool,
    last_status: Option<Vec<String>>,
}

#[derive(Debug)]
struct NotifySocket {
    socket: UnixDatagram,
    to: SocketAddr,
}

impl ServiceManager {
    /// Reads `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`. Without a socket, all notifications do
    /// nothing.
    ///
    /// # Errors
    /// The socket cannot be used.
    pub fn from_env() -> io::Result<Self> {
        let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
            return Ok(Self::default());
        };
        let text = |name| std::env::var(name).ok();
        let watchdog = watchdog(text("WATCHDOG_USEC"), text("WATCHDOG_PID"), std::process::id());
        Self::at(&name, watchdog)
    }

    fn at(name: &OsStr, watchdog: Option<Duration>) -> io::Result<Self> {
        let to = address(name)?;
        let socket = UnixDatagram::unbound()?;
        // A manager that does not read must not block the daemon.
        socket.set_nonblocking(true)?;
        let start_deadline = Some(Instant::now() + START_WAIT);
        Ok(Self { link: Some(NotifySocket { socket, to }), watchdog, start_deadline, ..Self::default() })
    }

    /// Waits until the next [`Self::report`] is due. Never completes if no service manager started this
    /// process.
    pub async fn due(&self) {
        if self.link.is_none() {
            return std::future::pending().await;
        }
        let wait = if self.is_started { READY_INTERVAL } else { STARTING_INTERVAL };
        tokio::time::sleep(self.watchdog.map_or(wait, |watchdog| wait.min(watchdog / 2))).await;
    }

    /// Feeds the watchdog and reports readiness. An empty `not_ready` means ready.
    pub fn report(&mut self, not_ready: Vec<String>) {
        let mut lines = vec!["WATCHDOG=1".to_owned()];
        let is_overdue = self.start_deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if (not_ready.is_empty() || is_overdue) && !self.is_started {
            self.is_started = true;
            lines.push("READY=1".into());
        } else if !self.is_started {
            lines.push(format!("EXTEND_TIMEOUT_USEC={}", TIMEOUT_EXTENSION.as_micros()));
        }
        if self.last_status.as_ref() != Some(&not_ready) {
            lines.push(status(&not_ready));
            self.last_status = Some(not_ready);
        }
        self.send(&lines.join("\n"));
    }

    /// Reports the start of a reload. [`Self::reloaded`] must follow.
    pub fn reloading(&mut self) {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        let now = Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0));
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={}", now.as_micros()));
    }

    /// Reports the end of a reload. A daemon that is still starting sends nothing, because the message is
    /// `READY=1`.
    pub fn reloaded(&mut self) {
        if self.is_started {
            self.send("READY=1");
        }
    }

    /// Reports that the daemon is draining, and asks for the extra `time` that its settings allow the drain.
    pub fn stopping(&mut self, time: Duration) {
        let time = (time + TIMEOUT_EXTENSION).as_micros();
        self.send(&format!("STOPPING=1\nSTATUS=draining\nEXTEND_TIMEOUT_USEC={time}"));
    }

    fn send(&self, text: &str) {
        let Some(link) = &self.link else { return };
        if let Err(error) = link.socket.send_to_addr(text.as_bytes(), &link.to) {
            quorate_logging::warn!(%error, "systemd does not take notifications");
        }
    }
}

/// The one-line status for `systemctl status`.
fn status(not_ready: &[String]) -> String {
    if not_ready.is_empty() {
        return "STATUS=ready".into();
    }
    format!("STATUS=not ready: {}", not_ready.join("; ").replace(['\n', '\r'], " "))
}

/// Parses a socket path, or `@` and a name in the abstract namespace.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes() {
        [b'/', ..] => SocketAddr::from_pathname(name),
        #[cfg(any(target_os = "linux", target_os = "android"))]
        [b'@', rest @ ..] => {
            use std::os::linux::net::SocketAddrExt as _;
            SocketAddr::from_abstract_name(rest)
        }
        _ => {
            let what = format!("NOTIFY_SOCKET is `{}`, not the name of a Unix socket", name.display());
            Err(io::Error::new(io::ErrorKind::Unsupported, what))
        }
    }
}

/// The watchdog timeout for this process, as in sd_watchdog_enabled(3).
fn watchdog(usec: Option<String>, pid: Option<String>, me: u32) -> Option<Duration> {
    let for_me = pid.is_none_or(|pid| pid.trim() == me.to_string());
    let usec: u64 = usec?.trim().parse().ok()?;
    (for_me && usec > 0).then(|| Duration::from_micros(usec))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manager() -> (UnixDatagram, ServiceManager, tempfile::TempDir) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let ours = ServiceManager::at(path.as_os_str(), None).unwrap();
        (systemd, ours, folder)
    }

    fn received(socket: &UnixDatagram) -> Vec<String> {
        let mut buffer = [0; 1024];
        let mut messages = Vec::new();
        while let Ok(n) = socket.recv(&mut buffer) {
            messages.push(String::from_utf8(buffer[..n].to_vec()).unwrap());
        }
        messages
    }

    #[test]
    fn sends_ready_once_and_status_on_change() {
        let (systemd, mut ours, _folder) = manager();
        ours.report(vec!["store: down\nfor long".into(), "raft: no leader".into()]);
        ours.reloading();
        ours.reloaded();
        ours.report(vec!["store: down\nfor long".into(), "raft: no leader".into()]);
        let messages = received(&systemd);
        let why = "STATUS=not ready: store: down for long; raft: no leader";
        assert_eq!(messages[0], format!("WATCHDOG=1\nEXTEND_TIMEOUT_USEC=30000000\n{why}"));
        assert!(messages[1].starts_with("RELOADING=1\nMONOTONIC_USEC="), "{messages:?}");
        assert_eq!(messages[2..], ["WATCHDOG=1\nEXTEND_TIMEOUT_USEC=30000000"]);
        ours.report(Vec::new());
        ours.report(Vec::new());
        ours.report(vec!["store: down".into()]);
        ours.reloaded();
        ours.stopping(Duration::from_secs(60));
        let messages = received(&systemd);
        assert_eq!(messages[0], "WATCHDOG=1\nREADY=1\nSTATUS=ready");
        assert_eq!(messages[1..3], ["WATCHDOG=1", "WATCHDOG=1\nSTATUS=not ready: store: down"]);
        assert_eq!(messages[3..], ["READY=1", "STOPPING=1\nSTATUS=draining\nEXTEND_TIMEOUT_USEC=90000000"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_daemon_that_stays_unready_lets_the_boot_finish() {
        let (systemd, mut ours, _folder) = manager();
        let began = Instant::now();
        while !received(&systemd).concat().contains("READY=1") {
            assert!(began.elapsed() <= START_WAIT, "systemd still waits");
            ours.due().await;
            ours.report(vec!["store: down".into()]);
        }
        assert!(began.elapsed() >= START_WAIT);
        ours.report(vec!["store: down".into()]);
        ours.report(Vec::new());
        assert_eq!(received(&systemd), ["WATCHDOG=1", "WATCHDOG=1\nSTATUS=ready"]);
    }

    #[test]
    fn a_manager_that_does_not_read_never_blocks_the_daemon() {
        let (systemd, mut ours, _folder) = manager();
        for _ in 0..10_000 {
            ours.report(Vec::new());
        }
        assert!(received(&systemd).len() < 10_000, "the socket's buffer was full");
        ours.report(Vec::new());
        assert_eq!(received(&systemd), ["WATCHDOG=1"], "sending resumes once the manager reads");
        drop(systemd);
        ours.stopping(Duration::from_secs(60));
    }

    #[test]
    #[cfg(any(target_os = "linux", target_os = "android"))]
    fn abstract_sockets_work_and_vsock_is_rejected() {
        use std::os::linux::net::SocketAddrExt as _;
        let name = format!("quorate-notify-{}", std::process::id());
        let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let mut ours = ServiceManager::at(OsStr::new(&format!("@{name}")), None).unwrap();
        ours.stopping(Duration::from_secs(60));
        assert_eq!(received(&systemd).len(), 1);
        assert!(ServiceManager::at(OsStr::new("vsock:2:9"), None).is_err());
    }

    #[test]
    fn the_watchdog_applies_only_to_the_named_process() {
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(watchdog(some("30000000"), some("7"), 7), Some(Duration::from_secs(30)));
        assert_eq!(watchdog(some("30000000"), None, 7), Some(Duration::from_secs(30)));
        assert_eq!(watchdog(some("30000000"), some("8"), 7), None);
        assert_eq!(watchdog(some("0"), None, 7), None);
        assert_eq!(watchdog(some("soon"), None, 7), None);
        assert_eq!(watchdog(None, some("7"), 7), None);
    }
}
