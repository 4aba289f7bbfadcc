//! A timer for hyper that starts the timeout for an HTTP/1 request's headers (its *head*) at their first
//! byte.
//!
//! hyper starts that timeout when the previous response ends, and so would close idle connections.

use hyper::rt::{Sleep, Timer};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// Creates the header timeouts of one connection. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct HeadTimer {
    timeout: Duration,
    /// Whether bytes have arrived since the last request ended.
    has_begun: Arc<AtomicBool>,
}

/// The timeout of one request head. hyper polls it after every read that leaves the head incomplete, so it
/// needs no waker until the head has begun.
struct HeadTimeout {
    timer: HeadTimer,
    sleep: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl HeadTimer {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, has_begun: Arc::default() }
    }

    pub(super) fn bytes_arrived(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    pub(super) fn request_ended(&self) {
        self.has_begun.store(false, Ordering::Relaxed);
    }
}

/// hyper's HTTP/1 server uses its timer only for the head, so every sleep is the head's timeout.
impl Timer for HeadTimer {
    fn sleep(&self, _: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(HeadTimeout { timer: self.clone(), sleep: None })
    }

    fn sleep_until(&self, _: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(self.timeout)
    }
}

impl Future for HeadTimeout {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { timer, sleep } = &mut *self;
        if !timer.has_begun.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep(timer.timeout))).as_mut().poll(cx)
    }
}

impl Sleep for HeadTimeout {}
