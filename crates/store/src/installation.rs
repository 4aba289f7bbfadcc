//! The rules by which a region's main daemon (its *member*) decides whether a Redis belongs to it or to
//! another installation.
//!
//! An *installation* is a region's data folder with the members that run on it. Other regions would refuse a
//! member whose folder is empty or old, but a single region has no peers. So its member keeps a [`Record`] in
//! Redis, and compares that with its [`Folder`] before it uses Redis. This file has the rules, and
//! `redis::installation` the calls.
//!
//! A *dataset* is the store's data since it was last empty, and a *session* is one daemon's exclusive use of
//! it. "The log" is the Raft log in the data folder.

mod check;

pub use check::InstallationCheck;

use super::contender::{Contender, TAKEOVER_AFTER};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

/// How long the last daemon must be silent to count as stopped, if it most likely ran on this same data
/// folder: one missed heartbeat.
const SAME_FOLDER_STOPPED_AFTER: Micros = Micros::millis(1_500);

/// Identifies a data folder, and the host and path where it is in use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Installation {
    /// The `instance` in the folder's `quorate.json`. A copy of the folder has the same id.
    pub id: u64,
    /// The member's Raft node id.
    pub node: u64,
    pub host: String,
    pub data_dir: String,
    /// The boot id, device and inode, which tell the folder from its copies. Only one daemon can lock a
    /// folder.
    pub place: Option<String>,
}

/// Whether the installation's member is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    #[default]
    Running,
    Stopping,
    Stopped,
}

/// The part of the installation's record that changes while its member runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Condition {
    pub phase: Phase,
    /// A Raft commit index that the data folder has synced to disk, and so holds after any crash.
    pub commit: u64,
    pub has_customers_or_usage: bool,
    /// The end of the last gap (a span of time whose billable usage may be incomplete) that the Raft log
    /// records, in cluster time.
    pub last_gap: Micros,
    /// Some billable usage was lost, and the Raft log does not record that gap yet.
    pub has_unlogged_gap: bool,
    /// What the Raft log says of the data in Redis. `None` in a record written by release 0.6.0.
    pub log: Option<LoggedData>,
}

/// What a Raft log says of its region's data in Redis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoggedData {
    /// The dataset that the log names as the region's current one.
    pub dataset_id: Option<u64>,
    /// How many of the region's sessions the Raft log has recorded, including those before a restore.
    pub sessions: u32,
}

/// The record in Redis of the installation that uses it. A stored format, in JSON. Times are on Redis' clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub installation: Installation,
    pub condition: Condition,
    /// The session that wrote the record. A standby daemon, or one of release 0.5.0, opens a session without
    /// updating the record.
    pub session: u64,
    /// When this installation first claimed the Redis.
    #[serde(rename = "claimed_at")]
    pub owned_since: Micros,
    pub written_at: Micros,
    /// The id of the installation whose record this record has overwritten.
    pub replaces: Option<u64>,
}

/// How the data folder was created. This becomes `Established` once the folder has passed the ownership check
/// of a Redis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The folder was empty, and no cluster knew its region.
    Founded,
    /// The folder was empty, and a running cluster gave it a node id.
    Joined,
    Restored,
    /// The folder has used a Redis before.
    #[default]
    Established,
}

/// The stopped installations whose Redis the operator allows this member to take over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplaceableInstallations {
    #[default]
    None,
    Only(u64),
    Any,
}

/// Identifies another installation's record that this installation has overwritten. A Redis that restarts
/// from an old dump may bring that record back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    pub id: u64,
    pub written_at: Micros,
}

/// What a member knows of its own data folder, to compare with the record in Redis.
#[derive(Clone, Debug, Default)]
pub struct Folder {
    pub installation: Installation,
    pub origin: Origin,
    /// The folder's Raft commit index, not counting log entries added since the folder last passed the
    /// ownership check.
    pub commit: u64,
    /// The last session that the folder's Raft log had recorded when this daemon started.
    pub session: u64,
    /// What the folder's log now says of the data in Redis.
    pub log: LoggedData,
    /// The records of other installations that this one has overwritten.
    pub replaced: Vec<Replaced>,
    pub may_replace: ReplaceableInstallations,
    /// The traces of an earlier daemon that a previous check has watched and found unchanged. If Redis still
    /// has the same traces, that daemon has stopped, and no further wait is needed.
    pub silent: Option<Traces>,
    /// When this daemon last wrote its record to Redis. `None` until the folder has passed the ownership
    /// check.
    pub last_written_at: Option<Micros>,
}

/// What earlier daemons have left in Redis: the installation's record and the last session. A running daemon
/// changes these every second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traces {
    pub(super) record: Option<Record>,
    pub(super) session: Option<LastSession>,
}

/// The last session on Redis, as read from the key that records the buckets' owner (the meta key).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastSession {
    pub(super) nonce: u64,
    pub(super) dataset_id: u64,
    pub(super) written_at: Micros,
}

