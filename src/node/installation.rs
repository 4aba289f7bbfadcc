//! The daemon's side of the [check that its Redis belongs to its data folder](quorate_store::installation).
//! The check keeps a member (a region's main daemon) from using Redis with a wrong, empty or outdated folder.
//!
//! An *installation* is one data folder, with the daemons that run on it. Redis has a record of the
//! installation that owns it, and of how far that one's Raft log has advanced.
//!
//! An empty data folder is checked before Raft fills it, so that a refusal leaves it empty for a restore.
//! Every folder is checked again before each new session with Redis.

mod ban;
mod folder_record;
mod refusal;

use self::ban::Ban;
use self::folder_record::{FolderRecord, Unconfirmed};
use super::error::NodeError;
use super::parts::{NodeParts, redis_config};
use quorate_clock as clock;
use quorate_config::{Config, ReplaceInstallation, StoreConfig};
use quorate_pool::MemberPhase;
use quorate_raft::{self as raft, Log as _, Raft, RaftConfig};
use quorate_store::installation::{
    CheckProgress, Condition, Folder, Installation, InstallationCheck, InstallationConflict,
    InstallationRefusal, LoggedData, Origin, Phase, Record, RedisUseBasis, ReplaceableInstallations, Traces,
};
use quorate_store::redis::RedisStore;
use quorate_wiring::host_name;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long the check waits for Redis. After that Redis counts as unreachable, and `on_store_failure` decides
/// until it answers.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// How often the installation's record in Redis is updated from the Raft log.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// The time within which the pool applies a Raft log entry, once its commit is on the disk.
const APPLIED_WITHIN: Duration = Duration::from_millis(5);
/// How long a stopping daemon waits for its last update of the installation's record in Redis.
const LAST_WRITE_WITHIN: Duration = Duration::from_secs(1);

const UNCONFIRMED: &str = "store: this installation is new and unconfirmed: its data_dir was empty, and only Redis can tell whether another one has the region's customers and usage";

/// What the check at the start has found out about a data folder that was empty.
pub struct EmptyFolder {
    origin: Origin,
    /// What earlier daemons left in Redis, if the check saw it stay unchanged. Their silence then need not be
    /// waited for again.
    silent: Option<Traces>,
}

/// Checks an empty data folder against Redis, before Raft fills it. Returns `None` unless the member has a
/// Redis and an empty data folder.
///
/// # Errors
/// The member would found a new cluster although Redis belongs to another installation, or although it has
/// lost a Raft log that no peer has.
pub async fn check_empty_folder(
    config: &Config,
    raft: &RaftConfig,
) -> Result<Option<EmptyFolder>, NodeError> {
    if raft.regions.len() == 1 && raft::has_lost_log(&config.data_dir) {
        return Err(NodeError::Installation(refusal::of_lost_log(config)));
    }
    let StoreConfig::Redis(redis) = &config.store else { return Ok(None) };
    if raft::is_data_dir(&config.data_dir) {
        return Ok(None);
    }
    if raft.node_id.is_some() {
        // The member joins a running cluster, whose log knows better than Redis what this region has had.
        return Ok(Some(EmptyFolder { origin: Origin::Joined, silent: None }));
    }
    let folder = Folder { origin: Origin::Founded, may_replace: may_replace(config), ..Folder::default() };
    let redis = redis_config(config, redis);
    let key_space = redis.key_space()?;
    let ban =
        Ban::of_empty_folder(&config.data_dir).filter(|ban| ban.applies(&key_space, folder.may_replace));
    let why = match (RedisStore::preview(&redis, &folder).await?, ban) {
        (Ok(silent), None) => return Ok(Some(EmptyFolder { origin: Origin::Founded, silent })),
        (Ok(_), Some(ban)) => refusal::of_banned_empty_folder(config, &ban.refusal),
        (Err(refusal), ban) => {
            let why = refusal::of_empty_folder(config, &refusal);
            // Ban the folder only if Redis is in use. If Redis' owner has stopped, this folder is most likely
            // that owner's own, with its volume not mounted.
            if refusal.objection == InstallationConflict::InUse || ban.is_some() {
                Ban { key_space, refusal }.put_on_empty_folder(&config.data_dir);
            }
            why
        }
    };
    Err(NodeError::Installation(why))
}

fn may_replace(config: &Config) -> ReplaceableInstallations {
    let StoreConfig::Redis(redis) = &config.store else { return ReplaceableInstallations::None };
    match redis.replace_installation {
        None => ReplaceableInstallations::None,
        Some(ReplaceInstallation::Id(id)) => ReplaceableInstallations::Only(id),
        Some(ReplaceInstallation::Any) => ReplaceableInstallations::Any,
    }
}

