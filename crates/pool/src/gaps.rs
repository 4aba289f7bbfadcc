//! Tracks *gaps*: the times for which a region may have lost usage before reporting it.
//!
//! A *usage row* is what one bucket has used in one window, for billing. A gap *marks* a row as possibly
//! incomplete, but only if the row could have been charged during the gap. Below feature level 9 a gap is a
//! [`LegacyGap`](super::LegacyGap), which marks every row of its time.
//!
//! A *backlog* is the usage that a daemon holds while its store is down. A *replica* is a further daemon of a
//! region.

use super::entry::{GapReport, RegionId};
use super::usage::UsageRow;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, SharedMap};
use quorate_quota::limit::Period;
use quorate_quota::policy::RegionName;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most gaps on record. Beyond that, the oldest two of a region become one.
const GAPS_MAX: usize = 1_024;
/// The most buckets that a gap lists. A gap that concerns more marks all usage rows of its policies.
pub const GAP_BUCKETS_MAX: usize = 512;
/// The most policies that are remembered as having stopped counting usage.
const FORMER_MAX: usize = 4_096;
/// A customer who registers later than this after a gap has no window that the gap overlaps.
const LONGEST_WINDOW: Micros = Micros::seconds(367 * 86_400);

/// All known gaps in usage. Empty below feature level 9. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageGaps {
    /// The gaps, in the order in which they were found.
    gaps: Arc<Vec<Gap>>,
    /// The epoch and number of each region's last [`GapReport`].
    reporters: BTreeMap<RegionId, (u64, u64)>,
    /// The cluster time at which a policy stopped counting usage in the store, or in daemons' backlogs.
    former: Arc<BTreeMap<(Arc<str>, UsageLocation), Micros>>,
    /// The registration times of customers that were registered after a gap and had no usage before. Earlier
    /// gaps do not mark their rows.
    newcomers: SharedMap<CustomerId, Micros>,
}

/// Where a region holds usage until it has reported it to the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum UsageLocation {
    /// The region's store. All policies with `usage` count there.
    Store,
    /// A daemon's own queue, while the store is down. Only policies with `allow_and_count` count there.
    Backlog,
}

/// A period for which some of a region's usage may be missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    pub region: RegionName,
    pub cause: GapCause,
    /// The cluster time until which the region's reports were complete, or zero if they never were.
    pub start: Micros,
    pub(super) end: GapEnd,
    /// The cluster time at which the gap was last updated.
    pub(super) noted_at: Micros,
    pub policies: GapPolicies,
    /// If set, only these buckets may be missing usage.
    pub(super) buckets: Option<BTreeSet<BucketId>>,
    /// False if the gap reaches back before a restore, which may have forgotten customers.
    pub(super) knows_customers: bool,
}

/// The cause of a gap: which usage was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapCause {
    /// The region's store has lost the dataset with this id.
    Data(u64),
    /// The region's main daemon has lost some or all of the usage that it had queued for the store.
    Backlog,
    /// A replica may have lost the usage that it had queued. The number is its id in the region's list of
    /// replicas with undelivered usage.
    Replica(u64),
    /// Usage was reported after its window had been closed as final.
    Late,
    /// Any other loss of usage that the region had not reported.
    Other,
    /// Spending that was not counted, because the policy had no `usage` at the time.
    Uncounted,
}

/// When a gap has ended, as far as that is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum GapEnd {
    At(Micros),
    /// The gap has ended, but has no end time yet: cluster time may still lag after an election or an outage.
    Soon,
    /// The gap may still be growing, because a silent replica may still be admitting requests.
    Unknown,
}

/// The policies whose usage may be missing during a gap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapPolicies {
    Only(BTreeSet<Arc<str>>),
    /// All policies but these. A restored cluster does not know the policies that came after its backup.
    AllBut(BTreeSet<Arc<str>>),
}

impl GapPolicies {
    #[must_use]
    pub fn contains(&self, policy: &str) -> bool {
        match self {
            Self::Only(names) => names.contains(policy),
            Self::AllBut(names) => !names.contains(policy),
        }
    }

    fn union(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::Only(some), Self::Only(more)) => Self::Only(some | more),
            (Self::AllBut(spared), other) | (other, Self::AllBut(spared)) => {
                Self::AllBut(spared.iter().filter(|name| !other.contains(name)).cloned().collect())
            }
        }
    }
}

impl Gap {
    /// The cluster time at which the gap ended, or `None` until that is known.
    #[must_use]
    pub fn end(&self) -> Option<Micros> {
        if let GapEnd::At(end) = self.end { Some(end) } else { None }
    }

