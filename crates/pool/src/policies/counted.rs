//! Policy changes for counted limits.
//!
//! Admissions under the old shares keep counting for one span. If only the limit's size changes, all shares
//! move in one direction, so usage stays within the larger limit. If shares move between regions, a grown
//! share stays capped for one span. A change in the kind of counting starts from zero.

use super::revision::PolicyRevision;
use super::slot::PolicySlot;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::InitialLevel;
use quorate_quota::counted::CountKind;

/// Whether the newest revision starts counting, or counts in a different way.
pub(super) fn restarts_counting(slot: &PolicySlot) -> bool {
    let mut last = slot.revisions.iter().rev();
    let (Some(now), before) = (last.next(), last.next()) else { return false };
    now.counts().is_some() && before.is_some_and(|before| !same_counts(before, now))
}

/// The effect of settling version `settled`, or `None` if the limit is not counted.
pub(super) fn counted_change(slot: &PolicySlot, settled: u64) -> Option<CountedChange> {
    let (_, span) = slot.revisions.last()?.counts()?;
    let settling = slot.revisions.iter().filter(|revision| revision.from <= settled);
    let settling: Vec<&PolicyRevision> = settling.collect();
    let pairs: Vec<(&PolicyRevision, &PolicyRevision)> =
        settling.iter().copied().zip(settling.iter().copied().skip(1)).collect();
    let begun = pairs.iter().rposition(|(before, after)| !same_counts(before, after));
    let pairs = pairs.get(begun.map_or(0, |at| at.saturating_add(1))..).unwrap_or_default();
    let moved = pairs.iter().any(|(before, after)| !before.differs_only_in_quota(after));
    let longest = pairs.iter().filter_map(|(before, _)| before.counts()).map(|(_, span)| span).max();
    Some(CountedChange {
        moved: moved.then(|| (longest.unwrap_or(span) - span).or_zero()),
        before: if begun.is_some() { Vec::new() } else { slot.initial_levels.clone() },
    })
}

/// The effect of a settled change on the caps of a counted limit.
pub(super) struct CountedChange {
    /// Set if shares moved between regions: how much the longest replaced span exceeds the new one.
    moved: Option<Micros>,
    /// The caps before the change settled.
    before: Vec<Option<InitialLevel>>,
}

impl CountedChange {
    /// The caps after settling. `recounted` applies only if shares moved.
    pub(super) fn caps(self, recounted: Vec<Option<InitialLevel>>) -> Vec<Option<InitialLevel>> {
        let regions = recounted.len();
        let mut caps = match self.moved {
            Some(longer) => {
                let later = |initial: InitialLevel| InitialLevel { at: initial.at + longer, ..initial };
                recounted.into_iter().map(|initial| initial.map(later)).collect()
            }
            None => self.before,
        };
        caps.resize(regions, None);
        caps
    }
}

/// Whether both revisions count in the same way. Permits do so regardless of their TTL.
fn same_counts(a: &PolicyRevision, b: &PolicyRevision) -> bool {
    match (a.counts(), b.counts()) {
        (Some((CountKind::Permits, _)), Some((CountKind::Permits, _))) => true,
        (Some(a), Some(b)) => a == b,
        _ => false,
    }
}