/// Why a member must not use its Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InstallationConflict {
    /// Another installation, or the original of this folder, is running.
    InUse,
    /// Redis belongs to another installation, which had customers or billable usage.
    HadCustomersOrUsage,
    /// The folder is an old copy: Redis has recorded a higher commit index for this installation.
    OldCopy,
}

/// Why a member was refused its Redis, and who owns it. Data folders store this type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstallationRefusal {
    /// Why the member was refused.
    pub objection: InstallationConflict,
    /// The installation that owns Redis. If it has left no record, its dataset's id stands in for its own.
    pub owner: Installation,
    /// The id of the installation whose record the owner has overwritten.
    pub owner_replaces: Option<u64>,
}

/// Why a member may use its Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedisUseBasis {
    /// The record in Redis is this installation's own.
    Own,
    /// The last session has left no record, and Redis has this installation's data or none.
    Unrecorded,
    /// The member was restored or added again, and continues its predecessor's data.
    Successor,
    /// The other installation has stopped, and had neither customers nor usage.
    NothingToLose,
    /// The operator allows the member to replace the other installation.
    Allowed,
    /// The other installation only reached an empty Redis first, or its record has come back with an old
    /// dump.
    Reclaimed,
}

/// How far the check of who owns Redis has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CheckProgress {
    /// Redis has not answered.
    #[default]
    Pending,
    /// The member waits to see whether another daemon is running.
    Watching,
    /// The member may use Redis, on this basis. Also holds the record that Redis had before.
    Confirmed(RedisUseBasis, Option<Record>),
    /// The member must not use Redis. This state is final.
    Refused(InstallationRefusal),
}

impl Traces {
    /// The installation's record, unless a later session has begun without updating it.
    fn current_record(&self) -> Option<&Record> {
        self.record.as_ref().filter(|record| self.session.is_none_or(|last| last.nonce == record.session))
    }

    pub(super) fn phase(&self) -> Phase {
        self.current_record().map_or(Phase::Running, |record| record.condition.phase)
    }

    fn owner(&self) -> Installation {
        let unrecorded = || Installation {
            id: self.session.map_or(0, |last| last.dataset_id),
            node: self.session.map_or(0, |last| Contender::of(last.nonce).node),
            ..Installation::default()
        };
        self.record.as_ref().map_or_else(unrecorded, |record| record.installation.clone())
    }

    pub(super) fn refusal(&self, objection: InstallationConflict) -> InstallationRefusal {
        let owner_replaces = self.record.as_ref().and_then(|record| record.replaces);
        InstallationRefusal { objection, owner: self.owner(), owner_replaces }
    }
}

impl ReplaceableInstallations {
    #[must_use]
    pub fn allows(self, owner: &Installation) -> bool {
        self == Self::Any || self == Self::Only(owner.id)
    }
}

impl InstallationRefusal {
    /// Whether the owner of Redis is a copy or a successor of this `installation`. If not, the owner may just
    /// have found Redis empty.
    #[must_use]
    pub fn has_superseded(&self, installation: &Installation) -> bool {
        self.owner.id == installation.id
            || self.owner_replaces == Some(installation.id)
            || self.owner.node > installation.node
    }
}

