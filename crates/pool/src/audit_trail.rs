//! The audit trail: the last policy changes and operators' resets of buckets, each with who, when and why.
//!
//! A change stores only what undoes it, so editing one of 10,000 policies stores one policy.

use super::entry::{ChangeNote, ResetNote};
use super::resets::RESET_TEXT_MAX;
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::Policy;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// The most policy changes that the trail keeps.
pub const POLICY_CHANGES_KEPT: usize = 100;
/// The most bytes that the trail's policy changes take when encoded. The newest change is always kept.
const CHANGES_BYTES_MAX: usize = 8 * 1_024 * 1_024;
/// The most resets that the trail keeps.
const RESETS_KEPT: usize = 256;

/// The audit trail. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditTrail {
    /// The oldest policy version that can be rebuilt; 0 until all Raft nodes support the trail.
    oldest: u64,
    /// The recorded changes, oldest first, each with its encoded size.
    changes: VecDeque<(Arc<RecordedChange>, usize)>,
    /// Operators' resets of buckets, by reset number.
    resets: BTreeMap<u64, Arc<ResetNote>>,
}

/// One change of the policies.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedChange {
    /// The version that the change created.
    pub version: u64,
    pub note: ChangeNote,
    /// The steps that rebuild the previous policies from this version's.
    undo: Vec<UndoStep>,
}

/// One step in rebuilding the list of policies as it was before a change.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum UndoStep {
    /// The policies at these positions did not change.
    Keep(Range<usize>),
    /// This policy was changed or removed.
    Restore(Arc<Policy>),
}

impl AuditTrail {
    /// The oldest version that can be rebuilt, or `None` while some member does not support the trail.
    #[must_use]
    pub fn oldest_version(&self) -> Option<u64> {
        (self.oldest > 0).then_some(self.oldest)
    }

    /// The recorded changes, newest first. Membership changes create versions too, but are not among them.
    pub fn changes(&self) -> impl Iterator<Item = &RecordedChange> {
        self.changes.iter().rev().map(|(change, _)| &**change)
    }

    /// The recorded resets with their numbers, oldest first.
    pub fn resets(&self) -> impl Iterator<Item = (u64, &ResetNote)> {
        self.resets.iter().map(|(number, note)| (*number, &**note))
    }

    /// Rebuilds the policies of `version` from those in force. `None` if the version is too old.
    #[must_use]
    pub fn policies_at(&self, version: u64, in_force: Vec<Arc<Policy>>) -> Option<Vec<Arc<Policy>>> {
        let later = self.changes().take_while(|change| change.version > version);
        (version >= self.oldest_version()?).then(|| later.fold(in_force, |after, change| change.undo(&after)))
    }

    /// Starts the trail at the version in force, unless it has started.
    pub(super) fn start(&mut self, version: u64) {
        self.oldest = self.oldest_version().unwrap_or(version);
    }

    pub(super) fn add_change(
        &mut self,
        version: u64,
        note: &ChangeNote,
        before: &[Arc<Policy>],
        after: &[Arc<Policy>],
    ) {
        self.start(version.saturating_sub(1));
        let change = RecordedChange { version, note: bounded(note), undo: undo_steps(before, after) };
        let bytes = postcard::serialize_with_flavor(&change, postcard::ser_flavors::Size::default());
        self.changes.push_back((Arc::new(change), bytes.unwrap_or(CHANGES_BYTES_MAX)));
        while self.is_too_large()
            && let Some((dropped, _)) = self.changes.pop_front()
        {
            self.oldest = dropped.version;
        }
    }

    /// Whether the trail already has a reset note with this note's region and time.
    pub(super) fn has_reset(&self, ResetNote { note, .. }: &ResetNote) -> bool {
        self.resets.values().any(|known| (known.note.at, &known.note.region) == (note.at, &note.region))
    }

    pub(super) fn add_reset(&mut self, number: u64, reset: &ResetNote) {
        let (policy, values, note) = (cut(&reset.policy), cut(&reset.values), bounded(&reset.note));
        self.resets.insert(number, Arc::new(ResetNote { policy, values, note, ..*reset }));
        if self.resets.len() > RESETS_KEPT {
            self.resets.pop_first();
        }
    }

    /// Drops the resets that `is_erased` selects, and returns their buckets.
    pub(super) fn erase_resets(&mut self, is_erased: impl Fn(&ResetNote) -> bool) -> Vec<BucketId> {
        let erased = self.resets.values().filter(|reset| is_erased(reset));
        let buckets = erased.map(|reset| reset.bucket).collect();
        self.resets.retain(|_, reset| !is_erased(reset));
        buckets
    }

    fn is_too_large(&self) -> bool {
        let bytes = self.changes.iter().fold(0_usize, |sum, (_, bytes)| sum.saturating_add(*bytes));
        self.changes.len() > POLICY_CHANGES_KEPT || self.changes.len() > 1 && bytes > CHANGES_BYTES_MAX
    }
}

impl RecordedChange {
    /// The policies that this change altered or removed, as they were before.
    pub(super) fn replaced(&self) -> impl Iterator<Item = &Policy> {
        self.undo.iter().filter_map(|step| match step {
            UndoStep::Keep(_) => None,
            UndoStep::Restore(policy) => Some(&**policy),
        })
    }

    /// The policies before this change, given those after it.
    #[must_use]
    pub fn undo(&self, after: &[Arc<Policy>]) -> Vec<Arc<Policy>> {
        let policies = self.undo.iter().flat_map(|step| match step {
            UndoStep::Keep(range) => after.get(range.clone()).unwrap_or_default(),
            UndoStep::Restore(policy) => std::slice::from_ref(policy),
        });
        policies.cloned().collect()
    }
}

fn undo_steps(before: &[Arc<Policy>], after: &[Arc<Policy>]) -> Vec<UndoStep> {
    let positions: BTreeMap<&str, usize> = after.iter().map(|policy| &*policy.name).zip(0..).collect();
    let mut steps = Vec::new();
    for policy in before {
        let kept = positions.get(&*policy.name).copied().filter(|at| after.get(*at) == Some(policy));
        match (kept, steps.last_mut()) {
            (Some(at), Some(UndoStep::Keep(range))) if range.end == at => range.end = at.saturating_add(1),
            (Some(at), _) => steps.push(UndoStep::Keep(at..at.saturating_add(1))),
            (None, _) => steps.push(UndoStep::Restore(Arc::clone(policy))),
        }
    }
    steps
}

/// A copy of `note` with each text cut to `RESET_TEXT_MAX` bytes.
pub(super) fn bounded(note: &ChangeNote) -> ChangeNote {
    ChangeNote { by: cut(&note.by), region: cut(&note.region), reason: cut(&note.reason), ..*note }
}

/// Cuts `text` to at most `RESET_TEXT_MAX` bytes, at a character boundary.
pub(super) fn cut(text: &str) -> String {
    (0..=text.len().min(RESET_TEXT_MAX)).rev().find_map(|end| text.get(..end)).unwrap_or_default().to_owned()
}