/// Runs the installation check for a member that has a Redis, and records in Redis how far the Raft log has
/// advanced.
pub struct InstallationGuard {
    check: Arc<InstallationCheck>,
    raft: Raft,
    key_space: String,
    /// The data folder's record of the check, as it was at the start.
    folder_record: FolderRecord,
    /// The data folder's origin and Raft commit index at the start, which the check compares with the record
    /// in Redis.
    folder_at_start: Unconfirmed,
    /// Whether the Raft commit index may be written to Redis. That must wait until the folder's saved record
    /// has no `unconfirmed` commit. The next daemon would present that older commit, and be refused as an old
    /// copy.
    may_publish_commits: AtomicBool,
}

impl InstallationGuard {
    /// Creates the guard. `None` for a member without a Redis.
    ///
    /// # Errors
    /// An earlier refusal of the folder still holds.
    pub fn open(
        config: &Config,
        raft: &Raft,
        empty: Option<EmptyFolder>,
    ) -> Result<Option<Arc<Self>>, NodeError> {
        let StoreConfig::Redis(redis) = &config.store else { return Ok(None) };
        let (key_space, (log, session)) =
            (redis_config(config, redis).key_space()?, logged_data(raft, &config.region));
        Ban::lift_from_empty_folder(&config.data_dir);
        let mut folder_record =
            if empty.is_some() { FolderRecord::default() } else { FolderRecord::read(&config.data_dir) };
        if folder_record.session.is_some_and(|then| then != session) && !has_peers(raft) {
            // The folder's record is out of date: the Raft log was replaced by a newer one, or a release that
            // ignores the record has served from it.
            folder_record.clear();
        }
        let ban = folder_record.ban.as_ref().filter(|ban| ban.applies(&key_space, may_replace(config)));
        // An old copy of the folder could vote twice in Raft, whichever Redis it uses.
        if folder_record.is_old_copy && (ban.is_some() || folder_record.ban.is_none() || has_peers(raft)) {
            return Err(NodeError::Installation(refusal::of_old_copy(config, has_other_regions(raft))));
        }
        if let Some(ban) = ban {
            let why = refusal::of_banned_folder(config, &ban.refusal, raft.instance());
            return Err(NodeError::Installation(why));
        }
        let is_restored = raft.pool().read().is_restored();
        let origin = match &empty {
            Some(empty) => empty.origin,
            None if is_restored && raft.acknowledged_version() == 0 => Origin::Restored,
            None => Origin::Established,
        };
        let start =
            folder_record.unconfirmed.unwrap_or(Unconfirmed { origin, commit: raft.commit_at_open() });
        let folder = Folder {
            installation: describe(config, raft),
            origin: start.origin,
            commit: start.commit,
            session,
            log,
            replaced: folder_record.replaced.clone(),
            may_replace: may_replace(config),
            silent: empty.and_then(|empty| empty.silent),
            last_written_at: None,
        };
        let check = Arc::new(InstallationCheck::new(
            folder,
            Condition { commit: start.commit, ..Condition::default() },
        ));
        let may_publish_commits = AtomicBool::new(false);
        let guard = Self {
            check,
            raft: raft.clone(),
            key_space,
            folder_record,
            folder_at_start: start,
            may_publish_commits,
        };
        guard.update(config, false, false);
        Ok(Some(Arc::new(guard)))
    }

    pub fn check(&self) -> Arc<InstallationCheck> {
        Arc::clone(&self.check)
    }

    /// The reason why the daemon is not ready, if it has founded a new installation that Redis has not
    /// confirmed yet.
    pub fn problem(&self) -> Option<String> {
        let is_open =
            matches!(*self.check.watch_progress().borrow(), CheckProgress::Pending | CheckProgress::Watching);
        (is_open && self.folder_at_start.origin == Origin::Founded).then(|| UNCONFIRMED.to_owned())
    }

    /// Returns once the member may serve callers: the check against Redis has passed, or Redis is
    /// unreachable. If the check fails, [`Self::run`] ends the daemon.
    pub async fn await_verdict(&self) {
        let mut findings = self.check.watch_progress();
        let _ = timeout(ANSWER_WITHIN, findings.wait_for(|finding| *finding != CheckProgress::Pending)).await;
        let _ = findings
            .wait_for(|finding| matches!(finding, CheckProgress::Pending | CheckProgress::Confirmed(..)))
            .await;
    }

