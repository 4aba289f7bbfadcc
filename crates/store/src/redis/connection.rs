//! One connection to Redis, and the server's `INFO`.
//!
//! A connection never reconnects: the Redis client library, fred, gets no reconnect policy and one attempt
//! per command. So a call for one server or session cannot reach another. The owner drops a broken
//! [`Connection`] and opens a new one.

use super::error::{CallError, classify, is_unreached};
use super::server_info::ServerInfo;
use bytes::Bytes;
use fred::clients::Client;
use fred::error::{Error, ErrorKind};
use fred::interfaces::ClientLike;
use fred::types::config::{Config, ConnectionConfig, PerformanceConfig, ServerConfig, TcpConfig};
use fred::types::{CustomCommand, FromValue, Value};
use futures::future::join;
use quorate_os::dns;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, timeout};

/// The timeout for connecting, and again for the first command.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The `COUNT` of each `SCAN`: how many keys Redis looks at in one step.
const SCAN_KEYS: i64 = 1_000;
/// After a connection attempt has timed out, the host's other addresses are tried first for this long.
const SILENT_ADDRESS_AVOIDED_FOR: Duration = Duration::from_secs(60);
/// How long sent bytes may stay unacknowledged before the kernel closes the connection. Only Linux has
/// this option. Elsewhere a dead connection is noticed by its calls' timeouts alone.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// The error for a server that has answered `PING` or `AUTH` while connecting, and then fails on `INFO`.
const NO_INFO: &str = "it answered at first, but not INFO. A proxy such as twemproxy (nutcracker) hangs up on that \
                       command, and cannot be used: put Redis itself, its Sentinels or its cluster into store.redis.url";

/// Where one server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Address {
    /// Host and port.
    Tcp(String, u16),
    /// A Unix socket.
    Socket(PathBuf),
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Socket(path) => write!(f, "{}", path.display()),
        }
    }
}

/// A connection; dropping it closes it.
pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) info: ServerInfo,
    task: ConnectionTask,
}

/// The tasks of a connection. Dropping this aborts them.
pub(super) struct ConnectionTask {
    driver: AbortHandle,
    /// The task that ends after `driver`, once all pending calls have failed.
    closer: JoinHandle<()>,
    side_task: Option<JoinHandle<()>>,
}

/// Connects without reading `INFO`. Resolves the host itself, since fred would count that against the connect
/// timeout. The look-up and each address have their own time limits, so a caller must not set one for the
/// whole.
pub(super) async fn dial(config: &Config) -> Result<(Client, ConnectionTask), CallError> {
    let ServerConfig::Centralized { server } = &config.server else {
        return dial_address(config.clone()).await.map_err(|e| classify(&e));
    };
    let mut addresses = dns::resolve(&server.host).await.map_err(|e| CallError::Unknown(e.to_string()))?;
    addresses.sort_by_cached_key(|address| silent_addresses().contains_key(&(*address, server.port)));
    let mut why = CallError::Unknown("its name has no address".to_owned());
    for address in addresses {
        let (mut server, port) = (server.clone(), server.port);
        let name = std::mem::replace(&mut server.host, address.to_string().into());
        server.tls_server_name.get_or_insert(name);
        match dial_address(Config { server: ServerConfig::Centralized { server }, ..config.clone() }).await {
            Err(error) if is_unreached(&error) => {
                if *error.kind() == ErrorKind::Timeout {
                    silent_addresses().insert((address, port), Instant::now());
                }
                why = classify(&error);
            }
            dialled => return dialled.map_err(|e| classify(&e)),
        }
    }
    Err(why)
}

/// The addresses and ports on which connecting has timed out within [`SILENT_ADDRESS_AVOIDED_FOR`], and when.
fn silent_addresses() -> MutexGuard<'static, BTreeMap<(IpAddr, u16), Instant>> {
    static SILENT: Mutex<BTreeMap<(IpAddr, u16), Instant>> = Mutex::new(BTreeMap::new());
    let mut silent = SILENT.lock().unwrap_or_else(PoisonError::into_inner);
    silent.retain(|_, at| at.elapsed() < SILENT_ADDRESS_AVOIDED_FOR);
    silent
}

async fn dial_address(config: Config) -> Result<(Client, ConnectionTask), Error> {
    let connection = ConnectionConfig {
        connection_timeout: CONNECT_TIMEOUT,
        internal_command_timeout: CONNECT_TIMEOUT,
        max_command_attempts: 1,
        tcp: TcpConfig {
            nodelay: Some(true),
            #[cfg(target_os = "linux")]
            user_timeout: Some(TCP_USER_TIMEOUT),
            ..TcpConfig::default()
        },
        ..ConnectionConfig::default()
    };
    let client = Client::new(config, Some(PerformanceConfig::default()), Some(connection), None);
    let late = |_| Error::new(ErrorKind::Timeout, format!("no connection within {CONNECT_TIMEOUT:?}"));
    // A cancelled `Client::init` would leave its task and socket behind. `join` polls in order, so the wait
    // subscribes before the task starts.
    let start = async { ConnectionTask::start(client.clone()) };
    let connecting = join(client.wait_for_connect(), start);
    let (connected, task) = timeout(CONNECT_TIMEOUT, connecting).await.map_err(late)?;
    connected?;
    Ok((client, task))
}