impl Folder {
    fn own_record<'a>(&self, traces: &'a Traces) -> Option<&'a Record> {
        traces.record.as_ref().filter(|record| record.installation.id == self.installation.id)
    }

    /// Whether the dataset in Redis is the one that this folder's log names.
    fn log_names_dataset(&self, traces: &Traces) -> bool {
        traces.session.is_some_and(|last| Some(last.dataset_id) == self.log.dataset_id)
    }

    /// Whether the record in Redis is obsolete, because a member on this folder had a later session and wrote
    /// no record. Releases up to 0.5.0 write none, and leave an earlier daemon's record in place.
    fn is_record_obsolete(&self, traces: &Traces) -> bool {
        let is_own = |last: LastSession| last.nonce == self.session && !Contender::of(last.nonce).standby;
        self.last_written_at.is_none()
            && traces.current_record().is_none()
            && traces.session.is_some_and(is_own)
    }

    /// Whether the `other` installation claimed an empty Redis while this daemon was reconnecting to it.
    /// False if `other` is a successor: one with a higher node id, or one that names this installation as
    /// replaced.
    fn was_overtaken_by(&self, other: &Record) -> bool {
        self.last_written_at.is_some_and(|at| at < other.owned_since)
            && other.replaces != Some(self.installation.id)
            && other.installation.node <= self.installation.node
    }

    /// How long the `traces`, read at Redis' `time`, must stay unchanged to show that their daemon has
    /// stopped.
    pub(super) fn silence_needed(&self, traces: &Traces, time: Micros) -> Micros {
        let is_running = self.last_written_at.is_some();
        let has_stopped = traces.phase() == Phase::Stopped || self.silent.as_ref() == Some(traces);
        let own = self.own_record(traces);
        if let Some(other) = traces.record.as_ref().filter(|_| own.is_none()) {
            // An old heartbeat proves nothing: Redis may just have come back.
            return if has_stopped || self.was_overtaken_by(other) { Micros::ZERO } else { TAKEOVER_AFTER };
        }
        let Some(last) = traces.session.filter(|_| !has_stopped && !is_running) else { return Micros::ZERO };
        let me = &self.installation;
        let is_own_standby = (own.is_some() || self.origin == Origin::Established)
            && Contender { node: me.node, standby: false }.outranks(last.nonce);
        let is_same_folder = own.is_some_and(|own| me.place.is_some() && own.installation.place == me.place);
        if is_same_folder || is_own_standby {
            Micros::ZERO
        } else if own.is_some() || self.log_names_dataset(traces) {
            (SAME_FOLDER_STOPPED_AFTER - (time - last.written_at).or_zero()).or_zero()
        } else {
            TAKEOVER_AFTER
        }
    }

    /// Decides whether the member may use Redis, once the last daemon has stopped. `None` if that depends on
    /// whether the last daemon had customers or usage.
    pub(super) fn basis_for_use(
        &self,
        traces: &Traces,
    ) -> Option<Result<RedisUseBasis, InstallationRefusal>> {
        let is_outlived = self.is_record_obsolete(traces);
        if let Some(own) = self.own_record(traces) {
            let is_old = self.last_written_at.is_none() && own.condition.commit > self.commit && !is_outlived;
            return Some(if is_old {
                Err(traces.refusal(InstallationConflict::OldCopy))
            } else {
                Ok(RedisUseBasis::Own)
            });
        }
        let is_replaced = |other: &Record| {
            self.replaced
                .iter()
                .any(|old| old.id == other.installation.id && other.written_at <= old.written_at)
        };
        // A folder that has used Redis before may have started a dataset that its Raft log does not name yet.
        let is_own_data =
            traces.session.is_none() || self.origin == Origin::Established || self.log_names_dataset(traces);
        let is_added_again = self.origin == Origin::Joined && self.installation.node > traces.owner().node;
        match &traces.record {
            _ if is_outlived => Some(Ok(RedisUseBasis::Unrecorded)),
            None if is_own_data => Some(Ok(RedisUseBasis::Unrecorded)),
            Some(other) if self.was_overtaken_by(other) || is_replaced(other) => {
                Some(Ok(RedisUseBasis::Reclaimed))
            }
            _ if self.origin == Origin::Restored || is_added_again => Some(Ok(RedisUseBasis::Successor)),
            _ => None,
        }
    }

    /// Decides whether the member may replace another installation that has stopped. `has_counts` says that
    /// Redis holds counts of usage, which the record may not show yet.
    pub(super) fn basis_for_replacing(
        &self,
        traces: &Traces,
        has_counts: bool,
    ) -> Result<RedisUseBasis, InstallationRefusal> {
        let is_recorded =
            traces.record.as_ref().is_some_and(|record| record.condition.has_customers_or_usage);
        if !is_recorded && !has_counts {
            Ok(RedisUseBasis::NothingToLose)
        } else if self.may_replace.allows(&traces.owner()) {
            Ok(RedisUseBasis::Allowed)
        } else {
            Err(traces.refusal(InstallationConflict::HadCustomersOrUsage))
        }
    }

    /// Whether the dataset in Redis is older than the one that the Raft log names, as after the member has
    /// run on another Redis. The log has already accounted for the older dataset's spending, and would count
    /// it twice. A dataset that the log has yet to name is newer.
    fn has_outdated_dataset(&self, traces: &Traces) -> bool {
        let Some(last) = traces.session else { return false };
        if self.log.dataset_id.is_none() || self.log_names_dataset(traces) {
            return false;
        }
        // A record with session 0 was written before its daemon had decided whether to keep the data.
        match traces
            .record
            .as_ref()
            .filter(|record| record.session != 0)
            .and_then(|record| record.condition.log)
        {
            Some(then) => then.dataset_id != self.log.dataset_id && then.sessions <= self.log.sessions,
            // A restored snapshot may be older than any data, and a standby may start a dataset that the
            // member's log does not name.
            None => {
                self.origin == Origin::Established
                    && !(traces.record.is_none() && Contender::of(last.nonce).standby)
            }
        }
    }

    /// Whether the data in Redis must count as lost, so that another installation's usage counts do not get
    /// into this Raft log. A container that starts with an empty folder each time still keeps its buckets.
    pub(super) fn discards_data(&self, basis: RedisUseBasis, traces: &Traces) -> bool {
        match basis {
            RedisUseBasis::Own | RedisUseBasis::Unrecorded | RedisUseBasis::Successor => {
                self.has_outdated_dataset(traces)
            }
            RedisUseBasis::NothingToLose => self.origin == Origin::Established,
            RedisUseBasis::Allowed | RedisUseBasis::Reclaimed => true,
        }
    }
}

impl Record {
    /// What to remember of this record once it is overwritten.
    #[must_use]
    pub fn as_replaced(&self) -> Replaced {
        Replaced { id: self.installation.id, written_at: self.written_at }
    }
}

#[cfg(test)]
mod tests;
