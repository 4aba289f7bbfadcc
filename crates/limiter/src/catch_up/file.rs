//! Keeps the backlog on disk, so that it survives a restart. The file exists while the store is down, or
//! lacks the charges that the backlog settles or refunds.
//!
//! The *backlog* holds the costs that were admitted while the store was down. The *store* is the region's
//! Redis, or its in-memory substitute. A *receipt* is the store's record of a request id, by which it
//! recognizes a retry or a settlement. A *gap* is an occasion on which billable usage may have been lost.
//!
//! | the file | says |
//! | --- | --- |
//! | is absent | nothing is missing |
//! | is empty | costs were only in memory, so a daemon that finds it has a gap to report |
//! | holds a backlog | none of its costs has been sent. Unless it is marked complete, there is a gap too. |
//! | also names a witness | its reports may have been sent, each with a receipt |
//!
//! The *witness* is a receipt that was issued before those reports. As long as the store has the witness, it
//! has their receipts too, so the next daemon can send them all again and nothing counts twice. If the store
//! or the disk has no room for that, the file is emptied before any of its costs is sent.

use crate::state::Core;
use crate::state::backlog::SavedBacklog;
use crate::take_over::DebtFile;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_store::{Content, DataFile, ReceiptId, Written};
use std::collections::HashSet;
use std::path::Path;
use std::sync::atomic::Ordering;

const NAME: &str = "backlog";
/// The least time between two writes of the backlog file. A large backlog waits longer, so that it does not
/// slow the Raft log's writes.
const GAP_MIN: Micros = Micros::millis(500);
/// The disk bandwidth that writes of the backlog file may use on average.
const BYTES_PER_SECOND: i64 = 8 << 20;

/// The file that holds a member's backlog. The default value is for a daemon without a disk, and does
/// nothing.
#[derive(Debug, Default)]
pub struct BacklogFile {
    file: Option<DataFile>,
    on_disk: OnDisk,
    /// The earliest time at which the backlog may be written again. `pause` is the interval after the last
    /// write, which grows with that write's size.
    next_write: Micros,
    pause: Micros,
    /// The earliest time at which the file may again be rewritten with a witness. Without this delay, a store
    /// that takes only some costs would keep the disk busy.
    next_sending: Micros,
    inherited: Option<InheritedReports>,
    pub(crate) debts: DebtFile,
}

/// The backlog reports that were read from an earlier daemon's file, and that it may have sent already.
#[derive(Debug)]
pub(super) struct InheritedReports {
    pub witness: ReceiptId,
    pub reports: HashSet<ReceiptId>,
}

/// What the backlog file holds now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OnDisk {
    #[default]
    Nothing,
    EmptyFile,
    /// The file holds the unsent costs of this many requests. `None` if its content is unknown.
    Costs(Option<u64>),
    /// The file holds reports with receipts, which may be sent. It may also hold per-bucket sums of costs
    /// that have no receipt yet, and must not be sent.
    Sending {
        witness: ReceiptId,
        requests: u64,
        has_open_sums: bool,
    },
}

impl BacklogFile {
    /// Opens the file, and restores into `core` the backlog that the last daemon has left. Call this before
    /// any request is decided.
    #[must_use]
    pub fn open(core: &Core, data_dir: &Path) -> Self {
        let file = DataFile::new(data_dir, NAME);
        let mut inherited = None;
        let (on_disk, is_whole) = match file.read::<SavedBacklog>() {
            Content::Absent => (OnDisk::Nothing, true),
            // The file may be unreadable. Treat it as holding costs, so that it is overwritten and no later
            // start finds them.
            Content::Empty => (OnDisk::Costs(None), false),
            Content::Value(saved) => {
                let is_whole = saved.is_whole;
                inherited = saved
                    .witness
                    .map(|witness| InheritedReports { witness, reports: saved.report_ids().collect() });
                core.backlog().update(|backlog| backlog.restore(saved, core.receipt_limits()));
                quorate_logging::info!(
                    "the last daemon has left charges that Redis did not take; they follow now"
                );
                (OnDisk::Costs(None), is_whole)
            }
        };
        if !is_whole {
            quorate_logging::warn!(
                "the last daemon ended with charges that Redis had not taken; those that were not in data_dir yet are missing"
            );
            core.gaps().add();
        }
        Self {
            file: Some(file),
            on_disk,
            inherited,
            debts: DebtFile::open(core, data_dir),
            ..Self::default()
        }
    }

    pub(super) fn exists(&self) -> bool {
        self.on_disk != OnDisk::Nothing
    }

    /// Whether the file holds costs that are marked as unsent. No cost may be sent while it does.
    pub(super) fn holds_costs(&self) -> bool {
        matches!(self.on_disk, OnDisk::Costs(_))
    }

    pub(super) fn is_sending(&self) -> bool {
        matches!(self.on_disk, OnDisk::Sending { .. })
    }

    /// Whether to rewrite the file with a witness now. That is so if the file lacks a part of the backlog,
    /// and the last write was long enough ago.
    pub(super) fn is_due(&self, core: &Core) -> bool {
        let has_paused = clock::now() >= self.next_write && self.may_begin_sending();
        self.file.is_some() && has_paused && !self.has_whole_backlog_saved(core)
    }

