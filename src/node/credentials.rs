//! Certificates and tokens, which the daemon reloads when their files change and on SIGHUP.

use super::expiries::CertificateExpiries;
use quorate_config::{self as config, Config};
use quorate_os::tls::{TlsError, TlsFiles, WatchedFiles};
use quorate_raft::Raft;
use quorate_server::admin::Access;
use quorate_server::callers::{BearerTokens, CallerAuth, CallerTls};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How many polls of the files pass between two warnings that a certificate expires soon: about an hour.
const POLLS_PER_WARNING: u32 = 720;
/// How many polls of the files pass between two readings of the Redis certificates' expiry times.
const POLLS_PER_READ: u32 = 12;

/// The credentials in use, and the files that they come from.
#[derive(Debug)]
pub struct Credentials {
    access: Access,
    admin_tls: Option<Arc<CallerTls>>,
    callers: CallerAuth,
    peer_tls: Option<TlsFiles>,
    admin_token: Option<PathBuf>,
    back_office_token: Option<PathBuf>,
    caller_tokens: Option<PathBuf>,
    expiries: CertificateExpiries,
}

/// A credential could not be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {why}")]
pub struct CredentialError {
    /// The credential's key in `region.yaml`.
    pub what: &'static str,
    /// The cause and a hint; never contains a secret.
    pub why: String,
}