    /// Whether the gap lasts until a silent replica is heard from, or an operator ends it.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.end == GapEnd::Unknown
    }

    fn overlaps(&self, window: Window) -> bool {
        window.end > self.start && self.end().is_none_or(|end| window.start <= end)
    }

    /// Widens this gap to cover `other` too.
    fn widen(&mut self, other: &Self) {
        self.cause = if self.cause == other.cause { self.cause } else { GapCause::Other };
        self.end = match (self.end, other.end) {
            (GapEnd::At(own), GapEnd::At(other)) => GapEnd::At(own.max(other)),
            (GapEnd::Unknown, _) | (_, GapEnd::Unknown) => GapEnd::Unknown,
            (GapEnd::Soon, _) | (_, GapEnd::Soon) => GapEnd::Soon,
        };
        (self.start, self.noted_at) = (self.start.min(other.start), self.noted_at.max(other.noted_at));
        self.policies = self.policies.union(&other.policies);
        let both = self.buckets.as_ref().zip(other.buckets.as_ref()).map(|(own, other)| own | other);
        self.buckets = both.filter(|both| both.len() <= GAP_BUCKETS_MAX);
        self.knows_customers &= other.knows_customers;
    }

    /// Whether the `next` gap merely continues this one.
    fn is_continued_by(&self, next: &Self) -> bool {
        let is_same = self.region == next.region && self.cause == next.cause;
        match self.cause {
            GapCause::Replica(_) => is_same,
            GapCause::Late => is_same && self.policies == next.policies && self.start == next.start,
            GapCause::Backlog => {
                is_same && self.policies == next.policies && self.end().is_none_or(|end| next.start <= end)
            }
            GapCause::Data(_) | GapCause::Other | GapCause::Uncounted => false,
        }
    }
}

impl UsageGaps {
    pub fn all(&self) -> impl Iterator<Item = &Gap> {
        self.gaps.iter()
    }

