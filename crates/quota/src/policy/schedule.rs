//! Tracks which *layout* each window of a quota has. A layout is the rule for dividing the quota among the
//! regions and the pool: the mode, the reserve and the regions' weights. A *member* is a region's Raft node.
//!
//! A window keeps the layout that it began with, so no share ever moves away from a region that may have
//! spent it. A new layout is a *proposal* until the regions have acknowledged it. The quota's size and
//! overshoot change at once, because under one layout no share shrinks when they grow.

use super::{Division, Holdings, Layout, Mode, Reserve, Share, ShortfallCause};
use crate::amount::{Micros, Scale};
use crate::limit::Limit;
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How one quota is divided among regions in each of its windows, by the cluster time at which the window
/// starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Past layouts, each for the windows that start before its time. The times ascend.
    earlier: Vec<(Micros, WindowLayout)>,
    /// The layout of all later windows, until `proposal` is decided.
    last: WindowLayout,
    proposal: Option<Proposal>,
}

/// A new way to divide the quota, which waits for the regions' acknowledgements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Proposal {
    layout: WindowLayout,
    /// The policy version that the regions must acknowledge.
    version: u64,
    /// No window that starts before this time gets the proposed layout. This only grows, and is never below a
    /// time in `earlier`.
    not_before: Micros,
}

/// How one window of a quota is divided among the regions and the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowLayout {
    layout: Layout,
    /// How long a request may wait for a lease. It is kept here because a policy that has become `split` has
    /// no `wait`, while its remaining pooled windows need one.
    wait: Micros,
    /// The indices of the regions that have not served throughout the window. Nobody gets their shares.
    absent: BTreeSet<usize>,
    /// If set, the window's spending is unknown, as after a restore, so no region and no pool has any tokens.
    is_exhausted: bool,
}

impl WindowLayout {
    #[must_use]
    pub fn new(layout: Layout, wait: Micros, absent: BTreeSet<usize>) -> Self {
        let reserve = if layout.mode == Mode::Split { Reserve::default() } else { layout.reserve };
        Self { layout: Layout { reserve, ..layout }, wait, absent, is_exhausted: false }
    }

    #[must_use]
    pub fn mode(&self) -> Mode {
        self.layout.mode
    }

    #[must_use]
    pub fn wait(&self) -> Micros {
        self.wait
    }

    #[must_use]
    pub fn is_pooled(&self) -> bool {
        self.mode() != Mode::Split
    }

    /// The index and weight of each region whose weight is not zero.
    fn weights(&self) -> impl Iterator<Item = (usize, u32)> {
        self.layout.weights.iter().copied().enumerate().filter(|(_, weight)| *weight > 0)
    }

    fn is_absent(&self, member: usize) -> bool {
        member >= self.layout.weights.len() || self.absent.contains(&member)
    }

    fn has_lost_share(&self) -> bool {
        self.weights().any(|(member, _)| self.is_absent(member))
    }

    fn divides_like(&self, next: &Self) -> bool {
        (self.mode(), self.layout.reserve) == (next.mode(), next.layout.reserve)
            && self.weights().eq(next.weights())
            && !self.has_lost_share()
            && !self.is_exhausted
    }

    fn holdings(&self, limit: &Limit, scale: Scale) -> Option<Holdings> {
        let mut division = self.layout.divide(limit, scale)?;
        let pool = division.pool();
        for member in &self.absent {
            division.shares.get_mut(*member).into_iter().for_each(|share| *share = Share::default());
        }
        let mut holdings = Holdings { has_had_pool: division.pooled, division, pool, lack: None };
        if self.is_exhausted {
            holdings.division.shares.fill(Share::default());
            (holdings.pool, holdings.lack) = (Default::default(), Some(ShortfallCause::Restored));
        }
        Some(holdings)
    }

    /// Whether this window is divided among other regions than `newest` is. Either a region has left and
    /// taken its share along, or a region has joined during a `split` window, in which it has no share and
    /// cannot lease.
    fn has_other_regions(&self, newest: &Self) -> bool {
        self.has_lost_share()
            || !self.is_pooled() && newest.weights().any(|(member, _)| self.is_absent(member))
    }

