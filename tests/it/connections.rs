//! Callers' HTTP/1 connections, while they are idle and through a restart.

use crate::support::client::check_body;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::trouble::observe::SOON;
use futures::future::join_all;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Barrier;
use tokio::time::timeout;

const POLICIES: &str =
    "policies: [{ name: p, domain: p, match: [{ key: k }], limit: { rate: 100000/s }, mode: split }]";
const CALLERS: usize = 20;

struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn open(to: SocketAddr) -> io::Result<Self> {
        Ok(Self(BufReader::new(TcpStream::connect(to).await?)))
    }

    /// Returns whether the connection stays open.
    async fn check(&mut self) -> io::Result<bool> {
        let body = check_body("p", &[("k", "7")], 1).to_string();
        let head = format!("POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
        self.0.write_all((head + &body).as_bytes()).await?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        self.0.read_exact(&mut vec![0; length.expect("a length")]).await?;
        Ok(!head.contains("connection: close"))
    }
}

/// Checks until it is refused a connection, which tells a client that it may ask another region.
async fn call_until_refused(to: SocketAddr, busy: &Barrier) -> io::Result<()> {
    let mut connection = Connection::open(to).await?;
    connection.check().await?;
    busy.wait().await;
    loop {
        while connection.check().await? {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..20))).await;
        }
        match Connection::open(to).await {
            Ok(next) => connection = next,
            Err(_) => return Ok(()),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_stopping_daemon_answers_every_request_that_was_sent() {
    let redis = Redis::start().await;
    let env = vec![("QUORATE_STORE__REDIS__TIMEOUT".to_owned(), "5s".to_owned())];
    let mut daemon = Daemon::down(Settings { env, ..Settings::alone(&redis.url(), POLICIES) });
    for _ in 0..3 {
        daemon.spawn();
        daemon.ready().await;
        let (to, busy) = (daemon.http_address(), Barrier::new(CALLERS + 1));
        let callers = join_all((0..CALLERS).map(|_| call_until_refused(to, &busy)));
        let (ends, status) = tokio::join!(callers, async {
            busy.wait().await;
            daemon.stop().await
        });
        assert!(status.success() && ends.iter().all(Result::is_ok), "{status}: {ends:?}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn an_idle_connection_outlasts_one_that_stops_inside_a_head() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let used = async || {
        let mut connection = Connection::open(daemon.http_address()).await.expect("a connection");
        assert!(connection.check().await.expect("an answer"));
        connection
    };
    let (mut idle, mut stalled) = (used().await, used().await);
    stalled.0.write_all(b"POST /v1/check HTTP/1.1\r\nhost").await.expect("it is sent");
    // A reset counts as a close.
    let _ = timeout(SOON, stalled.0.read_to_end(&mut Vec::new())).await.expect("the daemon hangs up");
    assert!(idle.check().await.expect("the idle connection is open"));
}
