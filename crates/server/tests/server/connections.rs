//! Connection limits, timeouts, start-up and draining.

use crate::limiter::{Limiter, policy};
use crate::{Fixture, TEST_TIMEOUT};
use quorate_quota::limit::Unit;
use quorate_quota::policy::Policy;
use quorate_server::connection::ConnectionLimits;
use quorate_server::{FIRST_ACCEPT_DELAY_MAX, Options};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

const GATED: &str = r#"{"domain":"gated","attributes":{"a":"b"}}"#;

fn policies() -> Vec<Policy> {
    vec![policy("p", &["a"], 1_000, Unit::Second, 1_000)]
}

fn short_timeouts() -> Options {
    let second = Duration::from_secs(1);
    let connection = ConnectionLimits {
        head_timeout: second / 2,
        idle_timeout: second / 2,
        ..ConnectionLimits::default()
    };
    Options {
        workers: 1,
        connection,
        request_timeout: second / 2,
        drain_timeout: second / 2,
        ..Options::default()
    }
}

/// A complete request that is allowed.
const CHECK: &[u8] = b"POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: 39\r\n\r\n\
    {\"domain\":\"api\",\"attributes\":{\"a\":\"b\"}}";

async fn send(to: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut answer = Vec::new();
    // A reset counts as a close.
    let _ = timeout(TEST_TIMEOUT, stream.read_to_end(&mut answer)).await.expect("the server hangs up");
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn slow_and_silent_connections_are_closed() {
    let front = Fixture::with(Limiter::new(policies()), short_timeouts()).await;
    let (http, grpc) = (front.server.http(), front.server.grpc());
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let head = b"POST /v1/check HTTP/1.1\r\nhost: x\r\n";
    let no_body = b"POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\n{";
    let silent = futures::join!(
        send(http, b""),
        send(http, b"P"),
        send(http, &preface[..10]),
        send(http, preface),
        send(http, head),
        send(grpc, b""),
        send(grpc, &preface[..10]),
        send(grpc, preface),
    );
    assert_eq!((silent.0.as_str(), silent.1.as_str()), ("", ""));
    let answer = send(http, no_body).await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
    assert_eq!(front.check(r#"{"domain":"api","attributes":{"a":"b"}}"#).await.status, 200);
}

#[tokio::test]
async fn an_old_connection_is_closed_long_before_it_is_idle() {
    let connection =
        ConnectionLimits { age_max: Some(Duration::from_secs(1)), ..ConnectionLimits::default() };
    let front = Fixture::with(Limiter::new(policies()), Options { connection, ..short_timeouts() }).await;
    let answer = send(front.server.http(), CHECK).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

/// A trickle of bytes keeps the socket active without ever completing a request.
#[tokio::test]
async fn trickling_connections_are_closed() {
    let front = Fixture::with(Limiter::new(policies()), short_timeouts()).await;
    let mut stream = TcpStream::connect(front.server.http()).await.unwrap();
    let trickle = async {
        for byte in b"POST /v1/check HTTP/1.1\r\nx: ".iter().chain(std::iter::repeat(&b'y')) {
            let mut answer = [0; 256];
            if stream.write_all(&[*byte]).await.is_err() {
                return;
            }
            match timeout(Duration::from_millis(20), stream.read(&mut answer)).await {
                Err(_) => {}
                Ok(Ok(0) | Err(_)) => return,
                Ok(Ok(n)) => assert!(answer[..n].starts_with(b"HTTP/1.1 408"), "{:?}", &answer[..n]),
            }
        }
    };
    timeout(TEST_TIMEOUT, trickle).await.expect("the server hangs up");
}

#[tokio::test]
async fn large_heads_are_refused() {
    let front = Fixture::with(Limiter::new(policies()), short_timeouts()).await;
    let head = format!("POST /v1/check HTTP/1.1\r\nhost: x\r\nx: {}\r\n\r\n", "y".repeat(1 << 20));
    let answer = send(front.server.http(), head.as_bytes()).await;
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 431"), "{answer}");
    let many = "x: y\r\n".repeat(200);
    let head = format!("POST /v1/check HTTP/1.1\r\nhost: x\r\n{many}\r\n");
    let answer = send(front.server.http(), head.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
}

#[tokio::test]
async fn grpc_speaks_http2_only() {
    let front = Fixture::with(Limiter::new(policies()), short_timeouts()).await;
    let request =
        format!("POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{GATED}", GATED.len());
    let answer = send(front.server.grpc(), request.as_bytes()).await;
    assert!(!answer.contains("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn a_connection_over_the_limit_waits() {
    // No connection may time out during the test.
    let connection = ConnectionLimits { head_timeout: 2 * TEST_TIMEOUT, ..ConnectionLimits::default() };
    let options = Options { connections_max: 2, workers: 2, connection, ..Options::default() };
    let front = Fixture::with(Limiter::new(policies()), options).await;
    let to = front.server.http();
    let mut streams = Vec::new();
    for _ in 0..3 {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(CHECK).await.unwrap();
        streams.push(stream);
    }
    let mut third = streams.pop().unwrap();
    let mut first = [0; 12];
    for stream in &mut streams {
        timeout(TEST_TIMEOUT, stream.read_exact(&mut first)).await.unwrap().unwrap();
        assert_eq!(&first, b"HTTP/1.1 200");
    }
    let early = timeout(Duration::from_millis(100), third.read_exact(&mut first)).await;
    assert!(early.is_err(), "both connections are taken");
    drop(streams);
    timeout(TEST_TIMEOUT, third.read_exact(&mut first)).await.unwrap().unwrap();
    assert_eq!(&first, b"HTTP/1.1 200");
}

#[tokio::test]
async fn draining_finishes_requests_in_flight() {
    let front = Fixture::new(Limiter::new(policies())).await;
    let (limiter, client) = (front.limiter.clone(), front.client.clone());
    let (http, grpc) = (front.server.http(), front.server.grpc());
    let url = format!("http://{http}/v1/check");
    let in_flight = tokio::spawn(client.post(&url).body(GATED).send());
    wait_for(|| limiter.deadlines().len() == 1).await;
    let draining = tokio::spawn(front.server.drain());
    // Draining closes the listeners.
    wait_until_refused(http).await;
    wait_until_refused(grpc).await;
    assert!(!draining.is_finished() && !in_flight.is_finished());
    limiter.open_gate(1);
    let response = timeout(TEST_TIMEOUT, in_flight).await.unwrap().unwrap().unwrap();
    assert_eq!(response.status().as_u16(), 200);
    assert!(timeout(TEST_TIMEOUT, draining).await.unwrap().unwrap(), "no connection was aborted");
}

#[tokio::test]
async fn without_keep_alive_each_response_closes_its_connection() {
    let front = Fixture::new(Limiter::new(policies())).await;
    let mut stream = TcpStream::connect(front.server.http()).await.unwrap();
    stream.write_all(CHECK).await.unwrap();
    let mut head = vec![0; 4096];
    let read = timeout(TEST_TIMEOUT, stream.read(&mut head)).await.unwrap().unwrap();
    let kept = String::from_utf8_lossy(&head[..read]).to_lowercase();
    assert!(kept.starts_with("http/1.1 200") && !kept.contains("connection: close"), "{kept}");
    front.server.stop_keep_alive();
    // An open connection and a new one each get one more response.
    for mut stream in [stream, TcpStream::connect(front.server.http()).await.unwrap()] {
        stream.write_all(CHECK).await.unwrap();
        let mut last = String::new();
        timeout(TEST_TIMEOUT, stream.read_to_string(&mut last)).await.expect("it is closed").unwrap();
        let last = last.to_lowercase();
        assert!(last.starts_with("http/1.1 200") && last.contains("\r\nconnection: close\r\n"), "{last}");
    }
}

#[tokio::test]
async fn draining_times_out() {
    let options = Options { request_timeout: TEST_TIMEOUT, ..short_timeouts() };
    let front = Fixture::with(Limiter::new(policies()), options).await;
    let url = format!("http://{}/v1/check", front.server.http());
    let in_flight = tokio::spawn(front.client.post(&url).body(GATED).send());
    wait_for(|| front.limiter.deadlines().len() == 1).await;
    let began = Instant::now();
    assert!(!front.server.drain().await, "the drain aborts the hanging connection");
    assert!(began.elapsed() < Duration::from_secs(10));
    assert!(timeout(TEST_TIMEOUT, in_flight).await.unwrap().unwrap().is_err());
}

#[tokio::test]
async fn a_hanging_decision_times_out() {
    let front = Fixture::with(Limiter::new(policies()), short_timeouts()).await;
    let answer = front.check(GATED).await;
    assert_eq!((answer.status, answer.header("content-type")), (503, Some("application/problem+json")));
}

/// Polls until `condition` holds.
async fn wait_for(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TEST_TIMEOUT, met).await.expect("the condition is met");
}

async fn wait_until_refused(address: SocketAddr) {
    let refused = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TEST_TIMEOUT, refused).await.expect("connections are refused");
}

#[tokio::test]
async fn callers_of_a_starting_region_wait_until_it_can_decide() {
    let (set_can_decide, can_decide) = watch::channel(false);
    let options = Options { can_decide: Some(can_decide), ..short_timeouts() };
    let front = Fixture::with(Limiter::new(policies()), options).await;
    let mut early = std::pin::pin!(front.check(r#"{"domain":"api","attributes":{"a":"b"}}"#));
    assert!(timeout(Duration::from_millis(200), early.as_mut()).await.is_err(), "it was answered too early");
    set_can_decide.send_replace(true);
    assert_eq!(early.await.status, 200);
}

#[tokio::test]
async fn a_slow_start_delays_callers_only_for_a_limited_time() {
    let (_set_can_decide, can_decide) = watch::channel(false);
    let front =
        Fixture::with(Limiter::new(policies()), Options { can_decide: Some(can_decide), ..short_timeouts() })
            .await;
    let began = Instant::now();
    assert_eq!(front.check(r#"{"domain":"api","attributes":{"a":"b"}}"#).await.status, 200);
    assert!(began.elapsed() >= FIRST_ACCEPT_DELAY_MAX / 2, "{:?}", began.elapsed());
    assert!(front.server.drain().await, "the server drains cleanly");
}

/// A paused daemon reads a proxy's calls together with their cancellations.
#[tokio::test]
async fn many_cancelled_calls_leave_their_connection_open() {
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GO_AWAY: u8 = 7;
    let frame = |kind: u8, flags: u8, stream: u32, body: &[u8]| {
        [&[0, 0, u8::try_from(body.len()).unwrap(), kind, flags][..], &stream.to_be_bytes(), body].concat()
    };
    let front = Fixture::with(Limiter::new(policies()), Options::default()).await;
    let mut bytes = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat();
    for stream in (1..200).step_by(2) {
        // `POST http://x/` from HPACK's static table, and the code `CANCEL`.
        bytes.extend(frame(HEADERS, 4, stream, &[0x83, 0x86, 0x84, 0x01, 1, b'x']));
        bytes.extend(frame(RESET, 0, stream, &8_u32.to_be_bytes()));
    }
    bytes.extend(frame(PING, 0, 0, &[0; 8]));
    let mut stream = TcpStream::connect(front.server.grpc()).await.unwrap();
    stream.write_all(&bytes).await.unwrap();
    let mut head = [0; 9];
    while head[3] != PING {
        timeout(TEST_TIMEOUT, stream.read_exact(&mut head)).await.unwrap().unwrap();
        assert_ne!(head[3], GO_AWAY);
        stream.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
    }
}
