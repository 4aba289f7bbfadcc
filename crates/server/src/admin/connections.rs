//! Limits the admin listener's open connections. At the limit, a new connection closes the one that has been
//! idle longest, so health probes always get through.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The most concurrent connections.
pub const CONNECTIONS_MAX: usize = 256;

/// The tasks that serve the admin connections, each with its connection's activity.
#[derive(Default)]
pub struct OpenConnections(Vec<(AbortHandle, ConnectionActivity)>);

impl OpenConnections {
    /// Adds a connection, and closes another if there are too many.
    pub fn add(&mut self, task: AbortHandle, used: ConnectionActivity) {
        self.0.retain(|(task, _)| !task.is_finished());
        if self.0.len() >= CONNECTIONS_MAX {
            // Spare connections with a request in flight only while they are few. If stalled requests were
            // always spared, new connections would close only each other.
            let spares_busy =
                self.0.iter().filter(|(_, used)| used.lock().requests > 0).count() < CONNECTIONS_MAX / 2;
            let displaced = self.0.iter().enumerate().min_by_key(|(_, (_, used))| {
                let used = used.lock();
                (spares_busy && used.requests > 0, used.last)
            });
            if let Some((index, _)) = displaced {
                self.0.swap_remove(index).0.abort();
            }
        }
        self.0.push((task, used));
    }
}

/// One connection's requests in flight and the time of its last activity. Clones share these values.
#[derive(Clone)]
pub struct ConnectionActivity(Arc<Mutex<RequestActivity>>);

struct RequestActivity {
    /// The number of requests whose response has not ended.
    requests: usize,
    /// When the connection opened or its last response ended.
    last: Instant,
}

impl ConnectionActivity {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(RequestActivity { requests: 0, last: Instant::now() })))
    }

    fn lock(&self) -> MutexGuard<'_, RequestActivity> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Middleware that counts a request as in flight until its response body has ended. Event streams and
/// snapshots stay in flight for long.
pub async fn count_request(State(used): State<ConnectionActivity>, request: Request, next: Next) -> Response {
    used.lock().requests += 1;
    let open = OpenRequest(used);
    let holds_open = move |error: axum::Error| {
        let _open = &open;
        error
    };
    next.run(request).await.map(|body| Body::new(body.map_err(holds_open)))
}

/// Counts one request as in flight on its connection, until dropped.
struct OpenRequest(ConnectionActivity);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut used = self.0.lock();
        *used = RequestActivity { requests: used.requests - 1, last: Instant::now() };
    }
}
