//! Sends a trace to a replica again and again, whether or not answers come.
//!
//! It writes HTTP by hand, so that even an unoptimised build leaves the processors to the daemons.

use super::rows::{Row, Tenants};
use super::traces::Trace;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// So long that the callers' count misses no admission.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The daemon may close a connection that has been idle for longer.
const IDLE_MAX: Duration = Duration::from_secs(4);

/// The pass in which it is new, and its number in the trace.
pub type Tenant = (u64, u32);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Admitted,
    OverLimit,
    /// A denial for a cause of Quorate's own.
    Refused,
    Undecided,
}

pub struct Call {
    pub tenant: Tenant,
    pub cost: u32,
    pub sent: Instant,
    pub answered: Instant,
    pub outcome: Outcome,
}

/// A daemon's HTTP listener, and the idle connections to it.
pub struct Listener {
    address: SocketAddr,
    idle: Mutex<Vec<(TcpStream, Instant)>>,
}

/// The tenants of the first passes.
pub fn names(row: &Row, trace: &Trace, passes: u64) -> Vec<String> {
    let all = (0..passes)
        .flat_map(|pass| trace.arrivals.iter().map(move |arrival| tenant(row, pass, arrival.tenant)));
    BTreeSet::from_iter(all).into_iter().map(name).collect()
}

fn tenant(row: &Row, pass: u64, number: u32) -> Tenant {
    (if row.tenants == Tenants::New { pass } else { 0 }, number)
}

fn name((pass, number): Tenant) -> String {
    format!("t{pass}-{number}")
}

/// Returns the calls in the order of sending.
pub async fn send(row: Row, trace: Trace, replica: Arc<Listener>, stop: CancellationToken) -> Vec<Call> {
    let (began, mut calls) = (tokio::time::Instant::now(), JoinSet::new());
    'passes: for pass in 0..u32::MAX {
        for arrival in trace.arrivals.iter() {
            tokio::time::sleep_until(began + trace.length * pass + arrival.at).await;
            if stop.is_cancelled() {
                break 'passes;
            }
            let (tenant, cost) = (tenant(&row, pass.into(), arrival.tenant), arrival.cost);
            let replica = Arc::clone(&replica);
            let (domain, name) = (&row.name, name(tenant));
            let body = format!(r#"{{"domain":"{domain}","attributes":{{"tenant":"{name}"}},"cost":{cost}}}"#);
            calls.spawn(async move {
                let sent = Instant::now();
                let outcome = tokio::time::timeout(TIMEOUT, replica.check(&body)).await.ok().flatten();
                Call {
                    tenant,
                    cost,
                    sent,
                    answered: Instant::now(),
                    outcome: outcome.unwrap_or(Outcome::Undecided),
                }
            });
        }
    }
    let mut calls = calls.join_all().await;
    calls.sort_by_key(|call| call.sent);
    calls
}

impl Listener {
    pub fn new(address: SocketAddr) -> Arc<Self> {
        Arc::new(Self { address, idle: Mutex::default() })
    }

    async fn check(&self, body: &str) -> Option<Outcome> {
        let mut stream = match self.idle_connection() {
            Some(stream) => stream,
            None => TcpStream::connect(self.address).await.ok()?,
        };
        let head = "POST /v1/check HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
        let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut answer = Vec::with_capacity(1_024);
        while stream.read_buf(&mut answer).await.ok()? > 0 {
            if let Some(outcome) = outcome(&answer) {
                self.idle.lock().ok()?.push((stream, Instant::now()));
                return Some(outcome);
            }
        }
        None
    }

    fn idle_connection(&self) -> Option<TcpStream> {
        let mut idle = self.idle.lock().ok()?;
        std::iter::from_fn(|| idle.pop())
            .find(|(_, since)| since.elapsed() < IDLE_MAX)
            .map(|(stream, _)| stream)
    }
}

/// `None` until the answer is whole.
fn outcome(answer: &[u8]) -> Option<Outcome> {
    let (head, body) = str::from_utf8(answer).ok()?.split_once("\r\n\r\n")?;
    let length: usize = head.split_once("content-length: ")?.1.lines().next()?.parse().ok()?;
    if body.len() < length {
        return None;
    }
    Some(match head.split(' ').nth(1)? {
        "200" => Outcome::Admitted,
        "429" if body.contains("over_limit") => Outcome::OverLimit,
        "429" => Outcome::Refused,
        _ => Outcome::Undecided,
    })
}
