//! Connects to the servers and Sentinels of one Redis URL, with its TLS settings and its current user and
//! password.

use super::config::RedisConfig;
use super::connection::{self, Address, ConnectionTask};
use super::error::CallError;
use super::location::Location;
use super::login::{Login, LoginReader, LoginRotation, LoginSource, Logins};
use super::tls_names::{AnnouncedNames, is_wrong_name};
use fred::clients::Client;
use fred::types::config::{Config, ServerConfig, TlsConfig, TlsConnector};
use quorate_os::tls::{self, ClientFiles};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long the TLS configuration is cached. Reading the certificates blocks, so connections that open
/// together share one read.
const TLS_KEPT_FOR: Duration = Duration::from_secs(1);

pub(super) type Dialled = Result<(Client, ConnectionTask), CallError>;

pub(super) struct Dialer {
    location: Location,
    /// The TLS files to use. With `None`, the system's authorities are trusted.
    tls_files: Option<ClientFiles>,
    last_tls: Mutex<Option<(TlsConfig, Instant)>>,
    logins: Arc<LoginSource>,
    pub(super) names: AnnouncedNames,
}

impl Dialer {
    pub(super) fn new(config: &RedisConfig, location: Location, logins: Logins) -> Self {
        let reader = config.url_source.clone().map(|source| -> LoginReader {
            let location = location.clone();
            Arc::new(move || logins_for(&location, &source()?))
        });
        let logins = Arc::new(LoginSource::new(logins, reader));
        let (last_tls, names) = Default::default();
        Self { location, tls_files: config.tls.clone(), last_tls, logins, names }
    }

    pub(super) async fn dial_server(&self, address: &Address) -> Dialled {
        let mut names = self.names.alternatives(address, self.location.hosts()).into_iter();
        let mut config = Config { database: self.location.database, ..self.config(address)? };
        loop {
            let dialled = self.log_in(&config, &self.logins.server).await;
            let is_misnamed = dialled.as_ref().is_err_and(is_wrong_name);
            match (names.next().filter(|_| is_misnamed), &mut config.server) {
                (Some(name), ServerConfig::Centralized { server }) => {
                    server.tls_server_name = Some(name.into())
                }
                _ => return dialled,
            }
        }
    }

    pub(super) async fn dial_sentinel(&self, address: &Address) -> Dialled {
        self.log_in(&self.config(address)?, &self.logins.sentinel).await
    }

    /// Connects with the newest login or, if that is refused, with the last one that worked. The open
    /// connection then switches to later logins as they appear.
    async fn log_in(&self, config: &Config, rotation: &LoginRotation) -> Dialled {
        self.logins.follow().await;
        let (mut login, former) = rotation.logins();
        let mut dialled = dial_as(config, &login).await;
        match (&dialled, former) {
            (Ok(_), _) => rotation.note_accepted(&login),
            (Err(CallError::Refused(why)), Some(former)) => {
                if let Ok(connection) = dial_as(config, &former).await {
                    rotation.note_refused(&login, why);
                    (login, dialled) = (former, Ok(connection));
                }
            }
            (Err(_), _) => {}
        }
        let (client, mut task) = dialled?;
        if self.logins.may_change() {
            task.spawn_alongside(rotation.clone().keep_logged_in(client.clone(), login));
        }
        Ok((client, task))
    }

    fn config(&self, address: &Address) -> Result<Config, CallError> {
        let server = match address {
            Address::Tcp(host, port) => ServerConfig::new_centralized(host.as_str(), *port),
            Address::Socket(path) => ServerConfig::Unix { path: path.clone() },
        };
        let tls = self.location.is_encrypted.then(|| self.tls()).transpose()?;
        Ok(Config { server, tls, ..Config::default() })
    }

    /// The TLS configuration. It rereads the files, so that renewed certificates apply to new connections.
    fn tls(&self) -> Result<TlsConfig, CallError> {
        let mut last = self.last_tls.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((config, _)) = last.as_ref().filter(|(_, at)| at.elapsed() < TLS_KEPT_FOR) {
            return Ok(config.clone());
        }
        let connector = match &self.tls_files {
            None => TlsConnector::default_rustls().map_err(|e| CallError::Unknown(e.details().to_owned()))?,
            Some(files) => {
                let config = tls::external_client(files).map_err(|e| CallError::Unknown(e.to_string()))?;
                TlsConnector::from(Arc::unwrap_or_clone(config))
            }
        };
        Ok(last.insert((connector.into(), Instant::now())).0.clone())
    }
}

async fn dial_as(config: &Config, login: &Login) -> Dialled {
    let (username, password) = (login.user.clone(), login.password.clone());
    connection::dial(&Config { username, password, ..config.clone() }).await
}

/// Extracts the logins from `url`. Fails unless it still names this `location`, so that a password for other
/// servers never reaches these.
fn logins_for(location: &Location, url: &str) -> Result<Logins, String> {
    let (read, logins) = Location::parse(url).map_err(|error| error.to_string())?;
    let other = "more than users and passwords has changed; restart the daemon to apply that";
    if read == *location { Ok(logins) } else { Err(other.to_owned()) }
}
