//! Resolves host names, for callers whose connect timeouts may be shorter than a DNS look-up.
//!
//! A resolver that loses a packet answers only after 5 s. So a look-up keeps running after the connection
//! attempt that began it has timed out, and a later attempt uses its cached answer. With a prompt resolver,
//! every attempt gets a fresh answer.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How long a cached answer may be used while a new look-up is slow. An older address may have been
/// reassigned to somebody else.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// How long a caller waits for a new look-up before it uses the cached answer.
const REFRESH_WAIT: Duration = Duration::from_millis(50);
/// How long a caller waits for a look-up if no recent answer is cached.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The names that are being looked up, or were within [`KEPT_FOR`].
static NAMES: Mutex<BTreeMap<String, watch::Sender<CachedLookup>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct CachedLookup {
    is_being_looked_up: bool,
    /// The last answer, and when it came.
    answer: Option<(Result<Vec<IpAddr>, String>, Instant)>,
}

impl CachedLookup {
    fn recent(&self) -> Option<&Result<Vec<IpAddr>, String>> {
        self.answer.as_ref().filter(|(_, at)| at.elapsed() < KEPT_FOR).map(|(answer, _)| answer)
    }
}

/// The addresses of a host, which may be an address itself.
///
/// # Errors
/// The name is unknown, or the resolver fails.
pub async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![address]);
    }
    let mut name = look_up(host)?;
    let wait = if name.borrow().recent().is_some_and(Result::is_ok) { REFRESH_WAIT } else { WAIT_MAX };
    // The answer is read below, whether or not it is new.
    let _ = timeout(wait, name.wait_for(|name| !name.is_being_looked_up)).await;
    let answer = name.borrow().recent().cloned();
    let answer = answer.unwrap_or_else(|| Err("the resolver does not answer".to_owned()));
    answer.map_err(|why| io::Error::other(format!("cannot look up {host}: {why}")))
}

/// Begins a look-up, unless one is under way.
fn look_up(host: &str) -> io::Result<watch::Receiver<CachedLookup>> {
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    names.retain(|_, name| {
        let name = name.borrow();
        name.is_being_looked_up || name.recent().is_some()
    });
    let name = names.entry(host.to_owned()).or_default();
    if !name.send_if_modified(|name| !std::mem::replace(&mut name.is_being_looked_up, true)) {
        return Ok(name.subscribe());
    }
    let (host, result) = (host.to_owned(), name.clone());
    // Use a thread of its own: a stopping daemon would wait for the runtime's blocking threads.
    let started = std::thread::Builder::new().name("dns".into()).spawn(move || {
        let found = (host.as_str(), 0).to_socket_addrs().map_err(|error| error.to_string());
        let found = found.map(|found| found.map(|address| address.ip()).collect());
        result
            .send_replace(CachedLookup { is_being_looked_up: false, answer: Some((found, Instant::now())) });
    });
    started.inspect_err(|_| name.send_modify(|name| name.is_being_looked_up = false))?;
    Ok(name.subscribe())
}
