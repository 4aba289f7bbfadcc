//! Users and passwords, which may be rotated while the daemon runs.

use fred::types::config::Config;
use std::sync::{Mutex, PoisonError};

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Login {
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

/// The logins of one URL.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Logins {
    pub(super) server: Login,
    pub(super) sentinel: Login,
}

/// The last logins that could be read. They stay in use while their file is missing or half written.
pub(super) struct LastLogins(Mutex<(Logins, Option<String>)>);

impl Login {
    pub(super) fn of(config: &Config) -> Self {
        Self { user: config.username.clone(), password: config.password.clone() }
    }
}

impl LastLogins {
    pub(super) fn new(logins: Logins) -> Self {
        Self(Mutex::new((logins, None)))
    }

    pub(super) fn get(&self) -> Logins {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// Takes what was `read`, and logs each change or fault once.
    pub(super) fn update(&self, read: Result<Logins, String>) {
        let (last, fault) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &read {
            Ok(logins) if logins != last => {
                quorate_logging::info!("store.redis.url_file has a new login, which new connections use");
                last.clone_from(logins);
            }
            Err(why) if fault.as_ref() != Some(why) => {
                quorate_logging::warn!(
                    why,
                    "store.redis.url_file is ignored, and its last login stays in use"
                );
            }
            Ok(_) | Err(_) => {}
        }
        *fault = read.err();
    }
}