impl Credentials {
    /// Loads the configured credentials.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub fn new(config: &Config) -> Result<Self, CredentialError> {
        let caller_tls = config.caller_tls.as_ref().map(|tls| TlsFiles {
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            ca: tls.client_ca.clone(),
        });
        let admin_tls = config.admin_tls.as_ref().map(|tls| TlsFiles {
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            ca: None,
        });
        let caller_tls = loaded(caller_tls, Credential::CallerTls)?;
        let admin_tls = loaded(admin_tls, Credential::AdminTls)?;
        let tokens = config.caller_tokens_file.as_deref().map(config::caller_tokens).transpose();
        let tokens =
            tokens.map_err(|e| CredentialError { what: "caller_tokens_file", why: e.to_string() })?;
        let all = Self {
            access: Access::of(config),
            admin_tls,
            callers: CallerAuth {
                tls: caller_tls,
                tokens: tokens.map(|tokens| Arc::new(BearerTokens::new(&tokens))),
            },
            peer_tls: config.peer_tls.as_ref().map(|tls| TlsFiles {
                cert: tls.cert.clone(),
                key: tls.key.clone(),
                ca: Some(tls.ca.clone()),
            }),
            admin_token: config.admin_token_file.clone(),
            caller_tokens: config.caller_tokens_file.clone(),
            expiries: CertificateExpiries::of(config),
            back_office_token: config.back_office_token_file.clone(),
        };
        all.reload_one(Credential::BackOfficeToken, None).map(|()| all)
    }

    /// The check that authorizes requests to the admin listener.
    pub fn access(&self) -> Access {
        self.access.clone()
    }

    pub fn admin_tls(&self) -> Option<Arc<CallerTls>> {
        self.admin_tls.clone()
    }

    pub fn expiries(&self) -> &CertificateExpiries {
        &self.expiries
    }

    /// How callers authenticate.
    pub fn callers(&self) -> CallerAuth {
        self.callers.clone()
    }

    /// Reloads every credential. One that fails to load keeps its previous value.
    ///
    /// # Errors
    /// The first failure. The other credentials are still reloaded.
    pub fn reload(&self, raft: Option<&Raft>) -> Result<(), CredentialError> {
        let all = Credential::ALL.map(|credential| self.reload_one(credential, raft));
        all.into_iter().collect()
    }

    /// Polls the files for changes. Retries a failed reload at every poll, because a certificate may arrive
    /// before its key.
    pub async fn watch_files(self: Arc<Self>, raft: Option<Raft>) {
        struct Followed {
            credential: Credential,
            watched: WatchedFiles,
            failed: Option<String>,
        }
        let follow = |credential| Followed { credential, watched: self.watched(credential), failed: None };
        let mut all = Credential::ALL.map(follow);
        for poll in (0..POLLS_PER_WARNING).cycle() {
            if poll == 0 {
                self.expiries
                    .warnings()
                    .iter()
                    .for_each(|why| quorate_logging::warn!(why, "a certificate ends soon"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // Every new connection to Redis reads its TLS files, so only their expiry needs refreshing.
            if poll.is_multiple_of(POLLS_PER_READ) {
                self.expiries.read("store.redis.tls");
            }
            for followed in &mut all {
                if !followed.watched.changed() && followed.failed.is_none() {
                    continue;
                }
                match self.reload_one(followed.credential, raft.as_ref()) {
                    Ok(()) => {
                        quorate_logging::info!(
                            what = followed.credential.key(),
                            "a file has changed and is in use"
                        );
                        followed.failed = None;
                    }
                    Err(error) => {
                        let why = Some(error.why);
                        if followed.failed != why {
                            quorate_logging::warn!(
                                what = error.what,
                                why,
                                "a file has changed and cannot be used; the previous version stays in use"
                            );
                        }
                        followed.failed = why;
                    }
                }
            }
        }
    }

    fn reload_one(&self, credential: Credential, raft: Option<&Raft>) -> Result<(), CredentialError> {
        self.load(credential, raft).map(|()| self.expiries.read(credential.key()))
    }

    fn load(&self, credential: Credential, raft: Option<&Raft>) -> Result<(), CredentialError> {
        let token = |file: &Option<PathBuf>| {
            file.as_deref()
                .map(config::admin_token)
                .transpose()
                .map_err(|e| CredentialError { what: credential.key(), why: e.to_string() })
        };
        match credential {
            Credential::PeerTls => raft
                .map_or(Ok(()), Raft::reload_tls)
                .map_err(|e| CredentialError { what: credential.key(), why: e.to_string() }),
            Credential::CallerTls => reloaded(self.callers.tls.as_deref()).map_err(unusable(credential)),
            Credential::AdminTls => reloaded(self.admin_tls.as_deref()).map_err(unusable(credential)),
            Credential::AdminToken => token(&self.admin_token)
                .map(|token| token.into_iter().for_each(|token| self.access.set(token))),
            Credential::BackOfficeToken => {
                token(&self.back_office_token).map(|token| self.access.set_back_office(token))
            }
            Credential::CallerTokens => {
                let (Some(file), Some(tokens)) = (&self.caller_tokens, &self.callers.tokens) else {
                    return Ok(());
                };
                let new = config::caller_tokens(file);
                tokens.set(&new.map_err(|e| CredentialError { what: credential.key(), why: e.to_string() })?);
                Ok(())
            }
        }
    }

    fn watched(&self, credential: Credential) -> WatchedFiles {
        match credential {
            Credential::PeerTls => WatchedFiles::new(self.peer_tls.iter().flat_map(TlsFiles::paths)),
            Credential::CallerTls => WatchedFiles::new(paths(self.callers.tls.as_deref())),
            Credential::AdminTls => WatchedFiles::new(paths(self.admin_tls.as_deref())),
            Credential::AdminToken => WatchedFiles::new(self.admin_token.as_deref()),
            Credential::BackOfficeToken => WatchedFiles::new(self.back_office_token.as_deref()),
            Credential::CallerTokens => WatchedFiles::new(self.caller_tokens.as_deref()),
        }
    }
}

fn loaded(
    files: Option<TlsFiles>,
    credential: Credential,
) -> Result<Option<Arc<CallerTls>>, CredentialError> {
    let tls = files.map(CallerTls::load).transpose();
    Ok(tls.map_err(unusable(credential))?.map(Arc::new))
}

fn paths(tls: Option<&CallerTls>) -> impl Iterator<Item = &Path> {
    tls.into_iter().flat_map(CallerTls::paths)
}

fn reloaded(tls: Option<&CallerTls>) -> Result<(), TlsError> {
    tls.map_or(Ok(()), CallerTls::reload)
}

fn unusable(credential: Credential) -> impl FnOnce(TlsError) -> CredentialError {
    move |error| CredentialError { what: credential.key(), why: error.to_string() }
}

/// A group of files that is reloaded together.
#[derive(Clone, Copy, Debug)]
enum Credential {
    PeerTls,
    CallerTls,
    AdminTls,
    AdminToken,
    BackOfficeToken,
    CallerTokens,
}

impl Credential {
    const ALL: [Self; 6] = [
        Self::PeerTls,
        Self::CallerTls,
        Self::AdminTls,
        Self::AdminToken,
        Self::BackOfficeToken,
        Self::CallerTokens,
    ];

    /// The credential's key in `region.yaml`.
    const fn key(self) -> &'static str {
        match self {
            Self::PeerTls => "peer_tls",
            Self::CallerTls => "caller_tls",
            Self::AdminTls => "admin_tls",
            Self::AdminToken => "admin_token_file",
            Self::BackOfficeToken => "back_office_token_file",
            Self::CallerTokens => "caller_tokens_file",
        }
    }
}
