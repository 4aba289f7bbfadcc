//! The errors of starting the HTTP and gRPC listeners and their worker threads.

use std::net::SocketAddr;

/// Why the listeners or their worker threads could not start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Binding an address failed.
    #[error("listen on {address}: {source}; is another process there, or is the address not this machine's?")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// Binding a Unix socket failed.
    #[error("listen on unix:{}: {source}; its folder must exist and be writable, and its path must be free", path.display())]
    BindUnix {
        /// The socket's path.
        path: std::path::PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// A worker thread could not be started.
    #[error("start worker thread {worker}: {source}; the machine may be out of threads or files")]
    Worker {
        /// The worker's index.
        worker: usize,
        /// The system's error.
        source: std::io::Error,
    },
    /// The listener could not be used.
    #[error("listener: {0}")]
    Listener(#[from] std::io::Error),
    /// The descriptors for gRPC reflection are inconsistent.
    #[error("gRPC reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}
