//! Applies the region's policy file if it has changed, at a start and at SIGHUP.
//!
//! Policies also change through the admin API and in other regions. So the member (the region's main daemon)
//! keeps a copy of the file as it last read it. It applies a changed file only while the policies in force
//! still equal that copy:
//!
//! | the file is | and the policies in force are | so the member |
//! | --- | --- | --- |
//! | what is in force | | takes a new copy |
//! | like the copy | others | leaves them |
//! | changed | like the copy | applies it, unless money is at stake |
//! | changed | others | is degraded until both agree |
//!
//! A member that has no copy yet saves one, and applies nothing.

use super::member::MemberDaemon;
use quorate_admin::Admin;
use quorate_config::{self as config, Config};
use quorate_os::durable;
use quorate_quota::policy::Policy;
use quorate_server::admin::{AdminSource as _, ApplyError, PolicyChange};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The name, in the data folder, of the copy of the policy file as it was last read.
const COPY_FILE: &str = "policies-last-read.yaml";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a policy file that could not be applied is read again.
const REREAD_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the policy file, as the daemon's other tasks see it.
#[derive(Debug, Default)]
pub struct PolicyFile {
    reload_requested: Notify,
    /// True if the policy file has changed while the daemon was stopped, and the first attempt to apply it
    /// has not finished.
    is_pending: AtomicBool,
    problem: watch::Sender<Option<String>>,
}

impl PolicyFile {
    pub fn open(config: &Config) -> Self {
        let [file, copy] = [config.policies.clone(), Some(config.data_dir.join(COPY_FILE))]
            .map(|path| std::fs::read(path.filter(|path| path.is_file())?).ok());
        let is_changed = file.zip(copy).is_some_and(|(file, copy)| file != copy);
        Self { is_pending: is_changed.into(), ..Self::default() }
    }

    /// Asks the background task to read the file again.
    pub fn reload(&self) {
        self.reload_requested.notify_one();
    }

    /// Whether a changed policy file is about to be applied. The daemon is not ready until then.
    pub fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Relaxed)
    }

    /// Why a changed file is not in force.
    pub fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }
}

/// A policy file's content.
struct ParsedFile {
    text: String,
    /// The file's policies, sorted by name, since their order in a file changes no limit.
    policies: Vec<Policy>,
}

impl ParsedFile {
    async fn read(path: PathBuf) -> Result<Self, String> {
        quorate_gateway::blocking(move || {
            let text = config::read(&path).map_err(|error| error.to_string())?;
            let policies =
                config::policies::parse(&path, &text, None).map_err(|errors| first_line(&errors))?;
            Ok(Self { text, policies: by_name(policies) })
        })
        .await
    }
}

struct PolicyFileFollower<'a> {
    daemon: &'a MemberDaemon,
    admin: &'a Admin,
    path: &'a Path,
    last_read: Option<Vec<Policy>>,
}

/// Keeps applying the policy file's changes until the daemon stops.
pub async fn follow(daemon: Arc<MemberDaemon>, admin: Arc<Admin>) {
    // Follow only a regular file, since a pipe cannot be read again.
    let Some(path) = daemon.config().policies.as_deref().filter(|path| path.is_file()) else { return };
    let copy = ParsedFile::read(daemon.config().data_dir.join(COPY_FILE)).await;
    let mut follower = PolicyFileFollower {
        daemon: &daemon,
        admin: &admin,
        path,
        last_read: copy.ok().map(|copy| copy.policies),
    };
    if follower.last_read.is_none() {
        follower.take_first_copy().await;
    }
    daemon.catch_up().await;
    loop {
        tokio::select! {
            never = follower.apply_and_watch() => match never {},
            () = daemon.policy_file().reload_requested.notified() => {}
        }
    }
}

