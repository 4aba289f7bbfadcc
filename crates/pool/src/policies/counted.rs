//! Policy changes for *counted limits*: sliding windows and concurrency limits, in which a region's store
//! counts each admitted request for a time (the *span*).
//!
//! Requests admitted under the regions' old shares keep counting for one span. If only the limit's size
//! changes, all shares move in one direction, so usage stays within the larger limit. If shares move between
//! regions, a grown share stays capped for one span. A change in the kind of counting starts from zero.

use super::revision::PolicyRevision;
use super::slot::PolicySlot;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::InitialLevel;
use quorate_quota::counted::CountKind;

/// Whether the policy's newest revision turns it into a counted limit, or changes how it counts, so that
/// counts start from zero.
pub(super) fn restarts_counting(slot: &PolicySlot) -> bool {
    let mut last = slot.revisions.iter().rev();
    let (Some(now), before) = (last.next(), last.next()) else { return false };
    now.counts().is_some() && before.is_some_and(|before| !same_counts(before, now))
}

/// How the regions' shares must be capped when policy version `settled` settles. `None` if the limit is not a
/// counted one.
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

/// How a settled change affects the temporary caps on the regions' shares of a counted limit.
pub(super) struct CountedChange {
    /// Set if shares moved between regions: how much the longest replaced span exceeds the new one.
    moved: Option<Micros>,
    /// The caps before the change settled.
    before: Vec<Option<InitialLevel>>,
}

impl CountedChange {
    /// Each region's cap after the change has settled. The newly computed caps in `recounted` apply only if
    /// shares have moved between regions.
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

/// Whether both revisions count requests in the same way. Two concurrency limits always do, regardless of
/// their TTL.
fn same_counts(a: &PolicyRevision, b: &PolicyRevision) -> bool {
    match (a.counts(), b.counts()) {
        (Some((CountKind::Permits, _)), Some((CountKind::Permits, _))) => true,
        (Some(a), Some(b)) => a == b,
        _ => false,
    }
}