    /// Whether the file has a witness and holds the whole backlog.
    fn has_whole_backlog_saved(&self, core: &Core) -> bool {
        let all = core.backlog().update(|backlog| backlog.requests());
        matches!(self.on_disk, OnDisk::Sending { requests, .. } if requests == all)
    }

    pub(super) fn may_begin_sending(&self) -> bool {
        clock::now() >= self.next_sending
    }

    pub(super) fn inherited(&self) -> Option<&InheritedReports> {
        self.inherited.as_ref()
    }

    /// Saves the reports with their receipts and a `witness`, so that they may be sent.
    pub(super) async fn begin_sending(&mut self, core: &Core, witness: ReceiptId) {
        let witness = self.inherited.as_ref().map_or(witness, |inherited| inherited.witness);
        let (saved, requests) = core.backlog().update(|backlog| {
            backlog.seal(|| core.new_receipt());
            (backlog.save(false).with_witness(Some(witness)), backlog.requests())
        });
        let sending = OnDisk::Sending { witness, requests, has_open_sums: saved.has_open_sums() };
        if self.is_sending() || self.holds_costs() {
            // The sums have just got receipts, but the file still has them without. So nothing may be sent
            // until it is rewritten.
            self.on_disk = OnDisk::Costs(None);
        }
        match self.write(&saved, sending).await {
            Written::Durably => self.start_sending_now(),
            Written::Perhaps | Written::Not => self.empty().await,
        }
    }

    /// Gives the backlog's per-bucket sums their receipts and rewrites the file, if the next round would send
    /// sums that are on disk without one.
    pub(super) async fn seal_sums(&mut self, core: &Core) {
        if let OnDisk::Sending { witness, has_open_sums: true, .. } = self.on_disk
            && core.backlog().update(|backlog| backlog.would_seal())
        {
            self.begin_sending(core, witness).await;
        }
    }

    fn start_sending_now(&mut self) {
        let now = clock::now();
        (self.next_write, self.next_sending) = (now, now + self.pause);
    }

    /// Makes sure that the file exists and is empty.
    pub(super) async fn empty(&mut self) {
        let Some(file) = self.file.as_ref().filter(|_| self.on_disk != OnDisk::EmptyFile) else { return };
        if file.write(Content::Empty).await == Written::Durably {
            self.on_disk = OnDisk::EmptyFile;
            self.start_sending_now();
        }
    }

    /// Writes the backlog, if it has changed and the last write is long enough ago.
    pub(super) async fn save(&mut self, core: &Core) {
        let requests = core.backlog().update(|backlog| backlog.requests());
        if self.on_disk != OnDisk::Costs(Some(requests)) && clock::now() >= self.next_write {
            self.write_unsent(core, false).await;
        }
    }

    /// Removes the file, for a backlog that is empty. While the Raft log has yet to record a gap in usage,
    /// the file is only emptied.
    pub(super) async fn remove(&mut self, core: &Core) {
        self.inherited = None;
        match &self.file {
            Some(_) if core.gaps().unlogged().is_some() => self.empty().await,
            Some(file) if file.write(Content::Absent).await == Written::Durably => {
                self.on_disk = OnDisk::Nothing
            }
            _ => {}
        }
    }

    /// Saves the backlog for the next daemon, once this one no longer serves callers.
    pub(super) async fn close(mut self, core: &Core) {
        let charges = core.backlog().update(|backlog| backlog.len());
        if !core.has_backlog() {
            self.remove(core).await;
        } else if self.has_whole_backlog_saved(core) {
            // The file is complete. It even has the reports of a round that the shutdown has interrupted.
            quorate_logging::info!(charges, "the next daemon sends the rest of the deferred charges");
        } else if self.write_unsent(core, core.gaps().unlogged().is_none()).await != Written::Durably {
            quorate_logging::error!(charges, "Redis is still away, so deferred charges are lost");
        }
    }

    /// Writes the backlog to the file as not yet sent. `is_last` says that the daemon admits nothing more.
    async fn write_unsent(&mut self, core: &Core, is_last: bool) -> Written {
        if self.file.is_none() {
            return Written::Not;
        }
        let (saved, requests) = core.backlog().update(|backlog| (backlog.save(is_last), backlog.requests()));
        let witness = self.inherited.as_ref().map(|inherited| inherited.witness);
        let written = self.write(&saved.with_witness(witness), OnDisk::Costs(Some(requests))).await;
        core.backlog().is_unsaved.store(written != Written::Durably, Ordering::Relaxed);
        written
    }

    /// Writes the `saved` backlog. `then` is the file's state once the write is durable.
    async fn write(&mut self, saved: &SavedBacklog, then: OnDisk) -> Written {
        let Some(file) = &self.file else { return Written::Not };
        let content = Content::of(saved);
        let bytes = if let Content::Value(bytes) = &content { bytes.len() } else { 0 };
        self.pause = Micros::seconds(1).mul_div(bytes.try_into().unwrap_or(0), BYTES_PER_SECOND).max(GAP_MIN);
        self.next_write = clock::now() + self.pause;
        // The write goes on if this future is dropped.
        let before = std::mem::replace(&mut self.on_disk, OnDisk::Costs(None));
        let written = file.write(content).await;
        match written {
            Written::Durably => self.on_disk = then,
            Written::Not => self.on_disk = before,
            Written::Perhaps => {}
        }
        written
    }
}
