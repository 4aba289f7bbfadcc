//! A folder of snapshots, each named `CLUSTER.REGION.TIME.save`. Files with other names are left alone.

use super::files::TEMPORARY;
use crate::cli::client;
use anyhow::Context as _;
use quorate_raft::{SavedHeader, SavedPool};
use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

const EXTENSION: &str = ".save";
/// The format of the time in a file's name. It is in UTC, so that names sort by time.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The name of a snapshot's file.
pub fn name(header: &SavedHeader) -> String {
    let time =
        i64::try_from(header.saved_at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    format!("{}.{}{EXTENSION}", owner(header), time.unwrap_or_default().strftime(TIME_FORMAT))
}

/// The `CLUSTER.REGION` part of a snapshot's file name. It is percent-encoded, because the header may come
/// from any file and must not be able to name another folder.
fn owner(header: &SavedHeader) -> String {
    [&header.cluster, &header.region].map(|name| client::segment(name)).join(".")
}

/// Splits a snapshot's file name into its `CLUSTER.REGION` and its time.
fn parse(name: &str) -> Option<(&str, &str)> {
    let (owner, time) = name.strip_suffix(EXTENSION)?.rsplit_once('.')?;
    jiff::civil::DateTime::strptime(TIME_FORMAT, time).is_ok().then_some((owner, time))
}

fn names(folder: &Path) -> anyhow::Result<Vec<String>> {
    let entries = fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.map_err(|error| client::unreadable(folder, error))?;
    Ok(entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// The snapshots of all regions, the newest last.
pub fn list(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let names = names(folder)?;
    let mut found: Vec<_> = names.iter().filter_map(|name| Some((parse(name)?.1, name))).collect();
    found.sort_unstable();
    Ok(found.into_iter().map(|(_, name)| folder.join(name)).collect())
}

/// The message for a folder without snapshots.
pub fn no_snapshot(folder: &Path) -> String {
    format!("{}: has no snapshot that was saved into a folder; name the file", folder.display())
}

/// Two successive snapshots of one region, between which the region lost its data and founded a new, empty
/// cluster.
pub struct Refounding {
    pub last_before: PathBuf,
    pub first_after: PathBuf,
}

/// Finds the first two successive snapshots of `owner` (a `CLUSTER.REGION`) between which the Raft log got
/// shorter, unless the cluster has since been restored. Reads all of that region's snapshots, and skips
/// damaged ones.
fn refounding_of(folder: &Path, owner: &str) -> anyhow::Result<Option<Refounding>> {
    let is_own = |file: &PathBuf| owner_of(file) == Some(owner);
    let mut saved = Vec::new();
    for file in list(folder)?.into_iter().filter(is_own) {
        let content = fs::read(&file).map_err(|error| client::unreadable(&file, error))?;
        saved.extend(SavedPool::verify(&content).ok().map(|header| (file, header)));
    }
    let found = saved.iter().zip(saved.iter().skip(1)).find(|((_, before), (_, after))| {
        after.applied < before.applied
            && !saved.last().is_some_and(|(_, last)| last.is_restored_since(before))
    });
    Ok(found.map(|((before, _), (after, _))| Refounding {
        last_before: before.clone(),
        first_after: after.clone(),
    }))
}

/// Whether the region lost its data and founded a new cluster (a [`Refounding`]) between the snapshot in
/// `file` and the `new` one.
pub fn predates_refounding(file: &Path, new: &SavedHeader) -> bool {
    let content = file.is_file().then(|| fs::read(file).ok()).flatten();
    let before = content.and_then(|content| SavedPool::verify(&content).ok());
    before.is_some_and(|old| {
        owner(&old) == owner(new) && new.applied < old.applied && !new.is_restored_since(&old)
    })
}

fn owner_of(file: &Path) -> Option<&str> {
    Some(parse(file.file_name()?.to_str()?)?.0)
}

/// The folder's newest snapshot, or the reason why the operator must name a file instead.
pub fn newest(folder: &Path) -> anyhow::Result<Result<PathBuf, String>> {
    let Some(newest) = list(folder)?.pop() else { return Ok(Err(no_snapshot(folder))) };
    Ok(match refounding_of(folder, owner_of(&newest).unwrap_or_default())? {
        None => Ok(newest),
        Some(Refounding { last_before, .. }) => Err(format!(
            "the newest snapshot, {}, is of a cluster that was founded anew, as after a lost data_dir. The last of \
             the former cluster is {}; name the one that you want",
            newest.display(),
            last_before.display()
        )),
    })
}

/// Removes all but `keep` of one region's snapshots, and the temporary files of its interrupted saves. `new`
/// is the snapshot of that region that was just saved.
///
/// Snapshots from before a [`Refounding`] are kept and returned. Otherwise the new cluster's snapshots would
/// replace every backup of the former cluster. The new cluster's first snapshot stays too, since only that
/// one shows where it began.
pub fn prune(folder: &Path, new: &SavedHeader, keep: NonZeroUsize) -> anyhow::Result<Vec<PathBuf>> {
    let (owner, newest) = (owner(new), name(new));
    let is_own = |name: &str| parse(name).is_some_and(|(found, _)| found == owner);
    let remove =
        |file: &Path| fs::remove_file(file).with_context(|| format!("{}: cannot be removed", file.display()));
    let mut names = names(folder)?;
    names.sort_unstable();
    for name in &names {
        if name.strip_suffix(TEMPORARY).is_some_and(|name| is_own(name) && *name < *newest) {
            remove(&folder.join(name))?;
        }
    }
    let (refounding, mut spared) = (refounding_of(folder, &owner)?, Vec::new());
    let others = names.iter().rev().filter(|name| is_own(name) && **name != newest);
    for file in others.skip(keep.get() - 1).map(|name| folder.join(name)) {
        match &refounding {
            Some(refounding) if file <= refounding.last_before => spared.push(file),
            Some(refounding) if file == refounding.first_after => {}
            _ => remove(&file)?,
        }
    }
    Ok(spared)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(region: &str, day: u64) -> SavedHeader {
        let saved_at_ms = 1_767_225_600_000 + (day - 1) * 86_400_000;
        SavedHeader { cluster: "prod".into(), region: region.into(), saved_at_ms, ..SavedHeader::default() }
    }

    #[test]
    fn a_name_has_the_time_and_stays_in_its_folder() {
        assert_eq!(name(&header("us-east", 2)), "prod.us-east.20260102T000000Z.save");
        assert_eq!(name(&header("/../x", 2)), "prod.%2F..%2Fx.20260102T000000Z.save");
        assert!(parse(&name(&SavedHeader { saved_at_ms: u64::MAX, ..header("a", 1) })).is_some());
    }

    #[test]
    fn pruning_keeps_the_new_snapshot_and_what_is_not_the_regions() {
        let folder = tempfile::tempdir().unwrap();
        let own = [1, 2, 3, 30].map(|day| name(&header("us", day)));
        let foreign = [name(&header("us-east", 1)), "prod.us.before.save".into(), "pool.save".into()];
        for name in own.iter().chain(&foreign).chain([&format!("{}{TEMPORARY}", own[1])]) {
            fs::write(folder.path().join(name), "").unwrap();
        }
        let left = |keep| {
            assert!(
                prune(folder.path(), &header("us", 3), NonZeroUsize::new(keep).unwrap()).unwrap().is_empty()
            );
            let mut names = names(folder.path()).unwrap();
            assert!(foreign.iter().all(|name| names.contains(name)), "{names:?}");
            names.retain(|name| !foreign.contains(name));
            names.sort_unstable();
            names
        };
        assert_eq!(left(9), own);
        assert_eq!(list(folder.path()).unwrap().last(), Some(&folder.path().join(&own[3])));
        assert_eq!(left(3), own[1..]);
        assert_eq!(left(1), own[2..3], "a name from a clock that was ahead does not displace the new one");
    }
}
