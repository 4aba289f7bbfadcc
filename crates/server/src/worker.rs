//! Worker threads: each serves its connections on a single-threaded runtime.

use super::listen::Accepted;
use std::future::Future;
use std::io;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// The most accepted connections that may wait for a worker.
const WORKER_QUEUE_MAX: usize = 256;
/// How many ready tasks a worker runs before it polls for I/O. Under load, this value costs less CPU per
/// request than tokio's default of 61, for requests that are limited by a customer's plan.
const TASKS_PER_TURN: u32 = 255;

/// A thread that serves connections, with a runtime of its own.
#[derive(Debug)]
pub struct Worker {
    queue: mpsc::Sender<Accepted>,
    finished: oneshot::Receiver<bool>,
}

impl Worker {
    /// Starts worker `index`. `build` runs inside the worker's runtime and returns the connection handler.
    /// `drain` holds the stop signal and the time that open connections get after it.
    ///
    /// # Errors
    /// The system is out of threads or file descriptors.
    pub fn start<B, S, F>(
        index: usize,
        drain: (watch::Receiver<bool>, Duration),
        build: B,
    ) -> io::Result<Self>
    where
        B: FnOnce() -> S + Send + 'static,
        S: Fn(Accepted, watch::Receiver<bool>) -> F,
        F: Future<Output = ()> + Send + 'static,
    {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .event_interval(TASKS_PER_TURN)
            .enable_all()
            .build()?;
        let (queue, connections) = mpsc::channel(WORKER_QUEUE_MAX);
        let (done, finished) = oneshot::channel();
        std::thread::Builder::new().name(format!("worker-{index}")).spawn(move || {
            let clean = runtime.block_on(async move { work(connections, drain, build()).await });
            // The receiver is gone if the server was dropped without draining.
            let _ = done.send(clean);
        })?;
        Ok(Self { queue, finished })
    }

    /// The queue that feeds connections to this worker.
    #[must_use]
    pub fn queue(&self) -> mpsc::Sender<Accepted> {
        self.queue.clone()
    }

    /// Waits for the worker to exit. Returns false if it aborted connections or panicked.
    pub async fn finished(self) -> bool {
        drop(self.queue);
        self.finished.await.unwrap_or(false)
    }
}

/// Serves connections until the stop signal, then drains them. Returns false if the drain timed out.
async fn work<S, F>(
    mut connections: mpsc::Receiver<Accepted>,
    (mut stopping, drain_timeout): (watch::Receiver<bool>, Duration),
    serve: S,
) -> bool
where
    S: Fn(Accepted, watch::Receiver<bool>) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let mut open = JoinSet::new();
    let connection_stopping = stopping.clone();
    loop {
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => break,
            Some(ended) = open.join_next() => log_task_failure(ended),
            accepted = connections.recv() => match accepted {
                Some(accepted) => { open.spawn(serve(accepted, connection_stopping.clone())); }
                None => break,
            },
        }
    }
    connections.close();
    while let Ok(accepted) = connections.try_recv() {
        open.spawn(serve(accepted, connection_stopping.clone()));
    }
    let all = async {
        while let Some(ended) = open.join_next().await {
            log_task_failure(ended);
        }
    };
    let in_time = tokio::time::timeout(drain_timeout, all).await.is_ok();
    if !in_time {
        quorate_logging::warn!(
            connections = open.len(),
            "the drain timeout has passed: closing the remaining connections"
        );
    }
    in_time
}

fn log_task_failure(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended {
        quorate_logging::error!(%error, "a connection's task died: please report this");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::socket::Stream;
    use quorate_telemetry::metrics::Protocol;
    use std::net::Ipv4Addr;
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;
    use tokio::sync::Semaphore;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn a_drain_ends_with_the_last_connection_or_at_its_timeout() {
        for (lasts, expected) in [(9, (true, 9)), (60, (false, 10))] {
            let ((queue, connections), (_stop, stopping)) = (mpsc::channel(1), watch::channel(true));
            let accepted = Accepted {
                protocol: Protocol::Http,
                peer: (Ipv4Addr::LOCALHOST, 1).into(),
                stream: Stream::Unix(UnixStream::pair().unwrap().0),
                permit: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
                slot: None,
            };
            queue.send(accepted).await.unwrap();
            let (began, drain) = (Instant::now(), (stopping, Duration::from_secs(10)));
            let is_clean = work(connections, drain, |_, _| sleep(Duration::from_secs(lasts))).await;
            assert_eq!((is_clean, began.elapsed().as_secs()), expected);
        }
    }
}