    /// A copy of this layout that makes the whole limit available again, divided among the regions of
    /// `newest`.
    fn without_withholding(&self, newest: &Self) -> Self {
        let regions = if self.has_other_regions(newest) { newest } else { self };
        let layout = Layout { weights: regions.layout.weights.clone(), ..self.layout };
        Self::new(layout, self.wait, regions.absent.clone())
    }
}

impl Schedule {
    #[must_use]
    pub fn new(layout: WindowLayout) -> Self {
        Self { earlier: Vec::new(), last: layout, proposal: None }
    }

    /// The layout of the window that begins at `start`, unless a proposal takes its place.
    #[must_use]
    pub fn layout_at(&self, start: Micros) -> &WindowLayout {
        if planted(Bug::QuotaMovedMidWindow) {
            return self.newest();
        }
        self.earlier.iter().find(|(before, _)| start < *before).map_or(&self.last, |(_, layout)| layout)
    }

    /// What each region and the pool may spend of a bucket with this `limit`, in the window that begins at
    /// `start`.
    ///
    /// A region that is cut off may enter a window without knowing whether the window got the proposed
    /// layout. It then has the smaller of its two shares. The window counts as `split`, so that the region
    /// keeps an account of its spending, if either layout is `split`.
    #[must_use]
    pub fn holdings(&self, limit: &Limit, scale: Scale, start: Micros) -> Option<Holdings> {
        let layout = self.layout_at(start);
        let mut holdings = layout.holdings(limit, scale)?;
        if layout.has_other_regions(self.newest()) {
            holdings.lack.get_or_insert(ShortfallCause::Moved);
        }
        if let Some(proposal) = self.proposal.as_ref().filter(|proposal| start >= proposal.not_before) {
            let proposed = proposal.layout.holdings(limit, scale)?;
            holdings.cap_by(&proposed.division, proposed.pool, ShortfallCause::Undecided);
            holdings.division.pooled &= proposed.division.pooled;
        }
        Some(holdings)
    }

    /// The earliest start of a window that can have the policy's newest layout. `None` if all windows have
    /// it.
    #[must_use]
    pub fn newest_layout_start(&self) -> Option<Micros> {
        let decided = || self.earlier.last().map(|(before, _)| *before);
        self.proposal.as_ref().map(|proposal| proposal.not_before).or_else(decided)
    }

    /// Whether the window that begins at `start` certainly has the policy's newest layout.
    #[must_use]
    pub fn is_newest(&self, start: Micros) -> bool {
        self.proposal.is_none() && self.newest_layout_start().is_none_or(|from| from <= start)
    }

    /// Whether the window that begins at `start` is divided as under the newest layout. Ignores that a
    /// restore of the cluster may have left the window without tokens.
    #[must_use]
    pub fn is_divided_like_newest(&self, start: Micros) -> bool {
        WindowLayout { is_exhausted: false, ..self.layout_at(start).clone() }.divides_like(self.newest())
    }

    /// The policy version that all regions must acknowledge before the newest layout can begin.
    #[must_use]
    pub fn awaited_version(&self) -> Option<u64> {
        self.proposal.as_ref().map(|proposal| proposal.version)
    }

    /// All layouts, oldest first, including a proposed one.
    pub fn layouts(&self) -> impl Iterator<Item = &WindowLayout> {
        let proposed = self.proposal.iter().map(|proposal| &proposal.layout);
        self.earlier.iter().map(|(_, layout)| layout).chain([&self.last]).chain(proposed)
    }

    /// The share of the region with the index `member` under each layout.
    pub fn shares(&self, limit: &Limit, scale: Scale, member: usize) -> impl Iterator<Item = Share> {
        self.layouts().filter_map(move |layout| Some(layout.holdings(limit, scale)?.share(member)))
    }

    fn newest(&self) -> &WindowLayout {
        self.proposal.as_ref().map_or(&self.last, |proposal| &proposal.layout)
    }

    fn decided_mut(&mut self) -> impl Iterator<Item = &mut WindowLayout> {
        self.earlier.iter_mut().map(|(_, layout)| layout).chain([&mut self.last])
    }

    /// Permanently takes away the shares of the regions with these indices. A region that returns has a new
    /// store, which does not know what it spent.
    pub fn note_absent(&mut self, members: &BTreeSet<usize>) {
        self.decided_mut().for_each(|layout| layout.absent.extend(members));
    }