impl PolicyFileFollower<'_> {
    /// Saves the first copy of the file and applies nothing, since the file may be older than the policies in
    /// force.
    async fn take_first_copy(&mut self) {
        let Ok(file) = ParsedFile::read(self.path.to_owned()).await else { return };
        self.save_copy(&file).await;
        self.daemon.catch_up().await;
        if file.policies != self.in_force().1 {
            let file = self.path.display();
            quorate_logging::warn!(
                "{file} differs from the policies in force, and is not applied, since this member has not read it before; compare with `quorate policies diff {file}`, and use it with `quorate policies apply {file}`"
            );
        }
    }

    /// Applies the file if it has changed. If that fails, keeps watching until the file and the policies in
    /// force agree again, for example through the admin API.
    async fn apply_and_watch(&mut self) -> std::convert::Infallible {
        let (state, mut progress) = (self.daemon.policy_file(), self.daemon.progress().clone());
        let file = ParsedFile::read(self.path.to_owned()).await;
        loop {
            let outcome = match &file {
                Ok(file) => self.apply(file).await,
                Err(why) => Err(ApplyError::Refused(why.clone())),
            };
            state.problem.send_replace(outcome.as_ref().err().map(|error| self.describe(error)));
            state.is_pending.store(false, Ordering::Relaxed);
            if !matches!(
                outcome,
                Err(ApplyError::Conflict(_) | ApplyError::Unavailable(_) | ApplyError::Unknown(_))
            ) {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        loop {
            let (version, in_force) = self.in_force();
            if let Ok(file) = ParsedFile::read(self.path.to_owned()).await
                && (file.policies == in_force || self.last_read.as_ref() == Some(&file.policies))
            {
                self.save_copy(&file).await;
                state.problem.send_replace(None);
            }
            // Wait for new policies. While there is a problem, also reread the file, since an operator may
            // correct it.
            tokio::select! {
                Ok(()) = async { progress.wait_for(|now| now.policies > version).await.map(drop) } => {}
                () = tokio::time::sleep(REREAD_INTERVAL), if state.problem().is_some() => {}
                else => return std::future::pending().await,
            }
        }
    }

    async fn apply(&mut self, file: &ParsedFile) -> Result<(), ApplyError> {
        let (version, in_force) = self.in_force();
        if file.policies != in_force && self.last_read.as_ref() != Some(&file.policies) {
            if self.last_read.as_ref() != Some(&in_force) {
                let why = "the policies in force have changed too since this member last read it";
                return Err(ApplyError::Refused(why.into()));
            }
            let change = PolicyChange {
                yaml: file.text.clone(),
                by: format!("the member of {}", self.daemon.config().region),
                reason: "its policy file has changed".into(),
                expected: Some(version),
                ..PolicyChange::default()
            };
            for warning in self.admin.apply(change).await?.warnings {
                quorate_logging::warn!("{}: {warning}", self.path.display());
            }
        }
        self.save_copy(file).await;
        Ok(())
    }

    /// The version in force, and those of its policies that do not come from a gateway.
    fn in_force(&self) -> (u64, Vec<Policy>) {
        let pool = self.daemon.raft().pool();
        let pool = pool.read();
        let own = pool.policies().filter(|view| view.policy.gateway.is_none());
        (pool.version(), by_name(own.map(|view| view.policy.as_written()).collect()))
    }

    async fn save_copy(&mut self, file: &ParsedFile) {
        self.last_read = Some(file.policies.clone());
        let (path, text) = (self.daemon.config().data_dir.join(COPY_FILE), file.text.clone());
        let save = move || match std::fs::read(&path).is_ok_and(|saved| saved == text.as_bytes()) {
            true => Ok(()),
            false => durable::replace(&path, text.as_bytes()).map_err(|error| error.to_string()),
        };
        if let Err(why) = quorate_gateway::blocking(save).await {
            quorate_logging::warn!(
                why,
                "cannot keep a copy of the policy file; its next change may not be applied"
            );
        }
    }

    fn describe(&self, error: &ApplyError) -> String {
        let file = self.path.display();
        let why = match error {
            ApplyError::Invalid(faults) => faults.first().cloned().unwrap_or_default(),
            other => other.to_string(),
        };
        format!(
            "{file} has changed, and is not in force: {why}; compare with `quorate policies diff {file}`, and use it with `quorate policies apply {file}`"
        )
    }
}

fn by_name(mut policies: Vec<Policy>) -> Vec<Policy> {
    policies.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    policies
}

fn first_line(text: &impl ToString) -> String {
    text.to_string().lines().next().unwrap_or_default().to_owned()
}
