//! The messages that tell an operator why a daemon must not use its Redis with this data folder, and what to
//! type. An *installation* is one data folder with the daemons that run on it, and a Redis belongs to one
//! installation.

use quorate_config::Config;
use quorate_logging::text::printable;
use quorate_raft::RaftError;
use quorate_store::installation::{Installation, InstallationConflict, InstallationRefusal, Origin};

const MANUAL_LINK: &str = "see docs/operating/recover.md#a-daemon-refuses-its-redis";
/// The advice on how to give an empty data folder its own keys in Redis, apart from another installation's.
const SEPARATE_EMPTY_FOLDER: &str =
    "another database or server in `store.redis.url`, or another `cluster.name` or `region`";
/// The advice on how to give a data folder with a Raft log its own keys in Redis. Such a folder's cluster and
/// region names cannot change.
const SEPARATE_FOLDER: &str = "another database or server in `store.redis.url`, or an empty data_dir and another `cluster.name` or `region`";
const COPY_ADVICE: &str = "copy the current data_dir over this one, as `rsync -a --delete` does";
/// The most characters that a message shows of a host name or path that was read from Redis.
const SHOWN_MAX: usize = 200;

pub(super) fn name(owner: &Installation) -> String {
    let shown = |text: &str| printable(&text.chars().take(SHOWN_MAX).collect::<String>());
    match owner.data_dir.as_str() {
        "" => format!("installation {} (of 0.5.0 or older)", owner.id),
        dir => format!("installation {} (host {}, data_dir {})", owner.id, shown(&owner.host), shown(dir)),
    }
}

pub(super) fn of_empty_folder(config: &Config, refusal: &InstallationRefusal) -> String {
    explain(config, refusal, "it is empty, but", SEPARATE_EMPTY_FOLDER, None)
}

/// The message for a refused data folder that has the installation id `own`.
pub(super) fn of_folder(config: &Config, refusal: &InstallationRefusal, own: u64, origin: Origin) -> String {
    let state = match origin {
        _ if refusal.owner.id == own => "it is a copy, and".to_owned(),
        Origin::Founded | Origin::Joined => "it was empty when this installation began, but".to_owned(),
        Origin::Restored => "it was restored, but".to_owned(),
        Origin::Established => format!("it is installation {own}, but"),
    };
    explain(config, refusal, &state, SEPARATE_FOLDER, Some(own))
}

pub(super) fn of_banned_empty_folder(config: &Config, refusal: &InstallationRefusal) -> String {
    explain_ban(config, refusal, SEPARATE_EMPTY_FOLDER, None)
}

pub(super) fn of_banned_folder(config: &Config, refusal: &InstallationRefusal, own: u64) -> String {
    explain_ban(config, refusal, SEPARATE_FOLDER, Some(own))
}

/// The message for a refusal. `state` describes the folder, and `separation` says how to keep two
/// installations apart.
fn explain(
    config: &Config,
    refusal: &InstallationRefusal,
    state: &str,
    separation: &str,
    own: Option<u64>,
) -> String {
    let (dir, region, cluster) = (config.data_dir.display(), &config.region, &config.cluster.name);
    let (owner, advice) = (name(&refusal.owner), advice(refusal, separation, own));
    let which = match refusal.objection {
        InstallationConflict::InUse => "is running",
        InstallationConflict::HadCustomersOrUsage | InstallationConflict::OldCopy => "had customers or usage",
    };
    format!(
        "data_dir {dir}: {state} in this Redis, region `{region}` of cluster `{cluster}` belongs to {owner}, which \
         {which}. {advice}"
    )
}

fn explain_ban(config: &Config, refusal: &InstallationRefusal, separation: &str, own: Option<u64>) -> String {
    let (dir, owner, advice) =
        (config.data_dir.display(), name(&refusal.owner), advice(refusal, separation, own));
    let which = match refusal.objection {
        InstallationConflict::InUse => "was running",
        InstallationConflict::HadCustomersOrUsage | InstallationConflict::OldCopy => "had customers or usage",
    };
    format!(
        "data_dir {dir}: it was refused before, and does not take over by itself: this Redis belonged to {owner}, \
         which {which}. {advice}"
    )
}

fn advice(refusal: &InstallationRefusal, separation: &str, own: Option<u64>) -> String {
    let id = refusal.owner.id;
    let separate =
        format!("If this is a separate installation, such as staging or a drill, give it {separation}");
    let replace = format!("set `store.redis.replace_installation: {id}`");
    match refusal.objection {
        InstallationConflict::InUse => {
            let then = if own == Some(id) { COPY_ADVICE } else { &replace };
            format!(
                "{separate}. If it is a second daemon of that region, give it `role: replica`. If it is to take the \
                 other's place, stop that one and its standby, and {then}; {MANUAL_LINK}"
            )
        }
        InstallationConflict::HadCustomersOrUsage | InstallationConflict::OldCopy => format!(
            "Mount that installation's data_dir. If it is lost, run `quorate snapshot restore BACKUP --config FILE \
             --presume-stopped` with an empty data_dir. To start without its customers and usage, {replace}. \
             {separate}; {MANUAL_LINK}"
        ),
    }
}

pub(super) fn of_lost_log(config: &Config) -> String {
    format!(
        "data_dir {}: its folder `log` has been emptied or deleted. That was the Raft log, with the customers and \
         their usage. Put it back if you have only moved it. Otherwise move data_dir away, and run `quorate \
         snapshot restore BACKUP --config FILE --presume-stopped`; {MANUAL_LINK}",
        config.data_dir.display()
    )
}

pub(super) fn of_old_copy(config: &Config, has_other_regions: bool) -> String {
    let path = config.data_dir.clone();
    if has_other_regions {
        return RaftError::OldCopy { path, region: config.region.clone() }.to_string();
    }
    format!(
        "data_dir {}: it is an old copy, such as a restored backup: Redis has seen this installation's log go further. \
         With it, customers and usage would be missing, and some usage could count twice. Mount the current \
         data_dir if it still exists, or {COPY_ADVICE}. Otherwise move this copy to another place, and run `quorate snapshot restore \
         COPY --config FILE --presume-stopped`, which recovers the usage that Redis still has. A newer snapshot \
         can take the copy's place; {MANUAL_LINK}",
        path.display()
    )
}