    /// Keeps the folder's record and the record in Redis up to date. Returns only if Redis refuses the
    /// member, which fails the daemon.
    pub async fn run(&self, parts: &NodeParts) {
        let (config, core, mut folder_record) = (parts.config(), parts.core(), self.folder_record.clone());
        let (mut saved, mut is_confirmed, began) = (folder_record.clone(), false, Instant::now());
        let (mut findings, mut commits, mut published_at) =
            (self.check.watch_progress(), self.raft.synced_commits(), began);
        let mut finding = CheckProgress::Pending;
        loop {
            let has_changed =
                std::mem::replace(&mut finding, findings.borrow_and_update().clone()) != finding;
            match &finding {
                CheckProgress::Confirmed(basis, former) if has_changed => {
                    self.take_over(parts, *basis, former.as_ref());
                    (is_confirmed, folder_record.confirmed_by) = (true, Some(self.key_space.clone()));
                    folder_record.clear();
                    folder_record.add_replaced(former.as_ref().filter(|_| *basis != RedisUseBasis::Own));
                }
                CheckProgress::Refused(refusal) => {
                    folder_record.unconfirmed = (!is_confirmed).then_some(self.folder_at_start);
                    folder_record.is_old_copy = refusal.objection == InstallationConflict::OldCopy;
                    // Ban the folder only if it does not own this Redis. Another installation that merely
                    // found Redis empty must not lock out the owner.
                    let is_owner = folder_record.confirmed_by.as_ref() == Some(&self.key_space)
                        && !refusal.has_superseded(&describe(config, &self.raft));
                    let ban = Ban { key_space: self.key_space.clone(), refusal: refusal.clone() };
                    folder_record.ban = (!is_owner).then_some(ban);
                }
                CheckProgress::Pending | CheckProgress::Watching if began.elapsed() >= ANSWER_WITHIN => {
                    folder_record.unconfirmed = Some(self.folder_at_start);
                }
                _ => {}
            }
            folder_record.session =
                folder_record.is_unconfirmed_or_banned().then(|| logged_data(&self.raft, &config.region).1);
            core.metrics().installation_unconfirmed.set(self.problem().is_some().into());
            core.faults().set_unconfirmed(self.problem().is_some());
            if folder_record != saved && folder_record.write(&config.data_dir).await {
                saved = folder_record.clone();
            }
            if let CheckProgress::Refused(refusal) = &finding {
                return parts.fail(self.explain(config, refusal));
            }
            self.may_publish_commits.store(is_confirmed && saved.unconfirmed.is_none(), Ordering::SeqCst);
            // If this turns out to be the wrong folder, nobody will bill the requests that it has admitted.
            // So record a gap in usage in Redis. Deferred charges that came with an old copy of the folder
            // have been counted already.
            let has_admitted =
                || self.folder_record.unconfirmed.is_some() || core.metrics().requests() != [0, 0];
            let has_gap = match is_confirmed {
                true => core.gaps().unlogged().is_some(),
                false => core.has_backlog() && has_admitted(),
            };
            let is_due = published_at.elapsed() >= UPDATE_INTERVAL;
            published_at = if is_due { Instant::now() } else { published_at };
            let has_customers_or_usage = self.update(config, has_gap, is_due);
            tokio::select! {
                Ok(()) = findings.changed() => {}
                // Update at once after a commit, so that Redis records the first customer without delay.
                Ok(()) = commits.changed(), if !has_customers_or_usage => sleep(APPLIED_WITHIN).await,
                () = sleep(UPDATE_INTERVAL) => {}
            }
        }
    }

