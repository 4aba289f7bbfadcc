//! Redis users and passwords (*logins*), which may be rotated while the daemon runs.
//!
//! A managed service closes a connection whose token has expired. So open connections send `AUTH` with each
//! new login. If Redis refuses that, the connection keeps its former login.

use super::connection::send_command;
use super::error::CallError;
use fred::clients::Client;
use fred::types::Value;
use fred::types::config::Config;
use std::sync::{Arc, Mutex, Once, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const READ_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new connection waits for the logins to be reread, before it uses the last ones.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// How soon a connection retries a login that was refused. The password file may change before Redis does.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Login {
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

/// The logins of one URL.
pub(super) struct Logins {
    pub(super) server: Login,
    pub(super) sentinel: Login,
}

/// Returns the current logins, or an error message that contains no secret. It may block.
pub(super) type LoginReader = Arc<dyn Fn() -> Result<Logins, String> + Send + Sync>;

/// The last logins that could be read. They stay in use while their file is missing or half written.
pub(super) struct LoginSource {
    pub(super) server: LoginRotation,
    pub(super) sentinel: LoginRotation,
    reader: Option<LoginReader>,
    /// Held while the logins are being read.
    read_lock: Arc<tokio::sync::Mutex<()>>,
    /// Why the last read has failed.
    fault: Mutex<Option<String>>,
    polling: Once,
}

/// The current and the former login for one kind of server: Redis or Sentinel.
#[derive(Clone)]
pub(super) struct LoginRotation(watch::Sender<RotationState>);

#[derive(Default)]
struct RotationState {
    newest: Login,
    was_accepted: bool,
    was_refused: bool,
    /// The last login before `newest` that a server has accepted.
    former: Option<Login>,
}

impl Login {
    pub(super) fn of(config: &Config) -> Self {
        Self { user: config.username.clone(), password: config.password.clone() }
    }
}

impl LoginSource {
    pub(super) fn new(logins: Logins, reader: Option<LoginReader>) -> Self {
        let [server, sentinel] = [logins.server, logins.sentinel].map(|newest| {
            LoginRotation(watch::Sender::new(RotationState { newest, ..RotationState::default() }))
        });
        Self {
            server,
            sentinel,
            reader,
            read_lock: Arc::default(),
            fault: Mutex::default(),
            polling: Once::new(),
        }
    }

    pub(super) fn may_change(&self) -> bool {
        self.reader.is_some()
    }

    /// Rereads the logins now. The first call also spawns a task that rereads them regularly.
    pub(super) async fn follow(self: &Arc<Self>) {
        if self.may_change() {
            self.polling.call_once(|| drop(tokio::spawn(poll(Arc::downgrade(self)))));
            self.read().await;
        }
    }

    /// Rereads the logins, and logs each change or fault once. A stalled disk blocks at most one thread, and
    /// delays no connection for long.
    async fn read(&self) {
        let Some(reader) = self.reader.clone() else { return };
        let read = async {
            let guard = Arc::clone(&self.read_lock).lock_owned().await;
            tokio::task::spawn_blocking(move || (reader(), guard)).await.ok()
        };
        // The lock is held until the logins are stored, so that no earlier read overtakes a later one.
        let (read, _guard) = timeout(READ_TIMEOUT, read).await.ok().flatten().unzip();
        let mut fault = self.fault.lock().unwrap_or_else(PoisonError::into_inner);
        match read.unwrap_or_else(|| Err("reading it takes too long".to_owned())) {
            Ok(logins) => {
                *fault = None;
                if self.server.replace(logins.server) | self.sentinel.replace(logins.sentinel) {
                    quorate_logging::info!("store.redis.url_file has a new login");
                }
            }
            Err(why) if fault.as_ref() != Some(&why) => {
                quorate_logging::warn!(
                    why,
                    "store.redis.url_file is ignored, and its last login stays in use"
                );
                *fault = Some(why);
            }
            Err(_) => {}
        }
    }
}

async fn poll(source: Weak<LoginSource>) {
    loop {
        sleep(READ_INTERVAL).await;
        let Some(source) = source.upgrade() else { return };
        source.read().await;
    }
}

impl LoginRotation {
    /// The newest login, and the one that worked before it.
    pub(super) fn logins(&self) -> (Login, Option<Login>) {
        let state = self.0.borrow();
        (state.newest.clone(), state.former.clone())
    }

    pub(super) fn note_accepted(&self, login: &Login) {
        self.note(login, |state| state.was_accepted = true);
    }

    /// Logs the first refusal of each login.
    pub(super) fn note_refused(&self, login: &Login, why: &str) {
        self.note(login, |state| {
            if !std::mem::replace(&mut state.was_refused, true) {
                // A server that does not know a command repeats its arguments.
                let why = why.split_once(", with args").map_or(why, |(why, _)| why);
                quorate_logging::warn!(
                    why,
                    "Redis refuses the new login in store.redis.url_file; the former one stays in use, and the new one is tried again"
                );
            }
        });
    }

    /// Sends `AUTH` with each new login on the connection `client`, which begins with the `current` login.
    /// Never returns.
    pub(super) async fn keep_logged_in(self, client: Client, mut current: Login) {
        let mut changes = self.0.subscribe();
        loop {
            let newest = changes.borrow_and_update().newest.clone();
            // `AUTH` cannot log out.
            if let Some(password) = newest.password.as_ref().filter(|_| newest != current) {
                let arguments = newest.user.iter().chain([password]).map(Value::from).collect();
                match send_command::<Value>(&client, "AUTH", arguments).await {
                    Ok(_) => {
                        self.note_accepted(&newest);
                        current = newest;
                    }
                    Err(CallError::Refused(why)) => self.note_refused(&newest, &why),
                    // The connection's owner finds out whether it is broken.
                    Err(_) => {}
                }
                let _ = timeout(RETRY_INTERVAL, changes.changed()).await;
            } else {
                // Cannot fail, because `self` owns the sender.
                let _ = changes.changed().await;
            }
        }
    }

    /// Makes `newest` the current login. Returns whether it differs from the last one.
    fn replace(&self, newest: Login) -> bool {
        self.0.send_if_modified(|state| {
            let is_new = state.newest != newest;
            if is_new {
                let last = std::mem::take(state);
                let former = if last.was_accepted { Some(last.newest) } else { last.former };
                *state = RotationState { newest, former, ..RotationState::default() };
            }
            is_new
        })
    }

    /// Records whether a `login` was accepted or refused, if it is still the newest. Wakes no connection.
    fn note(&self, login: &Login, change: impl FnOnce(&mut RotationState)) {
        self.0.send_if_modified(|state| {
            if state.newest == *login {
                change(state);
            }
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn connections_hear_of_a_new_login_within_a_second() {
        let password = Arc::new(Mutex::new("old"));
        let file = Arc::clone(&password);
        let read = move || {
            let login = Login { user: None, password: Some(file.lock().unwrap().to_string()) };
            Logins { server: login.clone(), sentinel: login }
        };
        let source = Arc::new(LoginSource::new(read(), Some(Arc::new(move || Ok(read())))));
        source.follow().await;
        for new in ["new", "newer"] {
            let (mut changes, began) = (source.server.0.subscribe(), Instant::now());
            *password.lock().unwrap() = new;
            changes.changed().await.unwrap();
            assert!(Instant::now() <= began + Duration::from_secs(1));
            assert_eq!(source.server.logins().0.password.as_deref(), Some(new));
        }
    }
}