pub(super) async fn send_command<T: FromValue>(
    client: &Client,
    name: &'static str,
    arguments: Vec<Value>,
) -> Result<T, CallError> {
    let command = CustomCommand::new_static(name, None::<u16>, false);
    client.custom(command, arguments).await.map_err(|e| classify(&e))
}

/// Sends a command that is answered at once, and gives up after [`CONNECT_TIMEOUT`].
pub(super) async fn ask<T: FromValue>(
    client: &Client,
    name: &'static str,
    arguments: Vec<Value>,
) -> Result<T, CallError> {
    let answer = timeout(CONNECT_TIMEOUT, send_command(client, name, arguments)).await;
    answer.unwrap_or_else(|_| Err(CallError::no_answer(CONNECT_TIMEOUT)))
}

/// Runs one step of `SCAN` from the cursor `at`. Returns the next cursor, and each key that `is_wanted` with
/// its string value.
pub(super) async fn scan(
    client: &Client,
    pattern: String,
    at: u64,
    is_wanted: impl Fn(&Bytes) -> bool,
) -> Result<(u64, Vec<(Bytes, Bytes)>), CallError> {
    let search =
        vec![at.to_string().into(), "MATCH".into(), pattern.into(), "COUNT".into(), SCAN_KEYS.into()];
    let (next, mut keys): (u64, Vec<Bytes>) = send_command(client, "SCAN", search).await?;
    keys.retain(is_wanted);
    if keys.is_empty() {
        return Ok((next, Vec::new()));
    }
    let values: Value =
        send_command(client, "MGET", keys.iter().cloned().map(Value::Bytes).collect()).await?;
    let found = keys.into_iter().zip(values.into_array());
    Ok((next, found.filter_map(|(key, value)| Some((key, value.into_bytes()?))).collect()))
}

impl Connection {
    /// Reads `INFO` on a connection that has just been dialled.
    pub(super) async fn open((client, task): (Client, ConnectionTask)) -> Result<Self, CallError> {
        match timeout(CONNECT_TIMEOUT, info(&client)).await {
            Ok(Err(CallError::Unknown(_))) | Err(_) => Err(CallError::Unknown(NO_INFO.to_owned())),
            Ok(info) => Ok(Self { client, info: info?, task }),
        }
    }

    /// Waits until the connection is lost.
    pub(super) async fn lost(&mut self) {
        self.task.lost().await;
    }
}

impl ConnectionTask {
    fn start(client: Client) -> Self {
        let running = client.connect();
        let driver = running.abort_handle();
        let closer = tokio::spawn(async move {
            // The result is not needed: each interrupted call gets its own error.
            let _ = running.await;
            // fred keeps its queue for a next connection, where later calls would wait until they time out.
            drop(client.inner().take_command_rx());
        });
        Self { driver, closer, side_task: None }
    }

    /// Runs `side_task` on the current runtime, until the connection is dropped.
    pub(super) fn spawn_alongside(&mut self, side_task: impl Future<Output = ()> + Send + 'static) {
        self.side_task = Some(tokio::spawn(side_task));
    }

    /// Waits until the connection is lost.
    pub(super) async fn lost(&mut self) {
        let _ = (&mut self.closer).await;
    }
}

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.driver.abort();
        self.side_task.iter().for_each(JoinHandle::abort);
    }
}

pub(super) async fn info(client: &Client) -> Result<ServerInfo, CallError> {
    let text: String = send_command(client, "INFO", Vec::new()).await?;
    Ok(ServerInfo::parse(&text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_testing::untimed;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    /// Answers each command on one connection as if it were `PING`.
    async fn serve(listener: TcpListener) {
        let (commands, mut answers) = listener.accept().await.unwrap().0.into_split();
        let mut lines = BufReader::new(commands).lines();
        while let Some(line) = lines.next_line().await.unwrap() {
            if line.starts_with('*') {
                answers.write_all(b"+PONG\r\n").await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_call_on_a_lost_connection_fails_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = ServerConfig::new_centralized("127.0.0.1", listener.local_addr().unwrap().port());
        let serving = tokio::spawn(serve(listener));
        let (client, mut task) = untimed(dial(&Config { server, ..Config::default() })).await.unwrap();
        serving.abort();
        task.lost().await;
        let error = ask::<String>(&client, "PING", Vec::new()).await.unwrap_err();
        assert!(error.ends_connection() && error != CallError::no_answer(CONNECT_TIMEOUT), "{error}");
    }
}