    /// The gaps during which this usage row may have lost usage.
    ///
    /// The window of prepaid credit never ends. So its row has only the gaps that overlap the `asked` start
    /// and end. The start defaults to the policy's retention time (`keep`) before the end or cluster time
    /// `now`, whichever is earlier.
    pub fn marking<'a>(
        &'a self,
        row: &'a UsageRow<'_>,
        asked: (Option<Micros>, Option<Micros>),
        now: Micros,
    ) -> impl Iterator<Item = &'a Gap> {
        let (mut window, policy) = (row.period.window, &row.period.policy);
        if window == Period::Never.window_at(window.start) {
            let start = asked.0.unwrap_or(asked.1.unwrap_or(now).min(now) - row.period.keep);
            window = Window { start, end: asked.1.unwrap_or(window.end) };
        }
        let bucket = row.bucket;
        let is_before_customer = move |gap: &Gap| {
            let registered = self.newcomers.get(&CustomerId::in_bucket(bucket));
            gap.knows_customers && gap.end().zip(registered).is_some_and(|(end, at)| end < *at)
        };
        self.all().filter(move |gap| {
            gap.overlaps(window)
                && gap.policies.contains(policy)
                && gap.buckets.as_ref().is_none_or(|buckets| buckets.contains(&bucket))
                && !is_before_customer(gap)
        })
    }

    /// The cluster time at which any gap was last updated.
    #[must_use]
    pub fn last_noted_at(&self) -> Option<Micros> {
        self.all().map(|gap| gap.noted_at).max()
    }

    /// The epoch and number of the region's last [`GapReport`].
    #[must_use]
    pub fn last_report(&self, region: RegionId) -> (u64, u64) {
        self.reporters.get(&region).copied().unwrap_or_default()
    }

    /// Records the report's epoch and number. Returns false for a repeated or older report.
    pub(super) fn note_report(&mut self, report: &GapReport) -> bool {
        let is_newer = (report.epoch, report.seq) > self.last_report(report.region);
        if is_newer {
            self.reporters.insert(report.region, (report.epoch, report.seq));
        }
        is_newer
    }

    pub(super) fn add(&mut self, gap: Gap) {
        let gaps = Arc::make_mut(&mut self.gaps);
        if let Some(earlier) = gaps.iter_mut().rfind(|earlier| earlier.is_continued_by(&gap)) {
            return earlier.widen(&gap);
        }
        let region = Arc::clone(&gap.region);
        gaps.push(gap);
        let mut own = gaps.iter().enumerate().filter(|(_, gap)| gap.region == region).map(|(at, _)| at);
        if let (true, Some(oldest), Some(next)) = (gaps.len() > GAPS_MAX, own.next(), own.next()) {
            let next = gaps.remove(next);
            gaps.get_mut(oldest).into_iter().for_each(|oldest| oldest.widen(&next));
        }
    }

    /// Changes the gaps that `is_selected` selects, and drops those for which `change` returns false.
    fn revise(&mut self, is_selected: impl Fn(&Gap) -> bool, change: impl Fn(&mut Gap) -> bool) {
        if self.all().any(&is_selected) {
            Arc::make_mut(&mut self.gaps).retain_mut(|gap| !is_selected(gap) || change(gap));
        }
    }

    /// Narrows the region's gaps of this `cause` to these `buckets`, or drops them if there are none.
    pub(super) fn narrow(&mut self, region: &str, cause: GapCause, buckets: &[BucketId]) {
        let narrow = |gap: &mut Gap| {
            gap.buckets = (buckets.len() <= GAP_BUCKETS_MAX).then(|| buckets.iter().copied().collect());
            !buckets.is_empty()
        };
        self.revise(|gap| *gap.region == *region && gap.cause == cause, narrow);
    }

    /// Ends the region's open gaps: all, or that of one `cause`.
    pub(super) fn end_open_gaps(&mut self, region: &str, cause: Option<GapCause>) {
        let is_selected = |gap: &Gap| *gap.region == *region && cause.is_none_or(|cause| cause == gap.cause);
        self.end_at(|gap| gap.is_open() && is_selected(gap), GapEnd::Soon);
    }

    /// Sets `now` as the end of the gaps that have ended. `now` must be a cluster time that does not lag.
    pub(super) fn set_end_times(&mut self, now: Micros) {
        self.end_at(|gap| gap.end == GapEnd::Soon, GapEnd::At(now));
    }

    fn end_at(&mut self, is_selected: impl Fn(&Gap) -> bool, end: GapEnd) {
        self.revise(is_selected, |gap| {
            gap.end = end;
            gap.noted_at = gap.noted_at.max(gap.end().unwrap_or_default());
            true
        });
    }

    /// Handles a set-back of cluster time: lowers every later time to `now`. A gap that ends in the future
    /// would otherwise mark usage rows until then.
    pub(super) fn set_back(&mut self, now: Micros) {
        for gap in Arc::make_mut(&mut self.gaps) {
            (gap.start, gap.noted_at) = (gap.start.min(now), gap.noted_at.min(now));
            gap.end = gap.end().map_or(gap.end, |end| GapEnd::At(end.min(now)));
        }
        Arc::make_mut(&mut self.former).values_mut().for_each(|until| *until = now.min(*until));
        let newcomers = self.newcomers.clone();
        for (customer, _) in newcomers.into_iter().filter(|(_, at)| now < **at) {
            self.newcomers.insert_cow(*customer, now);
        }
    }

    /// The policies that have stopped counting usage in this `place` at or after the cluster time `since`.
    pub(super) fn policies_formerly_counted_in(
        &self,
        place: UsageLocation,
        since: Micros,
    ) -> impl Iterator<Item = &Arc<str>> {
        let former = self.former.iter().filter(move |((_, of), until)| *of == place && since <= **until);
        former.map(|((name, _), _)| name)
    }

    /// The cluster time at which the policy last stopped counting usage.
    pub(super) fn counted_until(&self, policy: &Arc<str>) -> Option<Micros> {
        self.former.get(&(Arc::clone(policy), UsageLocation::Store)).copied()
    }

    /// Records that a policy stops counting usage in the store or in backlogs at cluster time `now`. No new
    /// gap begins before `final_until`, so older records may be dropped.
    pub(super) fn note_usage_counting_stopped(
        &mut self,
        key: (Arc<str>, UsageLocation),
        now: Micros,
        final_until: Micros,
    ) {
        let former = Arc::make_mut(&mut self.former);
        if former.len() >= FORMER_MAX {
            let oldest = former.values().copied().min().unwrap_or_default();
            former.retain(|_, until| *until > oldest.max(final_until));
        }
        former.insert(key, now);
    }

    /// Notes that a customer without any usage was registered at cluster time `now`.
    pub(super) fn note_new_customer(&mut self, customer: CustomerId, now: Micros) {
        if self.all().filter_map(Gap::end).any(|end| now < end + LONGEST_WINDOW) {
            self.newcomers.insert_cow(customer, now);
        }
    }

    pub(super) fn forget_customer(&mut self, customer: CustomerId) {
        self.newcomers.remove_cow(&customer);
    }
}
