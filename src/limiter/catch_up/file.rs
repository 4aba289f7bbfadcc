//! Keeps a member's backlog on its disk while the store is away.
//!
//! | the file | says |
//! | --- | --- |
//! | is absent | nothing is missing |
//! | is empty | costs were only in memory, so a daemon that finds it has a gap to report |
//! | holds a backlog | none of that has been sent since. Unless it is whole, there is a gap too. |
//!
//! It is emptied before any of its costs is sent, so nothing counts twice, whenever the next daemon starts.

use crate::clock;
use crate::limiter::state::Core;
use crate::limiter::state::backlog::Saved;
use crate::quota::amount::Micros;
use crate::store::{Content, DataFile, Written};
use std::path::Path;

const NAME: &str = "backlog";
/// The least time between two writes. A large backlog waits longer, so that it leaves the disk to the log.
const GAP_MIN: Micros = Micros::millis(500);
const BYTES_PER_SECOND: i64 = 8 << 20;

/// A member's file. The default is that of a daemon without a disk, which does nothing.
#[derive(Debug, Default)]
pub struct BacklogFile {
    file: Option<DataFile>,
    on_disk: OnDisk,
    /// The earliest time of the next write of costs, and the pause that the last one has earned.
    next_write: Micros,
    pause: Micros,
    /// The earliest time to empty the file again. A store that takes only some costs would keep it empty.
    next_emptying: Micros,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OnDisk {
    #[default]
    Nothing,
    EmptyFile,
    /// The costs of this many requests. `None` if nobody knows which, or whether any.
    Costs(Option<u64>),
}

impl BacklogFile {
    /// Gives `core` what the last daemon has left. Call this before it decides a request.
    #[must_use]
    pub fn open(core: &Core, data_dir: &Path) -> Self {
        let file = DataFile::new(data_dir, NAME);
        let (on_disk, is_whole) = match file.read::<Saved>() {
            Content::Absent => (OnDisk::Nothing, true),
            // What could not be read must not turn up at a later start either.
            Content::Empty => (OnDisk::Costs(None), false),
            Content::Value(saved) => {
                let is_whole = saved.is_whole;
                core.backlog().update(|backlog| backlog.restore(saved, core.receipt_limits()));
                tracing::info!("the last daemon has left charges that Redis did not take; they follow now");
                (OnDisk::Costs(None), is_whole)
            }
        };
        if !is_whole {
            tracing::warn!("the last daemon ended while Redis was away, so a little usage may be missing");
            core.gaps().add();
        }
        Self { file: Some(file), on_disk, ..Self::default() }
    }

    pub(super) fn exists(&self) -> bool {
        self.on_disk != OnDisk::Nothing
    }

    /// No cost may be sent while this holds.
    pub(super) fn holds_costs(&self) -> bool {
        matches!(self.on_disk, OnDisk::Costs(_))
    }

    pub(super) fn may_be_emptied(&self) -> bool {
        clock::now() >= self.next_emptying
    }

    /// Makes sure that the file exists and is empty.
    pub(super) async fn empty(&mut self) {
        let Some(file) = self.file.as_ref().filter(|_| self.on_disk != OnDisk::EmptyFile) else { return };
        if file.write(Content::Empty).await == Written::Durably {
            let now = clock::now();
            (self.on_disk, self.next_write, self.next_emptying) = (OnDisk::EmptyFile, now, now + self.pause);
        }
    }

    /// Writes the backlog, if it has changed and the last write is long enough ago.
    pub(super) async fn save(&mut self, core: &Core) {
        let requests = core.backlog().update(|backlog| backlog.requests());
        if self.on_disk != OnDisk::Costs(Some(requests)) && clock::now() >= self.next_write {
            self.write(core, false).await;
        }
    }

    /// Removes the file of an empty backlog, once the log knows of every gap.
    pub(super) async fn remove(&mut self, core: &Core) {
        match &self.file {
            Some(_) if core.gaps().unlogged().is_some() => self.empty().await,
            Some(file) if file.write(Content::Absent).await == Written::Durably => {
                self.on_disk = OnDisk::Nothing
            }
            _ => {}
        }
    }

    /// Leaves the backlog of a daemon that no longer serves callers to the next one.
    pub(super) async fn close(mut self, core: &Core) {
        if !core.has_backlog() {
            self.remove(core).await;
        } else if self.write(core, core.gaps().unlogged().is_none()).await != Written::Durably {
            tracing::error!("Redis is still away, so deferred charges are lost");
        }
    }

    async fn write(&mut self, core: &Core, is_last: bool) -> Written {
        let Some(file) = &self.file else { return Written::Not };
        let (saved, requests) = core.backlog().update(|backlog| (backlog.save(is_last), backlog.requests()));
        let content = Content::of(&saved);
        let bytes = if let Content::Value(bytes) = &content { bytes.len() } else { 0 };
        self.pause = Micros::seconds(1).mul_div(bytes.try_into().unwrap_or(0), BYTES_PER_SECOND).max(GAP_MIN);
        self.next_write = clock::now() + self.pause;
        // The write goes on if this future is dropped.
        let before = std::mem::replace(&mut self.on_disk, OnDisk::Costs(None));
        let written = file.write(content).await;
        match written {
            Written::Durably => self.on_disk = OnDisk::Costs(Some(requests)),
            Written::Not => self.on_disk = before,
            Written::Perhaps => {}
        }
        written
    }
}