    /// Logs which installation this one replaces in Redis. If that one may have lost usage and this Raft log
    /// does not know, records a gap in usage.
    fn take_over(&self, parts: &NodeParts, basis: RedisUseBasis, former: Option<&Record>) {
        let owner =
            former.map_or("one of 0.5.0 or older".into(), |record| refusal::name(&record.installation));
        match basis {
            RedisUseBasis::Own | RedisUseBasis::Unrecorded => {}
            RedisUseBasis::Successor => {
                quorate_logging::info!(owner, "this installation continues its predecessor's data in Redis")
            }
            RedisUseBasis::NothingToLose => quorate_logging::warn!(
                owner,
                "this Redis belonged to another installation, which had no customers or usage; if this data_dir should have been that one's, stop the daemon and mount it"
            ),
            RedisUseBasis::Allowed => quorate_logging::warn!(
                owner,
                "`store.redis.replace_installation` lets this installation start without the customers and usage of another"
            ),
            RedisUseBasis::Reclaimed => {
                parts.core().metrics().redis_retaken_at.set(clock::wall().ceil_seconds());
                quorate_logging::warn!(owner, "this installation takes its Redis back from another")
            }
        }
        let former = former.map(|record| record.condition).unwrap_or_default();
        let is_forgotten = self.folder_at_start.origin == Origin::Restored
            && former.last_gap > self.raft.pool().read().last_gap_at();
        let is_successor = basis == RedisUseBasis::Successor;
        if is_successor && former.phase != Phase::Stopped {
            quorate_logging::warn!(
                "the last daemon did not stop in order, so charges that waited for Redis in its data_dir may be missing"
            );
        } else if is_successor && is_forgotten
            || former.has_unlogged_gap && (is_successor || basis == RedisUseBasis::Own)
        {
            quorate_logging::warn!("Redis knows of missing usage, which the rows will now name");
        } else {
            return;
        }
        parts.core().gaps().add();
    }

    /// Updates the installation's record in Redis from the Raft log. Returns whether the log has customers or
    /// usage.
    fn update(&self, config: &Config, has_unlogged_gap: bool, with_commit: bool) -> bool {
        let (has_customers_or_usage, last_gap) = {
            let pool = self.raft.pool();
            let pool = pool.read();
            (pool.customers().size() > 0 || pool.usage().size() > 0, pool.last_gap_at())
        };
        let publishes = with_commit && self.may_publish_commits.load(Ordering::SeqCst);
        let synced = if publishes { *self.raft.synced_commits().borrow() } else { 0 };
        let log = Some(logged_data(&self.raft, &config.region).0);
        self.check.update(|condition| {
            let commit = condition.commit.max(synced);
            *condition =
                Condition { commit, has_customers_or_usage, last_gap, has_unlogged_gap, log, ..*condition };
        });
        has_customers_or_usage
    }

    fn explain(&self, config: &Config, refusal: &InstallationRefusal) -> String {
        match refusal.objection {
            InstallationConflict::OldCopy => refusal::of_old_copy(config, has_other_regions(&self.raft)),
            _ => refusal::of_folder(config, refusal, self.raft.instance(), self.folder_at_start.origin),
        }
    }

    /// Records in Redis that this daemon is stopping, so that a successor waits for it instead of being
    /// refused.
    pub fn begin_stop(&self) {
        self.check.update(|condition| condition.phase = Phase::Stopping);
    }

    /// Records in Redis that a successor need not wait, provided that no deferred charges remain in the data
    /// folder. Call this after the last Raft commit.
    pub async fn finish_stop(&self, parts: &NodeParts) {
        self.update(parts.config(), parts.core().gaps().unlogged().is_some(), true);
        if !parts.core().has_backlog() {
            self.check.update(|condition| condition.phase = Phase::Stopped);
        }
        if parts.store().health().down.is_none() {
            let _ = timeout(LAST_WRITE_WITHIN, self.check.written()).await;
        }
    }
}

fn describe(config: &Config, raft: &Raft) -> Installation {
    let dir = &config.data_dir;
    let place = clock::boot_id().zip(std::fs::metadata(dir).ok());
    Installation {
        id: raft.instance(),
        node: raft.node_id(),
        host: host_name(),
        data_dir: std::path::absolute(dir).as_ref().unwrap_or(dir).display().to_string(),
        place: place.map(|(boot, folder)| format!("{boot:x}:{}:{}", folder.dev(), folder.ino())),
    }
}

/// What the Raft log knows of the region's Redis: the id of its data and its number of sessions, and then the
/// id of its last session.
fn logged_data(raft: &Raft, region: &str) -> (LoggedData, u64) {
    let pool = raft.pool();
    let pool = pool.read();
    let Some(me) = pool.region(region) else { return Default::default() };
    let (epoch, session) = pool.epoch(me);
    // The low 32 bits of the epoch count the sessions, since a restore adds 2^32.
    (LoggedData { dataset_id: pool.cluster().dataset_id(me), sessions: epoch as u32 }, session)
}

/// Whether the Raft log can get entries from other nodes.
fn has_peers(raft: &Raft) -> bool {
    raft.pool().read().members().filter(|member| member.phase != MemberPhase::Removed).count() > 1
}

fn has_other_regions(raft: &Raft) -> bool {
    let pool = raft.pool();
    let pool = pool.read();
    pool.members().filter(|member| !member.witness && member.phase != MemberPhase::Removed).count() > 1
}
