//! The errors that keep a daemon from starting.

use super::credentials::CredentialError;
use quorate_raft::RaftError;
use quorate_server::ServerError;
use quorate_store::redis::RedisConfigError;

/// Why a region could not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A listener or a worker failed to start.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// Raft failed to start.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The store's configuration is invalid.
    #[error(transparent)]
    Store(#[from] RedisConfigError),
    /// The data folder is not the one that the region's Redis belongs to.
    #[error("{0}")]
    Installation(String),
    /// The settings for redaction have changed, so customers would no longer be found under their names.
    #[error(
        "`redact` or `redact_key` has changed for `{key}`, which names customers, so all would lose their plans, \
         credit and suspensions; restore the settings, or to register them anew, delete {}",
        file.display()
    )]
    Redaction { key: String, file: std::path::PathBuf },
    /// A certificate or token could not be loaded.
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}
