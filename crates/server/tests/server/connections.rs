//! Connection limits, timeouts, start-up and draining. The unit tests of `connection` and `worker` have the
//! exact times.

use crate::limiter::{Limiter, policy};
use crate::{Fixture, patient};
use quorate_quota::limit::Unit;
use quorate_quota::policy::Policy;
use quorate_server::connection::ConnectionLimits;
use quorate_server::{FIRST_ACCEPT_DELAY_MAX, Options};
use quorate_telemetry::metrics::Protocol;
use quorate_testing::{HANG, eventually, hold};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const GATED: &str = r#"{"domain":"gated","attributes":{"a":"b"}}"#;
const ALLOWED: &str = r#"{"domain":"api","attributes":{"a":"b"}}"#;
/// For a timeout that a test waits for.
const SHORT: Duration = Duration::from_millis(100);

fn policies() -> Vec<Policy> {
    vec![policy("p", &["a"], 1_000, Unit::Second, 1_000)]
}

/// A complete request that is allowed.
const CHECK: &[u8] = b"POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: 39\r\n\r\n\
    {\"domain\":\"api\",\"attributes\":{\"a\":\"b\"}}";

async fn send(to: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(to).await.unwrap();
    let mut answer = Vec::new();
    // A reset counts as a close.
    let _ = stream.write_all(bytes).await;
    let _ = timeout(HANG, stream.read_to_end(&mut answer)).await.expect("the server hangs up");
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn slow_and_silent_connections_are_closed() {
    let connection = ConnectionLimits { head_timeout: SHORT, ..patient().connection };
    let front = Fixture::with(Limiter::new(policies()), Options { connection, ..patient() }).await;
    let (http, grpc) = (front.server.http(), front.server.grpc());
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let head = b"POST /v1/check HTTP/1.1\r\nhost: x\r\n";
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
    // On a slow machine, this caller may be too slow as well.
    let check = async || front.client.post(format!("http://{http}/v1/check")).body(ALLOWED).send().await;
    let answer = eventually("an answer", HANG, async || check().await.map_err(|e| e.to_string())).await;
    assert_eq!(answer.status().as_u16(), 200);
}

#[tokio::test]
async fn a_body_that_does_not_arrive_times_out() {
    let options = Options { request_timeout: SHORT, ..patient() };
    let front = Fixture::with(Limiter::new(policies()), options).await;
    let no_body = b"POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\n{";
    let answer = send(front.server.http(), no_body).await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
}

#[tokio::test]
async fn large_heads_are_refused() {
    let front = Fixture::new(Limiter::new(policies())).await;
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
    let front = Fixture::new(Limiter::new(policies())).await;
    let request =
        format!("POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{GATED}", GATED.len());
    let answer = send(front.server.grpc(), request.as_bytes()).await;
    assert!(!answer.contains("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn a_connection_over_the_limit_waits() {
    let front = Fixture::with(Limiter::new(policies()), Options { connections_max: 2, ..patient() }).await;
    let open = async || {
        let mut stream = TcpStream::connect(front.server.http()).await.unwrap();
        stream.write_all(CHECK).await.unwrap();
        stream
    };
    let is_allowed = async |stream: &mut TcpStream| {
        let mut answer = [0; 4096];
        let read = timeout(HANG, stream.read(&mut answer)).await.unwrap().unwrap();
        assert!(answer[..read].starts_with(b"HTTP/1.1 200"));
    };
    let mut streams = [open().await, open().await];
    for stream in &mut streams {
        is_allowed(stream).await;
    }
    let mut third = open().await;
    // Both workers answer many later requests.
    for _ in 0..20 {
        for stream in &mut streams {
            stream.write_all(CHECK).await.unwrap();
            is_allowed(stream).await;
        }
    }
    let early = third.try_read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(early, Err(ErrorKind::WouldBlock), "both connections are taken");
    drop(streams);
    is_allowed(&mut third).await;
}

#[tokio::test]
async fn draining_finishes_requests_in_flight() {
    let front = Fixture::new(Limiter::new(policies())).await;
    let (limiter, client) = (front.limiter.clone(), front.client.clone());
    let (http, grpc) = (front.server.http(), front.server.grpc());
    let url = format!("http://{http}/v1/check");
    let in_flight = tokio::spawn(client.post(&url).body(GATED).send());
    wait_until_deciding(&limiter).await;
    let draining = tokio::spawn(front.server.drain());
    // Draining closes the listeners.
    wait_until_refused(http).await;
    wait_until_refused(grpc).await;
    assert!(!draining.is_finished() && !in_flight.is_finished());
    limiter.open_gate(1);
    let response = timeout(HANG, in_flight).await.unwrap().unwrap().unwrap();
    assert_eq!(response.status().as_u16(), 200);
    assert!(timeout(HANG, draining).await.unwrap().unwrap(), "no connection was aborted");
}

#[tokio::test]
async fn without_keep_alive_each_response_closes_its_connection() {
    let front = Fixture::new(Limiter::new(policies())).await;
    let mut stream = TcpStream::connect(front.server.http()).await.unwrap();
    stream.write_all(CHECK).await.unwrap();
    let mut head = vec![0; 4096];
    let read = timeout(HANG, stream.read(&mut head)).await.unwrap().unwrap();
    let kept = String::from_utf8_lossy(&head[..read]).to_lowercase();
    assert!(kept.starts_with("http/1.1 200") && !kept.contains("connection: close"), "{kept}");
    front.server.stop_keep_alive();
    // An open connection and a new one each get one more response.
    for mut stream in [stream, TcpStream::connect(front.server.http()).await.unwrap()] {
        stream.write_all(CHECK).await.unwrap();
        let mut last = String::new();
        timeout(HANG, stream.read_to_string(&mut last)).await.expect("it is closed").unwrap();
        let last = last.to_lowercase();
        assert!(last.starts_with("http/1.1 200") && last.contains("\r\nconnection: close\r\n"), "{last}");
    }
}

#[tokio::test]
async fn draining_times_out() {
    let options = Options { drain_timeout: SHORT, ..patient() };
    let front = Fixture::with(Limiter::new(policies()), options).await;
    let url = format!("http://{}/v1/check", front.server.http());
    let in_flight = tokio::spawn(front.client.post(&url).body(GATED).send());
    wait_until_deciding(&front.limiter).await;
    assert!(!timeout(HANG, front.server.drain()).await.unwrap(), "the drain aborts the hanging connection");
    assert!(timeout(HANG, in_flight).await.unwrap().unwrap().is_err());
}

#[tokio::test]
async fn a_hanging_decision_times_out() {
    let options = Options { request_timeout: SHORT, ..patient() };
    let front = Fixture::with(Limiter::new(policies()), options).await;
    let answer = front.check(GATED).await;
    assert_eq!((answer.status, answer.header("content-type")), (503, Some("application/problem+json")));
}

async fn wait_until_deciding(limiter: &Limiter) {
    eventually("a request at the limiter", HANG, async || hold(limiter.deadlines().len() == 1, String::new))
        .await;
}

async fn wait_until_refused(address: SocketAddr) {
    let is_refused = async || hold(TcpStream::connect(address).await.is_err(), String::new);
    eventually("refused connections", HANG, is_refused).await;
}

/// Starts a region that cannot decide, and checks that a caller waits for nearly the longest delay. It must
/// be answered after `end_wait`, without any more time passing.
///
/// The workers run in real time, and only the acceptors on the test's paused clock. So a second connection,
/// which is over the limit, shows when they begin.
async fn assert_caller_waits_until(end_wait: impl AsyncFnOnce(&watch::Sender<bool>)) {
    let (set_can_decide, can_decide) = watch::channel(false);
    let options = Options { can_decide: Some(can_decide), connections_per_address_max: 1, ..patient() };
    let front = Fixture::with(Limiter::new(policies()), options).await;
    let refused = front.metrics.connections_refused(Protocol::Http);
    let [mut caller, _second] = [(); 2].map(|()| std::net::TcpStream::connect(front.server.http()).unwrap());
    caller.write_all(CHECK).unwrap();
    for _ in 0..9 {
        sleep(FIRST_ACCEPT_DELAY_MAX / 10).await;
        assert_eq!(refused.get(), 0, "it accepts too early");
    }
    end_wait(&set_can_decide).await;
    // A paused clock stands still during a blocking task.
    let answer = tokio::task::spawn_blocking(move || {
        let mut status = [0; 12];
        caller.set_read_timeout(Some(HANG)).and_then(|()| caller.read_exact(&mut status)).unwrap();
        (status, caller)
    });
    let (status, caller) = answer.await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    tokio::time::resume();
    eventually("the second connection's refusal", HANG, async || hold(refused.get() == 1, String::new)).await;
    drop(caller);
    assert!(front.server.drain().await, "the server drains cleanly");
}

#[tokio::test(start_paused = true)]
async fn callers_of_a_starting_region_wait_until_it_can_decide() {
    assert_caller_waits_until(async |can_decide| _ = can_decide.send_replace(true)).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_start_delays_callers_only_for_a_limited_time() {
    assert_caller_waits_until(async |_| sleep(FIRST_ACCEPT_DELAY_MAX / 10).await).await;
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
    let front = Fixture::new(Limiter::new(policies())).await;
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
        timeout(HANG, stream.read_exact(&mut head)).await.unwrap().unwrap();
        assert_ne!(head[3], GO_AWAY);
        stream.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
    }
}