    /// Proposes the layout of a policy `version`, for windows that start at `not_before` or later.
    pub fn propose(&mut self, next: WindowLayout, version: u64, not_before: Micros) {
        for pooled in self.decided_mut().filter(|layout| layout.is_pooled()) {
            (pooled.layout.mode, pooled.wait) =
                if next.is_pooled() { (next.mode(), next.wait) } else { (Mode::Strict, pooled.wait) };
        }
        if self.last.divides_like(&next) {
            (self.last, self.proposal) = (next, None);
        } else if *self.newest() != next {
            let not_before = not_before.max(self.newest_layout_start().unwrap_or_default());
            self.proposal = Some(Proposal { layout: next, version, not_before });
        }
    }

    pub fn withdraw(&mut self) {
        self.proposal = None;
    }

    /// Postpones the proposed layout, so that no window that starts before `until` gets it.
    pub fn postpone(&mut self, until: Micros) {
        self.proposal.iter_mut().for_each(|proposal| proposal.not_before = proposal.not_before.max(until));
    }

    /// Puts the proposed layout in force. The caller must ensure that no region has entered an affected
    /// window without knowing of the proposal.
    pub fn decide(&mut self) {
        let Some(Proposal { layout, not_before, .. }) = self.proposal.take() else { return };
        let former = std::mem::replace(&mut self.last, layout);
        if self.newest_layout_start().is_none_or(|from| from < not_before) {
            self.earlier.push((not_before, former));
        }
        // A change that is rolled back before it begins leaves no trace.
        self.earlier.pop_if(|(_, layout)| layout.divides_like(&self.last));
        debug_assert!(self.earlier.is_sorted_by(|(a, _), (b, _)| a < b));
    }

    /// Forgets the layouts of the windows before `start`.
    pub fn forget_before(&mut self, start: Micros) {
        self.earlier.retain(|(before, _)| start < *before);
    }

    /// Adjusts the schedule after cluster time was set back to `now`. Windows that begin later get the last
    /// layout, and windows in progress keep theirs.
    pub fn set_back(&mut self, now: Micros) {
        let until = now + Micros(1);
        let ended = self.earlier.partition_point(|(before, _)| *before < until);
        self.earlier.truncate(ended.saturating_add(1));
        self.earlier.get_mut(ended).into_iter().for_each(|(before, _)| *before = until);
        self.proposal.iter_mut().for_each(|proposal| proposal.not_before = proposal.not_before.min(until));
    }

    /// Marks every layout as exhausted, so that no window has tokens until the next proposal begins.
    pub fn exhaust(&mut self) {
        self.withdraw();
        self.decided_mut().for_each(|layout| layout.is_exhausted = true);
    }

    /// Undoes `exhaust` for the windows that start at `from` or later, so that they have tokens again. This
    /// is for a quota that is not in force, and so gets no proposal.
    pub fn end_exhaustion(&mut self, from: Micros) {
        if self.is_exhausted() {
            self.propose(WindowLayout { is_exhausted: false, ..self.last.clone() }, 0, from);
            self.decide();
        }
    }

    /// Whether new windows have no tokens, as after a restore, until a proposed layout is put in force.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.last.is_exhausted
    }

    /// How the window that begins at `start` would be divided if no tokens were withheld after a restore or a
    /// change of regions.
    #[must_use]
    pub fn entitled(&self, limit: &Limit, scale: Scale, start: Micros) -> Option<Division> {
        Some(self.layout_at(start).without_withholding(self.newest()).holdings(limit, scale)?.division)
    }

    /// Releases the withheld tokens of the windows that have begun by `now`, so that they get their [full
    /// division](Self::entitled).
    pub fn give_back(&mut self, now: Micros) {
        let (newest, until) = (self.newest().clone(), now + Micros(1));
        let at = self.earlier.partition_point(|(before, _)| *before < until);
        if let Some((before, running)) = self.earlier.get(at)
            && *before > until
            && running.without_withholding(&newest) != *running
        {
            self.earlier.insert(at, (until, running.clone()));
        }
        for (_, layout) in self.earlier.iter_mut().filter(|(before, _)| *before <= until) {
            *layout = layout.without_withholding(&newest);
        }
    }
}
