//! Worker threads: each serves its connections on a single-threaded runtime.

use super::listen::Accepted;
use std::future::Future;
use std::io;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// Accepted connections that wait for a worker.
const WORKER_QUEUE_MAX: usize = 256;
/// How many ready tasks a worker runs before it looks for input. Under load, a plan takes less CPU with this
/// than with tokio's 61.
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
